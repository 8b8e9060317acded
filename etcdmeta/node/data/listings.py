"""`Listing`: reduces rows to their distinct series and fields, or to some of the names in those.

Owners and the asking node do the same. So the asker can join their answers with the rows of an owner that cannot list.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.dataplane.query_limits import check_answer_size
from etcdmeta.errors import InvalidQuery, QueriesUnsupported
from etcdmeta.node.data.batches import (
    NAMES,
    cut_by_size,
    drop_unused,
    drop_unused_names,
    find_offsets,
    int64,
    is_text,
    rank_series_and_field,
    to_names,
)
from etcdmeta.node.data.name_table import NameTable
from etcdmeta.node.data.selection import EVERYTHING, Selection, check_tag_name
from etcdmeta.node.data.series_keys import find_measurements, find_tag, split_series_keys, unescape_fields

PAIR_SCHEMA = pa.schema({"series": NAMES, "field": NAMES})
NAME_SCHEMA = pa.schema({"name": pa.string()})

MEASUREMENTS, TAGS, FIELDS = "measurements", "tags", "fields"
TAG_PREFIX = "tag."

_MIN_WAITING_BYTES = 1_000_000
_MAX_WAITING_BYTES = 4_000_000
_LARGE_BYTES = 20_000_000
"""From this size of a list on, it is worth the time to return free memory to the system."""
_HALF_BITS = int64(32)
_PART_BYTES = 1_000_000
"""Of the keys or names that are handled at a time, which takes several times their memory."""


class Listing(ABC):
    """Collects one list. Its methods block, and raise `InvalidQuery` if the list is too large."""

    def __init__(self, selection: Selection) -> None:
        self._selection = selection
        self._waiting: list[pa.RecordBatch] = []
        self._waiting_bytes = 0
        self.merged_bytes = 0

    def check(self, rows: pa.RecordBatch | pa.Table) -> None:
        """Raises `QueriesUnsupported` unless a storage or an owner has answered with the columns of a list."""
        for name in self._name_columns(rows.schema):
            is_there = rows.schema.names.count(name) == 1
            if rows and not (is_there and _is_text_column(rows[name])):
                raise QueriesUnsupported(
                    f"list_series() has returned no valid column {name!r}",
                    value=name,
                    rule="a list has the columns series and field, with strings and without nulls",
                    remedy="see `etcdmeta help queries`",
                )

    def _name_columns(self, _given: pa.Schema) -> list[str]:
        return list(PAIR_SCHEMA.names)

    def add(self, rows: pa.RecordBatch | pa.Table) -> None:
        """Takes an `answer`, or anything else that `check` accepts."""
        for batch in filter(None, rows.to_batches() if isinstance(rows, pa.Table) else [rows]):
            for reduced in self._reduce(batch):
                self._waiting.append(reduced)
                self._waiting_bytes += reduced.nbytes
                if self._waiting_bytes > min(max(self.merged_bytes, _MIN_WAITING_BYTES), _MAX_WAITING_BYTES):
                    self._merge_waiting()

    def _merge_waiting(self) -> None:
        if self._waiting:
            joined = pa.concat_batches(self._waiting)
            self._waiting, self._waiting_bytes = [], 0
            self.merged_bytes = self._merge(joined)
            check_answer_size(self.merged_bytes)
        if self.merged_bytes > _LARGE_BYTES:  # The holes that earlier copies of a list have left would add up.
            pa.default_memory_pool().release_unused()

    def _select_pairs(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        columns = [to_names(batch[name]) for name in PAIR_SCHEMA.names]
        pairs = pa.RecordBatch.from_arrays(columns, schema=PAIR_SCHEMA)
        return drop_unused_names(self._selection.filter(pairs))

    @abstractmethod
    def answer(self) -> pa.Table:
        """The list as an owner sends it."""

    @abstractmethod
    def result(self) -> pa.Table:
        """The list as `DatabaseNode.list_series` returns it."""

    @abstractmethod
    def _reduce(self, batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        """Yields what the list needs of a batch, in the columns of the answer."""

    @abstractmethod
    def _merge(self, reduced: pa.RecordBatch) -> int:
        """Returns the bytes that the list has afterwards."""


class _SeriesListing(Listing):
    def __init__(self, selection: Selection) -> None:
        super().__init__(selection)
        self._series = NameTable()
        self._fields = NameTable()
        self._pairs = NameTable(pa.int64())

    def answer(self) -> pa.Table:
        return pa.table(self._make_pairs())

    def result(self) -> pa.Table:
        pairs = self._make_pairs()
        name_bytes = pc.binary_length(pairs["field"].dictionary).take(pairs["field"].indices)
        check_answer_size(self.merged_bytes + pc.sum(name_bytes, min_count=0).as_py())
        pairs = pairs.take(pc.sort_indices(rank_series_and_field(pairs)))
        runs = pc.run_end_encode(pairs["series"].indices)
        fields = pa.ListArray.from_arrays(find_offsets(runs), pairs["field"].dictionary_decode())
        return pa.table({"series": pairs["series"].dictionary.take(runs.values), "fields": fields})

    def _make_pairs(self) -> pa.RecordBatch:
        self._merge_waiting()
        return _spell_pairs(*(table.names.combine_chunks() for table in (self._pairs, self._series, self._fields)))

    def _reduce(self, batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        series, fields = self._select_pairs(batch).columns
        yield _spell_pairs(pack_pairs(series.indices, fields.indices).unique(), series.dictionary, fields.dictionary)

    def _merge(self, reduced: pa.RecordBatch) -> int:
        pairs = pack_pairs(self._series.number(reduced["series"]), self._fields.number(reduced["field"])).unique()
        self._pairs.add(pairs)
        return self._series.nbytes + self._fields.nbytes + self._pairs.nbytes


class _NameListing(Listing):
    def __init__(self, selection: Selection, only: str) -> None:
        super().__init__(selection)
        self._only = only
        self._names = NameTable()

    def answer(self) -> pa.Table:
        self._merge_waiting()
        return pa.table([self._names.names], schema=NAME_SCHEMA)

    def result(self) -> pa.Table:
        self._merge_waiting()
        return pa.table([self._names.sort()], schema=NAME_SCHEMA)

    def _name_columns(self, given: pa.Schema) -> list[str]:
        return list(NAME_SCHEMA.names if given.names == NAME_SCHEMA.names else PAIR_SCHEMA.names)

    def _reduce(self, batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        if batch.schema.names != NAME_SCHEMA.names:
            return find_names_of_rows(self._select_pairs(batch), self._only)
        names = batch["name"]
        if pa.types.is_dictionary(names.type):
            names = drop_unused(to_names(names)).dictionary
        return (pa.record_batch([part], schema=NAME_SCHEMA) for part in _cut_texts(names.cast(pa.string())))

    def _merge(self, reduced: pa.RecordBatch) -> int:
        self._names.add(reduced["name"].unique())
        return self._names.nbytes


def make_listing(only: object, selection: Selection = EVERYTHING) -> Listing:
    """``only``: see `DatabaseNode.list_series`. Series and fields outside of ``selection`` are left out."""
    if only == "":
        return _SeriesListing(selection)
    if isinstance(only, str) and only.startswith(TAG_PREFIX):
        check_tag_name(only.removeprefix(TAG_PREFIX))
    elif only not in (MEASUREMENTS, TAGS, FIELDS):
        raise InvalidQuery(
            f"invalid value for only: {only!r}",
            value=only,
            rule=f"it is {MEASUREMENTS}, {TAGS}, {FIELDS}, or {TAG_PREFIX}NAME for the values of a tag",
            remedy="leave it out to list whole series",
        )
    return _NameListing(selection, str(only))


def find_names_of_rows(rows: pa.RecordBatch, only: str) -> Iterator[pa.RecordBatch]:
    """Yields small batches in `NAME_SCHEMA`. The dictionaries of the rows must have no unused entries."""
    for texts in _cut_texts(rows["field" if only == FIELDS else "series"].dictionary):
        names = unescape_fields(texts) if only == FIELDS else find_names(texts, only)
        yield pa.record_batch([names], schema=NAME_SCHEMA)


def find_names(keys: pa.StringArray, only: str) -> pa.StringArray:
    """The distinct measurements, names of tags, or values of one tag."""
    if only == MEASUREMENTS:
        return find_measurements(keys).unique()
    if only == TAGS:
        return split_series_keys(keys)["tags"].combine_chunks().keys.unique()
    return find_tag(keys, only.removeprefix(TAG_PREFIX)).unique().drop_null()


def _cut_texts(texts: pa.StringArray) -> Iterator[pa.StringArray]:
    if texts.nbytes <= _PART_BYTES:
        yield texts
        return
    for part in cut_by_size(pc.binary_length(texts), _PART_BYTES):
        yield texts[part]


def pack_pairs(first: pa.Array, second: pa.Array) -> pa.Int64Array:
    """Makes one number of each two, so that Arrow can find the distinct pairs quickly."""
    return pc.add(pc.shift_left(first, _HALF_BITS), second)


def unpack_pairs(pairs: pa.Int64Array) -> tuple[pa.Int32Array, pa.Int32Array]:
    return pc.shift_right(pairs, _HALF_BITS).cast(pa.int32()), pairs.cast(pa.int32(), safe=False)


def _spell_pairs(pairs: pa.Int64Array, keys: pa.StringArray, names: pa.StringArray) -> pa.RecordBatch:
    """Returns series and fields, for pairs of places in ``keys`` and ``names``."""
    series, fields = unpack_pairs(pairs)
    columns = [pa.DictionaryArray.from_arrays(series, keys), pa.DictionaryArray.from_arrays(fields, names)]
    return pa.RecordBatch.from_arrays(columns, schema=PAIR_SCHEMA)


def _is_text_column(column: pa.Array | pa.ChunkedArray) -> bool:
    return is_text(column.type) and not pc.count(column, "only_null").as_py()
