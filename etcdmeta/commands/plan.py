"""Commands for plans: stored sets of shard moves, such as those that drain a node or rebalance the cluster.

`etcdmeta.placement` works out the moves. `CreatePlan` and `AddPlanMoves` store them. `StartPlan` starts the plan. Then
the service ``plans`` (`etcdmeta.services.applier`) runs `AdvanceMove` for one move after the other, and `FinishPlan` at
the end. `etcdmeta.model.plans` has the table of a plan's states, `etcdmeta.model.moves` the steps of a move.

While the cluster is held after a restore, `StartPlan`, `AdvanceMove` and `FinishPlan` raise `ClusterHeld`.
`StartPlan` and `AbortPlan` change the states of nodes, so they also have the compares and writes of `AdjustReplicas`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Final

from pydantic import Field

from etcdmeta.commands.auto_replicas import follow_node_states
from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    check_reason,
    require_readable_groups,
    require_readable_range,
    unchanged,
)
from etcdmeta.commands.hold import require_not_held
from etcdmeta.commands.node import delete_node_reports, finish_node_removal, record_failed_copies, set_node_state
from etcdmeta.commands.node_selector_notices import describe_plan_selectors
from etcdmeta.commands.shard import ShardEdit, begin_copy, change_status, remove_owner
from etcdmeta.commands.tiering_notices import describe_return_of_moves, describe_undo_of_tiering
from etcdmeta.errors import InvalidInput, MoveBlocked, NodeUnavailable, PlanConflict
from etcdmeta.model.disks import DiskLevel, level_of
from etcdmeta.model.entities import Node
from etcdmeta.model.moves import (
    SETTLED_MOVE_STATES,
    CopyLoad,
    MoveStep,
    assess_move,
    available_sources,
    choose_source,
    is_settled,
    move_state,
    node_states_after_undo,
    node_states_while_active,
)
from etcdmeta.model.plans import (
    ENDED_PLAN_STATES,
    MAX_PAGES_PER_STEP,
    MOVES_PER_PAGE,
    Move,
    MovePlan,
    PlanKind,
    PlanLimits,
    PlanState,
    check_plan_transition,
    name_kind,
)
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState, OwnerStatus
from etcdmeta.model.ungated import find_ungated_copies
from etcdmeta.records import keys
from etcdmeta.records.codec import decode_moves, encode_moves, encode_record

# --- Store a plan. Its moves are split into pages, because one transaction has a limited size (I5, schemas/README.md).

MAX_MOVES: Final = 200_000
"""In one plan. That is 400 pages, or about 4 MB, which every cache holds in memory."""


MAX_ENDED_PLANS: Final = 50
"""Plans that have ended and are kept for display. `CreatePlan` deletes older ones."""

MAX_PLANS_DELETED_AT_ONCE: Final = 10


class CreatePlan(Command):
    """Stores a plan with its moves, or with the first pages of them.

    - ``moves``: a serialized message ``etcdmeta.v1.Moves``. It holds either all moves, or whole pages of 500 moves, at
      most 20. If it holds all ``total`` moves, the plan is proposed at once. Otherwise it is drafting until
      `AddPlanMoves` has written the rest.
    - ``per_target``, ``per_source``, ``at_once``: how many copies may run at the same time, see `PlanLimits`.
    - ``subjects``: the nodes that are drained or replaced; ``remove_subjects``: they are removed at the end.
    - ``replacement``: the node that replaces the subject, or 0.
    - ``before``, ``after``: owners per node. The keys are node ids in decimal.
    - ``undoes``: the plan that this one undoes, or 0.

    Compares: ``create(plan/I)=0``; ``mod(plan/…)`` of old plans that are deleted.
    Writes: ``plan/I``, ``plan/I/moves/…``; deletes the oldest ended plans if there are more than 50, those of the
    kind ``tiering`` first.
    Result: ``plan_id``, ``state``, ``pages`` (the number written).
    Errors: `InvalidInput`, `NodeNotFound` (a subject or the replacement), `PlanNotFound` and `PlanConflict` (the plan
    to undo).
    """

    NAME: ClassVar[str] = "create plan"

    kind: PlanKind
    moves: bytes = b""
    total: int
    reason: str = ""
    author: str = ""
    per_target: int = PlanLimits().per_target
    per_source: int = PlanLimits().per_source
    at_once: int = PlanLimits().at_once
    subjects: tuple[int, ...] = ()
    replacement: int = 0
    remove_subjects: bool = False
    before: Mapping[str, int] = Field(default_factory=dict)
    after: Mapping[str, int] = Field(default_factory=dict)
    undoes: int = 0

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_reason(self.reason)
        check_reason(self.author)
        if not 0 <= self.total <= MAX_MOVES:
            raise InvalidInput(
                f"invalid number of moves: {self.total}",
                value=self.total,
                rule=f"a plan has at most {MAX_MOVES} moves",
                remedy="plan fewer shards, or fewer nodes, at a time",
            )
        if min(self.per_target, self.per_source, self.at_once) < 1:
            raise InvalidInput(
                "the limits would not allow any copy",
                value=(self.per_target, self.per_source, self.at_once),
                rule="each limit is at least 1",
            )
        if (highest := max(self.per_target, self.per_source, self.at_once)) >= 2**32:
            raise InvalidInput(f"a limit of {highest} copies is too high", value=highest, rule="each is below 2^32")
        snapshot = context.snapshot
        moves = parse_moves(self.moves)
        is_complete = _check_pages(moves, 0, self.total)
        for node_id in (*self.subjects, *((self.replacement,) if self.replacement else ())):
            snapshot.node(node_id)  # raises NodeNotFound
        if self.undoes:
            check_plan_transition(snapshot.plan(self.undoes), PlanState.UNDONE)
        plan_id = context.ids.take(plan=1)["plan"][0]
        plan = MovePlan(
            id=plan_id,
            kind=self.kind,
            state=PlanState.DRAFTING,
            reason=self.reason,
            author=self.author,
            created_at=context.now,
            changed_at=context.now,
            moves=self.total,
            pages=_count_pages(self.total),
            limits=PlanLimits(per_target=self.per_target, per_source=self.per_source, at_once=self.at_once),
            subjects=self.subjects,
            replacement=self.replacement,
            remove_subjects=self.remove_subjects,
            before=_parse_owner_counts(self.before),
            after=_parse_owner_counts(self.after),
            undoes=self.undoes,
            relieved=_measure_full_nodes(snapshot) if self.kind == PlanKind.REBALANCE else {},
        )
        if is_complete:
            plan = _propose(plan, moves, context.now)
        builder = TransactionBuilder().create(plan).involve_nodes([*plan.subjects, plan.replacement])
        _put_pages(builder, plan_id, 0, moves)
        _delete_oldest_ended(builder, snapshot, self.undoes)
        transaction = builder.build(
            f"plan {plan_id}: {name_kind(self.kind)}, {_format_move_count(self.total)}",
            {"plan_id": plan_id, "state": str(plan.state), "pages": _count_pages(len(moves))},
        )
        return replace(transaction, lasting=_is_kept_in_ledger(plan))


class AddPlanMoves(Command):
    """Writes the next pages of a plan that is drafting. With the last page, the plan is proposed.

    ``page``: the number of the first page, counted from 0. ``moves``: as in `CreatePlan`. If the same pages already
    exist, nothing changes.

    Compares: ``mod(plan/I)``, ``create(plan/I/moves/…)=0``.
    Writes: ``plan/I/moves/…``; with the last page ``plan/I``.
    Result: ``plan_id``, ``state``, ``pages`` (the number written so far).
    Errors: `PlanNotFound`, `InvalidInput`, `PlanConflict` (other moves exist there, or the plan is not drafting any
    more).
    """

    NAME: ClassVar[str] = "add plan moves"

    plan_id: int
    page: int
    moves: bytes

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        plan = snapshot.plan(self.plan_id)
        moves = parse_moves(self.moves)
        begin = self.page * MOVES_PER_PAGE
        is_complete = _check_pages(moves, begin, plan.moves)
        stored = snapshot.plan_moves(plan.id)
        written, end = _count_pages(len(stored)), self.page + _count_pages(len(moves))
        if end <= written and stored[begin : end * MOVES_PER_PAGE] == moves:
            return unchanged(
                f"pages {self.page} to {end - 1} of plan {plan.id} already exist",
                {"plan_id": plan.id, "state": str(plan.state), "pages": written},
            )
        if plan.state != PlanState.DRAFTING or self.page != written:
            raise PlanConflict(
                f"cannot write page {self.page} of plan {plan.id}: the plan is {plan.state} and has {written} pages",
                value=self.page,
                rule="pages are written once and in order, while the plan is drafting",
                remedy="make a new plan",
            )
        builder = TransactionBuilder().require_mod_revision(keys.plan(plan.id), plan.mod_revision)
        _put_pages(builder, plan.id, self.page, moves)
        for number in range(self.page, end):
            builder.require_absent(keys.plan_moves(plan.id, number))
        if is_complete:
            plan = _propose(plan, (*stored, *moves), context.now)
            builder.put(keys.plan(plan.id), encode_record(plan))
        return builder.build(
            f"plan {plan.id}: wrote {min(end * MOVES_PER_PAGE, plan.moves)} of {_format_move_count(plan.moves)}",
            {"plan_id": plan.id, "state": str(plan.state), "pages": end},
        )


def parse_moves(value: bytes) -> tuple[Move, ...]:
    """Parses a serialized message ``Moves``. Raises `InvalidInput`, also if a move would not change any owner."""
    try:
        moves = decode_moves(value)
    except ValueError:
        raise InvalidInput("invalid moves", rule="moves are a serialized message etcdmeta.v1.Moves") from None
    for move in moves:
        if not move.shard_id or move.from_node == move.to_node:
            raise InvalidInput(
                f"invalid move of shard {move.shard_id} from node {move.from_node} to node {move.to_node}",
                value=tuple(move),
                rule="a move removes an owner, adds one, or both on different nodes",
            )
    return moves


def check_no_overlapping_moves(moves: Iterable[Move]) -> None:
    """Raises `InvalidInput` if two moves concern the same node and shard.

    The progress of a move is worked out from the owners of its shard. That only works if no other move changes them.
    """
    seen: set[tuple[int, int]] = set()
    for move in moves:
        for node_id in (move.from_node, move.to_node):
            if node_id and (move.shard_id, node_id) in seen:
                raise InvalidInput(
                    f"two moves of the plan concern node {node_id} as owner of shard {move.shard_id}",
                    value=(move.shard_id, node_id),
                    rule="a plan changes each owner of a shard at most once",
                )
            seen.add((move.shard_id, node_id))


def _propose(plan: MovePlan, moves: Sequence[Move], now: int) -> MovePlan:
    check_plan_transition(plan, PlanState.PROPOSED)
    check_no_overlapping_moves(moves)
    return plan.model_copy(update={"state": PlanState.PROPOSED, "changed_at": now})


def _check_pages(moves: Sequence[Move], begin: int, total: int) -> bool:
    """Checks moves that are written from number ``begin`` on, and returns whether they are the last ones.

    Raises `InvalidInput` if they are not whole pages, or too many.
    """
    left = total - begin - len(moves)
    most = MAX_PAGES_PER_STEP * MOVES_PER_PAGE
    if begin < 0 or left < 0 or len(moves) > most or (left and (len(moves) % MOVES_PER_PAGE or not moves)):
        raise InvalidInput(
            f"cannot write {len(moves)} moves from number {begin} on, of {total} in all",
            value=len(moves),
            rule=f"moves are written in whole pages of {MOVES_PER_PAGE}, except the last page, and at most "
            f"{MAX_PAGES_PER_STEP} pages at once",
        )
    return left == 0


def _measure_full_nodes(snapshot: Snapshot) -> dict[int, int]:
    """Returns the size of the database on each node above the high watermark, by node id.

    Only the preferences of later plans depend on it, so the transaction does not compare it (I3).
    """
    return {
        node.id: disk.bytes_counted_as_shards
        for node in snapshot.nodes()
        if (disk := snapshot.disk_usage(node.id)) and level_of(disk) is DiskLevel.ABOVE_HIGH
    }


def _count_pages(moves: int) -> int:
    return -(-moves // MOVES_PER_PAGE)


def _put_pages(builder: TransactionBuilder, plan_id: int, first_page: int, moves: Sequence[Move]) -> None:
    for number, begin in enumerate(range(0, len(moves), MOVES_PER_PAGE), first_page):
        builder.put(keys.plan_moves(plan_id, number), encode_moves(moves[begin : begin + MOVES_PER_PAGE]))


def _delete_oldest_ended(builder: TransactionBuilder, snapshot: Snapshot, undoes: int) -> None:
    """Deletes the oldest ended plans beyond the limit, except those that another plan is about to undo.

    ``undoes``: the plan that the new one undoes, or 0.
    """
    plans = snapshot.plans()
    undone = {undoes, *(plan.undoes for plan in plans if not plan.has_ended)}
    ended = [plan for plan in plans if plan.has_ended and plan.id not in undone]
    # The moves by age make a plan every hour or so, and must not push out a drain that an operator may want to undo.
    ended.sort(key=lambda plan: plan.kind != PlanKind.TIERING)
    for plan in ended[: max(0, len(ended) - MAX_ENDED_PLANS)][:MAX_PLANS_DELETED_AT_ONCE]:
        builder.require_mod_revision(keys.plan(plan.id), plan.mod_revision)
        builder.delete(keys.plan(plan.id)).delete_range(*keys.plan_moves_range(plan.id))


def _is_kept_in_ledger(plan: MovePlan) -> bool:
    """Whether the ledger keeps the plan's entries for years. Hourly moves by age would push all others out."""
    return plan.kind != PlanKind.TIERING


