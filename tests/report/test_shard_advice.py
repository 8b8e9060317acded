"""The commands that `shard explain` suggests, and the check that no running plan adds an owner again."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace

import pytest

from etcdmeta.cache.state import FollowerState
from etcdmeta.errors import PlanConflict
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.moves import MoveState, PlannedMove, find_active_moves
from etcdmeta.model.plans import Move, MovePlan, PlanKind, PlanState
from etcdmeta.model.verification_record import Verification
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_moves
from etcdmeta.report.node_advice import advise_on_lost_node
from etcdmeta.report.shard_advice import advise_on_shard
from etcdmeta.report.shard_explain import ShardHistory, explain_shard
from etcdmeta.report.shard_status import ShardFilter, check_no_plan_adds_owner, evaluate_current_shards, evaluate_shards
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.verdicts import Trouble
from tests.report.snapshots import DAY, NOW, SNAPSHOT_INFO, ClusterBuilder, owner


def build_cluster(*owners: ShardOwner, down: int = 0, gone: int = 0, unreported: int = 0) -> ClusterBuilder:
    """Nodes 1 to 4, and shard 1 with these owners; its policy wants two. ``unreported``: a node that never reported."""
    cluster = ClusterBuilder()
    for node_id in range(1, 5):
        live = None if node_id == unreported else node_id not in (down, gone)
        cluster.node(node_id, live=live, state="removed" if node_id == gone else "joined")
    cluster.policy("db", "p", replicas=2)
    cluster.group(1, ("db", "p"), "2026-11-23", {1: owners})
    return cluster


def let_push(cluster: ClusterBuilder) -> ClusterBuilder:
    for node_id in range(1, 5):
        cluster.put(keys.verification(node_id), Verification(node_id=node_id, starts=1))
    return cluster


def suggest(cluster: ClusterBuilder, *plans: PlannedMove) -> tuple[str, ...]:
    snapshot = cluster.snapshot()
    (status,) = evaluate_shards(snapshot, SNAPSHOT_INFO, ShardFilter(), now=NOW).statuses
    advice = advise_on_shard(snapshot, status, plans, NOW)
    return tuple(step.command.removeprefix("etcdmeta ") or BY_HAND for step in advice)


def copying(source: int, since: int = NOW) -> ShardOwner:
    return owner(2, "copying", source=source, attempt=1, since=since)


def behind(node_id: int, status: str = "failed", **fields: int) -> ShardOwner:
    return owner(node_id, status, catch_up_attempt=0, has_served=True, **fields)


def failing_to_catch_up():
    cluster = build_cluster(owner(1), behind(2, source=1, retries=4, reason="disk full"))
    cluster.put(keys.node(2), cluster.snapshot().node(2).model_copy(update={"uses_gate": True}))
    return cluster


WAIT = "shard wait 1 --for ok"
REPAIR = "shard repair 1"
BY_HAND = "(by hand)"
START_2 = (BY_HAND, "node show 2")
COPY_AGAIN = ("shard cancel 1 2", "shard copy 1 --from 1 --to 2")
FORCE_1 = "shard set-status 1 1 active --force --reason 'best copy left'"
FORCE_AND_MERGE = (FORCE_1, "shard verify 1")
GIVE_UP = ("shard timeline 1", BY_HAND, *FORCE_AND_MERGE, BY_HAND, "shard cancel 1 1", "shard cancel 1 2", REPAIR)
TABLE = {
    "ok": (build_cluster(owner(1), owner(2)), ()),
    "failed": (build_cluster(owner(1), owner(2, "failed")), (REPAIR,)),
    "failed, and its node is down": (build_cluster(owner(1), owner(2, "failed"), down=2), (*START_2, REPAIR)),
    "down": (build_cluster(owner(1), owner(2), down=2), (*START_2, REPAIR)),
    "gone": (build_cluster(owner(1), owner(2), gone=2), (REPAIR,)),
    "gone, enough others": (build_cluster(owner(1), owner(2), owner(3), gone=2), (REPAIR,)),
    "leaving, and a node is down": (build_cluster(owner(1), owner(2, "leaving"), owner(3), down=2), START_2),
    "all failed, nodes live": (build_cluster(owner(1, "failed"), owner(2, "failed")), GIVE_UP),
    "the only source has failed": (build_cluster(owner(1, "failed"), copying(1)), GIVE_UP),
    "no owners": (build_cluster(), (REPAIR,)),
    "copying": (build_cluster(owner(1), copying(1)), (WAIT,)),
    "copying, no progress": (build_cluster(owner(1), copying(1, NOW - DAY)), COPY_AGAIN),
    "copying, already ok": (build_cluster(owner(1), owner(3), copying(1)), ("shard wait 1 --for active",)),
    "copying from a node that is down": (
        build_cluster(owner(1), owner(3), copying(3), down=3),
        (BY_HAND, "node show 3", *COPY_AGAIN, REPAIR),
    ),
    "too few owners": (build_cluster(owner(1)), (REPAIR,)),
    "too many owners": (build_cluster(owner(1), owner(2), owner(3)), ("shard remove-owner 1 3",)),
    "no serving owner": (build_cluster(owner(1, "failed"), owner(2), down=2), (*START_2, *FORCE_AND_MERGE)),
    "the last to miss writes is the best": (
        build_cluster(behind(3, since=1), behind(1, since=2), owner(4, "failed", source=2, since=3), owner(2), down=2),
        (*START_2, *FORCE_AND_MERGE),
    ),
    "nothing to catch up from": (build_cluster(behind(1), owner(2, "failed")), GIVE_UP),
    "missed writes, no gate": (build_cluster(owner(1), behind(2)), ("shard copy 1 --from 1 --to 2", WAIT)),
    "missed writes, down": (build_cluster(owner(1), behind(2), down=2), (*START_2, REPAIR)),
    "keeps failing to catch up": (failing_to_catch_up(), (BY_HAND, REPAIR, WAIT)),
    "catching up": (build_cluster(owner(1), behind(2, "copying", source=1)), (BY_HAND, WAIT)),
    "catching up, no progress": (
        build_cluster(owner(1), behind(2, "copying", source=1, since=NOW - DAY)),
        ("shard set-status 1 2 failed --reason 'no progress'",),
    ),
}


@pytest.mark.parametrize("case", TABLE)
def test_suggested_commands(case: str) -> None:
    cluster, wanted = TABLE[case]
    assert suggest(cluster) == tuple(step for step in wanted if not step.startswith("shard verify"))
    assert suggest(let_push(deepcopy(cluster))) == wanted


@pytest.mark.parametrize(("unreported", "expected"), [(0, False), (1, False), (2, True)])
def test_explain_warns_of_a_copy_to_a_node_that_never_reported(unreported: int, expected: bool) -> None:
    snapshot = build_cluster(owner(1), copying(1), unreported=unreported).snapshot()
    (status,) = evaluate_shards(snapshot, SNAPSHOT_INFO, ShardFilter(), now=NOW).statuses
    explanation = explain_shard(status, ShardHistory(()), snapshot, (), NOW)
    (waits,) = (found.waits_for for found in explanation.owners if found.node_id == 2)
    assert (
        any("never reported: perhaps no process that could copy is running there" in sentence for sentence in waits)
        is expected
    )


@pytest.mark.parametrize(("other", "is_last"), [("active", False), ("failed", True)])
def test_a_lost_node_with_the_last_copy(other: str, is_last: bool) -> None:
    snapshot = build_cluster(owner(1, other), owner(2), down=2).snapshot()
    start, *_, remove, _ = advise_on_lost_node(snapshot, snapshot.node(2), NOW)
    assert ("(1 unavailable now)" in start.remark) is is_last
    assert ("--allow-last" in remove.command) is ("only copy of 1 shard" in remove.remark) is is_last


def plan(state: PlanState) -> MovePlan:
    return MovePlan(id=3, kind=PlanKind.REBALANCE, state=state, moves=1, pages=1)


@pytest.mark.parametrize(("state", "first"), [(PlanState.PAUSED, "plan apply 3"), (PlanState.RUNNING, "plan apply 3")])
def test_active_plans_are_suggested(state: PlanState, first: str) -> None:
    assert suggest(build_cluster(owner(1), copying(1)), PlannedMove(plan(state), Move(1, 1, 2))) == (first, WAIT)


def test_no_repair_is_suggested_while_a_plan_moves_the_shard() -> None:
    cluster, wanted = TABLE["failed"]
    assert wanted[0] == REPAIR
    assert REPAIR not in suggest(cluster, PlannedMove(plan(PlanState.RUNNING), Move(1, 2, 3)))


def test_repair_is_suggested_after_a_plan_has_moved_the_shard() -> None:
    cluster, wanted = TABLE["failed"]
    assert suggest(cluster, PlannedMove(plan(PlanState.RUNNING), Move(1, 2, 3), MoveState.DONE)) == wanted


def planned(move: Move, state: PlanState, *owners: ShardOwner) -> ClusterBuilder:
    cluster = build_cluster(*owners)
    cluster.put(keys.plan(3), plan(state))
    cluster.raw(keys.plan_moves(3, 0), encode_moves([Move(9, 1, 2), move]))
    return cluster


@pytest.mark.parametrize(
    ("move", "state", "refused"),
    [
        (Move(1, 1, 2), PlanState.RUNNING, True),
        (Move(1, 0, 2), PlanState.RUNNING, True),
        (Move(1, 1, 2), PlanState.PAUSED, False),
        (Move(1, 1, 2), PlanState.ABORTING, False),
        (Move(1, 1, 2), PlanState.DONE, False),
        (Move(1, 1, 3), PlanState.RUNNING, False),  # to another node
        (Move(1, 4, 2), PlanState.RUNNING, False),  # the source is not an owner, so the move would become void
        (Move(1, 2, 0), PlanState.RUNNING, False),  # the plan removes this owner itself
    ],
)
def test_owners_that_a_running_plan_adds_are_protected(move: Move, state: PlanState, refused: bool) -> None:
    snapshot = planned(move, state, owner(1), copying(1)).snapshot()
    if not refused:
        check_no_plan_adds_owner(snapshot, 1, 2)
        return
    with pytest.raises(PlanConflict, match=r"plan 3 .*rebalance.* moves shard 1 to node 2") as caught:
        check_no_plan_adds_owner(snapshot, 1, 2)
    assert "etcdmeta plan pause 3" in str(caught.value.remedy)


def test_find_active_moves_ignores_proposed_plans() -> None:
    cluster = planned(Move(1, 1, 2), PlanState.RUNNING, owner(1), owner(3))
    assert [found.move for found in find_active_moves(cluster.snapshot(), 1)] == [Move(1, 1, 2)]
    assert find_active_moves(planned(Move(1, 1, 2), PlanState.PROPOSED, owner(1)).snapshot(), 1) == []


def test_a_watch_does_not_suggest_itself():
    snapshot = build_cluster(owner(1), owner(3), copying(1)).snapshot()
    view = evaluate_shards(snapshot, SNAPSHOT_INFO, ShardFilter(copying=True), now=NOW)
    assert (len(view.advise()), view._replace(is_watched=True).advise()) == (1, [])


@pytest.mark.parametrize(("updated", "down", "left"), [(NOW, 0, 1), (NOW - DAY, 0, None), (NOW, 2, None)])
def test_only_a_copy_that_moves_has_time_left(updated, down, left):
    cluster = build_cluster(owner(1), copying(1), down=down)
    cluster.progress(("db", "p"), 1, 2, attempt=1, done=9, total=10, rate=1, updated=updated)
    assert (
        evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(), now=NOW).summary.copies.seconds_left == left
    )


@pytest.mark.parametrize(("other", "result"), [("active", "copies them again"), ("failed", "gives up the only copy")])
def test_a_gated_node_can_start_without_its_files(other: str, result: str) -> None:
    snapshot = build_cluster(owner(1, other), owner(2), down=2).snapshot()
    for uses_gate in (False, True):
        advice = advise_on_lost_node(snapshot, snapshot.node(2).model_copy(update={"uses_gate": uses_gate}), NOW)
        assert any(f"--shard-files lost). That {result}" in step.remark for step in advice) is uses_gate


def test_known_outage_is_named_before_the_cache_has_an_error(meta_store, monkeypatch):
    """An agent that is cut off sends its data first. The cache gets an error only when it gives the agent up."""
    meta_store.add_node("db-1:8088")
    snapshot, waiting = meta_store.snapshot(), replace(meta_store.freshness(), state=FollowerState.SYNCING)
    monkeypatch.setattr(type(meta_store), "freshness", lambda _: waiting)
    view = evaluate_current_shards(meta_store, snapshot, ShardFilter(), outage=Trouble.of(TroubleKind.NO_MAJORITY))
    assert (view.summary.verdict, view.problem) == ("unavailable", "etcd has no majority")
    for outage, verdict in ((Trouble.of(TroubleKind.NO_MAJORITY), "unavailable"), (None, "ok")):
        patient = evaluate_current_shards(meta_store, snapshot, ShardFilter(), max_age=3600, outage=outage)
        assert patient.summary.verdict == verdict


def ways_out_for_node_2(cluster: ClusterBuilder) -> list[str]:
    snapshot = cluster.snapshot()
    advice = advise_on_lost_node(snapshot, snapshot.node(2), NOW)
    return [step.command.removeprefix("etcdmeta ") for step in advice if step.command]


@pytest.mark.parametrize(
    ("joined_at", "expected"), [(NOW - 2 * DAY, ["node remove 2", "node replace --help"]), (NOW, ["node replace 2 4"])]
)
def test_a_dead_node_can_be_replaced_also_if_every_node_has_shards(joined_at: int, expected: list[str]) -> None:
    cluster = build_cluster(owner(1), owner(2), down=2)
    cluster.group(2, ("db", "p"), "2026-11-30", {2: (owner(3), owner(4))})
    cluster.node(2, live=False, down_since=NOW - DAY)
    cluster.put(keys.node(4), cluster.snapshot().node(4).model_copy(update={"joined_at": joined_at}))
    assert ways_out_for_node_2(cluster)[: len(expected)] == expected


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_node_in_maintenance_is_not_given_up(has_ended: bool) -> None:
    cluster = build_cluster(owner(1), owner(2), down=2)
    until = NOW - DAY if has_ended else NOW + DAY
    cluster.put(keys.node(2), cluster.snapshot().node(2).model_copy(update={"maintenance_until": until}))
    if has_ended:
        assert ways_out_for_node_2(cluster)[0] == "node replace 2 4"
    else:
        assert ways_out_for_node_2(cluster) == ["node end-maintenance 2"]
