"""Planning while other plans exist: active plans count as carried out, proposed plans are ignored."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from etcdmeta.model.plans import Move, MovePlan, PlanKind, PlanState
from etcdmeta.model.states import NodeState
from etcdmeta.placement import choose_new_targets, plan_decommission, plan_rebalance, plan_repair, plan_replication
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_moves, encode_record
from tests.placement.brute_force import Owners, SmallCluster, small_clusters
from tests.sizes import examples

if TYPE_CHECKING:
    from collections.abc import Sequence

    from etcdmeta.model.snapshot import Snapshot

MOVE_STAGES = ("waiting", "copying", "failed", "copied", "leaving", "done")


def active_on(*nodes: int) -> Owners:
    return dict.fromkeys(nodes, "active")


def make_cluster(*shards: Owners, nodes: int, wanted: int = 2) -> SmallCluster:
    return SmallCluster(list(shards), " " * nodes, (NodeState.JOINED,) * nodes, wanted=wanted)


def with_plan(cluster: SmallCluster, moves: Sequence[Move], state: PlanState = PlanState.RUNNING) -> Snapshot:
    """Returns a snapshot that has plan 1 with these moves."""
    plan = MovePlan(id=1, kind=PlanKind.REBALANCE, state=state, moves=len(moves), pages=1)
    return cluster.to_snapshot((keys.plan(1), encode_record(plan)), (keys.plan_moves(1, 0), encode_moves(moves)))


def at_stage(owners: Owners, move: Move, stage: str) -> Owners:
    """Returns the owners of the shard when the move has reached this stage."""
    old_owner: Owners = {move.from_node: "leaving" if stage == "leaving" else owners[move.from_node]}
    new_status = {"copying": "copying", "failed": "failed"}.get(stage, "active")
    new = owners | ({} if stage == "waiting" else {move.to_node: new_status})
    return {n: s for n, s in (new | old_owner).items() if stage != "done" or n != move.from_node}


@settings(max_examples=examples(100), deadline=None)
@given(
    st.one_of(small_clusters(), small_clusters(zones="aab")),
    st.sampled_from([PlanState.RUNNING, PlanState.PAUSED]),
    st.data(),
)
def test_second_rebalance_has_no_moves_while_the_first_is_active(
    cluster: SmallCluster, state: PlanState, data: st.DataObject
) -> None:
    first = plan_rebalance(cluster.to_snapshot())
    shards = list(cluster.shards)
    for move in first.moves:
        stage = data.draw(st.sampled_from(MOVE_STAGES))
        shards[move.shard_id - 1] = at_stage(shards[move.shard_id - 1], move, stage)
    second = plan_rebalance(with_plan(cluster._replace(shards=shards), first.moves, state))
    assert second.moves == ()
    assert second.before == second.after
    nodes = {*first.after, *second.after}
    assert [second.after.get(n, 0) for n in nodes] == [first.after.get(n, 0) for n in nodes]


def test_balance_includes_the_effect_of_active_plans() -> None:
    """Plan 1 moves all shards of node 1 to node 3. So a rebalance moves shards to node 1, but none to node 3."""
    cluster = make_cluster(*[active_on(1)] * 4, *[active_on(2)] * 4, nodes=3, wanted=1)
    moves = [Move(shard, 1, 3) for shard in (1, 2, 3, 4)]
    draft = plan_rebalance(with_plan(cluster, moves))
    assert draft.before == {1: 0, 2: 4, 3: 4}
    assert draft.after == {1: 2, 2: 2, 3: 4}
    assert [move[1:3] for move in draft.moves] == [(2, 1)] * 2
    assert draft.active_plans == (1,)
    decommission = plan_decommission(with_plan(cluster, moves), [2])
    assert decommission.after == {1: 4, 2: 0, 3: 4}
    assert {move.to_node for move in decommission.moves} == {1}


def test_shards_of_active_plans_are_left_out() -> None:
    cluster = make_cluster(active_on(1), active_on(1), nodes=3)
    for draft in (
        plan_replication(with_plan(cluster, [Move(1, 0, 2)])),
        plan_repair(with_plan(cluster, [Move(1, 0, 2)])),
    ):
        assert draft.moves == (Move(2, 0, 3),)
        assert draft.left_out == ((1, "already part of plan 1"),)


@pytest.mark.parametrize(
    ("owners", "after"),
    [
        (active_on(1), {1: 1, 2: 0}),  # the move has not begun, and does not begin any more
        ({1: "active", 2: "copying"}, {1: 1, 2: 0}),  # the copy is cancelled
        ({1: "active", 2: "failed"}, {1: 1, 2: 0}),
        ({1: "active", 2: "active"}, {1: 0, 2: 1}),  # the copy is complete, so the old owner is removed
        ({1: "leaving", 2: "active"}, {1: 0, 2: 1}),
    ],
)
def test_effect_of_a_plan_that_is_aborting(owners: Owners, after: dict[int, int]) -> None:
    cluster = make_cluster(owners, nodes=2, wanted=1)
    draft = plan_repair(with_plan(cluster, [Move(1, 1, 2)], PlanState.ABORTING))
    assert (draft.moves, draft.before) == ((), after)


def test_owner_that_leaves_without_a_successor_stays_after_an_abort() -> None:
    cluster = make_cluster({1: "active", 2: "leaving"}, nodes=2, wanted=1)
    assert plan_rebalance(with_plan(cluster, [Move(1, 2, 0)])).before == {1: 1, 2: 0}
    assert plan_rebalance(with_plan(cluster, [Move(1, 2, 0)], PlanState.ABORTING)).before == {1: 1, 2: 1}


def test_proposed_plan_is_named_but_ignored() -> None:
    cluster = make_cluster(*[active_on(1)] * 4, nodes=2, wanted=1)
    first = plan_rebalance(cluster.to_snapshot())
    second = plan_rebalance(with_plan(cluster, first.moves, PlanState.PROPOSED))
    assert (second.moves, second.before, second.after) == (first.moves, first.before, first.after)
    assert (second.active_plans, second.proposed_plans) == ((), (1,))
    for state in (PlanState.DRAFTING, PlanState.ABORTED, PlanState.DONE):
        draft = plan_rebalance(with_plan(cluster, first.moves, state))
        assert (draft.active_plans, draft.proposed_plans) == ((), ())


@pytest.mark.parametrize(
    ("owners", "zones", "move", "expected"),
    [
        pytest.param((1, 2), "abcbd", Move(1, 1, 3), {0: 5}, id="the best zone"),
        pytest.param((1, 2), "abc", Move(1, 1, 3), {}, id="no node is free"),
        pytest.param((1, 2), "abcb", Move(1, 1, 3), {0: 0}, id="the old owner has a better zone"),
        pytest.param((1,), "aacd", Move(1, 0, 3), {0: 4}, id="an owner is missing"),
        pytest.param((1, 2), "abcd", Move(1, 0, 3), {0: 0}, id="the added copy has moved on"),
        pytest.param((2, 4), "abcde", Move(1, 1, 3), {}, id="the moved copy has moved on"),
        pytest.param((1, 2, 3), "abcd", Move(1, 1, 3), {}, id="already copied"),
    ],
)
def test_new_target_if_node_3_drains(owners: tuple[int, ...], zones: str, move: Move, expected: dict[int, int]) -> None:
    states = tuple(NodeState.DRAINING if node == 3 else NodeState.JOINED for node in range(1, len(zones) + 1))
    assert choose_new_targets(with_plan(SmallCluster([active_on(*owners)], zones, states), [move]), 1) == expected
