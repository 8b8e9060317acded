"""Merges files during writes, so that a shard has few of them, and a scan needs few at a time. Blocks come later.

One step needs bounded memory. All sizes are those of rows in memory, which decide how long a step takes. A compacted
file is sorted by series. That compresses better, and puts a series into few of its row groups.

Late rows are kept apart from the others. Otherwise each new file would take them along, and a verification would decode
all their windows again and again.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence, Set
from contextlib import contextmanager
from itertools import accumulate, pairwise
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

import pyarrow.compute as pc

from etcdmeta.agent.disk_space import read_space
from etcdmeta.model.times import MIN_TIME
from etcdmeta.node.data.batches import Batch, int64, keep_times
from etcdmeta.reference.parquet.data_file import COMPACTED, FileStyle, measure_memory
from etcdmeta.reference.parquet.file_list import EMPTY_LIST, Block, FileList, ListedFile, measure_space
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.parquet.sorting import BY_SERIES, BY_TIME, sort_newest
from etcdmeta.reference.parquet.written_rows import WrittenRows

_FILES_PER_TIER = 8
_MAX_GATHERED_FILES = 100
_MOST_LATE_SHARE = 1 / 3
"""A merge with a greater share of late rows is a backfill or an import, and keeps them with the others."""
_ROOM_FACTOR = 4
"""A merge claims this many times the size of the old files, so that most of the free space stays for writes."""

_claims: list[int] = []
"""The bytes that the running merges have claimed. One request can make many shards compact at the same time."""
_claims_lock = threading.Lock()


class _Files(NamedTuple):
    """The files of the list ``listed`` that a write may replace, if it must leave those that ``untouched`` names.

    Rows are late if they are before the time ``late_before``, at which the latest large file or block begins.
    """

    listed: FileList
    untouched: Set[str]
    late_before: int
    small: list[ListedFile]
    large: list[ListedFile]


class Compactor:
    """Adds the files of one shard's writes, and compacts them. ``file_bytes`` is the size of a full file.

    A shard can have thousands of large files, and few writes change them. So they are searched only after a change.
    """

    def __init__(self, file_bytes: int, written_rows: WrittenRows) -> None:
        self._file_bytes = file_bytes
        self._written_rows = written_rows
        self._files = _Files(EMPTY_LIST, untouched=frozenset(), late_before=MIN_TIME, small=[], large=[])
        self._overlapping: list[ListedFile] = []
        """Of the large files, two that should be merged."""

    def compact(self, folder: ShardFolder, untouched: Set[str]) -> None:
        """Does the step that goes with a write. It leaves the files that ``untouched`` names."""
        self._merge(folder, self._propose_merges(self._find_files(folder, untouched)))

    def gather_small_files(self, folder: ShardFolder, untouched: Set[str], share: float) -> bool:
        """Merges some if those that could go take more than this share of the shard. Returns whether it has."""
        files = self._find_files(folder, untouched)
        groups = sorted(_group_small_files(files), key=lambda group: measure_space(_find_spare(group)), reverse=True)
        spare_bytes = sum(measure_space(_find_spare(group)) for group in groups)
        is_due = spare_bytes > share * measure_space(files.listed.files)
        return is_due and any(self.merge_small_files(folder, untouched, group) for group in groups)

    def merge_small_files(self, folder: ShardFolder, untouched: Set[str], small: Sequence[ListedFile]) -> bool:
        """Merges as many of the first ones as one step can. Returns False for a single file, or without room."""
        self._find_files(folder, untouched)
        sums = accumulate(file.memory_bytes for file in small[:_MAX_GATHERED_FILES])
        chosen = small[: sum(total <= 1.5 * self._file_bytes for total in sums)]
        return len(chosen) > 1 and self._merge(folder, [chosen])

    def add(
        self, folder: ShardFolder, batches: Iterable[Batch], style: FileStyle, replaced: Sequence[ListedFile] = ()
    ) -> list[ListedFile]:
        """Does `ShardFolder.add`. After a change of only small files, `compact` need not go through the others."""
        files, listed = self._files, folder.file_list
        added = folder.add(batches, style, replaced, self._written_rows)
        if files.listed is listed and not any(is_large(file, self._file_bytes) for file in (*added, *replaced)):
            kept = [file for file in files.small if file not in replaced]
            self._files = files._replace(listed=folder.file_list, small=kept + added)
        return added

    def _find_files(self, folder: ShardFolder, untouched: Set[str]) -> _Files:
        listed = folder.file_list
        if self._files.listed is listed and self._files.untouched == untouched:
            return self._files
        files = _sort_files(listed, untouched, self._file_bytes)
        self._overlapping = _find_overlap(sorted(files.large, key=attrgetter("first_time")), self._file_bytes)
        self._files = files
        return files

    def _merge(self, folder: ShardFolder, proposals: Iterable[Sequence[ListedFile]]) -> bool:
        """Does the first merge for which the disk has room. Returns whether there was one.

        A merge that does not fit must not hold up smaller ones, or the files of small writes would fill the disk.
        """
        for chosen in filter(None, proposals):
            with claim_room(folder.path, chosen) as has_room:
                if has_room:
                    merged = self._merge_files(folder, chosen, self._files.late_before)
                    self.add(folder, merged, COMPACTED, replaced=chosen)
                    return True
        return False

    def _propose_merges(self, files: _Files) -> Iterator[list[ListedFile]]:
        """The files of each possible step, the most useful one first. A step that is not due has none."""
        for small in _group_small_files(files):
            yield _fill_file(small, self._file_bytes)
            for tier in _find_full_tiers(small, self._file_bytes):
                yield tier[: 3 * _FILES_PER_TIER]
                yield tier[:_FILES_PER_TIER]
        yield self._overlapping

    def _merge_files(self, folder: ShardFolder, files: Sequence[ListedFile], late_before: int) -> Iterator[Batch]:
        """Yields the rows of one file. If they are too many, it yields the earlier and the later half.

        If the result is large, a few late rows are taken out of it, and get a file of their own.
        """
        batches = [batch for file in files for batch in self._read(folder, file)]
        memory_bytes = sum(file.memory_bytes for file in files)
        if memory_bytes >= self._file_bytes // 3 and any(file.first_time < late_before for file in files):
            late = [keep_times(rows, MIN_TIME, late_before) for rows in batches]
            if 0 < sum(map(len, late)) < _MOST_LATE_SHARE * sum(map(len, batches)):
                yield sort_newest(late, BY_SERIES)
                batches = [rows.filter(pc.greater_equal(rows["time"], int64(late_before))) for rows in batches]
        if memory_bytes > self._file_bytes:
            rows = sort_newest(batches, BY_TIME)  # without the overwritten rows, they may fit after all
            split = len(rows) // 2 if measure_memory(rows) > self._file_bytes else 0
            batches = [rows[split:]]
            if split:
                yield sort_newest([rows[:split]], BY_SERIES)
        yield sort_newest(batches, BY_SERIES)

    def _read(self, folder: ShardFolder, file: ListedFile) -> list[Batch]:
        written = self._written_rows.take(folder.shard_id, file)
        if written is None:
            return folder.read(file)
        folder.check_bytes(file, written.checksum)  # A disk that changes files must not go unnoticed.
        return [written.rows]


def find_spare_files(listed: FileList, file_bytes: int) -> list[ListedFile]:
    """Returns the small files that `Compactor.gather_small_files` could merge into others."""
    groups = _group_small_files(_sort_files(listed, frozenset(), file_bytes))
    return [file for group in groups for file in _find_spare(group)]


def is_large(file: ListedFile | Block, file_bytes: int) -> bool:
    """Writes merge the others, until they fill a file."""
    return file.memory_bytes >= file_bytes // 3


@contextmanager
def claim_room(path: Path, replaced: Iterable[ListedFile], factor: int = _ROOM_FACTOR) -> Iterator[bool]:
    """Yields whether the disk has room for merging these files, beside the other claims."""
    needed_bytes = factor * sum(file.disk_bytes for file in replaced)
    disk = read_space(path)
    with _claims_lock:
        has_room = disk is None or disk.free_bytes >= sum(_claims) + needed_bytes
        claimed_bytes = needed_bytes if has_room else 0
        _claims.append(claimed_bytes)
    try:
        yield has_room
    finally:
        with _claims_lock:
            _claims.remove(claimed_bytes)


def _sort_files(listed: FileList, untouched: Set[str], file_bytes: int) -> _Files:
    parts: list[Block | ListedFile] = [*listed.blocks, *listed.loose]
    starts = (each.first_time for each in parts if is_large(each, file_bytes))
    files = _Files(listed, untouched, late_before=max(starts, default=MIN_TIME), small=[], large=[])
    # A file that is a block by itself has only got an index.
    indexed = (file for block in listed.blocks if len(block.files) == 1 for file in block.files)
    for file in (*indexed, *listed.loose):
        if file.name not in untouched:
            (files.large if is_large(file, file_bytes) else files.small).append(file)
    return files


def _group_small_files(files: _Files) -> list[list[ListedFile]]:
    """Those that may be merged with each other, in the order of their times. The late ones come last."""
    by_time = sorted(files.small, key=attrgetter("first_time"))
    late = [file for file in by_time if file.last_time < files.late_before]
    others = [file for file in by_time if file.last_time >= files.late_before]
    return list(filter(None, (others, late)))


def _find_spare(small: Sequence[ListedFile]) -> list[ListedFile]:
    """All but the largest."""
    return sorted(small, key=attrgetter("disk_bytes"))[:-1]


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


def _find_full_tiers(small: Sequence[ListedFile], file_bytes: int) -> list[list[ListedFile]]:
    """Tiny files of similar size. A row that arrives alone is thus rewritten once for each tier, not for each write."""
    tiers = defaultdict[int, list[ListedFile]](list)
    for file in small:
        if file.memory_bytes < file_bytes // (3 * _FILES_PER_TIER):  # larger ones soon fill a file anyway
            tiers[file.memory_bytes.bit_length() // 3].append(file)  # each tier has eight times the size of the last
    full = [tier for tier in tiers.values() if len(tier) >= _FILES_PER_TIER]
    return sorted(full, key=len, reverse=True)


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
