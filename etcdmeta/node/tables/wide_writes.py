"""Turns the columns of a wide table into points."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.errors import PointsRefused
from etcdmeta.model.routing import series_key
from etcdmeta.node.data.batches import int64, is_text, string
from etcdmeta.node.data.points import POINT_SCHEMA
from etcdmeta.node.data.series_keys import SEPARATORS, escape_name
from etcdmeta.node.tables.table_column import TableColumn
from etcdmeta.node.tables.wide import (
    UNSPELLABLE,
    UNSPELLABLE_RULE,
    TableLayout,
    find_broken_name_rule,
)
from etcdmeta.node.tables.wide_values import spell_values

_NOTHING = string("")


def choose_wide_columns(names: Sequence[str], layout: TableLayout) -> list[str]:
    """Those of a table's columns that are written."""
    keys = [layout.time, *layout.tags]
    fields = list(layout.fields or (name for name in names if name not in keys))
    for name in (*keys, *fields):
        if name not in names:
            raise PointsRefused(
                f"the table has no column {name!r}, only {list(names)}",
                value=name,
                rule="a table has each column that its layout names",
                remedy="add the column, or change time=, tags= or fields= of the layout",
            )
        if rule := find_broken_name_rule(name):
            raise PointsRefused(f"the column {name!r} cannot be a field", value=name, rule=rule, remedy="rename it")
    if not fields:
        raise PointsRefused(
            f"the table has only the columns {keys}", value=keys, rule="a point needs a field", remedy="add a column"
        )
    return keys + fields


def convert_wide(columns: Mapping[str, TableColumn], layout: TableLayout) -> pa.RecordBatch:
    """``columns`` are those of `choose_wide_columns`."""
    times = columns[layout.time].to_times()
    measurements = pa.repeat(string(series_key(layout.measurement, {}).decode()), len(times))
    tags = [_spell_tag(columns[name]) for name in sorted(layout.tags, key=escape_name)]
    series = pc.binary_join_element_wise(measurements, *tags, _NOTHING, null_handling="replace").dictionary_encode()
    declared = layout.fields or {}
    values = {
        escape_name(name): spell_values(column, declared.get(name))
        for name, column in columns.items()
        if name != layout.time and name not in layout.tags
    }
    versions = pa.nulls(len(times), pa.int64())
    return pa.RecordBatch.from_arrays([times, series, _to_maps(values, len(times)), versions], schema=POINT_SCHEMA)


def _spell_tag(column: TableColumn) -> pa.StringArray:
    """For each point a text such as ``,host=a``, or null if it lacks the tag."""
    if column.is_all_null:
        return pa.nulls(len(column.values), pa.string())
    if not is_text(column.values.type) and not pa.types.is_integer(column.values.type):
        raise column.refuse_type("a tag is a string or an integer")
    names = column.to_names()
    texts = names.dictionary
    is_unspellable = pc.match_substring_regex(texts, UNSPELLABLE).take(names.indices)
    column.forbid(is_unspellable, "an invalid tag", UNSPELLABLE_RULE, "change the text, or make the column a field")
    for separator in SEPARATORS:
        texts = pc.replace_substring(texts, separator, "\\" + separator)
    spelled = pc.binary_join_element_wise(string(f",{escape_name(column.name)}="), texts, _NOTHING)
    return pc.if_else(pc.equal(texts, _NOTHING), string(None), spelled).take(names.indices)


def _to_maps(values: Mapping[str, pa.StringArray], point_count: int) -> pa.MapArray:
    """For each point, the fields that are not null."""
    # The cells of the table are numbered row by row, but the joined columns have them column by column.
    width = int64(len(values))
    cells = pa.arange(0, point_count * len(values))
    points = pc.divide(cells, width)
    fields = pc.subtract(cells, pc.multiply(points, width))
    items = pa.concat_arrays(values.values()).take(pc.add(pc.multiply(fields, int64(point_count)), points))
    offsets = pa.arange(0, len(cells) + 1, len(values))
    if items.null_count:
        is_filled = items.is_valid()
        filled_before = pc.cumulative_sum(pa.concat_arrays([pa.repeat(int64(0), 1), is_filled.cast(pa.int64())]))
        offsets, fields, items = filled_before.take(offsets), fields.filter(is_filled), items.filter(is_filled)
    keys = pa.array(list(values), pa.string()).take(fields)
    return pa.MapArray.from_arrays(offsets.cast(pa.int32()), keys, items)
