"""Notices that the disk with a node's shards is full, and that it has room again.

The errors of a storage are not enough: SQLite's have no error number, and a node that is marked gets no writes that
could fail or succeed. The numbers of the file system are not enough either, because they do not show a quota,
and some file systems have none.
"""

from __future__ import annotations

import logging
import os
import threading
from pathlib import Path
from tempfile import TemporaryFile

from etcdmeta.agent.disk_space import read_inodes, read_space
from etcdmeta.durable_files import is_out_of_space
from etcdmeta.model.entities import StorageProblemKind
from etcdmeta.model.storage_reports import ProblemReports

log = logging.getLogger("etcdmeta.node")

LOOKS_WITH_ROOM = 5
"""A disk must have room at so many looks in a row, because other writers may take it at once."""
_MIN_FREE_BYTES = 32 << 20
"""A write that fails returns the blocks that it took, so a disk that takes no batch still shows some as free."""
_MIN_FREE_INODES = 16
_MAX_SHARE_OF_DISK = 0.05
"""The minimum for a small disk, below 640 MiB. A copy stops at the same limit, so it can make such a disk "full"."""
_MARGIN_FOR_ROOM = 2
"""A full disk needs so many times the minimum, so that a small change does not end the problem and begin it again."""
_PROBE_BYTES = 64 << 10


class FullDiskCheck:
    """For the disk of ``folder``. The agent's `DiskWatch` calls `look`."""

    def __init__(self, folder: Path, reports: ProblemReports) -> None:
        self._folder = folder
        self._reports = reports
        self._is_full = False
        self._looks_with_room = 0
        self._has_storage_failed = threading.Event()

    def note_failure(self) -> None:
        """For any error of the storage, from any thread. The next look finds out whether space was the cause."""
        self._has_storage_failed.set()

    def look(self) -> None:
        """Reports a change. Blocks, and the calls must not overlap."""
        try:
            shortage = self._find_shortage()
        except OSError as error:
            # The disk has another fault, which the calls of the storage show. Whether it has room is unknown.
            log.debug("cannot find out whether %s has room: %s", self._folder, error.strerror)
            return
        self._looks_with_room = 0 if shortage else self._looks_with_room + 1
        if shortage and not self._is_full:
            self._is_full = True
            log.error("the disk of %s is full: %s", self._folder, shortage)
            self._reports.report_storage_problem(StorageProblemKind.FULL, shortage)
        elif self._is_full and self._looks_with_room >= LOOKS_WITH_ROOM:
            self._is_full = False
            log.warning("the disk of %s has room again", self._folder)
            self._reports.clear_storage_problem(StorageProblemKind.FULL)

    def _find_shortage(self) -> str:
        has_failed = self._has_storage_failed.is_set()
        self._has_storage_failed.clear()
        if self._is_full:
            return _read_shortage(self._folder, _MARGIN_FOR_ROOM) or write_probe_file(self._folder)
        return _read_shortage(self._folder) or (write_probe_file(self._folder) if has_failed else "")


def is_full(folder: Path) -> bool:
    """Whether the disk is known to be full at this moment. Blocks."""
    try:
        return bool(_read_shortage(folder) or write_probe_file(folder))
    except OSError:
        return False


def _read_shortage(folder: Path, margin: int = 1) -> str:
    """What the file system says that it lacks; empty if nothing. Raises OSError."""
    if _lacks_space(folder, margin):
        return "no space left"
    return "no inodes left" if _lacks_inodes(folder, margin) else ""


def _lacks_space(folder: Path, margin: int) -> bool:
    disk = read_space(folder)
    if disk is None:
        return False
    min_bytes = margin * min(_MIN_FREE_BYTES, _MAX_SHARE_OF_DISK * disk.total_bytes)
    if disk.free_bytes >= min_bytes:
        return False
    # Root may use the reserved blocks of ext4, but not those of Btrfs. Only a write tells them apart.
    may_have_reserve = os.geteuid() == 0 and disk.free_bytes + disk.reserved_bytes >= min_bytes
    return not may_have_reserve or bool(write_probe_file(folder))


def _lacks_inodes(folder: Path, margin: int) -> bool:
    inodes = read_inodes(folder)
    if inodes is None:
        return False
    if inodes.free == 0:
        # A file system that counts only the inodes in use says this, too. Only a new file tells them apart.
        return bool(write_probe_file(folder, size=0))
    return inodes.free < margin * min(_MIN_FREE_INODES, _MAX_SHARE_OF_DISK * inodes.total)


def write_probe_file(folder: Path, size: int = _PROBE_BYTES) -> str:
    """Writes a small file. Returns why there is no space for it; empty if there is. Raises OSError for other faults."""
    try:
        with TemporaryFile(dir=folder, prefix="gate.probe.") as file:
            file.write(os.urandom(size))  # a file system that compresses needs no blocks for zeros
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        if not is_out_of_space(error):
            raise
        return os.strerror(error.errno or 0).lower()
    return ""
