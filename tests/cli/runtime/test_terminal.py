"""Manners at terminals and pipes: the pager, readers that leave early, and narrow screens."""

from __future__ import annotations

import os
import pty
import re
import signal
import subprocess
from pathlib import Path

import pytest

from etcdmeta.demo.processes import Transcript
from etcdmeta.embedded import Cluster
from etcdmeta.report.printed_commands import has_command
from tests.cli.conftest import Cli
from tests.cli.processes import DEADLINE, PROGRAM, Process
from tests.sizes import soak


@pytest.mark.long
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 0), (signal.SIGTERM, -signal.SIGTERM)])
def test_the_command_outlives_its_pager(number: int, code: int, tmp_path: Path) -> None:
    keyboard, pager = tmp_path / "keyboard", tmp_path / "pager"
    os.mkfifo(keyboard)
    # Like less, it survives Ctrl-C, and reads no further than the user has scrolled.
    pager.write_text(f"""trap '' INT
        echo paging; read command < {keyboard}; tail -n 1
        grep -q 'State:.[RSD]' /proc/$command/status && echo the command waits""")
    with Process("help", "commands", env={"PAGER": f"sh {pager}"}, terminal=(80, 24)) as paged:
        paged.read_until("paging")
        (os.killpg if number == signal.SIGINT else os.kill)(paged.process.pid, number)
        keyboard.write_text(f"{paged.process.pid}\n")
        assert paged.end(None) == code
    assert "the command waits" in paged.out


def test_a_missing_pager_does_not_swallow_the_output() -> None:
    with Process("help", "agents", env={"PAGER": "/no/such/pager"}, terminal=(80, 24)) as paged:
        assert paged.end(None) == 0
    assert "Liveness" in paged.out


@pytest.mark.long
@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("shard status --watch", 10),
        ("watch", 0),
        soak("shard status", 10),
        soak("history --follow", 0),
        ("db show none", 3),
    ],
)
def test_exit_code_without_a_reader(
    line: str, code: int, etcd_cli: Cli, environ: dict[str, str], etcd_cluster: Cluster, etcd_prefix: str
) -> None:
    """As with ``2>&1 | head``. Endless output ends."""
    for step in (
        "node join --host db-1:8088",
        "db create a",
        "group create a.autogen --at now",
        "rp alter a.autogen --replicas 2",
    ):
        assert etcd_cli(*step.split()).code == 0
    reader, writer = os.pipe()
    os.close(reader)
    command = [*PROGRAM, "--endpoints", etcd_cluster.endpoints[0], "--cluster", etcd_prefix, *line.split()]
    with os.fdopen(writer, "w") as pipe:
        env = {**environ, "PYTHONUNBUFFERED": "1"}
        done = subprocess.run(command, stdout=pipe, stderr=pipe, env=env, timeout=DEADLINE, check=False)
    assert done.returncode == code


@pytest.mark.parametrize("width", [80, 120, 200])
@pytest.mark.parametrize("line", ["health --endpoints", "agent status", "config show --endpoints"])
def test_addresses_stay_whole(line: str, width: int, cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    addresses = [f"member-{number}.eu-west.localhost:1" for number in range(3)]
    result = cli(*line.split(), ",".join(addresses), "--timeout", "300ms", env={"NO_COLOR": "1"}, terminal=True)
    assert set(re.findall(r"member-[\w.-]*(?::1)?", result.out)) == set(addresses)
    assert [row for row in result.lines if len(row) > width and not has_command(row)] == []


@pytest.mark.long
def test_the_demo_draws_for_its_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "60")
    reader, writer = pty.openpty()
    with os.fdopen(reader) as screen, os.fdopen(writer, "w") as terminal:
        transcript = Transcript({"NO_COLOR": "1", "ETCDMETA_CONFIG": os.devnull}, terminal)
        transcript.explain("many words " * 10)
        transcript.run("etcdmeta config show --endpoints etcd-1:2379,etcd-2:2379,etcd-3:2379,etcd-4:2379")
        transcript.show("end")
        lines = [line.rstrip() for line in iter(screen.readline, "end\n")]
    assert any(re.match("endpoints +etcd-1:2379,", line) for line in lines)
    assert max(map(len, lines)) <= 60
