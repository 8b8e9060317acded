"""Makes row groups larger where that saves repeating long names. Each row group has its own dictionaries."""

from __future__ import annotations

import math
from collections.abc import Sequence

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import int64
from etcdmeta.node.data.listings import pack_pairs, unpack_pairs


def widen_groups(group_rows: int, columns: Sequence[pa.Array], max_bytes: int) -> int:
    """Doubles ``group_rows`` until the dictionaries of all row groups together have at most ``max_bytes``.

    Each column is a dictionary of names, or has a list of such names in each row.
    """
    row_count = len(columns[0])
    most_bytes = math.ceil(row_count / group_rows) * count_name_bytes(columns)
    if most_bytes <= max_bytes:  # This saves looking at the rows.
        return group_rows
    while group_rows < row_count and sum(_measure_dictionaries(each, group_rows) for each in columns) > max_bytes:
        group_rows *= 2
    return group_rows


def count_name_bytes(columns: Sequence[pa.Array]) -> int:
    """Returns the size of the dictionaries, for the columns of `widen_groups`."""
    return sum(_flatten(column).dictionary.nbytes for column in columns)


def _measure_dictionaries(column: pa.Array, group_rows: int) -> int:
    names = _flatten(column)
    rows = pc.list_parent_indices(column) if pa.types.is_list(column.type) else pa.arange(0, len(column))
    _, entries = unpack_pairs(pack_pairs(pc.divide(rows, int64(group_rows)), names.indices).unique())
    return int(pc.sum(pc.binary_length(names.dictionary).take(entries), min_count=0).as_py())


def _flatten(column: pa.Array) -> pa.DictionaryArray:
    return column.flatten() if pa.types.is_list(column.type) else column
