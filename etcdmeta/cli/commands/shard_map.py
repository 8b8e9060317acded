"""``etcdmeta shard map`` and ``shard timeline``: draw which node owns which shard, now and in the past.

The map has a row for each node and a column for each shard. The timeline of one shard has a row for each node, and the
time goes from left to right. If there are more shards, or more events, than columns, one column stands for several of
them and shows the worst state, so that a single failed owner among thousands is visible.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from itertools import groupby
from typing import TYPE_CHECKING

from etcdmeta.cli.commands.shard import ShardIds, app
from etcdmeta.cli.commands.shard_options import ShardOptions, make_status_view
from etcdmeta.cli.display.shard_screen import MARK_COLOURS
from etcdmeta.cli.display.table import COLUMN_GAP as _GAP
from etcdmeta.cli.display.table import HEALTH_COLOURS, RenderOptions
from etcdmeta.cli.display.text import display_width, escape_unprintable, to_ascii, wrap_text
from etcdmeta.cli.runtime.app import subcommand
from etcdmeta.cli.runtime.session import CONNECT_SECONDS, CliSession
from etcdmeta.cli.runtime.terminal import print_screens
from etcdmeta.model.entities import ZONE_LABEL
from etcdmeta.model.health import Health, NodeAvailability, ShardStatus, shown_status
from etcdmeta.model.names import pluralize
from etcdmeta.report.listing import Listing
from etcdmeta.report.shard_explain import ShardHistory, read_shard_history
from etcdmeta.report.shard_json import summary_json
from etcdmeta.report.shard_map import ShardEventItem, ShardMapItem, make_map
from etcdmeta.report.shard_overview import OWNER_SYMBOLS
from etcdmeta.report.shard_status import AlarmCheck
from etcdmeta.report.text import format_time_to_second

if TYPE_CHECKING:
    from etcdmeta.store import HistoryEntry

_MIN_COLUMNS = 10


def _symbol(condition: str, options: RenderOptions) -> str:
    symbol = OWNER_SYMBOLS[condition]
    return symbol.mark if options.marks else symbol.letter


def _worst_first(conditions: Iterable[str]) -> list[str]:
    return sorted(conditions, key=lambda condition: -OWNER_SYMBOLS[condition].severity)


def _explain_symbols(drawn: Collection[str], options: RenderOptions) -> list[str]:
    """Return the entries of a legend for the owners' symbols that were drawn."""
    symbols = {condition: _symbol(condition, options) for condition in _worst_first(OWNER_SYMBOLS)}
    return [f"{symbol} {condition}" for condition, symbol in symbols.items() if symbol in drawn]


@subcommand(app, "map", epilog="If there are more shards than columns, a column shows the worst of several shards.")
def shard_map(session: CliSession, shards: ShardOptions) -> None:
    """Draw which node owns which shard.

    The nodes are grouped by zone; the oldest shards are on the left.
    """
    view = make_status_view(session, shards)
    if not session.output.is_table:  # Only these formats have the verdict.
        view = AlarmCheck().complete(view, session.store(), session.remaining_seconds(CONNECT_SECONDS))
    nodes = make_map(view)
    if session.output.is_table and not view.statuses:
        session.note("no shard matches the filter" if view.filtered else "there are no shards yet")
        return
    listing = Listing(
        ShardMapItem,
        nodes,
        name=lambda item: str(item.node_id),
        csv_cells={"shards": lambda item: ",".join(f"{owned.shard_id}:{owned.mark}" for owned in item.shards)},
        summary=summary_json(view.summary),
        warnings=view.warnings,
    )
    screen = map_lines(list(view.statuses.outlines()), nodes, session.output.render_options())
    print_screens(session, [screen], listing, view.snapshot_info)


# --- Drawing the map

_HEALTH_LETTERS = {
    Health.UNAVAILABLE: "U",
    Health.UNKNOWN: "?",
    Health.DEGRADED: "D",
    Health.ORPHAN: "O",
    Health.SURPLUS: "S",
    Health.OK: ".",
}
_MAX_HOST_WIDTH = 20
_Cell = tuple[str, str]
"""A symbol and its colour; the colour "" means none."""


