"""Thrift's compact protocol, as far as the footers of this storage's files use it. pyarrow cannot edit a footer."""

from __future__ import annotations

from dataclasses import dataclass
from io import BytesIO
from typing import Any, TypeAlias

_BOOLEANS = (1, 2)
"""The type of such a field is also its value."""
_INTEGERS = (4, 5, 6)
_BINARY, _LIST, _STRUCT = 8, 9, 12
_MAX_NIBBLE = 15


@dataclass(slots=True)
class Field:
    """The value of a list is a Python list, whose items have the type ``item_type``."""

    type: int
    value: Any
    item_type: int = 0


Struct: TypeAlias = dict[int, Field]
"""The fields by their ids."""


def read_struct(source: BytesIO) -> Struct:
    """Raises NotImplementedError for other types."""
    struct: Struct = {}
    field_id = 0
    while header := source.read(1)[0]:
        step, kind = divmod(header, 16)
        field_id = field_id + step if step else _read_integer(source)
        struct[field_id] = _read_field(source, kind)
    return struct


def _read_field(source: BytesIO, kind: int) -> Field:
    if kind in _BOOLEANS:
        return Field(kind, None)
    if kind != _LIST:
        return Field(kind, _read_value(source, kind))
    count, item_type = divmod(source.read(1)[0], 16)
    if count == _MAX_NIBBLE:
        count = _read_size(source)
    return Field(kind, [_read_value(source, item_type) for _ in range(count)], item_type)


def _read_value(source: BytesIO, kind: int) -> int | bytes | Struct:
    if kind in _INTEGERS:
        return _read_integer(source)
    if kind == _STRUCT:
        return read_struct(source)
    if kind == _BINARY:
        return source.read(_read_size(source))
    raise NotImplementedError(f"the type {kind} of Thrift")


def _read_integer(source: BytesIO) -> int:
    number, is_negative = divmod(_read_size(source), 2)
    return ~number if is_negative else number


def _read_size(source: BytesIO) -> int:
    has_more, low_bits = divmod(source.read(1)[0], 128)
    return low_bits + 128 * _read_size(source) if has_more else low_bits


def write_struct(sink: bytearray, struct: Struct) -> None:
    previous_id = 0
    for field_id, field in struct.items():
        step = field_id - previous_id
        if 0 < step <= _MAX_NIBBLE:
            sink.append(16 * step + field.type)
        else:
            sink.append(field.type)
            _write_integer(sink, field_id)
        if field.type == _LIST:
            _write_list(sink, field)
        elif field.type not in _BOOLEANS:
            _write_value(sink, field.value)
        previous_id = field_id
    sink.append(0)


def _write_list(sink: bytearray, field: Field) -> None:
    count = len(field.value)
    sink.append(16 * min(count, _MAX_NIBBLE) + field.item_type)
    if count >= _MAX_NIBBLE:
        _write_size(sink, count)
    for item in field.value:
        _write_value(sink, item)


def _write_value(sink: bytearray, value: int | bytes | Struct) -> None:
    if isinstance(value, int):
        _write_integer(sink, value)
    elif isinstance(value, bytes):
        _write_size(sink, len(value))
        sink.extend(value)
    else:
        write_struct(sink, value)


def _write_integer(sink: bytearray, number: int) -> None:
    _write_size(sink, 2 * number if number >= 0 else 2 * ~number + 1)


def _write_size(sink: bytearray, size: int) -> None:
    while size >= 128:
        size, low_bits = divmod(size, 128)
        sink.append(128 + low_bits)
    sink.append(size)
