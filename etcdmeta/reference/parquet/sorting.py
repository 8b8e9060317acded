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
    int64,
    keep_newest,
    sort_and_reduce,
    spread_over_rows,
)

BY_TIME = KEY_COLUMNS
BY_SERIES = ("series", "field", "time")

_MAX_CELLS_PER_ROW = 8
_MIN_GRID_ROWS = 1000
"""Fewer rows are sorted before a grid is even set up."""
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

    Each key is a cell in the grid of all times, series and fields. Regular measurements fill most of that grid. Their
    rows are then sorted by putting each into its cell, without any comparison. The result is None for other rows, and
    if a key occurs twice.
    """
    if len(rows) < _MIN_GRID_ROWS:
        return None
    sample = rows["time"][:_SAMPLED_TIMES]
    if 2 * len(sample.unique()) > len(sample):  # To number so many times would take longer than to sort them.
        return None
    keys = {name: rows[name] for name in columns} | {"time": _join_dictionaries([rows["time"].dictionary_encode()])}
    cell_count = math.prod(len(column.dictionary) for column in keys.values())
    if cell_count > _MAX_CELLS_PER_ROW * len(rows):
        return None
    first, *others = keys.values()
    cells = first.indices
    for column in others:
        cells = pc.add(pc.multiply_checked(cells, pa.scalar(len(column.dictionary), pa.int32())), column.indices)
    order = pc.inverse_permutation(cells, max_index=cell_count - 1).drop_null()
    return order if len(order) == len(rows) else None
