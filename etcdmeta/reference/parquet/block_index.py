"""The index of a block: which of its row groups have a series, a measurement, a tag's value or a field.

It is a table of *terms*. A term has a ``name``, which is "series" or what a list's ``only`` takes, and a ``value``. It
has a row for each measurement and row group that has it. The terms are sorted, and the footer has the first and the
last one of each of the index's own row groups. So a selection decodes one of those, and matches no series key in it.

A measurement can have 100,000 tags, and a field as many series. So all texts are dictionaries, in memory and in the
file, and nothing here may spell them out for each term.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial, reduce
from pathlib import Path
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.durable_files import open_to_append
from etcdmeta.model.routing import series_key
from etcdmeta.node.data.batches import (
    NAMES,
    cut_by_size,
    drop_unused,
    find_offsets,
    int64,
    join_batches,
    rank_names,
    string,
)
from etcdmeta.node.data.listings import (
    FIELDS,
    MEASUREMENTS,
    PAIR_SCHEMA,
    TAG_PREFIX,
    TAGS,
    pack_pairs,
    unpack_pairs,
)
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.data.series_keys import escape_name, split_series_keys
from etcdmeta.reference.parquet.checked_file import CheckedFile, CheckedWriter
from etcdmeta.reference.parquet.data_file import DataFile
from etcdmeta.reference.parquet.file_list import INDEX_SUFFIX
from etcdmeta.reference.parquet.group_sizes import count_name_bytes, widen_groups

KeyFilter = Callable[[pa.StringArray], pa.BooleanArray]
"""Returns for each series key whether it is wanted."""

_SERIES = "series"
_SCHEMA = pa.schema(
    {"name": NAMES, "value": NAMES, "measurement": NAMES, "place": pa.int64(), "fields": pa.list_(NAMES)}
)
"""Only a series has ``fields``."""
_TEXT_COLUMNS = ("name", "value", "measurement")
_DICTIONARIES = (*_TEXT_COLUMNS, "fields.list.element")
_PLACES_PER_FILE = 2**32
"""A ``place`` is the file's position in the block times this, plus the row group's position in the file."""
_GROUP_TERMS = 512
_MAX_TEXT_GROWTH = 4
"""Row groups get more terms if they would otherwise have each text more often than this, on average."""
_FEW_TEXT_BYTES = 1_000_000
"""The repeated text that is allowed on top of that."""
_TERM_BYTES = 24
"""The memory of a term without its texts."""
_DECODED_BYTES = 2_000_000
"""The size that a reader decodes at a time, roughly."""
_SPLIT_TAGS = 400_000
"""The tags that the writer turns into terms at a time. A short tag takes many times its size for that."""
_BOUND_CHARACTERS = 100
"""The footer has only the beginning of a long value."""


class _Bound(NamedTuple):
    """A term as the footer has it. Cutting the values keeps their order."""

    name: str
    value: str


class Condition:
    """A selected row has this term with one of these values."""

    def __init__(self, name: str, values: Sequence[str]) -> None:
        self.name = name
        self.values = pa.array(values, pa.string())
        self.bounds = sorted(_Bound(name, value[:_BOUND_CHARACTERS]) for value in values)


def list_conditions(selection: Selection) -> list[Condition]:
    """Returns what an index can tell about a selection. It does not know which series lack a tag."""
    conditions = [Condition(TAG_PREFIX + name, values) for name, values in selection.tags.items() if "" not in values]
    if selection.series is not None:
        conditions.append(Condition(_SERIES, selection.series))
    if selection.fields is not None:
        conditions.append(Condition(FIELDS, [*selection.fields, *map(escape_name, selection.fields)]))
    if selection.measurement is not None and not conditions:  # Each term has its measurement.
        conditions.append(Condition(MEASUREMENTS, [selection.measurement]))
    return conditions


class BlockIndex(CheckedFile):
    """Reads an index, whose file must stay open. Each method looks only at ``measurement``, unless that is None."""

    suffix = INDEX_SUFFIX

    def find_groups(self, conditions: Sequence[Condition], measurement: str | None) -> dict[int, list[int]]:
        """Returns the row groups that may have a selected row, by the place of their file. It needs a condition."""
        # The name with the most terms probably leaves the fewest row groups.
        by_name = {each.name: self._find_by_name(each.name) for each in conditions}
        first, *others = sorted(conditions, key=lambda each: len(by_name[each.name]), reverse=True)
        places = self._find_places(first, by_name[first.name], measurement)
        for condition in others:
            if len(places) > 1:  # To read the last one takes no longer than to rule it out.
                places &= self._find_places(condition, by_name[condition.name], measurement)
        return _split_places(places)

    def count_series_groups(self, measurement: str | None) -> int:
        """Returns how many of its own row groups `find_series_groups` decodes."""
        return len(self._find_series_of(measurement))

    def find_series_groups(self, selection: Selection, is_wanted: KeyFilter) -> dict[int, list[int]]:
        """Like `find_groups`, for the selected series that are wanted."""
        indexes = self._find_series_of(selection.measurement)
        places: set[int] = set()
        for terms in self._read_terms(indexes, _SERIES, selection.measurement, ["value", "place", "fields"]):
            series = _keep_series(terms, is_wanted)
            if series and (series := _keep_series(series, selection.match_series)):
                fields = series["fields"]
                with_field = pc.list_parent_indices(fields).filter(_match(fields.flatten(), selection.match_fields))
                places.update(series["place"].take(with_field).unique().to_pylist())
        return _split_places(places)

    def list_values(self, name: str, measurement: str | None) -> Iterator[pa.StringArray]:
        """Yields those of the terms with this name. They may repeat."""
        for terms in self._read_terms(self._find_by_name(name), name, measurement, ["value"]):
            yield drop_unused(terms["value"]).dictionary

    def list_pairs(self, measurement: str | None) -> Iterator[pa.RecordBatch]:
        """Yields the series and their fields. They may repeat, and the dictionaries may have other texts, too."""
        for terms in self._read_terms(self._find_series_of(measurement), _SERIES, measurement, ["value", "fields"]):
            fields = terms["fields"]
            series = drop_unused(terms["value"]).take(pc.list_parent_indices(fields))
            yield pa.record_batch([series, fields.flatten()], schema=PAIR_SCHEMA)

    def _find_places(self, condition: Condition, with_name: Sequence[int], measurement: str | None) -> set[int]:
        indexes = []
        for index in with_name:
            first, last = self._footer.notes["bounds"][index]
            following = bisect_left(condition.bounds, _Bound(*first))
            if following < len(condition.bounds) and condition.bounds[following] <= _Bound(*last):
                indexes.append(index)
        places: set[int] = set()
        for terms in self._read_terms(indexes, condition.name, measurement, ["value", "place"]):
            is_wanted = _match(terms["value"], partial(pc.is_in, value_set=condition.values))
            places.update(terms["place"].filter(is_wanted).to_pylist())
        return places

    def _find_by_name(self, name: str) -> list[int]:
        bounds = enumerate(self._footer.notes["bounds"])
        return [index for index, ((first_name, _), (last_name, _)) in bounds if first_name <= name <= last_name]

    def _find_series_of(self, measurement: str | None) -> list[int]:
        """The keys of a measurement begin with its name, so they lie together."""
        if measurement is None:
            return self._find_by_name(_SERIES)
        prefix = series_key(measurement, {}).decode()[:_BOUND_CHARACTERS]
        indexes = []
        for index, ((first_name, first_value), last) in enumerate(self._footer.notes["bounds"]):
            if _Bound(first_name, first_value[: len(prefix)]) <= _Bound(_SERIES, prefix) <= _Bound(*last):
                indexes.append(index)
        return indexes

    def _read_terms(
        self, indexes: Sequence[int], name: str, measurement: str | None, columns: Sequence[str]
    ) -> Iterator[pa.RecordBatch]:
        """Yields small batches. None is empty."""
        wanted = {"name": name} if measurement is None else {"name": name, "measurement": measurement}
        for some_indexes in self._divide(indexes):
            terms = self._decode_terms(some_indexes, [*wanted, *columns])
            conditions = [_match(terms[column], partial(pc.equal, string(text))) for column, text in wanted.items()]
            if found := terms.select(columns).filter(reduce(pc.and_, conditions)):
                yield found

    def _divide(self, indexes: Sequence[int]) -> Iterator[list[int]]:
        """Yields the row groups to decode together. The whole index can be as large as its block."""
        part: list[int] = []
        size = 0
        for index in indexes:
            if size >= _DECODED_BYTES:
                yield part
                self._forget_bytes()
                part, size = [], 0
            group = self._footer.metadata.row_group(index)
            part.append(index)
            size += group.total_byte_size + _TERM_BYTES * group.num_rows
        if part:
            yield part

    def _decode_terms(self, indexes: Sequence[int], columns: Sequence[str]) -> pa.RecordBatch:
        # Arrow reads a list of dictionaries only from one row group at a time.
        reads = [[index] for index in indexes] if "fields" in columns else [indexes]
        tables = [self._decode(read, columns, _DICTIONARIES) for read in reads]
        return join_batches([batch for table in tables for batch in table.to_batches()])


class StagedIndex(NamedTuple):
    """A durable index outside of the shard's folder, and the checksum for its name."""

    path: Path
    checksum: int


