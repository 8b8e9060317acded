"""The warning about old shards that have not moved, and its cause."""

import pytest

from etcdmeta.commands.plan import AdvanceMove, PausePlan
from etcdmeta.model.durations import DAY, HOUR, WEEK, Duration
from etcdmeta.model.entities import NodeProblem, NodeProblemKind
from etcdmeta.model.plans import Move, PlanKind
from etcdmeta.placement import PlanDraft
from etcdmeta.placement.overdue_moves import find_overdue_moves
from etcdmeta.records import keys
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.troubles import find_policy_troubles
from tests.commands.conftest import MONDAY
from tests.model.snapshots import make_group
from tests.placement.disks import NOON
from tests.placement.mixed_cluster import HDD, SSD, TieredCluster
from tests.report.snapshots import owner


def make_cluster():
    """Shard 10 is old, and has its two copies on nodes 1 and 2. Only nodes 5 and 6 are cheap."""
    cluster = TieredCluster("sssshh", replicas=2)
    cluster.add_shards([1, 2])
    return cluster


def list_risks(cluster):
    """Returns the warnings that make `check` fail."""
    troubles = find_policy_troubles(cluster.snapshot, NOON)
    return [trouble.words for trouble in troubles if trouble.kind is TroubleKind.MOVES_STUCK]


def change_cluster(cluster, **fields):
    cluster.put(keys.CLUSTER, cluster.snapshot.cluster.model_copy(update=fields))


def for_nodes(change, *nodes, **fields):
    """Returns a function that calls this method of a cluster for each of the nodes."""

    def change_nodes(cluster):
        for node in nodes:
            change(cluster, node, **fields)

    return change_nodes


def stop_now(cluster, node):
    cluster.change_node(node, reports_liveness=True, joined_at=0, down_since=NOON)


def pause(cluster, kind):
    plan_id = cluster.start(PlanDraft(kind, (Move(10, 1, 5),)))
    cluster.run(PausePlan(plan_id=plan_id))


def lose_target(cluster):
    cluster.start(cluster.plan())
    stop_now(cluster, 5)


