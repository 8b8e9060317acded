"""Undoing plans: the owners of all shards are restored, or the draft says why not.

These tests need neither etcd nor threads. Each step is a command on a simulated cluster, so hypothesis can draw any
order of steps, and can abort the plan between any two of them.
"""

from __future__ import annotations

import re
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest
from hypothesis import Phase, event, given, settings
from hypothesis import strategies as st

from etcdmeta.commands.node import DrainNode, UndrainNode
from etcdmeta.commands.plan import AbortPlan, AdvanceMove, CreatePlan, FinishPlan, PausePlan, StartPlan
from etcdmeta.commands.shard import BeginCopy, FailOwner, FinishCopy, RemoveOwner, SetOwnerStatus
from etcdmeta.errors import MoveBlocked, NotFound, PlanConflict, Refused
from etcdmeta.model.durations import HOUR
from etcdmeta.model.entities import Shard, ShardGroup, ShardOwner
from etcdmeta.model.moves import assess_move, is_settled
from etcdmeta.model.plans import Move, MovePlan, PlanKind, PlanState
from etcdmeta.model.states import NodeState, OwnerStatus
from etcdmeta.placement import (
    plan_decommission,
    plan_rebalance,
    plan_repair,
    plan_replacement,
    plan_replication,
    plan_undo,
)
from etcdmeta.placement.layout import PlanDraft
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_moves, encode_record
from tests.commands.conftest import SimulatedCluster
from tests.placement.brute_force import Owners, SmallCluster
from tests.sizes import examples

if TYPE_CHECKING:
    from collections.abc import Iterator

    from etcdmeta.commands.base import Command
    from etcdmeta.model.snapshot import Snapshot

PLAN_KINDS = ("rebalance", "decommission", "replace", "replication", "repair", "any moves")


class PlanSimulation:
    """A simulated cluster whose plans the tests carry out step by step.

    After each step it checks that no shard has fewer serving owners than ``min_serving`` says.
    """

    def __init__(self, nodes: int, wanted: int, shards: list[Owners]) -> None:
        self.cluster = SimulatedCluster()
        self.cluster.add_nodes(nodes)
        self.cluster.add_database(replicas=wanted)
        for i, owners in enumerate(shards, 1):
            shard = Shard(id=i, owners=tuple(ShardOwner(node_id=n, status=status) for n, status in owners.items()))
            start = i * HOUR
            self.cluster.put_group(
                ShardGroup(id=i, database_id=1, policy_id=1, start=start, end=start + HOUR, shards=(shard,))
            )
        self.min_serving: Counter[int] = Counter()
        self._arguments = (nodes, wanted, shards)

    def __repr__(self) -> str:
        return f"PlanSimulation{self._arguments}"

    @property
    def snapshot(self) -> Snapshot:
        return self.cluster.snapshot

    def shards(self) -> Iterator[Shard]:
        return (shard for group in self.snapshot.groups() for shard in group.shards)

    def owners(self) -> dict[int, Owners]:
        return {shard.id: {owner.node_id: str(owner.status) for owner in shard.owners} for shard in self.shards()}

    def serving(self) -> Counter[int]:
        """Counts the serving owners of each shard."""
        return Counter({shard.id: sum(owner.serves for owner in shard.owners) for shard in self.shards()})

    def node_states(self) -> dict[int, str]:
        return {node.id: str(node.state) for node in self.snapshot.nodes(include_removed=True)}

    def run(self, command: Command) -> bool:
        """Returns whether the command changed anything."""
        changed = self.cluster.run(command).changed
        serving = self.serving()
        assert all(serving[shard] >= count for shard, count in self.min_serving.items()), (
            command,
            serving,
            self.min_serving,
        )
        return changed

    def propose(self, draft: PlanDraft) -> int:
        """Stores a plan, and returns its id."""
        command = CreatePlan(
            kind=draft.kind,
            moves=encode_moves(draft.moves),
            total=len(draft.moves),
            subjects=draft.subjects,
            replacement=draft.replacement,
            remove_subjects=draft.remove_subjects,
            undoes=draft.undoes,
        )
        return int(self.cluster.run(command).result["plan_id"])

    # --- The work of the service that applies plans, and of the nodes

    def advance(self, plan_id: int, number: int) -> bool:
        try:
            return self.run(AdvanceMove(plan_id=plan_id, number=number))
        except MoveBlocked:
            return False

    def copies(self) -> list[tuple[int, ShardOwner]]:
        """Returns the copies in progress, as pairs of the shard's id and the owner."""
        return [
            (shard.id, owner)
            for shard in self.shards()
            for owner in shard.owners
            if owner.status == OwnerStatus.COPYING
        ]

    def finish_copies(self) -> bool:
        copies = self.copies()
        for shard_id, owner in copies:
            self.run(FinishCopy(shard_id=shard_id, node_id=owner.node_id, attempt=owner.attempt))
        return bool(copies)

    def carry_out(self, plan_id: int) -> str:
        """Continues a plan until nothing more can be done, and returns its state."""
        numbers = range(self.snapshot.plan(plan_id).moves)
        while sum(self.advance(plan_id, number) for number in numbers) or self.finish_copies():
            pass
        with suppress(Refused):  # moves are left, or a node to be removed still owns shards
            self.run(FinishPlan(plan_id=plan_id))
        return str(self.snapshot.plan(plan_id).state)


