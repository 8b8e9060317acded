"""The tables of a program: `open_table` turns one into points, and `make_shaper` turns the rows of a read into one.

A table is either wide, and has a `TableLayout`, or it is *keyed*: it has series keys, and values that are texts.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from operator import methodcaller
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.errors import InvalidInput, PointsRefused
from etcdmeta.node.data.batches import ROW_SCHEMA, TRUE, Batch, int64, is_text
from etcdmeta.node.data.points import MAX_POINT_BYTES, POINT_SCHEMA, PointSource
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.tables.table_column import TableColumn, is_text_map, trim_map
from etcdmeta.node.tables.table_sources import count_rows, find_columns, load_table, open_stream
from etcdmeta.node.tables.wide import TableLayout
from etcdmeta.node.tables.wide_reads import WideShaper
from etcdmeta.node.tables.wide_writes import choose_wide_columns, convert_wide

PIECE_VALUES = 128_000
PIECE_BYTES = 8_000_000
"""Of texts. A single point may exceed both limits."""

_KEYED_FORMS = ({"time", "series", "fields"}, {"time", "series", "field", "value"})
_VERSION = POINT_SCHEMA.field("version")
_WITHOUT_VERSION = POINT_SCHEMA.remove(POINT_SCHEMA.get_field_index("version"))
_AS_PYTHON = methodcaller("as_py")


def open_table(table: Any, layout: TableLayout | None) -> PointSource:
    """Each row of the table is one point. This does not block; the source's ``read`` does the work."""
    _check_layout(layout)
    total = count_rows(table)
    if total is None:
        return _open_stream_source(table, layout)
    load = cache(lambda: load_table(table))
    return PointSource(lambda: _read_table(load(), layout, first_number=1), total)


def make_shaper(layout: TableLayout | None) -> KeyedShaper | WideShaper:
    """For one read. Pass it the pages in the order of their keys, and then call ``finish``."""
    _check_layout(layout)
    return KeyedShaper() if layout is None else WideShaper(layout)


class KeyedShaper:
    """Returns the rows as they are, without the column that only storages need."""

    schema = ROW_SCHEMA.remove(ROW_SCHEMA.get_field_index("checked"))

    def narrow(self, selection: Selection) -> Selection:
        return selection

    def add(self, page: Batch) -> list[pa.RecordBatch]:
        return [page.select(self.schema.names)] if page else []

    def finish(self) -> list[pa.RecordBatch]:
        return []


def _check_layout(layout: object) -> None:
    if layout is not None and not isinstance(layout, TableLayout):
        remedy = 'write it like layout=TableLayout("cpu", tags=["host"])'
        raise InvalidInput(f"invalid layout {layout!r}", value=layout, rule="it is a TableLayout", remedy=remedy)


# --- Cutting a table into pieces


def _open_stream_source(table: Any, layout: TableLayout | None) -> PointSource:
    """Small batches are not joined, because the next one may take any time to come."""
    taken = 0

    def read() -> Iterator[pa.RecordBatch]:
        nonlocal taken
        stream = open_stream(table)
        _choose_columns(stream.schema, layout)  # Wrong columns are refused before the stream has lost a batch.
        for batch in stream:
            first_number = taken + 1
            taken += len(batch)
            yield from _read_table(load_table(batch), layout, first_number)

    return PointSource(read, None, lambda: taken)


