"""The API reference as Markdown with the directives of Sphinx, with a page for each package."""

import re
import textwrap
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

from etcdmeta.api.descriptions import INTRODUCTION, Description, describe_entries
from etcdmeta.api.lookup import look_up
from etcdmeta.api.offered import PACKAGE, find_offered
from etcdmeta.api.overview import TASKS, TITLE

API_INDEX = "api/index.md"
_DIRECTIVES = {"class": "class", "function": "function", "async function": "function", "value": "data"}
_MEMBER_DIRECTIVES = {"function": "method", "async function": "method", "value": "attribute"}
_INLINE_MARKUP = re.compile(r"(?P<literal>``.+?``)|`(?P<name>[\w.]+)`|(?P<code>`[^`]+`)|[<*_\\]", re.DOTALL)


def write_api_pages(folder: Path) -> None:
    offered = find_offered()
    packages = defaultdict(list)
    for described in describe_entries(offered, look_up(offered, PACKAGE).entries):
        module, _, _ = described.name.rpartition(".")
        packages[".".join(module.split(".")[:2])].append(described)
    index = folder / API_INDEX
    index.parent.mkdir()
    index.write_text("\n".join(_format_index(sorted(packages))), encoding="utf-8")
    for package, descriptions in packages.items():
        lines = [
            f"# The package {package}",
            "",
            *(line for described in descriptions for line in _format_object(described)),
        ]
        index.with_name(f"{package}.md").write_text("\n".join(lines), encoding="utf-8")


def _format_index(packages: Iterable[str]) -> Iterator[str]:
    yield from (f"# {TITLE}", "", INTRODUCTION)
    for task, names in TASKS.items():
        yield from ("", f"## {task}", "", "| Name | Purpose |", "|---|---|")
        yield from (f"| {{py:obj}}`{name}` | {purpose} |" for name, purpose in names.items())
    yield from ("", "## All packages", "", "```{toctree}", ":maxdepth: 1", "")
    yield from (f"{package}.md" for package in packages)
    yield "```"


def _format_object(described: Description) -> Iterator[str]:
    module, _, name = described.name.rpartition(".")
    yield f"::::{{py:{_DIRECTIVES[described.kind]}}} {name}{described.signature}"
    yield f":module: {module}"
    yield from _format_body(described)
    for member in described.members:
        yield f":::{{py:{_MEMBER_DIRECTIVES[member.kind]}}} {member.name}{member.signature}"
        yield from _format_body(member)
        yield from (":::", "")
    yield from ("::::", "")


def _format_body(described: Description) -> Iterator[str]:
    if described.kind == "async function":
        yield ":async:"
    for option, value in {"type": described.annotation, "value": described.value}.items():
        if value:
            quoted = value.replace("'", "''")  # The options are YAML.
            yield f":{option}: '{quoted}'"
    yield ""
    for paragraph in filter(None, described.text.split("\n\n")):
        if paragraph.startswith((" ", ">>>")):
            yield from ("```", textwrap.dedent(paragraph), "```", "")
        else:
            yield from (_INLINE_MARKUP.sub(_convert_markup, paragraph), "")


def _convert_markup(match: re.Match[str]) -> str:
    """A name in single backticks becomes a link. Outside of code, Markdown's signs stand for themselves."""
    if match["name"]:
        return f"{{py:obj}}{match[0]}"
    return match["literal"] or match["code"] or f"\\{match[0]}"
