"""`RoutedRows`: many rows that the router treats as one point."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import cached_property
from operator import methodcaller

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.model.snapshot import PolicyView
from etcdmeta.model.timeline import Timeline
from etcdmeta.node.data.batches import ROW_SCHEMA, Batch, int64, join_batches, replace_column, time_range

ROUTED_SCHEMA = ROW_SCHEMA.append(pa.field("position", pa.int64())).append(pa.field("automatic", pa.bool_()))
"""``position``: of the row's point in its write. ``automatic``: whether the node has chosen its version."""


class RoutedRows:
    """At least one row with `ROUTED_SCHEMA`. ``hashes``: of each entry in the dictionary of its series.

    After `split_by_shard`, ``time`` and ``series_hash`` lead the router to the shard of all the rows.
    """

    def __init__(self, rows: pa.RecordBatch, hashes: pa.Array, series_hash: int = 0, shard_count: int = 1) -> None:
        self.rows = rows
        self.hashes = hashes
        self.time, self.last_time = time_range(rows)
        self.series_hash = series_hash
        self._shard_count = shard_count
        """The hash of each row leaves the remainder ``series_hash`` when it is divided by this number."""

    @cached_property
    def has_automatic(self) -> bool:
        return bool(self.rows["automatic"].true_count)

    def with_rows(self, rows: pa.RecordBatch) -> RoutedRows:
        """For a part of the rows."""
        return RoutedRows(rows, self.hashes, self.series_hash, self._shard_count)

    def split_by_group(self, timeline: Timeline, limit: int | None = None) -> Iterator[RoutedRows]:
        """One part for each range of `Timeline.find_end`. After ``limit`` parts, one more has all later rows."""
        if self.last_time < timeline.find_end(self.time):
            yield self
            return
        rest = self.rows.take(pc.sort_indices(self.rows["time"]))
        parts = 0
        while rest and parts != limit:
            end = timeline.find_end(rest["time"][0].as_py())
            count = bisect_left(rest["time"], end, key=methodcaller("as_py"))
            yield self.with_rows(rest[:count])
            rest = rest[count:]
            parts += 1
        if rest:
            yield self.with_rows(rest)

    def split_by_shard(self, policy: PolicyView) -> Iterator[RoutedRows]:
        """The rows must be those of one group. They stay together while that is missing."""
        group = policy.group_at(self.time)
        if group is None or group.shard_count == self._shard_count:
            yield self
            return
        count = group.shard_count
        remainders = self.find_remainders(count)
        for remainder in remainders.unique():
            yield RoutedRows(self.rows.filter(pc.equal(remainders, remainder)), self.hashes, remainder.as_py(), count)

    def find_remainders(self, shard_count: int) -> pa.Array:
        """For each row, the index of its shard in a group with so many."""
        divisor = pa.scalar(shard_count, pa.uint64())
        multiples = pc.multiply(pc.divide(self.hashes, divisor), divisor)  # Older versions of pyarrow lack `modulo`.
        return pc.subtract(self.hashes, multiples).take(self.rows["series"].indices)


def split_parts(timeline: Timeline, parts: Sequence[RoutedRows]) -> list[RoutedRows]:
    """For the router. It does no work on the rows of a part that already fits one shard."""
    of_groups = [of_group for part in parts for of_group in part.split_by_group(timeline)]
    return [of_shard for of_group in of_groups for of_shard in of_group.split_by_shard(timeline.policy)]


def join_parts(parts: Sequence[RoutedRows], shift: int = 0) -> Batch:
    """For ``shift``, see `shift_versions`."""
    return join_batches([shift_versions(part.rows, shift).select(ROW_SCHEMA.names) for part in parts])


def shift_versions(rows: pa.RecordBatch, shift: int) -> pa.RecordBatch:
    """Adds to the automatic versions of rows with `ROUTED_SCHEMA`."""
    if not shift:
        return rows
    shifts = pc.if_else(rows["automatic"], int64(shift), int64(0))
    return replace_column(rows, "version", pc.add(rows["version"], shifts))