def _read_table(table: pa.Table, layout: TableLayout | None, first_number: int) -> Iterator[pa.RecordBatch]:
    if layout is None and (piece := _as_one_piece(table)):
        yield piece
        return
    positions = _choose_columns(table.schema, layout)
    most_points = max(1, PIECE_VALUES // _estimate_values_of_point(table, positions))
    for offset in range(0, len(table), most_points):
        part = table.slice(offset, most_points)
        columns = [
            TableColumn.from_chunks(name, part.column(position), first_number + offset)
            for name, position in positions.items()
        ]
        for start, end in _find_pieces(columns, len(part), layout):
            cut = {column.name: column.cut(start, end) for column in columns}
            yield _convert_keyed(cut) if layout is None else convert_wide(cut, layout)


def _estimate_values_of_point(table: pa.Table, positions: Mapping[str, int]) -> int:
    """The average. Each part of a table is copied and measured, which takes several times its memory."""
    maps = [column for column in map(table.column, positions.values()) if is_text_map(column.type)]
    entries = sum(_count_entries(chunk) for column in maps for chunk in column.chunks if len(chunk))
    return max(len(positions), entries // max(1, len(table)))


def _count_entries(fields: pa.MapArray) -> int:
    return int(fields.offsets[-1].as_py() - fields.offsets[0].as_py())


def _as_one_piece(table: pa.Table) -> pa.RecordBatch | None:
    """The short way for a request from a parser. None if the table must be converted, cut or refused."""
    if table.schema == _WITHOUT_VERSION:
        table = table.append_column(_VERSION, pa.nulls(len(table), _VERSION.type))
    if table.schema != POINT_SCHEMA or table.get_total_buffer_size() > PIECE_BYTES:
        return None
    batches = table.to_batches()
    if not batches:
        return None
    try:
        table.validate(full=True)
        piece = batches[0] if len(batches) == 1 else pa.concat_batches(batches)
    except pa.ArrowInvalid:
        return None
    times, series, fields, _ = piece.columns
    if any(part.null_count for part in (times, series, series.dictionary, fields, fields.items)):
        return None
    value_count = _count_entries(fields)
    is_slice = value_count < len(fields.items)
    if is_slice or value_count > PIECE_VALUES:
        return None
    return piece


def _choose_columns(schema: pa.Schema, layout: TableLayout | None) -> dict[str, int]:
    """The positions of the columns that are written."""
    positions = find_columns(schema, "time" if layout is None else layout.time)
    names = list(positions)
    if layout is not None:
        return {name: positions[name] for name in choose_wide_columns(names, layout)}
    if set(names) - {"version"} not in _KEYED_FORMS:
        raise PointsRefused(
            f"the table has the columns {names}",
            value=names,
            rule="without a layout it has time, series, either fields or field and value, and perhaps version",
            remedy='for columns of tags and fields, pass for example layout=TableLayout("cpu", tags=["host"])',
        )
    return positions


def _find_pieces(
    columns: Sequence[TableColumn], point_count: int, layout: TableLayout | None
) -> Iterator[tuple[int, int]]:
    """Yields the start and the end of each piece."""
    sizes = _measure_points(columns, point_count)
    if layout is not None:  # Each point repeats the measurement.
        sizes = pc.add(sizes, int64(len(layout.measurement)))
    running_totals = [(pc.cumulative_sum(sizes), PIECE_BYTES)]
    maps = [column.values for column in columns if is_text_map(column.values.type)]
    running_totals += [(fields.offsets[1:], PIECE_VALUES) for fields in maps]
    start = 0
    while start < point_count:
        end = min(_find_end(totals, start, limit) for totals, limit in running_totals)
        yield start, end
        start = end


def _find_end(running_totals: pa.Array, start: int, limit: int) -> int:
    before = running_totals[start - 1].as_py() if start else 0
    return bisect_right(running_totals, before + limit, lo=start + 1, key=_AS_PYTHON)


def _measure_points(columns: Sequence[TableColumn], point_count: int) -> pa.Array:
    """The bytes of each point. Refuses one that is too large."""
    sizes = pa.repeat(int64(0), point_count)
    rule = f"the texts of a point have at most {MAX_POINT_BYTES:,} bytes"
    for column in columns:
        text_bytes = column.count_text_bytes()
        if text_bytes is not None:
            sizes = pc.add(sizes, text_bytes)
            is_too_large = pc.greater(sizes, int64(MAX_POINT_BYTES))
            column.forbid(is_too_large, "too much text", rule, "split it into several points")
    # Each point of a wide table repeats the names of the columns.
    return pc.add(sizes, int64(sum(len(column.name) for column in columns)))


# --- Keyed tables


def _convert_keyed(columns: Mapping[str, TableColumn]) -> pa.RecordBatch:
    times = columns["time"].to_times()
    series = _require_texts(columns["series"]).to_names()
    if "fields" in columns:
        fields = _convert_maps(columns["fields"])
    else:
        keys, items = (_require_texts(columns[name]).to_texts() for name in ("field", "value"))
        fields = pa.MapArray.from_arrays(pa.arange(0, len(times) + 1).cast(pa.int32()), keys, items)
    versions = _convert_versions(columns.get("version"), len(times))
    return pa.RecordBatch.from_arrays([times, series, fields, versions], schema=POINT_SCHEMA)


def _require_texts(column: TableColumn) -> TableColumn:
    column.require_values()
    if not is_text(column.values.type):
        raise column.refuse_type("without layout=, series, fields and values are strings")
    return column


def _convert_maps(column: TableColumn) -> pa.MapArray:
    column.require_values()
    if not is_text_map(column.values.type):
        raise column.refuse_type("without layout=, the fields are a map of strings to strings")
    maps = trim_map(column.values)
    if maps.items.null_count:
        item = pc.index(maps.items.is_null(), TRUE).as_py()
        raise column.refuse_null(bisect_right(maps.offsets, item, key=_AS_PYTHON) - 1)
    # The copy has small offsets, even if the slice lies behind 2 GB of other texts.
    return pa.concat_arrays([maps]).cast(POINT_SCHEMA.field("fields").type)


def _convert_versions(column: TableColumn | None, point_count: int) -> pa.Array:
    if column is None or column.is_all_null:
        return pa.nulls(point_count, pa.int64())
    rule = "a version is a signed integer of 64 bits"
    if not pa.types.is_integer(column.values.type):
        raise column.refuse_type(rule)
    remedy = "leave it out to use the node's clock"
    return column.convert(lambda values: values.cast(pa.int64()), "too large a number", rule, remedy).values
