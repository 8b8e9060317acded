"""`Aggregation`: the one query of the reference database, as an example for your own.

The front encodes it as the request. Each storage answers with `summarize`, and the front calls `combine` for all the
answers. A summary has sums and counts in place of means, because means cannot be combined.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Literal, Self, get_args

import pyarrow as pa
import pyarrow.compute as pc
from pydantic import BaseModel, ConfigDict, PositiveInt, ValidationError

from etcdmeta.errors import InvalidQuery, QueriesUnsupported
from etcdmeta.model.times import MIN_TIME
from etcdmeta.node.data.batches import int64
from etcdmeta.node.data.queries import check_answer_size
from etcdmeta.node.data.series_keys import find_tag
from etcdmeta.node.storage.answer_memory import report_memory
from etcdmeta.node.tables.table_column import find_inconvertible
from etcdmeta.reference.sorted_groups import SortedGroups, find_parts, split_groups

Edge = Literal["first", "last"]
EDGES: tuple[Edge, ...] = get_args(Edge)
Function = Literal["count", "sum", "min", "max", "mean", "first", "last"]
FUNCTIONS: tuple[Function, ...] = ("count", "sum", "min", "max", "mean")
"""Those that are computed by default."""

_MERGED_BY = {"count": "sum", "sum": "sum", "min": "min", "max": "max"}
"""For each column of a summary, the function that joins two summaries."""
_GROUPED_ROWS = 65_536
_EXCERPT_CHARACTERS = 80


class Aggregation(BaseModel):
    """Computes ``functions`` of values, for each interval of ``every`` nanoseconds and each value of the tag ``by``."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    every: PositiveInt | None = None
    by: str | None = None
    functions: tuple[Function, ...] = FUNCTIONS

    def encode(self) -> bytes:
        return self.model_dump_json().encode()

    @classmethod
    def decode(cls, request: bytes) -> Self:
        """Raises `QueriesUnsupported`, because another owner may have a storage that knows the request."""
        try:
            return cls.model_validate_json(request)
        except ValidationError:
            raise QueriesUnsupported(
                "the storage does not know this request",
                rule="the storages of the reference node answer only an Aggregation",
                remedy="override answer_query; see `etcdmeta help queries`",
            ) from None

    @property
    def edges(self) -> tuple[Edge, ...]:
        """The ends of the range whose points alone decide the result. It is empty if the result needs all points."""
        if self._keys or not set(self.functions).issubset(EDGES):
            return ()
        return tuple(edge for edge in EDGES if edge in self.functions)

    def summarize(self, batches: Iterable[pa.RecordBatch]) -> pa.Table:
        """A storage's answer. The rows may have any order. Raises `InvalidQuery`."""
        groups = SortedGroups(self._keys, self._merge)
        groups.add(self._make_empty_summary())
        for rows in batches:
            for summary in self._summarize_batch(rows):
                groups.add(summary)
                check_answer_size(groups.merged_bytes)
                report_memory(Aggregation, groups.merged_bytes)
        return pa.concat_tables(groups.take_parts())

    def combine(self, answers: pa.Table) -> pa.Table:
        """The result, from the summaries of all storages. It has a row for each group with values, in their order."""
        return pa.concat_tables(self.combine_in_parts(answers))

    def combine_in_parts(self, answers: pa.Table) -> Iterator[pa.Table]:
        """Yields the result of `combine` in one or more small tables. Keep no reference to ``answers`` meanwhile."""
        if answers.column_names != [*self._keys, *self._summarized]:
            raise QueriesUnsupported(
                f"the storages have answered an aggregation with the columns {answers.column_names}",
                value=answers.column_names,
                remedy="let answer_query pass on the requests that it does not know; see `etcdmeta help queries`",
            )
        groups = SortedGroups(self._keys, self._merge)
        groups.add(answers.schema.empty_table())
        # The memory of each batch is freed as soon as it is merged.
        batches = deque(answers.to_batches())
        del answers
        while batches:
            for summary in split_groups(pa.table(batches.popleft())):
                groups.add(summary)
        for part in groups.take_parts():
            means = {"mean": pc.divide(part["sum"], part["count"])} if "mean" in self.functions else {}
            columns = {name: part[name] for name in part.column_names} | means
            yield pa.table({name: columns[name] for name in (*self._keys, *self.functions)})

    @property
    def _keys(self) -> list[str]:
        return [name for name, setting in (("time", self.every), ("tag", self.by)) if setting is not None]

    @property
    def _summarized(self) -> list[str]:
        needed = {"count", *self.functions}
        if "mean" in needed:
            needed.add("sum")
        return [name for name in _MERGED_BY if name in needed]

    def _make_empty_summary(self) -> pa.Table:
        types = {"time": pa.int64(), "tag": pa.string(), "count": pa.int64()}
        return pa.schema({name: types.get(name, pa.float64()) for name in self._keys + self._summarized}).empty_table()

    def _summarize_batch(self, rows: pa.RecordBatch) -> Iterator[pa.Table]:
        """Yields small summaries. A tag is spelled out only for each group, because it can be long."""
        needs_numbers = self._summarized != ["count"]
        columns = {"value": _parse_numbers(rows) if needs_numbers else rows["time"]}
        tags = None
        if self.every is not None:
            columns["time"] = _find_interval_starts(rows["time"], self.every)
        if self.by is not None:
            encoded = find_tag(rows["series"].dictionary, self.by).dictionary_encode()
            tags, columns["tag"] = encoded.dictionary, encoded.indices.take(rows["series"].indices)
        for some_rows in pa.table(columns).to_batches(_GROUPED_ROWS):
            summary = self._group(pa.table(some_rows), [("value", name) for name in self._summarized])
            if tags is None:
                yield summary
            else:
                yield from _spell_out_tags(summary, tags)

    def _merge(self, summaries: pa.Table) -> pa.Table:
        merged = self._group(summaries, [(name, _MERGED_BY[name]) for name in self._summarized])
        return merged.filter(pc.greater(merged["count"], int64(0)))  # Without keys, even no rows give a group.

    def _group(self, table: pa.Table, aggregates: list[tuple[str, str]]) -> pa.Table:
        grouped = table.group_by(self._keys, use_threads=False).aggregate(aggregates)
        return grouped.rename_columns([*self._keys, *self._summarized])


