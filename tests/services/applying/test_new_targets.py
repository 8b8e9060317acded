"""Plans whose targets fail or die: they take another node, or say why they are blocked and continue when they can."""

import pytest

from etcdmeta import admin
from etcdmeta.commands.node import RecordDowntime
from etcdmeta.commands.node_maintenance import StartMaintenance
from etcdmeta.commands.shard import BeginCopy, FailOwner
from etcdmeta.copies.catching_up import CatchingUp
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.copy_requests import RequestedCopies
from etcdmeta.model.durations import SECOND, Duration
from etcdmeta.model.entities import Liveness
from etcdmeta.model.moves import assess_move
from etcdmeta.model.plans import Move, PlanLimits
from etcdmeta.placement import plan_decommission, plan_repair
from etcdmeta.placement.obstacles import find_blocked_plans
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put
from etcdmeta.services.applier import PlanApplier
from etcdmeta.services.repair import RepairService
from tests.placement.test_missed_writes import active_on, mark
from tests.services.applying.plans import HOUR, add_nodes, create_shards, make_draft, owner_statuses, start_plan
from tests.services.support import NOW, TIMEOUT, delete_liveness, report_live
from tests.sizes import soak

on_etcd = pytest.mark.parametrize("world", ["etcd"], indirect=True)
without_etcd = pytest.mark.parametrize("world", ["local", soak("etcd")], indirect=True)


class Scene:
    """An applier, and nodes that copy at once, on a clock that only `run` moves."""

    def __init__(self, world):
        self.world, self.seconds, self.full, self.tries = world, 0, set(), 0
        self.faulty_sources = set()
        self.store = world.open(clock=self)
        self.applier = PlanApplier(self.store, clock=self, monotonic=lambda: self.seconds)
        self.rounds = self.applier.rounds()

    def now(self):
        return NOW + self.seconds * SECOND

    def create(self, shards=1, *, free, replicas=2):
        create_shards(self.store, shards, nodes=replicas, replicas=replicas)
        add_nodes(self.store, free)
        return self.store

    def apply(self):
        self.store.read_consistent()  # the applier has been told of all changes
        while next(self.rounds):
            self.applier.wait()

    def copy(self):
        snapshot = self.store.latest()
        copies = [(s, o) for _, s, o in snapshot.shards_of(None, "copying") if snapshot.is_live(o.node_id) is not False]
        for shard, owner in copies:
            self.tries += 1
            if owner.source in self.faulty_sources:
                self.store.execute(FailOwner(shard_id=shard.id, node_id=owner.node_id, reason="silent", by_source=True))
            elif owner.node_id in self.full:
                self.store.fail_owner(shard.id, owner.node_id, "no space left")
            else:
                self.store.finish_copy(shard.id, owner.node_id, owner.attempt)
        return copies

    def run(self, steps=1, seconds=30):
        for _ in range(steps):
            self.seconds += seconds
            self.apply()
            while self.copy():
                self.apply()

    def kill(self, node):
        report_live(self.world, self.store, node)
        delete_liveness(self.world, self.store, node)
        self.store.execute(RecordDowntime(node_id=node))

    def obstacles(self):
        return [str(o) for found in find_blocked_plans(self.store.latest(), self.now()).values() for o in found]

    def result(self, shard=1):
        snapshot = self.store.latest()
        assert {plan.state for plan in snapshot.plans()} == {"done"}
        return owner_statuses(snapshot, shard)


@pytest.fixture
def scene(world):
    scene = Scene(world)
    yield scene
    scene.rounds.close()


@pytest.mark.long
@without_etcd
@pytest.mark.parametrize("loss", ["node", soak("copy"), "writes"])
def test_repair_passes_over_full_nodes(scene, loss):
    store, scene.full = scene.create(free=3), {2, 3, 4}
    if loss == "node":
        scene.kill(2)
    elif loss == "copy":
        store.fail_owner(1, 2, "damaged")
    else:
        store.execute(mark(store.latest(), 2))
        for _ in range(5):
            assert not plan_repair(store.latest()).moves
            store.execute(BeginCopy(shard_id=1, source=1, target=2))
            scene.copy()
    start_plan(store, plan_repair(store.latest()))
    scene.run(7)
    assert store.latest().shard(1).owner(2)  # its files stay until there is a new copy
    assert not scene.obstacles()
    scene.run(10)
    assert scene.result() == active_on(1, 5)


@pytest.mark.long
@on_etcd
def test_blocked_plan_tries_rarely_and_continues(scene):
    store, scene.full = scene.create(3, free=2), {3, 4}
    start_plan(store, make_draft(*(Move(shard, 1, 3) for shard in (1, 2, 3))))
    scene.run(14)
    assert scene.obstacles() == [
        "n4 keeps failing to copy 3 shards (no space left), and no other node can take over: "
        "check the network between n1 and n4, and the disk and the log of n4, or add a node"
    ]
    assert store.latest().shard(1).owner(4).source == 1  # node 2 may lack points that node 1 has
    scene.tries = 0
    scene.run(6)
    assert 1 <= scene.tries <= 6
    scene.full = {3}
    scene.run()
    assert scene.result() == active_on(2, 4)


