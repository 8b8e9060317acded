"""Checks a large protobuf message piece by piece, before it is decoded as a whole.

Two bytes of a damaged file can decode to an object of a hundred, and protobuf's runtime has no limit for that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

SMALL_BYTES: Final = 1 << 16
"""A message of this size is decoded at once."""
MAX_ITEMS: Final = 200_000
"""Of one field of a message, such as the databases, or the shards of a group. Shard groups have no limit."""
_MAX_VALUE_BYTES: Final = 3 << 19  # what etcd stores in one record


def find_missing_field(message_type: Any, content: memoryview) -> str:
    """Returns the path of a required field that is missing, or "". Raises `DecodeError`."""
    if len(content) <= SMALL_BYTES:
        message = message_type.FromString(bytes(content))
        return "" if message.IsInitialized() else str(message.FindInitializationErrors()[0])
    fields = message_type.DESCRIPTOR.fields
    names = {field.number: field.name for field in fields}
    types = {field.number: GetMessageClass(field.message_type) for field in fields if field.message_type}
    counts: Counter[str] = Counter()
    for number, value in split_fields(content):
        name = names.get(number, "unknown fields")
        if number in types and isinstance(value, memoryview):
            if missing := find_missing_field(types[number], value):
                return f"{name}[{counts[name]}].{missing}"
        elif isinstance(value, memoryview) and len(value) > _MAX_VALUE_BYTES:
            raise DecodeError(f"a value of {name} is larger than the limit of {_MAX_VALUE_BYTES:,} bytes")
        elif number in types:
            name = "unknown fields"
        counts[name] += 1
        if counts[name] > MAX_ITEMS and name != "ShardGroups":
            raise DecodeError(f"it has more than the limit of {MAX_ITEMS:,} {name}")
    return next((name for name in message_type().FindInitializationErrors() if not counts[name]), "")


def split_fields(content: memoryview) -> Iterator[tuple[int, int | memoryview]]:
    """Yields the number and the value of each field. Raises `DecodeError`."""
    offset = 0
    while offset < len(content):
        tag, start = _read_varint(content, offset)
        number, wire_type = divmod(tag, 8)
        if not number or wire_type not in {0, 1, 2, 5}:
            raise DecodeError("a field has an invalid tag")
        value: int | memoryview
        if wire_type == 0:
            value, offset = _read_varint(content, start)
        elif wire_type == 2:
            length, start = _read_varint(content, start)
            value, offset = content[start : start + length], start + length
        else:
            offset = start + (8 if wire_type == 1 else 4)
            value = int.from_bytes(content[start:offset], "little")
        if offset > len(content):
            raise DecodeError("a field is longer than its message")
        yield number, value


def _read_varint(content: memoryview, offset: int) -> tuple[int, int]:
    value = 0
    for index, byte in enumerate(content[offset : offset + 10]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, offset + index + 1
    raise DecodeError("a number has no end")
