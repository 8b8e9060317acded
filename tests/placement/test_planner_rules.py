"""Compares the planners with all possible owners of each shard in small clusters, with and without zones."""

from __future__ import annotations

from itertools import combinations
from typing import TYPE_CHECKING

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from etcdmeta.errors import InvalidInput
from etcdmeta.model.plans import Move, MovePlan, PlanKind, PlanState
from etcdmeta.model.states import SERVING_STATUSES, NodeState
from etcdmeta.placement import (
    PlanDraft,
    plan_decommission,
    plan_rebalance,
    plan_repair,
    plan_replacement,
    plan_replication,
    plan_undo,
)
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_moves, encode_record
from tests.placement.brute_force import SmallCluster, small_clusters
from tests.sizes import examples

if TYPE_CHECKING:
    from collections.abc import Callable

OTHER_STATUSES = ("failed", "copying", "leaving")
JOINED = NodeState.JOINED

any_cluster = small_clusters(statuses=OTHER_STATUSES, with_problems=True)


def make_cluster(*shards: dict[int, str], zones: str, down: tuple[int, ...] = (), wanted: int = 2) -> SmallCluster:
    return SmallCluster(list(shards), zones, (JOINED,) * len(zones), frozenset(down), wanted)


def active_on(*nodes: int) -> dict[int, str]:
    return dict.fromkeys(nodes, "active")


@settings(max_examples=examples(150), deadline=None)
@given(st.one_of(small_clusters(), small_clusters(zones="aab"), any_cluster))
def test_no_single_move_improves_the_result_of_a_rebalance(cluster: SmallCluster) -> None:
    draft = plan_rebalance(cluster.to_snapshot())
    layout = cluster.layout_after(draft)
    counts = dict(zip(cluster.target_nodes, cluster.loads(layout), strict=True))
    assert {node: count for node, count in draft.after.items() if node in counts} == counts
    for owners, nodes in zip(cluster.shards, layout, strict=True):
        possible = cluster.possible_owners(owners)
        assert nodes in possible
        for from_node, to_node in (
            (*(nodes - other), *(other - nodes)) for other in possible if len(nodes - other) == 1
        ):
            assert counts[to_node] > counts[from_node] - 2


@pytest.mark.parametrize(
    ("cluster", "loads"),
    [
        # Each shard needs an owner in each zone, so the load can only be balanced within the zones.
        (make_cluster(*[active_on(1, 3)] * 3, active_on(2, 3), zones="aab"), [2, 2, 4]),
        # There are more owners than zones, so an owner can move from the zone with two owners of a shard.
        (make_cluster(active_on(1, 2, 3), active_on(1, 2, 3), zones="aabb"), [2, 1, 2, 1]),
        # Two owners are in the same zone, though another zone is free.
        (make_cluster(active_on(1, 2), zones="aab"), [1, 0, 1]),
    ],
)
def test_rebalance_with_zones(cluster: SmallCluster, loads: list[int]) -> None:
    layout = cluster.layout_after(plan_rebalance(cluster.to_snapshot()))
    assert sorted(cluster.loads(layout)) == sorted(loads)
    assert [cluster.zone_crowding(nodes) for nodes in layout] == [
        cluster.zone_crowding(cluster.possible_owners(owners)[0]) for owners in cluster.shards
    ]


