"""Plans and automatic repair when the disks lack space. Nodes 1 and 2 own all shards at first."""

import pytest

from etcdmeta import admin
from etcdmeta.errors import PlanDoesNotFit
from etcdmeta.model.plans import Move, PlanKind, PlanLimits
from etcdmeta.placement import plan_decommission, plan_repair
from etcdmeta.placement.obstacles import find_obstacles
from etcdmeta.report.plan_review import describe_stalled_copy
from etcdmeta.services.repair import RepairService
from etcdmeta.services.stuck import find_stuck_copies
from tests.services.applying.plans import HOUR, make_draft, owner_statuses, start_plan
from tests.services.applying.space import MIB, report_disk, report_sizes, report_waiting
from tests.services.applying.test_new_targets import scene, without_etcd
from tests.sizes import soak

__all__ = ["scene"]
pytestmark = without_etcd


def create(scene, sizes, used):
    """``used``: of the disks of nodes 3, 4 and so on."""
    store = scene.create(len(sizes), free=len(used))
    if None not in sizes:
        report_sizes(scene.world, 1, *sizes)
    for node, amount in enumerate(used, 3):
        report_disk(scene.world, node, amount)
    store.read_consistent()
    return store


def owned(store, node):
    return {shard.id for _, shard, _ in store.read_consistent().shards_of(node)}


def causes(scene):
    snapshot = scene.store.read_consistent()
    return [obstacle.cause for obstacle in find_obstacles(snapshot, snapshot.plan(1), scene.now())]


def test_each_way_to_start_is_refused_and_changes_nothing(scene):
    store = create(scene, [20, 10], [72])
    plan = store.propose(plan_decommission(store.latest(), [2]))
    generation = store.latest().generation
    for start in (
        lambda: store.start_plan(plan.id),
        lambda: admin.run_plan(store, plan.id, timeout=10),
        lambda: admin.drain(store, 2, timeout=10),
        lambda: admin.remove(store, 2, timeout=10),
        lambda: admin.replace(store, 2, 3, timeout=10),
    ):
        with pytest.raises(PlanDoesNotFit) as refusal:
            start()
        assert refusal.value.missing_bytes == {3: 7 * MIB}
    assert store.read_consistent().generation == generation


@pytest.mark.parametrize("way_out", ["space", soak("node")])
def test_a_forced_removal_copies_what_fits_and_continues(scene, way_out):
    store = create(scene, [30, 15, 15], [72])
    admin.prepare_remove(store, 2).run(wait=False, wait_for_space=True)
    scene.apply()
    assert owned(store, 3) == {2}, "shard 3 does not fit beside the running copy"
    report_disk(scene.world, 3, 87)
    scene.run(2)
    assert (owned(store, 2), owned(store, 3)) == ({1, 3}, {2})
    assert causes(scene) == ["the plan waits for 37 MiB of space on n3, for 2 shards"]
    store.pause_plan(1)
    store.start_plan(1)  # It has been accepted once.
    scene.run()
    report_disk(scene.world, 3 if way_out == "space" else store.add_node("new:1").id, 87, total=200)
    scene.run(3)
    assert store.latest().plan(1).state == "done"


def test_a_waiting_copy_is_not_stuck_and_lets_others_pass(scene):
    store = create(scene, [None, None], [91, 91])
    moves = Move(1, 2, 3), Move(2, 2, 4)
    start_plan(store, make_draft(*moves), limits=PlanLimits(at_once=1, per_source=1))
    scene.apply()
    assert (owned(store, 3), owned(store, 4)) == ({1}, set())
    report_waiting(scene.world, store, 1, 3, missing=1)
    scene.seconds += 30
    scene.apply()
    assert (owned(store, 3), owned(store, 4)) == ({1}, {2}), "node 4 has no more room for shard 1"
    assert causes(scene) == ["the plan waits for 1.0 MiB of space on n3, for shard 1"]
    later = scene.now() + HOUR
    assert [copy.shard_id for copy in find_stuck_copies(store.latest(), later)] == [2]
    assert describe_stalled_copy(store.latest(), moves[:1], later) == []

    report_disk(scene.world, 4, 20)
    scene.seconds += 30
    scene.apply()
    assert owned(store, 3) == set()
    scene.run(2)
    assert (owned(store, 4), store.latest().plan(1).state) == ({1, 2}, "done")


def test_an_abort_cancels_a_waiting_copy(scene):
    store = create(scene, [1], [91])
    start_plan(store, plan_decommission(store.latest(), [2]))
    scene.apply()
    report_waiting(scene.world, store, 1, 3, missing=1)
    store.abort_plan(1)
    scene.run(2)
    assert (store.latest().plan(1).state, owner_statuses(store.latest(), 1)) == ("aborted", {1: "active", 2: "active"})