def _parse_owner_counts(counts: Mapping[str, int]) -> dict[int, int]:
    if any(not node.isascii() or not node.isdigit() or not 0 <= count < 2**32 for node, count in counts.items()):
        raise InvalidInput("invalid numbers of owners", rule="a mapping from node ids in decimal to numbers of owners")
    return {int(node): count for node, count in counts.items()}


def _format_move_count(moves: int) -> str:
    return "1 move" if moves == 1 else f"{moves} moves"


# --- Start, pause, abort and finish a plan

MAX_MOVES_LISTED: Final = 5


class StartPlan(Command):
    """Starts a proposed plan, or continues a paused one.

    The subjects get no new shards from now on: their state becomes draining, or removing if the plan removes them at
    the end. The plan records their previous states, so that an abort can restore them. A plan that undoes another one
    restores the node states from before that plan instead, unless they were changed since.

    The command is refused if another active plan conflicts with this one:

    - It still has a move that concerns the same node and shard. Moves away from a subject of this plan do not count,
      because these shards must leave the node in any case.
    - This plan undoes another one, and would put shards back on a node that the active plan drains.

    Compares: ``mod(plan/I)``, that no plan changed, and ``mod(node/N)`` of each subject.
    Writes: ``plan/I``, ``node/N`` of each subject.
    Result: ``plan_id``, ``state``. Notices warn of copies that can lose points (`find_ungated_copies`), and of those
    that a node selector leaves misplaced or in one zone. One says if the service ``tiering`` will reverse an undo.
    Errors: `PlanNotFound`, `PlanConflict`, `NodeUnavailable` (the replacement accepts no shards), `RecordUnreadable`.
    """

    NAME: ClassVar[str] = "start plan"

    plan_id: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        plan = snapshot.plan(self.plan_id)
        require_not_held(snapshot, f"run plan {plan.id}")
        if plan.state == PlanState.RUNNING:
            return unchanged(f"plan {plan.id} is already running", _result(plan))
        check_plan_transition(plan, PlanState.RUNNING)
        what = f"cannot check whether another plan conflicts with plan {plan.id}"
        require_readable_range(snapshot, *keys.PLANS_RANGE, what)
        moves = snapshot.plan_moves(plan.id)
        check_no_overlapping_moves(moves)
        if plan.undoes:
            undone = snapshot.plan(plan.undoes)
            check_plan_transition(undone, PlanState.UNDONE)
            states = node_states_after_undo(snapshot, undone)
        else:
            states = node_states_while_active(snapshot, plan)
        _check_conflicts(snapshot, plan, moves, states.keys())
        # A paused plan continues, as a running one would: its moves get other targets.
        if plan.replacement and not plan.is_active and not snapshot.node(plan.replacement).takes_shards:
            node = snapshot.node(plan.replacement)
            raise NodeUnavailable(
                f"node {node.id} cannot be the replacement: it is {node.state}",
                value=str(node.state),
                rule="only a joined node accepts shards",
                remedy="make a new plan with another node",
            )
        builder = TransactionBuilder().require_unchanged_range(*keys.PLANS_RANGE, snapshot.revision)
        prior = dict(plan.prior_states)
        for node, state in _unremoved_nodes(snapshot, states):
            prior.setdefault(node.id, str(node.state))
            if node.state in {state, NodeState.REMOVING} and not plan.undoes:
                builder.require_mod_revision(keys.node(node.id), node.mod_revision)
            else:
                set_node_state(builder, node, state)
        new_states = {node.id: state for node, state in _unremoved_nodes(snapshot, states)}
        of_replicas = follow_node_states(builder, snapshot, new_states)
        transaction = _change_state(builder, plan, PlanState.RUNNING, context.now, prior_states=prior)
        ungated = find_ungated_copies(snapshot, moves, context.now)
        of_selectors = describe_plan_selectors(snapshot, moves, plan.subjects, context.now)
        of_undo = describe_undo_of_tiering(snapshot, plan.undoes, context.now)
        notices = (*of_replicas, *ungated.warnings, *of_selectors, *of_undo)
        return replace(transaction, notices=notices, lasting=_is_kept_in_ledger(plan))


