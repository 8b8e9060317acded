"""Decides when the cache file is written, and writes it in a thread of its own.

If etcd is lost together with all agents, their cache files are the newest metadata. A shard group that is in none of
them takes its points along, because no query finds them. So a new group is saved at once, and other changes within a
minute. A large file is not written again for that: the records that have changed are appended to its changes file.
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
from etcdmeta.store.cache_file import CachedSnapshot, ChangesFile, WrittenFile, choose_format, save_snapshot
from etcdmeta.supervision import Supervisor
from etcdmeta.throttle import Throttle

log = logging.getLogger("etcdmeta.cache")

SAVE_INTERVAL_SECONDS = 60.0
"""Changes that are not urgent are saved after this time."""
SMALL_FILE_BYTES = 256 << 10
"""A file up to this size is always written as a whole. Then it is all that a recovery needs."""
MAX_CHANGED_RECORDS = 10_000
"""After more changes than that since the last save, the next one writes the whole file."""
MAX_CHANGES_RATIO = 2
"""The whole file is written when its changes file is this many times as large. On average, that adds half to the bytes
of the changes, whatever the size of the file."""
_MAX_PAUSE_SECONDS = 1.0
_RETRY_SECONDS = 5.0
_URGENT_KINDS = frozenset({RecordKind.GROUP, RecordKind.DATABASE})
"""An import creates its databases last, and its groups are not visible without them."""


class _Base(NamedTuple):
    """The last snapshot that was written as a whole."""

    snapshot: Snapshot
    file: WrittenFile

    @property
    def has_changes(self) -> bool:
        return self.file.changes is not None and self.file.changes.size > 0

    def find_changes_file(self) -> ChangesFile | None:
        """None if there is none, or if it has grown too large."""
        changes = self.file.changes
        return None if changes is None or changes.size > MAX_CHANGES_RATIO * self.file.stamp.size else changes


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
        supervisor: Supervisor,
        *,
        has_file: bool,
    ) -> None:
        self._path = path
        self._cluster = cluster
        self._find_snapshot = find_snapshot
        self._lock = lock
        self._supervisor = supervisor
        self._has_file = has_file
        self._base: _Base | None = None
        self._published: Snapshot | None = None
        self._changes: dict[RecordRef, Any] | None = None
        """The rows that lead from the last save to the published snapshot; None for a deleted one. None if unknown."""
        self._next_save = time.monotonic() + SAVE_INTERVAL_SECONDS
        self._has_failed = False
        self._requested = threading.Event()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="etcdmeta-save", daemon=True)

    def save_first(self) -> None:
        """Write the file in the calling thread. Only before `start`."""
        self._save(whole=True)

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
        def pause(seconds: float) -> bool:
            self._base = None  # The changes since the last save may be forgotten.
            self._requested.set()
            return self._closed.wait(seconds)

        self._supervisor.run("saving the cache file", self._keep_saving, pause)

    def _keep_saving(self) -> None:
        # While groups are created without a break, saving them takes about a twentieth of a core.
        saves = Throttle(20, shortest=0.1, longest=_MAX_PAUSE_SECONDS)
        while not self._closed.is_set():
            self._requested.wait(max(0.0, self._next_save - time.monotonic()))
            self._requested.clear()
            if self._closed.is_set():
                return
            began = time.thread_time()
            self._next_save = time.monotonic() + SAVE_INTERVAL_SECONDS
            self._save(whole=False)
            pause = saves.rest_after(time.thread_time() - began)
            if self._has_failed:
                self._requested.set()
                self._closed.wait(_RETRY_SECONDS)
            else:
                self._closed.wait(pause)

    def _save(self, *, whole: bool) -> None:
        """``whole``: also if it would do to write the changes. A failure is logged."""
        base = self._base if self._base is not None and self._base.file.is_untouched() else None
        changes_file = None if whole or base is None else base.find_changes_file()
        with self._lock:
            current = self._find_snapshot()
            if current is None:
                self._has_failed = False
                return
            is_saved = base is not None and current.snapshot is base.snapshot and not base.has_changes
            is_published = current.snapshot is self._published
            changes = self._changes if is_published else None
            self._changes = {} if is_published else None
        is_same_format = base is not None and choose_format(base.snapshot) == choose_format(current.snapshot)
        try:
            if changes_file is not None and changes is not None and is_same_format:
                changes_file.append(current, changes)  # also without any, so that the file reports its true age
            elif not is_saved:
                self._save_whole(current)
        except OSError as error:
            self._base = None  # because the changes since the last save are forgotten
            if not self._has_failed:
                log.warning("cannot write the cache file %s: %s", self._path, error)
            self._has_failed = True
        else:
            self._has_failed = False

    def _save_whole(self, current: CachedSnapshot) -> None:
        changes_above = None if self._closed.is_set() else SMALL_FILE_BYTES
        file = save_snapshot(self._path, self._cluster, current.snapshot, age=current.age, changes_above=changes_above)
        self._base = _Base(current.snapshot, file)
        self._has_file = True


def _is_urgent(change: Change) -> bool:
    if change.ref[0] is RecordKind.USER:  # After a crash, a file without the first admin would open the ports again.
        return True
    return change.ref[0] in _URGENT_KINDS and change.action == "created"
