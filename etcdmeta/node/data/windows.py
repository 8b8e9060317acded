"""Windows: fixed parts of a shard's time, each with one digest. An owner that catches up skips those that are equal.

Nodes with different storages compare these digests, so their form never changes. etcdmeta/docs/wire.md describes it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import pyarrow.compute as pc

from etcdmeta.model.timeindex import TimeRange as TimeRange  # noqa: PLC0414 - the storages take it from here
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.data.batches import (
    NO_ROWS,
    Batch,
    count_until,
    drop_unused_names,
    int64,
    join_batches,
    key_at,
    last_key,
    time_range,
)
from etcdmeta.node.data.column_digests import hash_columns
from etcdmeta.node.data.digests import find_runs
from etcdmeta.node.data.pages import measure_texts
from etcdmeta.node.data.rows import key_before

WINDOWS_PER_GROUP = 2048
DIGEST_BYTES = 16
EMPTY_DIGEST = hashlib.sha256().digest()[:DIGEST_BYTES]
"""That of a window without rows."""
_PIECE_BYTES = 4_000_000
ALL_TIMES = TimeRange(MIN_TIME, MAX_TIME)


def unite_times(ranges: Iterable[TimeRange]) -> tuple[TimeRange, ...]:
    """Returns the same times in order, in ranges that neither overlap nor touch."""
    united: list[TimeRange] = []
    for times in sorted(ranges):
        if united and times.start <= united[-1].end:
            united[-1] = TimeRange(united[-1].start, max(united[-1].end, times.end))
        else:
            united.append(times)
    return tuple(united)


class Windows(NamedTuple):
    """``total`` windows of ``width`` nanoseconds. The first also has all earlier times, and the last all later ones."""

    start: int
    width: int
    total: int

    @classmethod
    def of_group(cls, start: int, end: int) -> Windows:
        """A truncation changes neither of these times, so all owners have the same windows."""
        duration = min(end - start, MAX_TIME)
        total = max(1, min(WINDOWS_PER_GROUP, duration))
        return cls(start, max(1, duration // total), total)

    def index_at(self, time: int) -> int:
        return min(max(0, (time - self.start) // self.width), self.total - 1)

    def start_of(self, index: int) -> int:
        """With the index ``total``, this is the end of the last window."""
        if index == 0:
            return MIN_TIME
        return MAX_TIME if index == self.total else self.start + index * self.width

    def find_indexes(self, rows: Batch) -> list[int]:
        """Returns the windows that have one of the rows."""
        if not rows:
            return []
        first, last = map(self.index_at, time_range(rows))
        if last - first <= 1:
            return sorted({first, last})
        times = pc.max_element_wise(rows["time"], int64(self.start))
        times = pc.min_element_wise(times, int64(self.start_of(self.total - 1)))
        indexes = pc.divide(pc.subtract(times, int64(self.start)), int64(self.width))
        return sorted(indexes.unique().to_pylist())

    def find_overlapping(self, times: TimeRange) -> range:
        return range(self.index_at(times.start), self.index_at(times.end - 1) + 1)

    def join_neighbours(self, indexes: Sequence[int]) -> list[TimeRange]:
        """Returns the times of these windows, which are in order."""
        return [TimeRange(self.start_of(run[0]), self.start_of(run[-1] + 1)) for run in find_runs(indexes)]


class WindowDigests(NamedTuple):
    """What one owner knows of its copy: a digest for each window, or None."""

    windows: Windows
    digests: Sequence[bytes | None]

    def find_windows_to_compare(self, source: WindowDigests) -> list[int]:
        """Returns those in which the source may have rows that this copy lacks. It must have the same windows."""
        pairs = enumerate(zip(self.digests, source.digests, strict=True))
        return [index for index, (ours, theirs) in pairs if theirs is None or theirs not in (ours, EMPTY_DIGEST)]


class WindowHasher:
    """Computes the digest of a window from its rows, in the order of their keys.

    It cuts the rows into pieces by their own sizes, so the result does not depend on the pages in which they come.
    """

    def __init__(self) -> None:
        self._sha256 = hashlib.sha256()
        self._begun = NO_ROWS
        """The rows of the piece that is not complete yet."""
        self._begun_bytes = 0

    def add(self, rows: Batch) -> None:
        while rows:
            sizes = pc.cumulative_sum(measure_texts(rows), start=int64(self._begun_bytes))
            below_limit = pc.less(sizes, int64(_PIECE_BYTES)).true_count
            self._begun = join_batches([self._begun, drop_unused_names(rows[: below_limit + 1])])
            if below_limit == len(rows):
                self._begun_bytes = sizes[-1].as_py()
            else:
                self._end_piece()
            rows = rows[below_limit + 1 :]

    def finish(self) -> bytes:
        if self._begun:
            self._end_piece()
        return self._sha256.digest()[:DIGEST_BYTES]

    def _end_piece(self) -> None:
        self._sha256.update(bytes.fromhex(hash_columns(self._begun)))
        self._begun, self._begun_bytes = NO_ROWS, 0


class WindowSplitter:
    """Computes the digests of consecutive windows from the pages of one scan.

    ``index`` is the window that is not finished yet. The next page has the rows behind the key ``after``.
    """

    def __init__(self, windows: Windows, index: int) -> None:
        self.index = index
        self.after = key_before(windows.start_of(index))
        self._windows = windows
        self._hasher = WindowHasher()

    def add(self, page: Batch) -> dict[int, bytes]:
        """Returns the digests of the windows that end within the page, by their indexes."""
        after = last_key(page)
        digests: dict[int, bytes] = {}
        for index in range(self.index, self._windows.index_at(after.time)):
            next_start = key_before(self._windows.start_of(index + 1))
            if key_at(page, 0) < next_start:
                count = count_until(page, next_start)
                self._hasher.add(page[:count])
                page = page[count:]
            digests |= self.finish(index + 1)
        self._hasher.add(page)
        self.after = after
        return digests

    def finish(self, stop: int) -> dict[int, bytes]:
        """Like `add`, if there are no more rows before the window ``stop``."""
        digests = {}
        while self.index < stop:
            digests[self.index] = self._hasher.finish()
            self._hasher = WindowHasher()
            self.index += 1
            self.after = key_before(self._windows.start_of(self.index))
        return digests
