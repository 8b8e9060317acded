"""Reads a shard in the order of its keys, in bounded memory, however its files overlap.

A file has more rows than a page, and in another order. So a scan merges a *window*: all rows between two keys. The next
pages come from the same window. Of a block, a window takes one slice of time.
"""

from __future__ import annotations

import heapq
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from time import monotonic
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.errors import ShardDamaged
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.batches import (
    NO_ROWS,
    Batch,
    copy_rows,
    count_until,
    drop_unused_names,
    int64,
    last_key,
    time_range,
)
from etcdmeta.node.data.rows import RowKey, key_before
from etcdmeta.node.data.selection import EVERYTHING, Selection
from etcdmeta.reference.parquet.data_file import measure_memory
from etcdmeta.reference.parquet.file_list import Block, ListedFile, select_files
from etcdmeta.reference.parquet.first_row import FirstRows
from etcdmeta.reference.parquet.heap_holes import limit_holes
from etcdmeta.reference.parquet.selecting import AllFiles
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.parquet.slicing import Slicer
from etcdmeta.reference.parquet.sorting import BY_TIME, sort_newest
from etcdmeta.reference.parquet.steps import Steps, finish

_MAX_WINDOWS = 32
_CACHED_FILES = 5
"""The windows of all shards together take as much memory as so many full files."""
_SEARCH_SECONDS = 0.05
"""A selection may need all files to fill a page. After this time its window ends, because writes wait for the scan."""


@dataclass(frozen=True, eq=False)
class _Window:
    """The selected rows with ``after < key <= last``. ``files`` were the shard's files for that time."""

    shard_id: int
    selection: Selection
    after: RowKey
    read_after: RowKey
    """Where its reading began. No rows lie between ``after`` and this key."""
    last: RowKey
    files: list[ListedFile]
    rows: Batch
    rest: Batch
    """Later rows that were read along with these. With them, the next window continues at ``unread_from``."""
    unread_from: Mapping[Block, int]

    def is_valid_from(self, time: int, files: Sequence[ListedFile]) -> bool:
        """Changes before that time do not matter. A copy that catches up stores rows just behind its own scan."""
        return select_files(self.files, time, self.last.time) == select_files(files, time, self.last.time)

    def answers(self, after: RowKey, end: int) -> bool:
        """Returns whether a scan from this key needs no later window."""
        is_passed = bool(self.rows) and last_key(self.rows) <= after
        return self.after <= after < self.last and (not is_passed or self.last.time >= end)


class _Unread(NamedTuple):
    """The rows of a block from ``time`` on. ``number`` orders those with the same time."""

    time: int
    number: int
    block: Block


