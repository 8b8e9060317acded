"""Kills the engine's process at a point of a call, which is chosen by what the call does, and not by a timer."""

from __future__ import annotations

import os
import resource
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

from etcdmeta.testing.engines.files import stat_files
from etcdmeta.testing.engines.findings import Died, Finding, Raised

PAGE_BYTES = 4096
_CHANGES_TRIED_EACH = 50
_DOUBLINGS = 20
_FileStates = dict[str, tuple[int, int, int]]


@dataclass(frozen=True)
class KillAfterChange:
    """Kills when the call has changed the files so often. One call of compiled code counts as one change.

    It looks at the folder after each function that Python runs, so give it a call with few entries.
    """

    number: int

    @classmethod
    def series(cls) -> Iterator[KillAfterChange]:
        yield from map(cls, range(1, _CHANGES_TRIED_EACH))
        yield from (cls(_CHANGES_TRIED_EACH * 2**step) for step in range(_DOUBLINGS))

    def describe_call(self, method: str) -> str:
        return f"{method}() was called."

    def describe_kill(self, method: str) -> str:
        return f"The process was killed when {method}() had made change {self.number} to the files."

    def explains(self, finding: Finding) -> bool:
        """Whether this is how the call ends at the point of the kill."""
        return isinstance(finding, Died) and finding.signal_number == signal.SIGKILL

    @contextmanager
    def arm_after(self, folder: Path) -> Iterator[None]:
        """Watches the threads that start from now on, because the engine may write in threads of its own."""
        watcher = _ChangeWatcher(folder, self.number)
        threading.setprofile(watcher.look)
        yield
        watcher.known = _describe_files(folder)


class _ChangeWatcher:
    def __init__(self, folder: Path, fatal_change: int) -> None:
        self.known: _FileStates | None = None
        """None until the changes count."""
        self._folder = folder
        self._changes_left = fatal_change
        self._running_imports = 0

    def look(self, frame: FrameType, event: str, _argument: object) -> None:
        # An import runs so many functions that a look after each would take seconds.
        if frame.f_code.co_name == "_find_and_load":
            self._running_imports += {"call": 1, "return": -1}.get(event, 0)
        if self.known is None or self._running_imports or event not in ("return", "c_return"):
            return
        before, self.known = self.known, _describe_files(self._folder)
        self._changes_left -= self.known != before
        if self._changes_left <= 0:
            os.kill(os.getpid(), signal.SIGKILL)


@dataclass(frozen=True)
class KillInWrite:
    """Kills at the first write that goes beyond this offset of a file, also in compiled code.

    Linux writes the bytes before the offset, and ends the process when it writes the rest. A real ``kill -9`` can
    likewise end a write between two pages.
    """

    offset: int

    @classmethod
    def series(cls) -> Iterator[KillInWrite]:
        return (cls(PAGE_BYTES * 2**step) for step in range(_DOUBLINGS))

    def describe_call(self, method: str) -> str:
        return (
            f"{method}() was called while no write could go beyond byte {self.offset:,} of a file. As on a full disk, "
            "os.write() may have written only a part."
        )

    def describe_kill(self, method: str) -> str:
        return f"The process was killed while {method}() wrote a file, at its byte {self.offset:,}."

    def explains(self, finding: Finding) -> bool:
        """Some libraries, such as LMDB, fail at a short write and never try the rest. That is no damage or refusal."""
        return type(finding) in (Died, Raised)

    @contextmanager
    def arm_after(self, _folder: Path) -> Iterator[None]:
        yield
        with open(os.devnull, "wb") as nowhere:  # pytest collects output in files, which would get the kill instead.
            os.dup2(nowhere.fileno(), sys.stdout.fileno())
            os.dup2(nowhere.fileno(), sys.stderr.fileno())
        signal.signal(signal.SIGXFSZ, signal.SIG_DFL)  # Python ignores it.
        resource.setrlimit(resource.RLIMIT_FSIZE, (self.offset, self.offset))


Kill = KillAfterChange | KillInWrite


def _describe_files(folder: Path) -> _FileStates:
    return {name: (stat.st_ino, stat.st_size, stat.st_mtime_ns) for name, stat in stat_files(folder).items()}
