"""Spells typed values as the line protocol does, and reads them back: ``8i``, ``3u``, ``0.5``, ``true``, ``"text"``."""

from __future__ import annotations

from dataclasses import replace
from enum import Enum
from functools import partial

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import is_text, string
from etcdmeta.node.tables.table_column import TableColumn

FIELD_TYPE_RULE = "a field is an integer, a float, a decimal, a boolean or a string"
_NOTHING = string("")
_QUOTE = string('"')


class Spelling(Enum):
    """A type of the line protocol, with the pattern of its values."""

    INTEGER = r"-?[0-9]+i"
    UNSIGNED = r"[0-9]+u"
    FLOAT = r"-?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?"
    BOOLEAN = r"true|True|TRUE|false|False|FALSE|[tTfF]"
    STRING = r'(?s)"([^\\"]|\\.)*"'


_NUMBERS = {Spelling.INTEGER, Spelling.UNSIGNED, Spelling.FLOAT}
_SUFFIXES = {Spelling.INTEGER: string("i"), Spelling.UNSIGNED: string("u")}


def find_spelling(kind: pa.DataType) -> Spelling | None:
    """None if a field cannot have this type."""
    if pa.types.is_signed_integer(kind):
        return Spelling.INTEGER
    if pa.types.is_unsigned_integer(kind):
        return Spelling.UNSIGNED
    if pa.types.is_floating(kind) or pa.types.is_decimal(kind):
        return Spelling.FLOAT
    if pa.types.is_boolean(kind):
        return Spelling.BOOLEAN
    return Spelling.STRING if is_text(kind) else None


def spell_values(column: TableColumn, declared: pa.DataType | None) -> pa.StringArray:
    """Null stays null, and NaN becomes null. Raises `PointsRefused`."""
    if pa.types.is_floating(column.values.type):
        column = _check_floats(column)
    if column.is_all_null:
        return pa.nulls(len(column.values), pa.string())
    if declared is not None:
        column = _to_declared_type(column, declared)
    spelling = find_spelling(column.values.type)
    if spelling is None:
        raise column.refuse_type(FIELD_TYPE_RULE)
    if spelling is Spelling.STRING:
        escaped = pc.replace_substring(pc.replace_substring(column.to_texts(), "\\", "\\\\"), '"', '\\"')
        return pc.binary_join_element_wise(_QUOTE, escaped, _QUOTE, _NOTHING)
    texts = column.values.cast(pa.string())
    if spelling in _SUFFIXES:
        return pc.binary_join_element_wise(texts, _SUFFIXES[spelling], _NOTHING)
    return texts


def _check_floats(column: TableColumn) -> TableColumn:
    """They get 64 bits, because the shortest text of a smaller float is another number to most readers."""
    values = column.values.cast(pa.float64())
    column.forbid(pc.is_inf(values), "an infinity", "a float must be finite", "replace it with a number or a null")
    return replace(column, values=pc.if_else(pc.is_nan(values), pa.scalar(None, pa.float64()), values))


def _to_declared_type(column: TableColumn, declared: pa.DataType) -> TableColumn:
    """Numbers are converted: for example, pandas keeps integers as floats if one is missing."""
    given, wanted = find_spelling(column.values.type), find_spelling(declared)
    rule = f"the layout gives this field the type {declared}"
    if given in _NUMBERS and wanted in _NUMBERS:
        fit = partial(_fit_numbers, kind=declared)
        return column.convert(fit, "a number that does not fit", rule, "round it, or choose another type")
    if given is not wanted:
        raise column.refuse_type(rule)
    return column


def _fit_numbers(numbers: pa.Array, kind: pa.DataType) -> pa.Array:
    # Arrow's direct casts between floats and decimals can change the last digits.
    if pa.types.is_decimal(kind):
        return numbers.cast(pa.string()).cast(kind)
    if not pa.types.is_floating(kind):
        return numbers.cast(kind)
    if pa.types.is_decimal(numbers.type):
        numbers = numbers.cast(pa.string())
    return _to_floats(numbers, kind).cast(pa.float64())


def _to_floats(values: pa.Array, kind: pa.DataType) -> pa.Array:
    floats = values.cast(pa.float64()).cast(kind)
    if pc.is_inf(floats.cast(pa.float64())).true_count:
        raise pa.ArrowInvalid(f"a number is too large for {kind}")
    return floats


def parse_values(texts: pa.StringArray, kind: pa.DataType) -> pa.Array:
    """Raises ArrowInvalid if a text is not a value of this type. Null stays null."""
    spelling = find_spelling(kind)
    if spelling is None or pc.match_substring_regex(texts, f"^({spelling.value})$").false_count:
        raise pa.ArrowInvalid(f"a text is not a value of {kind}")
    if spelling is Spelling.STRING:
        return pc.replace_substring_regex(pc.utf8_slice_codeunits(texts, 1, -1), r'\\([\\"])', r"\1").cast(kind)
    if spelling is Spelling.BOOLEAN:
        return pc.starts_with(pc.ascii_lower(texts), "t")
    if spelling in _SUFFIXES:
        return pc.utf8_slice_codeunits(texts, 0, -1).cast(kind)
    return _to_floats(texts, kind) if pa.types.is_floating(kind) else texts.cast(kind)
