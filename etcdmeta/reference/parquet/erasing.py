"""Replaces the files that have rows of a deletion with files that lack them, a few in each step."""

from __future__ import annotations

from time import monotonic

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.batches import FALSE, count_until, join_batches, match_keys, time_range
from etcdmeta.node.rows import key_before
from etcdmeta.reference.parquet.data_file import COMPACTED
from etcdmeta.reference.parquet.file_list import ListedFile, select_files
from etcdmeta.reference.parquet.shard_folder import ShardFolder

_STEP_SECONDS = 0.15


class Erasure:
    """The work for one batch of keys. Writes and compactions may change the shard between its steps."""

    def __init__(self, keys: pa.RecordBatch) -> None:
        self.keys = keys
        self._clean: set[ListedFile] = set()

    def step(self, folder: ShardFolder) -> bool:
        """Returns whether files remain."""
        deadline = monotonic() + _STEP_SECONDS
        files = [file for file in select_files(folder.files, *time_range(self.keys)) if file not in self._clean]
        while files:
            self._erase_from(folder, files.pop())
            if monotonic() >= deadline:
                break
        return bool(files)

    def _erase_from(self, folder: ShardFolder, file: ListedFile) -> None:
        keys = self.keys[: count_until(self.keys, key_before(file.last_time + 1))]
        keys = keys[count_until(keys, key_before(file.first_time)) :]
        if keys:
            rows = join_batches(folder.read(file))
            is_erased = pc.less_equal(rows["version"], keys["version"].take(match_keys(rows, keys))).fill_null(FALSE)
            if is_erased.true_count:
                kept = rows.filter(pc.invert(is_erased))
                folder.add([kept] if kept else [], COMPACTED, replaced=[file])
        self._clean.add(file)
