"""The conditions of moves, the progress of plans, and their JSON."""

from __future__ import annotations

import pytest

from etcdmeta.model.health import Health
from etcdmeta.model.plans import Move, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.listing import make_envelope
from etcdmeta.report.plan_progress import PlanProgress
from etcdmeta.report.plan_view import (
    FINISHED_CONDITIONS,
    MoveCondition,
    MoveItem,
    describe_plan,
    describe_stored_plan,
    evaluate_moves,
    find_unserved_shards,
    plan_verdict,
)
from tests.cli.conftest import validate
from tests.report.plan_snapshots import MOVES, large_plan, plan_record, plan_with_all_move_states, put_plan
from tests.report.snapshots import SNAPSHOT_INFO, owner

RUNNING = {
    "done": "done", "copying": "moving", "failed": "blocked", "copied": "moving", "leaving": "moving",
    "waiting": "waiting", "blocked": "blocked", "drifted": "drifted", "gone": "gone", "added": "done",
    "removed": "blocked",
}  # fmt: skip
DONE = {name: "done" if name in ("done", "added") else "gone" if name == "gone" else "drifted" for name in RUNNING}
LEFT = {name: "done" if name in ("done", "added") else "gone" if name == "gone" else "left" for name in RUNNING}
ABORTING = RUNNING | {"blocked": "left", "waiting": "left", "removed": "left", "failed": "blocked"}


def moves_by_name(snapshot: Snapshot) -> dict[str, MoveItem]:
    return {MOVES[move.shard_id][0]: move for move in describe_stored_plan(snapshot, snapshot.plan(3)).move_list or ()}


def conditions(snapshot: Snapshot) -> dict[str, str]:
    return {name: move.agreement for name, move in moves_by_name(snapshot).items()}


@pytest.mark.parametrize(
    ("state", "wanted"),
    [
        (PlanState.RUNNING, RUNNING),
        (PlanState.PROPOSED, RUNNING),
        (PlanState.PAUSED, RUNNING),
        (PlanState.ABORTING, ABORTING),
        (PlanState.DONE, DONE),
        (PlanState.ABORTED, LEFT),
        (PlanState.UNDONE, LEFT),
    ],
)
def test_conditions_of_moves(state: PlanState, wanted: dict[str, str]) -> None:
    assert conditions(plan_with_all_move_states(state).snapshot()) == wanted


def test_reasons() -> None:
    snapshot = plan_with_all_move_states(limits={"per_target": 1}).snapshot()
    moves = moves_by_name(snapshot)
    assert {name: move.why for name, move in moves.items() if move.why} == {
        "failed": "copy failed: disk full",
        "waiting": "1 copy to node 4 is running, and the plan allows 1",
        "blocked": "node 3 is down",
        "drifted": "node 4 does not own the shard; node 1 no longer owns it",
        "gone": "shard 9 was deleted",
        "removed": "shard 11 would have 1 active owner, and its policy wants 2",
    }
    assert moves["failed"].attempt == 2
    assert moves["copying"].bytes_done is not None
    assert moves["gone"].group_id is None


def test_a_copy_to_a_node_that_is_down() -> None:
    snapshot = plan_with_all_move_states(down=(3, 4)).snapshot()
    assert moves_by_name(snapshot)["copying"].why == "node 4 is down; the copy continues when it is back"


@pytest.mark.parametrize(
    ("state", "verdict"),
    [
        (PlanState.RUNNING, "degraded"),
        (PlanState.DONE, "degraded"),
        (PlanState.ABORTED, "ok"),
        (PlanState.UNDONE, "ok"),
    ],
)
def test_verdicts(state: PlanState, verdict: str) -> None:
    snapshot = plan_with_all_move_states(state).snapshot()
    plan = describe_stored_plan(snapshot, snapshot.plan(3))
    assert plan_verdict(plan, find_unserved_shards(snapshot, plan), SNAPSHOT_INFO, 30.0) == verdict
    assert plan_verdict(plan, [], SNAPSHOT_INFO, 0.05) is Health.UNKNOWN, "the snapshot is 0.1 s old"
    assert plan_verdict(plan, [7], SNAPSHOT_INFO, 30.0) is Health.UNAVAILABLE


