"""Renders tables and ``Name: value`` lists.

Output to a pipe contains everything. On a terminal, tables that are too wide are reduced; see `Column`. They are laid
out here and not by rich, because 10,000 rows must be drawn within a second.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from itertools import repeat, zip_longest
from typing import Any, Generic, TypeVar

from etcdmeta.cli.display.text import count_rows, display_width, escape_unprintable, shorten, to_ascii, wrap_words
from etcdmeta.model.health import Health
from etcdmeta.report.listing import Column
from etcdmeta.report.printed_commands import add_connection_flags

COLUMN_GAP = "  "
MIN_NAME_WIDTH = 12
MIN_TEXT_WIDTH = 20

HEALTH_COLOURS = {
    Health.UNAVAILABLE: "1;31",
    Health.UNKNOWN: "1;35",
    Health.DEGRADED: "31",
    Health.ORPHAN: "35",
    Health.SURPLUS: "35",
    Health.OK: "32",
}
"""Colours as numbers of an SGR escape sequence.

Red, magenta and green are readable on dark and on light terminals. Yellow, cyan and blue are readable on only one.
"""

_remember = lru_cache(maxsize=4096)
"""The cells of a long table repeat. Each text is made and stored once."""

_MAX_INDENT = 9
_WORD = re.compile(r"(?:`[^`]*`|,(?=[0-9]{3}\b(?!\.))|[^ ,])+,*|,+")
"""What stays on one line: a word, an item of a list with its comma, a number such as 4,000, a command."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class RenderOptions:
    """What the output can show, and what the user asked for.

    - ``width``, ``height``: size of the terminal; None: not a terminal, so nothing is cut or wrapped.
    - ``marks``: show an owner's status as a mark (``●``) instead of a word.
    - ``wide``, ``quiet``: the options ``-o wide`` and ``-q``.
    - ``flags``: the global options that were given.
    """

    width: int | None = None
    marks: bool = False
    colour: bool = False
    ascii: bool = False
    wide: bool = False
    quiet: bool = False
    height: int | None = None
    flags: Mapping[str, Any] = field(default_factory=dict)

    def count_rows(self, lines: Iterable[str]) -> int:
        """Return how many rows of the terminal the lines take."""
        return sum(count_rows(line, self.width) for line in lines)

    def complete(self, advice: str) -> str:
        """Add the connection flags to the commands in our own words; see `etcdmeta.report.printed_commands`."""
        return add_connection_flags(advice, self.flags)

    def shorten(self, text: str, width: int) -> str:
        """Cut the text to ``width`` cells; see `etcdmeta.cli.display.text.shorten`."""
        return shorten(to_ascii(text), width, "...") if self.ascii else shorten(text, width)

    def paint(self, text: str, colour: str) -> str:
        """Add the escape sequences for a colour, if colours are enabled. The colour "" changes nothing."""
        return f"\x1b[{colour}m{text}\x1b[0m" if self.colour and colour else text


def render_table(columns: Sequence[Column[T]], items: Sequence[T], options: RenderOptions) -> list[str]:
    """Return `table_lines` as a list."""
    return list(table_lines(columns, items, options))


def table_lines(columns: Sequence[Column[T]], items: Sequence[T], options: RenderOptions) -> Iterator[str]:
    """Yield the lines of a table, the first with the column titles.

    With ``-o wide`` and in a pipe, it contains everything. Otherwise it is fitted to the terminal. Columns that can be
    left out are so if all their cells are empty.
    """
    shown = [_FilledColumn(column, items, options) for column in columns if options.wide or not column.wide]
    shown = [column for column in shown if any(column.cells) or not (items and column.spec.drop_priority)]
    below: list[_FilledColumn[T]] = []
    if options.width is not None and not options.wide:
        below = _fit_columns(shown, items, options, options.width)
    yield COLUMN_GAP.join(column.pad(column.spec.title) for column in shown).rstrip()
    if not (below or options.colour or any(column.is_wrapped for column in shown)):
        rows = zip(*(column.padded_cells() for column in shown), strict=True)
        yield from map(str.rstrip, map(COLUMN_GAP.join, rows))
        return
    for number, item in enumerate(items):
        cells = [column.wrap(column.cells[number]) for column in shown]
        for row in zip_longest(*cells, fillvalue=""):
            yield COLUMN_GAP.join(column.pad(text, item) for column, text in zip(shown, row, strict=True)).rstrip()
        for column in below:
            if column.cells[number]:
                indent = " " * min(shown[0].width + len(COLUMN_GAP), _MAX_INDENT)
                parts = _wrap(column.cells[number], (options.width or 0) - len(indent))
                yield from (indent + column.paint(part, item) for part in parts)


