"""Explains the health of a shard and the history of its owners, for ``etcdmeta shard explain``.

`read_shard_history` reads what the ledger and etcd still know about the shard. `explain_shard` computes the explanation
without any I/O, and `explanation_lines` formats it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from etcdmeta.commands.leftovers import ReportHandOver
from etcdmeta.commands.plan import AdvanceMove
from etcdmeta.commands.replication import MarkMissedWrites
from etcdmeta.commands.shard import (
    BeginCopy,
    CancelCopy,
    FailOwner,
    FinishCopy,
    ForgetFailedCopies,
    RemoveOwner,
    SetOwnerStatus,
)
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.catch_up import NoCatchUp, why_no_catch_up
from etcdmeta.model.deletions import can_delete_points
from etcdmeta.model.doubts import find_report
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import DataLoss, ShardOwner
from etcdmeta.model.health import (
    DAMAGED,
    Health,
    NodeAvailability,
    OwnerDetails,
    ShardStatus,
    count_writers,
    format_seconds,
    shown_reason,
    shown_status,
)
from etcdmeta.model.holders import list_possible_holders
from etcdmeta.model.moves import MoveState, PlannedMove, find_active_moves
from etcdmeta.model.names import format_policy, format_size, name_nodes, pluralize
from etcdmeta.model.plans import PlanState, name_kind
from etcdmeta.model.restore_doubts import FILES_GONE
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OWNER_STATUSES, SERVING_STATUSES, OwnerStatus
from etcdmeta.model.verification_results import last_verified
from etcdmeta.quoting import quote_text
from etcdmeta.report.advice import Advice, without_repeats
from etcdmeta.report.data_loss_advice import is_served_only_damaged, list_down_former_owners, list_holders_of_ownerless
from etcdmeta.report.doubt_advice import explain_doubt
from etcdmeta.report.items import Id, Item, OptionalText, Time
from etcdmeta.report.listing import Listing
from etcdmeta.report.misplaced import explain_misplaced
from etcdmeta.report.node_problems import ReportedProblem, find_problems_of_shard
from etcdmeta.report.plan_troubles import find_plan_troubles
from etcdmeta.report.printed_commands import add_connection_flags
from etcdmeta.report.shard_advice import advise_on_shard, list_unreachable_owners
from etcdmeta.report.shard_checks import (
    BlockedHandOverItem,
    ShardFindingItem,
    advise_on_checks,
    describe_blocked_hand_over,
    describe_finding,
    describe_last_verification,
    find_blocked_hand_overs,
    find_findings,
)
from etcdmeta.report.shard_json import summary_json
from etcdmeta.report.shard_status import StatusView
from etcdmeta.report.text import describe_copy, format_period, format_time_to_second

if TYPE_CHECKING:
    from etcdmeta.store import HistoryEntry, MetaStore

_MAX_HAND_OVERS = 5


class OwnerHistoryItem(Item):
    """One change of one owner. ``time``: by the clock of the process that made the change."""

    time: Time
    actor: str
    what: str


class OwnerExplanationItem(Item):
    """An owner of the shard.

    - ``now``: its current state, in words.
    - ``waitsFor``: what keeps its copy from continuing.
    - ``history``: its changes, oldest first.
    - ``damage``: why its node has found the copy damaged; null if it has not, or if the copy has healed.
    """

    node_id: Id
    host: str
    now: str
    waits_for: list[str]
    history: list[OwnerHistoryItem]
    damage: OptionalText = None


class AdviceItem(Item):
    """A command, and when or why to run it. If ``command`` is "", ``remark`` says what to do by hand."""

    command: str
    remark: str


class DataLossItem(Item):
    """The node began to serve the shard without a complete copy. Points written before ``time`` may be missing."""

    time: Time
    node_id: Id
    cause: str


class ShardExplanationItem(Item, kind="ShardExplanationList", plural="shards"):
    """Why a shard has its health, and what to do.

    - ``why``: the health of the shard, and the rule behind it.
    - ``formerOwners``: nodes that once owned the shard.
    - ``plans``: the active plans that move the shard.
    - ``next``: suggested commands, the most helpful first.
    - ``advice``: the same commands with their conditions, and what must be done by hand.
    - ``gap``: which part of the history is not known any more, and why; "" if it is complete.
    - ``dataLosses``: the latest ones, oldest first. ``why`` has them as sentences.
    - ``lastVerified``: every serving owner has compared its copy with the others at this time or later; null if that
      is unknown.
    - ``findings``: the latest differences between the copies, and the problems that remain; oldest first.
    - ``blockedHandOvers``: the former owners whose files stay.
    - ``verification``: these three as sentences, and the hand-overs at which rows were missing.
    """

    shard_id: Id
    health: str
    reason: str
    why: list[str]
    owners: list[OwnerExplanationItem]
    former_owners: list[OwnerExplanationItem]
    plans: list[str]
    next: list[str]
    gap: str
    advice: list[AdviceItem]
    data_losses: tuple[DataLossItem, ...] = ()
    last_verified: Time | None = None
    findings: tuple[ShardFindingItem, ...] = ()
    blocked_hand_overs: tuple[BlockedHandOverItem, ...] = ()
    verification: tuple[str, ...] = ()


def make_explanation_listing(
    view: StatusView, explanations: Iterable[ShardExplanationItem], flags: Mapping[str, Any]
) -> Listing[ShardExplanationItem]:
    """Return the listing for all formats except tables. Its commands have the connection flags among ``flags``."""

    def with_flags(item: ShardExplanationItem) -> ShardExplanationItem:
        advice = [AdviceItem.of(step, command=add_connection_flags(step.command, flags)) for step in item.advice]
        return item.model_copy(update={"advice": advice, "next": [step.command for step in advice if step.command]})

    return Listing(
        ShardExplanationItem,
        [with_flags(item) for item in explanations],
        name=lambda item: str(item.shard_id),
        summary=summary_json(view.summary),
        warnings=view.warnings,
    )


# --- The explanation


def explain_from_store(
    store: MetaStore, view: StatusView, status: ShardStatus, timeout: float | None = None
) -> ShardExplanationItem:
    """Read the history of one shard of the view, and explain the shard. ``timeout`` is in seconds."""
    history = read_shard_history(store, status.shard_id, timeout)
    plans = find_active_moves(view.snapshot, status.shard_id)
    explanation = explain_shard(status, history, view.snapshot, plans, view.now)
    if not view.problem or view.past:
        return explanation
    # Without current data, neither a repair nor "nothing to do" is sound advice.
    advice = [AdviceItem.of(step) for step in view.advise()]
    return ShardExplanationItem.of(explanation, advice=advice, next=[step.command for step in advice])


def explain_shard(
    status: ShardStatus, history: ShardHistory, snapshot: Snapshot, plans: Sequence[PlannedMove], now: int
) -> ShardExplanationItem:
    """Explain one shard.

    ``plans`` are the shard's moves in active plans; ``now`` is in nanoseconds.
    """
    nodes = {node.id: node for node in snapshot.nodes(include_removed=True)}
    shard = snapshot.shard(status.shard_id)
    findings = [] if status.is_deleted else find_findings(snapshot, shard.id)
    blocked = [] if status.is_deleted else find_blocked_hand_overs(snapshot, shard.id)
    owner_ids = {owner.node_id for owner in status.owners}
    problems = _find_node_problems(snapshot, status)
    advice = [
        *without_repeats(step for reported in problems for step in reported.list_steps()),
        *(_advise_on_plans(snapshot, status, now) if plans else ()),
        *advise_on_shard(snapshot, status, plans, now),
        *_advise_on_lasting_findings(status, findings, blocked),
    ]

    def explain_owner(node_id: int, state: str, waits_for: Sequence[str] = ()) -> OwnerExplanationItem:
        return OwnerExplanationItem(
            node_id=node_id,
            host=nodes[node_id].host if node_id in nodes else "unknown node",
            now=state,
            waits_for=list(waits_for),
            history=make_owner_history(history.events, node_id),
            damage=owner.damage if (owner := shard.owner(node_id)) else None,
        )

    all_owner_ids = {owner.node_id for event in history.events for owner in event.owners or ()}
    losses = shard.data_losses
    return ShardExplanationItem.of(
        status,
        why=[
            _describe_shard(status),
            *_explain_health(snapshot, status),
            *_explain_unlisted_files(status),
            *_explain_damage(snapshot, status),
            *_explain_down_former_owners(snapshot, status),
            *explain_misplaced(snapshot, status, now),
            *(f"Problem: {reported.describe()}." for reported in problems),
            *map(_describe_data_loss, losses),
        ],
        data_losses=losses,
        owners=[
            explain_owner(
                owner.node_id,
                _describe_owner(owner, now),
                [
                    *explain_doubt(snapshot, shard.id, owner),
                    *_explain_no_catch_up(snapshot, owner, status),
                    *_find_copy_obstacles(owner, status, now),
                ],
            )
            for owner in status.owners
        ],
        former_owners=[
            explain_owner(node_id, "not an owner any more") for node_id in sorted(all_owner_ids - owner_ids)
        ],
        plans=[_describe_planned_move(planned) for planned in plans],
        next=[step.command for step in advice if step.command],
        advice=[AdviceItem(command=command, remark=remark) for command, remark in advice],
        gap=history.gap,
        last_verified=last_verified(snapshot, snapshot.group_of_shard(shard.id), shard),
        findings=findings,
        blocked_hand_overs=blocked,
        verification=[
            describe_last_verification(snapshot, shard),
            *map(describe_finding, findings),
            *_describe_hand_overs(history.events),
            *map(describe_blocked_hand_over, blocked),
        ],
    )


def _find_node_problems(snapshot: Snapshot, status: ShardStatus) -> list[ReportedProblem]:
    if status.health is Health.UNKNOWN or status.is_deleted:
        return []
    return find_problems_of_shard(snapshot, status.database, {owner.node_id for owner in status.owners})


def _advise_on_plans(snapshot: Snapshot, status: ShardStatus, now: int) -> list[Advice]:
    if status.health is Health.UNKNOWN:
        return []
    return [found.advice for found in find_plan_troubles(snapshot, now) if status.shard_id in found.shard_ids]


def _advise_on_lasting_findings(
    status: ShardStatus, findings: Sequence[ShardFindingItem], blocked: Sequence[BlockedHandOverItem]
) -> Iterable[Advice]:
    if status.health is Health.UNKNOWN:
        return []
    if status.health is Health.OK:
        return advise_on_checks(status.shard_id, findings, blocked)
    # A problem of verification usually follows from the shard's health, and then passes with it.
    lasting = [finding for finding in findings if finding.withheld_rows]
    # Until the shard is healthy, leftover files may be its best copy, so nobody is invited to discard them.
    return advise_on_checks(status.shard_id, lasting, ())


def _describe_shard(status: ShardStatus) -> str:
    facts = (
        f"{format_policy(status.database, status.policy)}, group {status.group_id}, "
        f"{format_period(status.start, status.end)}, {status.heat}"
    )
    if status.is_deleted:
        return f"Shard {status.shard_id} ({facts}) is deleted. Retention will remove its record."
    return f"Shard {status.shard_id} ({facts}) is {status.health}."


def _describe_data_loss(loss: DataLoss) -> str:
    return f"Points written before {format_time_to_second(loss.time)} may be missing: n{loss.node_id} {loss.cause}."


def _explain_health(snapshot: Snapshot, status: ShardStatus) -> tuple[str, ...]:
    """Return the rule of `etcdmeta.model.health` that determines the health, with the numbers of this shard."""
    if status.is_deleted:
        return ()
    policy_wants = f"the policy wants {status.wanted}"
    if not status.owners:
        data, new_owner = _describe_data_without_owners(snapshot, status.shard_id)
        return (
            f"It has no owners, but {policy_wants}. {data}.",
            f"New points for it have no place until a repair gives it {new_owner}.",
        )
    owners = pluralize(len(status.owners), "owner")
    serving = f"{status.ready} of its {owners} {'serve' if status.ready > 1 else 'serves'} it; {policy_wants}."
    serving_rule = " ".join(_list_serving_rules(status))
    match status.health:
        case Health.UNAVAILABLE if status.unlisted_on and status.ready:
            return (serving,)
        case Health.UNAVAILABLE if is_served_only_damaged(status):
            return (f"No owner serves an intact copy of it; {policy_wants}.",)
        case Health.UNAVAILABLE:
            none = "Its only owner does not serve it" if len(status.owners) == 1 else f"None of its {owners} serves it"
            return (f"{none}; {policy_wants}.", serving_rule)
        case Health.UNKNOWN:
            return (f"The data is too old to know its health: {status.reason}.",)
        case Health.DEGRADED if status.is_unwritable:
            needed, able = pluralize(status.min_copies, "serving owner"), count_writers(status.owners) or "none"
            return (
                serving,
                f"It can be read but not written: a write needs {needed}, and {able} can store it. "
                "A writer that accepts fewer copies can pass a lower min_copies.",
                serving_rule,
            )
        case Health.DEGRADED:
            return (serving, serving_rule)
        case Health.ORPHAN:
            removed = ", ".join(f"n{o.node_id}" for o in status.owners if o.availability is NodeAvailability.GONE)
            return (serving, f"It is an orphan because the node of an owner was removed: {removed}.")
        case Health.SURPLUS:
            return (serving, "More owners serve it than the policy wants, and none of them is leaving.")
        case Health.OK:
            return (serving,)


def _explain_unlisted_files(status: ShardStatus) -> Iterator[str]:
    if status.unlisted_on:
        yield (
            f"Reads fail, because files on {name_nodes(status.unlisted_on)} have points in its range of time, and "
            "belong to shards that the restored metadata lacks."
        )


def _describe_data_without_owners(snapshot: Snapshot, shard_id: int) -> tuple[str, str]:
    """Return what is left of the data, and the kind of owner that a repair assigns."""
    holders = list_holders_of_ownerless(snapshot, shard_id)
    if not holders:
        return "The metadata shows no copy of its data", "an empty owner"
    data = f"Former owners may still have files of it: {name_nodes(holders)}"
    if all(find_report(snapshot, node.id) for node in snapshot.nodes()):
        return data, "an owner, which pulls what they have"
    return data, "an owner. Name a node with the files as --owner, because not all nodes can pull"


def _list_serving_rules(status: ShardStatus) -> Iterator[str]:
    """Say when an owner serves a shard, with the exceptions that apply to this one."""
    serving_statuses = " or ".join(name for name in OWNER_STATUSES if name in SERVING_STATUSES)
    yield f"An owner serves a shard when it is {serving_statuses} and its node is live."
    if any(owner.condition == DAMAGED for owner in status.owners):
        yield "A damaged owner does not count."
    if any(owner.is_binding for owner in status.owners):
        yield "A copy that is in doubt after a restore does not count."
    elif any(owner.is_in_doubt for owner in status.owners):
        yield "A copy in doubt makes it degraded, and does not count while it must pull from a live node."
    if list_unreachable_owners(status):
        yield "One that other nodes cannot reach does not serve it."
    problems = [owner.storage_problem for owner in status.owners if owner.storage_problem]
    if any(problem.prevents_reads for problem in problems):
        yield "One whose storage hangs does not serve it, nor does one whose disk is missing."
    if not all(problem.prevents_reads for problem in problems):
        yield "One with a full or unwritable disk, or whose storage fails writes, only serves reads."
    serving = [owner for owner in status.owners if owner.serves]
    if serving and not any(owner.capabilities.takes_writes for owner in serving):
        yield "So writes to this shard fail."


def _explain_damage(snapshot: Snapshot, status: ShardStatus) -> Iterator[str]:
    """Say for each damaged owner what is wrong, and what becomes of its copy."""
    intact = " or ".join(f"n{owner.node_id}" for owner in status.owners if owner.record.has_intact_copy)
    for owner in () if status.is_deleted else status.owners:
        record, node = owner.record, f"n{owner.node_id}"
        if owner.condition != DAMAGED:
            continue
        yield f"The copy on {node} is damaged: {record.damage}."
        if record.serves and not status.ready and owner.is_up:
            writes = (
                f"Writes wait for {intact}" if intact else _describe_writes(snapshot, status.shard_id, owner.node_id)
            )
            refused = "all reads" if record.damage == FILES_GONE else "the reads that touch the damage"
            yield f"{node} refuses {refused}, and discards nothing by itself. {writes}."
        if owner.storage_problem:
            yield f"{node} can neither remove the damaged parts nor heal now: {owner.storage_problem.summary}."
        elif owner.impairment:
            yield f"{node} cannot heal now: {owner.impairment_summary}."
        elif owner.healing_problem:
            yield f"{node} could not remove the damaged parts, and tries again: {owner.healing_problem}."
        elif record.damage_accepted:
            yield f"The loss was accepted, so {node} removes the damaged parts, and then serves the rest."
        elif intact and not owner.has_failed:
            if not status.ready and not _is_pulling(status):
                yield f"It heals by itself when {intact}, which has an intact copy, is started."
            else:
                yield f"It heals by itself from {intact}" + ("." if owner.is_up else f" when {node} is back.")


def _describe_writes(snapshot: Snapshot, shard_id: int, node_id: int) -> str:
    """For a damaged last copy. The metadata does not show whether it has lost tombstones that can return."""
    if can_delete_points(snapshot, node_id) and list_possible_holders(snapshot, snapshot.shard(shard_id), node_id):
        return "Writes continue if its files allow, but are refused if it may have lost tombstones"
    return "Writes continue if its files allow"


def _explain_down_former_owners(snapshot: Snapshot, status: ShardStatus) -> Iterator[str]:
    if down := list_down_former_owners(snapshot, status):
        yield f"Former owners that are down may have the damaged points: start {name_nodes(down)} first, if you can."


def _is_pulling(status: ShardStatus) -> bool:
    return any(owner.refuses_reads for owner in status.owners)


def _describe_hand_overs(events: Iterable[HistoryEntry]) -> list[str]:
    """Only the ledger knows them."""
    found = [event for event in events if event.command == ReportHandOver.NAME]
    return [f"{format_time_to_second(event.time)}  {event.summary}." for event in found[-_MAX_HAND_OVERS:]]


def _describe_owner(owner: OwnerDetails, now: int) -> str:
    """``copying from n1, attempt 2, 43 %, 12 MiB/s, 4 min left, for 5 min``."""
    record, info = owner.record, OWNER_STATUSES.get(owner.status)
    if info is None:
        facts = [f"status {record.status!r}, which this version does not know"]
    else:
        facts = [_describe_status(record, owner.shown_status)]
        if info.serves_reads and record.status != OwnerStatus.ACTIVE and not record.damage:
            facts.append(info.meaning)
    facts += describe_copy(owner.progress)
    if record.since is not None and record.status != OwnerStatus.ACTIVE:
        facts.append(f"for {format_seconds((now - record.since) / SECOND)}")
    if owner.availability is NodeAvailability.UNREPORTED:
        facts.append("its node never reported")
    elif owner.availability is not NodeAvailability.LIVE or owner.impairment:
        facts.append(owner.node_state)
    return ", ".join(facts)


def _describe_status(owner: ShardOwner, status: str = "") -> str:
    """``copying from n1, attempt 2``, ``failed (disk full)``."""
    text = status or shown_status(owner)
    if owner.status == OwnerStatus.COPYING:
        text += ", heals" if owner.damage else ""
        text += f" from n{owner.source}" if owner.source else ""
        # The field ``attempt`` counts the copies to all owners of the shard, so a first try can have any number.
        text += f", attempt {owner.retries + 1}" if owner.retries else ""
    reason = owner.reason if owner.reason not in ("", DAMAGED) else shown_reason(owner)
    return f"{text} ({reason})" if reason else text


def _explain_no_catch_up(snapshot: Snapshot, owner: OwnerDetails, status: ShardStatus) -> tuple[str, ...]:
    if status.is_deleted or owner.status != OwnerStatus.FAILED:
        return ()
    reason = why_no_catch_up(snapshot, snapshot.shard(status.shard_id), owner.record)
    if reason is None or reason is NoCatchUp.NOT_MARKED:  # the latter is shown as failed, which promises nothing
        return ()
    return (f"It does not catch up{' now' * owner.catching_up}, because {reason}.",)


def _find_copy_obstacles(owner: OwnerDetails, status: ShardStatus, now: int) -> tuple[str, ...]:
    """Return sentences that say why the owner's copy does not continue."""
    if owner.status != OwnerStatus.COPYING:
        return ()
    if owner.catching_up and not (status.ready or is_served_only_damaged(status) or _is_pulling(status)):
        return ("It cannot catch up until an owner with a complete copy is back.",)
    found = []
    if owner.availability in (NodeAvailability.DOWN, NodeAvailability.GONE):
        found.append(f"n{owner.node_id} is {owner.availability}: the copy cannot continue until it is back.")
    elif owner.impairment:
        found.append(f"n{owner.node_id} cannot store the copy: {owner.impairment_summary}.")
    elif owner.availability is NodeAvailability.UNREPORTED and not (owner.progress and owner.progress.bytes_done):
        found.append(f"n{owner.node_id} never reported: perhaps no process that could copy is running there.")
        found.append("Start the agent and the database on that machine.")
    source = next((other for other in status.owners if other.node_id == owner.record.source), None)
    if source is None or not source.serves:
        problem = (
            "does not own the shard any more"
            if source is None
            else f"does not serve it ({_describe_owner(source, now)})"
        )
        others = [f"n{other.node_id}" for other in status.owners if other.serves]
        alternative = f"{' and '.join(others)} could be the source instead" if others else "no other owner serves it"
        found.append(f"Its source n{owner.record.source} {problem}; {alternative}.")
    if owner.progress is None:
        found.append("It has not reported any progress.")
    elif owner.missing_bytes:
        found.append(f"It waits for {format_size(owner.missing_bytes)} of disk space on n{owner.node_id}.")
    elif owner.stalled:
        found.append(f"It has reported no progress for {format_seconds((now - owner.progress.updated) / SECOND)}.")
    return tuple(found)


