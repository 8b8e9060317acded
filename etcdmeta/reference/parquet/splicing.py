"""Replaces some row groups of a Parquet file, and copies the bytes of the others.

Encoding takes several times as long as reading, and a compacted file has a series in few of its row groups.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping
from io import BytesIO
from typing import NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from etcdmeta.node.data.batches import ROW_SCHEMA, Batch
from etcdmeta.reference.parquet.data_file import (
    COMPACTED,
    EncodedFile,
    RowGroup,
    decode_metadata,
    encode_file,
    encode_metadata,
    find_footer,
)
from etcdmeta.reference.parquet.thrift import Struct, read_struct, write_struct

_MAGIC = b"PAR1"

# These are the ids of fields in Parquet's structs FileMetaData, KeyValue, RowGroup, ColumnChunk and ColumnMetaData.
_FILE_ROWS, _FILE_GROUPS, _FILE_PAIRS = 3, 4, 5
_PAIR_VALUE = 2
_GROUP_CHUNKS, _GROUP_ROWS, _GROUP_OFFSET, _GROUP_ORDINAL = 1, 3, 5, 7
_CHUNK_OFFSET, _CHUNK_COLUMN = 2, 3
_COLUMN_DATA_OFFSET, _COLUMN_DICTIONARY_OFFSET = 9, 11


class _Part(NamedTuple):
    """A row group, where it began in its file, and its entry in that file's footer."""

    content: bytes
    start: int
    entry: Struct


def replace_groups(shard_id: int, content: bytes, replacements: Mapping[int, Batch], memory_bytes: int) -> EncodedFile:
    """``content`` must be checked, and a row must remain. Raises NotImplementedError if it cannot read the footer."""
    footer = _read_footer(content)
    parts: list[_Part] = []
    for index, part in enumerate(_split(content, footer)):
        if index not in replacements:
            parts.append(part)
        elif replacements[index]:
            encoded = encode_file(shard_id, replacements[index], COMPACTED).content
            parts += _split(encoded, _read_footer(encoded))
    joined = _join(shard_id, parts, footer)
    return EncodedFile(joined, zlib.crc32(joined[find_footer(joined) :]), memory_bytes, *_read_time_range(joined))


def _read_footer(content: bytes) -> Struct:
    return read_struct(BytesIO(content[find_footer(content) :]))


def _split(content: bytes, footer: Struct) -> Iterator[_Part]:
    (pair,) = footer[_FILE_PAIRS].value
    _, groups = decode_metadata(pair[_PAIR_VALUE].value)
    for group, entry in zip(groups, footer[_FILE_GROUPS].value, strict=True):
        start = max(group.start, len(_MAGIC))  # The first checksum also covers the beginning of the file.
        yield _Part(content[start : group.end], start, entry)


def _join(shard_id: int, parts: list[_Part], footer: Struct) -> bytes:
    """Changes the footer and the entries."""
    content = bytearray(_MAGIC)
    groups: list[RowGroup] = []
    start = 0
    for part in parts:
        _move_entry(part.entry, len(content) - part.start)
        content += part.content
        groups.append(RowGroup(start, len(content), zlib.crc32(content[start:])))
        start = len(content)
    footer[_FILE_ROWS].value = sum(part.entry[_GROUP_ROWS].value for part in parts)
    footer[_FILE_GROUPS].value = [part.entry for part in parts]
    (pair,) = footer[_FILE_PAIRS].value
    pair[_PAIR_VALUE].value = encode_metadata(shard_id, groups)
    write_struct(content, footer)
    return bytes(content) + (len(content) - start).to_bytes(4, "little") + _MAGIC


def _move_entry(entry: Struct, distance: int) -> None:
    entry.pop(_GROUP_ORDINAL, None)  # It is optional, and would be wrong.
    offsets = [entry.get(_GROUP_OFFSET)]
    for chunk in entry[_GROUP_CHUNKS].value:
        column = chunk[_CHUNK_COLUMN].value
        offsets += [chunk.get(_CHUNK_OFFSET), column[_COLUMN_DATA_OFFSET], column.get(_COLUMN_DICTIONARY_OFFSET)]
    for offset in offsets:
        if offset is not None and offset.value:  # Zero means that there is none.
            offset.value += distance


def _read_time_range(content: bytes) -> tuple[int, int]:
    """Uses Arrow, so a footer that it cannot read never replaces a file."""
    metadata = pq.read_metadata(pa.BufferReader(content))
    column = ROW_SCHEMA.get_field_index("time")
    ranges = [metadata.row_group(index).column(column).statistics for index in range(metadata.num_row_groups)]
    return min(each.min for each in ranges), max(each.max for each in ranges)
