"""Evaluates plans: how far they are, which moves are in trouble and why, and how they change the balance.

A plan moves shards between nodes, or adds and removes owners. It is described by a `MovePlanItem` with a `MoveItem` for
each move. All output is made from these: the JSON, the lists, and the screens (`etcdmeta.cli.display.plan_screen`).
`etcdmeta.report.plan_progress` only counts the moves.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from enum import StrEnum
from typing import Any

from etcdmeta.model.doubted_shards import list_pulling
from etcdmeta.model.entities import ZONE_LABEL, Shard
from etcdmeta.model.health import DAMAGED, Health
from etcdmeta.model.moves import (
    SETTLED_MOVE_STATES,
    CopyLoad,
    MoveAssessment,
    MoveState,
    assess_move,
    describe_lack_of_space,
    find_live_shard,
    limit_reason,
    move_state,
)
from etcdmeta.model.names import format_policy, pluralize
from etcdmeta.model.plans import ENDED_PLAN_STATES, Move, MovePlan, PlanKind, PlanLimits, PlanState, name_kind
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement.layout import LeftOutShard, PlanDraft
from etcdmeta.placement.obstacles import find_obstacles
from etcdmeta.quoting import quote_text
from etcdmeta.report.items import Id, Item, OptionalId, OptionalTime
from etcdmeta.report.listing import Column, Listing, SnapshotInfo
from etcdmeta.report.plan_balance import BalanceItem, describe_balance
from etcdmeta.report.plan_disks import PlanDiskItem, describe_disks
from etcdmeta.report.plan_progress import MOVE_STATE_ORDER
from etcdmeta.report.plan_transfer import PlanTransfer, format_time_left, measure_ended_plan, measure_transfer
from etcdmeta.report.text import format_rate, format_size, format_time_to_second


class MoveItem(Item, kind="MoveList", plural="moves"):
    """One move of a shard between two nodes.

    - ``planId``: null if the plan is not stored.
    - ``database``, ``policy``, ``groupId``: null if the shard was deleted.
    - ``fromNode``: null if the move only adds an owner; ``toNode``: null if it only removes one.
    - ``source``: the node to copy from; null: any node that serves the shard.
    - ``sizeBytes``: size of the shard when the plan was created; null if it was not known.
    - ``state``: waiting, copying, failed, copied, leaving, done, or void (there is nothing left to do).
    - ``agreement``: whether the move is as the plan wants it: done, moving, waiting (for the limits of the plan),
      blocked, drifted (somebody else changed the owners), gone (the shard was deleted), or left (the plan was aborted
      or undone before the move was completed).
    - ``why``: what the move waits for, or what is wrong with it; "" if there is nothing to say.
    - ``bytesDone``, ``bytesTotal``, ``bytesPerSecond``: progress of the running copy; null if it is not known.
    """

    plan_id: OptionalId
    number: int
    shard_id: Id
    database: str | None
    policy: str | None
    group_id: OptionalId
    from_node: OptionalId
    to_node: OptionalId
    source: OptionalId
    size_bytes: int | None
    state: str
    agreement: str
    why: str
    attempt: int
    bytes_done: int | None
    bytes_total: int | None
    bytes_per_second: int | None


class LimitsItem(Item):
    """Maximum number of copies at the same time: to one node, from one node, and in total."""

    per_target: int
    per_source: int
    at_once: int


class LeftOutItem(Item):
    """A shard that the planner could not move, and why."""

    shard_id: Id
    why: str


class MovePlanItem(Item, kind="MovePlanList", plural="plans"):
    """A plan to move shards between nodes.

    - ``id``: null if the plan is not stored.
    - ``state``: draft (not stored), drafting (being stored), proposed, running, paused, aborting, aborted, done,
      undone.
    - ``note``: why the plan is paused, or how it ended.
    - ``moves``: number of moves.
    - ``moveStates``: number of moves in each state. Null in a list if the plan has ended, because the owners may have
      changed for other reasons since then.
    - ``subjects``: the nodes that are drained or replaced.
    - ``leftOut``: shards that the planner could not move; null for a stored plan.
    - ``moveList``: all moves; null in a list.
    - ``obstacles``: what blocks a running plan, each with the way out. It continues by itself when they are gone.
    - ``bytesTotal``: what the plan copies. Null if that is unknown, and in a list if the plan has ended.
      ``isEstimate``: it includes shards whose size no node has reported.
    - ``bytesDone``: null unless the plan is active, and its bytes are known.
    - ``bytesPerSecond``, ``secondsLeft``: null if they are unknown, as while the plan is paused or waits.
    - ``disks``: each disk before and after the remaining moves. Null in a list, and after an abort or the end.
    """

    id: OptionalId
    kind: str
    state: str
    reason: str
    author: str
    created_at: OptionalTime
    changed_at: OptionalTime
    note: str
    moves: int
    move_states: Mapping[str, int] | None
    limits: LimitsItem
    subjects: list[Id]
    replacement: OptionalId
    remove_subjects: bool
    undoes: OptionalId
    undone_by: OptionalId
    balance: BalanceItem
    left_out: list[LeftOutItem] | None
    move_list: list[MoveItem] | None
    obstacles: tuple[str, ...] = ()
    bytes_total: int | None = None
    bytes_done: int | None = None
    bytes_per_second: int | None = None
    seconds_left: float | None = None
    is_estimate: bool = False
    disks: list[PlanDiskItem] | None = None

    @property
    def transfer(self) -> PlanTransfer:
        return PlanTransfer(
            self.bytes_total, self.bytes_done, self.bytes_per_second, self.seconds_left, self.is_estimate
        )


# --- Listings


def make_plan_listing(
    plans: Sequence[MovePlanItem], summary: Mapping[str, Any] | None = None, warnings: Sequence[str] = ()
) -> Listing[MovePlanItem]:
    """Return a listing of plans, for all formats. `plan show` draws its own screen instead of the table."""
    has_bytes = any(plan.bytes_total or plan.seconds_left for plan in plans)
    return Listing(
        MovePlanItem,
        plans,
        columns=(
            Column("PLAN", lambda plan: plan.id, right=True),
            Column("KIND", lambda plan: name_kind(plan.kind)),
            Column("STATE", lambda plan: "blocked" if plan.obstacles else plan.state),
            Column("MOVES", lambda plan: plan.moves, right=True),
            Column("DONE", _count_done, right=True),
            *(_TRANSFER_COLUMNS if has_bytes else ()),
            Column("CREATED", lambda plan: plan.created_at and format_time_to_second(plan.created_at), drop_priority=3),
            Column("AUTHOR", lambda plan: plan.author or "-", drop_priority=2 if has_bytes else 0),
            Column("REASON", lambda plan: plan.reason or "-"),
            Column("CHANGED", lambda plan: plan.changed_at and format_time_to_second(plan.changed_at), wide=True),
            Column("NODES", lambda plan: ",".join(f"n{node_id}" for node_id in plan.subjects) or "-", wide=True),
            Column("LIMITS", lambda plan: format_limits(plan.limits), wide=True),
            Column("NOTE", lambda plan: plan.note or "-", wide=True),
        ),
        name=lambda plan: str(plan.id or "-"),
        csv_cells={
            "balance": _format_balance,
            "disks": lambda _: "",
            "moveList": lambda _: "",
            "leftOut": lambda plan: ",".join(str(left.shard_id) for left in plan.left_out or ()),
        },
        summary=summary or {},
        warnings=warnings,
    )


def make_move_listing(moves: Sequence[MoveItem], summary: Mapping[str, Any] | None = None) -> Listing[MoveItem]:
    """Return a listing of moves for all formats except tables, which `etcdmeta.cli.display.plan_screen` draws."""
    return Listing(MoveItem, moves, name=lambda move: str(move.number), summary=summary or {})


def format_policy_of(move: MoveItem) -> str | None:
    """Return ``DB.POLICY``, or None if the shard was deleted."""
    return None if move.database is None or move.policy is None else format_policy(move.database, move.policy)


def format_limits(limits: LimitsItem) -> str:
    """``16 copies at once, 2 to a node, 2 from a node``."""
    copies = pluralize(limits.at_once, "copy", "copies")
    return f"{copies} at once, {limits.per_target} to a node, {limits.per_source} from a node"


def _count_done(plan: MovePlanItem) -> int | None:
    return None if plan.move_states is None else plan.move_states.get(MoveState.DONE, 0)


def _format_total(plan: MovePlanItem) -> str | None:
    return ("~" if plan.is_estimate else "") + format_size(plan.bytes_total) or None


_TRANSFER_COLUMNS: tuple[Column[MovePlanItem], ...] = (
    Column("SIZE", _format_total, right=True),
    Column("COPIED", lambda plan: format_size(plan.bytes_done) or None, right=True),
    Column("RATE", lambda plan: format_rate(plan.bytes_per_second) or None, right=True, drop_priority=1),
    Column("ETA", lambda plan: None if plan.seconds_left is None else format_time_left(plan.seconds_left), right=True),
)


def _format_balance(plan: MovePlanItem) -> str:
    """``0-10,4-5``: the smallest and the largest number of owners on a node, before and after the plan."""
    balance = plan.balance
    return f"{balance.least_before}-{balance.most_before},{balance.least_after}-{balance.most_after}"


# --- Moves


class MoveCondition(StrEnum):
    """Whether a move is as its plan wants it: `MoveItem.agreement`. The members are in order of urgency.

    - ``done``: completed.
    - ``moving``: begun, for example copying.
    - ``waiting``: it can begin as soon as the limits of the plan allow it.
    - ``blocked``: it cannot continue, for example because a node is down or the copy failed.
    - ``drifted``: somebody else changed the owners, so the move will not be completed.
    - ``gone``: its shard was deleted.
    - ``left``: the plan was aborted or undone, and the move was not completed; or the plan gave the move up.
    """

    BLOCKED = "blocked"
    DRIFTED = "drifted"
    MOVING = "moving"
    WAITING = "waiting"
    LEFT = "left"
    GONE = "gone"
    DONE = "done"


FINISHED_CONDITIONS = frozenset({MoveCondition.DONE, MoveCondition.GONE, MoveCondition.LEFT})
"""Moves in these conditions need no further work."""


def evaluate_moves(
    snapshot: Snapshot, plan: MovePlan, moves: Iterable[tuple[int, Move]], *, limits: bool = True
) -> Iterator[MoveItem]:
    """Evaluate moves, given with their numbers.

    With ``limits``, also find out which limit of the plan a waiting move waits for. This takes a third longer.
    """
    load = CopyLoad.from_snapshot(snapshot) if limits else None
    running_plan = _as_if_running(plan)
    for number, move in moves:
        group, shard = find_live_shard(snapshot, move.shard_id) or (None, None)
        assessment = assess_move(snapshot, running_plan, move)
        condition, why = _evaluate_move(snapshot, plan, move, shard, assessment)
        if condition is MoveCondition.WAITING and load is not None:
            why = limit_reason(snapshot, running_plan, move, load)
        target = shard.owner(move.to_node) if shard is not None and move.to_node else None
        copying = assessment.state is MoveState.COPYING
        progress = snapshot.progress(move.shard_id, move.to_node) if copying else None
        database = None if group is None else snapshot.database_by_id(group.database_id)
        yield MoveItem.of(
            move,
            plan_id=plan.id,
            number=number,
            database=None if database is None else database.name,
            policy=None if database is None or group is None else database.policy_by_id(group.policy_id).name,
            group_id=None if group is None else group.id,
            size_bytes=move.size,
            state=assessment.state,
            agreement=condition,
            why=why,
            attempt=0 if target is None else target.attempt,
            bytes_done=None if progress is None else progress.bytes_done,
            bytes_total=None if progress is None else progress.bytes_total,
            bytes_per_second=None if progress is None else progress.bytes_per_second,
        )


def _as_if_running(plan: MovePlan) -> MovePlan:
    """Treat proposed and paused plans as running ones, to find out which moves would be blocked."""
    if plan.state in {PlanState.DRAFTING, PlanState.PROPOSED, PlanState.PAUSED}:
        return plan.model_copy(update={"state": PlanState.RUNNING})
    return plan


def _evaluate_move(
    snapshot: Snapshot, plan: MovePlan, move: Move, shard: Shard | None, assessment: MoveAssessment
) -> tuple[MoveCondition, str]:
    """Return the condition of a move, and the reason; "" if there is none."""
    state = assessment.state
    if state is MoveState.DONE:
        return MoveCondition.DONE, ""
    if shard is None:
        return MoveCondition.GONE, f"shard {move.shard_id} was deleted"
    if not move.from_node and not move.to_node:
        if plan.kind == PlanKind.TIERING:
            return MoveCondition.LEFT, "it was given up; a later plan moves the shard if it is still due"
        return MoveCondition.LEFT, "its target stopped taking shards, and the shard can stay as it is"
    if plan.has_ended and plan.state != PlanState.DONE:
        return MoveCondition.LEFT, ""
    if plan.has_ended or state is MoveState.VOID:
        return MoveCondition.DRIFTED, _describe_drift(snapshot, shard, move)
    if state is MoveState.COPYING:
        if lack_of_space := describe_lack_of_space(snapshot, move):
            return MoveCondition.BLOCKED, lack_of_space
        is_down = snapshot.is_live(move.to_node) is False
        return (
            MoveCondition.MOVING,
            f"node {move.to_node} is down; the copy continues when it is back" if is_down else "",
        )
    if plan.state == PlanState.ABORTING and assessment.next_step is None:
        return MoveCondition.LEFT, ""
    if assessment.blocked_reason and list_pulling(snapshot, shard):
        return MoveCondition.WAITING, assessment.blocked_reason
    if state is MoveState.FAILED:
        target = shard.owner(move.to_node)
        reason = "copy failed" if target is None else f"copy failed: {quote_text(target.reason or 'no reason given')}"
        blocked = assessment.blocked_reason
        return MoveCondition.BLOCKED, f"{reason}; {blocked}" if blocked else reason
    if assessment.blocked_reason:
        return MoveCondition.BLOCKED, assessment.blocked_reason
    return (MoveCondition.WAITING if state is MoveState.WAITING else MoveCondition.MOVING), ""


def _describe_drift(snapshot: Snapshot, shard: Shard, move: Move) -> str:
    """Say how the owners differ from what the move was to achieve."""
    differences = []
    if move.to_node:
        target = shard.owner(move.to_node)
        if target is None:
            node = snapshot.find_node(move.to_node)
            state = "" if node is None or node.takes_shards else f" and is {node.state}"
            differences.append(f"node {move.to_node} does not own the shard{state}")
        elif target.damage:
            differences.append(_describe_owner(move.to_node, DAMAGED, target.damage))
        elif not target.serves:
            differences.append(_describe_owner(move.to_node, str(target.status), target.reason))
    if move.from_node:
        source = shard.owner(move.from_node)
        if source is not None:
            differences.append(_describe_owner(move.from_node, str(source.status), source.reason))
        elif differences:
            differences.append(f"node {move.from_node} no longer owns it")
    return "; ".join(differences) or "the owners are not as planned"


def _describe_owner(node_id: int, status: str, reason: str) -> str:
    return f"the owner on node {node_id} is {status}" + (f" ({quote_text(reason)})" if reason else "")


# --- Plans


def quote_plan_note(state: str, note: str) -> str:
    """A running plan's note is our own, and says what blocks it. Any other can be the reason that a user has given."""
    return note if state == PlanState.RUNNING else quote_text(note)


