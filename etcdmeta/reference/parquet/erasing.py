"""Replaces the files that have deleted rows with files that lack them, a few in each call.

Keys arrive in the order of their times, and each file of a block has all the block's times. So the keys of many calls
are collected first, and compressed. Otherwise each page would rewrite all these files, and make the scan that finds the
next keys read them again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from time import monotonic
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import (
    FALSE,
    Batch,
    drop_unused_names,
    join_batches,
    keep_times,
    key_at,
    last_key,
    match_keys,
)
from etcdmeta.node.data.rows import RowKey
from etcdmeta.reference.parquet.compressed_rows import compress, decompress
from etcdmeta.reference.parquet.data_file import COMPACTED, DataFile
from etcdmeta.reference.parquet.file_list import ListedFile, select_files
from etcdmeta.reference.parquet.heap_holes import limit_holes
from etcdmeta.reference.parquet.shard_folder import ShardFolder

_STEP_SECONDS = 0.1
_COLLECTED_FILES = 12
"""The collected keys would take the memory of so many full files. That is about as many as a block has."""
_COMPRESSED_FILES = 2
"""They end earlier if they take the memory of so many although they are compressed."""


class _Page(NamedTuple):
    """Keys in order. ``memory_bytes`` is their size before the compression."""

    keys: pa.Buffer
    memory_bytes: int
    first_time: int
    last: RowKey


class Eraser:
    """Collects the keys of one shard, and erases their rows in steps. Writes and compactions may come between them."""

    def __init__(self, file_bytes: int) -> None:
        self._file_bytes = file_bytes
        self._pages: list[_Page] = []
        """In order."""
        self._clean: set[ListedFile] = set()
        """The files that are known to have none of their rows."""

    def erase(self, folder: ShardFolder, keys: pa.RecordBatch) -> bool:
        """See `ColumnStorage.erase_rows`."""
        if self._pages and not self._can_collect(keys):
            if self._replace_some_files(folder):
                return True
            self._pages = []
        if keys:
            self._pages.append(_Page(compress(keys), keys.nbytes, key_at(keys, 0).time, last_key(keys)))
            self._clean.clear()
        return False

    def _can_collect(self, keys: pa.RecordBatch) -> bool:
        if sum(page.memory_bytes for page in self._pages) >= _COLLECTED_FILES * self._file_bytes:
            return False
        if sum(page.keys.size for page in self._pages) >= _COMPRESSED_FILES * self._file_bytes:
            return False
        return bool(keys) and key_at(keys, 0) > self._pages[-1].last

    def _replace_some_files(self, folder: ShardFolder) -> bool:
        """Erases the collected keys from files until the time of a step is over. Returns whether files remain."""
        deadline = monotonic() + _STEP_SECONDS
        files = select_files(folder.files, self._pages[0].first_time, self._pages[-1].last.time)
        files = [file for file in files if file not in self._clean]
        while files:
            self._clean.update(self._replace_file(folder, files.pop()))
            if monotonic() >= deadline:
                break
        return bool(files)

    def _replace_file(self, folder: ShardFolder, file: ListedFile) -> list[ListedFile]:
        """Erases the collected keys from one file. Returns what has its other rows: itself, a new file, or none."""
        pages = [
            page for page in self._pages if page.last.time >= file.first_time and page.first_time <= file.last_time
        ]
        if not pages:
            return [file]
        limit_holes()
        loaded, kept = folder.load(file), None
        for keys in _join_up_to(_find_keys(pages, file, loaded), self._file_bytes):
            kept = _drop_rows(join_batches(loaded.read()) if kept is None else kept, keys)
        if kept is None or len(kept) == loaded.total_rows:
            return [file]
        if kept:
            return [folder.rewrite(file, kept, COMPACTED)]
        return folder.add([], COMPACTED, replaced=[file])


def _find_keys(pages: Sequence[_Page], file: ListedFile, loaded: DataFile) -> Iterator[pa.RecordBatch]:
    """Yields those that the file's series and times do not rule out. For most files of a block there are none."""
    columns = loaded.read_columns(loaded.row_groups, ["series"])["series"].chunks
    series = pa.concat_arrays([column.dictionary for column in columns])
    for page in pages:
        if keys := keep_times(_keep_series(decompress(page.keys), series), file.first_time, file.last_time + 1):
            yield drop_unused_names(keys)


def _join_up_to(batches: Iterable[pa.RecordBatch], max_bytes: int) -> Iterator[pa.RecordBatch]:
    waiting: list[pa.RecordBatch] = []
    size = 0
    for batch in batches:
        waiting.append(batch)
        size += batch.get_total_buffer_size()
        if size >= max_bytes:
            yield join_batches(waiting)
            waiting, size = [], 0
    if waiting:
        yield join_batches(waiting)


def _keep_series(keys: pa.RecordBatch, series: pa.StringArray) -> pa.RecordBatch:
    is_present = pc.is_in(keys["series"].dictionary, value_set=series)
    return keys.filter(is_present.take(keys["series"].indices)) if is_present.true_count else keys[:0]


def _drop_rows(rows: Batch, keys: pa.RecordBatch) -> Batch:
    """Leaves out each row that has one of these keys, and at most the version that comes with the key."""
    # Matching keys is slow, so the series rule most rows out first.
    series = rows["series"]
    is_suspect = pc.is_in(series.dictionary, value_set=keys["series"].dictionary).take(series.indices)
    if not is_suspect.true_count:
        return rows
    suspects = rows.select(keys.schema.names).filter(is_suspect)
    erased_versions = keys["version"].take(match_keys(suspects, keys))
    is_erased = pc.less_equal(suspects["version"], erased_versions).fill_null(FALSE)
    return rows.filter(pc.invert(pc.replace_with_mask(is_suspect, is_suspect, is_erased)))
