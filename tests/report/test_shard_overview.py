"""The overview of problems above the table of `shard status`."""

from __future__ import annotations

import pytest

from etcdmeta.model.entities import ShardOwner
from etcdmeta.report.shard_overview import find_problems, problem_lines
from etcdmeta.report.shard_status import ShardFilter, evaluate_shards
from tests.report.snapshots import NOW, SNAPSHOT_INFO, WEEK, ClusterBuilder, owner


def evaluate(*shards: list[ShardOwner]):
    """Evaluate one shard for each list of owners. The policy wants two owners; node 5 is down, node 6 was removed."""
    cluster = ClusterBuilder()
    for node_id in range(1, 7):
        cluster.node(node_id, live=node_id != 5, state="removed" if node_id == 6 else "joined")
    cluster.policy("db", "p", replicas=2)
    for number, owners in enumerate(shards, 1):
        cluster.group(number, ("db", "p"), NOW - number * WEEK, {number: owners})
    return evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(), now=NOW).statuses


@pytest.mark.parametrize(
    ("owners", "kinds"),
    [
        ([owner(1), owner(2)], []),
        ([owner(1), owner(5)], ["down"]),
        ([owner(1), owner(2), owner(6)], ["gone"]),
        ([owner(1), owner(2, "failed", reason="x")], ["failed"]),
        ([owner(1), owner(2, "parked")], ["unknown"]),
        ([owner(5), owner(2, "failed", reason="x")], ["down", "failed"]),
        ([], ["no owners"]),
        ([owner(1)], ["few"]),
        ([owner(1), owner(2, "copying", source=1, attempt=1)], ["copying"]),
        ([owner(1), owner(5), owner(2, "copying", source=1, attempt=1)], ["down"]),
        ([owner(1), owner(3), owner(2, "copying", source=1, attempt=1, since=NOW - WEEK)], ["stalled"]),
        ([owner(1), owner(2), owner(3)], ["surplus"]),
    ],
)
def test_kinds_of_problems(owners: list[ShardOwner], kinds: list[str]) -> None:
    assert [problem.kind for problem in find_problems(evaluate(owners))] == kinds


def test_shards_and_owners_are_counted() -> None:
    lines = problem_lines(
        evaluate(
            [owner(1, "failed", reason="a"), owner(2, "failed", reason="a")],
            [owner(1, "failed", reason="b"), owner(2)],
            [owner(3), owner(4, "copying", source=3, attempt=1)],
        ),
        brief=False,
    )
    assert lines == [
        "wrong:   2 shards, failed: n1 (2), n2 (1) – a (and 1 other reason)",
        "         1 shard, copy in progress: n4 (1)",
        "where:   db (3)",
    ]


def test_brief_lines_count_the_other_problems() -> None:
    statuses = evaluate([owner(1), owner(5)], [owner(1), owner(2, "failed", reason="x")], [], [owner(1)])
    whole = problem_lines(statuses, brief=False)
    assert len(whole) == 5
    brief = problem_lines(statuses, brief=True)
    assert brief == [*whole[:2], "         2 more kinds of problems"]