def describe_plan(
    snapshot: Snapshot,
    plan: MovePlan,
    *,
    moves: Sequence[MoveItem] | None = None,
    left_out: Sequence[LeftOutShard] | None = None,
    zone_label: str = ZONE_LABEL,
) -> MovePlanItem:
    """Describe a plan. Its id is 0 for a draft that is not stored.

    Without ``moves``, as for `plan list`, they are counted only for plans that have not ended. Afterwards, the owners
    may have changed for other reasons.
    """
    now = time.time_ns()
    obstacles = find_obstacles(snapshot, plan, now)
    planned: Sequence[Move] = ()
    states: list[MoveState] | None = None
    if moves is not None:
        planned = [_to_move(move) for move in moves]
        states = [MoveState(move.state) for move in moves]
    elif not plan.has_ended:
        planned = snapshot.plan_moves(plan.id)
        states = [move_state(snapshot, move) for move in planned]
    if states is None:
        transfer = PlanTransfer()
    elif plan.has_ended:
        transfer = measure_ended_plan(planned)
    else:
        transfer = measure_transfer(snapshot, plan, zip(planned, states, strict=True), now, is_blocked=bool(obstacles))
    counts = None if states is None else Counter(states)
    will_move = not plan.has_ended and plan.state != PlanState.ABORTING
    return MovePlanItem.of(
        plan,
        state=plan.state if plan.id else "draft",
        move_states=None if counts is None else {state: counts[state] for state in MoveState if counts[state]},
        balance=describe_balance(snapshot, plan, planned, zone_label),
        left_out=left_out,
        move_list=moves,
        obstacles=tuple(map(str, obstacles)),
        disks=describe_disks(snapshot, planned, plan.kind) if moves is not None and will_move else None,
        **asdict(transfer),
    )


