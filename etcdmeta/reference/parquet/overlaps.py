"""What the list of files alone says about overwritten rows: a key can occur twice only where blocks overlap in time.

Each loose file counts as a block.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from operator import attrgetter

from etcdmeta.reference.parquet.file_list import Block


class _CoveredTimes:
    """The times of some blocks, as sorted ranges that do not overlap. Each includes both of its ends."""

    def __init__(self) -> None:
        self._firsts: list[int] = []
        self._lasts: list[int] = []

    def overlaps(self, block: Block) -> bool:
        return bool(self._find(block))

    def add(self, block: Block) -> None:
        found = self._find(block)
        joined = slice(found.start, found.stop)
        self._firsts[joined] = [min([block.first_time, *self._firsts[joined]])]
        self._lasts[joined] = [max([block.last_time, *self._lasts[joined]])]

    def _find(self, block: Block) -> range:
        return range(bisect_left(self._lasts, block.first_time), bisect_right(self._firsts, block.last_time))


def find_overlapping(blocks: Sequence[Block]) -> list[Block]:
    """Returns those that share a time with another one."""
    by_time = sorted(blocks, key=attrgetter("first_time"))
    following_starts = [*(block.first_time for block in by_time[1:]), math.inf]
    overlapping, reached = [], -math.inf
    for block, following_start in zip(by_time, following_starts, strict=False):
        if block.first_time <= reached or following_start <= block.last_time:
            overlapping.append(block)
        reached = max(reached, block.last_time)
    return overlapping


def measure_overlap(blocks: Sequence[Block], first_number: int = 0) -> float:
    """Returns the greatest share of the blocks' size that can be overwritten. Of two blocks, the smaller one counts.

    It leaves out two blocks whose files all have a number below ``first_number``.
    """
    all_times, new_times = _CoveredTimes(), _CoveredTimes()
    suspects = []
    for block in sorted(blocks, key=attrgetter("memory_bytes"), reverse=True):
        is_new = max(block.file_numbers) >= first_number
        if (all_times if is_new else new_times).overlaps(block):
            suspects.append(block)
        all_times.add(block)
        if is_new:
            new_times.add(block)
    if not suspects:
        return 0
    # Rows that compress well may have overwritten rows that do not, so their size in memory counts, too.
    sizes = attrgetter("space_bytes"), attrgetter("memory_bytes")
    return float(max(sum(map(size, suspects)) / sum(map(size, blocks)) for size in sizes))
