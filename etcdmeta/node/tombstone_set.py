"""`TombstoneSet`: finds the rows that any of many tombstones covers.

A thousand deletions of one host each must not cost a thousand passes over each batch. So tombstones that differ only in
their series, in the values of tags, in their times and in their versions share a table, in which each row is looked
up once.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.errors import PointsRefused
from etcdmeta.model.times import format_time
from etcdmeta.node.batches import FALSE, Batch, drop_unused_names, time_range
from etcdmeta.node.selection import Selection
from etcdmeta.node.series_keys import find_tag
from etcdmeta.node.table_column import string
from etcdmeta.node.tombstones import Tombstone

_LEAST_VERSION = -(2**63)
_MAX_COMBINATIONS = 1000
"""Several long lists of values would give too many keys. Such a tombstone gets a table of its own."""
_NO_VERSION = pa.scalar(None, pa.int64())


class _Pattern(NamedTuple):
    """What the tombstones of a table have in common. A key has the values of ``tags``, and perhaps the series."""

    shared: Selection
    tags: tuple[str, ...]
    has_series: bool

    @classmethod
    def of(cls, selection: Selection) -> _Pattern:
        counts = [len(values) for values in (*selection.tags.values(), selection.series) if values is not None]
        if math.prod(counts) > max(_MAX_COMBINATIONS, sum(counts)):
            return cls(selection, (), has_series=False)
        shared = Selection(selection.measurement, fields=selection.fields)
        return cls(shared, tuple(sorted(selection.tags)), selection.series is not None)

    def list_keys(self, selection: Selection) -> list[str]:
        """Each value follows its length, because it may contain any separator."""
        parts = [[f"{len(value)},{value}," for value in selection.tags[name]] for name in self.tags]
        if self.has_series:
            parts.append(list(selection.series or ()))
        return ["".join(combination) for combination in itertools.product(*parts)]

    def make_keys(self, series: pa.StringArray) -> pa.StringArray:
        """For each series, the key under which `list_keys` has its tombstone."""
        parts = []
        for name in self.tags:
            values = pc.coalesce(find_tag(series, name), string(""))
            parts += [pc.utf8_length(values).cast(pa.string()), values]
        last = series if self.has_series else pa.repeat(string(""), len(series))
        return pc.binary_join_element_wise(*parts, last, string(","))


class _Table:
    """At most one tombstone for each key. ``start``, ``end`` and ``version`` enclose those of all of them."""

    def __init__(self, pattern: _Pattern, first: Tombstone) -> None:
        self.start, self.end, self.version = first.start, first.end, first.version
        self._pattern = pattern
        self.by_key: dict[str, Tombstone] = {}
        self._columns: pa.RecordBatch | None = None

    def put(self, key: str, tombstone: Tombstone) -> None:
        self.start = min(self.start, tombstone.start)
        self.end = max(self.end, tombstone.end)
        self.version = max(self.version, tombstone.version)
        self.by_key[key] = tombstone
        self._columns = None

    def find_versions(self, rows: Batch) -> pa.Array | None:
        """See `TombstoneSet.find_versions`. None if all would be null."""
        series, fields, shared = rows["series"], rows["field"], self._pattern.shared
        has_field = shared.match_fields(fields.dictionary)
        if not has_field.true_count:
            return None
        is_selected = shared.match_series(series.dictionary)
        if not is_selected.true_count:
            return None
        columns = self._get_columns()
        places = pc.index_in(self._pattern.make_keys(series.dictionary), value_set=columns["key"])
        if places.null_count == len(places):
            return None
        found = columns.drop_columns("key").take(places.take(series.indices))
        has_names = pc.and_(is_selected.take(series.indices), has_field.take(fields.indices))
        has_time = pc.and_(pc.greater_equal(rows["time"], found["start"]), pc.less(rows["time"], found["end"]))
        return pc.if_else(pc.and_(has_names, has_time), found["version"], _NO_VERSION)

    def _get_columns(self) -> pa.RecordBatch:
        if self._columns is None:
            tombstones = self.by_key.values()
            self._columns = pa.record_batch(
                {
                    "key": pa.array(list(self.by_key), pa.string()),
                    "start": pa.array([each.start for each in tombstones], pa.int64()),
                    "end": pa.array([each.end for each in tombstones], pa.int64()),
                    "version": pa.array([each.version for each in tombstones], pa.int64()),
                }
            )
        return self._columns


class TombstoneSet:
    """It only grows, and keeps the order of its tombstones. Only one thread at a time may use it."""

    def __init__(self, tombstones: Iterable[Tombstone] = ()) -> None:
        self._members: dict[Tombstone, None] = {}
        self._greatest_version = _LEAST_VERSION
        self._tables: dict[_Pattern, list[_Table]] = {}
        self._unplaced: list[Tombstone] = []
        """Those that no table has yet. A shard that nobody reads needs no tables."""
        self.update(tombstones)

    def __len__(self) -> int:
        return len(self._members)

    def __iter__(self) -> Iterator[Tombstone]:
        return iter(self._members)

    def find_new(self, tombstones: Iterable[Tombstone]) -> list[Tombstone]:
        return [tombstone for tombstone in dict.fromkeys(tombstones) if tombstone not in self._members]

    def update(self, tombstones: Iterable[Tombstone]) -> None:
        for tombstone in self.find_new(tombstones):
            self._members[tombstone] = None
            self._unplaced.append(tombstone)
            self._greatest_version = max(self._greatest_version, tombstone.version)

    def _place(self, tombstone: Tombstone) -> None:
        """A deletion that is repeated takes the place of the earlier one, and so needs no further table."""
        pattern = _Pattern.of(tombstone.selection)
        tables = self._tables.setdefault(pattern, [])
        for key in pattern.list_keys(tombstone.selection):
            number = _count_tables_with(tables, key)
            if number and tombstone.encloses(tables[number - 1].by_key[key]):
                number -= 1
            if number == len(tables):
                tables.append(_Table(pattern, tombstone))
            tables[number].put(key, tombstone)

    def find_versions(self, rows: Batch, at_least: int = _LEAST_VERSION) -> pa.Array:
        """For each row, up to which version its key is deleted, or null. Versions below ``at_least`` may be missed."""
        for tombstone in self._unplaced:
            self._place(tombstone)
        self._unplaced.clear()
        versions = pa.nulls(len(rows), pa.int64())
        first_time, last_time = time_range(rows)
        for table in itertools.chain(*self._tables.values()):
            may_cover = table.version >= at_least and table.start <= last_time and first_time < table.end
            if may_cover and (found := table.find_versions(rows)) is not None:
                versions = pc.max_element_wise(versions, found)
        return versions

    def find_covered(self, rows: Batch) -> pa.BooleanArray:
        """Rows that are newer than all deletions, as those of nearly every write are, cost one comparison."""
        if self._members and rows:
            oldest = pc.min(rows["version"]).as_py()
            if oldest <= self._greatest_version:
                return pc.less_equal(rows["version"], self.find_versions(rows, oldest)).fill_null(FALSE)
        return pa.repeat(FALSE, len(rows))

    def remove_covered(self, rows: Batch) -> Batch:
        covered = self.find_covered(rows)
        return drop_unused_names(rows.filter(pc.invert(covered))) if covered.true_count else rows

    def find_refusal(self, rows: Batch) -> PointsRefused | None:
        """For a write. The error's ``value`` is the deletion's version. It may reach a log, so it names no series."""
        covered = self.find_covered(rows)
        if not covered.true_count:
            return None
        version = pc.max(self.find_versions(rows).filter(covered)).as_py()
        return PointsRefused(
            f"the deletion with the version {version} ({format_time(version)}) covers these points",
            value=version,
            rule="a point is stored only if its version is greater than that of each deletion that selects it",
            remedy="if they shall return, write them with a greater version, or to another database",
        )


def _count_tables_with(tables: Sequence[_Table], key: str) -> int:
    """Those that have the key come first."""
    return bisect_left(tables, True, key=lambda table: key not in table.by_key)