def _to_move(item: MoveItem) -> Move:
    return Move(item.shard_id, from_node=item.from_node or 0, to_node=item.to_node or 0, size=item.size_bytes)


def describe_stored_plan(
    snapshot: Snapshot, plan: MovePlan, *, limits: bool = True, zone_label: str = ZONE_LABEL
) -> MovePlanItem:
    """Describe a stored plan with all its moves. For ``limits``, see `evaluate_moves`."""
    moves = list(evaluate_moves(snapshot, plan, enumerate(snapshot.plan_moves(plan.id)), limits=limits))
    return describe_plan(snapshot, plan, moves=moves, zone_label=zone_label)


def describe_draft(
    snapshot: Snapshot,
    draft: PlanDraft,
    *,
    reason: str = "",
    limits: PlanLimits | None = None,
    plan: MovePlan | None = None,
    zone_label: str = ZONE_LABEL,
) -> MovePlanItem:
    """Describe a planner's draft. ``plan``: the plan that it was stored as; None if it was not stored."""
    shown = plan or MovePlan(
        id=0,
        kind=draft.kind,
        state=PlanState.PROPOSED,
        reason=reason,
        moves=len(draft.moves),
        limits=limits or PlanLimits(),
        subjects=tuple(draft.subjects),
        replacement=draft.replacement,
        remove_subjects=draft.remove_subjects,
        before=draft.before,
        after=draft.after,
        undoes=draft.undoes,
    )
    moves = list(evaluate_moves(snapshot, shown, enumerate(draft.moves)))
    return describe_plan(snapshot, shown, moves=moves, left_out=draft.left_out, zone_label=zone_label)


