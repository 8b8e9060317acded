"""The topics of the manual: the pages that are shipped with the package, and some of their sections."""

from __future__ import annotations

import re
from functools import cache
from importlib import resources
from typing import Final, NamedTuple

CONTENTS: Final = "contents"
"""The page that lists all others, in the order in which they are read."""


class Place(NamedTuple):
    """A section of a page. Without a heading, it is the whole page."""

    page: str
    heading: str | None = None


OTHER_TOPICS: Final = {
    "admin": Place("library", "Administration from Python"),
    "configuration": Place("commands", "Configuration"),
    "decisions": Place("how-it-works", "Decisions"),
    "deleting": Place("storage", "Deleting points"),
    "engine-tests": Place("testing", "Prove an engine"),
    "influxql": Place("influxdb", "InfluxQL"),
    "input": Place("commands", "Input and output"),
    "jobs": Place("library", "Jobs"),
    "last-night": Place("monitoring", "The history and the logs"),
    "maintenance": Place("operating", "Planned maintenance"),
    "node-test": Place("testing", "Test your node"),
    "page": Place("monitoring", "The status page"),
    "queries": Place("storage", "Selections and queries"),
    "records": Place("library", "Custom records"),
    "stress": Place("faults"),
    "verification": Place("copies"),
}
"""The topics that are not the name of a page. Releases have offered them, so they must stay."""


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
    return [*read_pages(), *OTHER_TOPICS]


def locate(topic: str) -> Place:
    return OTHER_TOPICS.get(topic, Place(topic))


def read_topic(topic: str) -> str:
    """Returns its Markdown. A section becomes a page of its own, with its heading as the title."""
    place = locate(topic)
    text = read_pages()[place.page]
    if place.heading is None:
        return text
    title = f"## {place.heading}\n"
    _before, after = text.split(f"\n{title}")
    section = title + after.partition("\n## ")[0]
    return _CODE_OR_HEADING.sub(lambda found: found[0].removeprefix("#"), section)


def find_topic(page: str, anchor: str | None) -> str:
    """Returns the shortest topic that has this heading of the page."""
    for topic, place in OTHER_TOPICS.items():
        if place.page == page and place.heading and anchor in list_anchors(topic):
            return topic
    return page


@cache
def list_anchors(topic: str) -> set[str]:
    """Returns the anchors by which links name the headings of the topic."""
    return {to_anchor(found["title"]) for found in _CODE_OR_HEADING.finditer(read_topic(topic)) if found["title"]}


def to_anchor(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
