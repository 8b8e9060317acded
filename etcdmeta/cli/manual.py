"""The topics of the manual: the pages that are shipped with the package, and some of their sections."""

from __future__ import annotations

import re
from functools import cache
from importlib import resources
from typing import Final, NamedTuple

CONTENTS: Final = "contents"
"""The page that lists all others, in the order in which they are read."""


class Place(NamedTuple):
    """A section of a page."""

    page: str
    heading: str


SECTIONS: Final = {
    "configuration": Place("commands", "Configuration"),
    "deleting": Place("storage", "Deleting points"),
    "engine-tests": Place("testing", "Prove an engine"),
    "influxql": Place("influxdb", "InfluxQL"),
    "input": Place("commands", "Input and output"),
    "jobs": Place("library", "Jobs"),
    "last-night": Place("monitoring", "The history and the logs"),
    "node-test": Place("testing", "Test your node"),
    "queries": Place("storage", "Selections and queries"),
    "records": Place("library", "Custom records"),
}
"""The sections that are topics of their own, because error messages and help texts refer to them."""


class Entry(NamedTuple):
    """A row of the contents. ``file`` is relative to the folder of the manual."""

    file: str
    summary: str


_ENTRY = re.compile(r"^\| \[[^]]+\]\((?P<file>[^)]+)\) \| (?P<summary>.+) \|$", re.MULTILINE)
_CODE_OR_HEADING = re.compile(r"^```(?s:.*?)^```$|^#+ (?P<title>.+)", re.MULTILINE)
"""Code is matched too, so that a comment in it is not taken for a heading."""


@cache
def read_pages() -> dict[str, str]:
    """Returns the text of each page, by its name."""
    files = resources.files("etcdmeta").joinpath("docs").iterdir()
    return {file.name.removesuffix(".md"): file.read_text("utf-8") for file in files if file.name.endswith(".md")}


def read_contents() -> dict[str, list[Entry]]:
    """Returns the rows of the contents, by the heading of their table."""
    _introduction, *sections = read_pages()[CONTENTS].split("\n## ")
    return {
        section.partition("\n")[0]: [Entry(**row.groupdict()) for row in _ENTRY.finditer(section)]
        for section in sections
    }


def list_topics() -> list[str]:
    return [*read_pages(), *SECTIONS]


def find_page(topic: str) -> str:
    return SECTIONS[topic].page if topic in SECTIONS else topic


def read_topic(topic: str) -> str:
    """Returns its Markdown. A section becomes a page of its own, with its heading as the title."""
    text = read_pages()[find_page(topic)]
    if topic not in SECTIONS:
        return text
    title = f"## {SECTIONS[topic].heading}\n"
    _before, after = text.split(f"\n{title}")
    section = title + after.partition("\n## ")[0]
    return _CODE_OR_HEADING.sub(lambda found: found[0].removeprefix("#"), section)


def find_topic(page: str, anchor: str | None) -> str:
    """Returns the shortest topic that has this heading of the page."""
    for topic, place in SECTIONS.items():
        if place.page == page and anchor in list_anchors(topic):
            return topic
    return page


@cache
def list_anchors(topic: str) -> set[str]:
    """Returns the anchors by which links name the headings of the topic."""
    return {to_anchor(found["title"]) for found in _CODE_OR_HEADING.finditer(read_topic(topic)) if found["title"]}


def to_anchor(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
