"""Plans and owners that missed writes: every order of marks, catch-ups, steps and an abort, with the real commands."""

from graphlib import TopologicalSorter

import pytest

from etcdmeta.commands.node import DrainNode
from etcdmeta.commands.plan import AbortPlan, AdvanceMove, FinishPlan, StartPlan
from etcdmeta.commands.replication import MarkMissedWrites
from etcdmeta.commands.shard import BeginCopy, FailOwner, FinishCopy
from etcdmeta.model.moves import CopyLoad, MoveState, assess_move, is_settled, move_state
from etcdmeta.model.plans import Move, PlanKind
from etcdmeta.placement import (
    PlanDraft,
    choose_new_targets,
    plan_decommission,
    plan_rebalance,
    plan_repair,
    plan_replication,
    plan_undo,
)
from etcdmeta.records import keys
from tests.placement.test_undo import PlanSimulation


def active_on(*nodes):
    return dict.fromkeys(nodes, "active")


def mark(snapshot, node, shard_id=1):
    """The mark of a router. It changes nothing if no other owner serves."""
    shard = snapshot.shard(shard_id)
    other = next((owner.node_id for owner in shard.serving_owners() if owner.node_id != node), 0)
    return MarkMissedWrites(node_id=node, marks=((shard_id, shard.owner(node).attempt, other),), reason="silent")


def set_down(simulation, node):
    record = simulation.snapshot.node(node)
    simulation.cluster.put(keys.node(node), record.model_copy(update={"reports_liveness": True}))


def started(owners, wanted, *moves, kind=PlanKind.REBALANCE, **fields):
    simulation = PlanSimulation(4, wanted, [owners])
    simulation.run(StartPlan(plan_id=simulation.propose(PlanDraft(kind, moves, **fields))))
    return simulation


# --- All reachable states of shard 1 and plan 1


def state_of(snapshot):
    """Without the numbers of attempts, so that any number of marks leads to finitely many states."""
    owners = sorted(
        (
            o.node_id,
            str(o.status),
            o.source if o.status == "copying" else bool(o.source),
            o.is_catching_up,
            o.has_served,
        )
        for o in snapshot.shard(1).owners
    )
    return str(snapshot.plan(1).state), *owners


def work(snapshot):
    """What the applier and the nodes can do next."""
    plan, moves, shard = snapshot.plan(1), snapshot.plan_moves(1), snapshot.shard(1)
    for number, move in enumerate(moves):
        if assess_move(snapshot, plan, move).next_step:
            yield AdvanceMove(plan_id=1, number=number)
    if plan.is_active and all(is_settled(snapshot, plan, move) for move in moves):
        yield FinishPlan(plan_id=1)
    sources = [owner.node_id for owner in shard.serving_owners()]
    targets = {move.to_node for move in moves if plan.is_active}
    for owner in shard.owners:
        copy = {"shard_id": 1, "node_id": owner.node_id, "attempt": owner.attempt}
        if owner.status == "copying":
            yield FinishCopy(**copy)
            if owner.source not in sources:
                yield FailOwner(**copy, reason="the source does not serve")
        elif owner.is_catching_up and (owner.has_served or owner.node_id not in targets):
            yield from (BeginCopy(shard_id=1, source=source, target=owner.node_id) for source in sources)


def disturbances(snapshot):
    if snapshot.plan(1).is_active:
        yield AbortPlan(plan_id=1)
        # With two moves, marks on all four nodes take too long: the old owner of one and the target of the other.
        nodes = {1, 2, 3} if snapshot.plan(1).moves == 1 else {1, 4}
        yield from (
            mark(snapshot, o.node_id) for o in snapshot.shard(1).owners if o.in_write_set and o.node_id in nodes
        )


def complete_copies(snapshot):
    return {owner.node_id for owner in snapshot.shard(1).owners if owner.serves or owner.has_served}


def check_step(before, after, copies):
    moves = before.plan_moves(1)
    assert all(move_state(after, m) is MoveState.DONE for m in moves if move_state(before, m) is MoveState.DONE)
    if removed := complete_copies(before) - complete_copies(after):
        assert removed <= {move.from_node for move in moves}
        assert len(after.shard(1).serving_owners()) >= copies


