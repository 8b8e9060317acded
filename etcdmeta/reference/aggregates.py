"""`Aggregation`: the one query of the reference database, as an example for your own.

The front encodes it as the request. Each storage answers with `summarize`, and the front calls `combine` for all the
answers. A summary has sums and counts in place of means, because means cannot be combined.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, Self, get_args

import pyarrow as pa
import pyarrow.compute as pc
from pydantic import BaseModel, ConfigDict, PositiveInt, ValidationError

from etcdmeta.errors import InvalidQuery, QueriesUnsupported
from etcdmeta.model.times import MIN_TIME
from etcdmeta.node.batches import NO_ROWS, int64
from etcdmeta.node.queries import check_answer_size
from etcdmeta.node.series_keys import find_tag
from etcdmeta.node.table_column import find_inconvertible

Function = Literal["count", "sum", "min", "max", "mean"]
FUNCTIONS: tuple[Function, ...] = get_args(Function)

_MERGED_BY = {"count": "sum", "sum": "sum", "min": "min", "max": "max"}
"""For each column of a summary, the function that joins two summaries."""
_MIN_MERGED_ROWS = 100_000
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

    def summarize(self, batches: Iterable[pa.RecordBatch]) -> pa.Table:
        """A storage's answer. The rows may have any order. Raises `InvalidQuery`."""
        summaries = [self._summarize_batch(NO_ROWS)]
        room = _MIN_MERGED_ROWS
        for rows in batches:
            summary = self._summarize_batch(rows)
            summaries.append(summary)
            room -= len(summary)
            if room < 0:
                merged = self._merge(pa.concat_tables(summaries))
                check_answer_size(merged.nbytes)
                summaries, room = [merged], max(_MIN_MERGED_ROWS, len(merged))
        return self._merge(pa.concat_tables(summaries))

    def combine(self, answers: pa.Table) -> pa.Table:
        """The result, from the summaries of all storages. It has a row for each group with values, in their order."""
        if answers.column_names != [*self._keys, *self._summarized]:
            raise QueriesUnsupported(
                f"the storages have answered an aggregation with the columns {answers.column_names}",
                value=answers.column_names,
                remedy="let answer_query pass on the requests that it does not know; see `etcdmeta help queries`",
            )
        result = self._merge(answers)
        if "mean" in self.functions:
            result = result.append_column("mean", pc.divide(result["sum"], result["count"]))
        if self._keys:
            result = result.sort_by([(key, "ascending") for key in self._keys])
        return result.select([*self._keys, *dict.fromkeys(self.functions)])

    @property
    def _keys(self) -> list[str]:
        return [name for name, setting in (("time", self.every), ("tag", self.by)) if setting is not None]

    @property
    def _summarized(self) -> list[str]:
        needed = {"count", *self.functions}
        if "mean" in needed:
            needed.add("sum")
        return [name for name in _MERGED_BY if name in needed]

    def _summarize_batch(self, rows: pa.RecordBatch) -> pa.Table:
        needs_numbers = self._summarized != ["count"]
        columns = {"value": _parse_numbers(rows) if needs_numbers else rows["time"]}
        if self.every is not None:
            columns["time"] = _find_interval_starts(rows["time"], self.every)
        if self.by is not None:
            columns["tag"] = find_tag(rows["series"].dictionary, self.by).take(rows["series"].indices)
        return self._group(pa.table(columns), [("value", name) for name in self._summarized])

    def _merge(self, summaries: pa.Table) -> pa.Table:
        merged = self._group(summaries, [(name, _MERGED_BY[name]) for name in self._summarized])
        return merged.filter(pc.greater(merged["count"], int64(0)))  # Without keys, even no rows give a group.

    def _group(self, table: pa.Table, aggregates: list[tuple[str, str]]) -> pa.Table:
        grouped = table.group_by(self._keys, use_threads=False).aggregate(aggregates)
        return grouped.rename_columns([*self._keys, *self._summarized])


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
