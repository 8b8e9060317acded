"""What the screens, the advice and the planners make of a node whose storage hangs or is full."""

import pytest

from etcdmeta.model.entities import StorageProblem, StorageProblemKind
from etcdmeta.model.leftover_files_record import LeftoverBatch, Leftovers
from etcdmeta.model.moves import allowed_sources, assess_move
from etcdmeta.model.plans import Move, PlanState
from etcdmeta.placement import plan_decommission, plan_rebalance, plan_repair, plan_replication
from etcdmeta.records import keys
from etcdmeta.report.shard_json import make_status_listing
from etcdmeta.report.shard_troubles import count_shard_troubles, count_troubled_shards
from etcdmeta.report.stop_check import check_stop, describe_absence
from etcdmeta.report.storage_advice import advise_on_storage
from tests.report.snapshots import NOW, WEEK, owner
from tests.report.test_damage import change_node, explain, gated, healing, view_of
from tests.report.test_shard_advice import BY_HAND, behind, plan, suggest

HANGS, FULL = StorageProblemKind.HANGS, StorageProblemKind.FULL
MEND_2 = (BY_HAND, "node show 2")
each_kind = pytest.mark.parametrize("kind", [HANGS, FULL, StorageProblemKind.UNWRITABLE, "of a later release"])


def report(cluster, kind, *node_ids):
    problems = (StorageProblem(kind=kind, detail="the cause", since=NOW - 300 * 10**9),)
    for node_id in node_ids:
        liveness = cluster.snapshot().liveness(node_id)
        cluster.put(keys.liveness(node_id), liveness.model_copy(update={"storage_problems": problems}))
    return cluster


@pytest.mark.parametrize(
    ("kind", "owners", "ready", "health", "reason"),
    [
        (HANGS, [owner(1), owner(2)], 1, "degraded", "n2: storage hangs for 5 min"),
        (FULL, [owner(1), owner(2)], 2, "degraded", "n2: disk full for 5 min"),
        (FULL, [owner(1), behind(2)], 1, "degraded", "n2: disk full for 5 min, must catch up"),
        (HANGS, [owner(1), owner(2), owner(3)], 2, "ok", "n2: storage hangs for 5 min"),
        (HANGS, [behind(1), owner(2)], 0, "unavailable", "n2: storage hangs for 5 min"),
    ],
)
def test_the_status_of_a_shard_names_the_node(kind, owners, ready, health, reason):
    cluster = report(gated(*owners), kind, 2)
    view = view_of(cluster)
    (status,) = view.statuses
    assert (status.ready, status.health) == (ready, health)
    assert status.reason.endswith(reason)
    assert suggest(cluster) == MEND_2
    listing = make_status_listing(view)
    assert listing.items[0].owners[1].storage_problem == kind
    wrong = {problem["kind"]: problem["nodes"] for problem in listing.summary["wrong"]}
    assert wrong[kind] == [{"nodeId": "2", "owners": 1}]


def test_health_counts_a_shard_as_unavailable_if_its_only_owner_hangs():
    assert count_troubled_shards(view_of(report(gated(owner(2)), HANGS, 2)).statuses) == (1, 0)
    assert count_troubled_shards(view_of(report(gated(owner(2)), FULL, 2)).statuses) == (0, 0)


@each_kind
def test_nothing_promises_a_catch_up_or_healing(kind):
    cluster = report(gated(owner(1), behind(2)), kind, 2)
    assert "It does not catch up now" in explain(cluster).owners[1].waits_for[0]
    assert count_shard_troubles(cluster.snapshot(), view_of(cluster).statuses, NOW)["catching-up"] == 0
    damaged = explain(report(gated(owner(1), healing(2)), kind, 2))
    assert "n2 can neither remove the damaged parts nor heal now" in damaged.why[-1]
    assert "by itself" not in " ".join([damaged.reason, *damaged.why])


@each_kind
def test_such_a_node_may_be_stopped_but_its_partner_may_not(kind):
    snapshot = report(gated(owner(1), owner(2)), kind, 2).snapshot()
    assert check_stop(snapshot, [2], NOW)
    (reason,) = check_stop(snapshot, [1], NOW).reasons
    assert reason.endswith("on n2; see `etcdmeta node show 2`")
    assert describe_absence(snapshot, 2, NOW)