def _describe_planned_move(planned: PlannedMove) -> str:
    """``Plan 3 (repair, running) adds n2 as an owner; n2 is copying.``"""
    plan, move = planned.plan, planned.move
    if not move.from_node and not move.to_node:
        action = "does not move it any more"
    elif not move.from_node:
        action = f"adds n{move.to_node} as an owner"
    elif not move.to_node:
        action = f"removes it from n{move.from_node}"
    else:
        action = f"moves it from n{move.from_node} to n{move.to_node}"
    match plan.state:
        case PlanState.RUNNING:
            progress = _describe_next_step(planned)
        case PlanState.PAUSED:
            note = f" ({quote_text(plan.note)})" if plan.note else ""
            progress = f"the plan is paused{note}, and this move is {planned.state}"
        case _:
            progress = f"the plan is being aborted, and this move is {planned.state}"
    return f"Plan {plan.id} ({name_kind(plan.kind)}, {plan.state}) {action}; {progress}."


def _describe_next_step(planned: PlannedMove) -> str:
    """Say how far a move of a running plan is, and what it waits for."""
    move, limits = planned.move, planned.plan.limits
    match planned.state:
        case MoveState.DONE:
            return "this is done"
        case MoveState.VOID:
            return "there is nothing left to do"
        case _ if planned.blocked:
            return f"it cannot continue now: {planned.blocked}"
        case MoveState.COPYING:
            return f"n{move.to_node} is copying"
        case MoveState.COPIED | MoveState.LEAVING:
            return f"n{move.from_node} will be removed as an owner next"
        case MoveState.FAILED:
            return "the copy failed and will be repeated"
    return (
        f"it may have to wait, because the plan allows {limits.at_once} copies at a time, {limits.per_target} to a "
        f"node and {limits.per_source} from a node"
    )


