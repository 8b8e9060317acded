"""Sorts the rows of several files: by time for a scan, or by series for a compacted file."""

from __future__ import annotations

from collections.abc import Sequence

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.batches import KEY_COLUMNS, Batch, int64, keep_newest

BY_TIME = KEY_COLUMNS
BY_SERIES = ("series", "field", "time")

_MAX_CELLS_PER_ROW = 8


def sort_newest(rows: Batch, columns: Sequence[str]) -> Batch:
    """Like `keep_newest`, in the order `BY_TIME` or `BY_SERIES`."""
    if len(rows) <= 1:
        return rows
    order = _find_order(rows, columns)
    if order is None:
        rows = keep_newest(rows)
        order = _find_order(rows, columns)
    return rows.take(order)


def _find_order(rows: Batch, columns: Sequence[str]) -> pa.Array | None:
    """The indexes of the rows in sorted order. None if a key occurs twice.

    Each key is a cell in the grid of all times, series and fields. Regular measurements fill most of that grid. Their
    rows are then sorted by putting each into its cell, without any comparison.
    """
    cells, cell_count = int64(0), 1
    for name in reversed(columns):
        column = rows[name].dictionary_encode()
        ranks = pc.subtract(pc.rank(column.dictionary, tiebreaker="dense").view(pa.int64()), int64(1))
        cells = pc.add(cells, pc.multiply(ranks, int64(cell_count)).take(column.indices))
        cell_count *= len(column.dictionary)
    if cell_count <= _MAX_CELLS_PER_ROW * len(rows):
        order = pc.inverse_permutation(cells.cast(pa.int32()), max_index=cell_count - 1).drop_null()
        return order if len(order) == len(rows) else None
    order = pc.sort_indices(cells)
    ordered = cells.take(order)
    return None if pc.equal(ordered[1:], ordered[:-1]).true_count else order
