"""Runs the etcdmeta commands of the demo, and prints them with their output."""

from __future__ import annotations

import os
import queue
import shlex
import shutil
import signal
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import IO, Self

from etcdmeta.errors import Defect

COMMAND_TIMEOUT_SECONDS = 180.0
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

    def run_with_progress(self, line: str) -> None:
        """Like `run`. Its messages go through a pipe, because on a terminal it overwrites each line of progress."""
        self.show_command(line)
        command = _etcdmeta(["--timeout", f"{COMMAND_TIMEOUT_SECONDS:.0f}s", *shlex.split(line)[1:]])
        with subprocess.Popen(
            command,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=self._out,
            stderr=subprocess.PIPE,
            text=True,
        ) as process:
            try:
                for message in process.stderr or ():
                    self.show(message.rstrip())
                code = process.wait()
            finally:
                process.kill()
        if code != 0:
            raise Defect(f"{line!r} ended with exit code {code}")

    def start(self, line: str) -> BackgroundProcess:
        """Print an etcdmeta command, and start it in the background."""
        self.show_command(f"{line} &")
        return BackgroundProcess(_etcdmeta(shlex.split(line)[1:]), self._environment)


def _etcdmeta(arguments: list[str]) -> list[str]:
    return [sys.executable, "-m", "etcdmeta", *arguments]


class BackgroundProcess:
    """A process whose output can be read line by line. It is stopped at the end of the ``with`` block.

    Lines that are not read in time are dropped.
    """

    def __init__(self, command: list[str], environment: Mapping[str, str]) -> None:
        self._lines: queue.Queue[str | None] = queue.Queue(MAX_LINES)
        """None marks the end of the output."""
        self._process = subprocess.Popen(
            command,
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
        self._process.kill()
        self._process.wait()
        self._reader.join(STOP_TIMEOUT_SECONDS)

    def read_until(self, text: str, timeout: float = COMMAND_TIMEOUT_SECONDS) -> list[str]:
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

    def _read(self) -> None:
        assert self._process.stdout is not None  # it is a pipe
        for line in self._process.stdout:
            if not self._lines.full():
                self._lines.put(line.rstrip())
        self._process.stdout.close()
        if not self._lines.full():
            self._lines.put(None)
