"""Draws the screen of `plan show`: the state of a plan, the balance before and after, and the moves.

Of a large plan, it shows the most important moves, those with problems first, and counts the others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from etcdmeta.cli.display.table import RenderOptions, render_table
from etcdmeta.cli.display.text import escape_unprintable, to_ascii, wrap_text
from etcdmeta.model.disks import AMPLE_ROOM_UP_TO
from etcdmeta.model.names import list_some, pluralize
from etcdmeta.model.plans import ENDED_PLAN_STATES, PlanKind, PlanState, name_kind
from etcdmeta.report.disks import ABOVE_HIGH, HIGH, format_disk_cell
from etcdmeta.report.listing import MIN_REASON_WIDTH, Column
from etcdmeta.report.plan_balance import BalanceItem, NodeBalanceItem, ZoneBalanceItem
from etcdmeta.report.plan_disks import PlanDiskItem
from etcdmeta.report.plan_view import (
    LeftOutItem,
    MoveCondition,
    MoveItem,
    MovePlanItem,
    describe_move_counts,
    format_limits,
    format_policy_of,
    quote_plan_note,
    resume_command,
)
from etcdmeta.report.text import format_rate, format_size, format_time_to_second, to_percent

MAX_ROWS = 20
"""Maximum number of nodes and of moves that are shown, unless the user asks for all."""
_MAX_NAMED_SHARDS = 10

STATE_COLOURS: Mapping[str, str] = {
    PlanState.RUNNING: "35",
    PlanState.PAUSED: "1;35",
    PlanState.ABORTING: "1;35",
    PlanState.ABORTED: "31",
    PlanState.DONE: "32",
}


def plan_lines(
    plan: MovePlanItem, options: RenderOptions, *, show_all: bool = False, will_run: bool = False
) -> list[str]:
    """Return the lines of the screen.

    ``show_all``: show all moves and nodes, however many there are. ``will_run``: the calling command runs the plan, so
    there is no next command to suggest.
    """
    lines = [] if options.quiet else [*_header(plan, options), ""]
    lines += balance_lines(plan, options, show_all=show_all)
    if plan.disks and any(disk.total_bytes for disk in plan.disks):
        lines += ["", *_disk_lines(plan.disks, options, show_all=show_all)]
    if plan.move_list:
        lines += ["", *move_lines(plan.move_list, options, show_all=show_all)]
    if plan.left_out:
        lines += ["", *_left_out_lines(plan.left_out, options, show_all=show_all)]
    command = "" if will_run else suggest_next_command(plan)
    if command and not options.quiet:
        lines += ["", f"Next: {options.complete(command)}"]
    return [to_ascii(line) for line in lines] if options.ascii else lines


def suggest_next_command(plan: MovePlanItem) -> str:
    """Return the command to type next; "" if there is nothing to do."""
    if plan.id is None or plan.state in ENDED_PLAN_STATES:
        return ""
    if plan.state == PlanState.PROPOSED and any(disk.missing_bytes for disk in plan.disks or ()):
        return ""  # It would be refused. A warning has the ways out.
    blocked = next((move for move in plan.move_list or () if move.agreement == MoveCondition.BLOCKED), None)
    if blocked is not None and plan.state == PlanState.RUNNING:
        return f"etcdmeta shard explain {blocked.shard_id}"
    return resume_command(plan)


# --- The plan


def headline(plan: MovePlanItem) -> str:
    """``plan 3 (rebalance) is running: 40 moves, 12 done, 4 copying, 24 waiting``."""
    moves = pluralize(plan.moves, "move")
    if plan.id is None:
        return f"draft of a plan ({name_kind(plan.kind)}), not stored: {moves}"
    counts = describe_move_counts(plan, plan.move_states or {})
    state = f"{plan.state}, but blocked" if plan.obstacles else plan.state
    return f"plan {plan.id} ({name_kind(plan.kind)}) is {state}: {', '.join([moves, *counts])}"


def _header(plan: MovePlanItem, options: RenderOptions) -> list[str]:
    first_line, *more_lines = wrap_text(headline(plan), options.width)
    if plan.id is not None:
        painted = options.paint(plan.state, STATE_COLOURS.get(plan.state, "1"))
        first_line = first_line.replace(f" is {plan.state}:", f" is {painted}:")
    facts = []
    if plan.reason:
        facts.append(("reason", plan.reason))
    if plan.author:
        created = f", {format_time_to_second(plan.created_at)}" if plan.created_at else ""
        changed = ""
        if plan.changed_at and plan.changed_at != plan.created_at:
            changed = f"; changed {format_time_to_second(plan.changed_at)}"
        facts.append(("by", f"{plan.author}{created}{changed}"))
    if plan.moves:
        facts.append(("limits", format_limits(plan.limits)))
    if size := _describe_size(plan):
        facts.append(("size", size))
    if plan.subjects:
        facts.append(("nodes", _describe_subjects(plan)))
    if plan.undoes:
        facts.append(("undoes", f"plan {plan.undoes}"))
    if plan.undone_by:
        facts.append(("undone", f"by plan {plan.undone_by}"))
    if plan.note:
        facts.append(("note", options.complete(quote_plan_note(plan.state, plan.note))))
    lines = [first_line, *more_lines]
    for name, text in facts:
        first, *rest = wrap_text(escape_unprintable(text), None if options.width is None else options.width - 10)
        lines += [f"{name:<8}  {first}", *(" " * 10 + line for line in rest)]
    return lines


def _describe_size(plan: MovePlanItem) -> str:
    """The bytes and the pace, and what keeps the plan from knowing whether it fits."""
    targets = {move.to_node for move in plan.move_list or () if move.to_node}
    if not targets:
        return ""
    text = plan.transfer.describe()
    if plan.state in ENDED_PLAN_STATES:
        return text
    if plan.bytes_total is None:
        return "; ".join(filter(None, ["unknown, so the plan may not fit on the disks", text]))
    unknown = [f"n{disk.node_id}" for disk in plan.disks or () if disk.node_id in targets and not disk.total_bytes]
    return f"{text}; the free space on {list_some(unknown)} is unknown" if unknown else text


def _describe_subjects(plan: MovePlanItem) -> str:
    """``n1 (db-1:8088) to be drained, and removed at the end``. Only a plan that is done has "is drained"."""
    names = {node.node_id: f"n{node.node_id} ({node.host})" for node in plan.balance.nodes if node.host}
    nodes = ", ".join(names.get(node_id, f"n{node_id}") for node_id in plan.subjects)
    verb = "to be"
    if plan.state == PlanState.DONE:
        verb = "is" if len(plan.subjects) == 1 else "are"
    if plan.kind == PlanKind.REPLACE:
        by = f" by {names.get(plan.replacement, f'n{plan.replacement}')}" if plan.replacement else ""
        return f"{nodes} {verb} replaced{by}, and removed at the end"
    return f"{nodes} {verb} drained" + (", and removed at the end" if plan.remove_subjects else "")


def _left_out_lines(left_out: Sequence[LeftOutItem], options: RenderOptions, *, show_all: bool) -> list[str]:
    """Return the shards that the planner could not move, grouped by reason."""
    by_reason: dict[str, list[int]] = {}
    for left in left_out:
        by_reason.setdefault(left.why, []).append(left.shard_id)
    lines = [f"{pluralize(len(left_out), 'shard')} cannot be moved:"]
    for why, shards in sorted(by_reason.items(), key=lambda item: -len(item[1])):
        named = list_some(shards, len(shards) if show_all else _MAX_NAMED_SHARDS)
        noun = "shard" if len(shards) == 1 else "shards"
        lines += wrap_text(f"{noun} {named}: {options.complete(escape_unprintable(why))}", options.width, "  ")
    return lines


# --- The balance


def balance_lines(plan: MovePlanItem, options: RenderOptions, *, show_all: bool = False) -> list[str]:
    """Return the number of owners per node and zone, before and after the plan."""
    balance = plan.balance
    sentences = [_describe_spread(balance)]
    if plan.kind == PlanKind.REBALANCE:
        sentences += _describe_other_aims(plan)
    lines = [line for sentence in sentences for line in wrap_text(sentence, options.width)]
    nodes = shown = changed = balance.nodes
    if not show_all and len(nodes) > MAX_ROWS:
        changed = [node for node in nodes if node.after != node.before or node.hot_change]
        shown = sorted(changed, key=lambda node: (-abs(node.after - node.before), node.node_id))[:MAX_ROWS]
        shown.sort(key=lambda node: node.node_id)
    if shown:
        lines += render_table(_node_columns(balance), shown, options)
    if hidden := len(nodes) - len(shown):
        change = "change less" if len(changed) > len(shown) else "do not change"
        lines.append(f"{hidden:,} {'more ' if shown else ''}nodes {change} (-o wide lists all)")
    if balance.zones:
        lines += ["", *render_table(_ZONE_COLUMNS, balance.zones, options)]
    return lines


def _has_unequal_weights(nodes: Sequence[NodeBalanceItem]) -> bool:
    return len({node.weight for node in nodes if node.weight is not None}) > 1


def _has_unequal_shares(balance: BalanceItem) -> bool:
    """Whether weights or node selectors are meant to give the nodes different counts."""
    has_selectors = balance.misplaced_moved is not None and any(node.share is not None for node in balance.nodes)
    return has_selectors or _has_unequal_weights(balance.nodes)


def _describe_spread(balance: BalanceItem) -> str:
    """If the counts should differ, what matters is how far each is from the node's share."""
    if not _has_unequal_shares(balance):
        before = _format_range(balance.least_before, balance.most_before)
        after = _format_range(balance.least_after, balance.most_after)
        return f"owners per node: {before} before, {after} after"
    distances_before = [abs(node.before - node.share) for node in balance.nodes if node.share is not None]
    distances_after = [abs(node.after - node.share) for node in balance.nodes if node.share is not None]
    if not distances_before:
        return "owners per node, and the weight that each has now:"
    return (
        f"owners per node: at most {_format_share(max(distances_before))} from its share before, "
        f"{_format_share(max(distances_after))} after"
    )


