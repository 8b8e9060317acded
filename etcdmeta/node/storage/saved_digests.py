"""`SavedDigests`: the digests of the windows of this node's shards.

The invariant: a saved digest is durably gone before the storage gets a call that can change its window.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from etcdmeta import clock
from etcdmeta.node.data.batches import Batch
from etcdmeta.node.data.digests import find_runs
from etcdmeta.node.data.windows import DIGEST_BYTES, EMPTY_DIGEST, TimeRange, WindowDigests, Windows
from etcdmeta.node.storage.digest_file import DigestFile, Entry

_NO_DIGEST = bytes(DIGEST_BYTES)


class ShardDigests:
    """What is known about the windows of one shard. Only a call that has the shard's turn may change it."""

    def __init__(self, windows: Windows) -> None:
        self.windows = windows
        self.joined = bytearray(windows.total * DIGEST_BYTES)
        """The saved digests, with zeros for a window that has none."""
        self.fingerprints = bytearray(len(self.joined))
        """The narrow ones of the files from which the digests were made, with zeros where that is not known."""
        self.empty_from = windows.total
        """The windows from this one on have no rows. That is not saved, so that appending rows needs no fsync."""
        self.changed_at: dict[int, float] = {}
        """When this process last changed each window that has no digest."""
        self.outdated: set[int] = set()
        """The windows whose rows had a digest before a change removed it."""
        self.scanned: int | None = None
        """The window of which a scan has read a part. A change of that window resets this."""
        self.next_to_scan = 0
        self.is_complete = False
        """Whether a scan has found nothing left to do, and nothing has changed since."""

    @property
    def has_saved(self) -> bool:
        return self.joined.count(0) < len(self.joined)

    def find_saved(self, index: int) -> bytes | None:
        digest = bytes(self.joined[index * DIGEST_BYTES : (index + 1) * DIGEST_BYTES])
        return None if digest == _NO_DIGEST else digest

    def find_noted(self, index: int, fingerprint: bytes) -> bytes | None:
        """Returns the saved digest if it was made from the files with this fingerprint."""
        is_noted = any(fingerprint) and self.fingerprints.startswith(fingerprint, index * DIGEST_BYTES)
        return self.find_saved(index) if is_noted else None

    def list_all(self) -> WindowDigests:
        digests = [self.find_saved(index) for index in range(self.empty_from)]
        return WindowDigests(self.windows, digests + [EMPTY_DIGEST] * (self.windows.total - self.empty_from))

    def apply(self, entry: Entry) -> None:
        offset = entry.first * DIGEST_BYTES
        part = slice(offset, offset + len(entry.digests))
        self.joined[part] = entry.digests
        self.fingerprints[part] = entry.fingerprints or bytes(len(entry.digests))

    def note_change(self, indexes: Sequence[int]) -> None:
        self.changed_at |= dict.fromkeys(indexes, clock.monotonic())
        self.empty_from = max([self.empty_from, *(index + 1 for index in indexes)])
        self.is_complete = False
        if self.scanned in indexes:
            self.scanned = None


