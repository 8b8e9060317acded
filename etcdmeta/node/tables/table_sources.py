"""Gets Arrow's tables and streams out of the objects of other libraries, without importing those."""

from __future__ import annotations

import re
import sys
from collections.abc import Sized
from typing import Any

import pyarrow as pa

from etcdmeta.errors import PointsRefused

_UNNAMED_INDEX = re.compile(r"__index_level_\d+__")
_TABLE_RULE = "a table has named columns, and the method __arrow_c_stream__ or __arrow_c_array__"


def count_rows(table: Any) -> int | None:
    """None for a stream. This never blocks: a relation of DuckDB also has a length, but runs its query to find it."""
    if isinstance(table, pa.Table | pa.RecordBatch) or _is_frame(table, "pandas") or _is_frame(table, "polars"):
        return len(table)
    if hasattr(table, "__arrow_c_array__") and isinstance(table, Sized):
        return len(table)
    if hasattr(table, "__arrow_c_array__") or hasattr(table, "__arrow_c_stream__"):
        return None
    kind = type(table).__name__
    remedy = "use pyarrow.table() or duckdb.sql(), collect a lazy frame, or pass a list of points to write"
    raise PointsRefused(f"an object of the type {kind} is not a table", value=kind, rule=_TABLE_RULE, remedy=remedy)


def load_table(table: Any) -> pa.Table:
    if isinstance(table, pa.Table):
        return table
    if isinstance(table, pa.RecordBatch):
        return pa.Table.from_batches([table])
    if not _is_frame(table, "pandas"):
        return open_stream(table).read_all()
    try:
        # By default, an index of evenly spaced times would not become a column.
        # For several threads, pyarrow takes an executor, which fails once the program's main thread has returned.
        return pa.Table.from_pandas(table, preserve_index=True, nthreads=1)
    except (ValueError, TypeError, OverflowError, NotImplementedError) as error:
        raise _refuse_conversion(table, error, "each column has its own name, and values of one Arrow type") from error


def open_stream(table: Any) -> pa.RecordBatchReader:
    if isinstance(table, pa.RecordBatchReader):
        return table  # Through the C interface, its errors would lose their types.
    try:
        if hasattr(table, "__arrow_c_stream__"):
            return pa.RecordBatchReader.from_stream(table)
        return pa.Table.from_batches([pa.record_batch(table)]).to_reader()
    except pa.ArrowInvalid as error:
        raise _refuse_conversion(table, error, _TABLE_RULE) from error


def find_columns(schema: pa.Schema, time: str) -> dict[str, int]:
    """The position of each column. An unnamed index of pandas is left out, unless it has the table's only times."""
    positions: dict[str, int] = {}
    for position, name in enumerate(schema.names):
        if name in positions:
            rule = "each column has its own name"
            raise PointsRefused(f"the table has two columns {name!r}", value=name, rule=rule, remedy="rename one")
        positions[name] = position
    for name in filter(_UNNAMED_INDEX.fullmatch, schema.names):
        position = positions.pop(name)
        if pa.types.is_temporal(schema.field(position).type):
            positions.setdefault(time, position)
    return positions


def _is_frame(table: object, library: str) -> bool:
    """A program that has such a frame has imported its library."""
    return isinstance(table, getattr(sys.modules.get(library), "DataFrame", ()))


def _refuse_conversion(table: object, error: Exception, rule: str) -> PointsRefused:
    kind = type(table).__name__
    remedy = "change it so that pyarrow.table() takes it"
    return PointsRefused(f"the {kind} cannot be read as a table: {error}", value=kind, rule=rule, remedy=remedy)
