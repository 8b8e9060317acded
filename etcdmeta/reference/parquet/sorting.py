"""Sorts the rows of several files: by time for a scan, or by series for a compacted file."""

from __future__ import annotations

import math
from collections.abc import Sequence

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import (
    KEY_COLUMNS,
    NAMES,
    NO_ROWS,
    ROW_SCHEMA,
    Batch,
    follows_predecessor,
    int64,
    keep_newest,
    rank_series_and_field,
    sort_and_reduce,
    spread_over_rows,
)

BY_TIME = KEY_COLUMNS
BY_SERIES = ("series", "field", "time")

_DIGIT_BITS = 12
"""Arrow sorts numbers of up to so many bits by counting them."""
_MIN_COUNTED_ROWS = 1024
"""It sorts fewer by comparing them."""
_MAX_CELL_BITS = 4 * _DIGIT_BITS
_SAMPLED_TIMES = 10_000


def sort_newest(batches: list[Batch], columns: Sequence[str]) -> Batch:
    """Like `keep_newest` for all their rows, in the order `BY_TIME` or `BY_SERIES`. Empties the list."""
    if not any(batches):
        return NO_ROWS
    rows = pa.RecordBatch.from_arrays(
        [_join_column([batch[name] for batch in batches]) for name in ROW_SCHEMA.names], schema=ROW_SCHEMA
    )
    batches.clear()  # Otherwise the rows would be in memory three times.
    order = _find_order(rows, columns)
    if order is not None:
        return rows.take(order)
    if columns == BY_TIME:
        return keep_newest(rows)
    series, fields = rows["series"], rows["field"]
    names = pc.add(pc.multiply(series.indices, int64(len(fields.dictionary))), fields.indices)
    return sort_and_reduce(rows, names, rows["time"])


def _join_column(parts: Sequence[pa.Array]) -> pa.Array:
    return _join_dictionaries(parts) if parts[0].type == NAMES else pa.concat_arrays(parts)


def _join_dictionaries(parts: Sequence[pa.DictionaryArray]) -> pa.DictionaryArray:
    """The new dictionary is sorted, and has each entry once. Sorting finds the equal entries, which saves hashing."""
    entries = pa.concat_arrays([part.dictionary for part in parts])
    ranks = pc.subtract(pc.rank(entries, tiebreaker="dense").view(pa.int64()), int64(1)).cast(pa.int32())
    indices = spread_over_rows(ranks, parts)
    dictionary = entries.take(pc.inverse_permutation(ranks).drop_null())
    return pa.DictionaryArray.from_arrays(pa.concat_arrays(indices), dictionary, safe=False)


def _find_order(rows: Batch, columns: Sequence[str]) -> pa.Array | None:
    """The indexes of the rows in sorted order. The dictionaries must be sorted.

    If the times repeat, each key becomes a small number. These are sorted digit by digit, without any comparison. The
    result is None for other rows, and if a key occurs twice.
    """
    if len(rows) < _MIN_COUNTED_ROWS:
        return None
    sample = rows["time"][:_SAMPLED_TIMES]
    if 2 * len(sample.unique()) > len(sample):  # To number so many times would take longer than to sort them.
        return None
    times = _join_dictionaries([rows["time"].dictionary_encode()])
    keys = {"series": rows["series"], "field": rows["field"], "time": times}
    cell_count = math.prod(len(column.dictionary) for column in keys.values())
    if cell_count.bit_length() > _MAX_CELL_BITS:
        return None
    major, middle, minor = (keys[name] for name in columns)
    cell_type = pa.int32() if cell_count < 2**31 else pa.int64()  # The sort needs several arrays of this type.
    minor_count = pa.scalar(len(minor.dictionary), cell_type)
    rest_count = pa.scalar(len(middle.dictionary) * len(minor.dictionary), cell_type)
    cells = pc.add(pc.multiply(middle.indices, minor_count), minor.indices)
    # A slice of a block is sorted by series and field already, and equal times keep their order.
    is_rest_sorted = not pc.less(cells[1:], cells[:-1]).true_count
    cells = pc.add(pc.multiply(major.indices, rest_count), cells)
    order = (
        _sort_by_digits(major.indices, len(major.dictionary)) if is_rest_sorted else _sort_by_digits(cells, cell_count)
    )
    cells = cells.take(order)
    return None if pc.equal(cells[1:], cells[:-1]).true_count else order


def _sort_by_digits(numbers: pa.Array, limit: int) -> pa.Array:
    """Returns the order of numbers that are below ``limit``. Equal ones keep theirs."""
    order, mask = None, pa.scalar(2**_DIGIT_BITS - 1, numbers.type)
    for shift in range(0, limit.bit_length(), _DIGIT_BITS):
        digits = pc.bit_wise_and(pc.shift_right(numbers, pa.scalar(shift, numbers.type)), mask).cast(pa.int16())
        if order is None:
            order = pc.sort_indices(digits).cast(pa.int32())
        else:
            order = order.take(pc.sort_indices(digits.take(order)))
    return order


def is_sorted_by_series(keys: pa.RecordBatch) -> bool:
    """Returns whether the keys are in the order `BY_SERIES`, and none occurs twice."""
    return not follows_predecessor(rank_series_and_field(keys), keys["time"]).false_count