class Scanner:
    """Scans all shards of a storage, from any thread. ``file_bytes`` is the size of a full file in memory."""

    def __init__(self, file_bytes: int) -> None:
        self._file_bytes = file_bytes
        self._windows: list[_Window] = []
        """The one that was used last is at the end."""
        self._first_rows = FirstRows()
        self._slicer = Slicer(file_bytes)
        self._lock = threading.Lock()

    def scan(self, folder: ShardFolder, after: RowKey, end: int, limit: int) -> Batch:
        """See `ColumnStorage.scan`."""
        if limit == 1 and after == key_before(after.time):
            return self._first_rows.find(folder, after.time, end)
        return self.scan_selected(AllFiles(folder), after, end, limit)

    def scan_selected(self, selected: AllFiles, after: RowKey, end: int, limit: int) -> Batch | RowKey:
        """See `ColumnStorage.scan_selected`. The result is never a key if everything is selected."""
        if after.time >= end or limit <= 0:
            return NO_ROWS
        window = finish(self.find_or_read_window(selected, after, end, limit))
        page = _cut_page(window.rows[count_until(window.rows, after) :], end, limit)
        reached = last_key(page) if page else window.last
        if selected.selection == EVERYTHING:
            _check_files(selected.folder, after, min(reached, key_before(end)))
        elif not page and reached.time >= end:
            self._forget_selection(selected)
        if not page and reached.time < end:
            return reached
        return page

    def has_window(
        self, shard_id: int, selection: Selection, files: Sequence[ListedFile], after: RowKey, end: int
    ) -> bool:
        """Returns whether this scan would decode nothing, if the shard still has these files."""
        with self._lock:
            windows = self._list_windows(shard_id, selection)
        return any(window.answers(after, end) and window.is_valid_from(after.time, files) for window in windows)

    def find_or_read_window(self, selected: AllFiles, after: RowKey, end: int, limit: int) -> Steps[_Window]:
        """Skips the windows whose rows the scan has passed."""
        start, previous = after, self._find_window(selected, after)
        while previous and start < previous.last:
            if previous.answers(start, end):
                return previous
            start = previous.last
            previous = self._find_window(selected, start)
        if previous:
            self._forget_predecessor(previous)
        window = yield from _WindowReader(selected, self._slicer, start, previous, self._file_bytes).read(end, limit)
        # The skipped windows may be gone when this scan is asked for again.
        window = replace(window, after=after, files=select_files(selected.folder.files, after.time, window.last.time))
        if window.rows or selected.selection != EVERYTHING:  # Only a selection may be answered with a key.
            self._keep(window)
        return window

    def forget(self, shard_id: int) -> None:
        self._first_rows.forget(shard_id)
        self._slicer.forget(shard_id)
        with self._lock:
            self._windows = [window for window in self._windows if window.shard_id != shard_id]

    def _forget_selection(self, selected: AllFiles) -> None:
        """A dashboard's many finished reads must not push out the windows of running scans."""
        with self._lock:
            for window in self._list_windows(selected.folder.shard_id, selected.selection):
                self._windows.remove(window)

    def _forget_predecessor(self, passed: _Window) -> None:
        """A sequential scan keeps only the window that it has just left, because a comparison steps back a little."""
        with self._lock:
            for window in self._list_windows(passed.shard_id, passed.selection):
                if window.last == passed.read_after:
                    self._windows.remove(window)
            # That one must make room before the windows of other scans do.
            self._windows.sort(key=lambda window: window is not passed)

    def _find_window(self, selected: AllFiles, after: RowKey) -> _Window | None:
        """The one that reaches farthest from this key. It may end just there."""
        with self._lock:
            windows = self._list_windows(selected.folder.shard_id, selected.selection)
            for window in sorted(windows, key=attrgetter("last"), reverse=True):
                if window.after <= after <= window.last:
                    self._windows.remove(window)
                    if window.is_valid_from(after.time, selected.folder.files):
                        self._windows.append(window)
                        return window
        return None

    def _list_windows(self, shard_id: int, selection: Selection) -> list[_Window]:
        return [window for window in self._windows if window.shard_id == shard_id and window.selection == selection]

    def _keep(self, window: _Window) -> None:
        with self._lock:
            self._windows = [*self._windows, window][-_MAX_WINDOWS:]
            while sum(kept.rows.get_total_buffer_size() for kept in self._windows) > _CACHED_FILES * self._file_bytes:
                del self._windows[0]


