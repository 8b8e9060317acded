"""Decides when the cache file is written, and writes it in a thread of its own.

If etcd is lost together with all agents, their cache files are the newest metadata. A shard group that is in none of
them takes its points along, because no query finds them. So a new group is saved at once, and other changes within a
minute. For a large cluster, "at once" writes only the records that have changed since the whole file was written.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, NamedTuple

from etcdmeta.cache.changes import Change
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.keys import RecordKind, RecordRef
from etcdmeta.store.cache_file import CachedSnapshot, WrittenFile, save_changes, save_snapshot
from etcdmeta.throttle import Throttle

log = logging.getLogger("etcdmeta.cache")

SAVE_INTERVAL_SECONDS = 60.0
"""After this time the whole file is written again, if anything has changed."""
SMALL_FILE_BYTES = 256 << 10
"""A file up to this size is always written as a whole. Then it is all that a recovery or an older release needs."""
MAX_CHANGED_RECORDS = 10_000
"""After more changes than that, the next save writes the whole file."""
_MAX_PAUSE_SECONDS = 1.0
_RETRY_SECONDS = 5.0
_URGENT_KINDS = frozenset({RecordKind.GROUP, RecordKind.DATABASE})
"""An import creates its databases last, and its groups are not visible without them."""


class _Base(NamedTuple):
    """The last snapshot that was written as a whole."""

    snapshot: Snapshot
    file: WrittenFile


class CacheSaver:
    """Keeps the cache file of one `LocalCache`.

    - ``find_snapshot``: returns what the file should have, or None if it must stay as it is.
    - ``lock``: is held during the calls of ``find_snapshot``. The caller of `on_published` must hold it, too.
    - ``has_file``: whether there is a usable file. Otherwise the first snapshot is saved at once.
    """

    def __init__(
        self,
        path: Path,
        cluster: str,
        find_snapshot: Callable[[], CachedSnapshot | None],
        lock: AbstractContextManager[Any],
        *,
        has_file: bool,
    ) -> None:
        self._path = path
        self._cluster = cluster
        self._find_snapshot = find_snapshot
        self._lock = lock
        self._has_file = has_file
        self._base: _Base | None = None
        self._published: Snapshot | None = None
        self._changes: dict[RecordRef, Any] | None = None
        """The rows that lead from the base to the published snapshot; None for a deleted one. None if unknown."""
        self._next_whole_save = time.monotonic() + SAVE_INTERVAL_SECONDS
        self._has_failed = False
        self._requested = threading.Event()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="etcdmeta-save", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """End the thread, and write the whole file."""
        self._closed.set()
        self._requested.set()
        if self._thread.is_alive():
            self._thread.join()
        self._save(whole=False)  # first, because a process that is ending may not wait for a large file
        self._save(whole=True)

    def on_published(self, snapshot: Snapshot, changes: Sequence[Change]) -> None:
        """Take note of the next snapshot. Does no I/O."""
        self._published = snapshot
        if self._changes is not None and len(self._changes) + len(changes) <= MAX_CHANGED_RECORDS:
            self._changes.update((change.ref, change.rows[1]) for change in changes)
        else:
            self._changes = None
        if not self._has_file or any(map(_is_urgent, changes)):
            self._requested.set()

    def save_whole_soon(self) -> None:
        """For the moment at which etcd turns out to be emptied or restored. The caller must hold the lock."""
        self._changes = None
        self._requested.set()

    def _run(self) -> None:
        # While groups are created without a break, saving them takes about a twentieth of a core.
        saves = Throttle(20, shortest=0.1, longest=_MAX_PAUSE_SECONDS)
        while not self._closed.is_set():
            is_requested = self._requested.wait(max(0.0, self._next_whole_save - time.monotonic()))
            self._requested.clear()
            if self._closed.is_set():
                return
            began = time.thread_time()
            if is_requested:
                self._save(whole=False)
            pause = saves.rest_after(time.thread_time() - began)
            if time.monotonic() >= self._next_whole_save:
                self._next_whole_save = time.monotonic() + SAVE_INTERVAL_SECONDS
                self._save(whole=True)
            if self._has_failed:
                self._requested.set()
                self._closed.wait(_RETRY_SECONDS)
            else:
                self._closed.wait(pause)

    def _save(self, *, whole: bool) -> None:
        """``whole``: also if it would do to write the changes. A failure is logged."""
        base = self._base if self._base is not None and self._base.file.is_untouched() else None
        may_write_changes = not whole and base is not None and base.file.has_changes_file
        with self._lock:
            current = self._find_snapshot()
            if current is None or (base is not None and current.snapshot is base.snapshot):
                self._has_failed = False
                return
            is_published = current.snapshot is self._published
            changes = None
            if may_write_changes and is_published and self._changes is not None:
                changes = dict(self._changes)
            else:
                self._changes = {} if is_published else None
        try:
            if base is not None and changes is not None:
                save_changes(base.file, self._cluster, current.snapshot, changes, age=current.age)
            else:
                self._save_whole(current)
        except OSError as error:
            if not self._has_failed:
                log.warning("cannot write the cache file %s: %s", self._path, error)
            self._has_failed = True
        else:
            self._has_failed = False

    def _save_whole(self, current: CachedSnapshot) -> None:
        self._base = None  # also if this fails, because the changes since the old one are forgotten
        changes_above = None if self._closed.is_set() else SMALL_FILE_BYTES
        file = save_snapshot(self._path, self._cluster, current.snapshot, age=current.age, changes_above=changes_above)
        self._base = _Base(current.snapshot, file)
        self._has_file = True


def _is_urgent(change: Change) -> bool:
    return change.ref[0] in _URGENT_KINDS and change.action == "created"
