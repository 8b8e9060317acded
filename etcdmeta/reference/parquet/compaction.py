"""Merges files, so that a shard has few of them, and a scan needs few at a time. One step reads a bounded amount.

All sizes are those of rows in memory, which decide how long a step takes. A compacted file is sorted by series. That
compresses better, and puts a series into few of its row groups.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise
from operator import attrgetter

from etcdmeta.agent.disk_space import read_space
from etcdmeta.node.batches import Batch
from etcdmeta.reference.parquet.data_file import COMPACTED, measure_memory
from etcdmeta.reference.parquet.file_list import ListedFile
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.parquet.sorting import BY_SERIES, BY_TIME, sort_newest

_FILES_PER_TIER = 8
_ROOM_FACTOR = 4
"""The disk must have this many times the size of the old files free, so that writes to other shards still fit."""


def compact(folder: ShardFolder, file_bytes: int, known_damage: Collection[str]) -> None:
    """Does one step, if one is due and the disk has room. ``file_bytes`` is the size of a full file."""
    chosen = _choose_files([file for file in folder.files if file.name not in known_damage], file_bytes)
    if not chosen:
        return
    disk = read_space(folder.path)
    if disk is not None and disk.free_bytes < _ROOM_FACTOR * sum(file.disk_bytes for file in chosen):
        return
    folder.add(_merge_files(folder, chosen, file_bytes), COMPACTED, replaced=chosen)


def _merge_files(folder: ShardFolder, files: Sequence[ListedFile], file_bytes: int) -> Iterator[Batch]:
    """Yields the rows of one file. If they are too many, it yields the earlier and the later half."""
    batches = [batch for file in files for batch in folder.read(file)]
    if sum(file.memory_bytes for file in files) > file_bytes:
        rows = sort_newest(batches, BY_TIME)  # without the overwritten rows, they may fit after all
        split = len(rows) // 2 if measure_memory(rows) > file_bytes else 0
        batches = [rows[split:]]
        if split:
            yield sort_newest([rows[:split]], BY_SERIES)
    yield sort_newest(batches, BY_SERIES)


def _choose_files(files: Sequence[ListedFile], file_bytes: int) -> list[ListedFile]:
    min_large_bytes = file_bytes // 3
    by_time = sorted(files, key=attrgetter("first_time"))
    small = [file for file in by_time if file.memory_bytes < min_large_bytes]
    large = [file for file in by_time if file.memory_bytes >= min_large_bytes]
    return _fill_file(small, file_bytes) or _find_full_tier(small, file_bytes) or _find_overlap(large, file_bytes)


def _fill_file(small: Sequence[ListedFile], file_bytes: int) -> list[ListedFile]:
    """The earliest files that fill one. Some later ones must exist, because requests overtake each other."""
    if sum(file.memory_bytes for file in small) < 1.5 * file_bytes:
        return []
    chosen, room = [], file_bytes
    for file in small:
        room -= file.memory_bytes
        if room < 0:
            break
        chosen.append(file)
    return chosen


def _find_full_tier(small: Sequence[ListedFile], file_bytes: int) -> list[ListedFile]:
    """Tiny files of similar size. A row that arrives alone is thus rewritten once for each tier, not for each write."""
    tiers = defaultdict[int, list[ListedFile]](list)
    for file in small:
        if file.memory_bytes < file_bytes // (3 * _FILES_PER_TIER):  # larger ones soon fill a file anyway
            tiers[file.memory_bytes.bit_length() // 3].append(file)  # each tier has eight times the size of the last
    fullest = max(tiers.values(), key=len, default=[])
    return fullest[: 3 * _FILES_PER_TIER] if len(fullest) >= _FILES_PER_TIER else []


def _find_overlap(large: Sequence[ListedFile], file_bytes: int) -> list[ListedFile]:
    """Two files that cover much the same time, after late rows, overwrites, or an import of one series after another.

    The files that replace them cover less time, by a fixed share. That bounds how often a row is rewritten.
    """
    by_duration = defaultdict[int, list[ListedFile]](list)
    for file in large:
        by_duration[file.duration.bit_length()].append(file)
    for magnitude in sorted(by_duration, reverse=True):
        for earlier, later in pairwise(by_duration[magnitude]):
            if later.first_time >= earlier.last_time:
                continue
            shared = min(earlier.last_time, later.last_time) - later.first_time
            together = earlier.duration + later.duration - shared
            if 2 * shared > together and earlier.memory_bytes + later.memory_bytes <= 2.5 * file_bytes:
                return [earlier, later]
    return []
