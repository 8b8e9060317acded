"""`TableColumn`: a part of one column of a program's table. Its errors name the column and the point."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, replace

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.errors import PointsRefused
from etcdmeta.node.data.batches import NAMES, TRUE, int64, is_text, renumber_names
from etcdmeta.node.data.points import refuse_point

Conversion = Callable[[pa.Array], pa.Array]

_LARGE_NAMES = pa.dictionary(pa.int32(), pa.large_string())


def is_text_map(kind: pa.DataType) -> bool:
    return pa.types.is_map(kind) and is_text(kind.key_type) and is_text(kind.item_type)


def find_inconvertible(values: pa.Array, convert: Conversion) -> int:
    """The index of the first value for which ``convert`` fails. Arrow's errors do not tell it."""

    def fails_until(index: int) -> bool:
        try:
            convert(values[: index + 1])
        except pa.ArrowInvalid:
            return True
        return False

    return bisect_left(range(len(values)), True, key=fails_until)


def trim_map(maps: pa.MapArray) -> pa.MapArray:
    """A slice still has the keys and items of the whole. The result has only its own."""
    start, end = maps.offsets[0], maps.offsets[-1]
    keys, items = maps.values[start.as_py() : end.as_py()].flatten()
    return pa.MapArray.from_arrays(pc.subtract(maps.offsets, start), keys, items)


@dataclass(frozen=True)
class TableColumn:
    """``first_number`` is that of the point with the first value. The points of a table count from 1."""

    name: str
    values: pa.Array
    first_number: int

    @classmethod
    def from_chunks(cls, name: str, chunks: pa.ChunkedArray, first_number: int) -> TableColumn:
        """The values become one valid array, of a type that Arrow's functions take."""
        given = cls(name, chunks, first_number)
        if is_text_map(chunks.type):
            given.require_values()
        return given.convert(_join_chunks, "invalid text", "texts must be UTF-8", "convert it from its encoding")

    def cut(self, start: int, end: int) -> TableColumn:
        return TableColumn(self.name, self.values[start:end], self.first_number + start)

    @property
    def is_all_null(self) -> bool:
        """NaN counts as null. Libraries can only guess the type of such a column."""
        return not self.values.is_null(nan_is_null=True).false_count

    def count_text_bytes(self) -> pa.Array | None:
        """For each point. None if the column is not one of texts."""
        values = self.values
        if is_text_map(values.type):
            sizes = pc.add(pc.binary_length(values.keys), pc.binary_length(values.items).fill_null(int64(0)))
            totals = pa.concat_arrays([pa.repeat(int64(0), 1), pc.cumulative_sum(sizes)]).take(values.offsets)
            return pc.subtract(totals[1:], totals[:-1])
        if not is_text(values.type):
            return None
        if pa.types.is_dictionary(values.type):
            return pc.binary_length(values.dictionary).take(values.indices).fill_null(int64(0))
        return pc.binary_length(values).fill_null(int64(0))

    # --- Conversions

    def convert(self, convert: Conversion, problem: str, rule: str, remedy: str) -> TableColumn:
        try:
            return replace(self, values=convert(self.values))
        except pa.ArrowInvalid:
            raise self.refusal(find_inconvertible(self.values, convert), problem, rule, remedy) from None

    def to_times(self) -> pa.Array:
        """In nanoseconds. A date, and a timestamp without a zone, count as UTC."""
        self.require_values()
        kind = self.values.type
        if pa.types.is_timestamp(kind) or pa.types.is_date(kind):
            nanoseconds = pa.timestamp("ns")
        elif pa.types.is_integer(kind):
            nanoseconds = pa.int64()
        else:
            raise self.refuse_type("a time is a timestamp, a date, or an integer of nanoseconds since 1970")
        rule = "a time is between the years 1677 and 2262"
        times = self.convert(lambda values: values.cast(nanoseconds), "a time out of range", rule, "check the unit")
        return times.values.view(pa.int64())

    def to_names(self) -> pa.DictionaryArray:
        """The dictionary has only names that are used."""
        if pa.types.is_dictionary(self.values.type):
            return renumber_names(self.values).cast(NAMES)
        return self.values.dictionary_encode().cast(NAMES)

    def to_texts(self) -> pa.StringArray:
        if pa.types.is_dictionary(self.values.type):
            return self.values.dictionary_decode().cast(pa.string())
        # The copy has small offsets, even if the slice lies behind 2 GB of other texts.
        return pa.concat_arrays([self.values]).cast(pa.string())

    # --- Refusals

    def require_values(self) -> None:
        if self.values.null_count:
            raise self.refuse_null(pc.index(self.values.is_null(), TRUE).as_py())

    def forbid(self, is_bad: pa.BooleanArray, problem: str, rule: str, remedy: str) -> None:
        if is_bad.true_count:
            raise self.refusal(pc.index(is_bad, TRUE).as_py(), problem, rule, remedy)

    def refuse_null(self, index: int) -> PointsRefused:
        return self.refusal(index, "a null", "this column needs values", "fill it in, or leave out the point")

    def refuse_type(self, rule: str) -> PointsRefused:
        kind = "string" if is_text(self.values.type) else self.values.type
        index = pc.index(self.values.is_valid(), TRUE).as_py()
        return self.refusal(index, f"the type {kind}", rule, "cast the column")

    def refusal(self, index: int, problem: str, rule: str, remedy: str) -> PointsRefused:
        return refuse_point(self.first_number + index, f"has {problem} in the column {self.name!r}", rule, remedy)


def _join_chunks(chunks: pa.ChunkedArray) -> pa.Array:
    """Texts that share their bytes are not spelled out yet, because that could take any amount of memory."""
    if pa.types.is_string_view(chunks.type):
        chunks = pa.chunked_array([chunks.combine_chunks().dictionary_encode()])
    kind = chunks.type
    if is_text_map(kind):
        chunks = pa.chunked_array([_enlarge_map(trim_map(chunk)) for chunk in chunks.chunks if chunk])
    elif is_text(kind) and pa.types.is_dictionary(kind):
        chunks = pa.chunked_array([renumber_names(chunk.cast(_LARGE_NAMES)) for chunk in chunks.chunks])
    elif is_text(kind):
        chunks = chunks.cast(pa.large_string())
    elif pa.types.is_dictionary(kind) and pa.types.is_primitive(kind.value_type):
        return chunks.cast(kind.value_type).combine_chunks()
    else:
        return chunks.combine_chunks()
    chunks.validate(full=True)
    return chunks.chunk(0) if chunks.num_chunks == 1 else chunks.combine_chunks()


def _enlarge_map(maps: pa.MapArray) -> pa.MapArray:
    """Casts the parts, because pyarrow up to at least 25 ends the process if it casts a whole map from DuckDB."""
    keys, items = maps.keys.cast(pa.large_string()), maps.items.cast(pa.large_string())
    return pa.MapArray.from_arrays(maps.offsets, keys, items)
