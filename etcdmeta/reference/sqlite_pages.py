"""Finds rows in a damaged SQLite file that SQLite cannot reach, because it needs the header and every page above a row.

This reads each page by itself, as https://www.sqlite.org/fileformat.html describes them. A table without row ids is
stored as an index, which has whole rows both in its leaves and in its interior pages.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from etcdmeta.node import Row
from etcdmeta.reference.schema import is_foreign_row

PAGE_BYTES = 4096
"""SQLite's default. The header of the file may be lost, so it is not asked."""
INTERIOR, LEAF = 0x02, 0x0A
POINTER_BYTES = 4
_MAX_LOCAL_BYTES = (PAGE_BYTES - 12) * 64 // 255 - 23
_MIN_LOCAL_BYTES = (PAGE_BYTES - 12) * 32 // 255 - 23
_INTEGER_BYTES = {1: 1, 2: 2, 3: 3, 4: 4, 5: 6, 6: 8}
_CONSTANTS = {0: None, 8: 0, 9: 1}
_FIRST_TEXT_TYPE = 13
_COLUMNS_IN_VERSION_1, _COLUMNS_IN_VERSION_2 = 5, 7

_ReadPage = Callable[[int], bytes]


def read_rows(path: Path, name: int = 0) -> Iterator[Row]:
    """Whatever looks like a row, in no order. The caller must check each. A file that cannot be opened has none.

    ``name``: that of the shard, as in the header. Rows with another one are left out.
    """
    try:
        file = path.open("rb")
    except (FileNotFoundError, IsADirectoryError, PermissionError):
        return
    with file:
        pages = -(-os.fstat(file.fileno()).st_size // PAGE_BYTES)
        read_page = partial(_read_page, file.fileno())
        for number in range(2, pages + 1):  # the first page has the header and the schema
            yield from _parse_page(read_page(number), read_page, pages, name)


def _read_page(descriptor: int, number: int) -> bytes:
    """Empty if the disk cannot return it."""
    try:
        return os.pread(descriptor, PAGE_BYTES, (number - 1) * PAGE_BYTES)
    except OSError:
        return b""


def _parse_page(page: bytes, read_page: _ReadPage, pages: int, name: int) -> Iterator[Row]:
    if not page or page[0] not in (INTERIOR, LEAF):
        return
    # An interior page has a pointer to a child at the end of its header, and at the start of each cell.
    child_bytes = POINTER_BYTES if page[0] == INTERIOR else 0
    cells, header_bytes = int.from_bytes(page[3:5]), 8 + child_bytes
    for at in range(header_bytes, min(header_bytes + 2 * cells, len(page)), 2):
        cell_at = int.from_bytes(page[at : at + 2]) + child_bytes
        with suppress(ValueError, IndexError):
            yield parse_record(read_payload(page, cell_at, read_page, pages), name)


def read_payload(page: bytes, at: int, read_page: _ReadPage, pages: int) -> bytes:
    """The record of a cell. The end of a long one is in a chain of further pages."""
    size, at = parse_varint(page, at)
    if size > pages * PAGE_BYTES:
        raise ValueError("the record is larger than the file")
    local = count_local_bytes(size)
    payload = bytearray(page[at : at + local])
    pointer = page[at + local : at + local + POINTER_BYTES]
    while len(payload) < size:
        more = read_page(int.from_bytes(pointer))
        if len(more) <= POINTER_BYTES:
            raise ValueError("the record is cut off")
        pointer = more[:POINTER_BYTES]
        payload += more[POINTER_BYTES:]
    return bytes(payload[:size])


def count_local_bytes(size: int) -> int:
    """How much of a record of this size is in its cell."""
    if size <= _MAX_LOCAL_BYTES:
        return size
    local = _MIN_LOCAL_BYTES + (size - _MIN_LOCAL_BYTES) % (PAGE_BYTES - POINTER_BYTES)
    return local if local <= _MAX_LOCAL_BYTES else _MIN_LOCAL_BYTES


def parse_record(record: bytes, name: int) -> Row:
    """A record has a header with the type of each column, and then their values."""
    value_at, type_at = parse_varint(record, 0)
    header_bytes = value_at
    values: list[int | str | None] = []
    while type_at < header_bytes:
        kind, type_at = parse_varint(record, type_at)
        value, size = _parse_value(record, value_at, kind)
        values.append(value)
        value_at += size
    if value_at != len(record) or len(values) not in (_COLUMNS_IN_VERSION_1, _COLUMNS_IN_VERSION_2):
        raise ValueError("not a record of a row")
    match [*values, None, None]:
        case [int(time), str(series), str(field), int(version), str(value), int() | None as checksum, time_check, *_]:
            if isinstance(time_check, int) and is_foreign_row(time, time_check, name):
                raise ValueError("a row of another shard")
            # Without a checksum, nothing else would show that zeros have replaced a part of the row.
            if checksum is not None or "\0" not in series + field + value:
                return Row(time, series, field, version, value, checksum)
    raise ValueError("not a valid row")


def _parse_value(record: bytes, at: int, kind: int) -> tuple[int | str | None, int]:
    """The value, and its size in the record."""
    if kind in _CONSTANTS:
        return _CONSTANTS[kind], 0
    if kind in _INTEGER_BYTES:
        size = _INTEGER_BYTES[kind]
        return int.from_bytes(record[at : at + size], signed=True), size
    if kind >= _FIRST_TEXT_TYPE and kind % 2:
        size = (kind - _FIRST_TEXT_TYPE) // 2
        return record[at : at + size].decode(), size
    raise ValueError("no column has this type")


def parse_varint(content: bytes, at: int) -> tuple[int, int]:
    """A number with seven bits in each byte, and the position behind it. Sizes never need the special ninth byte."""
    number = 0
    for position in range(at, at + 8):
        number = number << 7 | content[position] & 0x7F
        if content[position] < 0x80:
            return number, position + 1
    raise ValueError("the number is too long")
