"""Formats single values as text for terminals and pipes: names, numbers, sizes, times.

Names come from users and may contain anything: control characters, wide characters, text in any script. The functions
here escape what a terminal would interpret, and measure the width that the rest takes on the screen.
"""

from __future__ import annotations

import math
import os
import re
import textwrap
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import TextIO

from etcdmeta.errors import InvalidInput
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import CopyProgress
from etcdmeta.model.health import NodeAvailability, OwnerDetails, TotalCopyProgress, format_seconds
from etcdmeta.model.times import format_time

# Characters that are one cell wide. A set comparison is fast, and nearly all cells of a large table pass it.
_SINGLE_WIDTH_CHARACTERS = frozenset(map(chr, range(0x20, 0x7F))) | frozenset("·–…→●◐◑✖○⊘")
_ASCII_REPLACEMENTS = ((" · ", "; "), ("–", "-"), ("…", "..."), ("→", "->"))


def display_width(text: str) -> int:
    """Width on a terminal in cells. Wide characters, such as Chinese ones, take two."""
    if text.isascii() or _SINGLE_WIDTH_CHARACTERS.issuperset(text):
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def shorten(text: str, width: int, ellipsis: str = "…") -> str:
    """Cut the text to ``width`` cells. The ellipsis at the end shows that something is missing."""
    if display_width(text) <= width:
        return text
    while text and display_width(text) > width - len(ellipsis):
        text = text[:-1]
    return text + ellipsis


def to_ascii(text: str) -> str:
    """Replace our own symbols by similar ASCII characters, and escape the rest.

    For terminals and pipes that cannot show UTF-8.
    """
    if text.isascii():
        return text
    for symbol, replacement in _ASCII_REPLACEMENTS:
        text = text.replace(symbol, replacement)
    return text.encode("ascii", "backslashreplace").decode("ascii")


