"""The tutorial works as it is printed: its commands are pasted into a shell, and print what the page shows."""

import os
import re
import shutil
import time
from contextlib import closing
from typing import NamedTuple

import pytest

from etcdmeta.embedded.ports import PortLease
from tests.docs.pages import ROOT, matches, normalize, read_blocks
from tests.docs.shell import PATIENCE_SECONDS, Shell
from tests.sizes import soak

PAGE = ROOT / "etcdmeta" / "docs" / "tutorial.md"
PORT = re.compile(r"\b1(?:2379|80\d\d)\b")
SCREEN_COMMAND = re.compile(r"etcdmeta (node list|shard status|shard explain|shard wait)")
"""These commands change nothing. A reader runs them some seconds after a step, so the test may repeat them."""

VARIABLE_PARTS = (
    (r"^time=.*", ""),  # The page leaves out the nodes' log.
    (r"(?s)etcd [\d.]+ is running; .*?stop\s+it", "etcd is running"),
    (r"generation \d+", "generation N"),
    (r'"temperature", \d+, "-3", \d+', '"temperature", VERSION, "-3", CHECKSUM'),
    (r" +[\d.]+ (?:Ki)?B\b", " BYTES"),
    (r" +SIZE$", " SIZE"),
    (r"passed +\d+\.\d s", "passed"),
    (r"(?<=cpu,host=h0 a=-1i )\d+", "TIME"),
    (r"down for [\w ]+", "down for a while"),
    # How long ago something happened also decides where its line is wrapped.
    (r"\), for [\w ]+,\s+node\s+down", "), node down"),
    (r"(?s)(?:is down|has been down since .*?\)): start.*?shards\.", "is down: start its agent"),
)


class Step(NamedTuple):
    """A block of commands, with the block of output that follows it. Or the text of my_node.py."""

    language: str
    text: str
    output: str


def read_steps(first_heading, next_heading):
    lines = PAGE.read_text().splitlines()
    section = range(lines.index(first_heading), lines.index(next_heading))
    steps = []
    for block in read_blocks(PAGE):
        if block.line not in section:
            continue
        if block.language == "text":
            steps[-1] = steps[-1]._replace(output=block.text)
        else:
            steps.append(Step(block.language, block.text, output=""))
    return steps


def comparable(text):
    for pattern, replacement in VARIABLE_PARTS:
        text = re.sub(pattern, replacement, text, flags=re.MULTILINE)
    return normalize(text)


def play(shell, commands, output):
    def shows_output():
        return matches(comparable(output), comparable(shell.screen))

    shell.paste(commands)
    if commands.endswith("&\n"):
        shell.read_until(lambda: shows_output() and shell.screen.endswith("\n"))
    deadline = time.monotonic() + PATIENCE_SECONDS
    while SCREEN_COMMAND.match(commands) and not shows_output() and time.monotonic() < deadline:
        shell.paste(commands)
    assert shows_output(), f"$ {commands}printed:\n{shell.screen}\nbut the page has:\n{output}"


@pytest.fixture
def follow(etcd_binaries, tmp_path):
    """Follows steps of the page in a new terminal. Only the ports differ, and the time limit of `node test`."""
    if shutil.which("curl") is None:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("curl is not installed")
    page_ports = sorted(set(PORT.findall(PAGE.read_text())))
    lease = PortLease("127.0.0.1", len(page_ports))
    free_ports = dict(zip(page_ports, map(str, lease.ports), strict=True))
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("ETCDMETA_", "COLUMNS"))}
    environ |= {"TERM": "xterm", "TMPDIR": str(tmp_path), "ETCDMETA_CONFIG": os.devnull}
    if "ETCDMETA_ETCD_DIR" in os.environ:
        environ["ETCDMETA_ETCD_DIR"] = os.environ["ETCDMETA_ETCD_DIR"]

    def adapt(text):
        # Beside other tests, `node test` can need more than the three minutes that it allows itself.
        text = text.replace("etcdmeta node test ", "etcdmeta node test --timeout 12m ")
        return PORT.sub(lambda port: free_ports[port[0]], text)

    def follow_steps(steps):
        with closing(Shell(ROOT, environ)) as shell:
            for step in steps:
                if step.language == "python":
                    (shell.directory / "my_node.py").write_text(step.text)
                else:
                    play(shell, adapt(step.text), adapt(step.output))
            play(shell, "jobs -r\n", output="")

    yield follow_steps
    lease.release()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_part_1_runs_a_cluster(follow):
    follow(read_steps("## Part 1: run a cluster", "## Part 2: build a node"))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_reader_can_start_over(follow):
    install = read_steps("### Install", "### Start etcd")
    start = read_steps("### Start etcd", "### Create a database")
    start_over = read_steps("## Start over", "## Where to go next")
    follow([*install, *start, *start_over, *start, *start_over])


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.xdist_group("tutorial")  # slow, so it must start early
@pytest.mark.parametrize("with_all_rules", [False, soak(True)])
def test_part_2_builds_a_node(follow, with_all_rules):
    """CI runs all rules of `node test` on the node of storage.md instead."""
    steps = read_steps("## Part 2: build a node", "## Start over")
    if not with_all_rules:
        steps.remove(next(step for step in steps if step.text.startswith("etcdmeta node test -- ")))
    install = read_steps("### Install", "### Start etcd")
    follow([*install, *steps])