def _describe_other_aims(plan: MovePlanItem) -> list[str]:
    """Why a rebalance has moves that the counts do not explain, or lacks some that they call for."""
    nodes = plan.balance.nodes
    senders = {move.from_node for move in plan.move_list or ()}
    keeping = [node for node in nodes if node.node_id not in senders]
    giving = [node for node in nodes if node.node_id in senders]
    sentences = (
        _describe_corrections(plan.balance.misplaced_moved),
        _describe_relief(giving),
        _describe_hot_moves(nodes),
        _describe_earlier_relief(keeping),
        _describe_lack_of_room(keeping),
    )
    return [sentence for sentence in sentences if sentence]


def _describe_corrections(count: int | None) -> str:
    copies = pluralize(count or 0, "misplaced copy moves", "misplaced copies move")
    return f"{copies} to matching nodes" if count else ""


def _describe_relief(nodes: Sequence[NodeBalanceItem]) -> str:
    names = [f"n{node.node_id}" for node in nodes if node.disk_level == ABOVE_HIGH]
    return f"shards leave {list_some(names)}, above {HIGH}" if names else ""


def _describe_hot_moves(nodes: Sequence[NodeBalanceItem]) -> str:
    names = [f"n{node.node_id}" for node in nodes if (node.hot_change or 0) > 0]
    return f"hot shards move, which brings their writes to {list_some(names)}" if names else ""


