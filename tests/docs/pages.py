"""The pages of documentation: their code blocks, and a terminal on which console blocks are played.

In a console block, ``$ `` begins a command and the lines below it are its output. A line ``…`` stands for any number of
lines. Times, ids and the like are not compared.
"""

from __future__ import annotations

import io
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.app import PROGRAM
from etcdmeta.cli.runtime.session import CliSession

ROOT = Path(__file__).parents[2]
README = ROOT / "README.md"
MANUAL = sorted((ROOT / "etcdmeta" / "docs").glob("*.md"))
PAGES = (
    README,
    *MANUAL,
    ROOT / "etcdmeta" / "README.md",
    ROOT / ".github" / "CONTRIBUTING.md",
    ROOT / "schemas" / "README.md",
    ROOT / "schemas" / "formats.md",
    ROOT / "tests" / "README.md",
    ROOT / "tests" / "benchmarks" / "README.md",
    ROOT / "tests" / "simulation" / "README.md",
)
DUCKDB_PAGE = ROOT / "etcdmeta" / "docs" / "duckdb.md"
SERVER_PAGE = ROOT / "etcdmeta" / "docs" / "server.md"
LOG_STORE_PAGE = ROOT / "etcdmeta" / "docs" / "shard-server.md"
CONTENTS_PAGE = ROOT / "etcdmeta" / "docs" / "contents.md"
COLUMNS = 80
"""Every screen fits a terminal of this width."""


class Block(NamedTuple):
    """A fenced block. ``line`` is the number of its first line in the page."""

    page: Path
    line: int
    language: str
    text: str

    @property
    def name(self) -> str:
        return f"{self.page.relative_to(ROOT)}:{self.line}"


def read_blocks(page: Path) -> Iterator[Block]:
    text = page.read_text(encoding="utf-8")
    for match in re.finditer(r"^```([^\n]*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
        yield Block(page, text.count("\n", 0, match.start(2)) + 1, match[1], match[2])


def read_blocks_between(page: Path, first_heading: str, next_heading: str) -> list[Block]:
    lines = page.read_text(encoding="utf-8").splitlines()
    section = range(lines.index(first_heading), lines.index(next_heading))
    return [block for block in read_blocks(page) if block.line in section]


def find_blocks(language: str) -> list[Block]:
    """The blocks of that language in all pages."""
    return [block for page in PAGES for block in read_blocks(page) if block.language == language]


def read_program(page: Path) -> Block:
    """Joins the Python blocks of a page that shows one file in pieces. Each line keeps its number."""
    text = ""
    for block in read_blocks(page):
        if block.language == "python":
            text += "\n" * (block.line - 1 - text.count("\n")) + block.text
    return Block(page, 1, "python", text)


def is_own_server(block: Block) -> bool:
    """Whether this is the program of the page on a server of your own. It takes an argument, and never ends."""
    return block.page.name == SERVER_PAGE.name and "sys.argv" in block.text


def read_server() -> Block:
    return next(filter(is_own_server, read_blocks(SERVER_PAGE)))


def read_log_store(page: Path = LOG_STORE_PAGE) -> dict[str, Block]:
    """The files of the log store, by their names."""
    names = re.findall(r"Save this as `(.+?)`", page.read_text(encoding="utf-8"))
    return dict(zip(names, (block for block in read_blocks(page) if block.language == "python"), strict=True))


def load_log_engine() -> type:
    block, names = read_log_store()["engine.py"], {"__name__": "engine"}
    exec(compile("\n" * (block.line - 1) + block.text, str(block.page), "exec"), names)
    return names["LogEngine"]


def is_standalone(block: Block) -> bool:
    """Whether this Python program ends by itself, and needs neither arguments nor another file."""
    belongs_to_log_store = block.page.name == LOG_STORE_PAGE.name or "from engine import" in block.text
    return not is_own_server(block) and not belongs_to_log_store


def needs_running_cluster(block: Block) -> bool:
    """Whether this Python program administers a cluster that has nodes and shards already."""
    return "import MetaStore, admin" in block.text


def load_program(page: Path) -> dict[str, object]:
    """The names that the program of a page defines. Its node does not start."""
    names: dict[str, object] = {"__name__": "my_node"}
    exec(compile(read_program(page).text, str(page), "exec"), names)
    return names


class Step(NamedTuple):
    """A command of a console block, and its output."""

    command: str
    output: str


def read_steps(block: Block) -> list[Step]:
    parts = re.split(r"^\$ ", block.text, flags=re.MULTILINE)[1:]
    return [Step(*part.split("\n", 1)) for part in parts]


# --- a terminal

TEXT_ATTRIBUTES = re.compile(r"\x1b\[[0-9;]*m")
_ERASED_TEXT = re.compile(r"^.*\r\x1b\[K", re.MULTILINE)
"""Any step that takes over a second draws a progress line, and erases it afterwards."""


class Screen(io.StringIO):
    """A stream that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


class CommandLine:
    """Runs command lines in this process, as if typed at a terminal."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._environ = environ
        self.exit_code = 0

    def run(self, line: str) -> str:
        """Everything that a person would see, stdout and stderr. ``echo $?`` prints the last exit code."""
        if line == "echo $?":
            return f"{self.exit_code}\n"
        words = shlex.split(line, comments=True)
        assert words[0] == PROGRAM, line
        screen = Screen()
        self.exit_code = run(CliSession(self._environ, Screen(), screen, screen), words[1:])
        return TEXT_ATTRIBUTES.sub("", _ERASED_TEXT.sub("", screen.getvalue()))


# --- comparing output

_VARIABLE_PARTS = (
    (re.compile(r"\d{4}-\d\d-\d\dT[0-9:.]+Z"), "TIME"),
    (re.compile(r"\d{4}-\d\d-\d\d"), "DATE"),
    (re.compile(r"cluster \d+"), "cluster ID"),
    (re.compile(r"\d+\.\d s behind"), "N s behind"),
    (re.compile(r"(uid \d+|[\w.-]+)@[\w.-]+"), "ACTOR"),
    (re.compile(r"equals \d+"), "equals REVISION"),
    (re.compile(r"\d+ bytes"), "N bytes"),
    (re.compile(r"\s+"), " "),  # the width of a column depends on its contents
)


def normalize(text: str) -> list[str]:
    """The lines without what differs from run to run, and without empty ones."""
    lines = []
    for line in filter(str.strip, text.splitlines()):
        for pattern, word in _VARIABLE_PARTS:
            line = pattern.sub(word, line)  # noqa: PLW2901
        lines.append(line.strip())
    return lines


def matches(expected: Sequence[str], printed: Sequence[str]) -> bool:
    """Whether the lines are the same; ``…`` in the expected ones stands for any number of lines."""
    if not expected:
        return not printed
    if expected[0] == "…":
        return any(matches(expected[1:], printed[skipped:]) for skipped in range(len(printed) + 1))
    return bool(printed) and expected[0] == printed[0] and matches(expected[1:], printed[1:])