class IndexWriter:
    """Makes an index from one file of the block after another.

    It sorts at most about ``max_bytes`` of terms at a time. With more, the index has several sorted parts. They go to
    the new file ``path``, because long names can make an index several times as large as its block.
    """

    def __init__(self, shard_id: int, max_bytes: int, path: Path) -> None:
        self._writer = CheckedWriter(shard_id, _SCHEMA, compression="zstd", use_dictionary=True, write_statistics=False)
        self._max_bytes = max_bytes
        self._path = path
        self._files = 0
        self._waiting: list[pa.RecordBatch] = []
        self._bounds: list[tuple[_Bound, _Bound]] = []

    def add_in_steps(self, file: DataFile) -> Iterator[None]:
        """Pauses if the file has very many tags. They would take so long that the storage would seem to hang."""
        series = _list_series(file, self._files * _PLACES_PER_FILE)
        self._files += 1
        for part in cut_by_size(pc.count_substring(series["key"], ","), _SPLIT_TAGS):
            if part.start:
                yield
            self._waiting += _list_terms(series[part])
            if sum(terms.nbytes for terms in self._waiting) > self._max_bytes:
                self._write_waiting()

    def finish(self) -> StagedIndex:
        if self._waiting:
            self._write_waiting()
        rest = self._writer.finish(bounds=self._bounds)
        with open_to_append(self._path) as file:
            file.write(rest.content)
            file.flush()
            os.fsync(file.fileno())
        return StagedIndex(self._path, rest.checksum)

    def _write_waiting(self) -> None:
        terms = pa.concat_batches(self._waiting)
        self._waiting = []
        ranks = pa.record_batch({name: rank_names(terms[name]) for name in ("name", "value")})
        terms = terms.take(pc.sort_indices(ranks, [(name, "ascending") for name in ranks.column_names]))
        texts = terms.drop_columns("place").columns
        group_terms = widen_groups(_GROUP_TERMS, texts, _MAX_TEXT_GROWTH * count_name_bytes(texts) + _FEW_TEXT_BYTES)
        with open_to_append(self._path) as file:
            for start in range(0, len(terms), group_terms):
                group = _drop_unused_texts(terms.slice(start, group_terms))
                self._writer.add_group(pa.table(group))
                self._bounds.append((_find_bound(group, 0), _find_bound(group, len(group) - 1)))
                file.write(self._writer.take_bytes())


