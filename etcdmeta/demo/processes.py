"""The processes that take part in the demo: etcdmeta commands, agents and databases."""

from __future__ import annotations

import json
import os
import queue
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Self

from etcdmeta.embedded.ports import PortLease
from etcdmeta.errors import Defect

COMMAND_TIMEOUT_SECONDS = 60.0
START_TIMEOUT_SECONDS = 60.0
STOP_TIMEOUT_SECONDS = 10.0
MAX_LINES = 10_000


@contextmanager
def defer_interrupt() -> Iterator[None]:
    """Raise `KeyboardInterrupt` for Ctrl-C or SIGTERM only after the block, unless a second signal arrives.

    An interrupt in the middle of starting a process would leave it running, because nothing refers to it yet.
    """
    is_interrupted = False

    def remember(*_: object) -> None:
        nonlocal is_interrupted
        if is_interrupted:
            raise KeyboardInterrupt
        is_interrupted = True

    handlers = {number: signal.signal(number, remember) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        if is_interrupted:
            raise KeyboardInterrupt


class Transcript:
    """Prints explanations, commands and their output. ``environment`` has the variables for the commands."""

    def __init__(self, environment: Mapping[str, str], out: IO[str]) -> None:
        self._environment = {**os.environ, **environment, "PAGER": "cat"}
        self._out = out

    def explain(self, text: str) -> None:
        """Print what happens next."""
        self.show("")
        self.show(f"# {text}", indent="# ")

    def show(self, line: str, *, indent: str = "  ", continuation: str = "") -> None:
        """Print a line. On a terminal it is wrapped, with ``continuation`` before each break and ``indent`` after."""
        if self._out.isatty():
            width = shutil.get_terminal_size().columns - len(continuation)
            rows = textwrap.wrap(line, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
            line = f"{continuation}\n".join(rows)
        print(line, file=self._out, flush=True)

    def show_command(self, line: str) -> None:
        """Print a command as if it was typed."""
        self.show(f"$ {line}", indent="    ", continuation=" \\")

    def run(self, line: str, *, expect: tuple[int, ...] = (0,)) -> None:
        """Print and run an etcdmeta command. It writes to the output itself, so its screens fit the terminal.

        Raises `Defect` if the exit code is not one of those in ``expect``.
        """
        self.show_command(line)
        done = subprocess.run(
            _etcdmeta(shlex.split(line)[1:]),
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=self._out,
            stderr=subprocess.STDOUT,
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )
        if done.returncode not in expect:
            raise Defect(f"{line!r} ended with exit code {done.returncode}")

    def start_watching(self) -> BackgroundProcess:
        """Start `etcdmeta watch` in the background."""
        return BackgroundProcess(_etcdmeta(["watch"]), self._environment)


def _etcdmeta(arguments: list[str]) -> list[str]:
    return [sys.executable, "-m", "etcdmeta", *arguments]


class BackgroundProcess:
    """A process whose output can be read line by line. It is stopped at the end of the ``with`` block.

    Lines that are not read in time are dropped.
    """

    def __init__(self, command: list[str], environment: Mapping[str, str], *, directory: Path | None = None) -> None:
        self._lines: queue.Queue[str | None] = queue.Queue(MAX_LINES)
        """None marks the end of the output."""
        self._process = subprocess.Popen(
            command,
            cwd=directory,
            env=dict(environment),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._reader = threading.Thread(target=self._read, name="demo-reader", daemon=True)
        self._reader.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """End the process with SIGTERM, or with SIGKILL if it does not end in time."""
        self._process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(STOP_TIMEOUT_SECONDS)
        self.kill()

    def kill(self) -> None:
        """End the process with SIGKILL, as if its machine lost power."""
        self._process.kill()
        self._process.wait()
        self._reader.join(STOP_TIMEOUT_SECONDS)

    def read_until(self, text: str, timeout: float = 30.0) -> list[str]:
        """Read lines up to the first one that contains ``text``.

        Raises `Defect` if the process ends before, or does not print it within ``timeout`` seconds.
        """
        lines: list[str] = []
        deadline = time.monotonic() + timeout
        while not lines or text not in lines[-1]:
            try:
                line = self._lines.get(timeout=max(0.0, deadline - time.monotonic()))
            except queue.Empty:
                line = None
            if line is None:
                output = "; ".join(lines[-5:]) or "nothing"
                raise Defect(f"a process of the demo did not print {text!r}; its last output: {output}")
            lines.append(line)
        return lines

    def read_available(self) -> list[str]:
        """The lines that have not been read yet, without waiting."""
        lines: list[str] = []
        while not self._lines.empty():
            line = self._lines.get()
            if line is not None:
                lines.append(line)
        return lines

    def _read(self) -> None:
        assert self._process.stdout is not None  # it is a pipe
        for line in self._process.stdout:
            if not self._lines.full():
                self._lines.put(line.rstrip())
        self._process.stdout.close()
        if not self._lines.full():
            self._lines.put(None)


# --- The nodes


class DemoNode:
    """A node: an agent and a database process. It can be killed and started again with the same data directory."""

    def __init__(self, host: str, folder: Path, port: int, http_port: int) -> None:
        self.host = host
        self.address = f"127.0.0.1:{port}"
        self.http_port = http_port
        self.page_url = f"http://127.0.0.1:{http_port}/"
        self.name = host.partition(":")[0]
        self.folder = folder
        self.agent: BackgroundProcess | None = None
        self.database: BackgroundProcess | None = None

    def start(self, transcript: Transcript, options: str, *, stall_copies: bool = False) -> None:
        """Start both processes and wait until they are ready. ``stall_copies``: no copy ends. Raises `Defect`."""
        line = f"agent run --data-dir {self.name} --host {self.host} --listen {self.address} {options}"
        line += f" --metrics {self.http_port}"
        transcript.show_command(f"etcdmeta {line} &")
        # The user's own endpoints and configuration file must not have an effect.
        hidden = ("ETCDMETA_ENDPOINTS", "ETCDCTL_ENDPOINTS")
        environment = {name: value for name, value in os.environ.items() if name not in hidden}
        environment |= {"ETCDMETA_CLUSTER": "demo", "ETCDMETA_CONFIG": os.devnull, "ETCDMETA_CONTEXT": ""}
        command = _etcdmeta(["--log-format", "json", *line.split()])
        with defer_interrupt():
            self.agent = BackgroundProcess(command, environment, directory=self.folder)
        for message in map(_parse_log_message, self.agent.read_until("ready: ", START_TIMEOUT_SECONDS)):
            if message.startswith("node "):
                transcript.show(f"[{self.name}] {message}")
        command = [sys.executable, "-m", "etcdmeta.demo.database", self.address, self.host, str(self.folder)]
        command += ["--stall"] if stall_copies else []
        with defer_interrupt():
            self.database = BackgroundProcess(command, environment)
        for message in self.database.read_until("connected"):
            transcript.show(f"[{self.name}] {message}")

    def kill(self) -> None:
        """Kill both processes, as if the machine lost power."""
        for process in (self.database, self.agent):
            if process is not None:
                process.kill()

    def stop(self) -> None:
        for process in (self.database, self.agent):
            if process is not None:
                process.stop()


def _parse_log_message(line: str) -> str:
    """The message of a line of the agent's JSON log."""
    try:
        return str(json.loads(line)["message"])
    except (ValueError, KeyError):
        return line


@contextmanager
def demo_nodes(hosts: Sequence[str]) -> Iterator[list[DemoNode]]:
    """Nodes that are not started yet, in one temporary folder. At the end they are stopped, and it is removed."""
    with tempfile.TemporaryDirectory(prefix="etcdmeta-demo-") as folder, ExitStack() as resources:
        lease = PortLease("127.0.0.1", 2 * len(hosts))
        resources.callback(lease.release)
        ports = iter(lease.ports)
        nodes = [DemoNode(host, Path(folder), next(ports), next(ports)) for host in hosts]
        for node in nodes:
            resources.callback(node.stop)
        yield nodes