# --- Random plans and steps


@st.composite
def simulations(draw: st.DrawFn, *, statuses: tuple[str, ...] = ("active",)) -> PlanSimulation:
    nodes = draw(st.integers(3, 5))
    owners = st.dictionaries(st.integers(1, nodes), st.sampled_from(statuses), min_size=1, max_size=3)
    shards = draw(st.lists(owners.filter(lambda each: "active" in each.values()), min_size=1, max_size=3))
    return PlanSimulation(nodes, draw(st.integers(1, 3)), shards)


def draw_draft(data: st.DataObject, simulation: PlanSimulation) -> PlanDraft:
    """Draws a plan from any planner, or with any moves that a plan can have."""
    snapshot = simulation.snapshot
    nodes = [node.id for node in snapshot.nodes()]
    kind = data.draw(st.sampled_from(PLAN_KINDS), label="kind")
    event(kind)
    match kind:
        case "rebalance":
            return plan_rebalance(snapshot)
        case "decommission":
            return plan_decommission(snapshot, [data.draw(st.sampled_from(nodes))], remove=data.draw(st.booleans()))
        case "replace":
            old, new = data.draw(st.permutations(nodes))[:2]
            return plan_replacement(snapshot, old, new)
        case "replication":
            simulation.cluster.alter_policy(replicas=data.draw(st.integers(1, 3)))
            return plan_replication(simulation.snapshot)
        case "repair":
            return plan_repair(snapshot)
    moves = []
    for shard_id, owners in simulation.owners().items():
        old_owners = data.draw(st.permutations([*owners, 0]))
        new_owners = data.draw(st.permutations([n for n in nodes if n not in owners] + [0]))
        for old, new in list(zip(old_owners, new_owners, strict=False))[: data.draw(st.integers(0, 2))]:
            moves += [Move(shard_id, old, new)] if old or new else []
    return PlanDraft(PlanKind.REBALANCE, tuple(moves))


def draw_steps(data: st.DataObject, simulation: PlanSimulation, plan_id: int, *, copies_may_fail: bool = False) -> None:
    """Does some steps of a plan, in any order."""
    numbers = range(simulation.snapshot.plan(plan_id).moves)
    for _ in range(data.draw(st.integers(0, 12), label="steps")):
        copies = simulation.copies()
        choices = [*numbers, *range(-len(copies), 0)]
        if not choices:
            return
        choice = data.draw(st.sampled_from(choices))
        if choice >= 0:
            simulation.advance(plan_id, choice)
            continue
        shard_id, owner = copies[choice]
        copy = {"shard_id": shard_id, "node_id": owner.node_id, "attempt": owner.attempt}
        has_failed = copies_may_fail and data.draw(st.booleans())
        simulation.run(FailOwner(reason="disk", **copy) if has_failed else FinishCopy(**copy))


