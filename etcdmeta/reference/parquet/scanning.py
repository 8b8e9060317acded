"""Reads a shard in the order of its keys, in bounded memory, however its files overlap.

A file has more rows than a page, and in another order. So a scan merges a *window*: all rows between two keys. The next
pages come from the same window.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass
from operator import attrgetter
from time import monotonic
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.errors import ShardDamaged
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.batches import NO_ROWS, Batch, count_until, drop_unused_names, int64, last_key
from etcdmeta.node.data.rows import FIRST_KEY, RowKey, key_before
from etcdmeta.node.data.selection import EVERYTHING, Selection
from etcdmeta.reference.parquet.data_file import measure_memory
from etcdmeta.reference.parquet.file_list import ListedFile, select_files
from etcdmeta.reference.parquet.selecting import AllFiles
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.parquet.sorting import BY_TIME, sort_newest

_MAX_WINDOWS = 32
_MAX_FIRST_ROW_BYTES = 2000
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
    last: RowKey
    files: list[ListedFile]
    rows: Batch
    rest: Batch
    """Later rows that were read along with these. With them, the next window need not decode ``finished`` again."""
    finished: frozenset[ListedFile]

    def is_valid_from(self, time: int, folder: ShardFolder) -> bool:
        """Changes before that time do not matter. A copy that catches up stores rows just behind its own scan."""
        return select_files(self.files, time, self.last.time) == select_files(folder.files, time, self.last.time)


class _FirstRow(NamedTuple):
    """The first row of a shard, and the files that begin at its time."""

    row: Batch
    files: list[ListedFile]


class Scanner:
    """Scans all shards of a storage, from any thread. ``file_bytes`` is the size of a full file in memory."""

    def __init__(self, file_bytes: int) -> None:
        self._file_bytes = file_bytes
        self._windows: list[_Window] = []
        """The one that was used last is at the end."""
        self._first_rows: dict[int, _FirstRow] = {}
        self._lock = threading.Lock()

    def scan(self, folder: ShardFolder, after: RowKey, end: int, limit: int) -> Batch:
        """See `ColumnStorage.scan`."""
        if (after, end, limit) == (FIRST_KEY, MAX_TIME, 1):
            return self._find_first_row(folder)
        return self.scan_selected(AllFiles(folder), after, end, limit)

    def _find_first_row(self, folder: ShardFolder) -> Batch:
        """The node asks for it after each query, to notice an emptied shard. That must not decode whole files."""
        first_time = min((file.first_time for file in folder.files), default=MAX_TIME)
        files = select_files(folder.files, first_time, first_time)
        known = self._first_rows.get(folder.shard_id)
        if known is not None and known.files == files:
            folder.check(files[0])
            return known.row
        row = _copy(self.scan_selected(AllFiles(folder), FIRST_KEY, MAX_TIME, 1))
        if row and row.nbytes <= _MAX_FIRST_ROW_BYTES:
            self._first_rows[folder.shard_id] = _FirstRow(row, files)
        return row

    def scan_selected(self, selected: AllFiles, after: RowKey, end: int, limit: int) -> Batch | RowKey:
        """See `ColumnStorage.scan_selected`. The result is never a key if everything is selected."""
        if after.time >= end or limit <= 0:
            return NO_ROWS
        window = self._find_or_read_window(selected, after, end, limit)
        page = _cut_page(window.rows[count_until(window.rows, after) :], end, limit)
        reached = last_key(page) if page else window.last
        if selected.selection == EVERYTHING:
            _check_files(selected.folder, after, min(reached, key_before(end)))
        elif not page and reached.time >= end:
            self._forget_selection(selected)
        if not page and reached.time < end:
            return reached
        return page

    def _find_or_read_window(self, selected: AllFiles, after: RowKey, end: int, limit: int) -> _Window:
        """Skips the windows whose rows the scan has passed."""
        previous = self._find_window(selected, after)
        while previous and after < previous.last:
            is_passed = previous.rows and last_key(previous.rows) <= after
            if not is_passed or previous.last.time >= end:
                return previous
            after = previous.last
            previous = self._find_window(selected, after)
        if previous:
            self._forget_predecessor(previous)
        window = _WindowReader(selected, after, previous, self._file_bytes).read(end, limit)
        if window.rows or window.last.time < end:
            self._keep(window)
        return window

    def forget(self, shard_id: int) -> None:
        self._first_rows.pop(shard_id, None)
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
                if window.last == passed.after:
                    self._windows.remove(window)

    def _find_window(self, selected: AllFiles, after: RowKey) -> _Window | None:
        """The one that reaches farthest from this key. It may end just there."""
        with self._lock:
            windows = self._list_windows(selected.folder.shard_id, selected.selection)
            for window in sorted(windows, key=attrgetter("last"), reverse=True):
                if window.after <= after <= window.last:
                    self._windows.remove(window)
                    if window.is_valid_from(after.time, selected.folder):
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

    def __init__(self, selected: AllFiles, after: RowKey, previous: _Window | None, file_bytes: int) -> None:
        self._selected = selected
        self._folder = selected.folder
        self._deadline = monotonic() + _SEARCH_SECONDS
        self._after = after
        self._last = key_before(MAX_TIME + 1)
        self._file_bytes = file_bytes
        self._parts: list[Batch] = [_copy(previous.rest)] if previous and previous.rest else []
        self._bytes = sum(map(measure_memory, self._parts))
        self._finished = set(previous.finished if previous else ())
        self._has_dropped_rows = False

    def read(self, end: int, limit: int) -> _Window:
        """The window may go beyond ``end`` and ``limit``."""
        self._collect(end, limit)
        rows = self._take_sorted_rows()
        count = count_until(rows, self._last)
        files = select_files(self._folder.files, self._after.time, self._last.time)
        rest, finished = rows[count:], frozenset(self._finished.intersection(files))
        if self._has_dropped_rows:
            rest, finished = NO_ROWS, frozenset()
        return _Window(
            shard_id=self._folder.shard_id,
            selection=self._selected.selection,
            after=self._after,
            last=self._last,
            files=files,
            rows=rows[:count],
            rest=rest,
            finished=finished,
        )

    def _collect(self, end: int, limit: int) -> None:
        files = select_files(self._folder.files, self._after.time, MAX_TIME)
        for file in sorted(files, key=attrgetter("first_time")):
            if file in self._finished:
                continue
            if file.first_time > self._last.time:
                break
            if self._can_end_before(file.first_time, end, limit) or not self._try_to_add(file):
                self._last = key_before(file.first_time)
                break
            if self._bytes > 3 * self._file_bytes:
                self._shrink()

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

    def _try_to_add(self, file: ListedFile) -> bool:
        """False if the file is damaged, but rows precede it. The scan that continues behind those gets the error."""
        try:
            batches = self._selected.read(file)
        except ShardDamaged:
            if self._count_before(file.first_time):
                return False
            raise
        is_inside = self._after <= key_before(file.first_time) and file.last_time < self._last.time
        if not is_inside:
            batches = [part for part in map(self._trim, batches) if part]
        self._bytes += sum(map(measure_memory, batches))
        self._parts += batches
        self._finished.add(file)
        return True

    def _trim(self, rows: Batch) -> Batch:
        is_inside = pc.and_not(_is_after(rows, self._after), _is_after(rows, self._last))
        return drop_unused_names(rows.filter(is_inside))

    def _shrink(self) -> None:
        rows = self._take_sorted_rows()
        while len(rows) > 1 and measure_memory(rows) > 2 * self._file_bytes:
            rows = _copy(rows[: len(rows) // 2])
            self._has_dropped_rows = True
            self._last = last_key(rows)
        self._parts, self._bytes = [rows], measure_memory(rows)

    def _take_sorted_rows(self) -> Batch:
        parts, self._parts = self._parts, []
        return sort_newest(parts, BY_TIME)


def _check_files(folder: ShardFolder, after: RowKey, last: RowKey) -> None:
    """A window saves the decoding, but it must not hide damage from a verification."""
    for file in select_files(folder.files, after.time, last.time):
        if key_before(file.first_time) < last:
            folder.check(file)


def _copy(rows: Batch) -> Batch:
    """A slice would keep the whole batch in memory."""
    return drop_unused_names(pa.concat_batches([rows]))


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