class PausePlan(Command):
    """Pauses a running plan. Copies in progress continue, but no further step begins.

    Compares: ``mod(plan/I)``.
    Writes: ``plan/I``.
    Result: ``plan_id``, ``state``.
    Errors: `PlanNotFound`, `PlanConflict`, `InvalidInput`.
    """

    NAME: ClassVar[str] = "pause plan"

    plan_id: int
    reason: str = ""

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_reason(self.reason)
        plan = context.snapshot.plan(self.plan_id)
        if plan.state == PlanState.PAUSED:
            return unchanged(f"plan {plan.id} is already paused", _result(plan))
        check_plan_transition(plan, PlanState.PAUSED)
        return _change_state(TransactionBuilder(), plan, PlanState.PAUSED, context.now, note=self.reason)


class AbortPlan(Command):
    """Ends a plan early.

    A plan that has not started is aborted at once. A started plan is first aborting: copies in progress are cancelled,
    and moves that are nearly complete are completed. `FinishPlan` then ends it. The subjects get back the states that
    they had before the plan, unless these were changed since. A plan that is done cannot be aborted.

    Compares: ``mod(plan/I)``, ``mod(node/N)`` of each subject whose state is restored.
    Writes: ``plan/I``, ``node/N``.
    Result: ``plan_id``, ``state``. A notice says if the service ``tiering`` will plan the same moves again.
    Errors: `PlanNotFound`, `PlanConflict`, `InvalidInput`.
    """

    NAME: ClassVar[str] = "abort plan"

    plan_id: int
    reason: str = ""

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_reason(self.reason)
        snapshot = context.snapshot
        plan = snapshot.plan(self.plan_id)
        if plan.state in {PlanState.ABORTING, PlanState.ABORTED}:
            return unchanged(f"plan {plan.id} is already {plan.state}", _result(plan))
        after = PlanState.ABORTING if plan.is_active else PlanState.ABORTED
        check_plan_transition(plan, after)
        builder, restored = TransactionBuilder(), {}
        for node, state in _unremoved_nodes(snapshot, node_states_while_active(snapshot, plan)):
            before = plan.prior_states.get(node.id)
            if before is not None and node.state == state != before:
                set_node_state(builder, node, before)
                restored[node.id] = before
        of_replicas = follow_node_states(builder, snapshot, restored)
        transaction = _change_state(builder, plan, after, context.now, note=self.reason)
        notices = describe_return_of_moves(snapshot, plan, context.now)
        return replace(transaction, notices=(*of_replicas, *notices), lasting=_is_kept_in_ledger(plan))


