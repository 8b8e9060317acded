"""The rows of a read as one stream in Arrow's IPC format, which shows whether it is complete and unchanged.

Every reader of Arrow loads the stream. But those readers notice no changed value, and take a stream that ends between
two batches for complete. So each batch has a *checksum* in its custom metadata: the CRC-32 of the stream up to the end
of that batch, without the digits of the checksums. The last batch is empty, and no other is.

Backups have this format, so later releases must read it. schemas/formats.md describes it.
"""

from __future__ import annotations

import re
import struct
import zlib
from typing import NamedTuple

import pyarrow as pa

from etcdmeta.errors import PointsRefused
from etcdmeta.node.data.batches import drop_unused_names, has_nulls
from etcdmeta.node.data.pages import PageBudget, count_text_bytes
from etcdmeta.node.data.row_arrow import may_be_compressed
from etcdmeta.node.tables.conversion import KeyedShaper

STREAM_SCHEMA = KeyedShaper.schema.with_metadata({"etcdmeta.format": "1"})

_MAX_BATCH_BYTES = 100_000_000
"""A full page fits, even if it ends with the largest point. This also limits its texts, with each name spelled out."""
_MAX_METADATA_BYTES = 10_000
_MESSAGES_OF_BATCH = ("dictionary", "dictionary", "record batch")

_BLANK_CHECKSUM = {"etcdmeta.checksum": "crc32:00000000"}
_CHECKSUM = re.compile(rb"crc32:([0-9a-f]{8})")

_MESSAGE_MARK = b"\xff\xff\xff\xff"
_MESSAGE_PREFIX = struct.Struct("<4sI")
"""The mark, and the size of the metadata."""
_END_OF_STREAM = _MESSAGE_PREFIX.pack(_MESSAGE_MARK, 0)
_BODY_SIZE_ENTRY = 10
"""Where the list of a table's fields has ``bodyLength``, the fourth field of Message in Arrow's Message.fbs."""

GZIP_MARK = b"\x1f\x8b"
_SHOWN_BYTES = 200
_WRITING = pa.ipc.IpcWriteOptions(use_threads=False)
_READING = pa.ipc.IpcReadOptions(use_threads=False)
ANOTHER_COPY = "use another copy of the file, or save the points again"


class StreamEncoder:
    """Send what `encode` returns for each batch, and then what `finish` returns."""

    def __init__(self) -> None:
        self._crc = 0
        self._has_begun = False

    def encode(self, rows: pa.RecordBatch) -> bytes:
        """Returns the messages for ``rows``, which have the columns of `STREAM_SCHEMA`. This blocks."""
        return b"".join(self._encode_page(page) for page in PageBudget.AS_COLUMNS.split(rows))

    def finish(self) -> bytes:
        return self._encode_page(pa.RecordBatch.from_pylist([], STREAM_SCHEMA)) + _END_OF_STREAM

    def _encode_page(self, page: pa.RecordBatch) -> bytes:
        # A new writer repeats the dictionaries, so that a batch can be decoded without those before it.
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, STREAM_SCHEMA, options=_WRITING) as writer:
            writer.write_batch(drop_unused_names(page), custom_metadata=_BLANK_CHECKSUM)
        data = bytearray(sink.getvalue())
        schema, *_, batch = _find_messages(data, 1 + len(_MESSAGES_OF_BATCH))
        start = schema.end if self._has_begun else 0
        self._has_begun = True
        digits = _find_checksum(data, batch)
        assert digits is not None
        self._crc = _extend_crc(self._crc, data, slice(start, batch.end), digits)
        data[digits] = b"%08x" % self._crc
        return bytes(memoryview(data)[start : batch.end])


