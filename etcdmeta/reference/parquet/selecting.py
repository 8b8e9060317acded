"""Reads the selected rows of a shard's files. Of a block, it reads only the row groups that the index names."""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from functools import cached_property
from typing import TypeVar

import pyarrow as pa

from etcdmeta.errors import ShardDamaged
from etcdmeta.node.data.batches import NO_ROWS, ROW_SCHEMA, Batch, keep_times, to_batch
from etcdmeta.node.data.selection import EVERYTHING, Selection
from etcdmeta.reference.parquet.block_index import BlockIndex, KeyFilter, list_conditions
from etcdmeta.reference.parquet.checked_file import FooterCache
from etcdmeta.reference.parquet.data_file import GROUP_BYTES
from etcdmeta.reference.parquet.file_list import Block, ListedFile, select_files
from etcdmeta.reference.parquet.searching import Searcher
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.parquet.small_files import DecodedFile, DecodedShard, SmallFiles

T = TypeVar("T")

_FOOTERS = FooterCache(200)
"""A file never changes, and its footer is checked each time. So all shards and storages can share these."""
_INDEX_GROUPS_PER_GROUP = 4
"""To decode so many row groups of an index takes as long as to decode one with rows."""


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

    def __init__(
        self, folder: ShardFolder, selection: Selection, bad_indexes: set[str], small_files: SmallFiles
    ) -> None:
        super().__init__(folder)
        self.selection = selection
        self._bad_indexes = bad_indexes
        self._searcher = Searcher(selection)
        self._conditions = list_conditions(selection)
        self._groups: dict[ListedFile, list[int]] = {}
        """Of the files for which that is known, the row groups that may have a selected row."""
        self._small_files = small_files
        self._small = small_files.list_files(folder)
        self._matches: pa.BooleanArray = pa.array([], pa.bool_())
        """For the first of the keys that the small files share, whether they are selected."""

    def read_index(self, block: Block, read: Callable[[BlockIndex], T]) -> T | None:
        """Returns None if the block has no index that can be read."""
        results = list(self.stream_index(block, lambda index: [read(index)]))
        return results[0] if results else None

    def stream_index(self, block: Block, read: Callable[[BlockIndex], Iterable[T]]) -> Generator[T, None, bool]:
        """Yields the items of ``read``. Returns False if they are incomplete, because the index cannot be read."""
        if not block.index or block.index in self._bad_indexes:
            return False
        try:
            with self.folder.open_index(block, _FOOTERS) as index:
                yield from read(index)
        except ShardDamaged:
            self._bad_indexes.add(block.index)
            return False
        return True

    def find_files(self, block: Block, first_time: int, last_time: int) -> list[ListedFile]:
        files = super().find_files(block, first_time, last_time)
        if files and self._conditions and files[0] not in self._groups:
            found = self.read_index(
                block, lambda index: index.find_groups(self._conditions, self.selection.measurement)
            )
            if found is not None:
                self._note_groups(block, found)
        return [file for file in files if self._groups.get(file) != []]

    def narrow(self, block: Block, is_wanted: KeyFilter) -> None:
        """From now on, it may leave out the block's series that are not wanted."""
        file, *_ = block.files
        if file in self._small:
            self._narrow_small_file(file, is_wanted)
        else:
            self._narrow_by_index(block, is_wanted)

    def _narrow_small_file(self, file: ListedFile, is_wanted: KeyFilter) -> None:
        decoded = self._decoded.read(self.folder, file)
        keys = decoded.rows["series"].dictionary.filter(self._match_keys(decoded))
        if not keys or not is_wanted(keys).true_count:
            self._groups[file] = []

    def _narrow_by_index(self, block: Block, is_wanted: KeyFilter) -> None:
        """Lists the series only if that is cheaper than to read the selected row groups."""

        def find_groups(index: BlockIndex) -> dict[int, list[int]] | None:
            cost = index.count_series_groups(self.selection.measurement) / _INDEX_GROUPS_PER_GROUP
            is_cheaper = cost <= 1 or cost <= self._count_groups(block)
            return index.find_series_groups(self.selection, is_wanted) if is_cheaper else None

        if (found := self.read_index(block, find_groups)) is not None:
            self._note_groups(block, found)

    def _count_groups(self, block: Block) -> float:
        """Returns infinity if the index cannot tell how many are selected."""
        files = self.find_files(block, block.first_time, block.last_time)
        return sum(len(self._groups[file]) if file in self._groups else math.inf for file in files)

    def _note_groups(self, block: Block, groups: Mapping[int, list[int]]) -> None:
        self._groups |= {file: groups.get(place, []) for place, file in enumerate(block.files)}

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
        return rows if is_inside or not rows else keep_times(rows, start, end)

    def _search(self, file: ListedFile, columns: Sequence[str]) -> pa.RecordBatch:
        if file in self._small:
            return self._search_decoded(file, columns)
        groups = self._groups.get(file)
        # A search of the whole file takes much longer than its footer, and there may be thousands of such files.
        with self.folder.open_file(file, None if groups is None else _FOOTERS) as opened:
            return self._searcher.search(opened, groups, columns)

    def _search_decoded(self, file: ListedFile, columns: Sequence[str]) -> pa.RecordBatch:
        decoded = self._decoded.read(self.folder, file)
        matches = self._match_keys(decoded)
        if not matches.true_count:
            return NO_ROWS
        self.folder.check_bytes(file, decoded.checksum)
        return self._searcher.search_rows(decoded.rows, matches, columns)

    def _match_keys(self, decoded: DecodedFile) -> pa.BooleanArray:
        if decoded.key_numbers is None:
            return self._searcher.match_keys(decoded.rows["series"].dictionary)
        if len(self._matches) < len(self._decoded.keys):
            new_keys = self._decoded.keys[len(self._matches) :]
            self._matches = pa.concat_arrays([self._matches, self._searcher.match_keys(new_keys)])
        return self._matches.take(decoded.key_numbers)

    @cached_property
    def _decoded(self) -> DecodedShard:
        return self._small_files.open_shard(self.folder)
