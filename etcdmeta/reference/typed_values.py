"""Reads values of line protocol whose types are not known in advance. One field can have values of several types."""

from __future__ import annotations

from typing import NamedTuple, Self

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import string
from etcdmeta.node.tables.wide_values import Spelling, parse_values

_INTEGER = "-?0*[0-9]{1,20}[iu]"
_INTEGER_TYPE = pa.decimal128(20)
"""It holds both the signed and the unsigned integers of 64 bits."""


class TypedValues(NamedTuple):
    """Each array has an item for each value, which is null if the value has another type."""

    strings: pa.StringArray
    numbers: pa.DoubleArray
    """The floats, and the integers as floats."""
    integers: pa.Decimal128Array
    booleans: pa.BooleanArray
    texts: pa.StringArray
    """All values as they were written. A program can store texts that have none of the types."""

    @classmethod
    def parse(cls, texts: pa.StringArray) -> Self:
        integers = pc.ascii_rtrim(_keep_matches(texts, _INTEGER), "iu")
        floats = _keep_matches(texts, Spelling.FLOAT.value)
        return cls(
            strings=parse_values(_keep_matches(texts, Spelling.STRING.value), pa.string()),
            numbers=pc.coalesce(integers, floats).cast(pa.float64()),
            integers=integers.cast(_INTEGER_TYPE),
            booleans=parse_values(_keep_matches(texts, Spelling.BOOLEAN.value), pa.bool_()),
            texts=texts,
        )

    def to_python(self) -> list[str | int | float | bool]:
        integers = [None if each is None else int(each) for each in self.integers.to_pylist()]
        others = (column.to_pylist() for column in (self.numbers, self.booleans, pc.coalesce(self.strings, self.texts)))
        return [next(each for each in forms if each is not None) for forms in zip(integers, *others, strict=True)]


def _keep_matches(texts: pa.StringArray, pattern: str) -> pa.StringArray:
    """The other texts become null."""
    return pc.if_else(pc.match_substring_regex(texts, f"^({pattern})$"), texts, string(None))
