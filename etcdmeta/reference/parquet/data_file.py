"""One Parquet file, in which a checksum covers every byte.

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
from typing import NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from etcdmeta.errors import ShardDamaged
from etcdmeta.node.batches import ROW_SCHEMA, Batch, renumber_names, replace_column
from etcdmeta.reference.parquet.file_list import FileName
from etcdmeta.replication.gate_file import READ_ERRORS

_FILE_SCHEMA = pa.schema([column.with_nullable(False) for column in ROW_SCHEMA])
_NAME_COLUMNS = ("series", "field")
_METADATA_KEY = b"etcdmeta"
_TRAILER_BYTES = 8
"""A Parquet file ends with the length of its metadata in four bytes, and with ``PAR1``."""
_MAX_DICTIONARY_BYTES = 1 << 30
"""Beyond this limit, the writer would spell out a long series key for each of its rows."""
_SAMPLED_VALUES = 2000


class EncodedFile(NamedTuple):
    """The bytes of a file, and the checksum for its name."""

    content: bytes
    checksum: int


class _RowGroup(NamedTuple):
    start: int
    end: int
    checksum: int


def encode_file(shard_id: int, rows: Batch, group_rows: int) -> EncodedFile:
    """Keeps the order of the rows, and cuts them into row groups of ``group_rows``."""
    sink = io.BytesIO()
    groups: list[_RowGroup] = []
    repeating = _find_repeating_columns(rows)
    with pq.ParquetWriter(
        sink,
        _FILE_SCHEMA,
        compression="zstd",
        use_dictionary=repeating,
        dictionary_pagesize_limit=_MAX_DICTIONARY_BYTES,
        column_encoding={"time": "DELTA_BINARY_PACKED", "version": "DELTA_BINARY_PACKED"},
        write_statistics=["time"],
        store_schema=False,
    ) as writer:
        start = 0
        for offset in range(0, len(rows), group_rows):
            writer.write_batch(_prepare_group(rows.slice(offset, group_rows), repeating))
            groups.append(_RowGroup(start, sink.tell(), zlib.crc32(sink.getvalue()[start:])))
            start = sink.tell()
        writer.add_key_value_metadata({_METADATA_KEY: json.dumps({"shard": shard_id, "row_groups": groups})})
    content = sink.getvalue()
    if _find_footer(content) != start:  # such a file would be acknowledged, and then count as damaged
        raise RuntimeError(f"pyarrow {pa.__version__} does not write a row group at once: install another version")
    return EncodedFile(content, zlib.crc32(content[start:]))


def _find_repeating_columns(rows: Batch) -> list[str]:
    """For the other columns, a dictionary would only cost time and space."""
    columns = [name for name in _NAME_COLUMNS if len(rows[name].indices.unique()) < len(rows)]
    sample = rows["value"][:_SAMPLED_VALUES]
    if 2 * len(sample.unique()) <= len(sample):
        columns.append("value")
    return columns


def _prepare_group(rows: Batch, repeating: Sequence[str]) -> Batch:
    """The writer stores unused names, too. And it spells out all names if a dictionary has one of them twice."""
    for name in _NAME_COLUMNS:
        if name in repeating and len(rows[name].dictionary) > 1:
            rows = replace_column(rows, name, renumber_names(rows[name]))
    return pa.RecordBatch.from_arrays(rows.columns, schema=_FILE_SCHEMA)


def _find_footer(content: bytes | memoryview) -> int:
    metadata_bytes = int.from_bytes(content[-_TRAILER_BYTES:][:4], "little")
    return max(0, len(content) - _TRAILER_BYTES - metadata_bytes)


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


class DataFile:
    """Reads an open file. The constructor and all methods raise `ShardDamaged`."""

    def __init__(self, shard_id: int, name: str, file: io.BufferedReader) -> None:
        self._shard_id = shard_id
        self._what = f"its file {name}"
        self._file = file
        self._content = memoryview(bytearray(os.fstat(file.fileno()).st_size))
        """Has the parts that were read, each in its place. Arrow decodes the very bytes that were checked."""
        self._load_footer(FileName.parse(name))
        self._parquet = pq.ParquetFile(pa.BufferReader(self._content), read_dictionary=_NAME_COLUMNS, pre_buffer=False)
        metadata = json.loads(self._parquet.metadata.metadata[_METADATA_KEY])
        if metadata["shard"] != shard_id:
            raise ShardDamaged(f"{self._what} is that of another shard", value=shard_id)
        self._groups = [_RowGroup(*group) for group in metadata["row_groups"]]

    @property
    def row_groups(self) -> range:
        return range(len(self._groups))

    def check(self) -> None:
        """Reads and checks all bytes, but decodes no rows."""
        if self._groups[-1].end != _find_footer(self._content):
            raise self._mismatch()
        for group in self._groups:
            self._load_group(group)

    def read(self) -> list[Batch]:
        """All rows, in the order of the file."""
        self.check()
        return self._decode(self.row_groups)

    def read_row_group(self, index: int) -> list[Batch]:
        self._load_group(self._groups[index])
        return self._decode([index])

    def _decode(self, indexes: Sequence[int]) -> list[Batch]:
        table = self._parquet.read_row_groups(indexes, use_threads=False)
        return [pa.RecordBatch.from_arrays(batch.columns, schema=ROW_SCHEMA) for batch in table.to_batches()]

    def _load_footer(self, name: FileName | None) -> None:
        size = len(self._content)
        if name is None or size < _TRAILER_BYTES:
            raise self._mismatch()
        self._load(size - _TRAILER_BYTES, size)
        if zlib.crc32(self._load(_find_footer(self._content), size)) != name.checksum:
            raise self._mismatch()

    def _load_group(self, group: _RowGroup) -> None:
        if zlib.crc32(self._load(group.start, group.end)) != group.checksum:
            raise self._mismatch()

    def _load(self, start: int, end: int) -> memoryview:
        part = self._content[start:end]
        with noticing_damage(self._shard_id, self._what):
            self._file.seek(start)
            self._file.readinto(part)
        return part

    def _mismatch(self) -> ShardDamaged:
        return ShardDamaged(f"{self._what} does not match its checksum", value=self._shard_id)