def test_a_plan_that_is_done_and_has_not_drifted_is_ok() -> None:
    cluster = plan_with_all_move_states()
    put_plan(cluster, plan_record(state=PlanState.DONE), [MOVES[1][1], MOVES[9][1], MOVES[10][1]])
    snapshot = cluster.snapshot()
    plan = describe_stored_plan(snapshot, snapshot.plan(3))
    assert {move.agreement for move in plan.move_list or ()} <= FINISHED_CONDITIONS
    assert plan_verdict(plan, find_unserved_shards(snapshot, plan), SNAPSHOT_INFO, 30.0) is Health.OK


def test_a_shard_without_serving_owner_is_found_once() -> None:
    cluster = plan_with_all_move_states()
    cluster.group(6, ("metrics", "autogen"), "2026-11-19", {6: [owner(3), owner(4, "failed")]})
    put_plan(cluster, plan_record(), [Move(6, 3, 1), Move(6, 4, 2), Move(1, 1, 4)])
    snapshot = cluster.snapshot()
    assert find_unserved_shards(snapshot, describe_stored_plan(snapshot, snapshot.plan(3))) == [6]


def test_the_json() -> None:
    snapshot = plan_with_all_move_states(subjects=(3,), prior_states={3: "joined"}, undone_by=9, note="x").snapshot()
    item = describe_stored_plan(snapshot, snapshot.plan(3)).to_dict()
    validate(make_envelope("MovePlanList", [item], SNAPSHOT_INFO, {}, ()))
    validate(make_envelope("MoveList", item["moveList"], SNAPSHOT_INFO, {}, ()))
    assert (item["undoes"], item["undoneBy"], item["createdAt"]) == (None, "9", "2026-11-25T11:00:00Z")
    assert item["balance"]["nodes"][0] == {
        "nodeId": "1", "host": "db-1:8088", "zone": "a", "before": 10, "after": 2,
        "weight": 1, "share": None, "hotChange": 0, "diskUsedPercent": None, "diskLevel": None,
        "wasRelieved": False,
    }  # fmt: skip
    once = dict.fromkeys(("copying", "failed", "copied", "leaving"), 1)
    assert item["moveStates"] == once | {"done": 2, "waiting": 3, "void": 2}
    assert item | {"moveList": None, "disks": None} == describe_plan(snapshot, snapshot.plan(3)).to_dict()
    removing = item["moveList"][10]
    assert (removing["planId"], removing["fromNode"], removing["toNode"]) == ("3", "2", None)


def test_a_list_does_not_count_the_moves_of_ended_plans() -> None:
    snapshot = plan_with_all_move_states(PlanState.DONE).snapshot()
    assert describe_plan(snapshot, snapshot.plan(3)).move_states is None


def test_evaluation_without_limits() -> None:
    snapshot = plan_with_all_move_states(limits={"per_target": 1}).snapshot()
    plan = snapshot.plan(3)
    (move,) = evaluate_moves(snapshot, plan, [(5, snapshot.plan_moves(3)[5])], limits=False)
    assert (move.agreement, move.why) == (MoveCondition.WAITING, "")


def test_description_of_the_progress() -> None:
    snapshot = plan_with_all_move_states().snapshot()
    progress = PlanProgress(snapshot, snapshot.plan(3))
    assert progress.describe() == (
        "2 of 11 moves done, 2 void, 1 leaving, 1 copied, 1 copying (25 %, 1.0 MiB/s), 1 failed, 3 waiting"
    )
    assert progress.settled_count == 4


@pytest.mark.soak
def test_description_of_the_progress_of_a_large_plan() -> None:
    big = large_plan()
    described = PlanProgress(big, big.plan(3)).describe()
    assert described.startswith("1,200 of 3,000 moves done, 10 copying (25 %, 10 MiB/s), ")
