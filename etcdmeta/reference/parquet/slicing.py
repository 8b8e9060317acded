"""`Slicer`: reads a block in the order of times, although each of its files has all its times.

One pass over the files cuts their rows into *slices* of time, each about as large as a full file. The slices wait in
memory, compressed, so a scan also works on a full disk. A long scan that has that memory to itself needs one pass for
a block. Other passes keep only some of the slices.
"""

from __future__ import annotations

import math
import threading
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from time import monotonic
from typing import NamedTuple
from weakref import WeakKeyDictionary

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import Batch, int64, join_batches
from etcdmeta.node.data.selection import Selection
from etcdmeta.reference.parquet.compressed_rows import compress, decompress
from etcdmeta.reference.parquet.file_list import Block, ListedFile
from etcdmeta.reference.parquet.heap_holes import limit_holes
from etcdmeta.reference.parquet.selecting import AllFiles
from etcdmeta.reference.parquet.steps import Steps
from etcdmeta.reference.parquet.time_samples import TimeSample

_SLICES_PER_PASS = 12
_UNSLICED_FILES = 2
"""Rows that take no more memory than so many full files are read at once."""
_KEPT_FILES = 8
"""Scans share the memory of so many full files for their compressed slices. A pass shrinks as its scan goes on."""
_SHARE_OF_PASS = 2 / 3
"""A new pass leaves some of the free memory to the next scan."""
_LEAST_PASS_FILES = 2
"""A new pass gets this much even if the others have all of that memory. A long scan that is alone gets both."""
_IDLE_SECONDS = 10.0
"""A pass that was not used for so long gives way. Others do that only if all of them together are too large."""


class Slice(NamedTuple):
    """The rows of a block from some time until before ``end``, in any order. It may have earlier ones, too."""

    batches: Iterable[Batch]
    end: int


class _Allowance(NamedTuple):
    """About how many slices a new pass cuts, and the most memory that these may take."""

    slices: int
    max_bytes: int


@dataclass(eq=False)
class _Pass:
    """``slices`` has the compressed parts of each slice. Those lie between the ``borders``."""

    shard_id: int
    selection: Selection
    files: Sequence[ListedFile]
    borders: list[int]
    slices: list[list[pa.Buffer]]
    used_at: float = field(default_factory=monotonic)

    @property
    def is_worth_keeping(self) -> bool:
        """A single slice is mostly the last one, which its scan has passed."""
        return len(self.slices) > 1 and monotonic() - self.used_at < _IDLE_SECONDS

    @property
    def nbytes(self) -> int:
        return sum(part.size for parts in self.slices for part in parts)

    def is_followed_by(self, selected: AllFiles, start: int) -> bool:
        """Returns whether a scan from ``start`` has probably used up this pass."""
        is_same_scan = (self.shard_id, self.selection) == (selected.folder.shard_id, selected.selection)
        return is_same_scan and len(self.slices) == 1 and self.borders[0] <= start

    def add(self, rows: Batch) -> None:
        # The last border may be beyond the range of a time.
        is_before = [pc.less(rows["time"], int64(self.borders[0]))]
        is_before += [pc.less_equal(rows["time"], int64(end - 1)) for end in self.borders[1:]]
        for parts, (is_before_start, is_before_end) in zip(self.slices, pairwise(is_before), strict=True):
            if part := rows.filter(pc.and_not(is_before_end, is_before_start)):
                parts.append(compress(part))


