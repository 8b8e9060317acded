"""Planners and plans with damaged owners, with the real commands."""

from functools import partial

import pytest

from etcdmeta.commands.damage import AcceptDamage, EndDamage, ReportDamage
from etcdmeta.commands.node import DrainNode
from etcdmeta.commands.plan import AbortPlan, AdvanceMove
from etcdmeta.commands.shard import BeginCopy, FailOwner, FinishCopy
from etcdmeta.model.moves import assess_move
from etcdmeta.model.plans import Move
from etcdmeta.placement import choose_new_targets, plan_decommission, plan_rebalance, plan_repair, plan_replication
from etcdmeta.placement.obstacles import ObstacleKind, find_obstacles
from etcdmeta.records import keys
from tests.placement.test_missed_writes import active_on, mark, set_down, started
from tests.placement.test_undo import PlanSimulation

ADVANCE = AdvanceMove(plan_id=1, number=0)


def damage(simulation, node):
    simulation.run(ReportDamage(shard_id=1, node_id=node, reason="bad row"))


def assess(simulation):
    snapshot = simulation.snapshot
    return assess_move(snapshot, snapshot.plan(1), snapshot.plan_moves(1)[0])


def attempt_of(simulation, node):
    return {"shard_id": 1, "node_id": node, "attempt": simulation.snapshot.shard(1).owner(node).attempt}


@pytest.mark.parametrize(
    "planner", [plan_repair, plan_replication, plan_rebalance, partial(plan_decommission, node_ids=[1])]
)
def test_planners_leave_out_a_shard_whose_only_copy_is_damaged(planner):
    simulation = PlanSimulation(4, 2, [active_on(1)])
    damage(simulation, 1)
    draft = planner(simulation.snapshot)
    assert (draft.moves, draft.left_out) == ((), ((1, "the only serving copy is damaged"),))


def test_an_intact_owner_that_is_down_is_not_removed_for_a_damaged_one():
    simulation = PlanSimulation(4, 1, [active_on(1, 2)])
    set_down(simulation, 1)
    damage(simulation, 2)
    for planner in (plan_repair, plan_replication, partial(plan_decommission, node_ids=[1])):
        assert not planner(simulation.snapshot).moves


def test_a_damaged_owner_that_died_before_it_could_step_back_is_replaced():
    simulation = PlanSimulation(4, 2, [active_on(1, 2)])
    node = simulation.snapshot.node(1)
    set_down(simulation, 1)
    damage(simulation, 2)
    simulation.cluster.put(keys.node(1), node)
    assert not plan_repair(simulation.snapshot).moves  # it steps back by itself
    set_down(simulation, 2)
    assert [move.from_node for move in plan_repair(simulation.snapshot).moves] == [2]


def test_a_move_whose_source_is_damaged_continues_from_an_intact_owner():
    simulation = started(active_on(1, 2), 2, Move(1, 1, 3))
    simulation.run(ADVANCE)
    assert simulation.snapshot.shard(1).owner(3).source == 1
    damage(simulation, 1)
    simulation.run(FailOwner(**attempt_of(simulation, 3), reason="the source is damaged"))
    simulation.run(ADVANCE)
    assert simulation.snapshot.shard(1).owner(3).source == 2
    simulation.run(FinishCopy(**attempt_of(simulation, 3)))
    simulation.run(ADVANCE)
    assert simulation.owners() == {1: active_on(2, 3)}


def test_a_plan_waits_for_the_last_damaged_copy_and_says_why():
    simulation = started(active_on(1), 1, Move(1, 1, 3))
    damage(simulation, 1)
    snapshot = simulation.snapshot
    assert assess(simulation).next_step is None
    assert "the only serving copy of shard 1 is damaged" in assess(simulation).blocked_reason
    assert [found.kind for found in find_obstacles(snapshot, snapshot.plan(1), 0)] == [ObstacleKind.SOURCE_DAMAGED]
    assert not choose_new_targets(snapshot, 1, lost={3})
    simulation.run(AcceptDamage(shard_id=1, node_id=1))
    simulation.run(EndDamage(**attempt_of(simulation, 1)))
    assert simulation.run(ADVANCE)


def test_an_abort_keeps_the_unfinished_copy_of_a_damaged_source():
    simulation = started(active_on(1), 1, Move(1, 1, 3))
    simulation.run(ADVANCE)
    damage(simulation, 1)
    simulation.run(AbortPlan(plan_id=1))
    assert assess(simulation).next_step is None


@pytest.mark.parametrize("is_old_owner_down", [False, True])
def test_the_old_owner_stays_while_the_new_one_is_damaged(is_old_owner_down):
    simulation = started(active_on(1), 1, Move(1, 1, 3))
    simulation.run(ADVANCE)
    simulation.run(FinishCopy(**attempt_of(simulation, 3)))
    if is_old_owner_down:
        set_down(simulation, 1)
    damage(simulation, 3)
    assert assess(simulation).next_step is None
    assert "the new owner, node 3, is damaged" in assess(simulation).blocked_reason


def test_a_first_copy_that_a_draining_node_never_repeats_is_repaired():
    simulation = PlanSimulation(4, 2, [active_on(1)])
    simulation.run(BeginCopy(shard_id=1, source=1, target=2))
    simulation.run(mark(simulation.snapshot, 2))
    simulation.run(DrainNode(node_id=2))
    assert [move.from_node for move in plan_repair(simulation.snapshot).moves] == [2]
