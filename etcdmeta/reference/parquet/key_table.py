"""`KeyTable`: the distinct series keys and field names of some files, and the tags that readers have asked about."""

from __future__ import annotations

import threading

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import NAMES, TRUE, mark_places, string
from etcdmeta.node.data.listings import MEASUREMENTS, TAG_PREFIX, TAGS, find_names
from etcdmeta.node.data.name_table import NameTable, append_chunk
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.data.series_keys import find_measurements, find_tag

_MAX_COLUMNS = 32
"""A request can name any number of tags that no series has."""
_FEW_KEYS = 100
"""So few are searched one by one, which saves making a column for each further tag."""
_NO_COLUMN = pa.chunked_array([], NAMES)
_NO_TAG = string("")


class KeyTable:
    """It only grows, so a number stays valid. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._series = NameTable()
        self._fields = NameTable()
        self._columns: dict[str, pa.ChunkedArray] = {}
        """Each has the measurement, or the value of one tag, for the first so many keys."""
        self._column_bytes = 0

    def __len__(self) -> int:
        return len(self._series)

    @property
    def key_bytes(self) -> int:
        return self._series.nbytes + self._fields.nbytes

    @property
    def nbytes(self) -> int:
        return self.key_bytes + self._column_bytes

    @property
    def fields(self) -> pa.StringArray:
        return self._fields.names.combine_chunks()

    def get_key(self, number: int) -> str:
        key: str = self._series.names[number].as_py()
        return key

    def spell_series(self, numbers: pa.Array) -> pa.DictionaryArray:
        return self._series.spell(numbers)

    def number_series(self, column: pa.ChunkedArray) -> pa.Int32Array:
        with self._lock:
            return self._series.number(*column.chunks)

    def number_fields(self, column: pa.ChunkedArray) -> pa.Int32Array:
        with self._lock:
            return self._fields.number(*column.chunks)

    def match(self, selection: Selection, first: int) -> pa.BooleanArray:
        """The result of `Selection.match_series` for the keys from the number ``first`` on."""
        keys = self._series.names[first:]
        conditions = {TAG_PREFIX + name: values for name, values in selection.tags.items()}
        if selection.measurement is not None:
            conditions[MEASUREMENTS] = (selection.measurement,)
        matches = pa.repeat(TRUE, len(keys))
        unchecked = sorted(conditions, key=self._count_values)
        while unchecked and matches.true_count > _FEW_KEYS:
            name = unchecked.pop()  # The tag with the most values probably leaves the fewest keys.
            column = self._get_column(name).slice(first, len(keys))
            wanted = pa.array(conditions[name], pa.string())
            is_met = [pc.is_in(chunk.dictionary, value_set=wanted).take(chunk.indices) for chunk in column.chunks]
            matches = pc.and_(matches, pa.concat_arrays(is_met))
        if matches.true_count and (unchecked or selection.series is not None):
            candidates = keys.filter(matches) if matches.false_count else keys
            is_met = list(map(selection.match_series, candidates.chunks))
            matches = pc.replace_with_mask(matches, matches, pa.concat_arrays(is_met))
        return matches

    def find_names(self, is_wanted: pa.BooleanArray, only: str) -> pa.StringArray:
        """Like the function `find_names`, for the marked keys. A name can be repeated."""
        if only == TAGS:
            return find_names(self._series.names[: len(is_wanted)].filter(is_wanted).combine_chunks(), only)
        chunks = self._get_column(only)[: len(is_wanted)].filter(is_wanted).chunks
        used = [chunk.dictionary.filter(mark_places(chunk.indices, len(chunk.dictionary))) for chunk in chunks]
        names = pa.concat_arrays(used)
        return names.filter(pc.not_equal(names, _NO_TAG))

    def _count_values(self, name: str) -> int:
        return sum(len(chunk.dictionary) for chunk in self._columns.get(name, _NO_COLUMN).chunks)

    def _get_column(self, name: str) -> pa.ChunkedArray:
        with self._lock:
            column = self._columns.get(name, _NO_COLUMN)
            if new_keys := self._series.names[len(column) :]:
                if len(self._columns) >= _MAX_COLUMNS:
                    self._columns.clear()
                for keys in new_keys.chunks:
                    column = append_chunk(column, _make_column(keys, name))
                self._columns[name] = column
                self._column_bytes = sum(each.nbytes for each in self._columns.values())
            return column


def _make_column(keys: pa.StringArray, name: str) -> pa.DictionaryArray:
    values = find_measurements(keys) if name == MEASUREMENTS else find_tag(keys, name.removeprefix(TAG_PREFIX))
    return pc.coalesce(values, _NO_TAG).dictionary_encode()