@pytest.mark.long
@pytest.mark.parametrize("loss", ["node", "replicas"])
def test_automatic_repair_does_what_fits(scene, new_context, loss):
    store = create(scene, [30, 15, 15], [72])
    if loss == "node":
        scene.kill(2)
    else:
        store.alter_policy("d", "autogen", replicas=3)
    service, context = RepairService(delay=0), new_context(store, "repair")
    assert service.run(context) == "started plan 1: 1 move to repair 1 shard"
    scene.run(2)
    report_disk(scene.world, 3, 87)
    assert owned(store, 3) == {2}
    assert service.run(context) == ""
    note = context.notes[-1]
    assert note.text.startswith("the repair of 2 shards waits for space: n3 lacks 37 MiB")
    report_disk(scene.world, 3, 87, total=200)
    store.read_consistent()
    assert note.is_outdated()
    assert service.run(context) == "started plan 2: 2 moves to repair 2 shards"


def force(store, *moves, limits=None, **fields):
    plan = store.propose(make_draft(*moves, **fields), limits=limits or PlanLimits())
    store.start_plan(plan.id, wait_for_space=True)


@pytest.mark.parametrize("is_automatic", [True, False])
@pytest.mark.parametrize("other_plan", ["paused", "waiting"])
def test_a_repair_leaves_room_only_for_running_copies(scene, new_context, other_plan, is_automatic):
    store = create(scene, [43, 5], [50])
    report_sizes(scene.world, 2, 43, 5)
    force(store, Move(1, 2, 3))
    scene.kill(1)
    if other_plan == "paused":
        store.pause_plan(1)
    else:
        scene.apply()
        assert not plan_repair(store.latest(), only_what_fits=True).moves
        report_waiting(scene.world, store, 1, 3, missing=20)
    snapshot = store.read_consistent()
    if is_automatic:
        RepairService(delay=0).run(new_context(store, "repair"))
    else:
        start_plan(store, plan_repair(snapshot))
    scene.apply()
    assert 2 in owned(store, 3)


def test_copies_that_seem_too_large_are_tried_last_and_one_at_a_time(scene):
    store = create(scene, [40, 30, 5, 5], [72])
    force(store, Move(1, 2, 3), Move(2, 2, 3), Move(3, 2, 3))
    force(store, Move(4, 2, 3), limits=PlanLimits(at_once=1))
    order = []
    for _ in range(5):
        scene.apply()
        scene.seconds += 30
        scene.apply()
        order.append([shard.id for shard, _ in scene.copy()])
    assert order == [[3], [4], [2], [1], []]
    assert scene.result() == {1: "active", 3: "active"}


@pytest.mark.parametrize(("used", "owner"), [([84, 80], 3), ([85, 80], 2), ([84, 10], 4)])
def test_a_copy_is_tried_below_the_low_watermark_if_no_node_has_room(scene, used, owner):
    store = create(scene, [30], used)
    force(store, Move(1, 2, 3))
    scene.run(3)
    assert owner_statuses(store.latest(), 1) == {1: "active", owner: "active"}


@pytest.mark.parametrize("kind", [PlanKind.REPLACE, PlanKind.UNDO])
def test_a_replacement_and_an_undo_wait_for_their_target(scene, kind):
    store = create(scene, [30], [87, 10])
    if kind == PlanKind.REPLACE:
        admin.prepare_replace(store, 2, 3).run(wait=False, wait_for_space=True)
    else:
        force(store, Move(1, 2, 4))
        store.abort_plan(1)
        scene.run()
        force(store, Move(1, 2, 3), kind=kind, undoes=1)
    scene.run(3)
    assert scene.obstacles() == ["the plan waits for 22 MiB of space on n3, for shard 1: free or add disk space there"]


@pytest.mark.parametrize(("other", "owner"), [soak(91, 2), (80, 2), (30, 4)])
def test_a_rebalance_turns_only_to_a_disk_that_it_would_choose(scene, other, owner):
    store = create(scene, [3], [94, other])
    report_disk(scene.world, 2, 20)
    force(store, Move(1, 2, 3))
    scene.run(3)
    assert owner_statuses(store.latest(), 1) == {1: "active", owner: "active"}


def test_a_waiting_copy_gets_stuck_when_its_node_dies(scene):
    store = create(scene, [3], [91])
    store.begin_copy(1, 1, 3)
    report_waiting(scene.world, store, 1, 3, missing=1)
    scene.kill(3)
    assert [copy.shard_id for copy in find_stuck_copies(store.read_consistent(), scene.now() + HOUR)] == [1]


@pytest.mark.long
@pytest.mark.parametrize(("size", "begun"), [(1, {1, 2, 3}), (None, {1, 2})])
def test_one_copy_that_is_known_to_fit_passes_those_that_wait(scene, size, begun):
    store = create(scene, [size] * 4, [50])
    start_plan(store, plan_decommission(store.latest(), [2]))
    for _ in range(3):
        scene.apply()
        for shard in owned(store, 3):
            report_waiting(scene.world, store, shard, 3, missing=20)
    assert owned(store, 3) == begun
