"""The screens name the cause: a node that does not answer, a copy without disk space, or that all nodes are down."""

import pytest

from etcdmeta.cache.diff import diff_snapshots
from etcdmeta.cli.commands.node import format_node_details
from etcdmeta.cli.commands.watch import _is_shown
from etcdmeta.cli.display.shard_screen import status_screen
from etcdmeta.cli.display.table import RenderOptions, render_table
from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.catch_up import NO_ANSWER
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import CopyProgress, Liveness
from etcdmeta.model.leftover_files_record import LeftoverBatch, Leftovers
from etcdmeta.model.plans import Move, PlanState
from etcdmeta.model.starts_record import NodeStarts
from etcdmeta.model.verification_record import Verification
from etcdmeta.records import keys
from etcdmeta.replication.marks import describe_failed_send
from etcdmeta.report.changes import describe_change
from etcdmeta.report.leftover_notices import describe_dropped_files, describe_files_of_removed_node
from etcdmeta.report.nodes import make_node_listing
from etcdmeta.report.shard_explain import ShardHistory, explain_shard
from etcdmeta.report.shard_status import ShardFilter, evaluate_shards
from etcdmeta.report.verdicts import list_reasons
from tests.report.plan_snapshots import plan_record, put_plan
from tests.report.snapshots import DAY, MIB, NOW, SNAPSHOT_INFO, ClusterBuilder, owner
from tests.report.test_damage import change_node
from tests.report.test_shard_advice import BY_HAND, behind, build_cluster, copying, suggest


def view_of(cluster, max_age=None, **criteria):
    return evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(**criteria), now=NOW, max_age=max_age)


def advice_of(cluster):
    return " ".join(f"{step.command} {step.remark}" for step in view_of(cluster).advise())


def health_of(cluster):
    return list_reasons(view_of(cluster).findings)


# --- A node that does not answer


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (ConnectionRefusedError(), "missed writes (no answer)"),
        (TimeoutError(), "missed writes (no answer)"),
        (ShardUnavailable("the disk is full"), "missed writes (cannot store)"),
    ],
)
def test_the_reason_of_a_mark(error, reason):
    assert describe_failed_send(error) == reason


def crashed(reason=NO_ANSWER):
    return change_node(build_cluster(owner(1), behind(2, reason=reason, since=NOW - SECOND)), 2, uses_gate=True)


def restarted():
    cluster = crashed()
    cluster.put(keys.liveness(2), Liveness(node_id=2, instance=2, since=NOW))
    return cluster


def with_other_catch_up(since):
    cluster = crashed()
    cluster.group(2, ("db", "p"), "2026-11-16", {2: [owner(1), behind(2, "copying", source=1, since=since)]})
    return cluster


@pytest.mark.parametrize(
    ("cluster", "is_silent"),
    [
        (crashed(), True),
        (with_other_catch_up(NOW - 2 * SECOND), True),
        (with_other_catch_up(NOW), False),
        (restarted(), False),
        (crashed("missed writes (far behind)"), False),
    ],
)
def test_a_node_is_silent_until_it_shows_that_it_is_back(cluster, is_silent):
    assert ("n2 (h2:8088) does not answer" in advice_of(cluster)) == is_silent
    assert ("no operator is needed" in advice_of(cluster)) != is_silent
    assert ("no answer to writes: n2" in health_of(cluster)) == is_silent

    snapshot = cluster.snapshot()
    listing = make_node_listing(snapshot, snapshot.nodes())
    _, first, second, *_ = render_table(listing.columns, listing.items, RenderOptions(width=80))
    assert ("no answer" in first, "live (no answer)" in second) == (False, is_silent)
    assert ("live (no answer)" in " ".join(format_node_details(snapshot, listing.items[1]))) == is_silent
    assert listing.items[1].condition == "live"


def test_the_reason_of_a_shard_with_a_silent_owner():
    assert view_of(crashed()).statuses[0].reason == "n2 did not answer, must catch up"


# --- A copy that waits for disk space

FIRST_COPY = copying(1, NOW - DAY)
CATCH_UP = behind(2, "copying", source=1, since=NOW - DAY)


def waiting(target=FIRST_COPY, missing=12 * MIB, **options):
    cluster = build_cluster(owner(1), target, **options)
    place = {"database_id": 1, "policy_id": 1, "shard_id": 1, "node_id": 2, "attempt": target.attempt}
    numbers = {"bytes_done": MIB, "bytes_total": 20 * MIB, "bytes_per_second": MIB, "missing_bytes": missing}
    cluster.put(keys.progress(1, 1, 1, 2), CopyProgress(**place, **numbers, updated=NOW - DAY))
    return cluster