def draw_end(data: st.DataObject, simulation: PlanSimulation, plan_id: int) -> None:
    """Starts a plan, and completes it or aborts it at any point."""
    simulation.run(StartPlan(plan_id=plan_id))
    draw_steps(data, simulation, plan_id, copies_may_fail=True)
    if data.draw(st.booleans(), label="pause"):
        simulation.run(PausePlan(plan_id=plan_id))
        if data.draw(st.booleans(), label="continue"):
            simulation.run(StartPlan(plan_id=plan_id))
    if simulation.snapshot.plan(plan_id).state == PlanState.RUNNING and data.draw(st.booleans(), label="complete"):
        simulation.carry_out(plan_id)
    if simulation.snapshot.plan(plan_id).is_active:
        simulation.run(AbortPlan(plan_id=plan_id))
        simulation.carry_out(plan_id)
    event(str(simulation.snapshot.plan(plan_id).state))


def draw_manual_changes(data: st.DataObject, simulation: PlanSimulation) -> set[int]:
    """Runs commands that operators could run, and returns the shards that they concern."""
    changed_shards: set[int] = set()
    shards, nodes = list(simulation.owners()), [node.id for node in simulation.snapshot.nodes()]
    min_serving, simulation.min_serving = simulation.min_serving, Counter()
    for _ in range(data.draw(st.integers(1, 3), label="commands")):
        shard, node = data.draw(st.sampled_from(shards)), data.draw(st.sampled_from(nodes))
        other = data.draw(st.sampled_from(nodes))
        commands: list[Command] = [
            FailOwner(shard_id=shard, node_id=node, reason="disk"),
            RemoveOwner(shard_id=shard, node_id=node, force=True, reason="by hand"),
            BeginCopy(shard_id=shard, source=other if other != node else node % len(nodes) + 1, target=node),
            SetOwnerStatus(shard_id=shard, node_id=node, status=OwnerStatus.LEAVING),
            DrainNode(node_id=node),
            UndrainNode(node_id=node),
        ]
        command = data.draw(st.sampled_from(commands))
        try:
            if not simulation.run(command):
                continue
        except (Refused, NotFound):
            continue
        event(command.NAME)
        changed_shards |= set(shards) if isinstance(command, DrainNode | UndrainNode) else {shard}
    simulation.min_serving = min_serving
    return changed_shards


def start_undo(simulation: PlanSimulation, undo: PlanDraft, before: dict[int, Owners]) -> int:
    """Stores and starts a plan that undoes another one, and returns its id.

    ``before``: the owners before the first plan. From now on, no shard may have fewer serving owners than now, or than
    before the first plan if that was less.
    """
    undo_id = simulation.propose(undo)
    serving = simulation.serving()
    simulation.min_serving = Counter(
        {shard: min(serving[shard], len(active(owners))) for shard, owners in before.items()}
    )
    simulation.run(StartPlan(plan_id=undo_id))
    return undo_id


def check_restored(
    simulation: PlanSimulation, plan: PlanDraft, undo: PlanDraft, before: dict[int, Owners], states: dict[int, str]
) -> None:
    """Checks that owners and node states are the same as before the plan.

    Exceptions are shards that were left out, and nodes that the plan removed. An owner that had failed before may be
    active now. If the plan was a repair, it may also be gone.
    """
    left_out, after = dict(undo.left_out), simulation.owners()
    for shard, owners in before.items():
        if shard in left_out:
            check_left_out(simulation, left_out[shard], owners, states)
        else:
            assert active(owners) <= active(after[shard]) <= after[shard].keys() <= owners.keys()
            assert after[shard].keys() == owners.keys() or plan.kind == PlanKind.REPAIR
    removed = {node for node, state in simulation.node_states().items() if state == "removed"}
    assert simulation.node_states() == states | dict.fromkeys(removed, "removed")
    assert removed <= {*plan.subjects, *(node for node, state in states.items() if state == "removed")}


def check_left_out(simulation: PlanSimulation, why: str, owners: Owners, states: dict[int, str]) -> None:
    """Checks the reason. Without manual changes, only few are possible. ``owners``, ``states``: from before the
    plan."""
    event(re.sub(r"\d+", "N", why))
    if why.startswith("without node"):
        assert len(active(owners)) < simulation.snapshot.policy("metrics").replicas, why
    elif why.endswith("is down or accepts no new shards"):
        node = int(re.findall(r"node (\d+)", why)[0])
        assert simulation.node_states()[node] == "removed" or states[node] != "joined", why
    else:
        assert why.endswith(("has failed: repair or cancel it", "has failed: repair it first")), why
        assert any("failed" in each.values() for each in simulation.owners().values()), why


def active(owners: Owners) -> set[int]:
    return {node for node, status in owners.items() if status == "active"}


