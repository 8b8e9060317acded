"""`DirectoryLock`: the file ``lock``, which allows one agent at a time in a data directory."""

from __future__ import annotations

import errno
import logging
import os
import threading
from pathlib import Path

from etcdmeta.durable_files import is_out_of_space, sync_folder
from etcdmeta.errors import NodeAlreadyRunning
from etcdmeta.file_locks import FileLock
from etcdmeta.threads import Threads

log = logging.getLogger("etcdmeta.agent")

_PID_BYTES = 20
"""All releases read so many bytes for the pid."""
_MAX_NOTE_BYTES = 100


class DirectoryLock:
    """Locks the file until `release`. Raises `NodeAlreadyRunning`, OSError.

    The file has the pid, and may have a note behind it. Each start removes the note, also that of an earlier release,
    unless it has ``keeps_note``. So ``found_note`` shows that no other program has run since `keep_note`.
    """

    def __init__(self, path: Path, *, keeps_note: bool) -> None:
        self.found_note = ""
        self._path = path
        self._sync_thread = Threads("lock", 1)
        self._mutex = threading.Lock()
        """A write must not use the descriptor after `release`, when its number may be that of another file."""
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        try:
            self._lock = _lock(descriptor, path)
            if keeps_note:
                self.found_note = _read_note(descriptor)
            _write_unless_full(descriptor, self.found_note)
        except BaseException:
            os.close(descriptor)
            raise
        self._descriptor: int | None = descriptor

    def keep_note(self, note: str) -> None:
        """Writes the note, and syncs it in the background. Raises OSError.

        A power failure can therefore bring back the previous note. In exchange, a slow sync holds up no caller, and so
        neither the stop of the node nor its next start.
        """
        with self._mutex:
            if self._descriptor is None:
                raise OSError(errno.ESHUTDOWN, "the agent has stopped")
            _write(self._descriptor, note)
        self._sync_thread.cancel_waiting()  # The newest sync covers all notes, so none pile up behind one that hangs.
        self._sync_thread.submit(self._sync)

    def _sync(self) -> None:
        try:
            with self._path.open("rb") as file:
                os.fsync(file.fileno())
            sync_folder(self._path.parent)
        except OSError as error:
            log.warning("cannot sync %s: %s; check that disk", self._path, error.strerror)

    def release(self) -> None:
        """May be called again."""
        with self._mutex:
            descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            # The file is not deleted: otherwise another process could create a new one, and two agents could each lock
            # a file of that name.
            self._lock.release()
            os.close(descriptor)


def _lock(descriptor: int, path: Path) -> FileLock:
    try:
        return FileLock(descriptor)
    except BlockingIOError:
        holder = os.pread(descriptor, _PID_BYTES, 0).decode("ascii", "replace").strip()
        raise NodeAlreadyRunning(
            f"another agent uses the data directory {path.parent}" + (f": pid {holder}" if holder else ""),
            value=str(path.parent),
            rule="only one agent at a time may use a data directory",
            remedy="stop the other agent, or give this one its own --data-dir",
        ) from None


def _read_note(descriptor: int) -> str:
    try:
        return os.pread(descriptor, _MAX_NOTE_BYTES, _PID_BYTES).decode("ascii", "replace").strip()
    except OSError:
        return ""  # The loss of a note only costs time, so a bad sector does not prevent the start.


def _write_unless_full(descriptor: int, note: str) -> None:
    """Only the message for a second agent needs the pid, so a full disk does not prevent the start."""
    try:
        _write(descriptor, note)
    except OSError as error:
        if not is_out_of_space(error):
            raise


def _write(descriptor: int, note: str) -> None:
    """A note is overwritten in place, so that a crash does not lose it."""
    if note:
        content = f"{os.getpid():<{_PID_BYTES - 1}}\n{note}\n".encode("ascii", "replace")
        os.pwrite(descriptor, content, 0)
        os.ftruncate(descriptor, len(content))
    else:
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, b"%d\n" % os.getpid(), 0)