def _describe_earlier_relief(nodes: Sequence[NodeBalanceItem]) -> str:
    names = [f"n{node.node_id}" for node in nodes if node.was_relieved and node.after == node.before]
    return f"no shards go to {list_some(names)}, which an earlier rebalance had to relieve" if names else ""


def _describe_lack_of_room(nodes: Sequence[NodeBalanceItem]) -> str:
    names = [f"n{node.node_id}" for node in nodes if _lacks_room_for_share(node)]
    if not names:
        return ""
    full = f"more than {100 * AMPLE_ROOM_UP_TO:.0f} % full"
    if len(names) == 1:
        return f"{names[0]} stays below its share, and its disk is {full}"
    return f"{list_some(names)} stay below their shares, and their disks are {full}"


def _lacks_room_for_share(node: NodeBalanceItem) -> bool:
    has_little_room = node.disk_used_percent is not None and node.disk_used_percent > 100 * AMPLE_ROOM_UP_TO
    return has_little_room and node.share is not None and node.after + 1 <= node.share


def _node_columns(balance: BalanceItem) -> list[Column[NodeBalanceItem]]:
    """Weights and hot copies are shown only if they help to explain the counts, and disks only if any is known."""
    nodes, columns = balance.nodes, list(_NODE_COLUMNS)
    if any(node.hot_change for node in nodes):
        columns.append(Column("HOT", lambda node: _format_change(node.hot_change or 0), right=True))
    if _has_unequal_weights(nodes):
        columns.append(Column("WEIGHT", lambda node: f"{node.weight:g}" if node.weight else None, right=True))
    if _has_unequal_shares(balance):
        columns.append(Column("SHARE", lambda node: _format_share(node.share), right=True, drop_priority=1))
    if any(node.disk_used_percent is not None for node in nodes):
        columns.append(Column("DISK", lambda node: format_disk_cell(node.disk_used_percent, node.disk_level)))
    return columns


