"""Writes the API reference as plain text."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator, Mapping
from typing import Any

from etcdmeta.api.descriptions import INTRODUCTION, Description, describe_entries
from etcdmeta.api.lookup import ApiEntry, look_up
from etcdmeta.api.offered import PACKAGE
from etcdmeta.api.overview import TASKS

_INDENT = "    "
_KEYWORDS = {"class": "class ", "async function": "async "}


def format_reference(offered: Mapping[str, Any], name: str = PACKAGE, *, width: int = 80) -> list[str]:
    """Returns the lines about a package, class, function or member; by default about everything. Raises `NotFound`.

    ``offered``: from `etcdmeta.api.offered.find_offered`.
    """
    entries, others = look_up(offered, name)
    lines = [*_wrap_text(INTRODUCTION, "", width), ""] if name == PACKAGE else []
    if name == PACKAGE:
        entries = _put_most_needed_first(entries)
    for described in describe_entries(offered, entries):
        lines += _format_entry(described, "", width)
        lines += [""] * bool(lines[-1])
    if others:
        commands = [f"  etcdmeta help api {path}" for path in others]
        lines += [f"Also called {name}:", *commands, ""]
    return lines[:-1]


def _put_most_needed_first(entries: list[ApiEntry]) -> list[ApiEntry]:
    most_needed = [path for names in TASKS.values() for path in names]
    places = {path: place for place, path in enumerate(most_needed)}
    return sorted(entries, key=lambda entry: places.get(entry.path, len(places)))


def _format_entry(described: Description, indent: str, width: int) -> Iterator[str]:
    heading = _KEYWORDS.get(described.kind, "") + described.name + described.signature
    if described.annotation:
        heading += f": {described.annotation}"
    if described.value:
        heading += f" = {described.value}"
    yield from _wrap(heading, indent, indent + 2 * _INDENT, width)
    if described.text:
        yield from _wrap_text(described.text, indent + _INDENT, width)
        yield ""
    for member in described.members:
        yield from _format_entry(member, indent + _INDENT, width)


def _wrap_text(text: str, indent: str, width: int) -> Iterator[str]:
    """Fills paragraphs and the items of lists. Indented examples stay as they are."""
    for number, paragraph in enumerate(text.replace("``", "`").split("\n\n")):
        yield from [""] * bool(number)
        if paragraph.startswith((" ", ">>>")):
            yield from textwrap.indent(paragraph, indent).splitlines()
            continue
        for item in re.split(r"\n(?=- |\d\. |[A-Z]\w+: )", paragraph):
            yield from _wrap(" ".join(item.split()), indent, indent + "  " * item.startswith("- "), width)


def _wrap(text: str, first: str, later: str, width: int) -> list[str]:
    return textwrap.wrap(
        text, width, initial_indent=first, subsequent_indent=later, break_long_words=False, break_on_hyphens=False
    )
