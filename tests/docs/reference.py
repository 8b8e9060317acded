"""The commands page: hand-written examples, followed by the ``--help`` of every command.

``python -m tests.docs.reference`` writes the second part again.
"""

from __future__ import annotations

import inspect
import shlex
from collections.abc import Iterator
from functools import cache
from typing import Any

from etcdmeta.cli.runtime.app import PROGRAM, make_root_command
from tests.docs.pages import COLUMNS, ROOT, read_blocks

PAGE = ROOT / "etcdmeta" / "docs" / "commands.md"
MARKER = "<!-- Generated from here on: scripts/gen-command-docs -->"
NOT_RUN = {"demo", "etcd run", "agent run", "node leave", "node test", "cluster recover", "cluster merge"}
"""Examples that run until they are stopped, or need another process. They have tests of their own."""


@cache
def find_commands() -> dict[str, Any]:
    """``"db create"`` → its click command, for every command."""
    root, found = make_root_command(), {}
    with root.make_context(PROGRAM, [], resilient_parsing=True) as context:
        for name in root.list_commands(context):
            command = root.get_command(context, name)
            for subname, subcommand in getattr(command, "commands", {"": command}).items():
                found[f"{name} {subname}".strip()] = subcommand
    return found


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
        yield "\n## Global options\n\nThey can stand before or after the command.\n"
        yield f"\n```text\n{_options(root, context)}\n```\n"
        for name, command in find_commands().items():
            with command.make_context(name, [], parent=context, resilient_parsing=True, terminal_width=COLUMNS) as own:
                yield f"\n## {name}\n\n```text\n{_help(command, own)}\n```\n"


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
