"""`TimeSample`: how the rows of some files are spread over time. The list cannot tell, because writes have pauses."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence

import pyarrow as pa

from etcdmeta.reference.parquet.file_list import ListedFile
from etcdmeta.reference.parquet.shard_folder import ShardFolder

_TIMES_PER_FILE = 64


class TimeSample:
    """Each of its times stands for the same memory of rows. ``file_bytes`` is the size of a full file."""

    def __init__(self, folder: ShardFolder, files: Sequence[ListedFile], file_bytes: int) -> None:
        self._bytes_per_time = file_bytes / _TIMES_PER_FILE
        counts = (math.ceil(file.memory_bytes / self._bytes_per_time) for file in files)
        self._times = sorted(time for each in zip(files, counts, strict=True) for time in _draw(folder, *each))

    def estimate_bytes(self, start: int, end: int) -> float:
        return len(self._find_times(start, end)) * self._bytes_per_time

    def divide(self, start: int, end: int, count: int) -> list[int]:
        """Returns the borders of up to ``count`` ranges with about equal memory. Rows with one time stay together."""
        times = self._find_times(start, end)
        inner = {times[len(times) * part // count] for part in range(1, count) if times}
        return sorted({start, end} | inner.difference(times[:1]))

    def _find_times(self, start: int, end: int) -> list[int]:
        return self._times[bisect_left(self._times, start) : bisect_left(self._times, end)]


def _draw(folder: ShardFolder, file: ListedFile, count: int) -> list[int]:
    """Takes times from the first, the middle and the last row group, at equal distances in their order."""
    with folder.open_file(file) as opened:
        last = len(opened.row_groups) - 1
        times = opened.read_columns(sorted({0, last // 2, last}), ["time"])["time"].combine_chunks().sort()
    places = [len(times) * (2 * number + 1) // (2 * count) for number in range(count)]
    return list(times.take(pa.array(places, pa.int64())).to_pylist())
