"""Rows as Arrow record batches, which is how they travel from the router to the storage, and through every copy.

A *batch* has `ROW_SCHEMA` and no nulls. Each has its own dictionaries, which may be unsorted and have unused entries.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, TypeAlias

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.rows import Row, RowKey, compute_checksum

Batch: TypeAlias = pa.RecordBatch

NAMES = pa.dictionary(pa.int32(), pa.string())
"""For series and fields. A long series key is in memory once, however many rows it has."""

ROW_SCHEMA = pa.schema(
    {
        "time": pa.int64(),
        "series": NAMES,
        "field": NAMES,
        "version": pa.int64(),
        "value": pa.string(),
        "checked": pa.bool_(),
    }
)
"""The columns of `Row`. ``checked`` is false if the row was once stored without a checksum, and so may have changed."""

KEY_COLUMNS = ("time", "series", "field")
NO_ROWS: Batch = pa.RecordBatch.from_pylist([], ROW_SCHEMA)
TRUE = pa.scalar(True, pa.bool_())
FALSE = pa.scalar(False, pa.bool_())

_TEXT_TYPES = (pa.string(), pa.large_string(), pa.string_view())
_FEW_ROWS = 100
"""Up to this number, Python goes through the rows in less time than it takes to call Arrow's functions."""
_SORT_KEYS = ["major", "minor", "version", "value", "checked"]
"""Arrow looks at a later column only for rows that are equal in the earlier ones, so the last three cost little."""
_SORT_OPTIONS = pc.SortOptions([(name, "ascending") for name in _SORT_KEYS])


def int64(number: int) -> pa.Scalar:
    """For Arrow's functions. To guess the type of a plain number takes them longer than to work on a small batch."""
    return pa.scalar(number, pa.int64())


def string(text: str | None) -> pa.Scalar:
    """Makes a scalar for Arrow's functions, like `int64`."""
    return pa.scalar(text, pa.string())


def replace_column(batch: Batch, name: str, column: pa.Array) -> Batch:
    return batch.set_column(batch.schema.get_field_index(name), name, column)


def find_offsets(runs: pa.RunEndEncodedArray) -> pa.Int32Array:
    """The start of each run, followed by the end of the last one."""
    return pa.concat_arrays([pa.array([0], pa.int32()), runs.run_ends])


def mark_places(places: pa.Array, count: int) -> pa.BooleanArray:
    """For each number below ``count``, whether it is one of the places."""
    return pc.inverse_permutation(places.cast(pa.int32()), max_index=count - 1).is_valid()


def cut_by_size(sizes: pa.Array | pa.ChunkedArray, limit: int) -> Iterator[slice]:
    """Divides items into parts. All but the first of a part have together at most this size, so any item fits."""
    totals = pc.cumulative_sum(sizes.cast(pa.int64()))
    start = 0
    while start < len(totals):
        end = bisect_right(totals, totals[start].as_py() + limit, lo=start, key=lambda total: total.as_py())
        yield slice(start, end)
        start = end


def has_nulls(batch: Batch) -> bool:
    columns = (*batch.columns, batch["series"].dictionary, batch["field"].dictionary)
    return any(column.null_count for column in columns)


def find_zeroed_keys(batch: Batch) -> pa.BooleanArray:
    """Whether zeros seem to have replaced the end of a row without a checksum, beginning within its key.

    No other copy has that key, so none would ever correct the row.
    """
    fields = batch["field"]
    return pc.and_not(pc.ends_with(fields.dictionary, "\0").take(fields.indices), batch["checked"])


# --- Conversions


def to_batch(table: Any) -> Batch:
    """Converts a table or record batch that has the columns of `ROW_SCHEMA`, perhaps in other types.

    Raises KeyError and Arrow's errors. Nulls stay.
    """
    if isinstance(table, pa.RecordBatch) and table.schema == ROW_SCHEMA:
        return table
    columns = []
    for wanted in ROW_SCHEMA:
        column = table[wanted.name]
        if isinstance(column, pa.ChunkedArray):
            column = column.combine_chunks()
        if wanted.type == NAMES:
            column = to_names(column)
        columns.append(column if column.type == wanted.type else column.cast(wanted.type))
    return pa.RecordBatch.from_arrays(columns, schema=ROW_SCHEMA)


def is_text(kind: pa.DataType) -> bool:
    return (kind.value_type if pa.types.is_dictionary(kind) else kind) in _TEXT_TYPES


def view_text_bytes(texts: pa.StringArray) -> pa.Buffer:
    """All texts in a row, without a copy. There must be one. The buffer of a slice also has those around it."""
    _, offsets, content = texts.buffers()
    bounds = pa.Array.from_buffers(pa.int32(), len(texts) + 1, [None, offsets], offset=texts.offset)
    return content[bounds[0].as_py() : bounds[-1].as_py()]


def to_names(column: pa.Array) -> pa.DictionaryArray:
    """Converts strings of any type, or a dictionary of them, to the type `NAMES`."""
    if not pa.types.is_dictionary(column.type):
        return column.cast(pa.string()).dictionary_encode()
    return column if column.type == NAMES else column.cast(NAMES)