_MAX_SUBJECTS_WITH_REPORTS = 16
"""If a plan removes more nodes, their reports stay, because the transaction has no room to delete them (I5)."""


class FinishPlan(Command):
    """Ends a plan that has nothing left to do.

    In a running plan, each move must be done or void. In a plan that is aborting, no move may be in progress.

    In the same transaction, the subjects are removed if the plan says so (see `FinishNodeRemoval`). If this plan undoes
    another one, that plan becomes undone. The transaction does not compare the owners of the moved shards, because a
    settled move stays settled, unless somebody changes an owner by hand.

    Compares: ``mod(plan/I)`` of both plans, ``mod(node/N)`` of removed nodes.
    Writes: ``plan/I`` of both plans; what `FinishNodeRemoval` writes.
    Result: ``plan_id``, ``state``.
    Errors: `PlanNotFound`; `PlanConflict` (moves are left, or the plan is not running); those of `FinishNodeRemoval`,
    such as `NodeOwnsShards` if a subject owns shards that the plan could not move.
    """

    NAME: ClassVar[str] = "finish plan"

    plan_id: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        plan = snapshot.plan(self.plan_id)
        if plan.has_ended:
            return unchanged(f"plan {plan.id} is already {plan.state}", _result(plan))
        require_not_held(snapshot, f"finish plan {plan.id}")
        after = PlanState.ABORTED if plan.state == PlanState.ABORTING else PlanState.DONE
        check_plan_transition(plan, after)
        require_readable_groups(snapshot, f"cannot check whether plan {plan.id} is complete")
        left = [n for n, move in enumerate(snapshot.plan_moves(plan.id)) if not is_settled(snapshot, plan, move)]
        if left:
            raise PlanConflict(
                f"plan {plan.id} is not complete: {len(left)} of {_format_move_count(plan.moves)} left",
                value=tuple(left[:MAX_MOVES_LISTED]),
                rule="a plan ends when each of its moves is done or void",
                remedy=f"`etcdmeta plan show {plan.id}` shows what they wait for",
            )
        builder, removed = TransactionBuilder(), ""
        if after is PlanState.DONE:
            for node_id in plan.subjects if plan.will_remove_subjects else ():
                node = snapshot.node(node_id)
                if node.state != NodeState.REMOVED:
                    finish_node_removal(builder, snapshot, node)
                    if len(plan.subjects) <= _MAX_SUBJECTS_WITH_REPORTS:
                        delete_node_reports(builder, snapshot, node.id)
                    removed += f"; removed node {node.id} ({node.host})"
            _mark_undone(builder, snapshot, plan, context.now)
        note = "" if after is PlanState.DONE else plan.note
        transaction = _change_state(builder, plan, after, context.now, extra_summary=removed, note=note)
        return replace(transaction, lasting=_is_kept_in_ledger(plan))