# --- The history of an owner


def make_owner_history(events: Sequence[HistoryEntry], node_id: int) -> list[OwnerHistoryItem]:
    """Return how the node's ownership of the shard has changed, oldest first.

    The owners after an event may be unknown. A change in such a gap is reported with the next event whose owners are
    known, and marked ``(or earlier)``.
    """
    history: list[OwnerHistoryItem] = []
    after_gap, before = False, None
    for number, event in enumerate(events):
        if event.owners is None:
            after_gap = True
            continue
        after = next((owner for owner in event.owners if owner.node_id == node_id), None)
        # If several operations were committed together, all show the same owners. Find the one about this node.
        cause = next((e for e in events[number:] if e.revision == event.revision and e.node_id == node_id), event)
        if change := _describe_change(before, after, cause):
            what = f"{change} (or earlier)" if after_gap else change
            history.append(OwnerHistoryItem(time=cause.time, actor=cause.actor, what=what))
        after_gap, before = False, after
    return history


def _describe_change(before: ShardOwner | None, after: ShardOwner | None, cause: HistoryEntry) -> str:
    """Return "" if nothing has changed."""
    if after is None:
        if before is None:
            return ""
        return f"removed (forced: {cause.forced_reason})" if cause.forced_reason else "removed"
    if before is None:
        return f"added, {_describe_status(after)}"
    if after.damage_accepted and not before.damage_accepted:
        return "damaged, and the loss was accepted" if before.serves else "damaged, and forced to active"
    if bool(before.damage) != bool(after.damage):
        return f"{shown_status(before)} → {_describe_status(after)}"
    if before.status != after.status:
        if before.damage and before.serves and not after.serves:
            return "damaged, stopped serving"
        if before.is_catching_up and after.is_catching_up:
            return _describe_status(after, "could not catch up" if after.status == OwnerStatus.FAILED else "")
        is_forced = cause.forced_reason and cause.node_id == after.node_id
        forced = f" (forced: {cause.forced_reason})" if is_forced else ""
        return f"{shown_status(before)} → {_describe_status(after)}{forced}"
    if before.attempt != after.attempt:
        return f"again {_describe_status(after)}"
    return _describe_change_of_holders(before, after)