def from_rows(rows: Sequence[Row]) -> Batch:
    """The rows must be intact. Those with a checksum count as checked."""
    if not rows:
        return NO_ROWS
    times, series, fields, versions, values, checksums = zip(*rows, strict=True)
    checked = [checksum is not None for checksum in checksums]
    columns = zip((times, series, fields, versions, values, checked), ROW_SCHEMA.types, strict=True)
    return pa.RecordBatch.from_arrays([pa.array(items, kind) for items, kind in columns], schema=ROW_SCHEMA)


def to_rows(batch: Batch) -> list[Row]:
    """Without checksums."""
    return list(map(Row, *_to_lists(batch)))


def to_checked_rows(batch: Batch) -> list[Row]:
    """Each row that counts as checked gets its checksum."""
    rows = zip(to_rows(batch), batch["checked"].to_pylist(), strict=True)
    return [Row(*row[:-1], compute_checksum(row)) if is_checked else row for row, is_checked in rows]


def _to_lists(batch: Batch) -> list[list[Any]]:
    times, versions, values = (batch[name].to_pylist() for name in ("time", "version", "value"))
    return [times, _list_names(batch["series"]), _list_names(batch["field"]), versions, values]


def _list_names(column: pa.DictionaryArray) -> list[str]:
    """Equal names are one object."""
    if len(column.dictionary) > len(column):
        column = drop_unused(column)
    return list(map(column.dictionary.to_pylist().__getitem__, column.indices.to_pylist()))


# --- Dictionaries


def drop_unused_names(batch: Batch) -> Batch:
    """A part of a batch still has the dictionaries of the whole. Call this before it is sent or stored."""
    for name in ("series", "field"):
        column = batch[name]
        if (reduced := drop_unused(column)) is not column:
            batch = replace_column(batch, name, reduced)
    return batch


def copy_rows(batch: Batch) -> Batch:
    """For a slice that is kept. It would hold the memory of the whole batch."""
    return drop_unused_names(pa.concat_batches([batch]))


def drop_unused(column: pa.DictionaryArray) -> pa.DictionaryArray:
    """Like `drop_unused_names`, for one column."""
    if len(column.dictionary) <= min(1, len(column)) or is_surely_minimal(column):
        return column
    if len(column.dictionary) > len(column):
        used = column.indices.dictionary_encode()
        return pa.DictionaryArray.from_arrays(used.indices, column.dictionary.take(used.dictionary), safe=False)
    # For many rows, marking the names takes a fraction of the time that hashing their numbers would.
    is_used = mark_places(column.indices, len(column.dictionary))
    if not is_used.false_count:
        return column
    numbers = pc.subtract(pc.cumulative_sum(is_used.cast(pa.int32())), pa.scalar(1, pa.int32()))
    return pa.DictionaryArray.from_arrays(numbers.take(column.indices), column.dictionary.filter(is_used), safe=False)


def is_surely_minimal(column: pa.DictionaryArray) -> bool:
    """A quick look whether the dictionary has only names that are used, and each once. For many rows it says False."""
    names = column.dictionary
    if not len(names) <= len(column) <= _FEW_ROWS:
        return False
    return set(column.indices.to_pylist()) == set(range(len(names))) and len(set(_list_bytes(names))) == len(names)


def _list_bytes(names: pa.Array) -> list[bytes]:
    """Unlike a conversion to text, this also works for damaged names."""
    return list(names.view(pa.binary()).to_pylist())


def renumber_names(column: pa.DictionaryArray) -> pa.DictionaryArray:
    """The dictionary has each name once, in the order of its first row. So equal columns have equal bytes."""
    used = column.indices.dictionary_encode()
    names = column.dictionary.take(used.dictionary).dictionary_encode()
    return pa.DictionaryArray.from_arrays(names.indices.take(used.indices), names.dictionary, safe=False)


def spread_over_rows(results: pa.Array, columns: Sequence[pa.DictionaryArray]) -> list[pa.Array]:
    """``results`` has an item for each entry of one dictionary after another. Returns that of each row."""
    of_rows = []
    for column in columns:
        of_rows.append(results.take(column.indices))
        results = results[len(column.dictionary) :]
    return of_rows


def rank_names(column: pa.DictionaryArray) -> pa.Array:
    """For each row a number from 1 on. The numbers compare as the names do."""
    return pc.rank(column.dictionary, tiebreaker="dense").view(pa.int64()).take(column.indices)


def join_batches(batches: Sequence[Batch]) -> Batch:
    """All their rows, in the given order."""
    filled = [batch for batch in batches if batch]
    if len(filled) > 1:
        return pa.concat_batches(filled)
    return filled[0] if filled else NO_ROWS


# --- Keys


def key_at(batch: Batch, index: int) -> RowKey:
    return RowKey(*(batch[name][index].as_py() for name in KEY_COLUMNS))


