"""`Searcher`: finds the selected rows in some row groups of a file, by the names in these."""

from __future__ import annotations

from collections.abc import Sequence

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import FALSE, NO_ROWS, TRUE, Batch, drop_unused_names, join_batches, spread_over_rows
from etcdmeta.node.data.selection import Selection
from etcdmeta.reference.parquet.data_file import DataFile

_FEW_KEYS = 100
"""Up to this number, to look keys up takes less time than to prepare the patterns that match them."""
_MAX_LOOKED_UP_ROWS = 30_000
_MAX_REMEMBERED_KEYS = 10_000


class Searcher:
    """Serves one selection. It remembers which keys that matches, because block after block has much the same ones."""

    def __init__(self, selection: Selection) -> None:
        self._selection = selection
        self._is_about_series = selection.measurement is not None or selection.tags or selection.series is not None
        self._single_values = [values[0] for values in selection.tags.values() if len(values) == 1]
        self._matches: dict[str, bool] = {}

    def search(self, file: DataFile, groups: Sequence[int] | None, columns: Sequence[str]) -> pa.RecordBatch:
        """Returns at least these columns. ``groups`` are those that an index has named, if there is one."""
        needs_fields = self._selection.fields is not None or "series" in columns
        names = {*columns, "field"} if needs_fields else set(columns)
        if not self._is_about_series:
            table = file.read_columns(groups or file.row_groups, sorted(names))
            is_selected = pa.repeat(TRUE, len(table))
        elif groups is None:
            table, is_selected = self._read_selected_groups(file, sorted(names))
        else:
            table = file.read_columns(groups, sorted({*names, "series"}))
            is_selected = self._match_rows(table["series"])
            table = table.select(sorted(names))
        if table and self._selection.fields is not None:
            is_selected = pc.and_(is_selected, self._match_fields(table["field"].combine_chunks()))
        if is_selected.false_count:
            table = table.filter(is_selected)
        # A column that loses names also loses the file's "not null", and only batches with equal schemas can be joined.
        batches = pa.table(table.columns, names=table.column_names).to_batches()
        if "series" in columns:
            batches = [drop_unused_names(rows) if _has_many_keys(rows) else rows for rows in batches]
        return join_batches(batches)

    def search_rows(self, rows: Batch, matches: pa.BooleanArray, columns: Sequence[str]) -> pa.RecordBatch:
        """Like `search`, for decoded rows. ``matches`` is the result of `match_keys` for their dictionary."""
        is_selected = matches.take(rows["series"].indices)
        if self._selection.fields is not None:
            is_selected = pc.and_(is_selected, self._match_fields(rows["field"]))
        if "series" not in columns:
            return rows.select(columns).filter(is_selected)
        rows = rows.filter(is_selected)
        return drop_unused_names(rows) if _has_many_keys(rows) else rows

    def _read_selected_groups(self, file: DataFile, columns: Sequence[str]) -> tuple[pa.Table, pa.BooleanArray]:
        """Returns the row groups with a selected series, and for each of their rows whether it has one.

        Of the other row groups, it decodes only the keys.
        """
        series = file.read_columns(file.row_groups, ["series"])["series"]
        is_selected = self._match_rows(series)
        if not is_selected.true_count:
            return pa.table(NO_ROWS), is_selected[:0]
        kept: dict[int, slice] = {}
        start = 0
        for group in file.row_groups:
            rows = slice(start, start + file.count_rows(group))
            if is_selected[rows].true_count:
                kept[group] = rows
            start = rows.stop
        table = file.read_columns(list(kept), [name for name in columns if name != "series"])
        if "series" in columns:  # With many series, the keys take longer to decode than all the rest.
            parts = [part for rows in kept.values() for part in series[rows].chunks]
            table = table.append_column("series", pa.chunked_array(parts))
        return table, pa.concat_arrays([is_selected[rows] for rows in kept.values()])

    def _match_rows(self, series: pa.ChunkedArray) -> pa.BooleanArray:
        matches = self.match_keys(pa.concat_arrays([part.dictionary for part in series.chunks]))
        if not matches.true_count:
            return pa.repeat(FALSE, len(series))
        if not matches.false_count:
            return pa.repeat(TRUE, len(series))
        return pa.concat_arrays(spread_over_rows(matches, series.chunks))

    def match_keys(self, keys: pa.StringArray) -> pa.BooleanArray:
        """Returns the result of `Selection.match_series`."""
        if len(keys) > _FEW_KEYS or len(self._matches) > _MAX_REMEMBERED_KEYS:
            return self._selection.match_series(keys)
        texts = keys.to_pylist()
        if new := [text for text in texts if text not in self._matches and self._may_match(text)]:
            self._matches.update(zip(new, self._selection.match_series(new).to_pylist(), strict=True))
        return pa.array([self._matches.get(text, False) for text in texts], pa.bool_())

    def _may_match(self, key: str) -> bool:
        """Most keys beside a selected one lack the text of a tag's value, unless they have that with escapes."""
        return "\\" in key or all(value in key for value in self._single_values)

    def _match_fields(self, column: pa.DictionaryArray) -> pa.BooleanArray:
        is_wanted = self._selection.match_fields(column.dictionary)
        # To compare numbers is several times faster than to look them up, but takes longer to prepare.
        if is_wanted.true_count == 1 and len(column) > _MAX_LOOKED_UP_ROWS:
            return pc.equal(column.indices, pc.index(is_wanted, TRUE).cast(pa.int32()))
        return is_wanted.take(column.indices)


def _has_many_keys(rows: pa.RecordBatch) -> bool:
    return len(rows["series"].dictionary) > _FEW_KEYS
