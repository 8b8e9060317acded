"""Runs the command line as a separate process, for tests of streaming, terminals and signals."""

from __future__ import annotations

import codecs
import fcntl
import os
import pty
import re
import select
import signal
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Mapping
from types import TracebackType
from typing import Self

PROGRAM = [sys.executable, "-m", "etcdmeta"]
DEADLINE = 30.0


def run_until_killed(*arguments: str, env: Mapping[str, str], puts: int) -> None:
    """Run a command that gets SIGKILL between two transactions, as soon as it has written this many keys.

    A signal from outside could come too late, or while etcd is still committing a transaction.
    """
    script = f"""if 1:
        import signal
        from etcdmeta.cli.main import main
        from etcdmeta.consensus.etcd import EtcdStrategy
        from etcdmeta.records.transaction import Put
        transact, puts = EtcdStrategy.transact, []
        def transact_and_die(strategy, transaction, **options):
            result = transact(strategy, transaction, **options)
            puts.extend(step for step in transaction.writes if result.succeeded and isinstance(step, Put))
            if len(puts) >= {puts}:
                signal.raise_signal(signal.SIGKILL)
            return result
        EtcdStrategy.transact = transact_and_die
        main()"""
    command = [sys.executable, "-c", script, *arguments]
    done = subprocess.run(command, env={"HOME": os.devnull, **env}, timeout=2 * DEADLINE, check=False)
    assert done.returncode == -signal.SIGKILL


class Process:
    """A running command. ``terminal``: (columns, lines) of the terminal on stdout; None: stdout is a pipe."""

    def __init__(self, *arguments: str, env: Mapping[str, str], terminal: tuple[int, int] | None = None) -> None:
        environ = {"PATH": os.environ["PATH"], "HOME": os.devnull, "LANG": "C.UTF-8", "TERM": "xterm", **env}
        if terminal is None:
            self._reader, writer = os.pipe()
        else:
            self._reader, writer = pty.openpty()
            fcntl.ioctl(writer, termios.TIOCSWINSZ, struct.pack("HHHH", terminal[1], terminal[0], 0, 0))
        self.process = subprocess.Popen(
            [*PROGRAM, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=writer,
            stderr=subprocess.PIPE,
            env=environ,
            start_new_session=True,
        )
        os.close(writer)
        self.out = ""
        self._decoder = codecs.getincrementaldecoder("utf-8")()  # a read may end within a character

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._reader)
        assert self.process.stderr is not None
        self.process.stderr.close()

    def read_until(self, pattern: str, *, since: int = 0) -> re.Match[str]:
        """Read stdout until the pattern is found in it, starting at position ``since``."""
        deadline = time.monotonic() + DEADLINE
        while (found := re.search(pattern, self.out[since:], re.DOTALL)) is None:
            if not self._read(deadline):
                raise AssertionError(f"no {pattern!r} in {self.out!r}; stderr: {self._errors()}")
        return found

    def end(self, signal_number: int | None = signal.SIGINT) -> int:
        """Send a signal, or none, and wait until the command ends. Returns the exit code; ``out`` has all output."""
        if signal_number is not None:
            self.process.send_signal(signal_number)
        deadline = time.monotonic() + DEADLINE
        while self._read(deadline):
            pass
        return self.process.wait(DEADLINE)

    def _read(self, deadline: float) -> bool:
        ready, _, _ = select.select([self._reader], [], [], max(0.0, deadline - time.monotonic()))
        if not ready:
            return False
        try:
            data = os.read(self._reader, 65536)
        except OSError:  # Linux reports a closed terminal this way
            return False
        self.out += self._decoder.decode(data)
        return bool(data)

    def _errors(self) -> str:
        self.process.kill()
        assert self.process.stderr is not None
        return self.process.stderr.read().decode()