@settings(max_examples=examples(100), deadline=None)
@given(any_cluster, st.sets(st.integers(1, 5), min_size=1, max_size=2))
def test_decommission_copies_only_missing_copies(cluster: SmallCluster, drained: set[int]) -> None:
    """Only owners on the drained nodes move. New copies go to the zones with the fewest owners."""
    subjects = drained & set(cluster.nodes) or {1}
    draft = plan_decommission(cluster.to_snapshot(), sorted(subjects))
    layout, left_out = cluster.layout_after(draft), {each.shard_id for each in draft.left_out}
    targets = [n for n in cluster.target_nodes if n not in subjects]
    for shard_id, (owners, before, after) in enumerate(
        zip(cluster.shards, cluster.current_layout(), layout, strict=True), 1
    ):
        removed = subjects & owners.keys()
        moves = [move for move in draft.moves if move.shard_id == shard_id]
        assert {move.from_node for move in moves} <= removed
        remaining = [n for n, s in owners.items() if n not in subjects and s == "active" and cluster.is_live(n)]
        free = [n for n in targets if n not in owners]
        missing = min(len(removed), max(0, cluster.wanted - len(remaining)))
        possible = min(missing, len(free)) if cluster.is_served(owners) else 0
        added = [move.to_node for move in moves if move.to_node]
        assert len(added) == possible
        assert (shard_id in left_out) == (missing > possible)
        if shard_id not in left_out:
            assert not after & subjects
        rest = before - {move.from_node for move in moves}
        best = min(cluster.zone_crowding(rest | set(chosen)) for chosen in combinations(free, possible))
        assert cluster.zone_crowding(after) == best


@settings(max_examples=examples(100), deadline=None)
@given(any_cluster)
def test_replication_changes_only_the_difference(cluster: SmallCluster) -> None:
    draft = plan_replication(cluster.to_snapshot())
    layout, left_out = cluster.layout_after(draft), {each.shard_id for each in draft.left_out}
    for shard_id, (owners, before, after) in enumerate(
        zip(cluster.shards, cluster.current_layout(), layout, strict=True), 1
    ):
        free = [n for n in cluster.target_nodes if n not in owners]
        missing = max(0, cluster.wanted - len(before))
        possible = min(missing, len(free)) if cluster.is_served(owners) else 0
        assert len(after - before) == possible
        assert len(before - after) <= max(0, len(before) - cluster.wanted)
        assert (shard_id in left_out) == (len(after) != cluster.wanted)
        if possible:
            best = min(cluster.zone_crowding(before | set(chosen)) for chosen in combinations(free, possible))
            assert cluster.zone_crowding(after) == best
        if len(before) > cluster.wanted and all(owners[n] == "active" and cluster.is_live(n) for n in before):
            kept = combinations(sorted(before), cluster.wanted)
            assert cluster.zone_crowding(after) == min(cluster.zone_crowding(frozenset(nodes)) for nodes in kept)


@settings(max_examples=examples(100), deadline=None)
@given(any_cluster)
def test_repair_copies_only_lost_copies(cluster: SmallCluster) -> None:
    draft = plan_repair(cluster.to_snapshot())
    layout, left_out = cluster.layout_after(draft), {each.shard_id for each in draft.left_out}
    for shard_id, (owners, before, after) in enumerate(
        zip(cluster.shards, cluster.current_layout(), layout, strict=True), 1
    ):
        good = {n for n in before if owners[n] == "active" and cluster.is_live(n)}
        copying = {n for n in before if owners[n] == "copying" and cluster.is_live(n)}  # their copies may still fail
        copied = [move.to_node for move in draft.moves if move.shard_id == shard_id and move.to_node]
        missing = max(0, cluster.wanted - len(good))
        assert good <= after
        assert len(copied) <= missing
        if cluster.is_served(owners) and shard_id not in left_out:
            assert len(copied) >= cluster.wanted - len(good | copying)
        if missing and not cluster.is_served(owners):
            assert shard_id in left_out
            assert not copied


# --- Availability

PLANNERS: dict[str, Callable[[SmallCluster], PlanDraft]] = {
    "rebalance": lambda cluster: plan_rebalance(cluster.to_snapshot()),
    "decommission": lambda cluster: plan_decommission(cluster.to_snapshot(), [1]),
    "replace": lambda cluster: plan_replacement(cluster.to_snapshot(), 1, cluster.target_nodes[-1]),
    "replication": lambda cluster: plan_replication(cluster.to_snapshot()),
    "repair": lambda cluster: plan_repair(cluster.to_snapshot()),
}


