"""Follows a page as a reader would: pastes its commands into a shell, and compares what they print."""

import os
import re
import shutil
import time
from contextlib import closing
from typing import NamedTuple

import pytest

from etcdmeta.embedded.ports import PortLease, is_free
from tests.docs.pages import ROOT, matches, normalize, read_blocks_between
from tests.docs.shell import PATIENCE_SECONDS, Shell

TUTORIAL = ROOT / "etcdmeta" / "docs" / "tutorial.md"
ETCD_PORT = "12379"
PORT = re.compile(rf"\b(?:{ETCD_PORT}|180\d\d)\b")
SCREEN_COMMAND = re.compile(r"tail |etcdmeta (agent status|node list|record list|shard (status|explain|wait))")
"""These commands change nothing. A reader runs them some seconds after a step, so the test may repeat them."""
POLL_SECONDS = 3
"""Each repetition starts Python. Without a pause, a wait for the end of a lease would occupy a core."""

VARIABLE_PARTS = (
    (r"^time=.*", ""),  # The page leaves out the nodes' log.
    (r"(?s)etcd [\d.]+ is running; .*?stop\s+it", "etcd is running"),
    (r"generation \d+", "generation N"),
    (r'"temperature", \d+, "-3", \d+', '"temperature", VERSION, "-3", CHECKSUM'),
    (r" +[\d.]+ (?:Ki)?B\b", " BYTES"),
    (r"(?<!cluster )\b\d{16}\b", "VERSION"),  # One in a thousand cluster ids has as many digits.
    (r"[●○] n\d(?:  [●○] n\d)+", lambda owners: "  ".join(sorted(owners[0].split("  ")))),
    (r"(?<=catching-up from )n\d|(?<=added, copying from )n\d", "SOURCE"),
    (r"^means +n\d", "means LEADER"),
    (r" +SIZE$", " SIZE"),
    (r"passed +\d+\.\d s", "passed"),
    (r"(?<=cpu,host=h0 a=-1i )\d+", "TIME"),
    (r"down for [\w ]+", "down for a while"),
    # How long ago something happened also decides where its line is wrapped.
    (r"\), for [\w ]+,\s+node\s+down", "), node down"),
    (r"(?s)(?:is down|has been down since .*?\)): start.*?shards\.", "is down: start its agent"),
)


class Step(NamedTuple):
    """A block of commands, with the block of output that follows it. Or a piece of the program, or of ``file``."""

    language: str
    text: str
    output: str
    file: str = ""


def read_section(page, first_heading, next_heading):
    steps = []
    for block in read_blocks_between(page, first_heading, next_heading):
        if block.language == "text":
            steps[-1] = steps[-1]._replace(output=block.text)
        else:
            steps.append(Step(block.language, block.text, output=""))
    return steps


def comparable(text):
    for pattern, replacement in VARIABLE_PARTS:
        text = re.sub(pattern, replacement, text, flags=re.MULTILINE)
    return normalize(text)


def in_any_order(text):
    """Nodes that start together get their numbers by chance."""
    return sorted(comparable(re.sub(r"node \d+", "node N", text)))


def play(shell, commands, output):
    def shows_output():
        if commands.count("&\n") > 1:
            return in_any_order(output) == in_any_order(shell.screen)
        return matches(comparable(output), comparable(shell.screen))

    shell.paste(commands)
    if commands.endswith("&\n") and output:
        shell.read_until(lambda: shows_output() and shell.screen.endswith("\n"))
    deadline = time.monotonic() + PATIENCE_SECONDS
    while SCREEN_COMMAND.match(commands) and not shows_output() and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        shell.paste(commands)
    assert shows_output(), f"$ {commands}printed:\n{shell.screen}\nbut the page has:\n{output}"


def lease_etcd_port():
    """`etcd run` also listens on the next port, so no other test may get that one."""
    while True:
        lease = PortLease("127.0.0.1", 1)
        peer_port = lease.ports[0] + 1
        if lease._lock(peer_port) and is_free("127.0.0.1", peer_port):
            return lease
        lease.release()


def follow_steps(tmp_path, steps, program="my_node.py"):
    """Follows steps of a page in a new terminal. Only the ports differ, and the time limit of `node test`."""
    if shutil.which("curl") is None:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("curl is not installed")
    page_ports = sorted({port for step in steps for port in PORT.findall(step.text + step.output)})
    lease = PortLease("127.0.0.1", len(page_ports))
    free_ports = dict(zip(page_ports, map(str, lease.ports), strict=True))
    etcd_lease = lease_etcd_port()
    free_ports[ETCD_PORT] = str(etcd_lease.ports[0])
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("ETCDMETA_", "COLUMNS"))}
    environ |= {"TERM": "xterm", "TMPDIR": str(tmp_path), "ETCDMETA_CONFIG": os.devnull}
    if "ETCDMETA_ETCD_DIR" in os.environ:
        environ["ETCDMETA_ETCD_DIR"] = os.environ["ETCDMETA_ETCD_DIR"]

    def adapt(text):
        # Beside other tests, `node test` can need more than the three minutes that it allows itself.
        text = text.replace("etcdmeta node test ", "etcdmeta node test --timeout 12m ")
        return PORT.sub(lambda port: free_ports[port[0]], text)

    try:
        with closing(Shell(ROOT, environ)) as shell:
            for step in steps:
                if step.language == "python":
                    with (shell.directory / (step.file or program)).open("a") as file:
                        file.write(adapt(step.text))
                else:
                    play(shell, adapt(step.text), adapt(step.output))
            play(shell, "jobs -r\n", output="")
    finally:
        lease.release()
        etcd_lease.release()
