"""``etcdmeta help``: the manual, shipped with the package so that it is there without a browser."""

from __future__ import annotations

import re
import shutil
import textwrap
from collections.abc import Iterator
from typing import Annotated

import typer

from etcdmeta.api.offered import find_offered
from etcdmeta.api.overview import TITLE, format_overview
from etcdmeta.api.reference import format_reference
from etcdmeta.cli import manual
from etcdmeta.cli.runtime.app import PROGRAM, make_root_command, single_command, subcommand
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.runtime.terminal import print_via_pager
from etcdmeta.cli.tree import COMMANDS
from etcdmeta.report.listing import GREEN

app = single_command()

MAX_WIDTH = 100
"""Columns. Longer lines of prose are hard to read."""

_CODE_FENCE = re.compile(r"^```.*\n", re.MULTILINE)
_TABLE = re.compile(r"(?:^\|.*\n)+", re.MULTILINE)
_LINK = re.compile(r"\[(?P<text>[^]]+)\]\((?P<file>[\w./-]+\.md)?(?:#(?P<anchor>[^)]+))?\)")
_REPOSITORY_ROOT = "../../"
_CELL_PADDING = 3
_LIST_WIDTH = 80


def _complete_topic(ctx: typer.Context) -> list[str]:
    """Return the pages and the commands, or the subcommands of the group that has been typed."""
    root = make_root_command()
    match ctx.params.get("topic") or ():
        case []:
            return sorted({"api", *manual.list_topics(), *root.list_commands(ctx)})
        case [group]:
            return list(getattr(root.get_command(ctx, group), "commands", ()))
    return []


@subcommand(app, "help")
def help_(
    session: CliSession,
    topic: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="TOPIC",
            help="A page of the manual, or a command such as: shard status.",
            autocompletion=_complete_topic,
        ),
    ] = None,
) -> None:
    """Show a page of the manual, or the help of a command. Without TOPIC, list the pages."""
    if not topic:
        print_via_pager(session, _list_topics())
    elif topic[0] == "api":
        lines = _format_api(".".join(topic[1:]), session)
        session.output.flags = {}
        print_via_pager(session, lines)
    elif len(topic) == 1 and topic[0] in manual.list_topics():
        session.output.flags = {}  # the examples of the manual are not meant for the user's cluster
        lines = _render(topic[0], session) if session.output.is_terminal else manual.read_topic(topic[0]).splitlines()
        print_via_pager(session, lines)
    else:
        if topic[0] not in {command.name for command in COMMANDS}:
            session.note(f"the manual has no such page; `{PROGRAM} help` lists its pages")
        # Click prints the help of the command, or says which commands there are.
        make_root_command().main([*topic, "--help"], prog_name=PROGRAM, standalone_mode=False, obj=session)


def _format_api(name: str, session: CliSession) -> list[str]:
    """Without a name, a terminal gets the overview. In a pipe the whole reference follows, so that grep finds all."""
    if not name and session.output.is_terminal:
        return list(format_overview())
    width = min(shutil.get_terminal_size().columns, MAX_WIDTH)
    with session.show_progress("reading the docstrings"):
        offered = find_offered()
        if name:
            return format_reference(offered, name, width=width)
        return [*format_overview(), "", *format_reference(offered, width=width)]


def _list_topics() -> Iterator[str]:
    """The pages that the package has, in the groups and the order of the contents, and then the other topics."""
    width = max(map(len, manual.read_pages()))
    yield f"Usage: {PROGRAM} help TOPIC"
    for heading, entries in manual.read_contents().items():
        shipped = [entry for entry in entries if not entry.file.startswith(_REPOSITORY_ROOT)]
        if shipped:
            yield from ("", f"{heading}:")
            yield from (f"  {entry.file.removesuffix('.md'):{width}}  {entry.summary}" for entry in shipped)
    yield f"  {'api':{width}}  {TITLE}"
    sections = ", ".join(manual.SECTIONS)
    yield from ("", "Sections of these pages:")
    yield from textwrap.wrap(sections, _LIST_WIDTH, initial_indent="  ", subsequent_indent="  ", break_on_hyphens=False)


def _render(topic: str, session: CliSession) -> list[str]:
    """The lines of a topic, fitted to the terminal. Code stays as it is, so that it can be pasted."""
    from rich.console import Console
    from rich.markdown import Markdown
    from rich.theme import Theme

    theme = Theme({"markdown.code": "bold", "markdown.h1": "bold"})
    console = Console(theme=theme, no_color=not session.output.colour, force_terminal=True)
    console.width = min(console.width, MAX_WIDTH)
    lines: list[str] = []
    for number, part in enumerate(_CODE_FENCE.split(manual.read_topic(topic))):
        if number % 2:
            lines += ["", *(session.output.render_options().paint(line, GREEN) for line in part.splitlines())]
        elif part.strip():
            prose = _LINK.sub(lambda link: _spell_out_link(link, topic), part)
            prose = _TABLE.sub(lambda table: _fit_table(table[0], console.width), prose)
            with console.capture() as captured:
                console.print(Markdown(prose, hyperlinks=False))
            lines += ["", *(line.rstrip() for line in captured.get().strip("\n").splitlines())]
    return lines[1:]


def _spell_out_link(link: re.Match[str], shown_topic: str) -> str:
    """A terminal cannot follow a link, so say where its target is found. A link within the topic keeps its text."""
    text, file, anchor = link["text"], link["file"], link["anchor"]
    if _is_title_of(anchor, text):  # Without quotes, it would read as a part of the sentence.
        text = f'"{text}"'
    if file is None and anchor in manual.list_anchors(shown_topic):
        return text
    if file and file.startswith(_REPOSITORY_ROOT):
        return f"{text} (`{file.removeprefix(_REPOSITORY_ROOT)}` in the repository)"
    page = file.removesuffix(".md") if file else manual.find_page(shown_topic)
    return f"{text} (`{PROGRAM} help {manual.find_topic(page, anchor)}`)"


def _is_title_of(anchor: str | None, text: str) -> bool:
    """Whether the text is the title of the section with this anchor. A title begins with a capital letter."""
    return text[0].isupper() and manual.to_anchor(text) == anchor


def _fit_table(table: str, width: int) -> str:
    """Turn a Markdown table into one paragraph for each row if it is too wide, because rich would cut its words."""
    titles, _, *rows = [[cell.strip() for cell in re.split(r"(?<!\\)\|", row)[1:-1]] for row in table.splitlines()]
    if sum(max(map(len, column)) + _CELL_PADDING for column in zip(titles, *rows, strict=True)) < width:
        return table
    paragraphs = []
    for row in rows:
        first, *rest = [f"{title}: {cell}" if title else cell for title, cell in zip(titles, row, strict=True) if cell]
        paragraphs.append("\n- ".join([f"**{first}**", *rest]))
    return "\n\n".join(paragraphs).replace("\\|", "|") + "\n"