def test_only_the_ways_out_that_can_work_are_offered():
    def commands(cluster):
        snapshot = cluster.snapshot()
        advice = advise_on_storage(snapshot, snapshot.node(2), NOW)
        return [step.command.removeprefix("etcdmeta ") for step in advice if step.command]

    cluster = report(gated(owner(1), owner(2)), FULL, 2)
    assert commands(cluster) == ["node drain 2", "cluster delete-files 2"]
    cluster.put(keys.leftovers(2), Leftovers(node_id=2, epoch=1, batches=(LeftoverBatch(shards=(7,)),)))
    assert commands(cluster) == ["cluster delete-files 2", "node drain 2"]
    *_, last = advise_on_storage(cluster.snapshot(), cluster.snapshot().node(2), NOW)
    assert last.remark.startswith("Afterwards, delete the files again")
    assert "node drain 2" not in commands(report(cluster, FULL, 3, 4))
    assert commands(report(gated(owner(1), owner(2)), HANGS, 2)) == ["node drain 2"]
    assert commands(report(gated(owner(2)), HANGS, 2)) == [], "there is no other source"


@each_kind
def test_a_drain_takes_such_a_target_only_if_no_other_is_free(kind):
    def target(cluster):
        (move,) = plan_decommission(cluster.snapshot(), [1]).moves
        return move.to_node

    cluster = gated(owner(1), owner(2))
    assert target(cluster) == 3
    assert target(report(cluster, kind, 3)) == 4
    assert target(change_node(cluster, 4, copies_failed_at=NOW)) == 4
    assert target(change_node(cluster, 4, state="draining")) == 3


def test_an_unwritable_disk_is_no_source():
    snapshot = report(gated(owner(1), owner(2)), StorageProblemKind.UNWRITABLE, 2).snapshot()
    assert [each.node_id for each in allowed_sources(snapshot, Move(1, 2, 3))] == [1]
    alone = report(gated(owner(2)), StorageProblemKind.UNWRITABLE, 2).snapshot()
    assert not any(step.command for step in advise_on_storage(alone, alone.node(2), NOW))


def test_a_move_keeps_the_old_owner_while_the_new_one_is_unwritable():
    move, running = Move(1, 1, 3), plan(PlanState.RUNNING)
    cluster = gated(owner(1), owner(2), owner(3))
    assert assess_move(cluster.snapshot(), running, move).next_step
    assert not assess_move(report(cluster, StorageProblemKind.UNWRITABLE, 3).snapshot(), running, move).next_step


def test_the_explanation_says_when_writes_fail():
    def says_so(*owners):
        return "writes to this shard fail" in " ".join(explain(report(gated(*owners), FULL, 2)).why)

    assert (says_so(owner(2)), says_so(owner(1), owner(2))) == (True, False)


def test_a_rebalance_gives_it_nothing():
    cluster = gated(owner(1), owner(2))
    for number in range(2, 5):
        cluster.group(number, ("db", "p"), NOW + number * WEEK, {number: [owner(1), owner(2)]})
    assert {move.to_node for move in plan_rebalance(report(cluster, FULL, 3).snapshot()).moves} == {4}
    assert not plan_rebalance(report(cluster, FULL, 4).snapshot()).moves


def test_a_repair_replaces_a_copy_that_cannot_catch_up_but_only_with_a_sound_node():
    cluster = gated(owner(1), behind(2))
    assert not plan_repair(cluster.snapshot()).moves
    assert plan_repair(report(cluster, FULL, 2).snapshot()).moves == (Move(1, 2, 3),)
    draft = plan_repair(report(cluster, FULL, 3, 4).snapshot())
    assert (draft.moves, len(draft.left_out)) == ((), 1)


def test_its_copy_is_the_surplus_one():
    cluster = report(gated(owner(1), owner(2), owner(3)), FULL, 2)
    assert plan_replication(cluster.snapshot()).moves == (Move(1, 2, 0),)
    assert "shard remove-owner 1 2" in suggest(cluster)
