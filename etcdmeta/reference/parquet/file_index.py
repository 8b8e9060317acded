"""`FileIndex`: where each series is in one file.

A *run* is some consecutive rows of one series in one row group. A compacted file has about one run for each series.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import find_offsets, mark_places
from etcdmeta.node.data.listings import pack_pairs, unpack_pairs
from etcdmeta.reference.parquet.data_file import DataFile
from etcdmeta.reference.parquet.key_table import KeyTable

_OBJECT_BYTES = 5000
"""About what an index takes beside the contents of its arrays."""


class Run(NamedTuple):
    """``series`` is a number in a `KeyTable`. ``start`` counts the rows from the start of the row group."""

    series: int
    group: int
    start: int
    length: int


class FileIndex:
    """The arrays have an entry for each run, in the order of the file. Series and fields are numbers in ``keys``."""

    def __init__(self, file: DataFile, keys: KeyTable) -> None:
        self.keys = keys
        self.group_rows = file.count_group_rows()
        series_of_row = keys.number_series(file.read_columns(file.row_groups, ["series"])["series"])
        field_of_row = keys.number_fields(file.read_columns(file.row_groups, ["field"])["field"])
        group_of_row = _number_parts(pa.array(self.group_rows, pa.int32()))
        runs = pc.run_end_encode(pack_pairs(group_of_row, series_of_row))
        groups, series = unpack_pairs(runs.values)
        first_rows = find_offsets(runs)[:-1]
        first_rows_of_groups = pa.array(accumulate(self.group_rows, initial=0), pa.int32())

        self.series = _shrink(series)
        self.groups = _shrink(groups)
        self.lengths = _shrink(pc.subtract(runs.run_ends, first_rows))
        self.fields = _list_distinct(field_of_row, _number_parts(self.lengths))
        self.key_range = slice(pc.min(series).as_py(), pc.max(series).as_py() + 1)
        starts = _shrink(pc.subtract(first_rows, first_rows_of_groups.take(groups)))
        self._runs = pa.record_batch([self.series, self.groups, starts, self.lengths], names=Run._fields)
        self._first_runs: list[int] = find_offsets(pc.run_end_encode(groups)).to_pylist()
        """Of each row group, followed by the number of all runs."""
        self.nbytes: int = _OBJECT_BYTES + self._runs.nbytes + self.fields.nbytes

    def list_runs(self, runs: pa.BooleanArray) -> list[Run]:
        return list(map(Run, *(column.to_pylist() for column in self._runs.filter(runs).columns)))

    def mark_rows(self, runs: pa.BooleanArray, groups: Sequence[int]) -> pa.BooleanArray:
        """For each row of these row groups, whether it is in one of the marked runs."""
        parts = [slice(self._first_runs[group], self._first_runs[group + 1]) for group in groups]
        marks = pa.concat_arrays([runs[part] for part in parts])
        lengths = pa.concat_arrays([self.lengths[part] for part in parts])
        return _repeat_each(marks, lengths)

    def make_series_column(self, runs: pa.BooleanArray) -> pa.DictionaryArray:
        """The series of each row in the marked runs."""
        series = self.keys.spell_series(self.series.filter(runs))
        indices = _repeat_each(series.indices, self.lengths.filter(runs))
        return pa.DictionaryArray.from_arrays(indices, series.dictionary, safe=False)

    def keep_runs_with_fields(self, runs: pa.BooleanArray, is_wanted: pa.BooleanArray) -> pa.BooleanArray:
        """Unmarks the runs without a wanted field. ``is_wanted`` has an entry for each field in ``keys``."""
        fields = self.fields.filter(runs)
        places = pc.list_parent_indices(fields).filter(is_wanted.take(fields.flatten()))
        return pc.replace_with_mask(runs, runs, mark_places(places, len(fields)))

    def find_pairs(self, runs: pa.BooleanArray) -> pa.Int64Array:
        """The distinct series and fields of the marked runs, as `pack_pairs` gives them."""
        fields = self.fields.filter(runs)
        series = self.series.filter(runs).take(pc.list_parent_indices(fields))
        return pack_pairs(series, fields.flatten()).unique()


def _list_distinct(fields: pa.Int32Array, run_of_row: pa.Array) -> pa.ListArray | pa.FixedSizeListArray:
    # Leaving out the repetitions first takes less time than hashing them.
    pairs = pc.run_end_encode(pack_pairs(run_of_row, fields)).values.unique()
    runs, distinct = unpack_pairs(pairs.sort())
    offsets = find_offsets(pc.run_end_encode(runs))
    if len(offsets) - 1 == len(distinct):  # Each run has one field, and the offsets would be a third of the index.
        return pa.FixedSizeListArray.from_arrays(_shrink(distinct), 1)
    return pa.ListArray.from_arrays(offsets, _shrink(distinct))


def _number_parts(lengths: pa.Array) -> pa.Int64Array:
    """For the lengths 2 and 3, the result is 0, 0, 1, 1, 1."""
    return _repeat_each(pa.arange(0, len(lengths)), lengths)


def _repeat_each(values: pa.Array, counts: pa.Array) -> pa.Array:
    ends = pc.cumulative_sum(counts.cast(pa.int32()))
    return pc.run_end_decode(pa.RunEndEncodedArray.from_arrays(ends, values))


def _shrink(numbers: pa.Array) -> pa.Array:
    """Converts numbers that are not negative to the smallest type that has them all."""
    bits = pc.max(numbers).as_py().bit_length()
    return numbers.cast(next(kind for kind in (pa.int8(), pa.int16(), pa.int32()) if bits < kind.bit_width))
