"""Reads how much space a file system has, and how much of it the files below a folder take. Everything here blocks."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_STAT_BLOCK_BYTES = 512
"""The unit of ``st_blocks``, whatever the file system's own blocks are."""
_MAX_BYTES = 2**64 - 1
"""The most that a node's liveness record holds."""
_MAX_COUNT = 2**63 - 1
"""A larger count is a negative one that was read as unsigned."""
_FILES_PER_STEP = 5000
_SECONDS_PER_STEP = 0.5
"""Ends a step early on a disk that has to seek for each file."""


class DiskSpace(NamedTuple):
    """``free_bytes`` are for every user, and ``reserved_bytes`` are free, too, but only for root."""

    used_bytes: int
    free_bytes: int
    reserved_bytes: int

    @property
    def total_bytes(self) -> int:
        return self.used_bytes + self.free_bytes + self.reserved_bytes


class Inodes(NamedTuple):
    """Each file and folder takes one."""

    total: int
    free: int


def read_space(folder: Path) -> DiskSpace | None:
    """The space of the file system that has ``folder``; None if its numbers mean nothing. Raises OSError."""
    disk = os.statvfs(folder)
    block_bytes = disk.f_frsize or disk.f_bsize
    if block_bytes <= 0:
        return None
    if not (_is_part_of(disk.f_bfree, disk.f_blocks) and _is_part_of(disk.f_bavail, disk.f_blocks)):
        return None
    space = DiskSpace(
        used_bytes=(disk.f_blocks - disk.f_bfree) * block_bytes,
        free_bytes=disk.f_bavail * block_bytes,
        # Btrfs estimates the two counts separately, so more blocks may be available than free.
        reserved_bytes=max(0, disk.f_bfree - disk.f_bavail) * block_bytes,
    )
    return space if 0 < space.used_bytes + space.free_bytes <= _MAX_BYTES else None


def read_inodes(folder: Path) -> Inodes | None:
    """The inodes of the file system that has ``folder``; None if it does not count them. Raises OSError."""
    disk = os.statvfs(folder)
    return Inodes(total=disk.f_files, free=disk.f_favail) if _is_part_of(disk.f_favail, disk.f_files) else None


def _is_part_of(free: int, total: int) -> bool:
    """Whether the two are real counts.

    A file system that has none gives 0 as the total (Btrfs for inodes, FUSE without ``statfs``), or -1 (CephFS for free
    inodes). NFS and FUSE pass on whatever their server says.
    """
    return 0 < total <= _MAX_COUNT and 0 <= free <= total


def measure_file(status: os.stat_result) -> int:
    """The bytes that a file takes on its disk, where even a tiny one takes a whole block.

    It counts for at least its length, because some file systems report the blocks of a new file late, or never.
    On a file system that compresses, the result can therefore be more than ``du`` shows.
    """
    return max(status.st_size, status.st_blocks * _STAT_BLOCK_BYTES)


class FolderWalk:
    """Adds up the blocks of the files below a folder, in short steps, so that the caller can pause between them.

    Like ``du -x``, it follows no symbolic link, and stays on the folder's file system.
    """

    def __init__(self, folder: Path) -> None:
        self.total_bytes = 0
        self.is_finished = False
        self.has_left_out = False
        """Whether it has passed a symbolic link or a mount point, behind which there may be more."""
        self.busy_seconds = 0.0
        """How long all steps have taken."""
        self._sizes = self._read_sizes(folder)

    def step(self) -> None:
        """Raises OSError if a folder cannot be read, because the sum would be too small."""
        started = time.monotonic()
        for count, size in enumerate(self._sizes, start=1):
            self.total_bytes += size
            if count >= _FILES_PER_STEP or time.monotonic() - started >= _SECONDS_PER_STEP:
                break
        else:
            self.is_finished = True
        self.busy_seconds += time.monotonic() - started

    def _read_sizes(self, top: Path) -> Iterator[int]:
        """Yields the bytes of each file and folder. The database may delete any of them meanwhile."""
        device = top.stat().st_dev
        folders = [str(top)]
        linked = set[int]()  # A file with hard links counts once, so a snapshot of the files does not change the sum.
        while folders:
            with suppress(FileNotFoundError, NotADirectoryError), os.scandir(folders.pop()) as entries:
                for entry in entries:
                    try:
                        status = entry.stat(follow_symlinks=False)
                    except FileNotFoundError:
                        continue
                    size = status.st_blocks * _STAT_BLOCK_BYTES
                    if not entry.is_dir(follow_symlinks=False):
                        self.has_left_out |= entry.is_symlink()
                        yield 0 if status.st_ino in linked else size
                        if status.st_nlink > 1:
                            linked.add(status.st_ino)
                    elif status.st_dev != device:
                        self.has_left_out = True
                    elif entry.name != "lost+found":  # which only root may read
                        folders.append(entry.path)
                        yield size
