"""Weights and disks in `node list`, `node show` and the balance of a plan, on a terminal of 80 columns."""

import time

import pytest

from etcdmeta.cli.commands.node import format_node_details
from etcdmeta.cli.display.plan_screen import balance_lines
from etcdmeta.cli.display.table import RenderOptions, render_table
from etcdmeta.model.plans import Move, PlanState
from etcdmeta.report.leftover_notices import describe_plan_files
from etcdmeta.report.nodes import make_node_listing
from etcdmeta.report.plan_review import review_plan
from etcdmeta.report.plan_view import describe_stored_plan
from tests.report.disk_snapshots import GIB, POLICY, cluster_with, fill, weigh
from tests.report.plan_snapshots import plan_record, put_plan
from tests.report.snapshots import DAY, owner

TERMINAL = RenderOptions(width=80)


def list_nodes(cluster):
    snapshot = cluster.snapshot()
    return make_node_listing(snapshot, snapshot.nodes())


@pytest.mark.parametrize(
    ("percent", "cell", "level", "meaning"),
    [
        (0, "0 %", "below-low", "no limit on new shards"),
        (85, "85 %", "below-low", "not above the low watermark (85 %)"),
        (85.01, "86 % > low", "above-low", "only if no other node can take them"),
        (90, "90 % > low", "above-low", "above the low watermark (85 %):"),
        (90.01, "91 % > high", "above-high", "a rebalance moves shards away"),
        (100, "100 % > high", "above-high", "above the high watermark (90 %)"),
    ],
)
def test_the_percentage_is_on_the_same_side_of_a_watermark_as_the_disk(percent, cell, level, meaning):
    cluster = fill(weigh(cluster_with(1, 1), 2.5, 1), {1: percent})
    cluster.node(2, host="influx-data-02.example.org:8088")
    listing = list_nodes(cluster)
    header, known, unknown = render_table(listing.columns, listing.items, TERMINAL)
    assert header.split()[-2:] == ["WEIGHT", "DISK"]
    assert " ".join(known.split()).endswith(f" 2.5 {cell}")
    assert unknown.split()[-2:] == ["1", "?"]
    assert listing.items[0].disk_level == level
    details = format_node_details(cluster.snapshot(), listing.items[0])
    assert meaning in "\n".join(details)
    assert ["Weight:", "2.5"] in [line.split() for line in details]
    assert max(map(len, [header, known, unknown, *details])) <= 80


def test_an_unknown_disk_is_null_and_says_why():
    cluster = cluster_with(1)
    cluster.node(2, live=False)
    for item, why in zip(list_nodes(cluster).items, ["its agent does not report it", "no agent runs"], strict=True):
        assert {value for key, value in item.to_dict().items() if key.startswith("disk")} == {None}
        assert f"unknown: {why}" in "\n".join(format_node_details(cluster.snapshot(), item))


def test_columns_that_say_nothing_leave_a_narrow_terminal_to_the_others():
    cluster = cluster_with(1)
    cluster.node(1, host="influx-data-01:8088")
    listing = list_nodes(cluster)
    header, _ = render_table(listing.columns, listing.items, TERMINAL)
    assert ("SINCE" in header, "WEIGHT" in header, "DISK" in header) == (True, False, False)


def propose(cluster, moves, state=PlanState.PROPOSED):
    before = {node.id: cluster.snapshot().owner_counts().get(node.id, 0) for node in cluster.snapshot().nodes()}
    after = dict(before)
    for move in moves:
        after[move.from_node] -= 1
        after[move.to_node] += 1
    put_plan(cluster, plan_record(state=state, before=before, after=after), moves)
    snapshot = cluster.snapshot()
    lines = balance_lines(describe_stored_plan(snapshot, snapshot.plan(3)), TERMINAL)
    assert max(map(len, lines)) <= 80
    return [" ".join(line.split()) for line in lines], review_plan(snapshot, snapshot.plan(3))[0]


def test_the_balance_is_measured_against_the_shares():
    moves = [Move(shard_id, 1, 2) for shard_id in range(1, 16)]
    lines, review = propose(weigh(cluster_with(25, 25), 1, 4), moves)
    assert lines == [
        "owners per node: at most 15.0 from its share before, 0.0 after",
        "NODE HOST BEFORE AFTER CHANGE WEIGHT SHARE",
        "n1 h1:8088 25 10 -15 1 10.0",
        "n2 h2:8088 25 40 +15 4 40.0",
    ]
    assert "not spread by the weights" in review
    ended, _ = propose(weigh(cluster_with(25, 25), 1, 4), moves, PlanState.DONE)
    assert ended[:2] == ["owners per node, and the weight that each has now:", "NODE HOST BEFORE AFTER CHANGE WEIGHT"]


def test_a_share_is_at_most_one_copy_of_each_shard():
    lines, _ = propose(weigh(cluster_with(10, 10, 20, replicas=2), 1, 1, 100), [])
    assert [line.split()[-1] for line in lines[2:]] == ["10.0", "10.0", "20.0"]


def test_a_swap_of_a_hot_shard_for_a_cold_one_is_explained():
    cluster = cluster_with(0, 2)
    cluster.group(9, POLICY, time.time_ns() - DAY, {8: [owner(1)], 9: [owner(1)]}, length=2 * DAY)
    lines, review = propose(cluster, [Move(1, 2, 1), Move(9, 1, 2)])
    assert lines[1:] == [
        "hot shards move, which brings their writes to n2",
        "NODE HOST BEFORE AFTER CHANGE HOT",
        "n1 h1:8088 2 2 -1",
        "n2 h2:8088 2 2 +1",
    ]
    assert "and their writes" in review


def test_a_plan_says_which_disk_keeps_a_node_below_its_share():
    lines, _ = propose(fill(cluster_with(2, 20), {1: 78, 2: 40}), [])
    assert lines[1] == "n1 stays below its share, and its disk is more than 75 % full"
    assert lines[3:] == ["n1 h1:8088 2 2 78 %", "n2 h2:8088 20 20 40 %"]


def test_a_plan_says_why_a_relieved_node_gets_no_shards():
    cluster = fill(cluster_with(2, 20), {1: 66, 2: 40})
    put_plan(cluster, plan_record(id=2, state=PlanState.DONE, relieved={1: 95 * GIB}), [Move(3, 1, 2)])
    lines, _ = propose(cluster, [])
    assert lines[1] == "no shards go to n1, which an earlier rebalance had to relieve"
    assert lines[3:] == ["n1 h1:8088 2 2 66 %", "n2 h2:8088 20 20 40 %"]


def test_a_relief_is_explained_and_names_the_deletion():
    cluster = fill(cluster_with(5, 5, 5), {1: 93, 2: 40})
    lines, review = propose(cluster, [Move(1, 1, 3), Move(6, 2, 3)], PlanState.RUNNING)
    assert lines[1] == "shards leave n1, above the high watermark (90 %)"
    assert lines[3:] == ["n1 h1:8088 5 4 -1 93 % > high", "n2 h2:8088 5 4 -1 40 %", "n3 h3:8088 5 7 +2 ?"]
    assert "the high watermark is exceeded on n1 (93 %)" in review
    _, crowded = describe_plan_files(cluster.snapshot(), cluster.snapshot().plans())
    assert crowded.startswith("the moves free no space on n1 (93 %)")
    assert crowded.endswith("`etcdmeta cluster delete-files 1`")