class _FilledColumn(Generic[T]):
    """A column with its cells. ``width``: how wide it is drawn. Wider cells are wrapped."""

    def __init__(self, spec: Column[T], items: Sequence[T], options: RenderOptions) -> None:
        self.spec = spec
        self.cells = _format_cells(list(map(spec.text, items)), only_ascii=options.ascii)
        if spec.has_advice:
            self.cells = list(map(options.complete, self.cells))
        widths = map(len, self.cells) if self._is_ascii else map(display_width, set(self.cells))
        self.width = max(display_width(spec.title), max(widths, default=0))
        self.is_wrapped = False
        self._options = options

    @property
    def _is_ascii(self) -> bool:
        """Whether the length of each cell is its width."""
        return all(map(str.isascii, self.cells))

    @property
    def min_width(self) -> int:
        """The width that the column needs, unless other columns are left out first."""
        return self.narrowest if self.spec.min_width else self.width

    @cached_property
    def narrowest(self) -> int:
        """The smallest width at which the cells are still readable."""
        if self.spec.can_shorten:
            return min(self.width, MIN_NAME_WIDTH)
        words = {self.spec.title, *(word for cell in set(self.cells) for word in _WORD.findall(cell))}
        return min(self.width, max(self.spec.min_width or MIN_TEXT_WIDTH, *map(display_width, words)))

    def with_title(self, item: T) -> str:
        """The cell as a text below its row."""
        text = self.spec.text(item)
        return "" if text in (None, "", "-") else f"{self.spec.title.lower()}: {text}"

    def shrink(self, cells: int) -> None:
        """Make the column narrower by this number of cells, if possible."""
        width = max(self.narrowest, self.width - cells)
        if width < self.width:
            self.width = width
            self.is_wrapped = not self.spec.can_shorten
            if self.spec.can_shorten:
                self.cells = [self._options.shorten(cell, width) for cell in self.cells]

    def wrap(self, cell: str) -> list[str]:
        return _wrap(cell, self.width) if self.is_wrapped else [cell]

    def pad(self, text: str, item: T | None = None) -> str:
        """Colour the text, and fill it up to the width of the column. Without an item, it is the title."""
        padding = " " * (self.width - display_width(text))
        painted = text if item is None else self.paint(text, item)
        return padding + painted if self.spec.right else painted + padding

    def padded_cells(self) -> Iterator[str]:
        """All cells, without colours."""
        if self._is_ascii:
            return map(str.rjust if self.spec.right else str.ljust, self.cells, repeat(self.width))
        return map(_remember(self.pad), self.cells)

    def paint(self, text: str, item: T) -> str:
        if not self._options.colour or self.spec.style is None or not text:
            return text
        colours = self.spec.style(item)
        for word, colour in {text: colours}.items() if isinstance(colours, str) else colours.items():
            text = text.replace(word, self._options.paint(word, colour))
        return text


def _format_cells(values: Sequence[str | int | None], *, only_ascii: bool) -> list[str]:
    if all(map(isinstance, values, repeat(int))):
        return list(map(_remember(str), values))

    @_remember
    def format_cell(value: str | int | None) -> str:
        text = "-" if value is None else escape_unprintable(str(value))
        return to_ascii(text) if only_ascii else text

    return list(map(format_cell, values))


def _fit_columns(
    columns: list[_FilledColumn[T]], items: Sequence[T], options: RenderOptions, width: int
) -> list[_FilledColumn[T]]:
    """Make the table fit into ``width`` cells. Returns the texts to print below the rows."""
    below: list[_FilledColumn[T]] = []
    while _total_width(column.min_width for column in columns) > width:
        dropped = max(columns, key=lambda column: column.spec.drop_priority)
        spec = dropped.spec
        if not spec.drop_priority:
            break
        place = columns.index(dropped)
        columns[place : place + 1] = [] if spec.instead is None else [_FilledColumn(spec.instead, items, options)]
        if spec.below is not None:
            below.insert(0, _FilledColumn(spec._replace(text=spec.below), items, options))
    while _total_width(column.narrowest for column in columns) > width and len(columns) > 1:
        moved = max(reversed(columns[1:]), key=lambda column: column.narrowest > MIN_NAME_WIDTH)
        columns.remove(moved)
        below.insert(0, _FilledColumn(moved.spec._replace(text=moved.with_title), items, options))
    for column in sorted(columns, key=lambda c: (not c.spec.min_width, not c.spec.can_shorten, -c.width)):
        excess = _total_width(column.width for column in columns) - width
        if excess > 0:
            column.shrink(excess)
    return below


def _total_width(widths: Iterable[int]) -> int:
    return sum(width + len(COLUMN_GAP) for width in widths) - len(COLUMN_GAP)


def _wrap(text: str, width: int) -> list[str]:
    """Wrap a text to lines of ``width`` cells. A longer word gets a line of its own."""
    if display_width(text) <= width:
        return [text]
    lines, start = [], 0
    for word in _WORD.finditer(text):
        if word.start() > start and display_width(text[start : word.end()]) > width:
            lines.append(text[start : word.start()].rstrip())
            start = word.start()
    return [*lines, text[start:]]


# --- Lists of fields


def format_fields(fields: Sequence[tuple[str, str | int]]) -> list[str]:
    """Format (name, value) pairs as ``Name:  value`` lines with aligned values.

    A pair with the name "" continues the value above it on a new line.
    """
    width = max((len(name) for name, _ in fields), default=0)
    return [f"{name and name + ':':<{width + 1}}  {escape_unprintable(str(value))}".rstrip() for name, value in fields]


# --- Headers

_VERDICT_WIDTH = 11


def verdict_lines(verdict: Health, facts: Sequence[str], options: RenderOptions) -> list[str]:
    """Return the first lines of a screen: the verdict, and the facts beside it."""
    word = verdict.upper()
    first, *rest = join_to_width(facts, " · ", max(_VERDICT_WIDTH, len(word) + 1), options)
    return [options.paint(word, HEALTH_COLOURS[verdict]) + first[len(word) :], *rest]


def join_to_width(parts: Sequence[str], separator: str, indent: int, options: RenderOptions) -> list[str]:
    """Join the parts to as few lines as possible, each indented by ``indent`` cells."""
    lines = [" " * indent + parts[0]]
    for part in parts[1:]:
        joined = lines[-1] + separator + part
        if options.width is None or display_width(joined) <= options.width:
            lines[-1] = joined
        else:
            lines += wrap_words(part, options.width, " " * indent, " " * indent)
    return lines