@pytest.mark.long
@pytest.mark.parametrize(
    ("owners", "wanted", "moves", "fields"),
    [
        pytest.param([1], 1, [(1, 3)], {}, id="the only copy moves"),
        pytest.param([1, 2], 2, [(1, 3)], {}, id="rebalance"),
        pytest.param([1, 2], 3, [(1, 3)], {"kind": PlanKind.DECOMMISSION, "subjects": (1,)}, id="drain, too few"),
        pytest.param(
            [1, 2], 2, [(1, 3)], {"kind": PlanKind.REPLACE, "subjects": (1,)}, id="replace", marks=pytest.mark.soak
        ),
        pytest.param([1, 2], 3, [(0, 3)], {"kind": PlanKind.REPLICATION}, id="one more", marks=pytest.mark.soak),
        pytest.param([1], 2, [(0, 3)], {"kind": PlanKind.REPAIR}, id="repair", marks=pytest.mark.soak),
        pytest.param([1, 2, 3], 2, [(1, 0)], {"kind": PlanKind.REPLICATION}, id="one less"),
        pytest.param([1, 2], 2, [(1, 3), (2, 4)], {}, id="both copies move", marks=pytest.mark.soak),
    ],
)
def test_any_marks_at_any_steps(owners, wanted, moves, fields):
    first = started(active_on(*owners), wanted, *(Move(1, *move) for move in moves), **fields).cluster
    planned = {*owners, *(new for _, new in moves)} - {0, *(old for old, _ in moves)}
    copies = min(wanted, len(owners))
    after_work, pending, ends = {state_of(first.snapshot): set()}, [first], set()
    while pending:
        cluster = pending.pop()
        before = cluster.snapshot
        state, steps = state_of(before), list(work(before))
        for number, command in enumerate([*steps, *disturbances(before)]):
            following = cluster.copy()
            following.commit(following.prepare(command))
            check_step(before, following.snapshot, copies)
            reached = state_of(following.snapshot)
            if number < len(steps):
                after_work[state].add(reached)
            if reached not in after_work:
                after_work[reached] = set()
                pending.append(following)
        if not steps:
            ends.add(state[0])
            statuses = {owner.node_id: owner.status for owner in before.shard(1).owners}
            assert statuses == active_on(*(statuses if state[0] == "aborted" else planned)), state
            assert len(statuses) >= copies, state
    assert ends == {"done", "aborted"}
    TopologicalSorter(after_work).prepare()  # no cycle: after the last mark, every order of the work ends


# --- Nodes that are down or drain


def test_move_does_not_wait_for_a_dead_bystander_whose_repair_waits_for_the_move():
    simulation = started(active_on(1, 2), 2, Move(1, 1, 3))
    simulation.run(mark(simulation.snapshot, 2))
    assert simulation.carry_out(1) == "running"
    set_down(simulation, 2)
    assert simulation.carry_out(1) == "done"
    assert plan_repair(simulation.snapshot).moves == (Move(1, 2, 1),)


def test_node_that_never_catches_up_can_be_drained():
    simulation = PlanSimulation(3, 2, [active_on(1, 2)])
    simulation.run(mark(simulation.snapshot, 1))
    simulation.run(StartPlan(plan_id=simulation.propose(plan_decommission(simulation.snapshot, [1]))))
    assert (simulation.carry_out(1), simulation.owners()) == ("done", {1: active_on(2, 3)})


def test_marked_target_stays_when_its_node_drains():
    simulation = started(active_on(1, 2), 2, Move(1, 1, 3))
    simulation.advance(1, 0)
    simulation.finish_copies()
    simulation.run(mark(simulation.snapshot, 3))
    simulation.run(DrainNode(node_id=3))
    assert not simulation.advance(1, 0)
    assert choose_new_targets(simulation.snapshot, 1) == {}


def test_abort_keeps_a_finished_copy_that_failed_without_a_mark():
    simulation = started(active_on(1), 2, Move(1, 0, 3))
    simulation.advance(1, 0)
    simulation.finish_copies()
    simulation.run(FailOwner(shard_id=1, node_id=3, reason="silent"))
    simulation.run(AbortPlan(plan_id=1))
    assert (simulation.carry_out(1), simulation.owners()) == ("aborted", {1: {1: "active", 3: "failed"}})


# --- Planners


@pytest.mark.parametrize("has_begun", [False, True])
def test_planners_leave_an_owner_to_catch_up_unless_its_node_is_down(has_begun):
    simulation = PlanSimulation(4, 2, [active_on(1, 2), active_on(1, 2), active_on(1, 2, 3)])
    for shard_id in (1, 2, 3):
        simulation.run(mark(simulation.snapshot, 2, shard_id))
        if has_begun:
            simulation.run(BeginCopy(shard_id=shard_id, source=1, target=2))
    snapshot = simulation.snapshot
    assert plan_repair(snapshot).moves == plan_repair(snapshot).left_out == plan_replication(snapshot).moves == ()
    assert plan_replication(snapshot).left_out == ((3, "node 2 is catching up; try again afterwards"),)
    assert {move.from_node for move in plan_rebalance(snapshot).moves} == {1}
    assert plan_decommission(snapshot, [3]).moves == (Move(3, 3, 0),)
    assert CopyLoad.from_snapshot(snapshot).total == 3 * has_begun
    set_down(simulation, 2)
    assert [move.from_node for move in plan_repair(simulation.snapshot).moves] == [2, 2, 2]
    assert CopyLoad.from_snapshot(simulation.snapshot).total == 0


def test_owner_that_catches_up_is_not_a_source():
    simulation = PlanSimulation(3, 2, [active_on(1, 2)])
    simulation.run(mark(simulation.snapshot, 2))
    set_down(simulation, 1)
    draft = plan_repair(simulation.snapshot)
    assert (draft.moves, draft.left_out) == ((), ((1, "no live node has a complete copy"),))


def test_undo_is_the_same_after_a_mark():
    simulation = started(active_on(1, 2), 2, Move(1, 1, 3))
    simulation.carry_out(1)
    simulation.run(mark(simulation.snapshot, 3))
    simulation.run(StartPlan(plan_id=simulation.propose(plan_undo(simulation.snapshot, 1))))
    assert (simulation.carry_out(2), simulation.owners()) == ("done", {1: active_on(1, 2)})