class NotePlan(Command):
    """Stores why an active plan cannot continue, for people who look at the plan.

    Compares: ``mod(plan/I)``.
    Writes: ``plan/I``.
    Result: ``plan_id``, ``state``.
    Errors: `PlanNotFound`, `PlanConflict`, `InvalidInput`.
    """

    NAME: ClassVar[str] = "note plan"

    plan_id: int
    note: str

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_reason(self.note)
        plan = context.snapshot.plan(self.plan_id)
        if plan.note == self.note:
            return unchanged(f"plan {plan.id} already has this note", _result(plan))
        if not plan.is_active:
            raise PlanConflict(
                f"cannot add a note to plan {plan.id}: it is {plan.state}",
                value=str(plan.state),
                rule="only an active plan has a note about its problems",
            )
        builder = TransactionBuilder().update(keys.plan(plan.id), plan, note=self.note)
        builder.involve_nodes([*plan.subjects, plan.replacement])
        return builder.build(f"plan {plan.id}: {self.note}", _result(plan))


def _change_state(
    builder: TransactionBuilder, plan: MovePlan, state: PlanState, now: int, *, extra_summary: str = "", **update: Any
) -> PreparedTransaction:
    """Writes the plan with a new state and other changed fields, and builds the transaction."""
    changed = plan.model_copy(update={"note": "", **update, "state": state, "changed_at": now})
    builder.update(keys.plan(plan.id), changed).involve_nodes([*plan.subjects, plan.replacement])
    note = f": {changed.note}" if changed.note and state not in {PlanState.DONE, PlanState.RUNNING} else ""
    summary = f"plan {plan.id} ({name_kind(plan.kind)}) is {state}; it was {plan.state}{note}{extra_summary}"
    return builder.build(summary, _result(changed))


