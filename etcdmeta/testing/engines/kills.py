"""Kills the engine's process at a chosen point of a call. No point depends on the speed of the machine."""

from __future__ import annotations

import os
import resource
import signal
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from types import FrameType
from typing import ClassVar

from etcdmeta.testing.engines.files import stat_files

PAGE_BYTES = 4096
_CHANGES_TRIED_EACH = 50


@dataclass(frozen=True)
class KillAfterChange:
    """Kills when the call has changed the files so often. One call of compiled code counts as one change.

    It looks at the folder after each function that Python runs, so give it a call with few entries.
    """

    number: int
    signal_number: ClassVar[int] = signal.SIGKILL

    @classmethod
    def series(cls) -> Iterator[KillAfterChange]:
        yield from map(cls, range(1, _CHANGES_TRIED_EACH))
        yield from (cls(_CHANGES_TRIED_EACH * 2**step) for step in count())

    def describe(self, method: str) -> str:
        return f"The process was killed when {method}() had made change {self.number} to the files."

    def describe_survival(self, method: str) -> str:
        return f"The process was killed after {method}() had returned."

    def arm(self, folder: Path) -> None:
        """Must run in the thread that makes the call."""
        known, changes = _describe_files(folder), 0

        def look(_frame: FrameType, event: str, _argument: object) -> None:
            nonlocal known, changes
            if event not in ("return", "c_return"):
                return
            before, known = known, _describe_files(folder)
            changes += known != before
            if changes == self.number:
                os.kill(os.getpid(), self.signal_number)

        sys.setprofile(look)


@dataclass(frozen=True)
class KillInWrite:
    """Kills at the first write that goes beyond this offset of a file, also in compiled code.

    Linux writes the bytes before the offset, and ends the process when it writes the rest. A real ``kill -9`` can
    likewise end a write between two pages.
    """

    offset: int
    signal_number: ClassVar[int] = signal.SIGXFSZ

    @classmethod
    def series(cls) -> Iterator[KillInWrite]:
        return (cls(PAGE_BYTES * 2**step) for step in count())

    def describe(self, method: str) -> str:
        return f"The process was killed while {method}() wrote a file, at its byte {self.offset:,}."

    def describe_survival(self, method: str) -> str:
        return (
            f"The process was killed after {method}() had returned. No write could go beyond byte {self.offset:,} of a "
            "file, so os.write() may have written only a part, as on a full disk."
        )

    def arm(self, _folder: Path) -> None:
        """The process must not ignore the signal, as Python does by default."""
        resource.setrlimit(resource.RLIMIT_FSIZE, (self.offset, self.offset))


Kill = KillAfterChange | KillInWrite


def _describe_files(folder: Path) -> dict[str, tuple[int, int, int]]:
    return {name: (stat.st_ino, stat.st_size, stat.st_mtime_ns) for name, stat in stat_files(folder).items()}
