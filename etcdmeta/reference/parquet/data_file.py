"""One Parquet file, in which a checksum covers every byte.

Parquet's own checksums leave out the footer and the headers of pages. So the file's name has the CRC-32 of the footer,
and the footer has that of each row group. A reader can check one row group without reading the others.

A reader must accept row groups that differ in their size, and in whether they have a dictionary of values.
"""

from __future__ import annotations

import errno
import hashlib
import io
import json
import os
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from etcdmeta.errors import ShardDamaged
from etcdmeta.node.data.batches import ROW_SCHEMA, Batch, is_surely_minimal, renumber_names, replace_column, time_range
from etcdmeta.reference.parquet.file_list import FileName
from etcdmeta.replication.gate_file import READ_ERRORS

_NAME_COLUMNS = ("series", "field")
_FILE_SCHEMA = pa.schema([column.with_nullable(False) for column in ROW_SCHEMA])
_METADATA_KEY = b"etcdmeta"
_TRAILER_BYTES = 8
"""A Parquet file ends with the length of its metadata in four bytes, and with ``PAR1``."""
_MAX_DICTIONARY_BYTES = 1 << 30
"""Beyond this limit, the writer would spell out a long series key for each of its rows."""
_SINK_BYTES = 65_536
_TINY_BYTES = 2500
"""The file of rows up to this size takes one block of the disk even without compression."""
_SHORT_VALUE_BYTES = 256
_SAMPLED_VALUES = 2000
_SAMPLED_VERSIONS = 16_384
_MIN_SAMPLED_VERSIONS = 256
"""For fewer, the choice of an encoding saves less than half a block of the disk."""
_FILLERS = pa.array(map(str, range(129)), pa.string())
"""From this size of a dictionary on, Parquet needs eight bits for an index."""


class FileStyle(NamedTuple):
    """How a file is written. Readers need not know it."""

    group_rows: int
    series_codec: str
    zstd_level: int
    version_encodings: tuple[str, ...]
    """The one that takes the least space is used. ``BYTE_STREAM_SPLIT`` is not for integers in DuckDB 1.5."""


FRESH = FileStyle(group_rows=131_072, series_codec="lz4", zstd_level=1, version_encodings=("PLAIN",))
"""Saves time, because the file of one write is soon replaced."""
COMPACTED = FileStyle(
    group_rows=32_768, series_codec="zstd", zstd_level=5, version_encodings=("DELTA_BINARY_PACKED", "PLAIN")
)


class EncodedFile(NamedTuple):
    """The bytes of a file, the checksum for its name, the size of its rows when they are read, and their times."""

    content: bytes
    checksum: int
    memory_bytes: int
    first_time: int
    last_time: int


class RowGroup(NamedTuple):
    """The range of its bytes in the file, and their checksum."""

    start: int
    end: int
    checksum: int


def encode_file(shard_id: int, rows: Batch, style: FileStyle) -> EncodedFile:
    """Encodes the rows as a Parquet file, in the given order."""
    written = io.BytesIO()
    # Without a buffer, the writer would need the interpreter's lock for each header and page.
    sink = pa.BufferedOutputStream(pa.PythonFile(written, "w"), _SINK_BYTES)
    groups: list[RowGroup] = []
    schema, values = _FILE_SCHEMA, rows["value"]
    memory_bytes = _measure_values(values)
    is_tiny = rows.get_total_buffer_size() <= _TINY_BYTES
    dictionary_columns = list(_NAME_COLUMNS)
    if not is_tiny and _do_values_repeat(values):
        dictionary_columns.append("value")
        values = _align_to_bytes(values)
        rows = replace_column(rows, "value", values)
        schema = schema.set(schema.get_field_index("value"), schema.field("value").with_type(values.type))
    codecs = dict.fromkeys(ROW_SCHEMA.names, "zstd") | {"series": style.series_codec}
    # With many series, their keys are most of the bytes, and a higher level would take most of the time.
    levels = dict.fromkeys(codecs, style.zstd_level) | {"series": 1}
    with pq.ParquetWriter(
        sink,
        schema,
        compression="none" if is_tiny else codecs,
        compression_level=None if is_tiny else levels,
        use_dictionary=dictionary_columns,
        max_rows_per_page=style.group_rows,
        dictionary_pagesize_limit=_MAX_DICTIONARY_BYTES,
        column_encoding={"time": "DELTA_BINARY_PACKED", "version": _choose_version_encoding(rows, style)},
        write_statistics=["time"],
        write_batch_size=8192,
        store_schema=False,
    ) as writer:
        start = 0
        for offset in range(0, len(rows), style.group_rows):
            columns = _prepare_group(rows.slice(offset, style.group_rows))
            writer.write_table(pa.Table.from_arrays(list(columns.values()), schema=schema))
            sink.flush()
            memory_bytes += sum(column.nbytes for name, column in columns.items() if name != "value")
            groups.append(RowGroup(start, written.tell(), zlib.crc32(written.getvalue()[start:])))
            start = written.tell()
        writer.add_key_value_metadata({_METADATA_KEY: json.dumps({"shard": shard_id, "row_groups": groups})})
    sink.flush()
    content = written.getvalue()
    if _find_footer(content) != start:  # such a file would be acknowledged, and then count as damaged
        raise RuntimeError(f"pyarrow {pa.__version__} does not write a row group at once: install another version")
    return EncodedFile(content, zlib.crc32(content[start:]), memory_bytes, *time_range(rows))


