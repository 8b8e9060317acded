"""Notices that the disk with a node's shards refuses writes although it has room, and that it takes them again.

The errors of a storage are not enough: a node that is idle or marked gets no writes that could fail or succeed. The
permissions of the folder are not enough either, because a failing disk can refuse writes that they allow. Since
Linux 6.12, even an ext4 that has gone read-only after an error looks writable to `os.access` and `os.statvfs`.
"""

from __future__ import annotations

import errno
import logging
import os
import threading
from pathlib import Path

from etcdmeta.dataplane.storage.full_disk import write_probe_file
from etcdmeta.model.entities import StorageProblemKind
from etcdmeta.model.storage_reports import ProblemReports

log = logging.getLogger("etcdmeta.node")

LOOKS_WITH_WRITES = 5
"""So many probes in a row must succeed, because a failing disk still takes some writes."""
_REFUSALS = frozenset(
    {errno.EROFS, errno.EPERM, errno.EACCES, errno.EIO, errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EIO)}
)
"""A read-only file system, an immutable folder, a lack of rights, a failing device, and a corrupt file system."""
_REGULAR_PROBE_BYTES = 4096
"""One block. Some file systems would keep less in their metadata."""


class UnwritableDiskCheck:
    """For the disk of ``folder``. The agent's `DiskWatch` calls `look`."""

    def __init__(self, folder: Path, reports: ProblemReports) -> None:
        self._folder = folder
        self._reports = reports
        self._is_unwritable = False
        self._looks_with_writes = 0
        self._has_storage_failed = threading.Event()

    def note_failure(self) -> None:
        """For an error of the storage or the probe, from any thread. The next look tests the disk."""
        self._has_storage_failed.set()

    def look(self) -> None:
        """Reports a change. Blocks, and the calls must not overlap. It writes a file only if it has a doubt."""
        has_failed = self._has_storage_failed.is_set()
        self._has_storage_failed.clear()
        if not (self._is_unwritable or has_failed) and os.access(self._folder, os.W_OK):
            return
        try:
            refusal = _find_refusal(self._folder)
        except OSError as error:
            # Other errors, such as too many open files, say nothing about the disk.
            log.debug("cannot find out whether %s takes writes: %s", self._folder, error.strerror)
            return
        if refusal:
            self._note_refusal(refusal)
        else:
            self._note_success()

    def _note_refusal(self, cause: str) -> None:
        self._looks_with_writes = 0
        if not self._is_unwritable:
            self._is_unwritable = True
            log.error("the disk of %s refuses writes: %s", self._folder, cause)
            self._reports.report_storage_problem(StorageProblemKind.UNWRITABLE, f"{cause}: {self._folder.absolute()}")

    def _note_success(self) -> None:
        self._looks_with_writes += 1
        if self._is_unwritable and self._looks_with_writes >= LOOKS_WITH_WRITES:
            self._is_unwritable = False
            log.warning("the disk of %s takes writes again", self._folder)
            self._reports.clear_storage_problem(StorageProblemKind.UNWRITABLE)


def is_unwritable(folder: Path) -> bool:
    """Whether the disk is known to refuse writes at this moment. Blocks."""
    try:
        return bool(_find_refusal(folder))
    except OSError:
        return False


def takes_small_file(folder: Path) -> bool:
    """The regular probe. Blocks until the file is durable. If it fails, the checks of the disk must find the cause."""
    try:
        return not write_probe_file(folder, _REGULAR_PROBE_BYTES)
    except OSError:
        return False


def _find_refusal(folder: Path) -> str:
    """Why the disk refuses a small file; empty if it takes it, or only lacks the space. Raises OSError otherwise."""
    try:
        write_probe_file(folder)
    except OSError as error:
        if error.errno not in _REFUSALS:
            raise
        return os.strerror(error.errno or 0).lower()
    return ""
