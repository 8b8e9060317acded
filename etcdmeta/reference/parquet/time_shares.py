"""Estimates how many rows a range of time has, as if those of each file were spread evenly over its times."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from etcdmeta.reference.parquet.file_list import ListedFile


def estimate_bytes_from(files: Iterable[ListedFile], time: int) -> float:
    """Returns the memory of the rows from this time on."""
    later = (file for file in files if file.last_time >= time)
    return sum(file.memory_bytes * min(1, (file.last_time - time + 1) / (file.duration + 1)) for file in later)


def divide_time(files: Sequence[ListedFile], start: int, end: int, count: int) -> list[int]:
    """Returns the borders of up to ``count`` ranges with about equal memory. ``end`` must follow all rows."""
    total_bytes = estimate_bytes_from(files, start)
    borders = {_find_time_before(files, total_bytes * part / count, start, end) for part in range(1, count)}
    return sorted({start, *borders, end})


def _find_time_before(files: Sequence[ListedFile], later_bytes: float, start: int, end: int) -> int:
    """Returns the first time from which on the files have at most so many bytes.

    The module `bisect` cannot search a range of more than 2 ** 63 times.
    """
    while start < end:
        middle = (start + end) // 2
        if estimate_bytes_from(files, middle) > later_bytes:
            start = middle + 1
        else:
            end = middle
    return start
