"""`IntactRows`: reads all that is left of a copy which may be damaged. Salvages, pushes and merges use it."""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import TypeAlias, TypeVar

import pyarrow.compute as pc

from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.errors import ShardDamaged
from etcdmeta.model.damage import GIVES_NO_ROWS
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.data.batches import NO_ROWS, Batch, find_zeroed_keys, int64, keep_newest, last_key
from etcdmeta.node.data.rows import FIRST_KEY, RowKey, key_before
from etcdmeta.node.data.windows import ALL_TIMES, TimeRange
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.rescue_file import load_pages
from etcdmeta.node.storage.scan_end import ScanEnd

BlockingPages = Generator[Batch | Working, None, None]
"""Each step blocks, and needs the shard's turn. So does closing it."""

_T = TypeVar("_T")
_Search: TypeAlias = Generator[Batch, None, _T]
"""A search for the end of damage. It yields an empty page before each of its many scans, so that writes can pass."""


class IntactRows:
    """One reading of a shard. Damage is reported, and raises no error.

    Scans alone do not find all intact rows: one damaged file hides all others of the same time. So the storage is also
    asked to recover rows. ``page_rows``: for scans of fewer rows than the shard's budget allows.
    """

    def __init__(self, shard: CheckedShard, page_rows: int | None = None) -> None:
        self.shard = shard
        self.ranges: Sequence[TimeRange] = [ALL_TIMES]
        """The times that `scan` reads, in their order. A caller may narrow them before it begins."""
        self.max_adoptions: float = math.inf
        """`scan` ends early once `ShardState.adoptions` is greater."""
        self.has_ended_early = False
        self._range_end = MIN_TIME
        self._page_rows = page_rows
        self._end = ScanEnd(shard)
        """It leaves out rows that are written meanwhile. A salvage misses none, because the gate admits no write."""
        self._was_misplaced = shard.known.files.has_misplaced_rows
        self._earlier_misplacements = shard.known.misplacements
        self._tombstone_damage = ""
        self._reached = FIRST_KEY
        self._first_damaged_time, self._last_damaged_time = MAX_TIME, MIN_TIME
        """Between these times, the scans may have skipped rows."""

    # --- Whether the rows can be trusted. A healing changes no answer, because the caller may still have the rows.

    @property
    def has_misplaced_rows(self) -> bool:
        """Whether the rows so far may include a block of another shard, which has valid checksums."""
        return self._was_misplaced or self.shard.known.misplacements > self._earlier_misplacements

    def require_fit_to_give(self) -> None:
        """Raises `ShardDamaged` if no other node may get the rows so far. This does not block."""
        if self._tombstone_damage:
            reason = self._tombstone_damage  # Any row may be a deleted one.
        elif self.has_misplaced_rows:
            reason = "some are out of order, and may be those of another shard"
        else:
            return
        raise ShardDamaged(f"{GIVES_NO_ROWS}: {reason}", value=self.shard.id)

    # --- Reading

    def read_all(self) -> BlockingPages:
        """Yields all intact rows that are not deleted. The pages have no order, and may repeat rows."""
        yield from self._recover(self.scan())

    def scan(self) -> Iterator[Batch]:
        """Yields the intact rows that scans reach, in the order of their keys. As in digests, deleted ones count.

        Near damage, and before each range, pages may be empty.
        """
        self._reached, self.has_ended_early = FIRST_KEY, False
        for times in self.ranges:
            self._reached, self._range_end = max(self._reached, key_before(times.start)), times.end
            yield NO_ROWS  # The caller can now take the steps for the range's first page.
            yield from self._scan_range()

    def _scan_range(self) -> Iterator[Batch]:
        while self._has_more_to_scan():
            if self._has_new_files():
                self.has_ended_early = True
                return
            self._end.narrow()
            rows = yield from self._scan_page()
            if not rows:
                return
            self._reached = last_key(rows)
            self._hide_deleted(rows)  # This only notices rows that need another erasure.
            yield rows

    def take_step_before_scan(self) -> bool:
        """See `CheckedShard.take_step_before_scan`. It is for the next page of `scan`."""
        if not self._has_more_to_scan() or self._has_new_files():
            return False
        return self.shard.take_step_before_scan(self._reached, self._range_end)

    def _has_more_to_scan(self) -> bool:
        return self._reached.time < min(self._end.time, self._range_end)

    def _has_new_files(self) -> bool:
        return self.shard.known.adoptions > self.max_adoptions

    def read_skipped(self) -> BlockingPages:
        """Yields what `read_all` adds to a finished `scan`, without the times that were scanned without an error."""
        for rows in self._recover(iter(()), self._keep_skipped):
            yield WORKING if rows is WORKING else keep_newest(rows)

    def _keep_skipped(self, rows: Batch) -> Batch:
        times = rows["time"]
        is_near_damage = pc.and_(
            pc.greater_equal(times, int64(self._first_damaged_time)),
            pc.less_equal(times, int64(self._last_damaged_time)),
        )
        is_behind_scan = pc.and_(
            pc.greater_equal(times, int64(self._reached.time)), pc.less(times, int64(self._range_end))
        )
        return rows.filter(pc.or_(is_near_damage, is_behind_scan))

    def _recover(self, scanned: Iterator[Batch], keep: Callable[[Batch], Batch] = lambda rows: rows) -> BlockingPages:
        for rows in self._find_blocks(scanned, keep):
            yield self._hide_deleted(rows.filter(pc.invert(find_zeroed_keys(rows)))) or WORKING

    def _find_blocks(self, scanned: Iterator[Batch], keep: Callable[[Batch], Batch]) -> Iterator[Batch]:
        shard = self.shard
        yield from shard.form().recover(scanned, keep)
        if shard.catalog.rescued.has(shard.id):  # An interrupted salvage may have set the shard's files aside already.
            yield from map(keep, load_pages(shard.catalog.rescued.file(shard.id)))

    def _hide_deleted(self, rows: Batch) -> Batch:
        tombstones = self.shard.tombstones()
        self._tombstone_damage = self._tombstone_damage or tombstones.damage
        return tombstones.hide_deleted(rows)

    # --- Scanning past damage

    def _scan_page(self) -> _Search[Batch]:
        """Returns the next intact rows, past any damage. Empty at the end of the range."""
        limit = self._page_rows or self.shard.find_budget().rows
        try:
            return self.shard.scan(self._reached, self._range_end, limit)
        except ShardDamaged:
            self._first_damaged_time = min(self._first_damaged_time, self._reached.time)
        rows = yield from self._scan_up_to_damage(limit)
        if not rows:
            rows = yield from self._scan_behind_damage()
        self._last_damaged_time = max(self._last_damaged_time, last_key(rows).time if rows else MAX_TIME)
        return rows

    def _scan_up_to_damage(self, limit: int) -> _Search[Batch]:
        while limit > 1:  # A shorter page may end before the damage.
            if rows := (yield from self._try_to_scan(self._reached, limit)):
                return rows
            limit //= 4
        return (yield from self._try_to_scan(self._reached, 1)) or NO_ROWS

    def _scan_behind_damage(self) -> _Search[Batch]:
        """Looks for the earliest later time from which the storage can read: in doubling steps, then by bisection."""
        damaged, step = self._reached.time, 1
        while True:
            readable = min(damaged + step, MAX_TIME)
            rows = yield from self._try_to_scan(key_before(readable), 1)
            if rows is not None:
                break
            if readable == MAX_TIME:
                return NO_ROWS
            damaged, step = readable, 2 * step
        while readable - damaged > 1:
            middle = (damaged + readable) // 2
            earlier = yield from self._try_to_scan(key_before(middle), 1)
            if earlier is None:
                damaged = middle
            else:
                readable, rows = middle, earlier
        return rows

    def _try_to_scan(self, after: RowKey, limit: int) -> _Search[Batch | None]:
        """Returns the valid rows of a page: none at the end of the shard, and None if there is only damage."""
        yield NO_ROWS
        try:
            valid = self.shard.scan_valid(after, limit)
        except ShardDamaged:
            return None
        return valid.rows if valid.rows or valid.is_end else None