# --- Any plan

FAST_PHASES = [phase for phase in Phase if phase is not Phase.explain]  # explaining a failure takes minutes
few_examples = settings(max_examples=examples(50), deadline=None, report_multiple_bugs=False, phases=FAST_PHASES)
any_simulation = simulations(statuses=("active", "active", "active", "failed"))


@few_examples
@given(any_simulation, st.data())
def test_undo_restores_the_owners_or_says_why_not(simulation: PlanSimulation, data: st.DataObject) -> None:
    before, states = simulation.owners(), simulation.node_states()
    plan = draw_draft(data, simulation)
    plan_id = simulation.propose(plan)
    draw_end(data, simulation, plan_id)
    undo = plan_undo(simulation.snapshot, plan_id)
    event(f"{len(undo.moves)} moves reversed, {len(undo.left_out)} shards left out")
    undo_id = start_undo(simulation, undo, before)
    assert simulation.carry_out(undo_id) == PlanState.DONE
    assert simulation.snapshot.plan(plan_id).state == PlanState.UNDONE
    check_restored(simulation, plan, undo, before, states)


@pytest.mark.long
@few_examples
@given(any_simulation, st.data())
def test_aborted_undo_can_be_completed_by_another_one(simulation: PlanSimulation, data: st.DataObject) -> None:
    before, states = simulation.owners(), simulation.node_states()
    plan = draw_draft(data, simulation)
    plan_id = simulation.propose(plan)
    draw_end(data, simulation, plan_id)
    first_id = start_undo(simulation, plan_undo(simulation.snapshot, plan_id), before)
    draw_steps(data, simulation, first_id, copies_may_fail=True)
    if simulation.snapshot.plan(first_id).is_active:
        simulation.run(AbortPlan(plan_id=first_id))
        assert simulation.carry_out(first_id) == PlanState.ABORTED
    second = plan_undo(simulation.snapshot, plan_id)
    assert simulation.carry_out(start_undo(simulation, second, before)) == PlanState.DONE
    check_restored(simulation, plan, second, before, states)


@pytest.mark.long
@few_examples
@given(any_simulation, st.data())
def test_undo_of_an_undo_repeats_the_plan(simulation: PlanSimulation, data: st.DataObject) -> None:
    before = simulation.owners()
    plan_id = simulation.propose(draw_draft(data, simulation))
    draw_end(data, simulation, plan_id)
    after_plan, states = simulation.owners(), simulation.node_states()
    undo = plan_undo(simulation.snapshot, plan_id)
    undo_id = start_undo(simulation, undo, before)
    assert simulation.carry_out(undo_id) == PlanState.DONE
    redo = plan_undo(simulation.snapshot, undo_id)
    assert simulation.carry_out(start_undo(simulation, redo, after_plan)) == PlanState.DONE
    check_restored(simulation, undo, redo, after_plan, states)


@pytest.mark.long
@few_examples
@given(any_simulation, st.data())
def test_plan_that_has_not_ended_cannot_be_undone(simulation: PlanSimulation, data: st.DataObject) -> None:
    plan_id = simulation.propose(draw_draft(data, simulation))
    if data.draw(st.booleans(), label="start"):
        simulation.run(StartPlan(plan_id=plan_id))
        draw_steps(data, simulation, plan_id)
    owners = simulation.owners()
    if data.draw(st.booleans(), label="abort"):
        simulation.run(AbortPlan(plan_id=plan_id))
    state = simulation.snapshot.plan(plan_id).state
    event(str(state))
    if state == PlanState.ABORTED:  # the plan had not started
        assert plan_undo(simulation.snapshot, plan_id).moves == ()
        return
    with pytest.raises(PlanConflict) as refused:
        simulation.propose(plan_undo(simulation.snapshot, plan_id))
    assert (refused.value.value, refused.value.rule is not None) == (str(state), True)
    assert simulation.owners() == owners