def count_points(batch: Batch, after: RowKey | None) -> int:
    """How many points begin in a sorted batch that is not empty. ``after``: the key of the row before it."""
    times, series = batch["time"], batch["series"]
    numbers = series.indices
    begins_point = pc.or_(pc.not_equal(times[1:], times[:-1]), pc.not_equal(numbers[1:], numbers[:-1]))
    continues_point = after is not None and after[:2] == (times[0].as_py(), series[0].as_py())
    return int(begins_point.true_count) + (0 if continues_point else 1)


def last_key(batch: Batch) -> RowKey:
    return key_at(batch, len(batch) - 1)


def count_until(batch: Batch, key: RowKey) -> int:
    """How many rows of an ordered batch have this key or an earlier one."""
    if not batch or key_at(batch, 0) > key:
        return 0
    if last_key(batch) <= key:
        return len(batch)
    return bisect_right(range(len(batch)), key, key=partial(key_at, batch))


def time_range(batch: Batch) -> tuple[int, int]:
    """The least and the greatest time. There must be a row."""
    if len(batch) <= _FEW_ROWS:
        times = batch["time"].to_pylist()
        return min(times), max(times)
    extremes = pc.min_max(batch["time"]).as_py()
    return extremes["min"], extremes["max"]


def keep_times(batch: Batch, start: int, end: int) -> Batch:
    """Returns the rows with ``start <= time < end``, of a batch in any order."""
    times = batch["time"]
    is_inside = pc.and_(pc.greater_equal(times, int64(start)), pc.less_equal(times, int64(end - 1)))
    return batch.filter(is_inside) if is_inside.false_count else batch


def find_misplaced_time(batch: Batch, after: RowKey, end: int) -> int | None:
    """The time of a row that is outside of the range, or does not follow its predecessor. None if there is none."""
    if not batch:
        return None
    first, last = key_at(batch, 0), last_key(batch)
    if first <= after:
        return first.time
    if last.time >= end:
        return last.time
    follows = follows_predecessor(batch["time"], rank_series_and_field(batch))
    if follows.false_count:
        return key_at(batch, pc.index(follows, FALSE).as_py() + 1).time
    return None


def rank_series_and_field(batch: Batch) -> pa.Array:
    fields = batch["field"]
    return pc.add(pc.multiply(rank_names(batch["series"]), int64(len(fields.dictionary))), rank_names(fields))


def follows_predecessor(major: pa.Array, minor: pa.Array) -> pa.BooleanArray:
    """For each row but the first, whether its two numbers are greater than those of the row before it."""
    later, earlier = major[1:], major[:-1]
    return pc.if_else(pc.equal(later, earlier), pc.greater(minor[1:], minor[:-1]), pc.greater(later, earlier))


def keep_newest(batch: Batch) -> Batch:
    """The rows in the order of their keys. Of those with the same key, the greatest version and value stays."""
    if len(batch) <= 1:
        return batch
    times, names = batch["time"], rank_series_and_field(batch)
    if not follows_predecessor(times, names).false_count:
        return batch
    return sort_and_reduce(batch, times, names)


def prepare_to_store(batch: Batch) -> Batch:
    """The result of `keep_newest`, without unused names."""
    batch = drop_unused_names(batch)
    if len(batch) > _FEW_ROWS:
        return keep_newest(batch)
    keys = zip(batch["time"].to_pylist(), _list_names(batch["series"]), _list_names(batch["field"]), strict=True)
    index_by_key = {key: index for index, key in enumerate(keys)}
    if len(index_by_key) < len(batch):
        return keep_newest(batch)
    return batch.take(pa.array([index_by_key[key] for key in sorted(index_by_key)], pa.int32()))


def sort_and_reduce(batch: Batch, major: pa.Array, minor: pa.Array) -> Batch:
    """Like `keep_newest`, in the order of two numbers that together stand for the key of each row."""
    columns = [major, minor, batch["version"], batch["value"], batch["checked"]]
    order = pc.sort_indices(pa.RecordBatch.from_arrays(columns, names=_SORT_KEYS), options=_SORT_OPTIONS)
    follows = follows_predecessor(major.take(order), minor.take(order))
    if follows.false_count:
        is_last_of_key = pa.concat_arrays([follows, pa.repeat(TRUE, 1)])
        order = order.filter(is_last_of_key)
    return batch.take(order)


def match_keys(page: Batch, others: Batch) -> pa.Array:
    """For each row of a page, the index of the row with its key among ``others``, or null."""
    own_keys = other_keys = int64(0)
    for name in KEY_COLUMNS:
        # Each part of a key becomes one digit of a number. A page has too few rows for that number to overflow.
        if name == "time":
            own, other = page[name].dictionary_encode(), others[name].dictionary_encode()
        else:
            own, other = renumber_names(page[name]), others[name]
        other_digits = pc.index_in(other.dictionary, value_set=own.dictionary).take(other.indices)
        base = int64(len(own.dictionary))
        own_keys = pc.add(pc.multiply_checked(own_keys, base), own.indices)
        other_keys = pc.add(pc.multiply_checked(other_keys, base), other_digits)
    return pc.index_in(own_keys, value_set=other_keys)
