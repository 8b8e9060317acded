"""`WideShaper`: turns the rows of a read into a wide table."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.errors import InvalidInput
from etcdmeta.model.routing import split_series_key
from etcdmeta.node.data.batches import (
    NO_ROWS,
    TRUE,
    Batch,
    drop_unused_names,
    int64,
    join_batches,
    key_at,
    renumber_names,
    string,
)
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.data.series_keys import escape_name, has_measurement
from etcdmeta.node.data.series_memo import SeriesMemo
from etcdmeta.node.tables.table_column import find_inconvertible
from etcdmeta.node.tables.wide import TableLayout
from etcdmeta.node.tables.wide_values import parse_values

_TIMES = pa.timestamp("ns", "UTC")
_EXCERPT_CHARACTERS = 200
_BETWEEN_TAGS = b"\xff"
"""UTF-8 never has this byte."""


class WideShaper:
    """Serves one read. It leaves out other measurements, and the tags and fields that the layout does not name."""

    def __init__(self, layout: TableLayout) -> None:
        if layout.fields is None:
            raise InvalidInput(
                f"the layout of {layout.measurement!r} has no fields",
                value=layout,
                rule="a read must know its columns before it has seen the points",
                remedy='add them, like fields={"load": pyarrow.float64()}',
            )
        self.schema = pa.schema({layout.time: _TIMES, **dict.fromkeys(layout.tags, pa.string()), **layout.fields})
        self._measurement = layout.measurement
        self._fields = layout.fields
        self._stored_fields = pa.array(list(map(escape_name, layout.fields)), pa.string())
        self._tags = list(layout.tags)
        self._tags_by_series = SeriesMemo(partial(_pick_tags, self._tags))
        self._last_point = NO_ROWS

    def narrow(self, selection: Selection) -> Selection:
        """Lets the owners leave out the rows that the table has no place for."""
        if selection.measurement is None:
            selection = replace(selection, measurement=self._measurement)
        if selection.fields is None:
            selection = replace(selection, fields=tuple(self._fields))
        return selection

    def add(self, page: Batch) -> list[pa.RecordBatch]:
        """Keeps back the last point, because the next page may have more of its fields."""
        selected = self._select(page)
        if not selected:
            return []
        rows = join_batches([self._last_point, selected])
        begins_point = _mark_first_rows(rows)
        complete = pc.indices_nonzero(begins_point)[-1].as_py()
        self._last_point = drop_unused_names(rows[complete:])
        return [self._widen(rows[:complete], begins_point[:complete])] if complete else []

    def finish(self) -> list[pa.RecordBatch]:
        rows, self._last_point = self._last_point, NO_ROWS
        return [self._widen(rows, _mark_first_rows(rows))] if rows else []

    def _select(self, page: Batch) -> Batch:
        series, fields = page["series"], page["field"]
        is_of_measurement = has_measurement(series.dictionary, self._measurement).take(series.indices)
        has_field = pc.is_in(fields.dictionary, value_set=self._stored_fields).take(fields.indices)
        return page.filter(pc.and_(is_of_measurement, has_field))

    def _widen(self, rows: Batch, begins_point: pa.BooleanArray) -> pa.RecordBatch:
        times = rows["time"].filter(begins_point)
        columns = [times.view(_TIMES), *self._split_tags(rows["series"].filter(begins_point))]
        points = pc.cumulative_sum(begins_point.cast(pa.int64()), start=int64(-1))
        fields = pc.index_in(rows["field"].dictionary, value_set=self._stored_fields).take(rows["field"].indices)
        # The cells are numbered column by column. Each gets the index of its row, or null.
        cells = pc.add(pc.multiply(fields, int64(len(times))), points)
        row_of_cell = pc.inverse_permutation(cells, max_index=len(times) * len(self._fields) - 1)
        for index, kind in enumerate(self._fields.values()):
            columns.append(_parse_field(rows, row_of_cell.slice(index * len(times), len(times)), kind))
        return pa.RecordBatch.from_arrays(columns, schema=self.schema)

    def _split_tags(self, series: pa.DictionaryArray) -> list[pa.StringArray]:
        if not self._tags:
            return []
        series = renumber_names(series)
        tags = pc.split_pattern(self._tags_by_series.map(series.dictionary, pa.binary()), _BETWEEN_TAGS)
        columns = []
        for index in range(len(self._tags)):
            texts = pc.list_element(tags, int64(index)).view(pa.string())
            columns.append(pc.if_else(pc.equal(texts, string("")), string(None), texts).take(series.indices))
        return columns


def _mark_first_rows(rows: Batch) -> pa.BooleanArray:
    """For each row, whether it is the first one of its point."""
    times, series = rows["time"], renumber_names(rows["series"]).indices
    differs = pc.or_(pc.not_equal(times[1:], times[:-1]), pc.not_equal(series[1:], series[:-1]))
    return pa.concat_arrays([pa.repeat(TRUE, 1), differs])


def _pick_tags(names: list[str], series: str) -> bytes:
    """The values of these tags. They are joined, because that needs far less memory than a list."""
    _, tags = split_series_key(series)
    return _BETWEEN_TAGS.join(tags.get(name, "").encode() for name in names)


def _parse_field(rows: Batch, row_of_point: pa.Array, kind: pa.DataType) -> pa.Array:
    texts = rows["value"].take(row_of_point)
    try:
        return parse_values(texts, kind)
    except pa.ArrowInvalid:
        point = find_inconvertible(texts, partial(parse_values, kind=kind))
    key = key_at(rows, row_of_point[point].as_py())
    value = texts[point].as_py()[:_EXCERPT_CHARACTERS]
    raise InvalidInput(
        f"the field {key.field!r} of {key.series[:_EXCERPT_CHARACTERS]!r} at {key.time} has the value {value!r}",
        value=value,
        rule=f"the layout gives this field the type {kind}",
        remedy='use int64 for 8i, uint64 for 3u, float64 for 1 or 0.5, bool for true and string for "text", '
        "or read without a layout",
    )
