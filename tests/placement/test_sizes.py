"""Planners and the forecast with reported sizes. Node 1 owns all shards at first, and a disk has 1000 bytes."""

import pytest

from etcdmeta.commands.node import DrainNode
from etcdmeta.commands.plan import StartPlan
from etcdmeta.commands.shard import BeginCopy, FinishCopy
from etcdmeta.errors import PlanDoesNotFit
from etcdmeta.model.plans import Move, PlanKind
from etcdmeta.model.size_record import SizeReport
from etcdmeta.placement import PlanDraft, plan_decommission, plan_rebalance
from etcdmeta.placement.plan_space import describe_ways_to_space, find_missing_bytes, require_space
from etcdmeta.records import keys
from etcdmeta.report.plan_disks import find_space_warnings
from etcdmeta.report.plan_view import describe_draft
from etcdmeta.store.command_methods import proposal_command
from tests.placement.disks import NOON, Cluster


def cluster_with(sizes, used):
    """None stands for a size or a disk that is not reported."""
    cluster = Cluster([1])
    cluster.add_days(range(-len(sizes), 0))
    known = {shard: size for shard, size in enumerate(sizes, 1) if size is not None}
    cluster.put(keys.sizes(1, 0), SizeReport(node_id=1, page=0, shards=tuple(known), sizes=tuple(known.values())))
    for node, amount in enumerate(used, 1):
        if node > 1:
            cluster.add_node()
        if amount is not None:
            cluster.report_disk(node, amount)
    return cluster


def start(cluster, *moves):
    cluster.run(proposal_command(PlanDraft(PlanKind.REBALANCE, moves), "test"))
    cluster.run(StartPlan(plan_id=1))


@pytest.mark.parametrize(
    ("sizes", "target", "total", "missing", "warning"),
    [
        ([100, 200], 600, "300 B", {}, ""),
        ([100, 200], 650, "300 B", {}, "n2 (95 %) will be above the high watermark"),
        ([100, 200], 651, "300 B", {2: 1}, "n2 lacks 1 B"),
        ([100, None], 800, "an estimated 300 B", {}, "n2 (~110 %) will be above the high watermark (90 %), by an est"),
        ([100, None], 900, "an estimated 300 B", {2: 50}, "n2 lacks 50 B"),
        ([100, 200], None, "300 B", {}, ""),
    ],
)
def test_only_reported_sizes_make_space_missing(sizes, target, total, missing, warning):
    snapshot = cluster_with(sizes, [300, target]).snapshot
    draft = plan_decommission(snapshot, [1])
    assert [move.size for move in draft.moves] == sizes
    assert describe_draft(snapshot, draft).transfer.describe() == total
    assert find_missing_bytes(snapshot, draft.moves) == missing
    assert [warning in text for text in find_space_warnings(snapshot, draft.moves)] == ([True] if warning else [])


def test_other_plans_count():
    cluster = cluster_with([100, 200], [300, 700])
    assert find_missing_bytes(cluster.snapshot, [Move(2, 1, 2)]) == {}
    start(cluster, Move(1, 1, 2))
    assert find_missing_bytes(cluster.snapshot, [Move(2, 1, 2)]) == {2: 50}


def test_a_target_with_room_is_preferred():
    snapshot = cluster_with([200], [200, 760, 740]).snapshot
    assert plan_decommission(snapshot, [1]).moves == (Move(1, 1, 3, size=200),)


def test_a_relief_moves_as_many_shards_as_their_sizes_need():
    """The target is too full to get shards only for the balance."""
    snapshot = cluster_with([30, 30, 30, 840], [930, 750]).snapshot
    assert [move.shard_id for move in plan_rebalance(snapshot, now=NOON).moves] == [1, 2, 3]


def test_deleting_files_is_advised_only_where_there_are_any():
    cluster = cluster_with([200], [200, 900, 900])
    assert "delete-files" not in describe_ways_to_space(cluster.snapshot, [2, 3])
    cluster.list_leftovers(3, [1])
    assert "`etcdmeta cluster delete-files 3`" in describe_ways_to_space(cluster.snapshot, [2, 3])


def test_the_largest_shards_are_placed_first_if_only_that_fits():
    snapshot = cluster_with([100, 100, 100, 100, 400], [800, 450, 450]).snapshot
    moves = plan_decommission(snapshot, [1]).moves
    assert (len(moves), find_missing_bytes(snapshot, moves)) == (5, {})


@pytest.mark.parametrize(("used", "subjects", "is_named"), [(100, [1], True), (900, [1], False), (100, [1, 3], False)])
def test_a_drained_node_with_room_is_a_way_to_space(used, subjects, is_named):
    cluster = cluster_with([200], [200, 900, used])
    cluster.run(DrainNode(node_id=3))
    with pytest.raises(PlanDoesNotFit) as refusal:
        require_space(cluster.snapshot, plan_decommission(cluster.snapshot, subjects))
    assert ("`etcdmeta node undrain 3`" in refusal.value.remedy) == is_named


def test_a_plan_does_not_show_what_others_copy_to_its_sources():
    cluster = cluster_with([100, 400], [500, 770, 100])
    cluster.run(BeginCopy(shard_id=1, source=1, target=2))
    cluster.run(FinishCopy(shard_id=1, node_id=2, attempt=1))
    start(cluster, Move(2, 1, 2))
    source, _ = describe_draft(cluster.snapshot, PlanDraft(PlanKind.REBALANCE, (Move(1, 2, 3),))).disks
    assert (source.used_bytes_after, source.missing_bytes) == (770, 0)
