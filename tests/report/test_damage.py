"""What the screens, the advice, `ok-to-stop` and the metrics make of damaged copies and of verification."""

from copy import deepcopy

import pytest

from etcdmeta.model.catch_up import LocalFacts, NoCatchUp, why_no_catch_up
from etcdmeta.model.leftover_files_record import LeftoverBatch, Leftovers
from etcdmeta.model.plans import Move, PlanState
from etcdmeta.model.verification_record import Finding, Verification, VerifiedSpan
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_moves
from etcdmeta.report.node_advice import advise_on_lost_node
from etcdmeta.report.nodes import format_node_state, make_node_listing
from etcdmeta.report.shard_checks import count_blocked_hand_overs, count_repaired_rows, count_verification_problems
from etcdmeta.report.shard_explain import ShardHistory, explain_shard
from etcdmeta.report.shard_json import make_status_listing
from etcdmeta.report.shard_status import ShardFilter, evaluate_shards
from etcdmeta.report.shard_troubles import count_shard_troubles
from etcdmeta.report.stop_check import check_stop
from tests.report.snapshots import NOW, SNAPSHOT_INFO, owner
from tests.report.test_shard_advice import (
    BY_HAND,
    FORCE_AND_MERGE,
    GIVE_UP,
    REPAIR,
    START_2,
    WAIT,
    behind,
    build_cluster,
    let_push,
    plan,
    suggest,
)

DAMAGE = "its file is empty"


def healing(node_id, status="failed", **fields):
    return behind(node_id, status, damage=DAMAGE, **{"reason": "damaged" if status == "failed" else "", **fields})


def last(node_id, **fields):
    return owner(node_id, damage=DAMAGE, **fields)


def change_node(cluster, node_id, **fields):
    cluster.put(keys.node(node_id), cluster.snapshot().node(node_id).model_copy(update=fields))
    return cluster


def gated(*owners, **options):
    cluster = build_cluster(*owners, **options)
    for node_id in range(1, 5):
        change_node(cluster, node_id, uses_gate=True)
    return cluster


def view_of(cluster, **criteria):
    return evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(**criteria), now=NOW)


def explain(cluster):
    view = view_of(cluster)
    return explain_shard(view.statuses[0], ShardHistory(()), view.snapshot, (), NOW)


# The cluster, in which node 2 is damaged; READY and health; words of the explanation; the advice.
CASES = {
    "waits": (gated(owner(1), healing(2)), 1, "degraded", "heals by itself from n1.", (BY_HAND, WAIT)),
    "copies": (gated(owner(1), healing(2, "copying", source=1)), 1, "degraded", "heals by itself", (BY_HAND, WAIT)),
    "steps back": (gated(owner(1), last(2)), 1, "degraded", "heals by itself", (BY_HAND, WAIT)),
    "enough others": (
        gated(owner(1), healing(2), owner(3)),
        2,
        "degraded",
        "from n1 or n3",
        (BY_HAND, "shard wait 1 --for active"),
    ),
    "down": (gated(owner(1), healing(2), down=2), 1, "degraded", "when n2 is back", (*START_2, REPAIR)),
    "failed by hand": (gated(owner(1), owner(2, "failed", damage=DAMAGE)), 1, "degraded", DAMAGE, (REPAIR,)),
    "the intact owner is down": (
        gated(owner(1), last(2), down=1),
        0,
        "unavailable",
        "when n1, which has an intact copy, is started",
        (BY_HAND, "node show 1"),
    ),
    "last": (gated(behind(1), last(2)), 0, "unavailable", "refuses the reads that touch the damage", (REPAIR,)),
    "only": (gated(last(2)), 0, "unavailable", "Writes continue if its files allow", (REPAIR,)),
    "accepted": (gated(last(2, damage_accepted=True)), 0, "unavailable", "removes the damaged parts", (REPAIR,)),
    "last, down": (gated(behind(1), last(2), down=2), 0, "unavailable", DAMAGE, (*START_2, REPAIR, *FORCE_AND_MERGE)),
    "all failed": (gated(healing(1, since=2), healing(2, since=1)), 0, "unavailable", DAMAGE, GIVE_UP),
}


