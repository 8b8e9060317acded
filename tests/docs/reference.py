"""The commands page: hand-written examples, followed by the ``--help`` of every command.

Options that many commands have in the same words are described once.

``python -m tests.docs.reference`` writes the second part again.
"""

from __future__ import annotations

import inspect
import re
import shlex
import textwrap
from collections import Counter
from collections.abc import Iterator
from functools import cache
from typing import Any

from etcdmeta.cli.runtime.app import PROGRAM, make_root_command
from etcdmeta.cli.tree import COMMANDS
from tests.docs.pages import COLUMNS, ROOT, read_blocks

PAGE = ROOT / "etcdmeta" / "docs" / "commands.md"
MARKER = "<!-- Generated from here on: scripts/gen-command-docs -->"
NOT_RUN = {"demo", "etcd run", "agent run", "node leave", "node test", "cluster recover", "cluster merge"}
"""Examples that run until they are stopped, or need another process. They have tests of their own."""
MIN_COMMANDS = 5
"""An option is common if so many commands have it. A rarer one is not worth a look at another section."""

_OPTIONS = re.compile(r"\n\nOptions:((?:\n .*)+)")
_OPTION = re.compile(r"\n  -.*(?:\n   .*)*")
_HELP_OPTION = "-h, --help"


@cache
def find_commands() -> dict[str, Any]:
    """``"db create"`` → its click command, for every command."""
    root, found = make_root_command(), {}
    with root.make_context(PROGRAM, [], resilient_parsing=True) as context:
        for name in root.list_commands(context):
            command = root.get_command(context, name)
            for subname, subcommand in _list_subcommands(name, command):
                found[f"{name} {subname}".strip()] = subcommand
    return found


def _list_subcommands(name: str, command: Any) -> list[tuple[str, Any]]:
    """In the order that a new process has. Earlier tests may have imported their modules in another one."""
    subcommands = list(getattr(command, "commands", {"": command}).items())
    if modules := next(each.modules for each in COMMANDS if each.name == name):
        subcommands.sort(key=lambda item: modules.index(item[1].callback.__module__.rpartition(".")[2]))
    return subcommands


def example_commands() -> list[str]:
    """The lines of the commands page: one example of each command."""
    return next(read_blocks(PAGE)).text.splitlines()


def parse(line: str) -> tuple[str, list[str]]:
    """The command's name and its arguments. Global options in front of the name are written as ``--x VALUE`` here."""
    words = shlex.split(line, comments=True)[1:]
    while words[0].startswith("-"):
        del words[:2]
    if words[-1] == "--help":
        words.pop()
    length = 2 if " ".join(words[:2]) in find_commands() else 1
    return " ".join(words[:length]), words[length:]


def write_reference() -> str:
    """The page as it should be."""
    examples, _, _ = PAGE.read_text(encoding="utf-8").partition(MARKER)
    return examples + MARKER + "\n" + "".join(_write_sections())


def _write_sections() -> Iterator[str]:
    root = make_root_command()
    with root.make_context(PROGRAM, [], resilient_parsing=True, terminal_width=COLUMNS) as context:
        helps = {}
        for name, command in find_commands().items():
            with command.make_context(name, [], parent=context, resilient_parsing=True, terminal_width=COLUMNS) as own:
                helps[name] = _help(command, own)
        counts = Counter(option for text in helps.values() for option in _read_options(text))
        common = sorted(option for option, count in counts.items() if count >= MIN_COMMANDS)
        assert len(dict(common)) == len(common), "a common option has two meanings"

        yield "\n## Global options\n\nThey can stand before or after the command.\n"
        yield f"\n```text\n{_options(root, context)}\n```\n"
        yield "\n## Common options\n\nA command takes those that its section names.\n"
        yield f"\n```text\n{_format_options(common, context)}\n```\n"
        for name, text in helps.items():
            yield f"\n## {name}\n\n```text\n{_name_common_options(text, common, context)}\n```\n"


def _read_options(text: str) -> Iterator[tuple[str, str]]:
    """The spelling and the description of each option in a help text, except for the global ``--help``."""
    (block,) = _OPTIONS.findall(text)
    for option in _OPTION.findall(block):
        spelling, *description = re.split(r"\s{2,}", option.strip())
        if spelling != _HELP_OPTION:
            yield spelling, " ".join(description)


def _format_options(options: list[tuple[str, str]], context: Any) -> str:
    formatter = context.make_formatter()
    with formatter.section("Options"):
        formatter.write_dl(options)
    text: str = formatter.getvalue()
    return text.strip()


def _name_common_options(text: str, common: list[tuple[str, str]], context: Any) -> str:
    """The help text, with only the names of the common options."""
    options, paragraphs = list(_read_options(text)), [""]
    if own := [option for option in options if option not in common]:
        paragraphs.append(_format_options(own, context))
    if names := [re.findall(r"--[\w-]+", option[0])[0] for option in options if option in common]:
        line = f"Common options: {', '.join(names)}"
        paragraphs.append(textwrap.fill(line, COLUMNS, subsequent_indent="  ", break_on_hyphens=False))
    return _OPTIONS.sub(lambda _: "\n\n".join(paragraphs), text)


def _options(command: Any, context: Any) -> str:
    formatter = context.make_formatter()
    command.format_options(context, formatter)
    text: str = formatter.getvalue()
    options, _, _commands = text.partition("\n\n")
    return options.strip("\n")


def _help(command: Any, context: Any) -> str:
    """Without the remark on global options, which ends the help of each command."""
    text = inspect.cleandoc(command.get_help(context))
    return text[: text.rindex("\nGlobal options")].rstrip()


if __name__ == "__main__":
    PAGE.write_text(write_reference(), encoding="utf-8")