@pytest.mark.long
@without_etcd
def test_target_is_not_replaced_or_avoided_because_its_source_fails(scene):
    store, scene.faulty_sources = scene.create(free=2), {1}
    start_plan(store, make_draft(Move(1, 1, 3)))
    scene.run(14)
    assert scene.obstacles() == [
        "n1 keeps failing to send shard 1: check the network and the disk of n1, and the log of its database"
    ]
    assert not store.latest().node(3).copies_failed_at
    scene.faulty_sources = set()
    scene.run(3)
    assert scene.result() == active_on(2, 3)
    assert not store.latest().shard(1).owner(3).faulty_source


@without_etcd
def test_full_node_is_avoided_for_an_hour(scene):
    store, scene.full = scene.create(free=2), {3, 4}
    start_plan(store, make_draft(Move(1, 1, 3)))
    scene.run(10)
    assert not any(shard.owner(3) for shard in store.create_shard_group("d", "autogen", HOUR).shards)
    scene.full = {4}
    scene.seconds += 3600
    store.execute(RecordDowntime(node_id=3))
    scene.run()
    assert scene.result() == active_on(2, 3)


@pytest.mark.long
@without_etcd
@pytest.mark.parametrize("stage", [soak("waiting"), "copying", soak("copied"), "marked"])
def test_target_dies_for_good(scene, stage):
    store = scene.create(free=1)
    start_plan(store, plan_decommission(store.latest(), [1]), limits=PlanLimits(per_source=1))
    if stage != "waiting":
        scene.apply()
    if stage in {"copied", "marked"}:
        scene.copy()
    if stage == "marked":
        store.execute(mark(store.latest(), 3))
    scene.kill(3)
    scene.run(seconds=899)
    assert not scene.obstacles()
    scene.run(seconds=1)
    assert scene.obstacles() == [
        "node 3 is down, and no other node is free for shard 1: start its agent, or add a node"
    ]
    add_nodes(store, 1, first=20)
    assert not scene.obstacles()
    scene.run()
    assert scene.result() == active_on(2, 4)


@on_etcd
@pytest.mark.parametrize("trouble", ["down", soak("full")])
def test_target_in_maintenance_is_kept_until_that_ends(scene, trouble):
    store, scene.full = scene.create(free=2), {3}
    start_plan(store, make_draft(Move(1, 1, 3)))
    store.execute(StartMaintenance(node_id=3, duration=Duration(HOUR), reason="new disk"))
    if trouble == "down":
        scene.kill(3)
    scene.run(7, seconds=500)
    assert (store.latest().plan_moves(1), scene.obstacles()) == ((Move(1, 1, 3),), [])
    scene.run(seconds=100)
    assert scene.result() == active_on(2, 4)


@without_etcd
def test_only_complete_copy_on_a_dead_target_stays(scene):
    store = scene.create(free=2, replicas=1)
    start_plan(store, make_draft(Move(1, 1, 2)))
    scene.apply()
    scene.copy()
    store.execute(mark(store.latest(), 1))
    scene.kill(2)
    scene.run(seconds=900)
    assert owner_statuses(store.latest(), 1)[2] == "active"


@without_etcd
@pytest.mark.parametrize(("drains", "owners"), [(True, [2, 4]), (False, [1, 2])])
def test_removal_whose_remaining_owner_is_dead(scene, drains, owners):
    store = scene.create(free=1, replicas=3)
    store.alter_policy("d", "autogen", replicas=2)
    start_plan(store, plan_decommission(store.latest(), [1]) if drains else make_draft(Move(1, 1, 0)))
    store.execute(mark(store.latest(), 3))
    scene.kill(3)
    scene.run()
    assert store.latest().plan_moves(1) == (Move(1, 1, 0),)
    scene.run(seconds=900)
    assert scene.result() == active_on(*owners) | {3: "failed"}


@without_etcd
def test_move_and_repair_do_not_wait_for_each_other(scene):
    store = scene.create(free=1)
    start_plan(store, plan_decommission(store.latest(), [1]))
    store.fail_owner(1, 2, "damaged")
    scene.run()
    assert scene.obstacles() == ["n2 has failed at shard 1, so no other owner may leave: `etcdmeta shard repair`"]
    start_plan(store, plan_repair(store.latest()))
    scene.run()
    assert scene.result() == active_on(2, 3)