@pytest.mark.long
@few_examples
@given(any_simulation, st.data())
def test_undo_after_manual_changes_keeps_all_shards_available(simulation: PlanSimulation, data: st.DataObject) -> None:
    """Operators change owners and nodes after the plan and during the undo.

    Each move of the undo is settled in the end, or has a reason why it waits. A shard whose owners are not restored was
    left out, or an operator has changed it.
    """
    before = simulation.owners()
    plan_id = simulation.propose(draw_draft(data, simulation))
    draw_end(data, simulation, plan_id)
    changed = draw_manual_changes(data, simulation)
    undo = plan_undo(simulation.snapshot, plan_id)
    undo_id = start_undo(simulation, undo, before)
    if data.draw(st.booleans(), label="change again"):
        changed |= draw_manual_changes(data, simulation)
    serving, wanted = simulation.serving(), simulation.snapshot.policy("metrics").replicas
    for shard, count in simulation.min_serving.items():
        # After a manual change, the policy alone decides how many owners the plan may remove.
        simulation.min_serving[shard] = min(count, serving[shard], *([wanted] if shard in changed else []))
    event(simulation.carry_out(undo_id))
    plan = simulation.snapshot.plan(undo_id)
    for move in simulation.snapshot.plan_moves(undo_id):
        assert (
            is_settled(simulation.snapshot, plan, move) or assess_move(simulation.snapshot, plan, move).blocked_reason
        )
    for shard in before.keys() - dict(undo.left_out).keys() - changed:
        assert active(before[shard]) <= active(simulation.owners()[shard]) <= before[shard].keys()


# --- Single cases

MOVED, REMOVED, ADDED = Move(1, 1, 2), Move(1, 1, 0), Move(1, 0, 2)


@pytest.mark.parametrize(
    ("owners", "moves", "reversed_moves", "why"),
    [
        ({2: "active", 3: "active"}, [MOVED], [(2, 1)], ""),
        ({2: "active", 3: "failed"}, [MOVED], [], "the copy on node 3 has failed: repair it first"),
        ({2: "active", 4: "active"}, [MOVED], [(2, 1)], ""),
        ({2: "failed", 3: "active"}, [MOVED], [], "node 2, which the plan added, does not serve any more"),
        ({3: "active"}, [MOVED], [], "moved again since: neither node 1 nor node 2 is an owner"),
        # Both owners exist: the plan was aborted after the copy, or an operator has copied the shard back.
        ({1: "active", 2: "active", 3: "active"}, [MOVED], [(2, 0)], ""),
        ({1: "active", 2: "active"}, [MOVED], [(2, 0)], ""),
        ({1: "leaving", 2: "active", 3: "active"}, [MOVED], [], "the previous owner, node 1, is leaving"),
        ({1: "copying", 2: "active", 3: "active"}, [MOVED], [], "the previous owner, node 1, is copying"),
        ({1: "active", 3: "active"}, [MOVED], [], ""),
        ({3: "active", 5: "active"}, [REMOVED], [(0, 1)], ""),
        ({3: "leaving"}, [REMOVED], [(0, 1)], ""),
        ({4: "active"}, [REMOVED], [], "no live node has a complete copy"),
        ({2: "active", 3: "active"}, [ADDED], [(2, 0)], ""),
        ({2: "active", 4: "active"}, [ADDED], [], "without node 2, no live node would have a complete copy"),
        ({2: "active"}, [ADDED], [], "without node 2, there would be fewer owners than the policy wants"),
        ({2: "active", 3: "failed"}, [ADDED], [], "without node 2, there would be fewer owners than the policy wants"),
        (
            {2: "active", 3: "failed", 5: "active"},
            [ADDED],
            [],
            "without node 2, there would be fewer active owners than the policy wants",
        ),
        ({2: "copying", 3: "active"}, [ADDED], [], "node 2, which the plan added, does not serve any more"),
        ({1: "active", 2: "failed"}, [MOVED], [], ""),  # an operator has started another copy after the plan
        ({2: "failed", 3: "active"}, [ADDED], [], "the copy on node 2 has failed: repair or cancel it"),
        # Changes that only add and only remove an owner become one move.
        ({2: "active", 3: "active"}, [REMOVED, ADDED], [(2, 1)], ""),
        ({2: "active", 3: "active"}, [ADDED, Move(1, 1, 0), Move(1, 5, 0)], [(2, 5), (0, 1)], ""),
        # A status of a newer version.
        ({3: "active", 5: "odd", 2: "active"}, [MOVED], [],
         "an owner has status 'odd', which only a newer version knows"),
    ],
)  # fmt: skip
def test_undo_of_a_single_shard(
    owners: Owners, moves: list[Move], reversed_moves: list[tuple[int, int]], why: str
) -> None:
    """``owners``: those of shard 1 after the plan. Its policy wants 1 copy, or 2 if one has failed. Node 4 is down."""
    wanted = 2 if "failed" in owners.values() else 1
    cluster = SmallCluster([owners], " " * 5, (NodeState.JOINED,) * 5, frozenset({4}), wanted)
    plan = MovePlan(id=1, kind=PlanKind.REBALANCE, state=PlanState.ABORTED, moves=len(moves), pages=1)
    records = (keys.plan(1), encode_record(plan)), (keys.plan_moves(1, 0), encode_moves(moves))
    draft = plan_undo(cluster.to_snapshot(*records), 1)
    assert [(move.from_node, move.to_node) for move in draft.moves] == reversed_moves
    assert [left_out.why for left_out in draft.left_out] == ([why] if why else [])