def escape_unprintable(text: str) -> str:
    """Escape the characters that a terminal would interpret instead of showing, such as control characters."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape", "surrogatepass").decode("ascii") for c in text)


def wrap_text(text: str, width: int | None, indent: str = "") -> list[str]:
    """Wrap the text to lines of at most ``width`` cells; None: one line.

    Every line begins with ``indent``. Lines after the first are indented by two more cells.
    """
    if width is None:
        return [indent + text]
    return wrap_words(text, width, indent, indent + "  ")


def wrap_words(text: str, width: int, first_indent: str = "", indent: str = "") -> list[str]:
    """Wrap the text at spaces. A command between backticks stays on one line, even if that gets too long."""
    joined = re.sub(r"`[^`]*`", lambda command: command[0].replace(" ", "\0"), text)
    lines = textwrap.wrap(
        joined,
        width,
        initial_indent=first_indent,
        subsequent_indent=indent,
        break_long_words=joined == text,
        break_on_hyphens=False,
    )
    return [line.replace("\0", " ") for line in lines]


_LABEL = re.compile(r" *(?:\S.{0,15}? {2,})?")
_COMMAND_LINE = re.compile(r" *(?:\S+: +)?etcd(?:meta|ctl) (?![0-9])")


def fit_to_terminal(text: str, stream: TextIO) -> str:
    """Wrap the lines that are too long for the stream, if it is a terminal. A value continues beside its label.

    Commands stay on one line, so that they can be pasted. So do coloured lines: their screen has laid them out.
    """
    width = _find_terminal_width(stream)
    if not width:
        return text
    lines = []
    for line in text.split("\n"):
        if len(line) <= width or "\x1b" in line or _COMMAND_LINE.match(line):
            lines.append(line)
        else:
            label = _LABEL.findall(line)[0]
            lines += wrap_words(line[len(label) :], width, label, " " * (len(label) + (0 if label.strip() else 2)))
    return "\n".join(lines)


def _find_terminal_width(stream: TextIO) -> int:
    """0 if it is not known. `shutil.get_terminal_size` asks only stdout, which may be a pipe while stderr is not."""
    if not stream.isatty():
        return 0
    if (columns := os.environ.get("COLUMNS", "")).isdecimal():
        return int(columns)
    try:
        return os.get_terminal_size(stream.fileno()).columns
    except OSError:
        return 0


def count_rows(line: str, width: int | None) -> int:
    """Return how many rows a line takes on a terminal that is ``width`` cells wide; None: not a terminal."""
    return 1 if width is None else max(1, math.ceil(display_width(line) / width))


def list_some(names: Sequence[object], most: int = 5) -> str:
    """``1, 2, 3``; if there are more than ``most`` names, ``1, 2, 3, 4, 5 and 7 more``."""
    more = f" and {len(names) - most:,} more" if len(names) > most else ""
    return ", ".join(map(str, names[:most])) + more


# --- Sizes and rates

_SIZE_PATTERN = re.compile(r"([0-9]{1,19}) ?(B|KiB|MiB|GiB|TiB)?", re.IGNORECASE)
_SIZE_UNITS = {"": 1, "b": 1, "kib": 1 << 10, "mib": 1 << 20, "gib": 1 << 30, "tib": 1 << 40}


def parse_size(text: str) -> int:
    """Parse a number of bytes such as ``8589934592`` or ``8GiB``. Raises `InvalidInput`, also for 0."""
    match = _SIZE_PATTERN.fullmatch(text.strip())
    size = int(match[1]) * _SIZE_UNITS[(match[2] or "").lower()] if match else 0
    if size < 1:
        raise InvalidInput(
            f"{text[:60]!r} is not a valid size",
            value=text[:60],
            rule="a size is a number of bytes, or a number with KiB, MiB, GiB or TiB",
            remedy="write it as 8589934592 or 8GiB",
        )
    return size


def format_size(count: int | None) -> str:
    """``512 B``, ``12 MiB``, ``1.4 GiB``; "" for None."""
    if count is None:
        return ""
    value = float(count)
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if value < 1024:
            return f"{value:.1f} {unit}" if value < 10 and unit != "B" else f"{value:.0f} {unit}"
        value /= 1024
    return f"{value:.1f} PiB"


def format_rate(bytes_per_second: int | None) -> str:
    """``12 MiB/s``; "" for None."""
    return "" if bytes_per_second is None else f"{format_size(bytes_per_second)}/s"


def describe_copy(copy: CopyProgress | TotalCopyProgress | None) -> list[str]:
    """``43 %``, ``12 MiB/s``, ``4 min left``: what is known of the progress."""
    if copy is None:
        return []
    facts = [] if copy.fraction is None else [f"{to_percent(copy.fraction)} %"]
    if copy.bytes_per_second:
        facts.append(format_rate(copy.bytes_per_second))
    if copy.seconds_left is not None:
        facts.append(f"{format_seconds(copy.seconds_left)} left")
    return facts


def format_owner_words(owner: OwnerDetails) -> str:
    """``n1:active``, ``n3:copying:43%``, ``n4:active:down``."""
    text = f"n{owner.node_id}:{owner.shown_status}"
    if owner.progress is not None and owner.progress.fraction is not None:
        text += f":{to_percent(owner.progress.fraction)}%"
    if owner.availability in (NodeAvailability.DOWN, NodeAvailability.GONE):
        text += f":{owner.availability}"
    return text


def to_percent(fraction: float) -> int:
    """Convert to percent, rounded down: only what is complete shows 100 %."""
    return int(fraction * 100)


# --- Times and durations

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_DAY_SECONDS = 86_400


def format_optional_time(nanoseconds: int | None) -> str:
    """The time in RFC 3339 format; "" for None."""
    return "" if nanoseconds is None else format_time(nanoseconds)


def format_time_to_second(nanoseconds: int) -> str:
    """The time in RFC 3339 format, without fractions of a second: ``2026-11-25T11:00:00Z``."""
    return format_time(nanoseconds // SECOND * SECOND)


@lru_cache(maxsize=4096)
def format_period(start: int, end: int) -> str:
    """``2026-11-09 – 2026-11-16``. Hours and minutes are shown if one of the times is not midnight (UTC)."""
    first, last = _to_datetime(start), _to_datetime(end)
    if start % (_DAY_SECONDS * SECOND) == 0 and end % (_DAY_SECONDS * SECOND) == 0:
        return f"{first:%F} – {last:%F}"
    if first.date() == last.date():
        return f"{first:%F %R} – {last:%R}"
    return f"{first:%F %R} – {last:%F %R}"


@lru_cache(maxsize=4096)
def format_period_start(start: int) -> str:
    """``2026-11-09``: the beginning of a period, if there is no room for the end."""
    first = _to_datetime(start)
    if start % (_DAY_SECONDS * SECOND) == 0:
        return f"{first:%F}"
    return f"{first:%F %R}"


def format_age(seconds: float) -> str:
    """``0.1 s``, ``40 s``, ``6 min``: below 10 seconds with one decimal."""
    return f"{seconds:.1f} s" if seconds < 10 else format_seconds(seconds)


def _to_datetime(nanoseconds: int) -> datetime:
    return _EPOCH + timedelta(seconds=nanoseconds // SECOND)