@pytest.mark.parametrize("case", CASES)
def test_a_damaged_owner_is_shown_and_is_never_ready(case):
    cluster, ready, health, words, advice = CASES[case]
    view = view_of(cluster, states=["damaged"])
    (status,) = view.statuses
    assert (status.ready, status.health) == (ready, health)
    assert f"n2: damaged ({DAMAGE})" in status.reason
    assert [each.condition for each in status.owners if each.node_id == 2] == ["damaged"]
    (item,) = make_status_listing(view).make_dicts()
    assert [(each["damage"], each["serves"]) for each in item["owners"] if each["nodeId"] == "2"] == [(DAMAGE, False)]
    (node,) = make_node_listing(view.snapshot, [view.snapshot.node(2)]).items
    assert "1 damaged" in format_node_state(node)
    assert words in " ".join(explain(cluster).why)
    assert suggest(let_push(deepcopy(cluster))) == advice
    assert not check_stop(view.snapshot, {1, 3}, NOW).ok or len(status.owners) == 1


def test_the_filter_leaves_out_owners_that_only_missed_writes():
    assert not view_of(gated(owner(1), behind(2)), states=["damaged"]).statuses
    assert view_of(gated(owner(1), healing(2)), states=["catching-up"]).statuses


@pytest.mark.parametrize("damaged", [healing(2), last(2)])
def test_only_the_damaged_node_may_be_stopped(damaged):
    snapshot = gated(owner(1), damaged).snapshot()
    assert "n2 is damaged" in str(check_stop(snapshot, {1}, NOW))
    assert check_stop(snapshot, {2}, NOW).ok


def test_a_lost_node_has_the_last_copy_although_a_damaged_one_serves():
    snapshot = gated(owner(1), last(2), down=1).snapshot()
    assert any("--allow-last" in step.command for step in advise_on_lost_node(snapshot, snapshot.node(1), NOW))


@pytest.mark.parametrize(("case", "troubles"), [("waits", {"damaged-copy"}), ("only", set())])
def test_damage_is_one_trouble(case, troubles):
    view = view_of(CASES[case][0])
    assert {
        name for name, count in count_shard_troubles(view.snapshot, view.statuses, NOW).items() if count
    } == troubles


# --- Why an owner does not catch up

FIRST_COPY = owner(2, "failed", catch_up_attempt=0, source=1, reason="silent")


def moved_by_plan():
    cluster = gated(owner(1), FIRST_COPY)
    cluster.put(keys.plan(3), plan(PlanState.PAUSED))
    cluster.raw(keys.plan_moves(3, 0), encode_moves([Move(1, 1, 2)]))
    return cluster


def read_only():
    cluster = gated(owner(1), behind(2))
    cluster.put(keys.CLUSTER, cluster.snapshot().cluster.model_copy(update={"read_only": True}))
    return cluster


REASONS = {
    NoCatchUp.NODE_LEAVES: change_node(gated(owner(1), FIRST_COPY), 2, state="draining"),
    NoCatchUp.NO_SOURCE: gated(owner(1, "failed"), behind(2)),
    NoCatchUp.SOURCE_DAMAGED: gated(last(1), behind(2)),
    NoCatchUp.NODE_DOWN: gated(owner(1), behind(2), down=2),
    NoCatchUp.READ_ONLY: read_only(),
    NoCatchUp.SOURCE_DOWN: gated(owner(1), behind(2), down=1),
    NoCatchUp.SOURCE_IN_DOUBT: gated(owner(1), behind(2)).doubt(1, 1).doubt(2),
    NoCatchUp.LEFT_TO_PLAN: moved_by_plan(),
    NoCatchUp.NO_GATE: build_cluster(owner(1), behind(2)),
    NoCatchUp.DAMAGED_PARTS: gated(owner(1), healing(2)),
}


@pytest.mark.parametrize("reason", REASONS, ids=lambda reason: reason.name)
def test_explain_says_why_an_owner_does_not_catch_up(reason):
    explanation = explain(REASONS[reason])
    assert reason in " ".join(explanation.owners[1].waits_for)
    promises = any("no operator is needed" in step.remark for step in explanation.advice)
    assert promises == (reason in {NoCatchUp.DAMAGED_PARTS, NoCatchUp.SOURCE_IN_DOUBT})