def describe_other_plans(snapshot: Snapshot, draft: PlanDraft) -> list[str]:
    """Name the active plans that the draft takes into account, and the proposed ones that it does not."""
    notices = []
    if draft.active_plans:
        named = " and ".join(_describe_plan(snapshot, plan_id) for plan_id in draft.active_plans)
        verb, pronoun = ("is", "it") if len(draft.active_plans) == 1 else ("are", "they")
        notices.append(f"{named} {verb} active; this plan assumes that {pronoun} will be completed")
    notices += [
        f"{_describe_plan(snapshot, plan_id)} is proposed as well, and this plan does not take it into account. If you "
        "need both, apply one and create the other again "
        f"(`etcdmeta plan apply {plan_id}`, or `etcdmeta plan abort {plan_id}`)"
        for plan_id in draft.proposed_plans
    ]
    return notices


def _describe_plan(snapshot: Snapshot, plan_id: int) -> str:
    plan = snapshot.find_plan(plan_id)
    return (
        f"plan {plan_id}"
        if plan is None
        else f"plan {plan_id} ({name_kind(plan.kind)}, {pluralize(plan.moves, 'move')})"
    )


# --- Progress


_GIVEN_UP_STATES = frozenset({PlanState.ABORTED, PlanState.UNDONE})


