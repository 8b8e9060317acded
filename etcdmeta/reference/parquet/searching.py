"""Finds the selected rows of a file without an index, by the names in the file itself."""

from __future__ import annotations

from collections.abc import Sequence

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import NO_ROWS, TRUE, drop_unused_names, join_batches, spread_over_rows
from etcdmeta.node.data.selection import Selection
from etcdmeta.reference.parquet.data_file import DataFile


def search_file(file: DataFile, selection: Selection, columns: Sequence[str]) -> pa.RecordBatch:
    """Returns at least these columns. Of a row group without a selected series, it decodes only the keys."""
    masks = {group: mask for group, mask in enumerate(_match_groups(file, selection)) if mask.true_count}
    if not masks:
        return NO_ROWS
    needs_fields = selection.fields is not None or "series" in columns
    table = file.read_columns(list(masks), sorted({*columns, "field"}) if needs_fields else columns)
    is_selected = pa.concat_arrays(masks.values())
    if selection.fields is not None:
        is_selected = pc.and_(is_selected, match_fields(selection, table["field"].combine_chunks()))
    if not is_selected.false_count:
        return join_batches(table.to_batches())
    # A column that loses names also loses the file's "not null", and only batches with equal schemas can be joined.
    table = pa.table(table.columns, names=table.column_names)
    batches = table.filter(is_selected).to_batches()
    return join_batches(list(map(drop_unused_names, batches)) if "series" in columns else batches)


def match_fields(selection: Selection, column: pa.DictionaryArray) -> pa.BooleanArray:
    is_wanted = selection.match_fields(column.dictionary)
    if is_wanted.true_count == 1:  # To compare numbers is several times faster than to look them up.
        return pc.equal(column.indices, pc.index(is_wanted, TRUE).cast(pa.int32()))
    return is_wanted.take(column.indices)


def _match_groups(file: DataFile, selection: Selection) -> list[pa.BooleanArray]:
    """For each row of each row group, whether its series is selected."""
    if selection.measurement is None and not selection.tags and selection.series is None:
        return [pa.repeat(TRUE, rows) for rows in file.count_group_rows()]
    columns = [file.read_columns([group], ["series"])["series"].combine_chunks() for group in file.row_groups]
    matches = selection.match_series(pa.concat_arrays([column.dictionary for column in columns]))
    return spread_over_rows(matches, columns)