def test_a_first_copy_to_a_draining_node_has_failed_and_a_former_one_catches_up():
    (status,) = view_of(REASONS[NoCatchUp.NODE_LEAVES]).statuses
    assert status.owners[1].condition == "failed"
    assert REPAIR in suggest(REASONS[NoCatchUp.NODE_LEAVES])
    snapshot = change_node(gated(owner(1), behind(2)), 2, state="draining").snapshot()
    shard = snapshot.shard(1)
    assert why_no_catch_up(snapshot, shard, shard.owner(2)) is None
    assert why_no_catch_up(snapshot, shard, shard.owner(2), LocalFacts(is_busy=True)) is NoCatchUp.BUSY


# --- Verification and hand-over


def with_verification(cluster, node_id, *findings, time=NOW):
    span = VerifiedSpan(first_shard=1, last_shard=1, time=time)
    fields = {"epoch": 1, "revision": 5000, "reported_at": NOW, "repaired_rows": 7 * node_id}
    record = Verification(node_id=node_id, verified=(span,) if time else (), findings=findings, **fields)
    cluster.put(keys.verification(node_id), record)
    return cluster


def test_the_last_verification_is_the_oldest_of_the_owners_or_unknown():
    cluster = with_verification(gated(owner(1), owner(2)), 1)
    assert explain(cluster).last_verified is None
    assert explain(cluster).verification == ("Last verified: unknown; the database on n2 cannot verify.",)
    assert explain(with_verification(cluster, 2, time=0)).verification == ("Last verified: unknown.",)
    explanation = explain(with_verification(cluster, 2, time=NOW - 10**9))
    assert (explanation.last_verified, explanation.advice) == (NOW - 10**9, [])
    assert explanation.verification == ("Last verified: 2026-11-25T11:59:59Z.",)


def test_nobody_is_invited_to_discard_leftover_files_while_the_shard_needs_them():
    cluster = gated(owner(1).model_copy(update={"damage": "its file is missing"}))
    batch = LeftoverBatch(shards=(1,), problem="the copy on node 1 is damaged")
    cluster.put(keys.leftovers(3), Leftovers(node_id=3, epoch=1, batches=(batch,)))
    assert not [command for command in explain(cluster).next if "--discard" in command]


def test_findings_and_blocked_hand_overs_have_a_way_out_and_are_counted():
    cluster = gated(owner(1), owner(2))
    with_verification(cluster, 1, Finding(shard_id=1, time=NOW, node_id=2, sent_rows=3))
    withheld = Finding(shard_id=1, time=NOW, node_id=1, withheld_rows=2, problem="rows differ")
    with_verification(cluster, 2, withheld, Finding(shard_id=99, problem="of a shard that is gone"), time=0)
    batch = LeftoverBatch(shards=(1,), problem="its file is unreadable")
    cluster.put(keys.leftovers(3), Leftovers(node_id=3, epoch=1, batches=(batch,)))
    assert not [command for command in explain(cluster).next if "--discard" in command]
    batch = batch.model_copy(update={"gave_intact_rows": True})
    cluster.put(keys.leftovers(3), Leftovers(node_id=3, epoch=1, batches=(batch,)))
    cluster.put(keys.leftovers(4), Leftovers(node_id=4, epoch=1, batches=(batch,), discarded=(1,)))
    text = " ".join(explain(cluster).verification)
    for words in ("n1 gave n2 3 rows", "n2 withheld 2 rows", "n3 keeps leftover files", "its file is unreadable"):
        assert words in text
    assert explain(cluster).next == [
        "etcdmeta shard verify 1",
        "etcdmeta cluster files",
        "etcdmeta cluster delete-files 3 --shard 1 --discard",
    ]
    snapshot = cluster.snapshot()
    assert count_repaired_rows(snapshot) == {"1": 7, "2": 14}
    assert count_verification_problems(snapshot) == {"withheld-rows": 1, "other": 0}
    assert count_blocked_hand_overs(snapshot) == 1
