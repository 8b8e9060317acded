"""`BoundedModel`: decodes JSON from the network in bounded memory.

pydantic parses a whole text before it validates it, at 100 to 600 bytes for each value. Then it keeps an error for each
wrong element, with a copy of that element. So a few megabytes of ``[{},{},…]`` would take gigabytes.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, ClassVar, Self

from pydantic import BaseModel, GetCoreSchemaHandler
from pydantic_core import CoreSchema, from_json

MAX_VALUES = 500_000
"""A key counts as two values, because each unknown one may cause an error."""
MAX_CONTAINERS = 120_000
"""Lists and objects, which take the most memory. Both limits must admit the largest tombstone, because it is stored."""
JSON_LIMITS = f"at most {MAX_VALUES:,} values, of which at most {MAX_CONTAINERS:,} are lists or objects"

_COLLECTIONS = ("list", "tuple", "set", "frozenset", "dict")
_BYTES_PER_STRING = 8
"""The least average size of many distinct strings, with their quotes and commas."""
_COUNTED_BYTES = 65_536
_SMALL_BYTES = MAX_CONTAINERS
"""A text of this size is always within the limits, and takes little memory whatever is wrong with it."""
_PIECE_BYTES = 100_000
_MAX_STRINGS_IN_ROW = 8
_NEXT_ROW = re.compile(rb"[ \t\r\n]*,[ \t\r\n]*(?=\[)")


def _stop_at_first_error(schema: object) -> None:
    if isinstance(schema, dict):
        if schema.get("type") in _COLLECTIONS:
            schema["fail_fast"] = True
        for key, part in schema.items():
            if (schema.get("type"), key) != ("default", "default"):  # That is data, and may look like a schema.
                _stop_at_first_error(part)
    elif isinstance(schema, list | tuple):
        for part in schema:
            _stop_at_first_error(part)


class BoundedModel(BaseModel):
    """The base of each model that decodes what another process sends, and of the models inside it.

    Its collections stop at their first wrong element, without an annotation.
    """

    HAS_LONG_LISTS: ClassVar[bool] = False
    """Whether its lists of strings may be longer than `MAX_VALUES`, if the size of the text grows with them."""

    @classmethod
    def __get_pydantic_core_schema__(cls, source: type[BaseModel], handler: GetCoreSchemaHandler, /) -> CoreSchema:
        schema = handler(source)
        _stop_at_first_error(schema)
        return schema

    @classmethod
    def model_validate_json(cls, json_data: str | bytes | bytearray, **options: Any) -> Self:
        """Raises ValueError, also if the text is not `is_within_limits`."""
        if len(json_data) > _SMALL_BYTES:
            text = json_data.encode() if isinstance(json_data, str) else json_data
            if not is_within_limits(text, len(text) // _BYTES_PER_STRING if cls.HAS_LONG_LISTS else 0):
                raise ValueError(f"a text in JSON has {JSON_LIMITS}")
            # In JSON, the error for each missing field has a copy of the whole object. In Python it has a reference.
            cls.model_validate(from_json(json_data), strict=False)
        return super().model_validate_json(json_data, **options)


def is_within_limits(text: bytes | bytearray, more_commas: int = 0) -> bool:
    """Whether the text has `JSON_LIMITS`, apart from so many commas. It need not be valid, and is not parsed."""
    containers = keys = commas = 0
    for syntax in _leave_out_strings(text):
        containers += syntax.count(b"[") + syntax.count(b"{")
        keys += syntax.count(b":")
        commas += syntax.count(b",")
        values = containers + 2 * keys + max(0, commas - more_commas)
        if values > MAX_VALUES or containers > MAX_CONTAINERS:
            return False
    return True


def _leave_out_strings(text: bytes | bytearray) -> Iterator[bytes]:
    """Yields what is outside of the strings, in small parts."""
    masked, quotes = _mask_escapes(text), 0
    for start in range(0, len(masked), _COUNTED_BYTES):
        parts = masked[start : start + _COUNTED_BYTES].split(b'"')
        yield b"".join(parts[quotes % 2 :: 2])
        quotes += len(parts) - 1


def _mask_escapes(text: bytes | bytearray) -> bytes | bytearray:
    """Returns a text of the same length, in which each quote begins or ends a string."""
    return text.replace(b"\\\\", b"__").replace(b'\\"', b"__")


def split_rows(text: bytes) -> Iterator[bytes]:
    """Cuts a list of short, flat lists into several such lists, so that it may have any length.

    The pieces are all valid only if the text is. Where it has another shape, the rest of it is the last piece.
    """
    masked = _mask_escapes(text) if len(text) > _PIECE_BYTES else b""
    start, opening = 0, b""
    while (end := _find_end_of_piece(masked, start)) and (separator := _NEXT_ROW.match(text, end)):
        yield b"".join([opening, text[start:end], b"]"])
        start, opening = separator.end(), b"["
    yield opening + text[start:]


def _find_end_of_piece(masked: bytes | bytearray, start: int) -> int | None:
    """Returns the position behind the row that fills the piece. ``start`` is outside of a string."""
    position = start + _PIECE_BYTES
    for _ in range(_MAX_STRINGS_IN_ROW):
        bracket = masked.find(b"]", position)
        if bracket < 0:
            return None
        if masked.count(b'"', start, bracket) % 2 == 0:
            return bracket + 1
        position = masked.find(b'"', bracket)
        if position < 0:
            return None
    return None
