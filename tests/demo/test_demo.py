"""``etcdmeta demo``: its output, and that it leaves no process and no file behind, however it ends."""

from __future__ import annotations

import os
import re
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Self

import pytest

from tests.sizes import soak

pytestmark = [
    pytest.mark.usefixtures("etcd_binaries", "unforked"),
    pytest.mark.timeout(600),
    pytest.mark.skipif(not Path("/proc/self/environ").exists(), reason="processes are found by /proc"),
]

TIMEOUT = 400.0
"""The demo takes half a minute, and several times as long on a busy machine."""


class Demo:
    """One run of the demo, in its own process group.

    All processes that it starts inherit an environment variable, by which they are found, and the temporary directory.
    """

    def __init__(self, folder: Path, *arguments: str) -> None:
        self.temporary = folder / "temporary"
        self.temporary.mkdir()
        # The name must not start with ETCD: such variables are not passed to the members of etcd.
        self._variable = f"DEMO_UNDER_TEST={secrets.token_hex(8)}"
        name, _, value = self._variable.partition("=")
        settings = {"HOME": str(folder), "TMPDIR": str(self.temporary), name: value}
        for variable in ("PATH", "LANG"):
            if variable in os.environ:
                settings[variable] = os.environ[variable]
        self._lines: list[str] = []
        self._open_streams = 2
        self._changed = threading.Condition()  # reentrant: `text` takes it, too
        self.process = subprocess.Popen(
            [sys.executable, "-m", "etcdmeta", "demo", *arguments],
            env=settings,
            cwd=folder,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self._readers = [
            threading.Thread(target=self._read, args=(stream,), daemon=True)
            for stream in (self.process.stdout, self.process.stderr)
        ]
        for reader in self._readers:
            reader.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Kill all processes of the demo."""
        for pid in self.processes():
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                continue  # it has already ended
        self.process.wait(TIMEOUT)
        for reader in self._readers:
            reader.join(TIMEOUT)
        for stream in (self.process.stdout, self.process.stderr):
            assert stream is not None  # both are pipes
            stream.close()

    def _read(self, stream: IO[str]) -> None:
        for line in stream:
            with self._changed:
                self._lines.append(line.rstrip())
                self._changed.notify_all()
        with self._changed:
            self._open_streams -= 1
            self._changed.notify_all()

    @property
    def text(self) -> str:
        with self._changed:
            return "\n".join(self._lines)

    def wait_for_text(self, text: str) -> None:
        """Wait for a line with this text. Fails if the demo ends without it."""
        with self._changed:
            self._changed.wait_for(lambda: text in self.text or not self._open_streams, TIMEOUT)
        assert text in self.text, f"the output does not contain {text!r}:\n{self.text}"

    def wait(self) -> int:
        code = self.process.wait(TIMEOUT)
        for reader in self._readers:
            reader.join(TIMEOUT)
        return code

    def processes(self) -> list[int]:
        """The ids of all running processes with the environment variable."""
        found = []
        for entry in Path("/proc").iterdir():
            if entry.name.isdigit():
                try:
                    environment = (entry / "environ").read_bytes()
                except OSError:
                    continue  # it has just ended, or belongs to another user
                if self._variable.encode() in environment.split(b"\0"):
                    found.append(int(entry.name))
        return found

    def remaining(self) -> tuple[list[int], list[str]]:
        return self.processes(), sorted(path.name for path in self.temporary.iterdir())


@pytest.fixture
def demo(tmp_path: Path) -> Iterator[Callable[..., Demo]]:
    running: list[Demo] = []

    def start(*arguments: str) -> Demo:
        running.append(Demo(tmp_path, *arguments))
        return running[-1]

    yield start
    for each in running:
        each.__exit__()


def check_nothing_remains(run: Demo) -> None:
    """Processes may need a moment to end."""
    deadline, pause = time.monotonic() + 15, threading.Event()
    while run.remaining() != ([], []) and time.monotonic() < deadline:
        pause.wait(0.05)
    assert run.remaining() == ([], [])


def check_output(run: Demo) -> None:
    verdicts = re.findall(r"^\$ etcdmeta .*shard status\n(\w+)", run.text, re.MULTILINE)
    assert [verdict == "OK" for verdict in verdicts] == [False, True], "a dead node, and the end"
    check_healing(run.text.partition("\n$ rm ")[2].partition("etcd loses its leader")[0])
    assert re.findall(r"^(\w+) .* of 3 endpoints answer", run.text, re.MULTILINE) == ["DEGRADED", "OK"]
    assert re.search(r"^plan 1 \(drain\) is done", run.text, re.MULTILINE)
    assert re.search(r"^plan 1: .*B of .* KiB, .*B/s, about .* left", run.text, re.MULTILINE), run.text
    assert re.search(r"db list\n.*SIZE.*\nmetrics .* KiB", run.text), run.text
    before, after = re.findall(r"^the hot shard 1 is on (.*)", run.text, re.MULTILINE)
    assert before != after
    watched = "\n".join(line for line in run.text.splitlines() if line.startswith("[watch]"))
    for change in ("database metrics created", "shard group 1 created", "copying → active"):
        assert change in watched, watched
    assert re.findall(r"node (\d) is ready", run.text) == ["1", "2", "3", "4", "4"]
    assert "all processes see that node 4 is down" in run.text
    assert "node 4 has caught up" in run.text
    assert re.search(r"^ +n2 +127\.0\.0\.1:\d+ +live ", run.text, re.MULTILINE), "agent status"
    assert "$ etcdmeta --endpoints agent://" in run.text
    counts = re.findall(r"^\[writer\] ([\d,]+) points", run.text, re.MULTILINE)
    assert len(set(counts)) >= 5, "points are written during each step"
    assert f"\n{counts[-1]} points acknowledged, 0 missing on any serving owner\n" in run.text
    assert re.search("with the (18|21) copies", run.text), "three for each shard; midnight adds a shard"


def check_healing(text: str) -> None:
    reading, _, history = text.partition("$ etcdmeta history")
    [(shard, file)] = re.findall(r"^db-\d/shards/(\d+)/(\S+\.parquet)$", reading, re.MULTILINE)
    assert re.search(rf"^\[reader\] got all [1-9]\d* points of shard {shard}$", reading, re.MULTILINE), reading
    assert f"its file {file} is missing" in " ".join(history.split()), history


def check_own_points(run: Demo) -> None:
    """The printed commands, as they are and with another file, whose point is years old."""
    if shutil.which("curl") is None and os.environ.get("CI") != "true":
        pytest.skip("the printed commands need curl")
    choose, *commands = re.findall(r"^  ((?:FILE=|curl ).*)", run.text, re.MULTILINE)
    point, file = "mine,room=a\\ b t=1.5 1000000000000000000\n", run.temporary.parent / "my points"
    file.write_text(point)
    for first, expected in ((choose, "weather,city="), (f"FILE='{file}'", point)):
        script, environment = "\n".join([first, *commands]), {"PATH": os.environ["PATH"]}
        assert expected in subprocess.check_output(["sh", "-ec", script], env=environment, text=True, timeout=TIMEOUT)


@pytest.mark.long
def test_ctrl_c_while_etcd_starts(demo: Callable[..., Demo]) -> None:
    run = demo()
    run.wait_for_text("starting three members")
    os.killpg(run.process.pid, signal.SIGINT)  # as a terminal does
    assert run.wait() == 130, run.text
    check_nothing_remains(run)
    assert "Traceback" not in run.text


@pytest.mark.long
@pytest.mark.parametrize("last_text", ["$ python -m etcdmeta.reference", soak("[watch]")], ids=["nodes", "commands"])
def test_sigterm_while_other_programs_run(demo: Callable[..., Demo], last_text: str) -> None:
    run = demo()
    run.wait_for_text(last_text)
    run.process.send_signal(signal.SIGTERM)
    assert run.wait() == 130, run.text
    check_nothing_remains(run)
    assert "Traceback" not in run.text


@pytest.mark.long
@pytest.mark.xdist_group("demo")  # slow, so it must start early
@pytest.mark.soak
def test_complete_run_with_keep(demo: Callable[..., Demo]) -> None:
    """A complete run, because it takes half a minute. CI runs the demo without ``--keep``."""
    run = demo("--keep")
    run.wait_for_text("the cluster is still running")
    run.wait_for_text("export ETCDMETA_CLUSTER=demo")  # from another pipe, so it may arrive later
    check_output(run)
    assert not (run.temporary.parent / ".cache").exists(), "the demo has written to the home folder"
    exports = dict(
        shlex.split(line.removeprefix("export "))[0].split("=", 1)
        for line in run.text.splitlines()
        if line.startswith("export ")
    )
    assert set(exports) == {"ETCDMETA_ENDPOINTS", "ETCDMETA_CLUSTER"}
    # With these variables, another process can use the cluster.
    done = subprocess.run(
        [sys.executable, "-m", "etcdmeta", "shard", "status"],
        env={"HOME": str(run.temporary.parent), "PATH": os.environ.get("PATH", ""), **exports},
        capture_output=True,
        text=True,
        check=False,
        timeout=TIMEOUT,
    )
    assert (done.returncode, done.stdout[:2]) == (0, "OK"), done.stdout + done.stderr
    run.wait_for_text("node drain n4")
    with urllib.request.urlopen(re.findall(r"Status page: (\S+)", run.text)[0], timeout=TIMEOUT) as page:
        assert page.headers.get_content_type() == "text/html"
    suggested = re.findall(r"^  (.* etcdmeta .*)  # ", run.text.partition("Try next:")[2], re.MULTILINE)
    assert len(suggested) == 3
    for command in suggested:
        words = shlex.split(command.replace("drain", "drain --dry-run"))
        subprocess.run(words, env={"HOME": str(run.temporary.parent), **exports}, check=True, timeout=TIMEOUT)
    check_own_points(run)
    assert run.process.poll() is None
    run.process.send_signal(signal.SIGINT)
    assert run.wait() == 130, run.text
    check_nothing_remains(run)