def measure_memory(rows: Batch) -> int:
    """The bytes that the rows count for in the limits of compactions and scans."""
    return int(rows.drop_columns("value").nbytes) + _measure_values(rows["value"])


def _measure_values(values: pa.Array) -> int:
    """Long texts count three times, because Parquet's reader and writer keep copies of them."""
    size: int = values.nbytes
    return size + 2 * max(0, size - _SHORT_VALUE_BYTES * len(values))


def _choose_version_encoding(rows: Batch, style: FileStyle) -> str:
    """Returns the style's encoding in which a sample of the versions is smallest.

    Differences take less space if the series arrive in a fixed order, and up to three times as much if not.
    """
    if len(style.version_encodings) == 1 or len(rows) < _MIN_SAMPLED_VERSIONS:
        return style.version_encodings[-1]
    sample = pa.table({"version": rows["version"][:_SAMPLED_VERSIONS]})

    def measure(encoding: str) -> int:
        sink = io.BytesIO()
        pq.write_table(sample, sink, compression="zstd", use_dictionary=False, column_encoding=encoding)
        return sink.tell()

    return min(style.version_encodings, key=measure)


def _do_values_repeat(values: pa.Array) -> bool:
    """For values that seldom repeat, a dictionary would only cost time and space."""
    sample = values[:_SAMPLED_VALUES]
    return 2 * len(sample.unique()) <= len(sample)


def _align_to_bytes(values: pa.Array) -> pa.Array:
    """Fills a small dictionary up with unused entries, so that each index takes a whole byte.

    zstd finds few repetitions among indexes of five to seven bits. Percentages thus take a third less space.
    """
    encoded = values.dictionary_encode()
    entries = encoded.dictionary
    if entries.nbytes > len(values) // 16:  # each row group would get all of this dictionary
        return values
    if 16 < len(entries) < len(_FILLERS):
        entries = pa.concat_arrays([entries, _FILLERS]).unique()[: len(_FILLERS)]
    return pa.DictionaryArray.from_arrays(encoded.indices, entries, safe=False)


def _prepare_group(rows: Batch) -> dict[str, pa.Array]:
    columns = dict(zip(ROW_SCHEMA.names, rows.columns, strict=True))
    return columns | {name: _minimize_dictionary(columns[name]) for name in _NAME_COLUMNS}


def _minimize_dictionary(column: pa.DictionaryArray) -> pa.DictionaryArray:
    """The writer stores unused names, too. And it spells out all names if the dictionary has one of them twice."""
    names = column.dictionary
    if len(names) == 1 or is_surely_minimal(column):
        return column
    has_unused_names = pc.inverse_permutation(column.indices, max_index=len(names) - 1).null_count > 0
    if has_unused_names:
        used = column.indices.dictionary_encode()
        names = names.take(used.dictionary)
        column = pa.DictionaryArray.from_arrays(used.indices, names, safe=False)
    if len(names) < len(column) and len(names.unique()) < len(names):
        return renumber_names(column)
    return column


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
    """Reads an open file, which may be closed after `check`. The constructor and all methods raise `ShardDamaged`."""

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
        self._groups = [RowGroup(*group) for group in metadata["row_groups"]]
        self._loaded: set[RowGroup] = set()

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

    def read_columns(self, index: int, columns: Sequence[str]) -> pa.RecordBatch:
        """Of one row group. Values that the file has as a dictionary stay one, which is faster to decode and filter."""
        self._load_group(self._groups[index])
        table = self._with_dictionaries.read_row_group(index, columns, use_threads=False)
        (rows,) = table.combine_chunks().to_batches()
        return rows

    def hash_column(self, index: int, column: str) -> bytes:
        """Row groups with the same hash have the same entries in this column, row by row. Decodes nothing."""
        self._load_group(self._groups[index])
        chunk = self._describe_column(index, column)
        start = chunk.dictionary_page_offset or chunk.data_page_offset
        return hashlib.sha256(self._content[start : start + chunk.total_compressed_size]).digest()

    @cached_property
    def _with_dictionaries(self) -> pq.ParquetFile:
        if not self._describe_column(0, "value").has_dictionary_page:
            return self._parquet
        return pq.ParquetFile(
            pa.BufferReader(self._content),
            metadata=self._parquet.metadata,
            read_dictionary=[*_NAME_COLUMNS, "value"],
            pre_buffer=False,
        )

    def _describe_column(self, index: int, column: str) -> pq.ColumnChunkMetaData:
        return self._parquet.metadata.row_group(index).column(ROW_SCHEMA.get_field_index(column))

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
            self._file.readinto(part)
        return part

    def _mismatch(self) -> ShardDamaged:
        return ShardDamaged(f"{self._what} does not match its checksum", value=self._shard_id)