class StreamDecoder:
    """Takes a stream in chunks of any size, and returns only rows whose checksum it has checked."""

    def __init__(self) -> None:
        self._data = bytearray()
        self._position = 0
        """Of ``_data`` in the stream."""
        self._schema_message = b""
        self._crc = 0
        self._has_last_batch = False

    @property
    def waiting_bytes(self) -> int:
        return len(self._data)

    def add(self, chunk: bytes) -> None:
        self._data += chunk

    def take_rows(self) -> pa.Table:
        """The rows of the batches that have become complete. This blocks, and raises `PointsRefused`."""
        try:
            return pa.Table.from_batches(self._take_batches(), STREAM_SCHEMA)
        except PointsRefused:
            raise
        except (pa.ArrowException, OSError, ValueError, struct.error):
            raise self._refuse_damage("it must be valid Arrow, in batches of at most 100 MB") from None

    def finish(self) -> None:
        """Call this after the last `take_rows`. Raises `PointsRefused` unless the stream is complete."""
        if self._has_last_batch and self._data == _END_OF_STREAM:
            return
        size = self._position + len(self._data)
        problem = f"cut off after {size:,} bytes" if size else "empty"
        rule = "it must have a mark at its end, even if it has no rows"
        raise PointsRefused(f"the backup is {problem}", value=size, rule=rule, remedy=ANOTHER_COPY)

    def _take_batches(self) -> list[pa.RecordBatch]:
        if not self._schema_message:
            self._take_schema()
        batches = []
        while self._schema_message and not self._has_last_batch:
            messages = _find_messages(self._data, len(_MESSAGES_OF_BATCH))
            if not messages:
                break
            batch = self._take_batch(messages[-1])
            if batch:
                batches.append(batch)
            else:
                self._has_last_batch = True
        if self._has_last_batch and not _END_OF_STREAM.startswith(self._data):
            raise PointsRefused(
                f"the backup has other data behind its last batch, which ends at byte {self._position:,}",
                value=self._position,
                rule="a file has one stream, and nothing else",
                remedy=f"if you have joined files, restore each by itself; otherwise {ANOTHER_COPY}",
            )
        return batches

    def _take_schema(self) -> None:
        if not _MESSAGE_MARK.startswith(self._data[: len(_MESSAGE_MARK)]):
            raise _refuse_other_format(bytes(self._data[:_SHOWN_BYTES]))
        messages = _find_messages(self._data, 1)
        if not messages:
            return
        message = bytes(self._data[: messages[0].end])
        if not pa.ipc.read_schema(pa.py_buffer(message)).equals(STREAM_SCHEMA, check_metadata=True):
            raise _refuse_other_writer()
        self._schema_message = message
        self._crc = zlib.crc32(message)
        self._advance(len(message))

    def _take_batch(self, message: _Message) -> pa.RecordBatch:
        digits = _find_checksum(self._data, message)
        if digits is None:
            raise _refuse_other_writer()
        self._crc = _extend_crc(self._crc, self._data, slice(0, message.end), digits)
        if int(self._data[digits], 16) != self._crc:
            raise self._refuse_damage("each batch must match its checksum")
        batch = self._read_batch(pa.py_buffer(self._schema_message + self._data[: message.end]))
        self._advance(message.end)
        return batch

    def _read_batch(self, stream: pa.Buffer) -> pa.RecordBatch:
        """Any program can compute a checksum, so a matching one does not make the batch safe to use."""
        _, *messages = pa.ipc.MessageReader.open_stream(stream)
        if tuple(message.type for message in messages) != _MESSAGES_OF_BATCH:
            raise self._refuse_damage("each batch must follow its two dictionaries")
        if any(map(may_be_compressed, messages)):
            raise self._refuse_damage("its batches must not be compressed")
        batch = pa.ipc.open_stream(stream, options=_READING).read_next_batch()
        batch.validate(full=True)
        if has_nulls(batch):
            raise self._refuse_damage("it must have no null")
        if count_text_bytes(batch) > _MAX_BATCH_BYTES:
            raise self._refuse_damage(f"the texts of a batch's rows have at most {_MAX_BATCH_BYTES:,} bytes")
        return batch

    def _advance(self, size: int) -> None:
        del self._data[:size]
        self._position += size

    def _refuse_damage(self, rule: str) -> PointsRefused:
        message = f"the backup is damaged behind byte {self._position:,}"
        return PointsRefused(message, value=self._position, rule=rule, remedy=ANOTHER_COPY)


