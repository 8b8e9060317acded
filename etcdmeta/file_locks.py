"""`FileLock`: keeps a second agent or gate, in this process or another one, from using the same folder."""

from __future__ import annotations

import fcntl
import os
from contextlib import suppress


class FileLock:
    """Locks an open file. Raises `BlockingIOError` if it is locked already, and OSError.

    It uses flock instead of lockf: that also separates two users in one process, and closing another descriptor of the
    file does not release it.
    """

    def __init__(self, descriptor: int) -> None:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        self._descriptor = descriptor
        self._pid = os.getpid()

    def release(self) -> None:
        """Unlocks the file. Call this once, before the descriptor is closed.

        Closing alone would leave the file locked while a duplicate of the descriptor is open, such as that of a child
        which the program has forked.
        """
        if os.getpid() != self._pid:
            return  # A forked child shares the lock, and would take it from its parent.
        with suppress(OSError):  # A disk that is gone must not prevent the stop, and closing releases the lock, too.
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)
