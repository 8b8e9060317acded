"""`SortedGroups`: merges summaries in little more memory than the result takes."""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import cut_by_size, int64, is_text

_PART_BYTES = 2_000_000
_BYTES_WITHOUT_TEXTS = 40
"""About those of a group, with its time and four numbers."""
_OFFSET_BYTES = 4
"""Each text takes them, even if it is null."""
_MAX_UNMERGED_BYTES = 8_000_000
_MAX_UNSORTED_BYTES = 5_000_000
"""So few groups are sorted only at the end, which takes a third of the time."""
_MEASURED_ROWS = 200_000


class SortedGroups:
    """Keeps the groups in small tables, in the order of their ``keys``, and replaces one table at a time.

    ``merge`` joins the rows with equal keys in a table. For all groups at once, it would need several times their size.
    """

    def __init__(self, keys: Sequence[str], merge: Callable[[pa.Table], pa.Table]) -> None:
        self.merged_bytes = 0
        """The result has at least this size."""
        self._keys = keys
        self._merge = merge
        self._parts: deque[pa.Table] = deque()
        self._unmerged: list[pa.Table] = []
        self._unmerged_bytes = 0

    def add(self, summary: pa.Table) -> None:
        self._unmerged.append(summary)
        self._unmerged_bytes += summary.nbytes
        if self._unmerged_bytes <= min(max(self.merged_bytes, _PART_BYTES), _MAX_UNMERGED_BYTES):
            return
        if self._parts or self.merged_bytes > _MAX_UNSORTED_BYTES:
            self._merge_new_rows()
        else:
            merged = self._merge(pa.concat_tables(self._unmerged))
            self._unmerged, self._unmerged_bytes, self.merged_bytes = [merged], 0, merged.nbytes

    def take_parts(self) -> Iterator[pa.Table]:
        """Yields one or more tables, and forgets each. A summary must have been added, even if it has no rows."""
        if self._unmerged:
            self._merge_new_rows()
        while self._parts:
            yield self._parts.popleft()

    def _merge_new_rows(self) -> None:
        self._release_holes()
        new = self._merge_and_sort(self._unmerged)
        self._unmerged, self._unmerged_bytes = [], 0
        old_parts, self._parts = self._parts, deque()
        if not old_parts:
            self._append(new)
        while old_parts:
            part = old_parts.popleft()
            count = self._count_until(new, self._key_at(part, len(part) - 1)) if old_parts else len(new)
            if count:
                self._append(self._merge_and_sort([part, new[:count]]))
                new = new[count:]
            else:
                self._parts.append(part)
        self.merged_bytes = sum(part.nbytes for part in self._parts)
        self._release_holes()

    def _release_holes(self) -> None:
        """The parts lie between the holes that other work leaves, which otherwise grow to twice the memory in use."""
        if self.merged_bytes > _PART_BYTES:
            pa.default_memory_pool().release_unused()

    def _merge_and_sort(self, tables: Sequence[pa.Table]) -> pa.Table:
        merged = self._merge(pa.concat_tables(tables)).combine_chunks()
        return merged.sort_by([(key, "ascending") for key in self._keys]) if self._keys else merged

    def _append(self, groups: pa.Table) -> None:
        """The parts are copies, because a slice would keep the whole table in memory."""
        if groups.nbytes <= 2 * _PART_BYTES:
            self._parts.append(groups)
            return
        for part in _find_parts(groups):
            self._parts.append(groups.take(pa.arange(part.start, part.stop)))

    def _count_until(self, groups: pa.Table, key: list[tuple[bool, object]]) -> int:
        return bisect_right(range(len(groups)), key, key=partial(self._key_at, groups))

    def _key_at(self, groups: pa.Table, index: int) -> list[tuple[bool, object]]:
        """Compares as Arrow sorts, with null at the end."""
        values = (groups[key][index].as_py() for key in self._keys)
        return [(value is None, value) for value in values]


def split_groups(groups: pa.Table) -> Iterator[pa.Table]:
    """Yields slices that are small, even when their dictionaries are decoded."""
    for offset in range(0, len(groups), _MEASURED_ROWS):
        measured = groups.slice(offset, _MEASURED_ROWS)
        for part in _find_parts(measured):
            yield measured[part]


def _measure_texts(texts: pa.Array) -> pa.Array:
    if pa.types.is_dictionary(texts.type):
        lengths = pc.binary_length(texts.dictionary).take(texts.indices)
    else:
        lengths = pc.binary_length(texts)
    return pc.add(pc.coalesce(lengths, int64(0)), int64(_OFFSET_BYTES))


def _find_parts(groups: pa.Table) -> Iterator[slice]:
    """A group of any size fits."""
    text_columns = [column for column in groups.columns if is_text(column.type)]
    max_group_bytes = _BYTES_WITHOUT_TEXTS + sum(column.get_total_buffer_size() for column in text_columns)
    if len(groups) * max_group_bytes <= _PART_BYTES:  # So few groups need not be measured.
        yield slice(0, len(groups))
        return
    sizes = pa.repeat(int64(_BYTES_WITHOUT_TEXTS), len(groups))
    for column in text_columns:
        sizes = pc.add(sizes, pa.chunked_array(map(_measure_texts, column.chunks)))
    yield from cut_by_size(sizes, _PART_BYTES)
