"""Replaces the files that have deleted rows with files that lack them, a few in each call.

A file has more rows than a page, and many files can cover the time of one page. So the keys of several calls are
collected first, about as many as a window of a scan has. Otherwise each page would rewrite all these files, and make
the scan that finds the next keys read them again.
"""

from __future__ import annotations

from time import monotonic

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import (
    FALSE,
    Batch,
    count_until,
    join_batches,
    key_at,
    last_key,
    match_keys,
    time_range,
)
from etcdmeta.node.data.rows import key_before
from etcdmeta.reference.parquet.data_file import COMPACTED
from etcdmeta.reference.parquet.file_list import ListedFile, select_files
from etcdmeta.reference.parquet.shard_folder import ShardFolder

_STEP_SECONDS = 0.1


class Eraser:
    """Collects the keys of one shard, and erases their rows in steps. Writes and compactions may come between them."""

    def __init__(self, file_bytes: int) -> None:
        self._max_bytes = 2 * file_bytes
        self._pages: list[pa.RecordBatch] = []
        """The collected keys, in order."""
        self._bytes = 0
        self._clean: set[ListedFile] = set()
        """The files that are known to have none of their rows."""

    def erase(self, folder: ShardFolder, keys: pa.RecordBatch) -> bool:
        """See `ColumnStorage.erase_rows`."""
        if self._pages and not self._can_collect(keys):
            if self._replace_some_files(folder):
                return True
            self._pages, self._bytes = [], 0
        if keys:
            self._pages.append(keys)
            self._bytes += keys.nbytes
            self._clean.clear()
        return False

    def _can_collect(self, keys: pa.RecordBatch) -> bool:
        if not keys or self._bytes >= self._max_bytes:
            return False
        return key_at(keys, 0) > last_key(self._pages[-1])

    def _replace_some_files(self, folder: ShardFolder) -> bool:
        """Erases the collected keys from files until the time of a step is over. Returns whether files remain."""
        deadline = monotonic() + _STEP_SECONDS
        keys = join_batches(self._pages)
        self._pages = [keys]
        files = [file for file in select_files(folder.files, *time_range(keys)) if file not in self._clean]
        while files:
            self._clean.update(_replace_file(folder, files.pop(), keys))
            if monotonic() >= deadline:
                break
        return bool(files)


def _replace_file(folder: ShardFolder, file: ListedFile, keys: pa.RecordBatch) -> list[ListedFile]:
    """Erases the rows with these keys from one file. Returns what has its other rows: itself, a new file, or none."""
    first = count_until(keys, key_before(file.first_time))
    end = count_until(keys, key_before(file.last_time + 1))
    if first == end:
        return [file]
    batches = folder.read(file)
    kept = [_drop_rows(rows, keys[first:end]) for rows in batches]
    if sum(map(len, kept)) == sum(map(len, batches)):
        return [file]
    if rows := join_batches(kept):
        return [folder.rewrite(file, rows, COMPACTED)]
    return folder.add([], COMPACTED, replaced=[file])


def _drop_rows(rows: Batch, keys: pa.RecordBatch) -> Batch:
    """Leaves out each row that has one of these keys, and at most the version that comes with the key."""
    # Matching keys is slow, and a compacted file has a series in few of its row groups.
    is_present = pc.is_in(keys["series"].dictionary, value_set=rows["series"].dictionary)
    if not is_present.true_count:
        return rows
    keys = keys.filter(is_present.take(keys["series"].indices))
    erased_versions = keys["version"].take(match_keys(rows, keys))
    is_erased = pc.less_equal(rows["version"], erased_versions).fill_null(FALSE)
    return rows.filter(pc.invert(is_erased))
