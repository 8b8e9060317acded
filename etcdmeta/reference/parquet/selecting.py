"""Reads the selected rows of files. It reads and checks only the row groups that have such rows."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from weakref import WeakKeyDictionary

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import (
    NAMES,
    NO_ROWS,
    ROW_SCHEMA,
    Batch,
    int64,
    join_batches,
    mark_places,
    to_batch,
)
from etcdmeta.node.data.selection import EVERYTHING, Selection
from etcdmeta.reference.parquet.file_index import FileIndex, Run
from etcdmeta.reference.parquet.file_list import ListedFile
from etcdmeta.reference.parquet.key_table import KeyTable
from etcdmeta.reference.parquet.searching import match_fields, search_file
from etcdmeta.reference.parquet.series_index import SeriesIndex
from etcdmeta.reference.parquet.shard_folder import ShardFolder

_NO_MATCHES = pa.array([], pa.bool_())
_FEW_RUNS = 100
"""Up to this number, Python goes through the runs in less time than Arrow goes through their row groups."""


@dataclass(frozen=True)
class SelectedRuns:
    """``runs`` says for each run of a file whether it has a selected row."""

    index: FileIndex
    runs: pa.BooleanArray


class AllFiles:
    """A shard's files with all their rows, for a scan."""

    selection = EVERYTHING

    def __init__(self, folder: ShardFolder) -> None:
        self.folder = folder

    def read(self, file: ListedFile) -> list[Batch]:
        """Whole rows, in the order of the file."""
        return self.folder.read(file)


class SelectedFiles(AllFiles):
    """A shard's files as if they had only the selected rows. Serves one call of the storage."""

    def __init__(self, folder: ShardFolder, selection: Selection, index: SeriesIndex) -> None:
        super().__init__(folder)
        self.selection = selection
        self._index = index
        self._matches = WeakKeyDictionary[KeyTable, pa.BooleanArray]()
        """Whether each key is selected. A long read must not keep the tables that the index has evicted."""

    def read(self, file: ListedFile) -> list[Batch]:
        rows = self._read_columns(file, ROW_SCHEMA.names)
        return [to_batch(rows)] if rows else []

    def read_between(self, file: ListedFile, columns: Sequence[str], start: int, end: int) -> pa.RecordBatch:
        """These columns and the times. The values may be a dictionary, and dictionaries may have unused entries."""
        rows = self._read_columns(file, sorted({"time", *columns}))
        if file.first_time < start:
            rows = rows.filter(pc.greater_equal(rows["time"], int64(start)))
        if file.last_time >= end:
            rows = rows.filter(pc.less(rows["time"], int64(end)))
        return rows

    def find_index(self, file: ListedFile) -> FileIndex | None:
        return self._index.find(self.folder, file)

    def find_runs(self, index: FileIndex) -> SelectedRuns | None:
        """None if the file has no selected row."""
        matches = self._match(index.keys)
        if not matches[index.key_range].true_count:
            return None
        runs = matches.take(index.series)
        if runs.true_count and self.selection.fields is not None:
            runs = index.keep_runs_with_fields(runs, self.selection.match_fields(index.keys.fields))
        return SelectedRuns(index, runs) if runs.true_count else None

    def claim_series(self, found: SelectedRuns) -> pa.BooleanArray:
        """Returns for each key of the file's table whether it is in these runs. Later calls may leave those out."""
        matches = self._match(found.index.keys)
        is_claimed = mark_places(found.index.series.filter(found.runs), len(matches))
        self._matches[found.index.keys] = pc.and_not(matches, is_claimed)
        return is_claimed

    def _match(self, keys: KeyTable) -> pa.BooleanArray:
        matches = self._matches.get(keys, _NO_MATCHES)
        if len(matches) < len(keys):
            matches = self._matches[keys] = pa.concat_arrays([matches, keys.match(self.selection, len(matches))])
        return matches

    def _read_columns(self, file: ListedFile, columns: Sequence[str]) -> pa.RecordBatch:
        needs_names = self.selection != EVERYTHING or "series" in columns
        index = self.find_index(file) if needs_names else None
        if index is None:
            return search_file(self.folder.load(file), self.selection, columns)
        found = self.find_runs(index)
        if found is None:
            return NO_ROWS
        read = self._cut_out_runs if found.runs.true_count <= _FEW_RUNS else self._filter_groups
        return read(file, found, columns)

    def _cut_out_runs(self, file: ListedFile, found: SelectedRuns, columns: Sequence[str]) -> pa.RecordBatch:
        runs = found.index.list_runs(found.runs)
        groups = sorted({run.group for run in runs})
        table = self._decode(file, groups, columns)
        group_starts = accumulate((found.index.group_rows[group] for group in groups), initial=0)
        start_of = dict(zip(groups, group_starts, strict=False))
        parts = [table.slice(start_of[run.group] + run.start, run.length) for run in runs]
        rows = join_batches(pa.concat_tables(parts).to_batches())
        if "series" in columns:
            rows = rows.append_column("series", _make_series_column(runs, found.index.keys))
        if self.selection.fields is not None:
            rows = rows.filter(match_fields(self.selection, rows["field"]))
        return rows

    def _filter_groups(self, file: ListedFile, found: SelectedRuns, columns: Sequence[str]) -> pa.RecordBatch:
        groups = found.index.groups.filter(found.runs).unique().to_pylist()
        table = self._decode(file, groups, columns)
        is_selected = is_in_run = found.index.mark_rows(found.runs, groups)
        if self.selection.fields is not None:
            is_selected = pc.and_(is_in_run, match_fields(self.selection, table["field"].combine_chunks()))
        table = table.select([name for name in columns if name != "series"])
        rows = join_batches(table.filter(is_selected).to_batches())
        if "series" in columns:
            series = found.index.make_series_column(found.runs)
            rows = rows.append_column("series", series.filter(is_selected.filter(is_in_run)))
        return rows

    def _decode(self, file: ListedFile, groups: Sequence[int], columns: Sequence[str]) -> pa.Table:
        """Leaves out the series. The index has them, and they can take longer to decode than all the rest."""
        names = set(columns) - {"series"}
        if self.selection.fields is not None:
            names.add("field")
        return self.folder.load(file, groups).read_columns(groups, sorted(names))


def _make_series_column(runs: Sequence[Run], keys: KeyTable) -> pa.DictionaryArray:
    places: dict[int, int] = {}
    indices = array("i")
    for run in runs:
        place = places.setdefault(run.series, len(places))
        indices += array("i", [place]) * run.length
    dictionary = pa.array(list(map(keys.get_key, places)), pa.string())
    return pa.DictionaryArray.from_buffers(NAMES, len(indices), [None, pa.py_buffer(indices)], dictionary)
