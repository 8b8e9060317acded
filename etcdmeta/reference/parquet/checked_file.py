"""A Parquet file in which a checksum covers every byte. Files of rows and indexes have this form.

Parquet's own checksums leave out the footer and the headers of pages. So the file's name has the CRC-32 of the footer,
and the footer has that of each row group. A reader can check one row group without reading the others.
"""

from __future__ import annotations

import errno
import io
import json
import os
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from etcdmeta.errors import ShardDamaged
from etcdmeta.reference.parquet.file_list import FileName
from etcdmeta.replication.gate_file import READ_ERRORS

_MAX_DICTIONARY_BYTES = 1 << 30
"""Beyond this limit, the writer would spell out a long name for each of its rows."""
_METADATA_KEY = b"etcdmeta"
_TRAILER_BYTES = 8
"""A Parquet file ends with the length of its metadata in four bytes, and with ``PAR1``."""
_SINK_BYTES = 65_536


class CheckedBytes(NamedTuple):
    """The bytes of a file, and the checksum for its name."""

    content: bytes
    checksum: int


class RowGroup(NamedTuple):
    """The range of its bytes in the file, and their checksum."""

    start: int
    end: int
    checksum: int


class _Footer(NamedTuple):
    metadata: pq.FileMetaData
    notes: dict[str, Any]
    groups: list[RowGroup]


class FooterCache:
    """Keeps so many parsed footers. To parse one takes half as long as to decode a row group, and about 150 KB."""

    def __init__(self, size: int) -> None:
        self.parse = lru_cache(size)(_parse_footer)


class CheckedWriter:
    """Encodes one file in memory. ``options`` are those of `pyarrow.parquet.ParquetWriter`."""

    def __init__(self, shard_id: int, schema: pa.Schema, **options: Any) -> None:
        self._shard_id = shard_id
        self._written = io.BytesIO()
        # Without a buffer, the writer would need the interpreter's lock for each header and page.
        self._sink = pa.BufferedOutputStream(pa.PythonFile(self._written, "w"), _SINK_BYTES)
        self._writer = pq.ParquetWriter(
            self._sink, schema, store_schema=False, dictionary_pagesize_limit=_MAX_DICTIONARY_BYTES, **options
        )
        self._groups: list[RowGroup] = []
        self._end = 0
        self._taken = 0

    def add_group(self, rows: pa.Table) -> None:
        self._writer.write_table(rows)
        self._sink.flush()
        start, self._end = self._end, self._taken + self._written.tell()
        self._groups.append(RowGroup(start, self._end, zlib.crc32(self._written.getbuffer()[start - self._taken :])))

    def take_bytes(self) -> bytes:
        """Returns the next bytes of the file. The result of `finish` lacks them."""
        content = self._written.getvalue()
        self._written.seek(0)
        self._written.truncate()
        self._taken += len(content)
        return content

    def finish(self, **notes: Any) -> CheckedBytes:
        """A reader gets the ``notes`` from the footer."""
        own = {"shard": self._shard_id, "row_groups": self._groups, **notes}
        self._writer.add_key_value_metadata({_METADATA_KEY: json.dumps(own)})
        self._writer.close()
        self._sink.flush()
        content = self._written.getvalue()
        end = self._end - self._taken
        if _find_footer(content) != end:  # such a file would be acknowledged, and then count as damaged
            raise RuntimeError(f"pyarrow {pa.__version__} does not write a row group at once: install another version")
        return CheckedBytes(content, zlib.crc32(content[end:]))


class CheckedFile:
    """Reads an open file, which may be closed after `check`. The constructor and all methods raise `ShardDamaged`.

    ``footers`` is for a reader that comes back for a few row groups at a time.
    """

    suffix: str

    def __init__(self, shard_id: int, name: str, file: io.BufferedIOBase, footers: FooterCache | None = None) -> None:
        self._shard_id = shard_id
        self._what = f"its file {name}"
        self._file = file
        self._content = memoryview(pa.allocate_buffer(file.seek(0, os.SEEK_END)))
        """Has the parts that were read, each in its place. Arrow decodes the very bytes that were checked."""
        self._load_footer(FileName.parse(name, self.suffix))
        parse = _parse_footer if footers is None else footers.parse
        self._footer = parse(bytes(self._content[_find_footer(self._content) :]))
        if self._footer.notes["shard"] != shard_id:
            raise ShardDamaged(f"{self._what} is that of another shard", value=shard_id)
        self._groups = self._footer.groups
        self._loaded: set[RowGroup] = set()

    @property
    def row_groups(self) -> range:
        return range(len(self._groups))

    @property
    def content(self) -> memoryview:
        """All bytes, after `check`."""
        return self._content

    def check(self) -> None:
        """Reads and checks all bytes, but decodes no rows."""
        if self._groups[-1].end != _find_footer(self._content):
            raise self._mismatch()
        self.check_groups(self.row_groups)

    def check_groups(self, indexes: Sequence[int]) -> None:
        """Like `check`, for these row groups."""
        for index in indexes:
            self._load_group(self._groups[index])

    def _decode(self, indexes: Sequence[int], columns: Sequence[str], dictionaries: Sequence[str]) -> pa.Table:
        self.check_groups(indexes)
        source = pa.BufferReader(self._content)
        file = pq.ParquetFile(source, metadata=self._footer.metadata, read_dictionary=dictionaries, pre_buffer=False)
        return file.read_row_groups(indexes, columns, use_threads=False)

    def _forget_bytes(self) -> None:
        """Frees the memory of what was read. Row groups can still be decoded, but `check` needs a new object."""
        self._content = memoryview(pa.allocate_buffer(len(self._content)))
        self._loaded.clear()

    def _load_footer(self, name: FileName | None) -> None:
        size = len(self._content)
        if name is None or size < _TRAILER_BYTES:
            raise self._mismatch()
        self._load(size - _TRAILER_BYTES, size)
        if zlib.crc32(self._load(_find_footer(self._content), size)) != name.checksum:
            raise self._mismatch()

    def _load_group(self, group: RowGroup) -> None:
        if group in self._loaded:
            return
        if zlib.crc32(self._load(group.start, group.end)) != group.checksum:
            raise self._mismatch()
        self._loaded.add(group)

    def _load(self, start: int, end: int) -> memoryview:
        part = self._content[start:end]
        with noticing_damage(self._shard_id, self._what):
            self._file.seek(start)
            size = self._file.readinto(part)
        if size != end - start:
            raise self._mismatch()
        return part

    def _mismatch(self) -> ShardDamaged:
        return ShardDamaged(f"{self._what} does not match its checksum", value=self._shard_id)


@contextmanager
def noticing_damage(shard_id: int, what: str) -> Iterator[None]:
    """For a block that reads ``what``. A lack of rights, memory or file descriptors is not damage."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR):
            raise ShardDamaged(f"{what} is missing", value=shard_id) from error
        if error.errno in READ_ERRORS:
            raise ShardDamaged(f"{what} cannot be read", value=shard_id) from error
        raise


def _find_footer(content: bytes | memoryview) -> int:
    metadata_bytes = int.from_bytes(content[-_TRAILER_BYTES:][:4], "little")
    return max(0, len(content) - _TRAILER_BYTES - metadata_bytes)


def _parse_footer(content: bytes) -> _Footer:
    metadata = pq.ParquetFile(pa.BufferReader(content)).metadata
    notes = json.loads(metadata.metadata[_METADATA_KEY])
    return _Footer(metadata, notes, list(map(RowGroup._make, notes.pop("row_groups"))))
