"""Rows in Arrow's IPC format, for the wire. etcdmeta/docs/wire.md describes it."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from contextlib import contextmanager

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.errors import PointsRefused
from etcdmeta.node.data.batches import ROW_SCHEMA, Batch, drop_unused_names, has_nulls
from etcdmeta.node.data.pages import count_text_bytes

_CHECKSUM_BYTES = 4
_MAX_TEXT_BYTES = 500_000_000
"""With each name spelled out. No body in JSON can have more."""
_TEXT_COLUMNS = 3
_MESSAGES = ("schema", "dictionary", "dictionary", "record batch")
_WRITING = pa.ipc.IpcWriteOptions(use_threads=False)
_READING = pa.ipc.IpcReadOptions(use_threads=False)

# The numbers of fields in the tables of Arrow's Message.fbs.
_HEADER_OF_MESSAGE = 2
_DATA_OF_DICTIONARY = 1
_COMPRESSION_OF_BATCH = 3


class _Parts:
    """A file that only keeps what it is given."""

    closed = False

    def __init__(self) -> None:
        self.parts: list[bytes | pa.Buffer] = []
        self.write = self.parts.append


def encode_batch(batch: Batch) -> bytes:
    return b"".join(encode_table(drop_unused_names(batch)))


def encode_table(table: pa.Table | pa.RecordBatch) -> list[bytes | pa.Buffer]:
    """The parts of the body. They refer to the memory of the table, so a large one is not copied."""
    sink = _Parts()
    with pa.ipc.new_stream(sink, table.schema, options=_WRITING) as writer:
        writer.write(table)
    checksum = 0
    for part in sink.parts:
        checksum = zlib.crc32(part, checksum)
    return [*sink.parts, checksum.to_bytes(_CHECKSUM_BYTES)]


def decode_table(body: bytes | bytearray) -> pa.Table:
    """For the answer to a query, which has any columns. Raises `PointsRefused`."""
    with _opening(body) as stream:
        if any(map(may_be_compressed, pa.ipc.MessageReader.open_stream(stream))):
            raise _refusal("they are not compressed")
        table = pa.ipc.open_stream(stream, options=_READING).read_all()
        table.validate(full=True)
    return table


def decode_batch(body: bytes) -> Batch:
    """Raises `PointsRefused`."""
    with _opening(body) as stream:
        batch = _read_stream(stream)
    if has_nulls(batch) or pc.min(pc.binary_length(batch["series"].dictionary)).as_py() == 0:
        raise _refusal("they have no null, and no empty series")
    # No series, field or value is longer than the body. For a small one, that bound saves half of the decoding.
    most_text_bytes = len(batch) * _TEXT_COLUMNS * len(body)
    if most_text_bytes > _MAX_TEXT_BYTES and count_text_bytes(batch) > _MAX_TEXT_BYTES:
        raise _refusal(f"their texts have at most {_MAX_TEXT_BYTES:,} bytes, counting the names once for each row")
    return batch


@contextmanager
def _opening(body: bytes | bytearray) -> Iterator[pa.Buffer]:
    stream = memoryview(body)[:-_CHECKSUM_BYTES]
    if zlib.crc32(stream).to_bytes(_CHECKSUM_BYTES) != body[-_CHECKSUM_BYTES:]:
        raise _refusal("they end with their CRC-32")
    try:
        yield pa.py_buffer(stream)
    except PointsRefused:
        raise
    except (pa.ArrowException, OSError, ValueError, struct.error):
        raise _refusal("they are a valid stream of Arrow") from None


def _read_stream(stream: pa.Buffer) -> Batch:
    for message, expected in zip(pa.ipc.MessageReader.open_stream(stream), _MESSAGES, strict=True):
        if message.type != expected or may_be_compressed(message):
            raise _refusal("they are one record batch with its two dictionaries, and are not compressed")
    reader = pa.ipc.open_stream(stream, options=_READING)
    if reader.schema != ROW_SCHEMA:
        raise _refusal(f"they have the columns {', '.join(ROW_SCHEMA.names)}, in the types of the wire")
    batch = reader.read_next_batch()
    batch.validate(full=True)
    return batch


def may_be_compressed(message: pa.ipc.Message) -> bool:
    """pyarrow would unpack a message to any size, and has no way to ask this."""
    if message.metadata_version != pa.ipc.MetadataVersion.V5:
        return True
    if message.type == "schema":
        return False
    metadata = message.metadata.to_pybytes()
    (table,) = struct.unpack_from("<I", metadata)
    steps = [_HEADER_OF_MESSAGE, _DATA_OF_DICTIONARY] if message.type == "dictionary" else [_HEADER_OF_MESSAGE]
    for field in (*steps, _COMPRESSION_OF_BATCH):
        table = _find_subtable(metadata, table, field)
        if table is None:
            return False
    return True


def _find_subtable(metadata: bytes, table: int, field: int) -> int | None:
    """A table of FlatBuffers points to a list of 16-bit numbers: two sizes, then where each of its fields is."""
    (distance,) = struct.unpack_from("<i", metadata, table)
    (list_bytes,) = struct.unpack_from("<H", metadata, table - distance)
    entry = 2 * (2 + field)
    if entry >= list_bytes:
        return None
    (offset,) = struct.unpack_from("<H", metadata, table - distance + entry)
    if not offset:
        return None
    (to_subtable,) = struct.unpack_from("<I", metadata, table + offset)
    return int(table + offset + to_subtable)


def _refusal(rule: str) -> PointsRefused:
    return PointsRefused("invalid rows", rule=rule, remedy="see `etcdmeta help wire`")