@without_etcd
def test_blocked_repair_does_not_block_the_next(scene, new_context):
    store, scene.full = scene.create(2, free=0), {2}
    context, service = new_context(store, "repair"), RepairService(delay=0)
    store.fail_owner(1, 2, "damaged")
    assert service.run(context)
    store.fail_owner(2, 1, "damaged")
    assert not service.run(context)
    scene.run(5)
    assert service.run(context)
    scene.run()
    assert owner_statuses(store.latest(), 2) == active_on(1, 2)


@without_etcd
@pytest.mark.parametrize("node", [1, 2], ids=["source", "target"])
def test_reasons_name_a_database_that_is_down(scene, node):
    store = scene.create(free=1, replicas=1)
    plan = start_plan(store, make_draft(Move(1, 1, 2)))
    report = Liveness(node_id=node, instance=1, since=1, database_problem="refused", database_down_since=1)
    scene.world.commit(Put(keys.liveness(node), encode_record(report)))
    store.wait_for(lambda snapshot: snapshot.database_problem(node), TIMEOUT)
    assert f"the database of node {node} is down" in assess_move(store.latest(), plan, Move(1, 1, 2)).blocked_reason
    assert "start its database" in scene.obstacles()[0]


@pytest.mark.long
@without_etcd
def test_owner_on_a_full_disk_tries_one_shard_at_a_time(scene):
    store, scene.full = scene.create(3, free=0), {2}
    catching_up = CatchingUp(JobContext(store, 2, None, monotonic=lambda: scene.seconds), RequestedCopies(store, 2), 2)
    store.internal.tap(catching_up.failed.on_publication)
    for shard in (1, 2, 3):
        store.execute(mark(store.latest(), 2, shard))

    def tries_in_a_minute():
        scene.seconds, scene.tries = scene.seconds + 60, 0
        while store.read_consistent() and (command := catching_up.find_next()):
            store.execute(command)
            scene.copy()
        return scene.tries

    assert [tries_in_a_minute() for _ in range(7)] == [3, 3, 3, 3, 3, 1, 1]
    assert plan_repair(store.latest()).left_out[0] == (1, "no other node can take over from node 2")
    scene.full = set()
    assert tries_in_a_minute() == 3
    assert store.latest().shard(1).owner(2).retries == 0


@without_etcd
def test_repair_spares_a_node_in_maintenance(scene):
    store = scene.create(free=1)
    store.execute(StartMaintenance(node_id=2, duration=Duration(HOUR), reason="new disk"))
    scene.kill(2)
    draft = plan_repair(store.latest(), now=NOW)
    assert (draft.moves, draft.left_out) == ((), ((1, "node 2 is in maintenance"),))
    assert plan_repair(store.latest(), now=NOW + HOUR).moves == (Move(1, 2, 3),)


@pytest.mark.long
@on_etcd
def test_more_moves_change_their_target_than_fit_a_transaction(scene):
    store = scene.create(110, free=2)
    start_plan(store, make_draft(*(Move(shard, 1, 3) for shard in range(1, 111))))
    scene.kill(3)
    scene.seconds += 900
    scene.apply()
    assert {move.to_node for move in store.latest().plan_moves(1)} == {4}


def obstacle_kinds(scene):
    return [o[:3] for found in find_blocked_plans(scene.store.latest(), scene.now()).values() for o in found]


@without_etcd
def test_needed_owner_leaves_when_a_node_joins(scene):
    store = scene.create(free=0, replicas=3)
    store.alter_policy("d", "autogen", replicas=2)
    start_plan(store, plan_decommission(store.latest(), [1]))
    store.execute(mark(store.latest(), 3))
    scene.kill(3)
    scene.run(seconds=3600)
    assert obstacle_kinds(scene) == [("owner-needed", 1, (1,))]
    add_nodes(store, 1)
    scene.run(2)
    assert scene.result() == active_on(2, 4) | {3: "failed"}


@without_etcd
def test_move_waits_for_a_complete_copy(scene):
    store = scene.create(free=1, replicas=1)
    start_plan(store, make_draft(Move(1, 1, 2)))
    store.fail_owner(1, 1, "damaged", force=True)
    scene.run()
    assert obstacle_kinds(scene) == [("no-source", 0, (1,))]
    admin.prepare_owner_status(store, 1, 1, "active", force=True, reason="checked").run()
    scene.run(2)
    assert scene.result() == active_on(2)


@without_etcd
def test_removal_waits_for_the_shards_that_it_left_out(scene):
    store = scene.create(free=0)
    start_plan(store, plan_decommission(store.latest(), [1], remove=True))
    scene.run()
    assert obstacle_kinds(scene) == [("shards-left", 1, (1,))]
    assert "`etcdmeta plan decommission 1 --dry-run`" in scene.obstacles()[0]
    assert plan_decommission(store.latest(), [1]).left_out == ((1, "no other node can take over from node 1"),)
    add_nodes(store, 1)
    start_plan(store, plan_decommission(store.latest(), [1]))
    scene.run(2)
    assert scene.result() == active_on(2, 3)