@pytest.mark.long
@settings(max_examples=examples(150), deadline=None)
@given(any_cluster, st.sampled_from(sorted(PLANNERS)))
def test_no_plan_makes_a_shard_unavailable(cluster: SmallCluster, planner: str) -> None:
    """A live owner that serves the shard stays, or a new copy is made. Shards without such an owner are not copied."""
    assume(planner != "replace" or cluster.target_nodes[-1:] not in ([], [1]))
    draft = PLANNERS[planner](cluster)
    left_out = {each.shard_id for each in draft.left_out}
    cluster.layout_after(draft)
    for shard_id, owners in enumerate(cluster.shards, 1):
        moves = [move for move in draft.moves if move.shard_id == shard_id]
        if cluster.is_served(owners):
            removed = {move.from_node for move in moves}
            serving = [
                n for n, s in owners.items() if s in SERVING_STATUSES and cluster.is_live(n) and n not in removed
            ]
            assert serving or any(move.to_node for move in moves)
        else:
            assert not any(move.to_node for move in moves)
            assert not moves or planner in {"decommission", "replace"}  # these only remove surplus owners
            assert shard_id in left_out or planner not in {"rebalance", "repair"}
    assert all(each.why for each in draft.left_out)


def test_shards_that_cannot_be_moved_are_left_out_with_a_reason() -> None:
    """Shard 1 is only on node 1, which is down. For shard 2, no other node is free."""
    cluster = make_cluster(active_on(1), active_on(2, 3), zones="   ", down=(1,), wanted=2)
    snapshot = cluster.to_snapshot()
    no_source = "no live node has a complete copy"
    assert plan_rebalance(snapshot).left_out == ((1, no_source),)
    assert plan_decommission(snapshot, [1]).left_out == ((1, no_source),)
    assert plan_replacement(snapshot, 1, 2).left_out == ((1, no_source),)
    assert plan_replication(snapshot).left_out == ((1, no_source),)
    assert plan_repair(snapshot).left_out == ((1, no_source),)
    drained = plan_decommission(snapshot, [2])
    assert drained.left_out == ((2, "no other node can take over from node 2"),)
    assert not drained.moves
    assert plan_decommission(snapshot, [2, 3]).left_out == ((2, "no other node can take over from nodes 2, 3"),)


def test_undo_leaves_out_what_it_cannot_reverse() -> None:
    """The plan has moved shard 1 away from node 1, which is down now. It has added an owner to shard 2, which the
    policy wants, and one to shard 3, whose copy has failed. Only the move of shard 4 can be reversed.
    """
    shards = [active_on(2), active_on(1, 2), {1: "active", 3: "failed"}, active_on(3)]
    cluster = make_cluster(*shards, zones="    ", down=(1,), wanted=2)
    moves = (Move(1, 1, 2), Move(2, 0, 2), Move(3, 0, 3), Move(4, 4, 3))
    plan = MovePlan(id=1, kind=PlanKind.REBALANCE, state=PlanState.DONE, moves=len(moves), pages=1)
    draft = plan_undo(
        cluster.to_snapshot((keys.plan(1), encode_record(plan)), (keys.plan_moves(1, 0), encode_moves(moves))), 1
    )
    assert draft.moves == (Move(4, 3, 4),)
    assert draft.left_out == (
        (1, "the previous owner, node 1, is down or accepts no new shards"),
        (2, "without node 2, there would be fewer owners than the policy wants"),
        (3, "the copy on node 3 has failed: repair or cancel it"),
    )


@pytest.mark.parametrize(("new", "why"), [(1, "it is the same node"), (2, "it is down, or accepts no new shards")])
def test_invalid_replacement_is_refused(new: int, why: str) -> None:
    cluster = make_cluster(active_on(1, 3), zones="   ", down=(2,))
    with pytest.raises(InvalidInput, match=f"node {new} cannot replace node 1: {why}"):
        plan_replacement(cluster.to_snapshot(), 1, new)