def _result(plan: MovePlan) -> Mapping[str, Any]:
    return {"plan_id": plan.id, "state": str(plan.state)}


def _unremoved_nodes(snapshot: Snapshot, states: Mapping[int, str]) -> Iterator[tuple[Node, NodeState | str]]:
    """Yields each node that still exists, with the state from ``states`` (by node id)."""
    for node_id, state in states.items():
        node = snapshot.find_node(node_id)
        if node is not None and node.state != NodeState.REMOVED:
            yield node, state


def _check_conflicts(snapshot: Snapshot, plan: MovePlan, moves: Iterable[Move], nodes_to_change: Iterable[int]) -> None:
    """Raises `PlanConflict` if another active plan conflicts with this one, see `StartPlan`.

    ``nodes_to_change``: ids of the nodes whose state this plan sets when it starts.
    """
    changed_owners = {
        (move.shard_id, node_id)
        for move in moves
        for node_id in (move.from_node, move.to_node)
        if node_id and node_id not in plan.subjects
    }
    for other in snapshot.plans():
        if other.id == plan.id or not other.is_active:
            continue
        drained = sorted(set(nodes_to_change) & set(other.subjects)) if plan.undoes else ()
        if drained:
            raise PlanConflict(
                f"plan {other.id} ({name_kind(other.kind)}) is {other.state} and drains node {drained[0]}",
                value=other.id,
                rule="undoing a plan puts shards back on its nodes, so no other active plan may drain them",
                remedy=f"wait until plan {other.id} ends, or abort it, and make a new plan",
            )
        for move in snapshot.plan_moves(other.id):
            is_shared = any((move.shard_id, node_id) in changed_owners for node_id in (move.from_node, move.to_node))
            if is_shared and move_state(snapshot, move) not in SETTLED_MOVE_STATES:
                raise PlanConflict(
                    f"plan {other.id} ({name_kind(other.kind)}) is {other.state} and moves shard {move.shard_id} "
                    f"from node {move.from_node} to node {move.to_node}",
                    value=other.id,
                    rule="no two active plans move the same owner of a shard",
                    remedy=f"wait until plan {other.id} ends, or abort it, and make a new plan",
                )


