"""One Parquet file, in which a checksum covers every byte.

Parquet's own checksums leave out the footer and the headers of pages. So the file's name has the CRC-32 of the footer,
and the footer has that of each row group. A reader can check one row group without reading the others.

A reader must accept row groups that differ in their size, and in whether they have a dictionary of values.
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
_CACHED_FOOTERS = 128
"""To parse one takes as long as to decode a row group. It then takes up to about 250 KB."""
_SINK_BYTES = 65_536
_TINY_BYTES = 2500
"""The file of rows up to this size takes one block of the disk even without compression."""
_SHORT_VALUE_BYTES = 256
_SAMPLED_VALUES = 2000
_DIFFERENCES = "DELTA_BINARY_PACKED"
_MIN_SAMPLED_NUMBERS = 256
"""For fewer, the choice of an encoding saves less than half a block of the disk."""
_FILLERS = pa.array(map(str, range(129)), pa.string())
"""From this size of a dictionary on, Parquet needs eight bits for an index."""


class FileStyle(NamedTuple):
    """How a file is written. Readers need not know it."""

    group_rows: int
    text_group_rows: int
    """A lower limit for values without a dictionary, which take longer to decode."""
    series_codec: str
    zstd_level: int
    time_encodings: tuple[str, ...]
    version_encodings: tuple[str, ...]
    """The one that takes the least space is used. ``BYTE_STREAM_SPLIT`` is not for integers in DuckDB 1.5."""


FRESH = FileStyle(
    group_rows=131_072,
    text_group_rows=131_072,
    series_codec="lz4",
    zstd_level=1,
    time_encodings=(_DIFFERENCES,),
    version_encodings=("PLAIN",),
)
"""Saves time, because the file of one write is soon replaced."""
COMPACTED = FileStyle(
    group_rows=16_384,
    text_group_rows=4096,
    series_codec="zstd",
    zstd_level=5,
    time_encodings=("PLAIN", _DIFFERENCES),
    version_encodings=(_DIFFERENCES, "PLAIN"),
)
"""A read of one series decodes a whole row group. Smaller ones would take more space, and more time to write."""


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


class _Footer(NamedTuple):
    metadata: pq.FileMetaData
    shard_id: int
    groups: list[RowGroup]
    has_value_dictionary: bool


def encode_file(shard_id: int, rows: Batch, style: FileStyle) -> EncodedFile:
    """Encodes the rows as a Parquet file, in the given order."""
    written = io.BytesIO()
    # Without a buffer, the writer would need the interpreter's lock for each header and page.
    sink = pa.BufferedOutputStream(pa.PythonFile(written, "w"), _SINK_BYTES)
    groups: list[RowGroup] = []
    schema, values = _FILE_SCHEMA, rows["value"]
    memory_bytes = _measure_values(values)
    is_tiny = rows.get_total_buffer_size() <= _TINY_BYTES
    codecs = dict.fromkeys(ROW_SCHEMA.names, "zstd") | {"series": style.series_codec}
    # With many series, their keys are most of the bytes, and a higher level would take most of the time.
    levels = dict.fromkeys(codecs, style.zstd_level) | {"series": 1}
    dictionary_columns, group_rows = list(_NAME_COLUMNS), style.group_rows
    encodings: dict[str, str] = {}
    if not is_tiny and _do_values_repeat(values):
        dictionary_columns.append("value")
        values = _align_to_bytes(values)
        rows = replace_column(rows, "value", values)
        schema = schema.set(schema.get_field_index("value"), schema.field("value").with_type(values.type))
    elif not is_tiny:
        group_rows = min(group_rows, style.text_group_rows)
        # Digits compress best without lengths between them, and without a long search for repetitions.
        encodings["value"], levels["value"] = "DELTA_LENGTH_BYTE_ARRAY", 1
    encodings["time"] = _choose_encoding(rows["time"][:group_rows], style.time_encodings)
    encodings["version"] = _choose_encoding(rows["version"][:group_rows], style.version_encodings)
    with pq.ParquetWriter(
        sink,
        schema,
        compression="none" if is_tiny else codecs,
        compression_level=None if is_tiny else levels,
        use_dictionary=dictionary_columns,
        max_rows_per_page=group_rows,
        dictionary_pagesize_limit=_MAX_DICTIONARY_BYTES,
        column_encoding=encodings,
        write_statistics=["time"],
        write_batch_size=8192,
        store_schema=False,
    ) as writer:
        start = 0
        for offset in range(0, len(rows), group_rows):
            columns = _prepare_group(rows.slice(offset, group_rows))
            writer.write_table(pa.Table.from_arrays(list(columns.values()), schema=schema))
            sink.flush()
            memory_bytes += sum(column.nbytes for name, column in columns.items() if name != "value")
            groups.append(RowGroup(start, written.tell(), zlib.crc32(written.getbuffer()[start:])))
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


def _choose_encoding(sample: pa.Array, encodings: Sequence[str]) -> str:
    """Returns the encoding in which these times or versions are smallest. For very few, it returns the last one.

    Differences take less space if the series arrive in a fixed order, and up to three times as much if not.
    """
    if len(encodings) == 1 or len(sample) < _MIN_SAMPLED_NUMBERS:
        return encodings[-1]
    table = pa.table({"sample": sample})

    def measure(encoding: str) -> int:
        sink = io.BytesIO()
        pq.write_table(table, sink, compression="zstd", use_dictionary=False, column_encoding=encoding)
        return sink.tell()

    return min(encodings, key=measure)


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


@lru_cache(_CACHED_FOOTERS)
def _parse_footer(content: bytes) -> _Footer:
    metadata = pq.ParquetFile(pa.BufferReader(content)).metadata
    own = json.loads(metadata.metadata[_METADATA_KEY])
    values = metadata.row_group(0).column(ROW_SCHEMA.get_field_index("value"))
    return _Footer(metadata, own["shard"], list(map(RowGroup._make, own["row_groups"])), values.has_dictionary_page)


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
        self._content = memoryview(pa.allocate_buffer(os.fstat(file.fileno()).st_size))
        """Has the parts that were read, each in its place. Arrow decodes the very bytes that were checked."""
        self._load_footer(FileName.parse(name))
        self._footer = _parse_footer(bytes(self._content[_find_footer(self._content) :]))
        if self._footer.shard_id != shard_id:
            raise ShardDamaged(f"{self._what} is that of another shard", value=shard_id)
        self._groups = self._footer.groups
        self._loaded: set[RowGroup] = set()

    @property
    def row_groups(self) -> range:
        return range(len(self._groups))

    def check(self) -> None:
        """Reads and checks all bytes, but decodes no rows."""
        if self._groups[-1].end != _find_footer(self._content):
            raise self._mismatch()
        self.check_groups(self.row_groups)

    def check_groups(self, indexes: Sequence[int]) -> None:
        """Like `check`, for these row groups."""
        for index in indexes:
            self._load_group(self._groups[index])

    def read(self) -> list[Batch]:
        """All rows, in the order of the file."""
        self.check()
        return self._decode(self.row_groups)

    def read_row_group(self, index: int) -> list[Batch]:
        self._load_group(self._groups[index])
        return self._decode([index])

    def read_columns(self, indexes: Sequence[int], columns: Sequence[str]) -> pa.Table:
        """Of these row groups. Values that the file has as a dictionary stay one, which is faster to decode."""
        self.check_groups(indexes)
        dictionaries = [*_NAME_COLUMNS, "value"] if self._footer.has_value_dictionary else _NAME_COLUMNS
        return self._open(dictionaries).read_row_groups(indexes, columns, use_threads=False)

    def count_group_rows(self) -> list[int]:
        return [self._footer.metadata.row_group(index).num_rows for index in self.row_groups]

    def _open(self, dictionaries: Sequence[str]) -> pq.ParquetFile:
        source = pa.BufferReader(self._content)
        return pq.ParquetFile(source, metadata=self._footer.metadata, read_dictionary=dictionaries, pre_buffer=False)

    def _decode(self, indexes: Sequence[int]) -> list[Batch]:
        table = self._open(_NAME_COLUMNS).read_row_groups(indexes, use_threads=False)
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
            size = self._file.readinto(part)
        if size != end - start:
            raise self._mismatch()
        return part

    def _mismatch(self) -> ShardDamaged:
        return ShardDamaged(f"{self._what} does not match its checksum", value=self._shard_id)