class Slicer:
    """Serves all shards of a storage, from any thread. ``file_bytes`` is the size of a full file in memory."""

    def __init__(self, file_bytes: int) -> None:
        self._file_bytes = file_bytes
        self._passes: list[_Pass] = []
        """The one that was used last is at the end."""
        self._unfinished: WeakKeyDictionary[_Pass, int] = WeakKeyDictionary()
        """The memory that each may take. A pass that is given up leaves by itself."""
        self._lock = threading.Lock()

    def read(self, selected: AllFiles, block: Block, start: int) -> Steps[Slice]:
        """Returns the selected rows from ``start`` on, or the first ones of them."""
        if (kept := self._take_kept(selected, block, start)) is not None:
            return kept
        files = selected.find_files(block, start, block.last_time)
        if len(files) <= 1 or selected.estimate_bytes(files) <= _UNSLICED_FILES * self._file_bytes:
            return Slice(_read_all(selected, files), block.last_time + 1)
        selected.folder.check_known_damage(files)
        sample = TimeSample(selected.folder, files, self._file_bytes)
        allowance = self._make_room(selected, start)
        borders = self._choose_borders(sample, start, block.last_time + 1, allowance.slices)
        _, first_end, *_ = borders
        if sample.estimate_bytes(start, first_end) > _SLICES_PER_PASS * self._file_bytes:  # They have the same time.
            return Slice(_read_all(selected, files), block.last_time + 1)
        new = _Pass(selected.folder.shard_id, selected.selection, block.files, borders, [[] for _ in borders[1:]])
        with self._lock:
            self._unfinished[new] = allowance.max_bytes
        yield from self._fill(new, selected, files, allowance.max_bytes)
        with self._lock:
            del self._unfinished[new]
            return self._take(new, start)

    def forget(self, shard_id: int) -> None:
        with self._lock:
            self._passes = [each for each in self._passes if each.shard_id != shard_id]

    def _choose_borders(self, sample: TimeSample, start: int, end: int, slices: int) -> list[int]:
        count = max(1, math.ceil(sample.estimate_bytes(start, end) / self._file_bytes))
        # The passes that remain get the same number of slices. A slight excess does not need another one.
        passes = max(1, round(count / slices))
        return sample.divide(start, end, count)[: math.ceil(count / passes) + 1]

    def _make_room(self, selected: AllFiles, start: int) -> _Allowance:
        with self._lock:
            followed = [each for each in self._passes if each.is_followed_by(selected, start)]
            others = [each for each in self._passes if each.is_worth_keeping]
            used_bytes = sum(each.nbytes for each in others) + sum(self._unfinished.values())
            # If a late write outdates the window that is being read, the scan needs its last slice once more.
            self._passes = others + followed[-1:]
        if followed and not used_bytes:
            return _Allowance(2 * _SLICES_PER_PASS, self._most_bytes)
        free_bytes = _KEPT_FILES * self._file_bytes - used_bytes
        return _Allowance(_SLICES_PER_PASS, max(int(_SHARE_OF_PASS * free_bytes), _LEAST_PASS_FILES * self._file_bytes))

    @property
    def _most_bytes(self) -> int:
        return (_KEPT_FILES + _LEAST_PASS_FILES) * self._file_bytes

    def _fill(self, new: _Pass, selected: AllFiles, files: Sequence[ListedFile], max_bytes: int) -> Steps[None]:
        for file in files:
            yield
            limit_holes()
            new.add(join_batches(selected.read(file)))
            while len(new.slices) > 1 and new.nbytes > max_bytes:
                del new.slices[-1], new.borders[-1]

    def _take_kept(self, selected: AllFiles, block: Block, start: int) -> Slice | None:
        wanted = selected.folder.shard_id, selected.selection, block.files
        with self._lock:
            # Of several scans, each thus takes from its own pass.
            for kept in sorted(self._passes, key=lambda each: each.borders[0], reverse=True):
                is_same_block = (kept.shard_id, kept.selection, kept.files) == wanted
                if is_same_block and kept.borders[0] <= start < kept.borders[-1]:
                    self._passes.remove(kept)
                    return self._take(kept, start)
        return None

    def _take(self, used: _Pass, start: int) -> Slice:
        """Returns a slice. A scan that has moved on by one frees the slice before it, and one that jumps frees none."""
        index = bisect_right(used.borders, start) - 1
        taken = Slice(map(decompress, used.slices[index]), used.borders[index + 1])
        if index > 1:
            self._passes.append(replace(used, borders=used.borders[: index + 1], slices=used.slices[:index]))
        self._passes.append(
            replace(used, borders=used.borders[index:], slices=used.slices[index:], used_at=monotonic())
        )
        while sum(each.nbytes for each in self._passes) > self._most_bytes:
            del self._passes[0]
        return taken


def _read_all(selected: AllFiles, files: Sequence[ListedFile]) -> Iterator[Batch]:
    for file in files:
        yield from selected.read(file)