# --- Arrow's messages


class _Message(NamedTuple):
    """Where the parts of a message are."""

    metadata_start: int
    body_start: int
    end: int


def _find_messages(data: bytearray, count: int) -> list[_Message]:
    """So many messages from the start on, or none if they are incomplete. Raises ValueError and `struct.error`.

    pyarrow can only wait for the rest of a message, and would believe any size.
    """
    messages = []
    end = 0
    for _ in range(count):
        metadata_start = end + _MESSAGE_PREFIX.size
        if len(data) < metadata_start:
            return []
        mark, metadata_size = _MESSAGE_PREFIX.unpack_from(data, end)
        if mark != _MESSAGE_MARK or metadata_size > _MAX_METADATA_BYTES:
            raise ValueError("no message begins here")
        body_start = metadata_start + metadata_size
        if len(data) < body_start:
            return []
        end = body_start + _read_body_size(data[metadata_start:body_start])
        if end > _MAX_BATCH_BYTES:
            raise ValueError("the messages are too large")
        messages.append(_Message(metadata_start, body_start, end))
    return messages if end <= len(data) else []


def _read_body_size(metadata: bytearray) -> int:
    """A table of FlatBuffers points to a list of where its fields are. It leaves out a field that is 0."""
    (table,) = struct.unpack_from("<I", metadata)
    (distance,) = struct.unpack_from("<i", metadata, table)
    (list_bytes,) = struct.unpack_from("<H", metadata, table - distance)
    if list_bytes <= _BODY_SIZE_ENTRY:
        return 0
    (offset,) = struct.unpack_from("<H", metadata, table - distance + _BODY_SIZE_ENTRY)
    if not offset:
        return 0
    (size,) = struct.unpack_from("<Q", metadata, table + offset)
    return int(size)


def _find_checksum(data: bytearray, batch: _Message) -> slice | None:
    """Where its digits are. The metadata has no text of a user, which could look the same."""
    found = _CHECKSUM.search(data, batch.metadata_start, batch.body_start)
    return None if found is None else slice(*found.span(1))


def _extend_crc(crc: int, data: bytearray, covered: slice, digits: slice) -> int:
    with memoryview(data) as view:
        crc = zlib.crc32(view[covered.start : digits.start], crc)
        return zlib.crc32(view[digits.stop : covered.stop], crc)


# --- Files that are something else


def _refuse_other_format(beginning: bytes) -> PointsRefused:
    if beginning.startswith((b"ARROW1", b"PAR1")):
        return _refuse_other_writer()
    if beginning.startswith(GZIP_MARK):
        beginning = GZIP_MARK  # The rest would only hide the remedy.
        remedy = "unpack it, or send it with the header Content-Encoding: gzip"
    elif beginning.startswith(b'{"error"'):
        remedy = "the read has failed with this error, so save the points again"
    else:
        remedy = "unpack it if it is compressed; if it is line protocol, write it without format=arrow"
    shown = beginning.decode(errors="replace")
    return PointsRefused(
        f"this is not a backup of points: it begins with {shown!r}",
        value=shown,
        rule="a backup is the Arrow stream of /read?format=arrow or of save_points",
        remedy=remedy,
    )


def _refuse_other_writer() -> PointsRefused:
    return PointsRefused(
        "the file is damaged, or was written by another program or a newer release",
        rule="a backup has the columns and checksums of /read?format=arrow",
        remedy="use the file as the node has sent it, or save your table with etcdmeta.node.save_points",
    )
