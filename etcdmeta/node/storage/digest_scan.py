"""`DigestScan`: reads the windows of a shard that have no digest, and saves one for each."""

from __future__ import annotations

import math
from collections.abc import Mapping

from etcdmeta import clock
from etcdmeta.model.durations import SECOND
from etcdmeta.node.data.batches import Batch
from etcdmeta.node.data.windows import Windows, WindowSplitter
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.saved_digests import ShardDigests


class DigestScan:
    """One pass over the windows that are due. Each step blocks, needs the shard's turn, and reads one page at most.

    A window is due when it has had no change for ``quiet`` seconds, and is so far from ``now``, the time of day.
    """

    def __init__(self, shard: CheckedShard, windows: Windows, now: int, quiet: float) -> None:
        self.is_repeating = False
        """Whether the last step has read a window that had a digest before."""
        self.saved_windows = 0
        self._shard = shard
        self._windows = windows
        self._quiet = quiet
        margin = round(quiet * SECOND)
        is_current = windows.start - margin <= now < windows.start + windows.total * windows.width + margin
        self._present = range(windows.index_at(now - margin), windows.index_at(now + margin) + 1) if is_current else ()
        self._known: ShardDigests | None = None
        self._splitter = WindowSplitter(windows, 0)

    def begin(self) -> bool:
        """Returns whether steps may follow."""
        if self._shard.is_settled():
            self._known = self._shard.catalog.digests.begin(self._shard.id, self._windows)
            self._known.scanned = None
        return self._known is not None

    def take_step(self) -> bool:
        """Returns whether another step may follow."""
        known = self._known
        if known is None or known is not self._shard.catalog.digests.find(self._shard.id):
            return False
        if not self._shard.is_settled():
            return False
        due = self._find_due(known)
        if not due:
            # The next pass begins anew. One that is cut short continues, so late points cannot starve later windows.
            known.next_to_scan = 0
            known.is_complete = all(map(known.find_saved, range(known.empty_from)))
            return False
        if known.scanned != due.start:
            self._splitter = WindowSplitter(self._windows, due.start)
        self.is_repeating = due.start in known.outdated
        end = self._windows.start_of(due.stop)
        if self._shard.take_step_before_scan(self._splitter.after, end):
            return True
        page = self._shard.scan(self._splitter.after, end)
        if page:
            self._add_page(known, page)
        else:
            self._end_windows(known, due)
        return True

    def _find_due(self, known: ShardDigests) -> range:
        """Returns the next consecutive windows that are due."""
        quiet_since = clock.monotonic() - self._quiet

        def is_due(index: int) -> bool:
            is_quiet = index not in self._present and known.changed_at.get(index, -math.inf) <= quiet_since
            return is_quiet and known.find_saved(index) is None

        end = known.empty_from
        first = next(filter(is_due, range(known.next_to_scan, end)), end)
        return range(first, next((index for index in range(first, end) if not is_due(index)), end))

    def _add_page(self, known: ShardDigests, page: Batch) -> None:
        """Saves the digests of the windows that end within the page."""
        digests = self._splitter.add(page)
        known.scanned = known.next_to_scan = self._splitter.index
        self._save(known, digests)

    def _end_windows(self, known: ShardDigests, due: range) -> None:
        """The storage has no more rows in these windows."""
        has_rows = known.scanned == due.start
        known.scanned, known.next_to_scan = None, due.stop
        if due.stop == known.empty_from:
            due = due[:1] if has_rows else due[:0]
            known.empty_from = due.stop
        self._save(known, self._splitter.finish(due.stop))

    def _save(self, known: ShardDigests, digests: Mapping[int, bytes]) -> None:
        if digests:
            self._shard.catalog.digests.save(self._shard.id, known, digests)
            self.saved_windows += len(digests)