def map_lines(statuses: Sequence[ShardStatus], nodes: Sequence[ShardMapItem], options: RenderOptions) -> list[str]:
    """Return the lines of the map. In a pipe, every shard has a column of its own."""
    ordered = sorted(statuses, key=lambda status: (status.start, status.group_id, status.shard_id))
    headings = _row_headings(nodes, options)
    heading_width = max(map(display_width, headings), default=0)
    if options.width is None:
        max_columns = max(1, len(ordered))
    else:
        max_columns = max(_MIN_COLUMNS, options.width - heading_width - len(_GAP))
    per_column = max(1, -(-len(ordered) // max_columns))
    columns = [ordered[first : first + per_column] for first in range(0, len(ordered), per_column)]
    column_of = {status.shard_id: place // per_column for place, status in enumerate(ordered)}
    indent = " " * heading_width + _GAP
    lines = [indent + line for line in _column_headings(columns, per_column)]
    healths = [_health_cell(column) for column in columns]
    lines.append(f"{'health':<{heading_width}}{_GAP}{_join_cells(healths, options)}")
    drawn: set[str] = set()
    zone: str | None = None
    has_zones = any(node.zone for node in nodes)
    for node, heading in zip(nodes, headings, strict=True):
        if has_zones and node.zone != zone:
            zone = node.zone
            title = f"{ZONE_LABEL} {escape_unprintable(zone)}" if zone else f"no {ZONE_LABEL}"
            lines.append(options.paint(title, "1"))
        conditions = defaultdict[int, set[str]](set)
        for owned in node.shards:
            conditions[column_of[owned.shard_id]].add(owned.mark)
        owners = [_owner_cell((), options)] * len(columns)
        for column, found in conditions.items():
            owners[column] = _owner_cell(found, options)
        drawn.update(symbol for symbol, _ in owners)
        lines.append(_pad(heading, heading_width) + _GAP + _join_cells(owners, options))
    about = f"{pluralize(len(ordered), 'shard')}, oldest on the left"
    if per_column > 1:
        about += f"; each column shows the worst of {per_column}"
    legend = _legend(drawn, {letter for letter, _ in healths}, options)
    lines += ["", *(line for text in (about, *legend) for line in wrap_text(text, options.width))]
    return [to_ascii(line) for line in lines] if options.ascii else lines


def _row_headings(nodes: Sequence[ShardMapItem], options: RenderOptions) -> list[str]:
    """``n3 h3:8088  1 down``: id, host, number of shards, and the state of the node if it is not live."""
    id_width = max((len(f"n{node.node_id}") for node in nodes), default=0)
    count_width = max((len(str(len(node.shards))) for node in nodes), default=0)
    hosts = [options.shorten(escape_unprintable(node.host), _MAX_HOST_WIDTH) for node in nodes]
    host_width = max(map(display_width, hosts), default=0)
    return [
        f"{f'n{node.node_id}':<{id_width}} {_pad(host, host_width)} {len(node.shards):>{count_width}}"
        + (" database" if node.database_problem else "")
        + (f" {node.node}" if node.node in (NodeAvailability.DOWN, NodeAvailability.GONE) else "")
        for node, host in zip(nodes, hosts, strict=True)
    ]


def _pad(text: str, width: int) -> str:
    return text + " " * (width - display_width(text))


def _column_headings(columns: Sequence[Sequence[ShardStatus]], per_column: int) -> list[str]:
    """Return lines with the ids of the shards, written downwards; none if a column stands for several shards."""
    if per_column > 1:
        return []
    ids = [str(column[0].shard_id) for column in columns]
    height = max(map(len, ids), default=0)
    return ["".join(text.rjust(height)[line] for text in ids) for line in range(height)]


def _health_cell(column: Sequence[ShardStatus]) -> _Cell:
    worst = min((status.health for status in column), key=lambda health: health.severity)
    return _HEALTH_LETTERS[worst], "" if worst is Health.OK else HEALTH_COLOURS[worst]


def _owner_cell(conditions: Collection[str], options: RenderOptions) -> _Cell:
    if not conditions:
        return _no_owner_symbol(options), ""
    worst = _worst_first(conditions)[0]
    return _symbol(worst, options), OWNER_SYMBOLS[worst].colour if options.marks else ""


def _no_owner_symbol(options: RenderOptions) -> str:
    return "·" if options.marks else "."


def _join_cells(cells: Sequence[_Cell], options: RenderOptions) -> str:
    """Join the cells. Neighbours of the same colour share one escape sequence, which makes the output much smaller."""
    runs = ((colour, "".join(symbol for symbol, _ in run)) for colour, run in groupby(cells, key=lambda cell: cell[1]))
    return "".join(options.paint(text, colour) if colour else text for colour, text in runs)


def _legend(symbols: Collection[str], health_letters: Collection[str], options: RenderOptions) -> list[str]:
    """Return a text about the symbols that were drawn for owners, if there are any, and one about the health."""
    owners = _explain_symbols(symbols, options)
    if (no_owner := _no_owner_symbol(options)) in symbols:
        owners.append(f"{no_owner} none")
    healths = [f"{letter} {health}" for health, letter in _HEALTH_LETTERS.items() if letter in health_letters]
    about_health = f"health: {_GAP.join(healths)}"
    return [_GAP.join(owners), about_health] if owners else [about_health]


@subcommand(app, "timeline", epilog="The history goes back as far as the ledger is kept and etcd is not compacted.")
def timeline(session: CliSession, ids: ShardIds) -> None:
    """Draw which nodes owned a shard at what time.

    Below the drawing, all changes of the shard are listed.
    """
    snapshot, info = session.read_snapshot()
    for shard_id in ids:
        snapshot.shard(shard_id)  # raises `ShardNotFound`
    histories = {
        shard_id: read_shard_history(session.store(), shard_id, session.remaining_seconds()) for shard_id in ids
    }
    listing = Listing(
        ShardEventItem,
        [
            ShardEventItem.of(event, shard_id=shard_id)
            for shard_id, history in histories.items()
            for event in history.events
        ],
        name=lambda item: item.operation_id,
        warnings=[f"shard {shard_id}: {history.gap}" for shard_id, history in histories.items() if history.gap],
    )
    now, options = time.time_ns(), session.output.render_options()
    screens = (timeline_lines(shard_id, history, now, options) for shard_id, history in histories.items())
    print_screens(session, screens, listing, info)


# --- Drawing the timeline

PIPE_COLUMNS = 60
"""Width of the drawing if the output is not a terminal."""
_UNKNOWN_OWNERS = "-"


def timeline_lines(shard_id: int, history: ShardHistory, now: int, options: RenderOptions) -> list[str]:
    """Return the lines of the drawing and, below it, of the events, oldest first."""
    lines = [options.paint(f"shard {shard_id}", "1")]
    lines += _draw_timeline(history.events, now, options) if history.events else []
    texts = [_describe_event(event) for event in history.events]
    if history.gap:
        texts.append(f"The history is incomplete: {options.complete(history.gap)}.")
    for text in map(escape_unprintable, texts):
        lines += wrap_text(to_ascii(text) if options.ascii else text, options.width)
    return lines


def _describe_event(event: HistoryEntry) -> str:
    text = f"{format_time_to_second(event.time)}{_GAP}{event.summary}, by {event.actor}"
    return text if event.generation is None else f"{text} (generation {event.generation})"


def _draw_timeline(events: Sequence[HistoryEntry], now: int, options: RenderOptions) -> list[str]:
    node_ids = sorted({owner.node_id for event in events for owner in event.owners or ()})
    heading_width = max((len(f"n{node_id}") for node_id in node_ids), default=0)
    width = PIPE_COLUMNS if options.width is None else max(_MIN_COLUMNS, options.width - heading_width - len(_GAP))
    begin, end = events[0].time, max(now, events[-1].time)
    columns = _divide_events(events, begin, end, width)
    lines = []
    drawn: set[str] = set()
    for node_id in node_ids:
        symbols = [_timeline_symbol(node_id, column, options) for column in columns]
        drawn.update(symbols)
        row = "".join(options.paint(symbol, MARK_COLOURS.get(symbol, "")) for symbol in symbols)
        lines.append(f"{f'n{node_id}':<{heading_width}}{_GAP}{row}".rstrip())
    first, last = format_time_to_second(begin), format_time_to_second(end)
    space = width - len(first) - len(last)
    axis = f"{first}{' ' * space}{last}" if space > 0 else f"{first} ..."
    legend = _explain_symbols(drawn, options)
    if _UNKNOWN_OWNERS in drawn:
        legend.append(f"{_UNKNOWN_OWNERS} not known any more")
    lines += [" " * heading_width + _GAP + axis, ""]
    return [*lines, _GAP.join(legend), ""] if legend else lines


def _divide_events(events: Sequence[HistoryEntry], begin: int, end: int, width: int) -> list[Sequence[HistoryEntry]]:
    """Return for each column the events whose results existed at that time. The last column has only the last one.

    The clocks of different machines differ, so an event can seem older than the one before it. Then the result of that
    one is not shown.
    """
    duration = max(1, end - begin)
    ends = [*(event.time for event in events[1:]), end]
    columns: list[Sequence[HistoryEntry]] = []
    for column in range(width - 1):
        column_begin, column_end = begin + duration * column // width, begin + duration * (column + 1) // width
        columns.append(
            [
                event
                for event, event_end in zip(events, ends, strict=True)
                if event.time < column_end and max(event.time, event_end) > column_begin
            ]
        )
    return [*columns, events[-1:]]


def _timeline_symbol(node_id: int, events: Sequence[HistoryEntry], options: RenderOptions) -> str:
    """Return the worst status that the node had after one of the events."""
    statuses = [shown_status(owner) for event in events for owner in event.owners or () if owner.node_id == node_id]
    if not statuses:
        return _UNKNOWN_OWNERS if any(event.owners is None for event in events) else " "
    conditions = [status if status in OWNER_SYMBOLS else "unknown" for status in statuses]
    return _symbol(_worst_first(conditions)[0], options)