def drained_node() -> tuple[PlanSimulation, int]:
    """Returns a cluster whose plan has drained node 1 and moved its shard to node 3, and the id of the plan."""
    simulation = PlanSimulation(3, 2, [{1: "active", 2: "active"}])
    plan_id = simulation.propose(plan_decommission(simulation.snapshot, [1]))
    simulation.run(StartPlan(plan_id=plan_id))
    assert simulation.carry_out(plan_id) == PlanState.DONE
    assert (simulation.owners()[1].keys(), simulation.node_states()[1]) == ({2, 3}, "draining")
    return simulation, plan_id


def test_undo_of_a_decommission_undrains_the_node() -> None:
    simulation, plan_id = drained_node()
    undo_id = simulation.propose(plan_undo(simulation.snapshot, plan_id))
    assert simulation.node_states()[1] == "draining"
    simulation.run(StartPlan(plan_id=undo_id))
    assert simulation.node_states()[1] == "joined"
    assert simulation.carry_out(undo_id) == PlanState.DONE
    assert simulation.owners() == {1: {1: "active", 2: "active"}}
    redo_id = simulation.propose(plan_undo(simulation.snapshot, undo_id))
    simulation.run(StartPlan(plan_id=redo_id))
    assert simulation.node_states()[1] == "draining"
    simulation.run(AbortPlan(plan_id=redo_id))
    assert simulation.node_states()[1] == "joined"


def test_undo_keeps_node_states_that_were_changed_since() -> None:
    simulation = PlanSimulation(3, 2, [{1: "active", 2: "active"}])
    simulation.run(DrainNode(node_id=1))
    done = simulation.propose(plan_decommission(simulation.snapshot, [1]))
    simulation.run(StartPlan(plan_id=done))
    assert simulation.carry_out(done) == PlanState.DONE
    simulation.run(UndrainNode(node_id=1))
    simulation.run(StartPlan(plan_id=simulation.propose(plan_undo(simulation.snapshot, done))))
    assert simulation.node_states()[1] == "joined", "it was draining before the plan"
    for was_started in (True, False):
        aborted = simulation.propose(PlanDraft(PlanKind.DECOMMISSION, (), subjects=(3,)))
        if was_started:
            simulation.run(StartPlan(plan_id=aborted))
        simulation.run(AbortPlan(plan_id=aborted))
        simulation.carry_out(aborted)
        simulation.run(DrainNode(node_id=3))
        simulation.run(StartPlan(plan_id=simulation.propose(plan_undo(simulation.snapshot, aborted))))
        assert simulation.node_states()[3] == "draining", "the aborted plan has already restored the state"
        simulation.run(UndrainNode(node_id=3))


def test_undo_is_refused_while_another_plan_drains_the_node() -> None:
    simulation, plan_id = drained_node()
    undo_id = simulation.propose(plan_undo(simulation.snapshot, plan_id))
    other_id = simulation.propose(plan_decommission(simulation.snapshot, [1]))
    simulation.run(StartPlan(plan_id=other_id))
    with pytest.raises(PlanConflict, match=f"plan {other_id} .* drains node 1") as refused:
        simulation.run(StartPlan(plan_id=undo_id))
    assert (refused.value.value, refused.value.remedy is not None) == (other_id, True)
    assert simulation.carry_out(other_id) == PlanState.DONE
    simulation.run(StartPlan(plan_id=undo_id))
    assert simulation.node_states()[1] == "joined"
