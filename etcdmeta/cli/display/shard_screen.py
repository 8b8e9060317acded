"""Draws the screen of `shard status`: the verdict, counts, a table of the shards, a legend, and the next command.

A pipe gets everything. On a terminal:

- If the table is too wide, columns are left out; see `status_table`.
- If there are more shards than lines, the screen shows the worst ones, and above them an overview of all problems. With
  a filter or ``-o wide``, it shows the overview and all shards.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from itertools import chain
from math import isfinite
from operator import attrgetter
from sys import intern

from etcdmeta.cli.display.next_steps import next_lines
from etcdmeta.cli.display.table import (
    COLUMN_GAP,
    HEALTH_COLOURS,
    RenderOptions,
    join_to_width,
    table_lines,
    verdict_lines,
)
from etcdmeta.cli.display.text import escape_unprintable, to_ascii
from etcdmeta.model.health import Health, HealthSummary, OwnerDetails, ShardStatus, format_seconds
from etcdmeta.model.names import format_policy, name_nodes, pluralize
from etcdmeta.model.states import OwnerStatus
from etcdmeta.model.times import format_time
from etcdmeta.report.advice import Advice
from etcdmeta.report.listing import MIN_REASON_WIDTH, Column
from etcdmeta.report.printed_commands import has_command
from etcdmeta.report.shard_overview import (
    CONDITION_NAMES,
    LABEL_WIDTH,
    OWNER_SYMBOLS,
    active_plan_lines,
    is_copy_waiting,
    problem_lines,
    running_copy_lines,
)
from etcdmeta.report.shard_status import StatusView
from etcdmeta.report.shard_troubles import OF_HEALTH
from etcdmeta.report.size_text import format_data_size, format_size_cell
from etcdmeta.report.text import (
    describe_copy,
    describe_lag,
    format_optional_time,
    format_owner_words,
    format_period,
    format_period_start,
    format_rate,
    format_size,
)
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.verdicts import list_reasons

_SMALL_TERMINAL_LINES = 32
"""On a terminal with fewer lines, the overview is shorter, so that more shards fit."""

_MAX_REASONS = 3
_IN_COUNTS = {*OF_HEALTH.values(), TroubleKind.SHARDS_IN_MAINTENANCE}
"""The line that counts the shards by their health shows these troubles."""

MARK_COLOURS = {symbol.mark: symbol.colour for symbol in OWNER_SYMBOLS.values() if symbol.colour}


def status_screen(view: StatusView, options: RenderOptions) -> list[str]:
    """Return the lines of the screen."""
    return list(status_lines(view, options))


def status_lines(view: StatusView, options: RenderOptions) -> Iterable[str]:
    """Like `status_screen`, but the lines of a long table are made when they are read."""
    advice = [] if options.quiet else view.advise(max_nodes=1 if _is_small_terminal(options) else 3)
    # The shard of a copy that does not advance may well be ok.
    stalled = view.statuses.of_kind(lambda s: any(owner.stalled or is_copy_waiting(owner) for owner in s.owners))
    summary = (
        _overview_lines(view, options) if stalled or _lists_all_shards(view, options) else _plan_lines(view, options)
    )
    header = [] if options.quiet else _header(view, options)
    above = [] if options.quiet else [*header, *_fit_labelled_lines(summary, options)]
    below = _footer((status for status, _ in view.statuses.kinds()), advice, options)
    table: Iterable[str]
    if _is_too_long(view, options, len(above) + 1 + options.count_rows(below)):
        if not options.quiet:
            above = [*header, *_fit_labelled_lines(_overview_lines(view, options), options)]
        # The legend of all shards is at least as long as that of the shown ones, so the screen still fits.
        shown = _find_fitting_shards(view, options, len(above) + 1 + options.count_rows(below))
        table, below = _shortened_table(view, shown, options), _footer(shown, advice, options)
    elif view.statuses:
        table = status_table(_table_rows(view, options), options, view.statuses.sizes())
    elif options.quiet:
        table = []
    else:
        table = ["No shard matches the filter." if view.filtered else "There are no shards yet."]
    lines = chain(above, [""], table, below) if above else table
    return map(to_ascii, lines) if options.ascii else lines


def _lists_all_shards(view: StatusView, options: RenderOptions) -> bool:
    """Whether the table has all selected shards, however many they are."""
    return options.width is None or options.wide or view.filtered


def _is_small_terminal(options: RenderOptions) -> bool:
    return options.height is not None and options.height < _SMALL_TERMINAL_LINES


# --- Above the table


def _header(view: StatusView, options: RenderOptions) -> list[str]:
    """Return the lines with the verdict, the cluster, and the counts of shards and copies."""
    summary, info = view.summary, view.snapshot_info
    facts = [f"cluster {info.cluster_id}", f"generation {info.generation}", *_describe_nodes(summary)]
    if isfinite(info.age) or not view.problem:
        facts.append(describe_lag(info.age))
    if view.snapshot.cluster is not None and view.snapshot.cluster.is_read_only_by_operator and view.filtered:
        facts.append("read-only")
    reasons = list_reasons(trouble for trouble in view.findings if trouble.kind not in _IN_COUNTS)
    if _is_small_terminal(options) and len(reasons) > _MAX_REASONS + 1:
        reasons[_MAX_REASONS:] = [f"{len(reasons) - _MAX_REASONS} more in `etcdmeta health`"]
    facts += map(options.complete, reasons)
    if view.problem and not view.is_outdated:
        facts.append(options.complete(view.problem))
    if view.problem and view.is_from_agents:
        facts.append("showing what the agents know")
    return [*verdict_lines(summary.verdict, facts, options), *join_to_width(_describe_counts(view), " · ", 0, options)]


def _describe_nodes(summary: HealthSummary) -> list[str]:
    text = pluralize(summary.nodes, "node")
    if summary.down:
        text += f", {len(summary.down):,} down"
    if databases := len(summary.databases_down):
        text += f" ({pluralize(databases, 'database')})"
    if not summary.unreported:
        return [text]
    if len(summary.unreported) == summary.nodes:
        return [text, "liveness not reported"]
    return [text, f"liveness not reported by {name_nodes(summary.unreported)}"]


def _describe_counts(view: StatusView) -> list[str]:
    """``12 shards: 10 ok, 2 degraded``, their size, ``1 copying (43 %, 12 MiB/s, 4 min left)``."""
    summary = view.summary
    text = pluralize(summary.shards, "shard")
    counts = [f"{n:,} {health}" for health in reversed(Health) if (n := summary.by_health.get(health))]
    if counts:
        text += f": {', '.join(counts)}"
    facts = [text]
    if view.statuses.sizes():
        facts.append(format_data_size(view.statuses.total_size()))
    if summary.copying:
        details = describe_copy(summary.copies)
        facts.append(f"{summary.copying} copying" + (f" ({', '.join(details)})" if details else ""))
    if summary.misplaced:
        facts.append(f"{pluralize(summary.misplaced, 'copy', 'copies')} misplaced")
    if summary.deleted:
        facts.append(f"{summary.deleted} deleted")
    return facts


def _overview_lines(view: StatusView, options: RenderOptions) -> list[str]:
    """Return lines about all shards, for a table that may not fit on one page."""
    brief = _is_small_terminal(options) and not _lists_all_shards(view, options)
    plans = _plan_lines(view, options, max_plans=1 if brief else 2)
    copies = [] if brief and plans else running_copy_lines(view.statuses, after_plans=bool(plans))
    return [*problem_lines(view.statuses, brief=brief, width=options.width), *plans, *copies]


def _plan_lines(view: StatusView, options: RenderOptions, *, max_plans: int = 2) -> list[str]:
    """With a filter, there are no lines about plans: they may move other shards than the selected ones."""
    return [] if view.filtered else list(map(options.complete, active_plan_lines(view.snapshot, max_plans=max_plans)))


def _fit_labelled_lines(lines: Sequence[str], options: RenderOptions) -> list[str]:
    """Cut the lines to the width of the terminal, and print their labels in bold."""
    fitted = []
    for line in map(escape_unprintable, lines):
        text = line if options.width is None or has_command(line) else options.shorten(line, options.width)
        label = text[:LABEL_WIDTH].rstrip()
        fitted.append(options.paint(label, "1") + text[len(label) :] if label else text)
    return fitted


# --- Below the table


def _footer(shown: Iterable[ShardStatus], advice: Sequence[Advice], options: RenderOptions) -> list[str]:
    """Return the legend of the shards that are shown, and the suggested commands."""
    if options.quiet:
        return []
    lines = []
    if options.marks and (legend := _legend(shown)):
        lines += join_to_width(legend, "  ", 0, options)
    lines += next_lines(advice, options)
    return ["", *lines] if lines else []


def _legend(shown: Iterable[ShardStatus]) -> list[str]:
    used = {owner.condition for status in shown for owner in status.owners}
    return [
        f"{symbol.mark} {CONDITION_NAMES.get(condition, condition)}"
        for condition, symbol in OWNER_SYMBOLS.items()
        if condition in used
    ]


# --- The table


def _table_rows(view: StatusView, options: RenderOptions) -> list[ShardStatus]:
    """Only the wide columns show the past of owners, and only of those that are not active."""
    unusual = view.statuses.of_kind(lambda s: options.wide and any(o.status != OwnerStatus.ACTIVE for o in s.owners))
    complete = {status.shard_id: status for status in unusual}
    return [complete.get(status.shard_id, status) for status in view.statuses.outlines()]


def status_table(statuses: Sequence[ShardStatus], options: RenderOptions, sizes: Mapping[int, int]) -> Iterator[str]:
    """Return the lines of the table, the first with the column titles. ``sizes``: the known ones, by shard id."""
    separator = COLUMN_GAP if options.marks else ","
    format_owner, policy_name = _format_owner_mark if options.marks else format_owner_words, cache(format_policy)
    owner_texts: dict[int, str] = {}

    def format_owners(status: ShardStatus) -> str:
        key = id(status.owners)  # shards that are alike share the tuple, and its hash is slow
        if key not in owner_texts:
            owner_texts[key] = separator.join(map(format_owner, status.owners)) or "-"
        return owner_texts[key]

    # The sizes take their room from the start time, because moving the owners below the rows doubles the lines.
    start = _START._replace(drop_priority=2) if sizes else _START
    columns: tuple[Column[ShardStatus], ...] = (
        Column("SHARD", attrgetter("shard_id"), right=True),
        Column("DB.POLICY", lambda s: policy_name(s.database, s.policy), can_shorten=True),
        Column("GROUP", attrgetter("group_id"), right=True, drop_priority=5),
        Column("SPAN", lambda s: format_period(s.start, s.end), drop_priority=4, instead=start),
        Column("HEAT", lambda s: f"({s.heat})" if s.is_deleted else s.heat, drop_priority=3),
        Column("READY", lambda s: "-" if s.is_deleted else f"{s.ready}/{s.wanted}"),
        Column("OWNERS", format_owners, style=lambda _: MARK_COLOURS, drop_priority=2, below=format_owners),
        Column("HEALTH", attrgetter("health"), style=lambda s: HEALTH_COLOURS[s.health]),
        Column("START", lambda s: format_time(s.start), wide=True),
        Column("END", lambda s: format_time(s.end), wide=True),
        Column("EXPIRES", lambda s: format_optional_time(s.expires) or "never", wide=True),
        Column("TRUNCATED", lambda s: s.truncated_at and format_time(s.truncated_at), wide=True),
        _size_column(sizes),
        _copy_column("SOURCE", lambda owner: owner.record.source and f"n{owner.record.source}"),
        _copy_column("ATTEMPT", lambda owner: owner.record.attempt and owner.record.retries + 1),
        _copy_column("SINCE", lambda owner: format_optional_time(owner.record.since)),
        _copy_column("UPDATED", lambda owner: owner.progress and format_time(owner.progress.updated)),
        _copy_column("RATE", lambda owner: owner.progress and format_rate(owner.progress.bytes_per_second)),
        _copy_column("ETA", _format_time_left),
        Column("REVISION", attrgetter("revision"), right=True, wide=True),
        Column("REASON", attrgetter("reason"), drop_priority=6, min_width=MIN_REASON_WIDTH, below=_reason_below_owners),
    )
    return table_lines(columns, statuses, options)


def _format_owner_mark(owner: OwnerDetails) -> str:
    """``● n1``, ``◐ n3 43 %``."""
    return " ".join([f"{OWNER_SYMBOLS[owner.condition].mark} n{owner.node_id}", *describe_copy(owner.progress)[:1]])


def _size_column(sizes: Mapping[int, int]) -> Column[ShardStatus]:
    """A node that reports no sizes may still say how large a running copy is."""
    if not sizes:
        return _copy_column("SIZE", lambda owner: owner.progress and format_size(owner.progress.bytes_total))
    # Rounded sizes repeat, so a long table needs each text only once.
    return Column("SIZE", lambda status: intern(format_size_cell(sizes.get(status.shard_id))), right=True)


def _copy_column(title: str, text: Callable[[OwnerDetails], object]) -> Column[ShardStatus]:
    """Return a column with one value for each owner that is not active, in the order of the column OWNERS."""

    def format_cell(status: ShardStatus) -> str:
        values = (text(owner) for owner in status.owners if owner.status != OwnerStatus.ACTIVE)
        return ",".join(str(value) for value in values if value) or "-"

    return Column(title, format_cell, wide=True)


def _format_time_left(owner: OwnerDetails) -> str:
    copy = owner.progress
    return "" if copy is None or copy.seconds_left is None else format_seconds(copy.seconds_left)


_START: Column[ShardStatus] = Column("START", lambda status: format_period_start(status.start), drop_priority=1)


def _reason_below_owners(status: ShardStatus) -> str:
    """Return "" if the reason only repeats what the column OWNERS shows, so that it needs no line of its own."""
    if status.is_deleted or status.health is Health.UNKNOWN or len(status.owners) < status.wanted:
        return status.reason
    unusual = [owner for owner in status.owners if owner.condition != "active"]
    repeats = not any(owner.impairment for owner in status.owners) and all(
        owner.condition in ("leaving", "gone")
        or (owner.condition == "down" and owner.down_since is None)  # otherwise the reason says for how long
        for owner in unusual
    )
    return "" if unusual and repeats else status.reason


# --- Tables with more rows than the terminal has lines

MIN_ROWS = 5
MIN_ROWS_SMALL_TERMINAL = 1
"""At least this many shards are shown, even if the terminal then has to scroll."""


def _is_too_long(view: StatusView, options: RenderOptions, other_lines: int) -> bool:
    """Whether the table must be shortened. ``other_lines``: number of lines above and below it."""
    if options.height is None or _lists_all_shards(view, options):
        return False
    return len(view.statuses) + other_lines + 1 > options.height


def _find_fitting_shards(view: StatusView, options: RenderOptions, other_lines: int) -> Sequence[ShardStatus]:
    """Return as many of the first shards as fit on the terminal."""
    assert options.height is not None  # `_is_too_long` has checked this
    available = options.height - other_lines - 3  # an empty line, the line about the others, the shell's prompt
    least = MIN_ROWS_SMALL_TERMINAL if _is_small_terminal(options) else MIN_ROWS
    most = max(least, min(available - 1, len(view.statuses)))
    first, sizes = view.statuses[:most], view.statuses.sizes()
    # A row can take several lines, because of its reason. Search for the highest number of rows that still fits.
    fitting = bisect_right(
        range(least, most + 1), available, key=lambda rows: len(list(status_table(first[:rows], options, sizes)))
    )
    return first[: least + max(0, fitting - 1)]


def _shortened_table(view: StatusView, shown: Sequence[ShardStatus], options: RenderOptions) -> list[str]:
    """Return a table of some shards, and a line that counts the others."""
    table = list(status_table(shown, options, view.statuses.sizes()))
    hidden = Counter(view.summary.by_health) - Counter(status.health for status in shown)
    return [*table, "", _describe_hidden_shards(hidden, options)] if hidden else table


def _describe_hidden_shards(counts: Counter[Health], options: RenderOptions) -> str:
    if set(counts) == {Health.OK}:
        text = f"{pluralize(counts.total(), 'more shard is', 'more shards are')} ok"
    else:
        text = f"{counts.total():,} more: {', '.join(f'{counts[h]:,} {h}' for h in Health if counts[h])}"
    hint = f" (to list them, use -o wide or a filter such as --health {max(counts, key=lambda h: h.severity)})"
    if options.width is None or len(text + hint) <= options.width:
        return text + hint
    return f"{text} (list them with -o wide)"
