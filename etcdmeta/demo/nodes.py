"""Processes of database nodes on this machine: for the demo, ``etcdmeta node test`` and tests."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from etcdmeta.agent.disk_monitor import DISK_REPORT_VARIABLE
from etcdmeta.durable_files import create_folder
from etcdmeta.embedded.ports import PortLease
from etcdmeta.embedded.reaper import Reaper
from etcdmeta.errors import Defect

START_TIMEOUT_SECONDS = 120.0
STOP_TIMEOUT_SECONDS = 30.0
_SETTINGS = ("ETCDMETA_", "ETCDCTL_")


class NodeProcess:
    """A program that can be paused, killed and started again, together with the processes that it starts.

    Its output is appended to ``log``. It does not get the user's settings for etcdmeta, which may name a real cluster.
    Its agent does not report the disk, which all nodes share: on a full machine, no plan would find a target.
    """

    def __init__(self, log: Path, reaper: Reaper) -> None:
        self.log = log
        self._reaper = reaper
        self._process: subprocess.Popen[bytes] | None = None
        self._log_start = 0

    @property
    def is_running(self) -> bool:
        """Also True while it is paused."""
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """Of a program that has ended by itself; negative for a signal."""
        return None if self._process is None else self._process.poll()

    def launch(self, command: Sequence[str], cwd: Path | None = None, **variables: str) -> None:
        """Start the program, after killing it if it runs. Raises OSError."""
        self.kill()
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(_SETTINGS)}
        with self.log.open("ab") as log:
            self._log_start = log.tell()
            self._process = subprocess.Popen(
                command,
                cwd=cwd,
                env={**inherited, "ETCDMETA_CONFIG": os.devnull, DISK_REPORT_VARIABLE: "off", **variables},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C is for the owner, which then ends its nodes
            )
        self._reaper.add_process(-self._process.pid)  # a negative id means the whole group

    def output(self) -> str:
        """What the program has printed since its last start."""
        return self.log.read_bytes()[self._log_start :].decode(errors="replace")

    def last_output(self) -> str:
        return "; ".join(self.output().splitlines()[-5:]) or "nothing"

    def pause(self) -> None:
        """SIGSTOP: connections stay open, but nothing answers until `resume`."""
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal(signal.SIGCONT)

    def stop(self) -> None:
        """SIGTERM, and SIGKILL if the program does not end in time."""
        if self._process is not None:
            self._signal(signal.SIGTERM)
            self.resume()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(STOP_TIMEOUT_SECONDS)
        self.kill()

    def kill(self) -> None:
        """SIGKILL."""
        if self._process is not None:
            self._signal(signal.SIGKILL)
            self._process.wait()
            self._reaper.remove_process(-self._process.pid)
            self._process = None

    def _signal(self, number: int) -> None:
        if self._process is not None:
            with suppress(ProcessLookupError):  # all its processes have ended
                os.killpg(self._process.pid, number)


class ReferenceNode(NodeProcess):
    """One node, made by `reference_nodes`. It keeps its folder and its addresses when it starts again.

    ``host`` is the address of ``/write`` and ``/read``, ``agent`` that of its agent. ``id`` is 0 until it was ready.
    """

    def __init__(self, folder: Path, ports: Sequence[int], program: Sequence[str], reaper: Reaper) -> None:
        super().__init__(folder.with_suffix(".log"), reaper)
        self.id = 0
        self.folder = folder
        self.shards = folder / "shards"
        self.host, self.agent = (f"127.0.0.1:{port}" for port in ports)
        self.arguments: list[str] = []
        self._program = program

    def start(self, *options: str, wait: bool = True) -> None:
        """Start the node, after killing it if it runs. Without ``options``, those of its last start apply."""
        if options:
            self.arguments = ["--data-dir", self.folder.name, "--host", self.host, "--listen", self.agent, *options]
        if not self.arguments:
            raise ValueError("the first start of a node needs --endpoints or --join")
        self.launch([sys.executable, *self._program, *self.arguments], self.folder.parent)
        if wait:
            self.wait_until_ready()

    def wait_until_ready(self, timeout: float = START_TIMEOUT_SECONDS) -> None:
        """Raises `Defect` if the node ends, or does not take requests in time."""
        deadline = time.monotonic() + timeout
        while not (ready := re.search(r"node (\d+) is ready at", self.output())):
            if not self.is_running or time.monotonic() > deadline:
                raise Defect(f"{self.folder.name} did not start; its last output: {self.last_output()}")
            time.sleep(0.05)
        self.id = int(ready[1])


@contextmanager
def reference_nodes(
    count: int, folder: Path | None = None, *, program: Sequence[str] = ("-m", "etcdmeta.reference")
) -> Iterator[list[ReferenceNode]]:
    """Nodes that are not started yet. They end with the block, or with this process, even if it is killed.

    They live in ``folder``, by default in a temporary one that ends with them. ``program``: Python's arguments.
    """
    with ExitStack() as resources:
        reaper = Reaper()
        resources.callback(reaper.close)
        if folder is None:
            folder = Path(resources.enter_context(tempfile.TemporaryDirectory(prefix="etcdmeta-nodes-")))
            reaper.add_directory(folder)
        create_folder(folder)
        lease = PortLease("127.0.0.1", 2 * count)
        resources.callback(lease.release)
        nodes = [ReferenceNode(folder / f"db-{n + 1}", lease.ports[n::count], program, reaper) for n in range(count)]
        for node in nodes:
            resources.callback(node.kill)
        yield nodes