def _match(texts: pa.DictionaryArray, is_wanted: KeyFilter) -> pa.BooleanArray:
    return is_wanted(texts.dictionary).take(texts.indices)


def _keep_series(terms: pa.RecordBatch, is_wanted: KeyFilter) -> pa.RecordBatch:
    """The filter sees only keys. The dictionary may also have the values of other terms."""
    return terms.filter(_match(drop_unused(terms["value"]), is_wanted))


def _drop_unused_texts(terms: pa.RecordBatch) -> pa.RecordBatch:
    """The writer would store the whole dictionaries in each row group."""
    columns = {name: drop_unused(terms[name]) for name in _TEXT_COLUMNS}
    fields = terms["fields"]
    offsets = pc.subtract(fields.offsets, fields.offsets[0])
    columns["fields"] = pa.ListArray.from_arrays(offsets, drop_unused(fields.flatten()), mask=fields.is_null())
    return pa.record_batch(columns | {"place": terms["place"]}, schema=_SCHEMA)


def _split_places(places: Iterable[int]) -> dict[int, list[int]]:
    groups = defaultdict(list)
    for place in sorted(places):
        file, group = divmod(place, _PLACES_PER_FILE)
        groups[file].append(group)
    return dict(groups)


def _find_bound(terms: pa.RecordBatch, row: int) -> _Bound:
    return _Bound(terms["name"][row].as_py(), terms["value"][row].as_py()[:_BOUND_CHARACTERS])