class _WindowReader:
    """Collects the rows of one window, file by file. Whenever they become too many, the window ends earlier."""

    def __init__(
        self, selected: AllFiles, slicer: Slicer, after: RowKey, previous: _Window | None, file_bytes: int
    ) -> None:
        self._slicer = slicer
        self._selected = selected
        self._folder = selected.folder
        self._deadline = monotonic() + _SEARCH_SECONDS
        self._after = after
        self._last = key_before(MAX_TIME + 1)
        self._file_bytes = file_bytes
        self._parts: list[Batch] = [copy_rows(previous.rest)] if previous and previous.rest else []
        self._bytes = sum(map(measure_memory, self._parts))
        self._unread_from = dict(previous.unread_from if previous else {})
        self._has_dropped_rows = False

    def read(self, end: int, limit: int) -> Steps[_Window]:
        """The window may go beyond ``end`` and ``limit``."""
        yield from self._collect(end, limit)
        if self._bytes > self._file_bytes // 2:
            limit_holes()
        rows = self._take_sorted_rows()
        count = count_until(rows, self._last)
        rest = rows[count:]
        unread_from = {block: time for block, time in self._unread_from.items() if block.last_time >= self._last.time}
        if self._has_dropped_rows:
            rest, unread_from = NO_ROWS, {}
        return _Window(
            shard_id=self._folder.shard_id,
            selection=self._selected.selection,
            after=self._after,
            read_after=self._after,
            last=self._last,
            files=select_files(self._folder.files, self._after.time, self._last.time),
            rows=rows[:count],
            rest=rest,
            unread_from=unread_from,
        )

    def _collect(self, end: int, limit: int) -> Steps[None]:
        blocks = select_files(self._folder.file_list.list_as_blocks(), self._after.time, MAX_TIME)
        queue = [_Unread(self._unread_from.get(each, each.first_time), n, each) for n, each in enumerate(blocks)]
        heapq.heapify(queue)
        while queue and (unread := heapq.heappop(queue)).time <= self._last.time:
            if unread.time > unread.block.last_time:
                continue
            if self._can_end_before(unread.time, end, limit) or not (yield from self._try_to_add(unread)):
                self._last = min(self._last, key_before(unread.time))
                break
            heapq.heappush(queue, unread._replace(time=self._unread_from[unread.block]))

    def _can_end_before(self, time: int, end: int, limit: int) -> bool:
        if time >= end or self._has_page_before(time, limit):
            return True
        if self._selected.selection == EVERYTHING:
            return False
        makes_progress = time > self._after.time
        return makes_progress and monotonic() > self._deadline

    def _has_page_before(self, time: int, limit: int) -> bool:
        collected = sum(map(len, self._parts))
        if self._bytes > self._file_bytes // 2:
            limit = min(limit, collected // 2 + 1)  # a page of large rows is shorter
        return collected >= limit and self._count_before(time) >= limit

    def _count_before(self, time: int) -> int:
        return sum(pc.less(part["time"], int64(time)).true_count for part in self._parts)

    def _try_to_add(self, unread: _Unread) -> Steps[bool]:
        """False if a file is damaged, but rows precede it. The scan that continues behind those gets the error."""
        try:
            part = yield from self._slicer.read(self._selected, unread.block, max(unread.time, self._after.time))
            for rows in part.batches:
                self._add(rows)
        except ShardDamaged:
            if self._count_before(unread.time):
                return False
            raise
        self._unread_from[unread.block] = part.end
        return True

    def _add(self, rows: Batch) -> None:
        first_time, last_time = time_range(rows)
        if key_before(first_time) < self._after or last_time >= self._last.time:
            is_inside = pc.and_not(_is_after(rows, self._after), _is_after(rows, self._last))
            rows = drop_unused_names(rows.filter(is_inside))
        if rows:
            self._bytes += measure_memory(rows)
            self._parts.append(rows)
        if self._bytes > 3 * self._file_bytes:
            self._shrink()

    def _shrink(self) -> None:
        rows = self._take_sorted_rows()
        while len(rows) > 1 and measure_memory(rows) > 2 * self._file_bytes:
            rows = copy_rows(rows[: len(rows) // 2])
            self._has_dropped_rows = True
            self._last = last_key(rows)
        self._parts, self._bytes = [rows], measure_memory(rows)

    def _take_sorted_rows(self) -> Batch:
        parts, self._parts = self._parts, []
        return sort_newest(parts, BY_TIME)


def _check_files(folder: ShardFolder, after: RowKey, last: RowKey) -> None:
    """A window saves the decoding, but it must not hide damage from a verification.

    A file of a block covers many pages, so only the page in which it begins checks it. A verification reads all pages.
    """
    for file in select_files(folder.files, after.time, last.time):
        if after <= key_before(file.first_time) < last:
            folder.check(file)


def _is_after(rows: Batch, key: RowKey) -> pa.BooleanArray:
    is_after = pc.greater(rows["time"], int64(key.time))
    is_tied = pc.equal(rows["time"], int64(key.time))
    for column, name in ((rows["series"], key.series), (rows["field"], key.field)):
        if not is_tied.true_count:
            break
        text = pa.scalar(name, pa.string())
        is_greater = pc.greater(column.dictionary, text).take(column.indices)
        is_after = pc.or_(is_after, pc.and_(is_tied, is_greater))
        is_tied = pc.and_(is_tied, pc.equal(column.dictionary, text).take(column.indices))
    return is_after


def _cut_page(rows: Batch, end: int, limit: int) -> Batch:
    page = rows[:limit]
    page = page[: count_until(page, key_before(end))]
    # The caller's work on a short page must not depend on the number of series in the window.
    return drop_unused_names(page) if len(page["series"].dictionary) > len(page) else page
