"""Replaces the files that have deleted rows with files that lack them, a few in each call.

A file has more rows than a page, and many files can cover the time of one page. So the keys of several calls are
collected first, about as many as a window of a scan has. Otherwise each page would rewrite all these files, and make
the scan that finds the next keys read them again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from time import monotonic
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import (
    FALSE,
    Batch,
    count_until,
    drop_unused_names,
    join_batches,
    key_at,
    last_key,
    match_keys,
    time_range,
)
from etcdmeta.node.data.rows import key_before
from etcdmeta.reference.parquet.data_file import COMPACTED, DataFile, EncodedFile, encode_file, measure_memory
from etcdmeta.reference.parquet.file_list import ListedFile, select_files
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.parquet.splicing import replace_groups

_STEP_SECONDS = 0.1


class _Change(NamedTuple):
    """What an erasure does to one row group."""

    kept: Batch
    erased_values: pa.Array
    freed_bytes: int


class Eraser:
    """Serves the calls for one shard. Writes and compactions may come between them."""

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
        """Returns whether files remain."""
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
    """Returns the files that now have its other rows: itself, a new one, or none."""
    first = count_until(keys, key_before(file.first_time))
    end = count_until(keys, key_before(file.last_time + 1))
    if first == end:
        return [file]
    opened = folder.load(file)
    found = {index: _find_change(opened, index, keys[first:end]) for index in opened.row_groups}
    changes = {index: change for index, change in found.items() if change is not None}
    if not changes:
        return [file]
    encoded = _try_to_splice(folder.shard_id, file, opened, changes) or _encode_anew(folder.shard_id, opened, changes)
    return folder.add_encoded([encoded] if encoded else [], replaced=[file])


def _find_change(file: DataFile, index: int, keys: pa.RecordBatch) -> _Change | None:
    (series,) = file.read_columns(index, ["series"]).columns
    is_present = pc.is_in(keys["series"].dictionary, value_set=series.dictionary)
    if not is_present.true_count:
        return None
    keys = keys.filter(is_present.take(keys["series"].indices))
    rows = join_batches(file.read_row_group(index))
    erased_versions = keys["version"].take(match_keys(rows, keys))
    is_erased = pc.less_equal(rows["version"], erased_versions).fill_null(FALSE)
    if not is_erased.true_count:
        return None
    kept = drop_unused_names(rows.filter(pc.invert(is_erased)))
    return _Change(kept, rows["value"].filter(is_erased), measure_memory(rows) - measure_memory(kept))


def _try_to_splice(
    shard_id: int, file: ListedFile, opened: DataFile, changes: Mapping[int, _Change]
) -> EncodedFile | None:
    if len(changes) == len(opened.row_groups):
        return None
    if opened.has_dictionary_of_values() and not _do_kept_rows_have_all_values(changes.values()):
        return None  # An erased value could stay in the dictionary of a row group that is copied.
    memory_bytes = max(1, file.memory_bytes - sum(change.freed_bytes for change in changes.values()))
    replacements = {index: change.kept for index, change in changes.items()}
    try:
        return replace_groups(shard_id, opened.read_bytes(), replacements, memory_bytes)
    except NotImplementedError:  # A later pyarrow may write other types into the footer.
        return None


def _do_kept_rows_have_all_values(changes: Collection[_Change]) -> bool:
    erased = pa.chunked_array([change.erased_values for change in changes]).unique()
    kept = pa.chunked_array([change.kept["value"] for change in changes]).unique()
    return not pc.is_in(erased, value_set=kept).false_count


def _encode_anew(shard_id: int, file: DataFile, changes: Mapping[int, _Change]) -> EncodedFile | None:
    """None if no row remains."""
    kept: list[Batch] = []
    for index in file.row_groups:
        kept += [changes[index].kept] if index in changes else file.read_row_group(index)
    return encode_file(shard_id, join_batches(kept), COMPACTED) if any(kept) else None
