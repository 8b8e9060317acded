"""Reads the selected rows of a shard's files. Of a block, it reads only the row groups that the index names."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

import pyarrow as pa

from etcdmeta.errors import ShardDamaged
from etcdmeta.node.data.batches import ROW_SCHEMA, Batch, keep_times, to_batch
from etcdmeta.node.data.selection import EVERYTHING, Selection
from etcdmeta.reference.parquet.block_index import BlockIndex, list_conditions
from etcdmeta.reference.parquet.checked_file import FooterCache
from etcdmeta.reference.parquet.data_file import GROUP_BYTES
from etcdmeta.reference.parquet.file_list import Block, ListedFile, select_files
from etcdmeta.reference.parquet.searching import Searcher
from etcdmeta.reference.parquet.shard_folder import ShardFolder

T = TypeVar("T")

_FOOTERS = FooterCache(200)
"""A file never changes, and its footer is checked each time. So all shards and storages can share these."""


class AllFiles:
    """A shard's files with all their rows, for a scan."""

    selection = EVERYTHING

    def __init__(self, folder: ShardFolder) -> None:
        self.folder = folder

    def find_files(self, block: Block, first_time: int, last_time: int) -> list[ListedFile]:
        """Returns the block's files that may have a selected row in this range, which includes both times."""
        return select_files(block.files, first_time, last_time)

    def estimate_bytes(self, files: Sequence[ListedFile]) -> int:
        """Returns about the most memory that the selected rows in a result of `find_files` can take."""
        return sum(file.memory_bytes for file in files)

    def read(self, file: ListedFile) -> list[Batch]:
        """Whole rows, in the order of the file."""
        return self.folder.read(file)


class SelectedFiles(AllFiles):
    """A shard's files as if they had only the selected rows. Serves one call of the storage, or one window.

    It adds to ``bad_indexes`` the names of those that it cannot read, and searches the files of their blocks instead.
    """

    def __init__(self, folder: ShardFolder, selection: Selection, bad_indexes: set[str]) -> None:
        super().__init__(folder)
        self.selection = selection
        self._bad_indexes = bad_indexes
        self._searcher = Searcher(selection)
        self._conditions = list_conditions(selection)
        self._groups: dict[ListedFile, list[int]] = {}
        """Of the files whose index was asked, the row groups that may have a selected row."""

    def read_index(self, block: Block, read: Callable[[BlockIndex], T]) -> T | None:
        """Returns None if the block has no index that can be read."""
        if not block.index or block.index in self._bad_indexes:
            return None
        try:
            with self.folder.open_index(block, _FOOTERS) as index:
                return read(index)
        except ShardDamaged:
            self._bad_indexes.add(block.index)
            return None

    def find_files(self, block: Block, first_time: int, last_time: int) -> list[ListedFile]:
        files = super().find_files(block, first_time, last_time)
        if files and self._conditions and files[0] not in self._groups:
            found = self.read_index(
                block, lambda index: index.find_groups(self._conditions, self.selection.measurement)
            )
            if found is not None:
                self._groups |= {file: found.get(place, []) for place, file in enumerate(block.files)}
        return [file for file in files if self._groups.get(file) != []]

    def estimate_bytes(self, files: Sequence[ListedFile]) -> int:
        return sum(map(self._estimate_file, files))

    def _estimate_file(self, file: ListedFile) -> int:
        groups = self._groups.get(file)
        return file.memory_bytes if groups is None else min(file.memory_bytes, len(groups) * GROUP_BYTES)

    def read(self, file: ListedFile) -> list[Batch]:
        rows = self._search(file, ROW_SCHEMA.names)
        return [to_batch(rows)] if rows else []

    def read_between(self, file: ListedFile, columns: Sequence[str], start: int, end: int) -> pa.RecordBatch:
        """These columns and the times. The values may be a dictionary, and dictionaries may have unused entries."""
        rows = self._search(file, sorted({"time", *columns}))
        is_inside = start <= file.first_time and file.last_time < end
        return rows if is_inside else keep_times(rows, start, end)

    def _search(self, file: ListedFile, columns: Sequence[str]) -> pa.RecordBatch:
        groups = self._groups.get(file)
        # A search of the whole file takes much longer than its footer, and there may be thousands of such files.
        with self.folder.open_file(file, None if groups is None else _FOOTERS) as opened:
            return self._searcher.search(opened, groups, columns)
