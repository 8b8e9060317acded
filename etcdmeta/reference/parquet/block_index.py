"""The index of a block: which of its row groups have a series, a measurement, a tag's value or a field.

It is a table of *terms*. A term has a ``name``, which is "series" or what a list's ``only`` takes, and a ``value``. It
has a row for each measurement and row group that has it. The terms are sorted, and the footer has the first and the
last one of each of the index's own row groups. So a selection decodes one of those, and matches no series key in it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import reduce
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.model.routing import series_key
from etcdmeta.node.data.batches import NAMES, find_offsets, int64, string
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
from etcdmeta.reference.parquet.checked_file import CheckedBytes, CheckedFile, CheckedWriter
from etcdmeta.reference.parquet.data_file import DataFile
from etcdmeta.reference.parquet.file_list import INDEX_SUFFIX

KeyFilter = Callable[[pa.StringArray], pa.BooleanArray]
"""Returns for each series key whether it is wanted."""

_SERIES = "series"
_SCHEMA = pa.schema(
    {
        "name": pa.string(),
        "value": pa.string(),
        "measurement": pa.string(),
        "place": pa.int64(),
        "fields": pa.list_(pa.string()),
    }
)
"""Only a series has ``fields``."""
_PLACES_PER_FILE = 2**32
"""A ``place`` is the file's position in the block times this, plus the row group's position in the file."""
_GROUP_TERMS = 512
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
        first, *others = sorted(conditions, key=lambda each: len(self._find_by_name(each.name)), reverse=True)
        places = self._find_places(first, measurement)
        for condition in others:
            if len(places) > 1:  # To read the last one takes no longer than to rule it out.
                places &= self._find_places(condition, measurement)
        return _split_places(places)

    def count_series_groups(self, measurement: str | None) -> int:
        """Returns how many of its own row groups `find_series_groups` decodes."""
        return len(self._find_series_of(measurement))

    def find_series_groups(self, selection: Selection, is_wanted: KeyFilter) -> dict[int, list[int]]:
        """Like `find_groups`, for the selected series that are wanted."""
        indexes = self._find_series_of(selection.measurement)
        terms = self._read_terms(indexes, _SERIES, selection.measurement, ["value", "place", "fields"])
        places: set[int] = set()
        for batch in terms.combine_chunks().to_batches():
            series = batch.filter(is_wanted(batch["value"]))
            if series and (series := series.filter(selection.match_series(series["value"]))):
                fields = series["fields"]
                with_field = pc.list_parent_indices(fields).filter(selection.match_fields(fields.flatten()))
                places.update(series["place"].take(with_field).unique().to_pylist())
        return _split_places(places)

    def list_values(self, name: str, measurement: str | None) -> pa.StringArray:
        """Returns those of the terms with this name. They may repeat."""
        return self._read_terms(self._find_by_name(name), name, measurement, ["value"])["value"].combine_chunks()

    def list_pairs(self, measurement: str | None) -> Iterator[pa.RecordBatch]:
        """Yields the series and their fields. They may repeat."""
        for index in self._find_series_of(measurement):
            for terms in self._read_terms([index], _SERIES, measurement, ["value", "fields"]).to_batches():
                fields = terms["fields"]
                series = pa.DictionaryArray.from_arrays(pc.list_parent_indices(fields), terms["value"])
                yield pa.record_batch([series.cast(NAMES), fields.flatten().dictionary_encode()], schema=PAIR_SCHEMA)

    def _find_places(self, condition: Condition, measurement: str | None) -> set[int]:
        indexes = []
        for index in self._find_by_name(condition.name):
            first, last = self._footer.notes["bounds"][index]
            following = bisect_left(condition.bounds, _Bound(*first))
            if following < len(condition.bounds) and condition.bounds[following] <= _Bound(*last):
                indexes.append(index)
        if not indexes:
            return set()
        terms = self._read_terms(indexes, condition.name, measurement, ["value", "place"], condition.values)
        return set(terms["place"].to_pylist())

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
        self,
        indexes: Sequence[int],
        name: str,
        measurement: str | None,
        columns: Sequence[str],
        values: pa.StringArray | None = None,
    ) -> pa.Table:
        """With ``values``, it returns only the terms with one of these."""
        wanted = {"name": name} if measurement is None else {"name": name, "measurement": measurement}
        terms = self._decode(indexes, [*wanted, *columns], dictionaries=())
        conditions = [pc.equal(terms[column], string(text)) for column, text in wanted.items()]
        if values is not None:
            conditions.append(pc.is_in(terms["value"], value_set=values))
        return terms.select(columns).filter(reduce(pc.and_, conditions))


class IndexWriter:
    """Makes an index from one file of the block after another.

    It sorts at most about ``max_bytes`` of terms at a time. With more, the index has several sorted parts.
    """

    def __init__(self, shard_id: int, max_bytes: int) -> None:
        self._writer = CheckedWriter(
            shard_id, _SCHEMA, compression="zstd", use_dictionary=["name", "measurement"], write_statistics=False
        )
        self._max_bytes = max_bytes
        self._files = 0
        self._waiting: list[pa.Table] = []
        self._bounds: list[tuple[_Bound, _Bound]] = []

    def add(self, file: DataFile) -> None:
        self._waiting += _list_terms(_list_series(file, self._files * _PLACES_PER_FILE))
        self._files += 1
        if sum(terms.nbytes for terms in self._waiting) > self._max_bytes:
            self._write_waiting()

    def finish(self) -> CheckedBytes:
        if self._waiting:
            self._write_waiting()
        return self._writer.finish(bounds=self._bounds)

    def _write_waiting(self) -> None:
        terms = pa.concat_tables(self._waiting).combine_chunks()
        self._waiting = []
        terms = terms.sort_by([("name", "ascending"), ("value", "ascending")])
        for start in range(0, len(terms), _GROUP_TERMS):
            group = terms.slice(start, _GROUP_TERMS)
            self._writer.add_group(group)
            self._bounds.append((_find_bound(group, 0), _find_bound(group, len(group) - 1)))


def _split_places(places: Iterable[int]) -> dict[int, list[int]]:
    groups = defaultdict(list)
    for place in sorted(places):
        file, group = divmod(place, _PLACES_PER_FILE)
        groups[file].append(group)
    return dict(groups)


def _find_bound(terms: pa.Table, row: int) -> _Bound:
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
            columns = {
                "key": rows["series"].dictionary.take(runs.values),
                "fields": pa.ListArray.from_arrays(find_offsets(runs), rows["field"].dictionary.take(field_numbers)),
                "place": pa.repeat(int64(first_place + group), len(runs.values)),
            }
            found.append(pa.record_batch(columns))
        names = names[count:]
    return pa.concat_batches(found)


def _list_terms(series: pa.RecordBatch) -> Iterator[pa.Table]:
    """Yields the terms for the result of `_list_series`, in `_SCHEMA`."""
    split = split_series_keys(series["key"])
    measurements, tags = split["measurement"].combine_chunks(), split["tags"].combine_chunks()
    places = pa.table({"measurement": measurements, "place": series["place"]})
    tag_places = places.take(pc.list_parent_indices(pa.ListArray.from_arrays(tags.offsets, tags.keys)))
    field_places = places.take(pc.list_parent_indices(series["fields"]))
    tag_names = pc.binary_replace_slice(tags.keys, 0, 0, TAG_PREFIX)

    tag_terms = _keep_distinct(_make_terms(tag_places, tag_names, tags.items))
    bare_names = pc.binary_replace_slice(tag_terms["name"], 0, len(TAG_PREFIX), "")
    yield _make_terms(places, _SERIES, series["key"]).append_column("fields", series["fields"]).select(_SCHEMA.names)
    for terms in (
        _keep_distinct(_make_terms(places, MEASUREMENTS, measurements)),
        _keep_distinct(_make_terms(field_places, FIELDS, series["fields"].flatten())),
        _keep_distinct(_make_terms(tag_terms.select(places.column_names), TAGS, bare_names)),
        tag_terms,
    ):
        yield terms.append_column("fields", pa.nulls(len(terms), series["fields"].type)).select(_SCHEMA.names)


def _make_terms(places: pa.Table, names: str | pa.StringArray, values: pa.StringArray) -> pa.Table:
    if isinstance(names, str):
        names = pa.repeat(string(names), len(places))
    return places.append_column("name", names).append_column("value", values)


def _keep_distinct(terms: pa.Table) -> pa.Table:
    return terms.group_by(terms.column_names, use_threads=False).aggregate([])