def _spell_out_tags(summary: pa.Table, tags: pa.StringArray) -> Iterator[pa.Table]:
    """The summary has indexes into ``tags``. Yields it in parts."""
    position = summary.schema.get_field_index("tag")
    for start, end in find_parts(pc.binary_length(tags).take(summary["tag"])):
        part = summary[start:end]
        yield part.set_column(position, "tag", tags.take(part["tag"]))


def _find_interval_starts(times: pa.Array, every: int) -> pa.Array:
    """The intervals are counted from 1970, in both directions."""
    length = int64(every)
    towards_1970 = pc.multiply(pc.divide(times, length), length)
    starts = pc.if_else(pc.greater(towards_1970, times), pc.subtract(towards_1970, length), towards_1970)
    has_overflowed = pc.greater(starts, times)
    return pc.if_else(has_overflowed, int64(MIN_TIME), starts)


def _parse_numbers(rows: pa.RecordBatch) -> pa.Array:
    try:
        return _to_floats(rows["value"])
    except pa.ArrowInvalid:
        index = find_inconvertible(rows["value"], _to_floats)
    value = rows["value"][index].as_py()[:_EXCERPT_CHARACTERS]
    raise InvalidQuery(
        f"the value {value!r} at the time {rows['time'][index]} is not a number",
        value=value,
        rule="only count takes strings and booleans",
        remedy="ask only for function=count, or select other points",
    )


def _to_floats(values: pa.Array) -> pa.Array:
    """Takes ``8i``, ``3u`` and ``0.5``. Raises ArrowInvalid."""
    if pa.types.is_dictionary(values.type):
        # The dictionary may also have the strings of other fields.
        used = values.indices.dictionary_encode()
        return _to_floats(values.dictionary.take(used.dictionary)).take(used.indices)
    floats = pc.ascii_rtrim(values, "iu").cast(pa.float64())
    if pc.is_finite(floats).false_count:
        raise pa.ArrowInvalid("a value is not finite")
    return floats
