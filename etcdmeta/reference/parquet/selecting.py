"""Reads the selected rows of files. Of a row group without such rows, it decodes at most the series and fields."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, reduce

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import NO_ROWS, ROW_SCHEMA, Batch, drop_unused_names, join_batches, to_batch
from etcdmeta.node.data.selection import EVERYTHING, Selection
from etcdmeta.reference.parquet.data_file import DataFile
from etcdmeta.reference.parquet.file_list import ListedFile
from etcdmeta.reference.parquet.shard_folder import ShardFolder

_CACHED_SELECTIONS = 8
_MAX_MASKS = 128
"""A mask has a bit for each row of a row group, so those of one condition take at most 2 MB."""


class SelectedFiles:
    """A shard's files as if they had only the selected rows. Serves one call of the storage."""

    def __init__(self, folder: ShardFolder, selection: Selection) -> None:
        self.folder = folder
        self.selection = selection
        self._conditions = _make_conditions(selection)

    def read(self, file: ListedFile) -> list[Batch]:
        """Whole rows, in the order of the file."""
        if self.selection == EVERYTHING:
            return self.folder.read(file)
        rows = self.read_columns(file, ROW_SCHEMA.names)
        return [drop_unused_names(to_batch(rows))] if rows else []

    def read_columns(self, file: ListedFile, columns: Sequence[str]) -> pa.RecordBatch:
        """The values may be a dictionary. Dictionaries also have the entries of rows that are not selected."""
        opened = self.folder.load(file)
        return join_batches([self._read_group(opened, index, columns) for index in opened.row_groups])

    def _read_group(self, file: DataFile, index: int, columns: Sequence[str]) -> pa.RecordBatch:
        masks = []
        for condition in self._conditions:
            mask = condition.make_mask(file, index)
            if not mask.true_count:
                return NO_ROWS
            if mask.false_count:
                masks.append(mask)
        rows = file.read_columns(index, columns)
        if masks:
            rows = rows.filter(reduce(pc.and_, masks))
        return rows


@lru_cache(_CACHED_SELECTIONS)
def _make_conditions(selection: Selection) -> Sequence[_Condition]:
    """The many short calls of one read share them, and so their masks."""
    conditions = []
    if selection.measurement or selection.tags or selection.series is not None:
        conditions.append(_Condition("series", selection.match_series))
    if selection.fields is not None:
        conditions.append(_Condition("field", selection.match_fields))
    return conditions


class _Condition:
    """The selection's condition on one column, for any thread.

    While the same series report at a fixed interval, file after file has the same bytes in this column. Those are
    decoded and compared only once.
    """

    def __init__(self, column: str, match: Callable[[pa.StringArray], pa.BooleanArray]) -> None:
        self._column = column
        self._match = match
        self._masks: dict[bytes, pa.BooleanArray] = {}

    def make_mask(self, file: DataFile, index: int) -> pa.BooleanArray:
        """For each row of a row group, whether it meets the condition."""
        digest = file.hash_column(index, self._column)
        mask = self._masks.get(digest)
        if mask is None:
            if len(self._masks) >= _MAX_MASKS:
                self._masks.clear()
            (names,) = file.read_columns(index, [self._column]).columns
            mask = self._masks[digest] = self._match_rows(names)
        return mask

    def _match_rows(self, names: pa.DictionaryArray) -> pa.BooleanArray:
        matches = self._match(names.dictionary)
        if matches.true_count and matches.false_count:
            return matches.take(names.indices)
        return pa.repeat(matches[0], len(names))
