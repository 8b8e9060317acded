"""Measures, shortens and wraps text for terminals and pipes.

Names come from users and may contain anything: control characters, wide characters, text in any script. The functions
here escape what a terminal would interpret, and measure the width that the rest takes on the screen.
"""

from __future__ import annotations

import math
import os
import re
import textwrap
from typing import TextIO

# Characters that are one cell wide. A set comparison is fast, and nearly all cells of a large table pass it.
_SINGLE_WIDTH_CHARACTERS = frozenset(map(chr, range(0x20, 0x7F))) | frozenset("·–…→●◐◑✖○◌⊘▲≥")
_ASCII_REPLACEMENTS = ((" · ", "; "), ("–", "-"), ("…", "..."), ("→", "->"), ("≥", ">="))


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
