"""`TombstoneIndex`: looks up a batch of rows in about a thousand tombstones at once, whatever these select.

Each tombstone is one bit of a *mask*. For each time, field, measurement, series and value of a tag, the index has the
mask of the tombstones that allow it. A tombstone selects a row if its bit is in all masks of that row.

The masks first narrow the tombstones down to the *candidates*, of which each condition is met by some row of the batch.
Often none is left. The others are compared with the single rows, 64 in one step.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial, reduce
from itertools import accumulate, chain, compress, repeat, starmap
from operator import and_, attrgetter, lt, methodcaller, or_, xor
from typing import NamedTuple
from weakref import WeakValueDictionary

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.model.routing import series_key
from etcdmeta.node.data.batches import Batch, int64, string
from etcdmeta.node.data.series_keys import SplitKeys, escape_name, make_label
from etcdmeta.node.data.tombstones import MAX_TOMBSTONE_BYTES, Tombstone

_MAX_TOMBSTONES = 1024
"""The memory of an index grows with the square of this."""
_WORD_BITS = 64
_WORD_BYTES = 8
_FULL_WORD = 2**_WORD_BITS - 1
_BITS_OF_WORD = pa.array([1 << bit for bit in range(_WORD_BITS)], pa.uint64())
_NO_TAG = string("")
"""As in a `Selection`."""


class SearchedRows:
    """A batch that is not empty, in the order of its times. What one index finds out about it also serves the next."""

    def __init__(self, rows: Batch) -> None:
        self.times, self.series, self.fields = rows["time"], rows["series"], rows["field"]
        self.keys = SplitKeys(self.series.dictionary)
        _, content = self.times.buffers()
        self.moments = memoryview(content.slice(self.times.offset * _WORD_BYTES, len(rows) * _WORD_BYTES)).cast("q")
        """The times in a form that `bisect` can search without a copy."""

    def count_earlier(self, times: Iterable[int]) -> list[int]:
        """For each time, how many rows are before it."""
        return list(map(partial(bisect_left, self.moments), times))


@dataclass(frozen=True)
class _Masks:
    """A mask for each name, or for each span of time. ``places`` says which one of ``distinct`` that is."""

    places: pa.Array
    distinct: list[int]

    @classmethod
    def repeat(cls, mask: int, count: int) -> _Masks:
        return cls(pa.repeat(int64(0), count), [mask])

    @cached_property
    def union(self) -> int:
        return reduce(or_, self.distinct, 0)

    def restrict(self, mask: int) -> _Masks:
        return _Masks(self.places, list(map(mask.__and__, self.distinct)))

    def intersect(self, other: _Masks) -> _Masks:
        if len(self.distinct) == 1:
            return other.restrict(self.union)
        base = int64(len(other.distinct))
        pairs = pc.add(pc.multiply(self.places, base), other.places).dictionary_encode()
        own_places = pc.divide(pairs.dictionary, base)
        other_places = pc.subtract(pairs.dictionary, pc.multiply(own_places, base))
        own_masks = map(self.distinct.__getitem__, own_places.to_pylist())
        other_masks = map(other.distinct.__getitem__, other_places.to_pylist())
        return _Masks(pairs.indices, list(map(and_, own_masks, other_masks)))


class _RowMasks:
    """A mask for each row, in words. ``indices`` says which one of ``masks`` a row has."""

    def __init__(self, masks: _Masks, indices: pa.Array, word_count: int) -> None:
        content = b"".join(map(methodcaller("to_bytes", word_count * _WORD_BYTES, "little"), masks.distinct))
        self._words = pa.Array.from_buffers(pa.uint64(), len(content) // _WORD_BYTES, [None, pa.py_buffer(content)])
        self._first_words = pc.multiply(masks.places, int64(word_count))
        self._indices = indices

    def take_word(self, number: int, rows: slice) -> pa.Array:
        return self._words[number:].take(self._first_words).take(self._indices[rows])


class _Word(NamedTuple):
    """The tombstones of 64 bits. ``start`` and ``end`` enclose their times."""

    mask: int
    start: int
    end: int
    versions: pa.Array

    @classmethod
    def of(cls, number: int, tombstones: Sequence[Tombstone]) -> _Word:
        return cls(
            mask=_FULL_WORD << number * _WORD_BITS,
            start=min(each.start for each in tombstones),
            end=max(each.end for each in tombstones),
            versions=pa.array([each.version for each in tombstones], pa.int64()),
        )


class _Condition:
    """The condition of all tombstones on one kind of name. ``bound``: the mask of those that have one."""

    def __init__(self) -> None:
        self.bound = 0
        self._masks: defaultdict[str, int] = defaultdict(int)

    def add(self, bit: int, names: Iterable[str]) -> None:
        self.bound |= bit
        for name in names:
            self._masks[name] |= bit

    def find_mask(self, name: str) -> int:
        return self._masks.get(name, 0) | ~self.bound

    def narrow(self, masks: _Masks, names: pa.StringArray) -> _Masks:
        """Leaves in the mask of each name the tombstones that allow this name."""
        places = pc.index_in(names, value_set=self._names).fill_null(int64(len(self._masks))).dictionary_encode()
        listing = map(self._listed_masks.__getitem__, places.dictionary.to_pylist())
        return masks.intersect(_Masks(places.indices, list(map(or_, listing, repeat(~self.bound)))))

    @cached_property
    def _names(self) -> pa.StringArray:
        return pa.array(list(self._masks), pa.string())

    @cached_property
    def _listed_masks(self) -> list[int]:
        """The last one is for all other names."""
        return [*self._masks.values(), 0]


class _Ranges:
    """Divides the numbers into spans. Span ``n`` ends before ``borders[n]``, and is in the ranges of ``masks[n]``."""

    def __init__(self, ranges: Mapping[int, range]) -> None:
        """``ranges``: by their bits."""
        changes: defaultdict[int, int] = defaultdict(int)
        for bit, numbers in ranges.items():
            if numbers:
                changes[numbers.start] |= bit
                changes[numbers.stop] |= bit
        self.borders = sorted(changes)
        self.masks = list(accumulate(map(changes.__getitem__, self.borders), xor, initial=0))

    def find_span(self, number: int) -> int:
        return bisect_right(self.borders, number)


class TombstoneIndex:
    """Finds the rows that any of the given tombstones selects. It never changes, so any thread may use it."""

    def __init__(self, tombstones: Sequence[Tombstone]) -> None:
        self.tombstones = tombstones
        words = _assign_bits(tombstones)
        by_bit = {1 << number: tombstone for number, tombstone in enumerate(chain(*words))}
        self._words = list(starmap(_Word.of, enumerate(words)))
        self._covered_versions = _Ranges({bit: range(-(2**63), each.version + 1) for bit, each in by_bit.items()})
        self._times = _Ranges({bit: range(each.start, each.end) for bit, each in by_bit.items()})
        self._fields, self._measurements, self._series = _Condition(), _Condition(), _Condition()
        self._tags: defaultdict[str, _Condition] = defaultdict(_Condition)
        for bit, tombstone in by_bit.items():
            self._add_conditions(bit, tombstone)
        self._tag_names = {make_label(name): name for name in self._tags}
        self._without_tag = {label: self._tags[name].find_mask("") for label, name in self._tag_names.items()}
        self._with_tags = reduce(or_, (condition.bound for condition in self._tags.values()), 0)

    def _add_conditions(self, bit: int, tombstone: Tombstone) -> None:
        selection = tombstone.selection
        if selection.fields is not None:  # `Selection.match_fields` also takes both spellings.
            self._fields.add(bit, [*selection.fields, *map(escape_name, selection.fields)])
        if selection.measurement is not None:
            self._measurements.add(bit, [series_key(selection.measurement, {}).decode()])
        if selection.series is not None:
            self._series.add(bit, selection.series)
        for name, values in selection.tags.items():
            self._tags[name].add(bit, values)

    def find_versions(self, rows: SearchedRows, at_least: int) -> Iterator[pa.Array]:
        """Each array has for each row the version of a tombstone that selects it, or null. One has the greatest."""
        candidates = self._covered_versions.masks[self._covered_versions.find_span(at_least)]
        if not candidates:
            return
        span_ends, time_masks = self._find_spans(rows)
        candidates &= reduce(or_, time_masks)
        fields = _Masks.repeat(candidates, len(rows.fields.dictionary))
        if candidates & self._fields.bound:
            fields = self._fields.narrow(fields, rows.fields.dictionary)
        series = self._match_series(rows, fields.union)
        candidates = series.union
        if not candidates:
            return
        spans = _Masks(pa.array(range(len(time_masks)), pa.int64()), time_masks).restrict(candidates)
        span_of_rows = pc.list_parent_indices(
            pa.ListArray.from_arrays(pa.array([0, *span_ends], pa.int32()), rows.times)
        )
        conditions = [_RowMasks(spans, span_of_rows, len(self._words))]
        for masks, names in ((fields, rows.fields), (series, rows.series)):
            if len(masks.distinct) > 1:  # A single mask has all candidates.
                conditions.append(_RowMasks(masks, names.indices, len(self._words)))
        yield from self._compare_rows(rows, conditions, candidates)

    def _find_spans(self, rows: SearchedRows) -> tuple[list[int], list[int]]:
        """Of each span of time that has rows, before which row it ends, and its mask."""
        first, last = self._times.find_span(rows.moments[0]), self._times.find_span(rows.moments[-1])
        borders = rows.count_earlier(self._times.borders[first:last])
        starts, ends = [0, *borders], [*borders, len(rows.times)]
        has_rows = list(map(lt, starts, ends))
        return list(compress(ends, has_rows)), list(compress(self._times.masks[first : last + 1], has_rows))

    def _match_series(self, rows: SearchedRows, candidates: int) -> _Masks:
        """Returns for each key of the dictionary the mask of the candidates that select it.

        The keys are split only as far as the remaining candidates need it.
        """
        found = _Masks.repeat(candidates, len(rows.series.dictionary))
        if found.union & self._measurements.bound:
            found = self._measurements.narrow(found, rows.keys.measurements)
        if found.union & self._series.bound:
            found = self._series.narrow(found, rows.series.dictionary)
        if found.union & self._with_tags:
            present = rows.keys.find_labels(self._tag_names.keys())
            absent = self._tag_names.keys() - present
            found = found.restrict(reduce(and_, map(self._without_tag.__getitem__, absent), candidates))
            for name in map(self._tag_names.__getitem__, present):
                if found.union & self._tags[name].bound:
                    found = self._tags[name].narrow(found, pc.coalesce(rows.keys.find_tag(name), _NO_TAG))
        return found

    def _compare_rows(self, rows: SearchedRows, conditions: Sequence[_RowMasks], candidates: int) -> Iterator[pa.Array]:
        for number, word in enumerate(self._words):
            if not candidates & word.mask:
                continue
            first, end = rows.count_earlier([word.start, word.end])
            selecting = reduce(pc.bit_wise_and, [masks.take_word(number, slice(first, end)) for masks in conditions])
            if pc.max(selecting).as_py():
                lowest_bit = pc.bit_wise_and(selecting, pc.negate(selecting))
                versions = word.versions.take(pc.index_in(lowest_bit, value_set=_BITS_OF_WORD))
                yield pa.concat_arrays(
                    [pa.nulls(first, pa.int64()), versions, pa.nulls(len(rows.times) - end, pa.int64())]
                )


def _assign_bits(tombstones: Iterable[Tombstone]) -> list[list[Tombstone]]:
    """Groups the tombstones into words, each in the order of its bits.

    Neighbours in time share a word, so that it concerns few rows. In a word, greater versions come first.
    """
    by_time = sorted(tombstones, key=attrgetter("start"))
    words = (by_time[first : first + _WORD_BITS] for first in range(0, len(by_time), _WORD_BITS))
    return [sorted(word, key=attrgetter("version"), reverse=True) for word in words]


_in_use: WeakValueDictionary[tuple[bytes, ...], TombstoneIndex] = WeakValueDictionary()
"""Many shards have the same tombstones."""


def make_indexes(tombstones: Iterable[Tombstone]) -> list[TombstoneIndex]:
    """Returns indexes for the tombstones, and shares those that another shard already has.

    Each has the next tombstones, and all but the last are full.
    """
    indexes = []
    for part in _divide(tombstones):
        lines = tuple(tombstone.line for tombstone in part)
        indexes.append(_in_use.get(lines) or _in_use.setdefault(lines, TombstoneIndex(part)))
    return indexes


def _divide(tombstones: Iterable[Tombstone]) -> Iterator[list[Tombstone]]:
    """Splits the tombstones into the parts that get one index each.

    Long lists of names fill an index sooner, because each new tombstone builds the last one again.
    """
    part: list[Tombstone] = []
    size = 0
    for tombstone in tombstones:
        if len(part) == _MAX_TOMBSTONES or size >= MAX_TOMBSTONE_BYTES:
            yield part
            part, size = [], 0
        part.append(tombstone)
        size += len(tombstone.line)
    if part:
        yield part
