"""The rows of a query, straight from a shard's files: each key once, in any order, and in bounded memory.

No block has a key twice, and a loose file counts as a block here. So a row whose time is in no other block needs
neither sorting nor its version. The others wait until all blocks with their time are read, and a row of those joins
them only if it has the key of one. Where too many would wait, a scan merges them.
"""

from __future__ import annotations

import threading
from collections.abc import Generator, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError
from itertools import accumulate, pairwise
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.model.times import MIN_TIME
from etcdmeta.node.data.batches import (
    KEY_COLUMNS,
    ROW_SCHEMA,
    Batch,
    drop_unused_names,
    int64,
    join_batches,
    keep_times,
    last_key,
    match_keys,
    time_range,
    to_batch,
)
from etcdmeta.node.data.queries import ShardQuery
from etcdmeta.node.data.rows import RowKey, key_before
from etcdmeta.node.data.windows import TimeRange
from etcdmeta.reference.parquet.file_list import Block, ListedFile, select_files
from etcdmeta.reference.parquet.scanning import Scanner
from etcdmeta.reference.parquet.selecting import SelectedFiles
from etcdmeta.reference.parquet.sorting import BY_TIME, sort_newest

_PAGE_ROWS = 131_072
_MAX_WAITING_FILES = 3
_MERGES_PER_FILE = 20
"""Rows wait until they have the size of a full file divided by this, because each merge has a fixed cost."""
_FEW_ROWS_PER_FILE = 10
"""The rows of a block are few if they have at most the size of a full file divided by this."""

_crowded_scan = threading.Lock()
"""Where many files share a time, a scan briefly needs the memory of several. So queries take turns there."""


class QueryReader:
    """Reads for one query. The folder's files must be pinned."""

    def __init__(self, selected: SelectedFiles, query: ShardQuery, file_bytes: int) -> None:
        self._selected = selected
        self._blocks = select_files(selected.folder.file_list.list_as_blocks(), query.start, query.end - 1)
        self._query = query
        self._file_bytes = file_bytes

    def read_range(self, columns: Sequence[str], start: int, end: int) -> Iterator[pa.RecordBatch]:
        """The times must lie within those of the query. No batch is empty."""
        for rows in filter(None, self._read_or_scan(columns, start, end)):
            yield rows.select(columns)

    def _read_or_scan(self, columns: Sequence[str], start: int, end: int) -> Iterator[pa.RecordBatch]:
        while start < end and (crowd := (yield from self._read_in_turn(columns, start, end))):
            yield from self._scan(crowd)
            start = crowd.end

    def _read_in_turn(
        self, columns: Sequence[str], start: int, end: int
    ) -> Generator[pa.RecordBatch, None, TimeRange | None]:
        """Stops before times for which too many rows would wait, and returns those."""
        in_range = select_files(self._blocks, start, end - 1)
        blocks = sorted((block for block in in_range if self._may_have_rows(block, start, end)), key=_find_turn)
        # These are the first times of the blocks that are still unread, before each block and after the last.
        unread_times = list(accumulate(reversed([block.first_time for block in blocks]), min, initial=end))[::-1]
        waiting = _WaitingRows()
        for block, (unread_time, next_time) in zip(blocks, pairwise(unread_times), strict=True):
            files = self._selected.find_files(block, start, end - 1)
            shared_bytes = _estimate_bytes_from(files, next_time) - _estimate_bytes_from(files, end)
            if waiting.nbytes + shared_bytes > _MAX_WAITING_FILES * self._file_bytes:
                yield waiting.take_before(unread_time)
                return TimeRange(max(start, unread_time), min(end, max(waiting.last_time, block.last_time) + 1))
            own_times = TimeRange(waiting.last_time + 1, next_time)
            is_alone = own_times.start <= block.first_time and min(block.last_time, end - 1) < own_times.end
            # Neighbours mostly share only a moment, at which a few series rarely have a row.
            is_probably_alone = self._selected.estimate_bytes(files) <= self._file_bytes // _FEW_ROWS_PER_FILE
            for file in files:
                if is_alone or is_probably_alone:
                    rows = self._read_file(file, columns, start, end)
                    if is_alone or _is_within(rows, own_times):
                        yield rows
                        continue
                if rows := self._read_file(file, ROW_SCHEMA.names, start, end):
                    is_shared = waiting.add(rows, next_time)
                    yield rows.select(columns).filter(pc.invert(is_shared))
            waiting.end_block()
            if waiting.nbytes > self._file_bytes // _MERGES_PER_FILE:
                yield waiting.take_before(next_time)
        yield waiting.take_before(end)
        return None

    def _may_have_rows(self, block: Block, start: int, end: int) -> bool:
        raise_if_ended(self._query)
        return bool(self._selected.find_files(block, start, end - 1))

    def _read_file(self, file: ListedFile, columns: Sequence[str], start: int, end: int) -> pa.RecordBatch:
        raise_if_ended(self._query)
        return self._selected.read_between(file, columns, start, end)

    def _scan(self, span: TimeRange) -> Iterator[Batch]:
        scanner = Scanner(self._file_bytes)  # The storage's own scanner has windows of a later list of files.
        after = key_before(span.start)
        while True:
            with _crowded_scan:
                raise_if_ended(self._query)
                pa.default_memory_pool().release_unused()  # Otherwise the holes that each turn leaves would add up.
                page = scanner.scan_selected(self._selected, after, span.end, _PAGE_ROWS)
            if isinstance(page, RowKey):
                after = page
            elif page:
                after = last_key(page)
                yield page
            else:
                return


