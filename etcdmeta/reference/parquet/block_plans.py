"""Decides which files become a block. It knows only the list, and counts each loose file as a small block.

There are three rules:

- Small blocks that follow each other are joined when they fill a block. In the meantime, they are joined into blocks of
  a fifth of that size, so that the newest rows are in few files, too.
- A large block is merged with those within its time when they have a third of its size. So a few late points never
  rewrite it.
- If too much of the shard is overwritten, the blocks that have the same keys are merged.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from operator import attrgetter
from typing import NamedTuple

from etcdmeta.reference.parquet.file_list import Block, ListedFile, measure_space
from etcdmeta.reference.parquet.key_samples import SharedBytes

_FILES_PER_BLOCK = 24
"""With more, a read of one series would visit fewer blocks, but writes would wait longer for a scan."""
_BLOCKS_PER_TIER = 5
_LARGE_SHARE = 2 / 3
_LEAST_GROWTH = 1 / 3
"""A merge adds at least this share to its largest input. That bounds how often a row is rewritten."""
_MAX_INPUTS = 40
"""A merge has some rows of each in memory."""
_MAX_MERGED_BLOCKS = 2
"""A merge takes no further input beyond the size of so many blocks, because its rows may all have the same time."""
_LEAST_SHARED = 0.03
"""A block with a smaller share of the same keys does not join a merge that frees overwritten rows."""
_HARMLESS_OVERLAP = 0.05
"""Requests overtake each other, so a block may begin within this last share of the one before it."""


class Merge(NamedTuple):
    """The rows of the ``inputs`` become blocks of up to about ``block_bytes``.

    No block reaches over one of the times in ``borders``. Readers would pay for a large one that a few rows stretch.
    ``kept_share`` is the share of the rows that is not known to be overwritten.
    """

    inputs: Sequence[Block]
    block_bytes: int
    borders: Sequence[int] = ()
    kept_share: float = 1

    @property
    def files(self) -> list[ListedFile]:
        return [file for block in self.inputs for file in block.files]


class _Place(NamedTuple):
    """Where a small block is: after how many large ones it ends, and for one of late rows, after how many it begins."""

    end: int
    late_start: int | None


def propose_merges(blocks: Sequence[Block], file_bytes: int, *, is_quiet: bool = False) -> Iterator[Merge]:
    """Yields the merges that are due. ``file_bytes`` is the size of a full file.

    A shard that ``is_quiet`` may never get the rows that would fill its last block, so it does not wait for them.
    """
    block_bytes = _FILES_PER_BLOCK * file_bytes
    blocks = sorted(blocks, key=_find_middle)
    for merge in chain(
        _find_overlaps(blocks, block_bytes),
        _find_neighbours(blocks, block_bytes, is_quiet=is_quiet),
        _find_neighbours(blocks, block_bytes // _BLOCKS_PER_TIER, is_quiet=is_quiet),
    ):
        largest = max(block.memory_bytes for block in merge.inputs)
        if _measure(merge.inputs) >= (1 + _LEAST_GROWTH) * largest:
            yield merge


def propose_freeing(shared: SharedBytes, file_bytes: int) -> Iterator[Merge]:
    """Yields merges that free overwritten rows. Those that free the greatest share of their inputs come first."""
    block_bytes = _FILES_PER_BLOCK * file_bytes

    def rank(block: Block) -> tuple[float, int, int]:
        """The larger block takes the other in, and of two large ones the one with the shorter time."""
        return min(block.memory_bytes, _LARGE_SHARE * block_bytes), -_find_duration(block), block.file_numbers[0]

    partners = defaultdict[Block, Counter[Block]](Counter)
    for pair, freed_bytes in shared.items():
        partner, main = sorted(pair, key=rank)
        partners[main][partner] += math.ceil(freed_bytes)
    chosen = {main: _choose_partners(freed, block_bytes) for main, freed in partners.items()}
    for count in (_MAX_INPUTS - 1, 1):  # The disk may have room for only two inputs.
        merges = (_plan_freeing(main, chosen[main][:count], partners[main], block_bytes) for main in chosen)
        yield from sorted(merges, key=attrgetter("kept_share"))


def _choose_partners(freed: Mapping[Block, int], block_bytes: int) -> list[Block]:
    shares = {block: min(1, freed_bytes / block.space_bytes) for block, freed_bytes in freed.items()}
    chosen: list[Block] = []
    kept_bytes = 0.0
    for block in sorted(freed, key=freed.__getitem__, reverse=True):
        if kept_bytes < block_bytes and (not chosen or shares[block] >= _LEAST_SHARED):
            chosen.append(block)
            kept_bytes += (1 - shares[block]) * block.memory_bytes
    return chosen


def _plan_freeing(main: Block, partners: Sequence[Block], freed: Mapping[Block, int], block_bytes: int) -> Merge:
    inputs = [main, *partners]
    borders = []
    if _is_large(main, block_bytes):
        margin = _find_duration(main) // 4
        if any(block.first_time < main.first_time - margin for block in partners):
            borders.append(main.first_time)
        if any(block.last_time > main.last_time + margin for block in partners):
            borders.append(main.last_time + 1)
    freed_bytes = sum(min(freed[block], block.space_bytes) for block in partners)
    return Merge(inputs, block_bytes, borders, kept_share=1 - freed_bytes / measure_space(inputs))


def _find_overlaps(blocks: Sequence[Block], block_bytes: int) -> Iterator[Merge]:
    """Yields each large block with the first ones that are within its time. ``blocks`` are sorted by their middles."""
    max_bytes = _MAX_MERGED_BLOCKS * block_bytes
    blocks = [block for block in blocks if block.memory_bytes < max_bytes]
    middles = list(map(_find_middle, blocks))
    large = [block for block in blocks if _is_large(block, block_bytes)]
    for previous, outer in zip([None, *large], large, strict=False):
        inputs = [outer]
        for inner in blocks[bisect_left(middles, outer.first_time) : bisect_right(middles, outer.last_time)]:
            if len(inputs) == _MAX_INPUTS or _measure(inputs) >= max_bytes:
                break
            if inner is not outer and _gains_from_merging(outer, inner, block_bytes):
                inputs.append(inner)
        is_before = previous is not None and previous.last_time < _find_middle(outer) and previous not in inputs
        yield Merge(inputs, block_bytes, _find_late_border(inputs, previous if is_before else None))


def _gains_from_merging(outer: Block, inner: Block, block_bytes: int) -> bool:
    duration = _find_duration(outer)
    if inner.last_time > outer.last_time + duration // 4:  # Its rows are new, except for some late ones.
        return False
    if _find_duration(inner) > 2 * duration:  # It would stretch the result.
        return False
    return not _is_large(inner, block_bytes) or 2 * _find_duration(inner) >= duration


def _find_neighbours(blocks: Sequence[Block], full_bytes: int, *, is_quiet: bool) -> Iterator[Merge]:
    """Yields small blocks in the same place that fill one of this size. ``blocks`` are sorted by their middles."""
    large = [block for block in blocks if _is_large(block, full_bytes)]
    middles = list(map(_find_middle, large))
    by_place = defaultdict[_Place, list[Block]](list)
    for block in sorted(blocks, key=attrgetter("last_time")):
        if not _is_large(block, full_bytes):
            end = bisect_left(middles, block.last_time)
            is_late = end > 0 and block.last_time <= large[end - 1].last_time
            by_place[_Place(end, bisect_left(middles, block.first_time) if is_late else None)].append(block)
    for place, neighbours in by_place.items():
        previous = large[place.end - 1] if place.end > 0 and place.late_start is None else None
        for inputs in _fill_blocks(neighbours, full_bytes, is_quiet=is_quiet):
            yield Merge(inputs, full_bytes, _find_late_border(inputs, previous))


def _fill_blocks(blocks: Sequence[Block], full_bytes: int, *, is_quiet: bool) -> Iterator[list[Block]]:
    inputs: list[Block] = []
    for block in blocks:
        if len(inputs) == _MAX_INPUTS or _measure(inputs) + block.memory_bytes > full_bytes:
            yield inputs
            inputs = []
        inputs.append(block)
    if is_quiet:
        yield inputs


def _find_late_border(inputs: Sequence[Block], previous: Block | None) -> list[int]:
    """Returns the time before which rows are late, if there are such."""
    if previous is None:
        return []
    overlap = previous.last_time - min(block.first_time for block in inputs)
    return [previous.last_time + 1] if overlap > _HARMLESS_OVERLAP * _find_duration(previous) else []


def _is_large(block: Block, full_bytes: int) -> bool:
    return block.memory_bytes >= _LARGE_SHARE * full_bytes


def _measure(blocks: Sequence[Block]) -> int:
    return sum(block.memory_bytes for block in blocks)


def _find_middle(block: Block) -> int:
    return (block.first_time + block.last_time) // 2


def _find_duration(block: Block) -> int:
    return block.last_time - block.first_time + 1
