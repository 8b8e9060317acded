"""Plans while points are written: the source of a copy, marks, and nodes that are down."""

import time

import pytest

from etcdmeta.commands.group_maintenance import PrecreateShardGroups
from etcdmeta.commands.plan import AdvanceMove
from etcdmeta.commands.replication import SetGateUse
from etcdmeta.model.plans import Move, PlanLimits
from etcdmeta.placement import plan_decommission, plan_repair
from etcdmeta.services.applier import PlanApplier
from etcdmeta.services.scheduler import RetryPolicy
from tests.placement.test_missed_writes import mark
from tests.services.applying.plans import (
    HOUR,
    SnapshotHistory,
    add_nodes,
    create_shards,
    finishing_copies,
    make_draft,
    owner_statuses,
    running_applier,
    start_plan,
)
from tests.services.support import delete_liveness, report_live
from tests.store.conftest import runs_on
from tests.store.worlds import TIMEOUT

FAST_RETRIES = RetryPolicy(first_delay=0.001)


def next_copy(store, shard, node):
    return store.wait_for(lambda s: (o := s.shard(shard).owner(node)) and o.status == "copying" and o, TIMEOUT)


@runs_on("etcd")
def test_drain_copies_only_from_the_drained_node(world):
    store = world.open()
    shards = create_shards(store, 6)
    add_nodes(store, 2)
    history = SnapshotHistory(store)
    plan = start_plan(store, plan_decommission(store.snapshot(), [2]), limits=PlanLimits(per_source=1))
    with finishing_copies(store):
        PlanApplier(store).run(plan.id)
    history.close()
    assert {o.source for s in history.snapshots for shard in shards for o in s.shard(shard).owners} == {None, 2}
    assert history.check_limits(plan) == 1


@pytest.mark.long
@runs_on("local")
@pytest.mark.parametrize(("trouble", "sources"), [("mark", [1, 1, 1, 1]), ("failure behind gates", [1, 2, 1, 2])])
def test_copy_is_not_given_up(world, trouble, sources):
    store = world.open()
    (shard,), (new,) = create_shards(store, 1), add_nodes(store, 1)
    for node in (1, 2, new):
        store.execute(SetGateUse(node_id=node, uses_gate=trouble != "mark"))
    plan = start_plan(store, make_draft(Move(shard, 1, new)))
    with running_applier(PlanApplier(store, retries=FAST_RETRIES)):
        for source in sources:
            assert next_copy(store, shard, new).source == source
            if trouble == "mark":
                store.execute(mark(store.snapshot(), new, shard))
            else:
                store.fail_owner(shard, new, "connection refused")
        with finishing_copies(store):
            store.wait_for(lambda s: s.plan(plan.id).state == "done", TIMEOUT)


def test_moves_use_another_source_when_the_old_owner_goes_down(local):
    """One copy waits for its next try, one hangs, and one waits for the source."""
    store = local.open()
    (failed, hanging, waiting), (new,) = create_shards(store, 3), add_nodes(store, 1)
    report_live(local, store, 1)
    start_plan(store, make_draft(Move(failed, 1, new)), limits=PlanLimits(per_target=9))
    with running_applier(PlanApplier(store, monotonic=lambda: 0.0)):
        next_copy(store, failed, new)
        store.fail_owner(failed, new, "connection refused")
        draft = make_draft(Move(hanging, 1, new), Move(waiting, 1, new))
        start_plan(store, draft, limits=PlanLimits(per_source=1, per_target=9))
        next_copy(store, hanging, new)
        delete_liveness(local, store, 1)
        with finishing_copies(store, lambda shard, _: shard != hanging):
            store.wait_for(lambda s: not (s.shard(failed).owner(1) or s.shard(waiting).owner(1)), TIMEOUT)


@runs_on("local")
def test_neither_abort_nor_repair_touches_the_marked_target_of_a_finished_move(world):
    store = world.open()
    (shard,), (new,) = create_shards(store, 1), add_nodes(store, 1)
    plan = start_plan(store, plan_decommission(store.snapshot(), [1]))
    step = AdvanceMove(plan_id=plan.id, number=0)
    store.finish_copy(shard, new, store.execute(step).result["attempt"])
    store.execute(step)
    store.execute(step)
    store.execute(mark(store.snapshot(), new, shard))
    store.abort_plan(plan.id)
    PlanApplier(store).run(plan.id)
    assert plan_repair(store.snapshot()).moves == ()
    assert owner_statuses(store.snapshot(), shard) == {2: "active", new: "failed"}


@runs_on("local")
@pytest.mark.parametrize(("replicas", "nodes"), [(1, [1, 2]), (2, [1, 2]), (3, [1, 2, 3])])
def test_new_and_precreated_groups_avoid_a_node_that_is_down(world, replicas, nodes):
    store, now = world.open(), time.time_ns()
    create_shards(store, 0, nodes=3, replicas=replicas)
    report_live(world, store, 3)
    delete_liveness(world, store, 3)
    store.create_shard_group("d", "autogen", now)
    store.execute(PrecreateShardGroups(until=now + 2 * HOUR))
    groups = store.snapshot().groups()
    assert [sorted(o.node_id for shard in group.shards for o in shard.owners) for group in groups] == [nodes] * 2