@pytest.mark.parametrize("target", [FIRST_COPY, CATCH_UP])
def test_each_screen_names_the_missing_space(target):
    cluster = waiting(target)
    view = view_of(cluster)
    (status,) = view.statuses
    assert status.reason.endswith("from n1, waits for 12 MiB of disk space on n2")
    assert view.summary.copies.seconds_left is None
    explanation = explain_shard(status, ShardHistory(()), view.snapshot, (), NOW)
    assert explanation.owners[1].waits_for == ["It waits for 12 MiB of disk space on n2."]
    advice = advice_of(cluster)
    assert "waits for 12 MiB of disk space to copy shard 1" in advice
    assert "no operator" not in advice
    assert "no progress" not in advice
    assert "copies wait for disk space: n2" in health_of(cluster)


def test_the_ways_out_of_missing_space():
    assert suggest(waiting()) == (BY_HAND, "shard cancel 1 2")
    assert suggest(waiting(CATCH_UP)) == (BY_HAND,)
    assert "disk space" not in advice_of(waiting(down=2))
    cluster = waiting()
    cluster.put(keys.leftovers(2), Leftovers(node_id=2, epoch=1, batches=(LeftoverBatch(shards=(9,)),)))
    put_plan(cluster, plan_record(state=PlanState.RUNNING), [Move(1, 0, 2)])
    assert suggest(cluster) == (BY_HAND, "cluster delete-files 2")


@pytest.mark.parametrize(
    ("before", "after", "lines"),
    [(0, MIB, ["waits for 1.0 MiB of disk space"]), (MIB, 2 * MIB, []), (MIB, 0, ["has disk space again"])],
)
def test_watch_prints_the_beginning_and_the_end_of_the_wait(before, after, lines):
    (change,) = diff_snapshots(waiting(missing=before).snapshot(), waiting(missing=after).snapshot())
    shown = [describe_change(change)] if _is_shown(change, frozenset()) else []
    assert [line.rpartition(": ")[2] for line in shown] == lines


# --- All nodes are down


def without_shards(*live):
    cluster = ClusterBuilder()
    for node_id, is_live in enumerate(live, 1):
        cluster.node(node_id, live=is_live)
    return cluster


def with_one_shard(**fields):
    cluster = without_shards(False, False)
    cluster.policy("db", "p")
    cluster.group(1, ("db", "p"), "2026-11-23", {1: [owner(1), owner(2)]}, **fields)
    return cluster


@pytest.mark.parametrize(
    ("cluster", "options", "verdict"),
    [
        (without_shards(False, False), {}, "unavailable"),
        (with_one_shard(), {}, "unavailable"),
        (with_one_shard(), {"copying": True}, "unavailable"),
        (with_one_shard(deleted_at=NOW), {"deleted": True}, "unavailable"),
        (without_shards(False, False), {"max_age": 0}, "unknown"),
        (without_shards(False, True), {}, "degraded"),
        (without_shards(False, True), {"copying": True}, "ok"),
        (without_shards(False, None), {}, "degraded"),
        (change_node(without_shards(False), 1, joined_at=NOW), {}, "ok"),
        (without_shards(), {}, "ok"),
    ],
)
def test_the_verdict_while_nodes_are_down(cluster, options, verdict):
    view = view_of(cluster, **options)
    screen = "\n".join(status_screen(view, RenderOptions()))
    assert screen.startswith(verdict.upper())
    assert view.summary.verdict == verdict
    assert ("start its agent" in screen) == (verdict in {"unavailable", "degraded"})


# --- Why files stay


def test_different_grace_periods_are_listed_by_node():
    cluster = build_cluster(owner(1), owner(2), owner(3))
    cluster.put(keys.leftovers(2), Leftovers(node_id=2, epoch=1))
    cluster.put(keys.starts(1), NodeStarts(node_id=1, count=1))
    snapshot = cluster.snapshot()
    assert describe_dropped_files(snapshot, snapshot.database("db").policies()) == (
        "the files of shard 1 stay on n1, n2 for each node's grace period (n1: a day by default; n2: until an operator "
        "deletes them); to delete them now: `etcdmeta cluster delete-files`; the files of shard 1 stay on n3 until the "
        "database deletes them; if it uses Copying, it does so after a grace period, or now with "
        "`etcdmeta cluster delete-files`"
    )


@pytest.mark.parametrize(("count_without_push", "is_verifying"), [(0, True), (4, True), (6, False)])
def test_a_removal_waits_for_a_verification_only_if_all_owners_can_verify(count_without_push, is_verifying):
    cluster = build_cluster(owner(1), owner(2))
    for node_id in (1, 2, 3):
        cluster.put(keys.verification(node_id), Verification(node_id=node_id, starts=3, running_count=5))
    if count_without_push:
        cluster.put(keys.starts(2), NodeStarts(node_id=2, count=count_without_push))
    text = describe_files_of_removed_node(cluster.snapshot(), 4)
    assert ("`etcdmeta shard verify` succeeds" in text) == is_verifying
    assert ("the database on n2 cannot verify" in text) != is_verifying