def describe_move_counts(plan: MovePlan | MovePlanItem, counts: Mapping[str, int]) -> list[str]:
    """``12 done``, ``4 copying``, ``24 waiting``; after an abort ``12 done``, ``28 left``."""
    if plan.state not in _GIVEN_UP_STATES:
        return [f"{counts[state]:,} {state}" for state in MOVE_STATE_ORDER if counts.get(state)]
    texts = [f"{counts[state]:,} {state}" for state in (MoveState.DONE, MoveState.VOID) if counts.get(state)]
    left = sum(count for state, count in counts.items() if state not in SETTLED_MOVE_STATES)
    return [*texts, f"{left:,} {MoveCondition.LEFT}"] if left else texts


def resume_command(plan: MovePlan | MovePlanItem) -> str:
    """Return the command that continues a plan that has not ended."""
    verb = "abort" if plan.state in {PlanState.ABORTING, PlanState.DRAFTING} else "apply"
    return f"etcdmeta plan {verb} {plan.id}"


def find_unserved_shards(snapshot: Snapshot, plan: MovePlanItem) -> list[int]:
    """Return the ids of the plan's shards that no owner serves now."""
    found = set()
    for move in plan.move_list or ():
        live = find_live_shard(snapshot, move.shard_id)
        if live is not None and not live[1].intact_owners(snapshot):
            found.add(move.shard_id)
    return sorted(found)


def plan_verdict(plan: MovePlanItem, unserved: list[int], info: SnapshotInfo, max_age: float) -> Health:
    """Return the verdict of `plan verify`. ``max_age``: maximum age of the snapshot in seconds."""
    if info.age > max_age:
        return Health.UNKNOWN
    if unserved:
        return Health.UNAVAILABLE
    finished = all(move.agreement in FINISHED_CONDITIONS for move in plan.move_list or ())
    return Health.OK if finished and plan.state in ENDED_PLAN_STATES else Health.DEGRADED
