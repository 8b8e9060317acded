"""`TombstoneSet`: finds the rows that any of many tombstones covers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import reduce

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.errors import PointsRefused
from etcdmeta.model.times import format_time
from etcdmeta.node.data.batches import FALSE, Batch, cut_by_size, drop_unused_names, int64
from etcdmeta.node.data.tombstone_index import SearchedRows, TombstoneIndex, make_indexes
from etcdmeta.node.data.tombstones import Tombstone

_SPLIT_BYTES = 4_000_000
"""Of the series keys that are searched at a time. Split into short tags, they take ten times their memory."""
_LEAST_VERSION = -(2**63)


class TombstoneSet:
    """It only grows, and keeps the order of its tombstones. Only one thread at a time may use it."""

    def __init__(self, tombstones: Iterable[Tombstone] = ()) -> None:
        self._members: dict[Tombstone, None] = {}
        self._greatest_version = _LEAST_VERSION
        self._indexes: list[TombstoneIndex] = []
        self._unindexed: list[Tombstone] = []
        """A shard that nobody reads needs no index."""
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
            self._unindexed.append(tombstone)
            self._greatest_version = max(self._greatest_version, tombstone.version)

    def find_versions(self, rows: Batch, at_least: int = _LEAST_VERSION) -> pa.Array:
        """For each row, up to which version its key is deleted, or null. Versions below ``at_least`` may be missed."""
        times = rows["time"]
        if pc.less(times[1:], times[:-1]).true_count:  # Those of a write have any order.
            order = pc.sort_indices(times)
            return self.find_versions(rows.take(order), at_least).take(pc.sort_indices(order))
        keys, numbers = rows["series"].dictionary, rows["series"].indices
        if keys.nbytes <= _SPLIT_BYTES:
            return self._search(rows, at_least)
        versions = pa.nulls(len(rows), pa.int64())
        for part in cut_by_size(pc.binary_length(keys), _SPLIT_BYTES):
            is_in_part = pc.and_(pc.greater_equal(numbers, int64(part.start)), pc.less(numbers, int64(part.stop)))
            found = self._search(drop_unused_names(rows.filter(is_in_part)), at_least)
            versions = pc.replace_with_mask(versions, is_in_part, found)
        return versions

    def _search(self, rows: Batch, at_least: int) -> pa.Array:
        """Like `find_versions`, for rows in the order of their times."""
        versions = pa.nulls(len(rows), pa.int64())
        if rows:
            searched = SearchedRows(rows)
            for index in self._get_indexes():
                versions = reduce(pc.max_element_wise, index.find_versions(searched, at_least), versions)
        return versions

    def _get_indexes(self) -> list[TombstoneIndex]:
        """Returns the indexes, after it has added the new tombstones to them.

        New tombstones fill up the last index, so a deletion costs the same however many have preceded it.
        """
        if self._unindexed:
            last = self._indexes[-1].tombstones if self._indexes else ()
            self._indexes[-1:] = make_indexes([*last, *self._unindexed])
            self._unindexed = []
        return self._indexes

    def find_covered(self, rows: Batch) -> pa.BooleanArray:
        """Rows that are newer than all deletions, as those of nearly every write are, cost one comparison."""
        if self._members and rows:
            oldest = pc.min(rows["version"]).as_py()
            if oldest <= self._greatest_version:
                versions = self.find_versions(rows, oldest)
                if versions.null_count < len(rows):
                    return pc.less_equal(rows["version"], versions).fill_null(FALSE)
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