def _format_change(change: int) -> str:
    return f"{change:+,}" if change else ""


def _format_share(share: float | None) -> str:
    return "" if share is None else f"{share:,.1f}"


_COUNTS: tuple[Column[Any], ...] = (
    Column("BEFORE", lambda item: item.before, right=True),
    Column("AFTER", lambda item: item.after, right=True),
    Column("CHANGE", lambda item: _format_change(item.after - item.before), right=True),
)
_NODE_COLUMNS: tuple[Column[NodeBalanceItem], ...] = (
    Column("NODE", lambda node: f"n{node.node_id}", right=True),
    Column("HOST", lambda node: node.host or "?", drop_priority=1, can_shorten=True),
    Column("ZONE", lambda node: node.zone or "", drop_priority=2, can_shorten=True),
    *_COUNTS,
)
_ZONE_COLUMNS: tuple[Column[ZoneBalanceItem], ...] = (
    Column("ZONE", lambda zone: zone.zone, can_shorten=True),
    *_COUNTS,
)


def _format_range(least: int, most: int) -> str:
    return f"{least:,}" if least == most else f"{least:,} to {most:,}"


# --- The disks

_DISK_COLUMNS: tuple[Column[PlanDiskItem], ...] = (
    Column("NODE", lambda disk: f"n{disk.node_id}", right=True),
    Column("DISK", lambda disk: format_size(disk.total_bytes) or "?", right=True, drop_priority=1),
    Column("NOW", lambda disk: disk.format_percent(disk.used_bytes_before), right=True),
    Column("AFTER", lambda disk: disk.format_percent(disk.used_bytes_after), right=True),
    Column("LATER", lambda disk: disk.format_percent(disk.used_bytes_later), right=True),
    Column("MISSING", lambda disk: format_size(disk.missing_bytes or None), right=True),
)


def _disk_lines(disks: Sequence[PlanDiskItem], options: RenderOptions, *, show_all: bool) -> list[str]:
    """Of many disks, those that end fullest are shown."""
    shown = disks
    if not show_all and len(disks) > MAX_ROWS:
        shown = sorted(disks, key=lambda disk: -(disk.used_bytes_after or 0) / (disk.total_bytes or 1))[:MAX_ROWS]
    lines = wrap_text("disks now, after the plan, and later without the files of the moved shards:", options.width)
    lines += render_table(_DISK_COLUMNS, shown, options)
    if hidden := len(disks) - len(shown):
        lines.append(f"{pluralize(hidden, 'more disk')} (-o wide lists all)")
    return lines


# --- The moves

_MAX_SIMILAR_MOVES = 4
"""Maximum number of moves that are shown with the same problem."""
_MAX_REASONS = 5
_NOTED_CONDITIONS = frozenset({MoveCondition.BLOCKED, MoveCondition.DRIFTED, MoveCondition.GONE})
"""These conditions are shown in addition to the state of a move, because the state does not imply them."""

