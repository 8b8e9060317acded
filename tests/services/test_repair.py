"""The service ``repair``: when it starts a plan."""

from __future__ import annotations

from etcdmeta.commands.node import RecordDowntime
from etcdmeta.model.entities import Liveness, NodeProblem
from etcdmeta.model.plans import PlanKind, PlanState
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put
from etcdmeta.services.repair import RepairService
from tests.services.applying.plans import add_nodes, create_shards
from tests.services.support import (
    NOW,
    PassContexts,
    WrongClock,
    create_four_nodes,
    create_groups,
    delete_liveness,
    local_and_etcd,
    report_live,
)
from tests.store.worlds import World


def test_repair_starts_one_plan_after_the_delay(local: World, new_context: PassContexts) -> None:
    store = local.open(clock=WrongClock())
    create_groups(store, 3, keep="1d")
    for number in (2, 3, 4):
        store.add_node(f"n{number}:1")
    store.alter_policy("d", "autogen", replicas=2)
    seconds = [0.0]
    service = RepairService(delay=60.0, max_shards=2, monotonic=lambda: seconds[0])
    context = new_context(store, "repair")
    assert service.run(context) == ""
    seconds[0] = 59.9
    assert service.run(context) == ""
    seconds[0] = 60.0
    assert service.run(context) == "started plan 1: 2 moves to repair 2 shards"
    plan = store.snapshot().plan(1)
    assert (plan.kind, plan.state, plan.moves) == (PlanKind.REPAIR, PlanState.RUNNING, 2)
    seconds[0] = 600.0
    assert service.run(context) == ""  # one plan at a time


def test_delay_starts_again_when_the_node_comes_back(local: World, new_context: PassContexts) -> None:
    store = local.open(clock=WrongClock())
    create_four_nodes(store, replicas=2)
    report_live(local, store, 4)
    seconds = [0.0]
    service = RepairService(delay=60.0, monotonic=lambda: seconds[0])
    context = new_context(store, "repair")
    for seconds[0], is_live in ((0.0, False), (50.0, True), (100.0, False), (159.0, False)):
        if is_live:
            report_live(local, store, 4)
        elif store.snapshot().is_live(4):
            delete_liveness(local, store, 4)
        assert service.run(context) == ""
    seconds[0] = 160.0
    assert service.run(context).startswith("started plan 1:")


def test_new_leader_waits_from_the_beginning(local: World, new_context: PassContexts) -> None:
    store = local.open(clock=WrongClock())
    create_four_nodes(store, replicas=1)
    store.alter_policy("d", "autogen", replicas=2)
    seconds = [0.0]
    service = RepairService(delay=60.0, monotonic=lambda: seconds[0])
    assert service.run(new_context(store, "repair")) == ""
    new_context.release()
    seconds[0] = 3600.0
    context = new_context(store, "repair")
    assert service.run(context) == ""
    seconds[0] = 3660.0
    assert service.run(context).startswith("started plan 1:")


def test_no_repair_with_too_many_nodes_down(local: World, new_context: PassContexts) -> None:
    store = local.open(clock=WrongClock())
    create_groups(store, 3, keep="1d")
    for number in (2, 3, 4):
        store.add_node(f"n{number}:1")
    store.alter_policy("d", "autogen", replicas=2)
    for node_id in (3, 4):  # they have reported their liveness before
        report_live(local, store, node_id)
        delete_liveness(local, store, node_id)
    context = new_context(store, "repair")
    assert RepairService(delay=0.0).run(context) == ""
    assert not store.snapshot().plans()
    assert [note.text.partition(",")[0] for note in context.notes] == ["2 of 4 nodes are down"]


@local_and_etcd
def test_delay_counts_for_each_node(world, new_context):
    """The three owners of a shard restart for 6 minutes each. The third stays away, and the first restarts again."""
    store, minutes = world.open(clock=WrongClock()), [0]
    create_shards(store, 1, nodes=3, replicas=3)
    add_nodes(store, 3)
    service, context = RepairService(monotonic=lambda: 60 * minutes[0]), new_context(store, "repair")
    for node, returns, start, end in ((1, True, 0, 6), (2, True, 6, 12), (3, False, 12, 22), (1, False, 22, 27)):
        report_live(world, store, node)
        delete_liveness(world, store, node)
        for minutes[0] in range(start, end):
            assert service.run(context) == ""
        if returns:
            report_live(world, store, node)
    minutes[0] = 27
    assert service.run(context)
    assert [move.from_node for move in store.snapshot().plan_moves(1)] == [3]


def test_delay_starts_again_before_the_next_outage_is_recorded(local: World, new_context: PassContexts) -> None:
    store, seconds = local.open(clock=WrongClock()), [0.0]
    create_four_nodes(store, replicas=2)
    service, context = RepairService(delay=60.0, monotonic=lambda: seconds[0]), new_context(store, "repair")
    report_live(local, store, 4)
    delete_liveness(local, store, 4)
    store.execute(RecordDowntime(node_id=4))
    assert service.run(context) == ""
    report_live(local, store, 4)
    store.execute(RecordDowntime(node_id=4))
    delete_liveness(local, store, 4)
    assert [bool(service.run(context)) for seconds[0] in (60.0, 120.0)] == [False, True]


def report_unreachable(world, store, reporters, *node_ids):
    problems = (NodeProblem(kind="unreachable", since=NOW, node_ids=node_ids),) if node_ids else ()
    for reporter in reporters:
        record = Liveness(node_id=reporter, instance=1, since=1, problems=problems)
        world.commit(Put(keys.liveness(reporter), encode_record(record)))
    store.internal.read_with_liveness()


@local_and_etcd
def test_an_unreachable_node_is_replaced_after_the_delay(world, new_context):
    store, seconds = world.open(clock=WrongClock()), [0.0]
    create_four_nodes(store, replicas=2)
    service, context = RepairService(delay=60.0, monotonic=lambda: seconds[0]), new_context(store, "repair")
    report_unreachable(world, store, range(1, 5))
    report_unreachable(world, store, [1], 4)
    assert [service.run(context) for seconds[0] in (0.0, 100.0)] == ["", ""]
    report_unreachable(world, store, [2], 4)
    assert [bool(service.run(context)) for seconds[0] in (200.0, 259.0, 260.0)] == [False, False, True]
    assert {move.from_node for move in store.snapshot().plan_moves(1)} == {4}


def test_no_repair_with_too_many_nodes_down_or_unreachable(local, new_context):
    store = local.open(clock=WrongClock())
    create_four_nodes(store, replicas=3)
    report_live(local, store, 3)
    delete_liveness(local, store, 3)
    store.add_node("n5:1")
    report_unreachable(local, store, [4])
    report_unreachable(local, store, [1, 2], 4)
    context = new_context(store, "repair")
    assert RepairService(delay=0.0).run(context) == ""
    assert [note.text.partition(",")[0] for note in context.notes] == ["2 of 5 nodes are down or unreachable"]
