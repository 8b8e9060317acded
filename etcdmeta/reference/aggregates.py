"""`Aggregation`: the one query of the reference database, as an example for your own.

The front encodes it as the request. Each storage answers with `summarize`, and the front calls `combine` for all the
answers. A summary has sums and counts in place of means, because means cannot be combined.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Annotated, Literal, Self

import pyarrow as pa
import pyarrow.compute as pc
from pydantic import ConfigDict, Field, PositiveInt

from etcdmeta.dataplane.query_limits import check_answer_size
from etcdmeta.errors import InvalidQuery, QueriesUnsupported
from etcdmeta.model.bounded_json import BoundedModel
from etcdmeta.model.times import MIN_TIME
from etcdmeta.node.data.batches import int64, join_batches
from etcdmeta.node.data.queries import EDGES, Edge
from etcdmeta.node.data.series_keys import SplitKeys
from etcdmeta.node.storage.answer_memory import report_memory
from etcdmeta.node.tables.table_column import find_inconvertible
from etcdmeta.reference.edge_values import pick_values
from etcdmeta.reference.sorted_groups import SortedGroups, split_groups

Function = Literal["count", "sum", "min", "max", "mean", "first", "last"]
FUNCTIONS: tuple[Function, ...] = ("count", "sum", "min", "max", "mean")
"""Those that are computed by default."""
MAX_GROUPING_TAGS = 32
"""Each takes memory for each row that is being grouped."""

_MERGED_BY = {"count": "sum", "sum": "sum", "min": "min", "max": "max", "first_time": "min", "last_time": "max"}
"""For each number in a summary, the function that joins two summaries."""
_COMPUTED_BY = _MERGED_BY | {"count": "count"}
_FLOAT_COLUMNS = ("sum", "min", "max")
_GROUPED_ROWS = 65_536
_JOINED_BYTES = 300_000
_EXCERPT_CHARACTERS = 80


class Aggregation(BoundedModel):
    """Computes ``functions`` of values, for each interval of ``every`` nanoseconds and each value of the tag ``by``.

    The value of that tag is in the column ``tag``. If ``by`` is a tuple of names, each has a column ``tag.NAME``.
    """

    model_config = ConfigDict(frozen=True, extra="forbid")

    # The previous release refuses unknown fields, so a further field must not be encoded while it has its default.
    every: PositiveInt | None = None
    by: str | Annotated[tuple[str, ...], Field(min_length=1, max_length=MAX_GROUPING_TAGS)] | None = None
    functions: tuple[Function, ...] = FUNCTIONS

    def encode(self) -> bytes:
        return self.model_dump_json().encode()

    @classmethod
    def decode(cls, request: bytes) -> Self:
        """Raises `QueriesUnsupported`, because another owner may have a storage that knows the request."""
        try:
            return cls.model_validate_json(request)
        except ValueError:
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
        return tuple(self._wanted_edges)

    @property
    def tags(self) -> tuple[str, ...]:
        """The distinct names in ``by``."""
        return tuple(self._tag_columns.values())

    def summarize(self, batches: Iterable[pa.RecordBatch]) -> pa.Table:
        """A storage's answer. The rows may have any order. Raises `InvalidQuery`."""
        groups = SortedGroups(self._keys, self._merge)
        groups.add(self._make_summary_schema().empty_table())
        for rows in _join_small(batches):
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
            yield pa.table({name: columns[name] for name in (*self._keys, *self._results)})

    # --- Columns

    @property
    def _tag_columns(self) -> dict[str, str]:
        """The name of the tag for each column."""
        if isinstance(self.by, str):
            return {"tag": self.by}
        return {f"tag.{name}": name for name in self.by or ()}

    @property
    def _keys(self) -> list[str]:
        return [*self._tag_columns] if self.every is None else ["time", *self._tag_columns]

    @property
    def _wanted_edges(self) -> list[Edge]:
        return [edge for edge in EDGES if edge in self.functions]

    @property
    def _results(self) -> Iterator[str]:
        for function in self.functions:
            yield function
            if function in EDGES:
                yield f"{function}_time"

    @property
    def _numbers(self) -> list[str]:
        """Those of a summary."""
        needed = set(self._results)
        if not self.edges:  # A storage that reads only the ends of the range cannot count.
            needed.add("count")
        if "mean" in needed:
            needed.add("sum")
        return [name for name in _MERGED_BY if name in needed]

    @property
    def _summarized(self) -> list[str]:
        return [*self._numbers, *self._wanted_edges]

    def _make_summary_schema(self) -> pa.Schema:
        types = dict.fromkeys(_FLOAT_COLUMNS, pa.float64()) | dict.fromkeys([*self._tag_columns, *EDGES], pa.string())
        return pa.schema({name: types.get(name, pa.int64()) for name in self._keys + self._summarized})

    # --- Grouping

    def _summarize_batch(self, rows: pa.RecordBatch) -> Iterator[pa.Table]:
        """Yields small summaries. Tags and values are spelled out only for each group, because they can be long."""
        inputs, tags = self._make_inputs(rows), self._find_tags(rows)
        for start in range(0, len(rows), _GROUPED_ROWS):
            some_inputs = {name: column.slice(start, _GROUPED_ROWS) for name, column in inputs.items()}
            for name, tag in tags.items():
                some_inputs[name] = tag.indices.take(rows["series"].indices.slice(start, _GROUPED_ROWS))
            summary = self._group(some_inputs, _COMPUTED_BY)
            for name, tag in tags.items():
                summary[name] = pa.DictionaryArray.from_arrays(summary[name], tag.dictionary)
            yield from self._spell_out(pa.table(summary))

    def _find_tags(self, rows: pa.RecordBatch) -> dict[str, pa.DictionaryArray]:
        """For each column of a tag, its value for each key in the dictionary of ``series``."""
        if self.by is None:
            return {}
        keys = SplitKeys(rows["series"].dictionary)
        return {column: keys.find_tag(name).dictionary_encode() for column, name in self._tag_columns.items()}

    def _make_inputs(self, rows: pa.RecordBatch) -> dict[str, pa.Array]:
        """For each column of a summary but the tags, the array from which it is computed."""
        inputs = dict.fromkeys(self._numbers, rows["time"])
        if floats := [name for name in _FLOAT_COLUMNS if name in inputs]:
            inputs |= dict.fromkeys(floats, _parse_numbers(rows))
        for edge in self._wanted_edges:
            inputs[edge] = rows["value"]
        if self.every is not None:
            inputs["time"] = _find_interval_starts(rows["time"], self.every)
        return inputs

    def _spell_out(self, summary: pa.Table) -> Iterator[pa.Table]:
        if self.by is None and not self._wanted_edges:
            yield summary
            return
        schema = self._make_summary_schema()
        for part in split_groups(summary):
            yield part.cast(schema)

    def _merge(self, summaries: pa.Table) -> pa.Table:
        if not summaries:  # Without keys, even no rows would give a group.
            return summaries
        merged = pa.table(self._group(_to_arrays(summaries), _MERGED_BY))
        return merged if self.edges else merged.filter(pc.greater(merged["count"], int64(0)))

    def _group(self, inputs: dict[str, pa.Array], functions: dict[str, str]) -> dict[str, pa.Array]:
        """Returns the columns of a summary. ``functions`` has Arrow's function for each number. There must be a row."""
        keys, edges = self._keys, self._wanted_edges
        aggregates = {name: functions[name] for name in self._numbers}
        table = pa.table(inputs)
        if edges and keys:
            table = table.append_column("rows", pa.arange(0, len(table)))
            aggregates["rows"] = "list"
        grouped = table.group_by(keys, use_threads=False).aggregate(list(aggregates.items()))
        summary = _to_arrays(grouped.rename_columns([*keys, *aggregates]))
        if not edges:
            return summary
        group_rows = summary.pop("rows") if keys else _make_single_group(len(table))
        for edge in edges:
            time = f"{edge}_time"
            summary[edge] = pick_values(
                edge, times=inputs[time], values=inputs[edge], group_rows=group_rows, group_times=summary[time]
            )
        return summary