def _find_turn(block: Block) -> int:
    """A large block follows the files that overlap it, such as one of late points. So only their rows have to wait."""
    return block.first_time if len(block.files) == 1 else block.last_time


def _is_within(rows: pa.RecordBatch, times: TimeRange) -> bool:
    if not rows:
        return True
    first_time, last_time = time_range(rows)
    return times.start <= first_time and last_time < times.end


def _estimate_bytes_from(files: Iterable[ListedFile], time: int) -> float:
    """Returns the memory of the rows from this time on, as if those of each file were spread evenly over its times."""
    later = (file for file in files if file.last_time >= time)
    return sum(file.memory_bytes * min(1, (file.last_time - time + 1) / (file.duration + 1)) for file in later)


class _TimedRows(NamedTuple):
    rows: Batch
    first_time: int
    last_time: int

    @classmethod
    def of(cls, rows: Batch) -> _TimedRows:
        return cls(rows, *time_range(rows))


class _WaitingRows:
    """The rows whose keys may be in several blocks."""

    def __init__(self) -> None:
        self.last_time = MIN_TIME - 1
        self.nbytes = 0
        self._batches: list[_TimedRows] = []
        self._added: list[_TimedRows] = []
        """Those of the block that is being read. Its other rows cannot have their keys."""

    def add(self, rows: pa.RecordBatch, next_time: int) -> pa.BooleanArray:
        """Returns for each row of a file whether it must wait. No later block begins before ``next_time``."""
        is_shared = pc.or_(self._find_known_keys(rows), pc.greater_equal(rows["time"], int64(next_time)))
        if shared := rows.filter(is_shared):
            added = _TimedRows.of(drop_unused_names(to_batch(shared)))
            self._added.append(added)
            self.nbytes += added.rows.get_total_buffer_size()
            self.last_time = max(self.last_time, added.last_time)
        return is_shared

    def end_block(self) -> None:
        self._batches += self._added
        self._added = []

    def _find_known_keys(self, rows: pa.RecordBatch) -> pa.BooleanArray:
        # Times are quicker to compare than whole keys, and mostly leave few rows.
        first_time, last_time = time_range(rows)
        near = [each.rows for each in self._batches if each.last_time >= first_time and each.first_time <= last_time]
        rivals = join_batches([keep_times(each, first_time, last_time + 1) for each in near])
        is_known = pc.is_in(rows["time"], value_set=rivals["time"].unique())
        if not is_known.true_count:
            return is_known
        matches = match_keys(rows.select(KEY_COLUMNS).filter(is_known), rivals)
        return pc.replace_with_mask(is_known, is_known, matches.is_valid())

    def take_before(self, time: int) -> Batch:
        """Returns the newest row of each key."""
        due, later = [], []
        while self._batches:
            waiting = self._batches.pop()
            if waiting.last_time < time:
                due.append(waiting.rows)
            elif waiting.first_time >= time:
                later.append(waiting)
            else:
                is_due = pc.less(waiting.rows["time"], int64(time))
                due.append(drop_unused_names(waiting.rows.filter(is_due)))
                later.append(_TimedRows.of(waiting.rows.filter(pc.invert(is_due))))
        self._batches = later
        self.nbytes = sum(waiting.rows.get_total_buffer_size() for waiting in later)
        return sort_newest(due, BY_TIME)


def raise_if_ended(query: ShardQuery) -> None:
    if query.ended.is_set():
        raise CancelledError("nobody waits for the answer to the query any more")