class SavedDigests:
    """Has the digests in memory, and keeps a `DigestFile` as a copy for the next start.

    The methods block. Those that take a shard need its turn, except `find`.
    """

    def __init__(self) -> None:
        self._shards: dict[int, ShardDigests] = {}
        self._file: DigestFile | None = None
        self._lock = threading.Lock()
        """Orders the changes of saved digests. A write into a window without one does not wait for it."""

    def open(self, file: DigestFile) -> None:
        """Takes over the digests of the last run. Call it before any rows change."""
        with self._lock:
            for entry in file.load():
                self._find_or_replace(entry.shard_id, entry.windows).apply(entry)
            self._shards = {shard_id: known for shard_id, known in self._shards.items() if known.has_saved}
            self._file = file
        if self._shards:
            self.write_if_needed()
        else:
            with suppress(OSError):  # A node must start on a damaged disk. The first change of rows tries again.
                self.forget_all()

    def find(self, shard_id: int) -> ShardDigests | None:
        return self._shards.get(shard_id)

    def begin(self, shard_id: int, windows: Windows) -> ShardDigests:
        """Returns what is known of these windows. After a restore, a shard's id can be in a group with others."""
        known = self.find(shard_id)
        if known is not None and known.windows != windows:
            self.forget(shard_id)
        return self._find_or_replace(shard_id, windows)

    def _find_or_replace(self, shard_id: int, windows: Windows) -> ShardDigests:
        known = self.find(shard_id)
        if known is None or known.windows != windows:
            known = self._shards[shard_id] = ShardDigests(windows)
        return known

    # --- Saving. A failure is only logged, because the digests in memory stay right.

    def save(
        self,
        shard_id: int,
        known: ShardDigests,
        digests: Mapping[int, bytes],
        fingerprints: Mapping[int, bytes] | None = None,
    ) -> None:
        """Both mappings are by the indexes of windows. For ``fingerprints``, see `ShardDigests`."""
        entries = []
        for run in find_runs(sorted(digests)):
            noted = b"".join(fingerprints.get(index, _NO_DIGEST) for index in run) if fingerprints else b""
            entries.append(Entry(shard_id, known.windows, run[0], b"".join(digests[index] for index in run), noted))
        with self._lock:
            if self.find(shard_id) is not known:  # `forget_all` needs no turn.
                return
            for entry in entries:
                known.apply(entry)
            for index in digests:
                known.empty_from = max(known.empty_from, index + 1)
                known.changed_at.pop(index, None)
                known.outdated.discard(index)
            if self._file is not None:
                self._file.add(entries)

    @property
    def needs_writing(self) -> bool:
        """Whether `write_if_needed` has something to do. Any thread may ask, and does not block."""
        return bool(self._shards) and self._file is not None and self._file.needs_rewrite

    def write_if_needed(self) -> None:
        """Writes the whole file if there is none, if it lacks changes, or if most of it is outdated."""
        with self._lock:
            if self._file is not None and self.needs_writing:
                self._file.rewrite(
                    Entry(shard_id, each.windows, 0, bytes(each.joined), bytes(each.fingerprints))
                    for shard_id, each in self._shards.copy().items()
                )

    # --- Removing. After an OSError, the rows must not change.

    def forget_windows(self, shard_id: int, rows: Batch) -> None:
        """Call it before the storage stores or erases these rows."""
        self._forget_windows(shard_id, lambda windows: windows.find_indexes(rows))

    def forget_times(self, shard_id: int, times: Sequence[TimeRange]) -> None:
        """Call it before the storage adopts a file with rows of these times."""
        self._forget_windows(shard_id, lambda windows: sorted(set().union(*map(windows.find_overlapping, times))))

    def _forget_windows(self, shard_id: int, find_indexes: Callable[[Windows], Sequence[int]]) -> None:
        self._revoke_unknown_digests()
        known = self.find(shard_id)
        if known is None:
            return
        indexes = find_indexes(known.windows)
        if saved := [index for index in indexes if known.find_saved(index) is not None]:
            known.outdated.update(index for index in saved if known.find_saved(index) != EMPTY_DIGEST)
            self._remove(known, [Entry(shard_id, known.windows, index, _NO_DIGEST) for index in saved])
        known.note_change(indexes)

    def forget(self, shard_id: int) -> None:
        """Call it before the storage replaces or removes the shard, and when its rows are in doubt."""
        self._revoke_unknown_digests()
        known = self.find(shard_id)
        if known is not None and known.has_saved:
            self._remove(known, [Entry(shard_id, known.windows, 0, bytes(len(known.joined)))])
        self._shards.pop(shard_id, None)

    def forget_all(self) -> None:
        with self._lock:
            if self._file is not None:
                self._file.revoke()
            self._shards = {}

    def _remove(self, known: ShardDigests, entries: Sequence[Entry]) -> None:
        with self._lock:
            if self._file is not None:
                self._file.remove(entries)
            for entry in entries:
                known.apply(entry)

    def _revoke_unknown_digests(self) -> None:
        """A file that this start could not read may be readable at the next one."""
        if self._file is not None and self._file.has_unknown_digests:
            with self._lock:
                if self._file.has_unknown_digests:  # Another thread may have been first.
                    self._file.revoke()
