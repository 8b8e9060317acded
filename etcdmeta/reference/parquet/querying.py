"""The rows of a query, straight from a shard's files: each key once, in any order, and in bounded memory.

No file has a key twice. So a row whose time is in no other file needs neither sorting nor its version. The others wait
until all files with their time are read. Where those would be too many, a scan merges them.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import CancelledError
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.model.times import MIN_TIME
from etcdmeta.node.data.batches import ROW_SCHEMA, Batch, drop_unused_names, int64, last_key, time_range, to_batch
from etcdmeta.node.data.queries import Edge, ShardQuery
from etcdmeta.node.data.rows import RowKey, key_before
from etcdmeta.reference.parquet.file_list import ListedFile, select_files
from etcdmeta.reference.parquet.scanning import Scanner
from etcdmeta.reference.parquet.selecting import SelectedFiles
from etcdmeta.reference.parquet.sorting import BY_TIME, sort_newest

_PAGE_ROWS = 131_072
_MAX_UNCROWDED_FILES = 3
_MERGES_PER_FILE = 20
"""Rows wait until they have the size of a full file divided by this, because each merge has a fixed cost."""

_crowded_scan = threading.Lock()
"""Where many files share a time, a scan briefly needs the memory of several. So queries take turns there."""


class _Span(NamedTuple):
    """The times with ``start <= time < end``."""

    start: int
    end: int
    is_crowded: bool


class QueryReader:
    """Reads for one query. The folder's files must be pinned."""

    def __init__(self, selected: SelectedFiles, query: ShardQuery, file_bytes: int) -> None:
        self._selected = selected
        self._files = select_files(selected.folder.files, query.start, query.end - 1)
        self._query = query
        self._file_bytes = file_bytes

    def read(self, columns: Sequence[str], edges: Sequence[Edge] = ()) -> Iterator[pa.RecordBatch]:
        """With ``edges``, it yields only the rows that have the first or the last time."""
        if not edges:
            yield from self._read_range(columns, self._query.start, self._query.end)
        for time in {self._find_first_time() if edge == "first" else self._find_last_time() for edge in edges}:
            if time is not None:
                yield from self._read_range(columns, time, time + 1)

    def _find_first_time(self) -> int | None:
        found, end = None, self._query.end
        for file in sorted(self._files, key=attrgetter("first_time")):
            if file.first_time < end and (rows := self._read_file(file, (), self._query.start, end)):
                found, _ = time_range(rows)
                end = found
        return found

    def _find_last_time(self) -> int | None:
        found, start = None, self._query.start
        for file in sorted(self._files, key=attrgetter("last_time"), reverse=True):
            if file.last_time >= start and (rows := self._read_file(file, (), start, self._query.end)):
                _, found = time_range(rows)
                start = found + 1
        return found

    def _read_range(self, columns: Sequence[str], start: int, end: int) -> Iterator[pa.RecordBatch]:
        for span in _split_at_crowds(self._files, start, end, _MAX_UNCROWDED_FILES * self._file_bytes):
            batches = self._scan(span) if span.is_crowded else self._read_in_turn(span, columns)
            for rows in filter(None, batches):
                yield rows.select(columns)

    def _read_in_turn(self, span: _Span, columns: Sequence[str]) -> Iterator[pa.RecordBatch]:
        files = sorted(select_files(self._files, span.start, span.end - 1), key=attrgetter("first_time"))
        next_times = [*(file.first_time for file in files), span.end][1:]
        waiting = _WaitingRows()
        for file, next_time in zip(files, next_times, strict=True):
            is_alone = waiting.last_time < file.first_time and min(file.last_time, span.end - 1) < next_time
            if is_alone:
                yield self._read_file(file, columns, span.start, span.end)
            elif rows := self._read_file(file, ROW_SCHEMA.names, span.start, span.end):
                is_shared = waiting.add(rows, next_time)
                yield rows.select(columns).filter(pc.invert(is_shared))
            if waiting.nbytes > self._file_bytes // _MERGES_PER_FILE:
                yield waiting.take_before(next_time)
        yield waiting.take_before(span.end)

    def _read_file(self, file: ListedFile, columns: Sequence[str], start: int, end: int) -> pa.RecordBatch:
        raise_if_ended(self._query)
        return self._selected.read_between(file, columns, start, end)

    def _scan(self, span: _Span) -> Iterator[Batch]:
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


class _WaitingRows:
    """The rows whose keys may be in several files. The files come in the order of their first times."""

    def __init__(self) -> None:
        self.last_time = MIN_TIME - 1
        self.nbytes = 0
        self._batches: list[Batch] = []
        self._times = pa.array([], pa.int64())
        """Those of the rows that the next file may also have."""

    def add(self, rows: pa.RecordBatch, next_time: int) -> pa.BooleanArray:
        """Returns for each row of a file whether it must wait. No later file begins before ``next_time``."""
        times = rows["time"]
        is_shared = pc.or_(pc.is_in(times, value_set=self._times), pc.greater_equal(times, int64(next_time)))
        if shared := rows.filter(is_shared):
            self._batches.append(drop_unused_names(to_batch(shared)))
            self.nbytes += self._batches[-1].get_total_buffer_size()
            self.last_time = max(self.last_time, pc.max(shared["time"]).as_py())
            times = pa.concat_arrays([self._times, shared["time"]])
            self._times = times.filter(pc.greater_equal(times, int64(next_time)))
        return is_shared

    def take_before(self, time: int) -> Batch:
        """Returns the newest row of each key."""
        due, later = [], []
        while self._batches:
            rows = self._batches.pop()
            is_due = pc.less(rows["time"], int64(time))
            if not is_due.false_count:
                due.append(rows)
            elif not is_due.true_count:
                later.append(rows)
            else:
                due.append(drop_unused_names(rows.filter(is_due)))
                later.append(rows.filter(pc.invert(is_due)))
        self._batches = later
        self.nbytes = sum(rows.get_total_buffer_size() for rows in later)
        return sort_newest(due, BY_TIME)


def raise_if_ended(query: ShardQuery) -> None:
    if query.ended.is_set():
        raise CancelledError("nobody waits for the answer to the query any more")


def _split_at_crowds(files: Iterable[ListedFile], start: int, end: int, max_bytes: int) -> list[_Span]:
    """A time is crowded if the files that cover it have more than so many bytes."""
    changes = Counter[int]()
    for file in select_files(files, start, end - 1):
        size = min(file.memory_bytes, max_bytes)  # One file alone is no crowd.
        changes[max(file.first_time, start)] += size
        changes[min(file.last_time + 1, end)] -= size
    spans: list[_Span] = []
    covering_bytes = 0
    for time, next_time in pairwise(sorted(changes)):
        covering_bytes += changes[time]
        # Each span decodes its files again, so a crowd does not end in each short gap.
        limit = max_bytes // 2 if spans and spans[-1].is_crowded else max_bytes
        span = _Span(time, next_time, is_crowded=covering_bytes > limit)
        if spans and spans[-1].is_crowded == span.is_crowded:
            span = span._replace(start=spans.pop().start)
        spans.append(span)
    return spans