def _describe_change_of_holders(before: ShardOwner, after: ShardOwner) -> str:
    if added := set(after.holders).difference(before.holders):
        return f"must pull from {name_nodes(added)}"
    ended = set(before.holders).difference(after.holders)
    return f"no longer awaits the points of {name_nodes(ended)}" if ended else ""


# --- The history of a shard, as far as the ledger and etcd still know it


@dataclass(frozen=True, slots=True)
class ShardHistory:
    """The operations that changed a shard, oldest first.

    ``gap``: a sentence that says what is missing, and why; "" if the history is complete.
    """

    events: Sequence[HistoryEntry]
    gap: str = ""


def read_shard_history(store: MetaStore, shard_id: int, timeout: float | None = None) -> ShardHistory:
    """Read the history of a shard from the ledger. ``timeout`` is in seconds.

    If this fails, the history has a gap, and no error is raised: the current state can still be explained.
    """
    if (problem := store.freshness().problem) is not None:
        return ShardHistory((), f"the history of shard {shard_id} cannot be read: {problem.message}")
    try:
        events = store.owner_history(shard_id, timeout=timeout)
        events = select_shard_events(events, shard_id)
    except EtcdMetaError as error:
        return ShardHistory((), f"the history of shard {shard_id} cannot be read: {error.message}")
    if not events:
        return ShardHistory((), f"the ledger has no entries about shard {shard_id} any more")
    unknown = [number for number, event in enumerate(events) if event.owners is None]
    if not unknown:
        return ShardHistory(events)
    # Name the first event after the gap, if there is one. It may have removed the last owners; the ledger keeps such
    # entries longer than others.
    event = events[min(unknown[-1] + 1, len(events) - 1)]
    return ShardHistory(
        events,
        f"the owners after {len(unknown)} of {len(events)} changes are not known, because etcd has compacted them; "
        f"the change at the end of this gap was made at {format_time_to_second(event.time)} "
        f"by {quote_text(event.actor)}: "
        f"{quote_text(event.summary)} (for all changes: `etcdmeta history --shard {shard_id}`)",
    )


_SINGLE_SHARD_COMMANDS: Final = frozenset(
    command.NAME
    for command in (
        AdvanceMove,
        BeginCopy,
        CancelCopy,
        FailOwner,
        FinishCopy,
        ForgetFailedCopies,
        MarkMissedWrites,
        RemoveOwner,
        SetOwnerStatus,
    )
)
"""Commands that change single shards. All others change a whole group."""


def select_shard_events(events: Iterable[HistoryEntry], shard_id: int) -> list[HistoryEntry]:
    """Leave out the operations that changed only another shard of the group.

    Marks, and operations of earlier versions, do not name one shard. They are left out if this shard has the same
    owners afterwards; if that is not known, they stay.
    """
    found: list[HistoryEntry] = []
    previous_owners: tuple[ShardOwner, ...] | None = None
    for event in events:
        same_owners = event.owners is not None and event.owners == previous_owners
        if event.shard_id:
            selected = event.shard_id == shard_id
        else:
            selected = not (same_owners and event.command in _SINGLE_SHARD_COMMANDS)
        if selected:
            found.append(event)
        previous_owners = event.owners
    return found