def find_deciding_edges(aggregation: Aggregation) -> list[Edge]:
    """Like `Aggregation.edges`, but the ends may be those of each group of series."""
    if aggregation.every is not None or not set(aggregation.functions).issubset(EDGES):
        return []
    return [edge for edge in EDGES if edge in aggregation.functions]


def _join_small(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """To group a batch has a fixed cost, which is that of thousands of rows."""
    small: list[pa.RecordBatch] = []
    size = 0
    for rows in filter(None, batches):
        rows_bytes = rows.get_total_buffer_size()
        if small and (size + rows_bytes > _JOINED_BYTES or rows.schema != small[0].schema):
            yield join_batches(small)
            small, size = [], 0
        if rows_bytes > _JOINED_BYTES:
            yield rows
        else:
            small.append(rows)
            size += rows_bytes
    if small:
        yield join_batches(small)


def _to_arrays(table: pa.Table) -> dict[str, pa.Array]:
    return {name: column.combine_chunks() for name, column in zip(table.column_names, table.columns, strict=True)}


def _make_single_group(row_count: int) -> pa.ListArray:
    """Arrow has its function ``list`` only for groups with keys."""
    return pa.ListArray.from_arrays(pa.array([0, row_count], pa.int32()), pa.arange(0, row_count))


def _find_interval_starts(times: pa.Array, every: int) -> pa.Array:
    """The intervals are counted from 1970, in both directions."""
    length = int64(every)
    towards_1970 = pc.multiply(pc.divide(times, length), length)
    is_rounded_up = pc.greater(towards_1970, times)
    if not is_rounded_up.true_count:
        return towards_1970
    starts = pc.if_else(is_rounded_up, pc.subtract(towards_1970, length), towards_1970)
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
        rule="only count, first and last take strings and booleans",
        remedy="ask only for function=count, first or last, or select other points",
    )


def _to_floats(values: pa.Array) -> pa.Array:
    """Takes ``8i``, ``3u`` and ``0.5``. Raises ArrowInvalid."""
    if pa.types.is_dictionary(values.type):
        return _dictionary_to_floats(values)
    floats = pc.ascii_rtrim(values, "iu").cast(pa.float64())
    if pc.is_finite(floats).false_count:
        raise pa.ArrowInvalid("a value is not finite")
    return floats


def _dictionary_to_floats(values: pa.DictionaryArray) -> pa.Array:
    """The dictionary may also have the strings and booleans of other fields."""
    # To parse a small dictionary is faster than to find its used values, unless many of them fail to parse.
    is_small = len(values.dictionary) <= len(values)
    if is_small and not pc.starts_with(values.dictionary, '"').true_count:
        with suppress(pa.ArrowInvalid):
            return _to_floats(values.dictionary).take(values.indices)
    used = values.indices.dictionary_encode()
    return _to_floats(values.dictionary.take(used.dictionary)).take(used.indices)
