"""`Piece`: checks some of the points of a write, and cuts their rows into batches. All of it blocks."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from functools import cached_property

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.model.routing import may_be_series_key, to_series_hash
from etcdmeta.model.timeline import Timeline
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.asking.routed_rows import ROUTED_SCHEMA, RoutedRows, split_parts
from etcdmeta.node.data.batches import TRUE, drop_unused_names, int64, time_range
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.points import PointSource, refuse_series, refuse_time
from etcdmeta.node.data.series_memo import SeriesMemo
from etcdmeta.replication.groups import GROUPS_PER_COMMIT

_LISTS_OF_FIELDS = pa.list_(pa.field("entries", pa.struct({"key": pa.string(), "value": pa.string()})))
"""Arrow's functions for lists do not take maps."""

_hashes = SeriesMemo(lambda series: to_series_hash(series) if may_be_series_key(series) else None)


class Piece:
    """Points with `POINT_SCHEMA`, from the position ``start`` in their write on. Raises `PointsRefused`."""

    def __init__(self, points: pa.RecordBatch, start: int) -> None:
        self.start = start
        self.end = start + len(points)
        self.new_versions: pa.Array
        """For each point, the version that it gets if it has none. Set this before the first batch."""
        self._points = points
        self._hashes = _hashes.map(points["series"].dictionary, pa.uint64())
        self._check_series()
        self._check_times()

    def _check_series(self) -> None:
        if not self._hashes.null_count:
            return
        series = self._points["series"]
        index = pc.index(self._hashes.is_null().take(series.indices), TRUE).as_py()
        if index >= 0:
            raise refuse_series(self.start + index + 1, series[index].as_py())

    def _check_times(self) -> None:
        for time in time_range(self._points):
            if not MIN_TIME <= time < MAX_TIME:
                raise refuse_time(self.start + pc.index(self._points["time"], int64(time)).as_py() + 1, time)

    @cached_property
    def unsent(self) -> deque[pa.RecordBatch]:
        """The rows that no batch has taken, with `ROUTED_SCHEMA`."""
        points = self._points
        names, values, point_of_row = _flatten_fields(points)
        given = points["version"]
        versions = self.new_versions if given.null_count == len(given) else pc.coalesce(given, self.new_versions)
        columns = {
            "time": points["time"].take(point_of_row),
            "series": points["series"].take(point_of_row),
            "field": names.dictionary_encode(),
            "version": versions.take(point_of_row),
            "value": values,
            "checked": pa.repeat(TRUE, len(values)),
            "position": pc.add(point_of_row, int64(self.start)),
            "automatic": given.take(point_of_row).is_null(),
        }
        rows = pa.record_batch(columns, ROUTED_SCHEMA)
        return deque([rows] if rows else [])

    def make_rows_to_check(self, start: int = 0, end: int | None = None) -> pa.RecordBatch:
        """Returns what ``check_write`` gets for a slice of the piece's points."""
        points = self._points[start:end]
        names, values, point_of_row = _flatten_fields(points)
        columns = {
            "time": points["time"].take(point_of_row),
            "series": points["series"].take(point_of_row),
            "field": names.dictionary_encode(),
            "value": values,
        }
        # A check may look only at the dictionary, so that must not have the series of other writes.
        return drop_unused_names(pa.record_batch(columns))

    def number_versions(self, first: int) -> None:
        self.new_versions = pa.arange(first, first + len(self._points))

    def route(self, rows: pa.RecordBatch) -> RoutedRows:
        """For some of the piece's rows."""
        return RoutedRows(rows, self._hashes)

    def take_batch(self, timeline: Timeline | None, budget: PageBudget) -> list[RoutedRows]:
        """Takes as many rows and shard groups as their owners can store within one timeout, split by their shards.

        The router would split them, too, but on the event loop. ``timeline``: None if the cache lacks the policy.
        """
        if not self.unsent:
            return []
        rows = self.unsent.popleft()
        count = budget.count_first_page(rows)
        if count < len(rows):
            self.unsent.appendleft(rows[count:])
        batch = self.route(rows[:count])
        if timeline is None:
            return [batch]
        parts = list(batch.split_by_group(timeline, GROUPS_PER_COMMIT))
        if len(parts) > GROUPS_PER_COMMIT:
            self.unsent.appendleft(parts.pop().rows)
        return split_parts(timeline, parts)


def _flatten_fields(points: pa.RecordBatch) -> tuple[pa.Array, pa.Array, pa.Array]:
    """Returns for each field of each point its name, its value, and the index of the point."""
    lists = points["fields"].view(_LISTS_OF_FIELDS)
    names, values = lists.flatten().flatten()
    return names, values, lists.value_parent_indices()


def read_pieces(source: PointSource) -> Iterator[Piece]:
    """Unless the source is a stream, all its points are checked before the first piece comes."""
    if source.total is not None:
        for piece in convert_pieces(source):
            if piece.end - piece.start == source.total:
                yield piece
                return
    yield from convert_pieces(source)


def convert_pieces(source: PointSource) -> Iterator[Piece]:
    """Checks each piece only when it comes."""
    start = 0
    for points in filter(None, source.read()):
        yield Piece(points, start)
        start += len(points)
