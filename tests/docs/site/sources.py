"""Lays the pages out for Sphinx. Each keeps its path in the repository, so that the links between them hold."""

import re
import shutil
from pathlib import Path

from etcdmeta.cli.manual import read_contents
from tests.docs.pages import CONTENTS_PAGE, PAGES, README, ROOT
from tests.docs.site.api_pages import API_INDEX, write_api_pages

_LINKED_FILE = re.compile(r"\]\(([^):#]+)[^):]*\)")
_HTML_ANCHOR = re.compile(r'^<a id="(\w+)"></a>', re.MULTILINE)
_TABLE = re.compile(r"(?:^\|.*\n)+", re.MULTILINE)


def write_sources(folder: Path) -> None:
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        for link in _LINKED_FILE.findall(text):
            if not link.endswith(".md"):
                linked = (page.parent / link).resolve()
                shutil.copy(linked, _make_place(folder, linked))
        # Sphinx checks each link, but it does not see the anchors that are written in HTML.
        text = _HTML_ANCHOR.sub(r"(\1)=\n", text)
        if page.name == "glossary.md":
            text = _TABLE.sub(_add_index_entries, text)
        if page == README:
            (folder / "index.md").write_text(text + _format_navigation(), encoding="utf-8")
        else:
            _make_place(folder, page).write_text(text, encoding="utf-8")
    write_api_pages(folder)


def _add_index_entries(table: re.Match[str]) -> str:
    """The search ranks the index's main entries, those with ``!``, first. So a term leads to the glossary."""
    _titles, _rule, *rows = table[0].splitlines()
    terms = [term.strip() for row in rows for term in re.match(r"\|([^|]+)", row)[1].split(",")]
    entries = ", ".join(f"!{term}" for term in terms)
    return f"```{{index}} {entries}\n```\n\n{table[0]}"


def _make_place(folder: Path, file: Path) -> Path:
    place = folder / file.relative_to(ROOT)
    place.parent.mkdir(parents=True, exist_ok=True)
    return place


def _format_navigation() -> str:
    """The side bar has the groups and the order of the contents."""
    groups = {
        caption: [str((CONTENTS_PAGE.parent / entry.file).resolve().relative_to(ROOT)) for entry in entries]
        for caption, entries in read_contents().items()
    }
    groups["Reference"][:0] = [str(CONTENTS_PAGE.relative_to(ROOT)), API_INDEX]
    lines = []
    for caption, pages in groups.items():
        lines += ["", "```{toctree}", f":caption: {caption}", ":hidden:", "", *pages, "```"]
    return "\n".join(lines)