def _mark_undone(builder: TransactionBuilder, snapshot: Snapshot, plan: MovePlan, now: int) -> None:
    """Sets the plan that ``plan`` undoes to undone, unless it was deleted or undone in the meantime."""
    undone = snapshot.find_plan(plan.undoes) if plan.undoes else None
    if undone is None or undone.state not in ENDED_PLAN_STATES - {PlanState.UNDONE}:
        return
    builder.update(keys.plan(undone.id), undone, state=PlanState.UNDONE, undone_by=plan.id, changed_at=now)


# --- Carry out the moves of a plan


class AdvanceMove(Command):
    """Does the next step of one move. Each step changes the status of one owner.

    In a running plan, the steps are: begin the copy, set the old owner to leaving, remove the old owner. In a plan that
    is aborting, the step settles what has begun. `etcdmeta.model.moves` decides which step is next. If the move is
    settled, or its copy is still running, nothing changes. No step leaves a shard with fewer serving owners than before
    the move.

    - ``number``: the number of the move in the plan, counted from 0.
    - ``source``: the node to copy from. 0 lets the command choose.

    This command does not check how many copies run at once, or whether a copy that may not fit is the last resort. The
    service that applies plans does.

    Compares: ``mod(plan/I)``, ``mod(group)``; to begin a copy also ``mod(node/N)`` of both nodes and
    ``create(progress/…)=0``; to set an owner to leaving or to remove it also ``mod(rp/P/info)``.
    Writes: ``group``; writes or deletes ``progress/…``; ``node/N`` of a removed owner that kept failing.
    Result: ``plan_id``, ``number``, ``state`` (of the move, before the step), ``step``; if there was a step also
    ``shard_id``, ``node_id``, ``attempt``.
    Errors: `PlanNotFound`, `InvalidInput` (there is no such move), `PlanConflict` (the plan is not running),
    `MoveBlocked` (the message says why), and those of `BeginCopy`.
    """

    NAME: ClassVar[str] = "advance move"

    plan_id: int
    number: int
    source: int = 0

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        plan = snapshot.plan(self.plan_id)
        if plan.state not in {PlanState.RUNNING, PlanState.ABORTING}:
            raise PlanConflict(
                f"cannot carry out a move of plan {plan.id}: the plan is {plan.state}",
                value=str(plan.state),
                rule="moves are only carried out while a plan is running or aborting",
                remedy=None if plan.has_ended else f"`etcdmeta plan apply {plan.id}` starts it",
            )
        require_not_held(snapshot, f"carry out a move of plan {plan.id}")
        move = snapshot.find_move(plan.id, self.number)
        if move is None:
            raise InvalidInput(
                f"plan {plan.id} has no move {self.number}",
                value=self.number,
                rule=f"its moves are numbered from 0 to {plan.moves - 1}",
            )
        state, step, blocked_reason = assess_move(snapshot, plan, move, as_last_resort=True)
        result: dict[str, Any] = {"plan_id": plan.id, "number": self.number, "state": str(state)}
        if blocked_reason:
            raise MoveBlocked(
                f"move {self.number} of plan {plan.id} cannot continue: {blocked_reason}",
                value=self.number,
                rule="a copy needs a source that serves and a target that accepts shards; an owner is only removed if "
                "enough others serve",
                remedy=f"`etcdmeta shard explain {move.shard_id}` shows the details",
            )
        if step is None:
            what = "nothing is left to do" if state in SETTLED_MOVE_STATES else "nothing can be done now"
            return unchanged(f"move {self.number} of plan {plan.id} is {state}: {what}", {**result, "step": ""})
        edit = ShardEdit(context, move.shard_id)
        edit.builder.require_mod_revision(keys.plan(plan.id), plan.mod_revision)
        transaction = self._prepare_step(edit, plan, move, step)
        return PreparedTransaction(
            transaction.compares,
            transaction.writes,
            {**result, "step": str(step), **transaction.result},
            f"plan {plan.id}, move {self.number}: {transaction.summary}",
            notices=transaction.notices,
            other_node_ids=transaction.other_node_ids,
        )

    def _prepare_step(self, edit: ShardEdit, plan: MovePlan, move: Move, step: MoveStep) -> PreparedTransaction:
        match step:
            case MoveStep.BEGIN_COPY:
                return begin_copy(edit, self._choose_source(edit, move), move.to_node)
            case MoveStep.CANCEL_COPY:
                return remove_owner(edit, edit.owner(move.to_node))
            case MoveStep.REMOVE_INCOMPLETE | MoveStep.REMOVE_LEAVING:
                if edit.owner(move.from_node).keeps_failing_by_itself:
                    record_failed_copies(edit.builder, edit.context, move.from_node)
                # `assess_move` has checked on this snapshot that enough other owners serve.
                return remove_owner(edit, edit.owner(move.from_node))
            case MoveStep.BEGIN_LEAVING:
                edit.require_policy_unchanged()
                return change_status(edit, edit.owner(move.from_node), OwnerStatus.LEAVING, f"plan {plan.id}")
            case MoveStep.CANCEL_LEAVING:
                return change_status(edit, edit.owner(move.from_node), OwnerStatus.ACTIVE)

    def _choose_source(self, edit: ShardEdit, move: Move) -> int:
        snapshot = edit.context.snapshot
        if not self.source:
            source = choose_source(snapshot, move, CopyLoad.from_snapshot(snapshot))
            assert source is not None  # otherwise the move would be blocked
            return source
        if self.source not in available_sources(snapshot, move):
            raise MoveBlocked(
                f"shard {move.shard_id} cannot be copied from node {self.source} now",
                value=self.source,
                rule="the source is an owner that serves, on a node that is up",
                remedy="omit the source, so that the command chooses it",
            )
        return self.source
