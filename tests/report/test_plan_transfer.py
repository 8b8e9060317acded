"""The pace of a plan with five shards of 100 bytes, as a process sees it that has only one snapshot."""

import pytest

from etcdmeta.commands.plan import AdvanceMove, PausePlan
from etcdmeta.commands.shard import FailOwner, FinishCopy
from etcdmeta.model.durations import SECOND
from etcdmeta.model.plans import Move
from etcdmeta.records import keys
from etcdmeta.report.plan_progress import PlanProgress
from tests.placement.test_sizes import cluster_with, start


def after_copies(seconds, size=100):
    """One copy has ended after each of these times, and the next one has just begun."""
    cluster = cluster_with([size] * 5, [None, None])
    start(cluster, *(Move(shard, to_node=2) for shard in range(1, 6)))
    cluster.run(AdvanceMove(plan_id=1, number=0))
    for shard, duration in enumerate(seconds, 1):
        cluster.now += duration * SECOND
        cluster.run(FinishCopy(shard_id=shard, node_id=2, attempt=1))
        cluster.run(AdvanceMove(plan_id=1, number=shard))
    return cluster


def progress_of(cluster, monkeypatch):
    monkeypatch.setattr("time.time_ns", lambda: cluster.now)
    return PlanProgress(cluster.snapshot, cluster.snapshot.plan(1))


@pytest.mark.parametrize(
    ("seconds", "report", "expected"),
    [
        ([], {}, "0 B of 500 B"),
        ([2, 2], {}, "200 B of 500 B, 50 B/s, about 6 s left"),
        ([9000, 25, 25, 25], {}, "400 B of 500 B, 4 B/s, about 25 s left"),
        ([], {"bytes_done": 50, "bytes_per_second": 10}, "50 B of 500 B, 10 B/s, about 45 s left"),
        ([2], {"bytes_done": 50, "bytes_per_second": 10, "missing_bytes": 9}, "150 B of 500 B"),
        ([2], {"bytes_done": 50, "bytes_per_second": 10, "updated": 1}, "150 B of 500 B"),
    ],
    ids=["begun", "short copies", "after a wait", "a long copy", "no space", "stalled"],
)
def test_pace(monkeypatch, seconds, report, expected):
    cluster = after_copies(seconds)
    copy = cluster.snapshot.progress(len(seconds) + 1, 2).model_copy(update=report)
    cluster.put(keys.progress(copy.database_id, copy.policy_id, copy.shard_id, 2), copy)
    progress = progress_of(cluster, monkeypatch)
    assert progress.transfer.describe() == expected
    assert progress.describe_with_bytes().endswith(expected)


def test_the_bytes_of_a_failed_copy_are_unknown_until_it_reports_again(monkeypatch):
    cluster = after_copies([2])
    cluster.run(FailOwner(shard_id=2, node_id=2, reason="cut"))
    assert progress_of(cluster, monkeypatch).transfer.describe() == "500 B"
    cluster.run(AdvanceMove(plan_id=1, number=1))
    assert progress_of(cluster, monkeypatch).transfer.describe() == "500 B"
    copy = cluster.snapshot.progress(2, 2).model_copy(update={"bytes_done": 95})
    cluster.put(keys.progress(copy.database_id, copy.policy_id, copy.shard_id, 2), copy)
    assert progress_of(cluster, monkeypatch).transfer.describe() == "195 B of 500 B"


def test_a_paused_plan_has_no_pace(monkeypatch):
    cluster = after_copies([2, 2])
    cluster.run(PausePlan(plan_id=1))
    assert progress_of(cluster, monkeypatch).transfer.describe() == "200 B of 500 B"


def test_without_sizes_the_copies_are_counted(monkeypatch):
    assert progress_of(after_copies([2, 2, 2], None), monkeypatch).transfer.describe() == "about 4 s left"


@pytest.mark.parametrize(("seconds", "left"), [([9000, 2], 6), ([2, 40, 2], 4), ([2, 40], None), ([40, 0], None)])
def test_a_wait_does_not_count_for_the_pace(monkeypatch, seconds, left):
    assert progress_of(after_copies(seconds), monkeypatch).transfer.seconds_left == left


@pytest.mark.parametrize("missing", [0, 9])
def test_the_line_fits_80_columns(monkeypatch, missing):
    cluster = after_copies([2], size=200 << 20)
    report = {"bytes_done": 50 << 20, "bytes_total": 200 << 20, "bytes_per_second": 1000 << 10}
    copy = cluster.snapshot.progress(2, 2).model_copy(update={**report, "missing_bytes": missing})
    cluster.put(keys.progress(copy.database_id, copy.policy_id, 2, 2), copy)
    line = progress_of(cluster, monkeypatch).describe_with_bytes()
    assert "250 MiB of 1000 MiB" in line
    assert len(f"plan 123: {line}") < 80
