"""Runs the command lines of the story, and compares their output with the documentation.

The page about operating a cluster has blocks ```` ```console story ````: command lines in the order of the story, each
with its output. Before the comparison, ids, times and everything that depends on the speed of the machine are replaced.
A line ``…`` stands for any number of lines.
"""

from __future__ import annotations

import io
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.app import PROGRAM
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.embedded import Cluster
from tests.docs.pages import TEXT_ATTRIBUTES, Screen, find_blocks, matches, normalize, read_steps

_VARIABLE_PARTS = (
    (re.compile(r"generation \d+"), "generation N"),
    (re.compile(r"attempt \d+"), "attempt N"),
    (re.compile(r"\d+ %"), "N %"),
    (re.compile(r"copies from n\d+"), "copies from nN"),
    (re.compile(r"\d+ copying( \([^)]*\))?"), "N copying"),
    (re.compile(r"\d+ waiting"), "N waiting"),
    (re.compile(r"(moves done), N copying.*"), r"\1 and more"),
    (re.compile(r"^\d+ metrics\.autogen .*◐.*"), "a shard that is copied"),  # the planner decides which one is first
    (re.compile(r"^\d+ TIME (db-\d+:8088 )?"), "N TIME "),  # in `history`; any agent can be the leader
)


class StderrOnScreen(io.StringIO):
    """Writes to the same screen as stdout. It is not a terminal itself, so nothing is redrawn in place."""

    def __init__(self, screen: Screen) -> None:
        super().__init__()
        self._screen = screen

    def write(self, text: str) -> int:
        return self._screen.write(text)


class TypedCommand(NamedTuple):
    """A command line, and everything that it printed."""

    line: str
    printed: str


@dataclass
class CommandRunner:
    """Runs command lines in this process and keeps their output. The variable ``COLUMNS`` sets the width."""

    environ: dict[str, str]
    commands: list[TypedCommand]

    @classmethod
    def on(cls, cluster: Cluster, prefix: str) -> CommandRunner:
        environ = {"ETCDMETA_ENDPOINTS": ",".join(cluster.endpoints), "ETCDMETA_CLUSTER": prefix}
        return cls({**environ, "NO_COLOR": "1", "PAGER": "cat"}, [])

    def __call__(self, line: str, *, code: int = 0) -> str:
        """Run a command line, given without the name of the program. Returns its output.

        ``code``: the expected exit code.
        """
        screen = Screen()
        session = CliSession(self.environ, io.StringIO(), screen, StderrOnScreen(screen))
        exit_code = run(session, shlex.split(line))
        printed = TEXT_ATTRIBUTES.sub("", screen.getvalue())
        self.commands.append(TypedCommand(f"{PROGRAM} {line}", printed))
        assert exit_code == code, f"$ {PROGRAM} {line}\n{printed}\nexit code {exit_code}"
        return printed

    @property
    def transcript(self) -> str:
        return "\n".join(f"$ {line}\n{printed}" for line, printed in self.commands)


def check_pages(typed: Sequence[TypedCommand]) -> None:
    """Check that the commands in the pages were typed in the same order, and printed the same."""
    documented = [step for block in find_blocks("console story") for step in read_steps(block)]
    assert documented
    remaining = iter(typed)
    for line, expected in documented:
        printed = next((command.printed for command in remaining if command.line == line), None)
        assert printed is not None, f"a page has this line, but the story does not, or in another order:\n$ {line}"
        is_same = matches(_without_variable_parts(normalize(expected)), _without_variable_parts(normalize(printed)))
        assert is_same, f"$ {line}\n{printed}\nthe page has:\n{expected}"


def _without_variable_parts(lines: Sequence[str]) -> list[str]:
    """Replace everything that depends on the speed of the machine."""
    for pattern, replacement in _VARIABLE_PARTS:
        lines = [pattern.sub(replacement, line) for line in lines]
    return list(lines)