def _list_series(file: DataFile, first_place: int) -> pa.RecordBatch:
    """Returns the ``key`` and the ``fields`` of each series in each ``place``."""
    names = file.read_columns(file.row_groups, PAIR_SCHEMA.names)
    found = []
    for group in file.row_groups:
        count = file.count_rows(group)
        for rows in names[:count].to_batches():
            pairs = pc.run_end_encode(pack_pairs(rows["series"].indices, rows["field"].indices)).values
            series_numbers, field_numbers = unpack_pairs(pairs)
            runs = pc.run_end_encode(series_numbers)
            fields = pa.DictionaryArray.from_arrays(field_numbers, rows["field"].dictionary)
            columns = {
                "key": rows["series"].dictionary.take(runs.values),
                "fields": pa.ListArray.from_arrays(find_offsets(runs), fields),
                "place": pa.repeat(int64(first_place + group), len(runs.values)),
            }
            found.append(pa.record_batch(columns))
        names = names[count:]
    return pa.concat_batches(found)


def _list_terms(series: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Yields the terms for the result of `_list_series`, in `_SCHEMA`."""
    split = split_series_keys(series["key"])
    measurements, tags = split["measurement"].combine_chunks().dictionary_encode(), split["tags"].combine_chunks()
    places = pa.table({"measurement": measurements, "place": series["place"]})
    keys = _make_terms(places, _SERIES, series["key"].dictionary_encode())
    yield from keys.append_column("fields", series["fields"]).select(_SCHEMA.names).cast(_SCHEMA).to_batches()

    field_places = places.take(pc.list_parent_indices(series["fields"]))
    yield from _keep_distinct(_make_terms(places, MEASUREMENTS, measurements))
    yield from _keep_distinct(_make_terms(field_places, FIELDS, series["fields"].flatten()))

    tag_places = places.take(pc.list_parent_indices(pa.ListArray.from_arrays(tags.offsets, tags.keys)))
    names = tags.keys.dictionary_encode()
    labels = pa.DictionaryArray.from_arrays(names.indices, pc.binary_replace_slice(names.dictionary, 0, 0, TAG_PREFIX))
    yield from _keep_distinct(_make_terms(tag_places, TAGS, names))
    yield from _keep_distinct(_make_terms(tag_places, labels, tags.items.dictionary_encode()))


def _make_terms(places: pa.Table, names: str | pa.DictionaryArray, values: pa.DictionaryArray) -> pa.Table:
    if isinstance(names, str):
        zeros = pa.repeat(pa.scalar(0, pa.int32()), len(places))
        names = pa.DictionaryArray.from_arrays(zeros, pa.array([names], pa.string()))
    return places.append_column("name", names).append_column("value", values)


def _keep_distinct(terms: pa.Table) -> list[pa.RecordBatch]:
    """Returns them in `_SCHEMA`, without fields. Arrow compares the numbers of the texts."""
    if not terms:
        return []
    distinct = terms.group_by(terms.column_names, use_threads=False).aggregate([]).combine_chunks()
    no_fields = pa.nulls(len(distinct), _SCHEMA.field("fields").type)
    return list(distinct.append_column("fields", no_fields).select(_SCHEMA.names).to_batches())