WORD_COLOURS = {"blocked": "31", "drifted": "1;31", "copying": "35", "copied": "35", "leaving": "35", "done": "32"}


def move_lines(moves: Sequence[MoveItem], options: RenderOptions, *, show_all: bool = False) -> list[str]:
    """Return a table of the moves; if there are too many, the most urgent ones and a count of the others."""
    shown = moves if show_all or len(moves) <= MAX_ROWS else _most_urgent(moves)
    lines = render_table(_MOVE_COLUMNS, shown, options)
    if len(shown) < len(moves):
        shown_numbers = {move.number for move in shown}
        hidden = Counter(move.agreement for move in moves if move.number not in shown_numbers)
        counts = ", ".join(f"{hidden[condition]:,} {condition}" for condition in MoveCondition if hidden[condition])
        text = f"{len(moves) - len(shown):,} more moves: {counts} (-o wide lists all)"
        lines += ["", *wrap_text(text, options.width), *_reason_lines(moves, options)]
    return lines


def _most_urgent(moves: Sequence[MoveItem]) -> list[MoveItem]:
    """Return at most `MAX_ROWS` moves, the most urgent first, and only a few with the same problem."""
    urgency: dict[str, int] = {condition: number for number, condition in enumerate(MoveCondition)}
    similar: Counter[tuple[str, str]] = Counter()
    found: list[MoveItem] = []
    for move in sorted(moves, key=lambda move: (urgency[move.agreement], move.number)):
        similar[move.agreement, move.why] += 1
        if similar[move.agreement, move.why] <= _MAX_SIMILAR_MOVES:
            found.append(move)
            if len(found) == MAX_ROWS:
                break
    return found


def _reason_lines(moves: Sequence[MoveItem], options: RenderOptions) -> list[str]:
    """Return why moves are blocked or have drifted, the most frequent reasons first."""
    reasons = Counter(move.why for move in moves if move.agreement in {MoveCondition.BLOCKED, MoveCondition.DRIFTED})
    lines = []
    for why, count in reasons.most_common(_MAX_REASONS):
        lines += wrap_text(
            f"{pluralize(count, 'move')}: {options.complete(escape_unprintable(why))}", options.width, "  "
        )
    if len(reasons) > _MAX_REASONS:
        lines.append(f"  {len(reasons) - _MAX_REASONS:,} more reasons")
    return ["", "Problems:", *lines] if lines else []


def _format_state(move: MoveItem) -> str:
    """``waiting``; ``waiting, blocked``."""
    if move.agreement == MoveCondition.LEFT:
        return move.agreement
    return f"{move.state}, {move.agreement}" if move.agreement in _NOTED_CONDITIONS else move.state


def _format_progress(move: MoveItem) -> str:
    """``25 %, 12 MiB/s``; "" if nothing is copied."""
    parts = []
    if move.bytes_total and move.bytes_done is not None:
        parts.append(f"{to_percent(min(1.0, move.bytes_done / move.bytes_total))} %")
    if move.bytes_per_second:
        parts.append(format_rate(move.bytes_per_second))
    return ", ".join(parts)


_MOVE_COLUMNS: tuple[Column[MoveItem], ...] = (
    Column("MOVE", lambda move: move.number, right=True),
    Column("SHARD", lambda move: move.shard_id, right=True),
    Column("DB.POLICY", format_policy_of, drop_priority=2, can_shorten=True),
    Column("GROUP", lambda move: move.group_id, right=True, drop_priority=4),
    Column("FROM", lambda move: move.from_node and f"n{move.from_node}"),
    Column("TO", lambda move: move.to_node and f"n{move.to_node}"),
    Column("STATE", _format_state, style=lambda _: WORD_COLOURS),
    Column("PROGRESS", _format_progress, drop_priority=1),
    Column("SIZE", lambda move: format_size(move.size_bytes), right=True, drop_priority=3),
    Column(
        "WHY",
        lambda move: move.why,
        drop_priority=5,
        min_width=MIN_REASON_WIDTH,
        below=lambda move: move.why,
        has_advice=True,
    ),
)
