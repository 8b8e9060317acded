"""`TimeIndex`: finds the shard group that contains a time."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator
from typing import Final, NamedTuple

Entry = tuple[int, int, int]
"""start, end (exclusive), id."""


class TimeRange(NamedTuple):
    """The times with ``start <= time < end``."""

    start: int
    end: int


class Span(NamedTuple):
    """An entry with named fields."""

    start: int
    end: int
    id: int


_MAX_SINGLE_CHANGES: Final = 1000
"""More changes than this are not made one by one, because each of them moves all following entries."""


class TimeIndex:
    """An immutable, sorted collection of time spans. Any thread may read it.

    It has three arrays: starts, ends and ids. Copying them for a change takes a millisecond with 100,000 entries, and
    the garbage collector does not have to scan them.
    """

    __slots__ = ("_columns",)

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        ordered = sorted(entries)
        self._columns = (
            array("q", [start for start, _, _ in ordered]),
            array("q", [end for _, end, _ in ordered]),
            array("Q", [group_id for _, _, group_id in ordered]),
        )

    def __len__(self) -> int:
        return len(self._columns[0])

    def __iter__(self) -> Iterator[Entry]:
        return zip(*self._columns, strict=True)

    def find(self, time: int) -> int | None:
        """The id of the entry with start ≤ time < end, or None. The entries must not overlap."""
        starts, ends, ids = self._columns
        i = bisect_right(starts, time) - 1
        return ids[i] if i >= 0 and time < ends[i] else None

    def range(self, low: int, high: int) -> Iterator[Entry]:
        """The entries that overlap [low, high] as InfluxDB defines it (start ≤ high and end > low), in order.

        The entries must not overlap each other.
        """
        starts = self._columns[0]
        part = slice(max(0, bisect_right(starts, low) - 1), bisect_right(starts, high))
        return (entry for entry in zip(*(column[part] for column in self._columns), strict=True) if entry[1] > low)

    def until(self, time: int) -> Iterator[Span]:
        """The entries that start at or before ``time``, the latest first."""
        starts, ends, ids = self._columns
        for i in range(bisect_right(starts, time) - 1, -1, -1):
            yield Span(starts[i], ends[i], ids[i])

    def find_next_start(self, time: int, limit: int) -> int:
        """The first start after ``time``, or ``limit`` if that is earlier."""
        starts, _, _ = self._columns
        i = bisect_right(starts, time)
        return min(starts[i], limit) if i < len(starts) else limit

    def update(self, removed: Collection[Entry], added: Collection[Entry]) -> TimeIndex:
        """A copy without the entries ``removed``, which must exist, and with the entries ``added``."""
        if len(removed) + len(added) > _MAX_SINGLE_CHANGES:
            return TimeIndex([*(set(self) - set(removed)), *added])
        new = TimeIndex()
        new._columns = starts, ends, ids = self._columns[0][:], self._columns[1][:], self._columns[2][:]
        for entry in removed:
            i = new._find_position(entry)
            del starts[i], ends[i], ids[i]
        for entry in added:
            i = new._find_position(entry)
            for column, value in zip(new._columns, entry, strict=True):
                column.insert(i, value)
        return new

    def _find_position(self, entry: Entry) -> int:
        """The index of the entry, or the one at which it must be inserted."""
        starts, ends, ids = self._columns
        i = bisect_left(starts, entry[0])
        while i < len(starts) and (starts[i], ends[i], ids[i]) < entry:
            i += 1
        return i
