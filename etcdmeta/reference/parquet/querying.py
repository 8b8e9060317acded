"""The rows of a query, straight from a shard's files: each key once, in any order, and in bounded memory.

No file has a key twice. So a file that shares its time with no other needs neither sorting nor its versions. Only files
that overlap are merged, by a scan.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import CancelledError
from contextlib import contextmanager
from dataclasses import dataclass
from operator import attrgetter

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import int64, last_key
from etcdmeta.node.data.queries import ShardQuery
from etcdmeta.node.data.rows import RowKey, key_before
from etcdmeta.reference.parquet.file_list import ListedFile, select_files
from etcdmeta.reference.parquet.scanning import Scanner
from etcdmeta.reference.parquet.selecting import SelectedFiles
from etcdmeta.reference.parquet.shard_folder import ShardFolder

_PAGE_ROWS = 131_072
_MAX_UNCROWDED_FILES = 3

_crowded_scan = threading.Lock()


@dataclass
class _Span:
    """All files that have rows with ``start <= time < end``. They have no other rows."""

    start: int
    end: int
    files: list[ListedFile]


class QueryReader:
    """Reads some columns for one query. The folder's files must be pinned."""

    def __init__(self, folder: ShardFolder, query: ShardQuery, columns: Sequence[str], file_bytes: int) -> None:
        self._selected = SelectedFiles(folder, query.selection)
        self._files = select_files(folder.files, query.start, query.end - 1)
        self._query = query
        self._columns = columns
        self._file_bytes = file_bytes

    def read(self) -> Iterator[pa.RecordBatch]:
        for span in _split_at_gaps(self._files):
            if len(span.files) == 1:
                yield from self._read_file(span.files[0])
            else:
                yield from self._merge_files(span)

    def _read_file(self, file: ListedFile) -> Iterator[pa.RecordBatch]:
        self._raise_if_ended()
        rows = self._selected.read_columns(file, sorted({"time", *self._columns}))
        if file.first_time < self._query.start:
            rows = rows.filter(pc.greater_equal(rows["time"], int64(self._query.start)))
        if file.last_time >= self._query.end:
            rows = rows.filter(pc.less(rows["time"], int64(self._query.end)))
        if rows:
            yield rows.select(self._columns)

    def _merge_files(self, span: _Span) -> Iterator[pa.RecordBatch]:
        scanner = Scanner(self._file_bytes)  # The storage's own scanner has windows of a later list of files.
        after = key_before(max(span.start, self._query.start))
        end = min(span.end, self._query.end)
        while True:
            self._raise_if_ended()
            with self._limiting_memory(span, after.time):
                page = scanner.scan_selected(self._selected, after, end, _PAGE_ROWS)
            if isinstance(page, RowKey):
                after = page
            elif page:
                after = last_key(page)
                yield page.select(self._columns)
            else:
                return

    @contextmanager
    def _limiting_memory(self, span: _Span, time: int) -> Iterator[None]:
        """Where many files share a time, a scan briefly needs the memory of several. So queries take turns there."""
        crowding_bytes = sum(file.memory_bytes for file in select_files(span.files, time, time))
        if crowding_bytes <= _MAX_UNCROWDED_FILES * self._file_bytes:
            yield
            return
        with _crowded_scan:
            self._raise_if_ended()
            pa.default_memory_pool().release_unused()  # Otherwise the holes that each turn leaves would add up.
            yield

    def _raise_if_ended(self) -> None:
        if self._query.ended.is_set():
            raise CancelledError("nobody waits for the answer to the query any more")


def _split_at_gaps(files: Iterable[ListedFile]) -> list[_Span]:
    spans: list[_Span] = []
    for file in sorted(files, key=attrgetter("first_time")):
        if spans and file.first_time < spans[-1].end:
            spans[-1].files.append(file)
            spans[-1].end = max(spans[-1].end, file.last_time + 1)
        else:
            spans.append(_Span(start=file.first_time, end=file.last_time + 1, files=[file]))
    return spans