def block_plans(cluster, shards):
    """Starts a plan for each of these shards, of which node 3 keeps failing to send a copy."""
    failed = owner(5, "failed", source=3, faulty_source=3, retries=50, attempt=1)
    for shard in shards:
        cluster.put_group(make_group(shard // 10, MONDAY - shard * DAY, MONDAY - (shard - 1) * DAY, 3, 6, failed))
        cluster.start(PlanDraft(PlanKind.TIERING, (Move(shard, 3, 5),)))


def test_a_move_is_overdue_an_hour_after_its_group_has_become_old():
    cluster = TieredCluster("ss")
    cluster.add_shard(1, day=-1)
    assert find_overdue_moves(cluster.snapshot, MONDAY + WEEK + HOUR - 1) == []
    (overdue,) = find_overdue_moves(cluster.snapshot, MONDAY + WEEK + HOUR)
    assert overdue.text.startswith("the move of 1 shard of metrics.autogen to disk=hdd is overdue: ")
    assert overdue.shards == 1


@pytest.mark.parametrize(
    "change",
    [
        lambda cluster: cluster.carry_out(cluster.plan()),
        lambda cluster: cluster.alter_policy(move_after=Duration(0), move_to={}),
        lambda cluster: cluster.alter_policy(duration=Duration(99 * DAY)),
    ],
    ids=["moved", "turned off", "expires soon"],
)
def test_the_warning_ends_if_the_shard_is_no_longer_due(change):
    cluster = make_cluster()
    assert find_overdue_moves(cluster.snapshot, NOON)
    change(cluster)
    assert find_overdue_moves(cluster.snapshot, NOON) == []


NO_PLANS = NodeProblem(kind=NodeProblemKind.NO_TIERING, detail="no agent runs the service plans")
CAUSES = {
    "the cluster is held after a restore": lambda cluster: change_cluster(cluster, held=True),
    "the cluster is read-only": lambda cluster: change_cluster(cluster, read_only=True),
    "3 of 6 nodes are down, which is too many": for_nodes(stop_now, 3, 4, 5),
    "plan 1 is paused; `etcdmeta plan apply 1` continues it": lambda cluster: pause(cluster, PlanKind.TIERING),
    "plan 1 is paused;": lambda cluster: pause(cluster, PlanKind.REBALANCE),
    "plan 1 is blocked; `etcdmeta plan show 1`": lambda cluster: block_plans(cluster, [20]),
    "a repair comes first; see `etcdmeta shard explain 10`": for_nodes(TieredCluster.stop, 1),
    "a node that is draining or in maintenance": for_nodes(TieredCluster.change_node, 1, state="draining"),
    "plan 1 waits for n5 to answer again": lose_target,
    "no agent runs the service plans; start one": for_nodes(TieredCluster.report_liveness, 1, problems=(NO_PLANS,)),
    "would be more than 85 % full": for_nodes(TieredCluster.report_disk, 5, 6, used=860),
    "no joined node matches; label more nodes": for_nodes(TieredCluster.change_node, 5, 6, labels=SSD),
    "each shard has 2 copies, and only n6 matches": for_nodes(TieredCluster.change_node, 5, state="draining"),
    "n5, n6 are down, and no other matching node is free": for_nodes(TieredCluster.stop, 5, 6),
    "can take a copy now; `etcdmeta shard explain 10`": for_nodes(TieredCluster.change_node, 5, copies_failed_at=NOON),
}


@pytest.mark.parametrize("cause", CAUSES)
def test_a_move_that_is_stuck_is_a_warning_with_its_cause(cause):
    cluster = make_cluster()
    CAUSES[cause](cluster)
    (overdue,) = find_overdue_moves(cluster.snapshot, NOON)
    assert cause in overdue.text
    assert overdue.is_stuck
    assert list_risks(cluster) == [overdue.text]


def test_three_blocked_plans_are_the_cause_also_for_the_shards_of_another_policy():
    cluster = make_cluster()
    cluster.add_database("logs", replicas=2)
    cluster.alter_policy("logs", move_after=Duration(WEEK), move_to=HDD)
    cluster.put_group(make_group(9, 0, DAY, 1, 2, place=(2, 2)))
    block_plans(cluster, [20, 30])
    assert "has not started a plan yet" in find_overdue_moves(cluster.snapshot, NOON)[1].text
    block_plans(cluster, [40])
    assert (
        "logs.autogen to disk=hdd is overdue: plan 1 is blocked" in find_overdue_moves(cluster.snapshot, NOON)[1].text
    )


def test_shards_that_only_wait_for_their_plan_are_not_stuck():
    cluster = make_cluster()
    cluster.add_shard(1, 2, day=-20)
    (before,) = find_overdue_moves(cluster.snapshot, NOON)
    assert "the service tiering has not started a plan yet" in before.text
    cluster.start(cluster.plan(max_shards=1))
    (during,) = find_overdue_moves(cluster.snapshot, NOON)
    assert "plan 1 has not ended yet" in during.text
    assert (before.is_stuck, during.is_stuck, during.shards) == (False, False, 2)
    assert list_risks(cluster) == []


@pytest.mark.parametrize(("copy_began", "is_stuck"), [(None, True), (NOON, True), (NOON + 1, False)])
def test_a_plan_is_stuck_after_an_hour_without_progress(copy_began, is_stuck):
    cluster = make_cluster()
    cluster.start(cluster.plan())
    if copy_began:
        cluster.now = copy_began
        cluster.run(AdvanceMove(plan_id=1, number=0))
    (overdue,) = find_overdue_moves(cluster.snapshot, NOON + HOUR)
    assert (overdue.is_stuck, "has made no progress" in overdue.text) == (is_stuck, is_stuck)


@pytest.mark.parametrize(("since", "is_stuck"), [(NOON - HOUR, True), (NOON - HOUR + 1, False)])
def test_an_owner_that_keeps_leaving_is_named_as_the_cause(since, is_stuck):
    cluster = TieredCluster("ssshh", replicas=2)
    cluster.add_shards([1, 2, owner(3, "leaving", since=since)])
    (overdue,) = find_overdue_moves(cluster.snapshot, NOON)
    assert overdue.text.endswith("an owner is copying, catching up or leaving; see `etcdmeta shard explain 10`")
    assert overdue.is_stuck == is_stuck


def test_a_shard_is_not_stuck_while_a_node_that_was_down_for_hours_is_about_to_catch_up():
    cluster = TieredCluster("sshh", replicas=2)
    cluster.add_shards([1, owner(2, "failed", since=NOON - 9 * HOUR, attempt=1, catch_up_attempt=1)])
    (overdue,) = find_overdue_moves(cluster.snapshot, NOON)
    assert ("catching up" in overdue.text, overdue.is_stuck) == (True, False)


def test_of_many_policies_the_stuck_ones_are_named_first_and_the_rest_is_counted():
    cluster = make_cluster()
    for number in range(2, 6):
        cluster.add_database(f"d{number}")
        cluster.alter_policy(f"d{number}", move_after=Duration(WEEK), move_to=HDD if number < 5 else {"disk": "tape"})
        cluster.put_group(make_group(number, 0, DAY, 1, place=(number, number)))
    first, _, _, rest = find_overdue_moves(cluster.snapshot, NOON)
    assert ("d5.autogen" in first.text, first.is_stuck) == (True, True)
    assert rest == ("the moves of 2 other policies are overdue, too", 2, False)
