"""Decides which files become a block. It knows only the list, and counts each large loose file as a small block.

There are two rules. Small blocks that follow each other are joined when they fill a block, or else a fifth of one. A
large block is merged with those that share its time when they have a third of its size, so a few late points never
rewrite it.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain, pairwise, starmap
from operator import attrgetter
from typing import NamedTuple

from etcdmeta.node.data.windows import TimeRange
from etcdmeta.reference.parquet.file_list import Block, ListedFile
from etcdmeta.reference.parquet.time_shares import divide_time

_FILES_PER_BLOCK = 24
"""With more, a read of one series would visit fewer blocks, but writes would wait longer for a scan."""
_BLOCKS_PER_TIER = 5
_LARGE_SHARE = 2 / 3
_LEAST_GROWTH = 1 / 3
"""A merge adds at least this share to its largest input. That bounds how often a row is rewritten."""
_MAX_INPUTS = 40
"""A merge has some rows of each in memory."""
_MAX_OUTPUTS = 3


class Merge(NamedTuple):
    """The ``inputs`` become a block for each of the ``times``, which together cover all of theirs."""

    inputs: Sequence[Block]
    times: Sequence[TimeRange]

    @property
    def files(self) -> list[ListedFile]:
        return [file for block in self.inputs for file in block.files]


def propose_merges(blocks: Sequence[Block], file_bytes: int, *, is_quiet: bool = False) -> Iterator[Merge]:
    """Yields the merges that are due. ``file_bytes`` is the size of a full file.

    A shard that ``is_quiet`` may never get the rows that would fill its last block, so it does not wait for them.
    """
    block_bytes = _FILES_PER_BLOCK * file_bytes
    blocks = sorted(blocks, key=_find_middle)
    large = [block for block in blocks if _is_large(block, block_bytes)]
    for inputs in chain(
        _find_overlaps(large, blocks, block_bytes),
        _find_neighbours(blocks, block_bytes, is_quiet=is_quiet),
        _find_neighbours(blocks, block_bytes // _BLOCKS_PER_TIER, is_quiet=is_quiet),
    ):
        largest = max(block.memory_bytes for block in inputs)
        if _measure(inputs) >= (1 + _LEAST_GROWTH) * largest:
            yield Merge(inputs, _divide_time(inputs, block_bytes))


def _find_overlaps(large: Sequence[Block], blocks: Sequence[Block], block_bytes: int) -> Iterator[list[Block]]:
    """Yields each large block with the first ones that are within its time. ``blocks`` are sorted by their middles."""
    middles = list(map(_find_middle, blocks))
    for outer in large:
        enough_bytes = max((_MAX_OUTPUTS - 1) * block_bytes, 2 * outer.memory_bytes)
        inputs = [outer]
        for inner in blocks[bisect_left(middles, outer.first_time) : bisect_right(middles, outer.last_time)]:
            if len(inputs) == _MAX_INPUTS or _measure(inputs) >= enough_bytes:
                break
            # A much longer one would stretch the result. A much shorter one that is large would gain nothing.
            is_longer = _find_duration(inner) > 2 * _find_duration(outer)
            is_shorter = 2 * _find_duration(inner) < _find_duration(outer)
            if inner is not outer and not is_longer and not (is_shorter and _is_large(inner, block_bytes)):
                inputs.append(inner)
        yield inputs


def _find_neighbours(blocks: Sequence[Block], block_bytes: int, *, is_quiet: bool) -> Iterator[list[Block]]:
    """Yields small blocks that fill one of this size, and begin and end between the same large ones."""
    small = [block for block in blocks if not _is_large(block, block_bytes)]
    middles = [_find_middle(block) for block in blocks if _is_large(block, block_bytes)]
    by_place = defaultdict[tuple[int, int], list[Block]](list)
    for block in sorted(small, key=attrgetter("last_time")):
        # One with late points reaches across large blocks, and must not stretch a block of those that do not.
        by_place[bisect_left(middles, block.first_time), bisect_left(middles, block.last_time)].append(block)
    for neighbours in by_place.values():
        inputs: list[Block] = []
        for block in neighbours:
            if len(inputs) == _MAX_INPUTS or _measure(inputs) + block.memory_bytes > block_bytes:
                yield inputs
                inputs = []
            inputs.append(block)
        if is_quiet:
            yield inputs


def _divide_time(inputs: Sequence[Block], block_bytes: int) -> list[TimeRange]:
    """Returns ranges with about the same number of rows, and few enough for a block."""
    files = [file for block in inputs for file in block.files]
    count = min(math.ceil(_measure(inputs) / block_bytes), _MAX_OUTPUTS)
    start, end = min(file.first_time for file in files), max(file.last_time for file in files) + 1
    return list(starmap(TimeRange, pairwise(divide_time(files, start, end, count))))


def _is_large(block: Block, full_bytes: int) -> bool:
    return block.memory_bytes >= _LARGE_SHARE * full_bytes


def _measure(blocks: Sequence[Block]) -> int:
    return sum(block.memory_bytes for block in blocks)


def _find_middle(block: Block) -> int:
    return (block.first_time + block.last_time) // 2


def _find_duration(block: Block) -> int:
    return block.last_time - block.first_time + 1
