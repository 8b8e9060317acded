"""A file of rows.

A reader must accept row groups that differ in their size, and in whether they have a dictionary of values.
"""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from etcdmeta.node.data.batches import (
    ROW_SCHEMA,
    Batch,
    drop_unused_names,
    is_surely_minimal,
    renumber_names,
    replace_column,
    time_range,
)
from etcdmeta.reference.parquet.checked_file import CheckedFile, CheckedWriter
from etcdmeta.reference.parquet.file_list import DATA_SUFFIX, FileName, ListedFile
from etcdmeta.reference.parquet.gaps import find_gaps
from etcdmeta.reference.parquet.group_sizes import widen_groups

GROUP_BYTES = 300_000
"""About the most memory of a compacted row group. A merge into a block has one of each file in memory."""
_NAME_COLUMNS = ("series", "field")
_FILE_SCHEMA = pa.schema([column.with_nullable(False) for column in ROW_SCHEMA])
_TINY_BYTES = 2500
"""The file of rows up to this size takes one block of the disk even without compression."""
_SHORT_VALUE_BYTES = 256
_CUT_MARGIN = 0.97
_LONG_KEYS_PER_GROUP = 4
_MAX_FIELD_GROWTH = 2
"""The names of fields in all row groups together take at most so many times the memory of the rows."""
_SAMPLED_VALUES = 2000
_DIFFERENCES = "DELTA_BINARY_PACKED"
_MIN_SAMPLED_NUMBERS = 256
"""For fewer, the choice of an encoding saves less than half a block of the disk."""
_FILLERS = pa.array(map(str, range(129)), pa.string())
"""From this size of a dictionary on, Parquet needs eight bits for an index."""


class FileStyle(NamedTuple):
    """How a file is written. Readers need not know it."""

    group_rows: int
    group_bytes: int | None
    series_codec: str
    zstd_level: int
    time_encodings: tuple[str, ...]
    version_encodings: tuple[str, ...]
    """The one that takes the least space is used. ``BYTE_STREAM_SPLIT`` is not for integers in DuckDB 1.5."""


FRESH = FileStyle(
    group_rows=131_072,
    group_bytes=None,
    series_codec="lz4",
    zstd_level=1,
    time_encodings=(_DIFFERENCES,),
    version_encodings=("PLAIN",),
)
"""Saves time, because the file of one write is soon replaced."""
COMPACTED = FileStyle(
    group_rows=16_384,
    group_bytes=GROUP_BYTES,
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
    gaps: str

    def describe(self, number: int) -> ListedFile:
        """Returns its line in the list, if it gets this number."""
        name = str(FileName(number, self.checksum))
        return ListedFile(name, len(self.content), self.memory_bytes, self.first_time, self.last_time, self.gaps)


def encode_file(shard_id: int, rows: Batch, style: FileStyle) -> EncodedFile:
    """Encodes the rows as a Parquet file, in the given order."""
    schema, values = _FILE_SCHEMA, rows["value"]
    memory_bytes = _measure_values(values)
    is_tiny = rows.get_total_buffer_size() <= _TINY_BYTES
    codecs = dict.fromkeys(ROW_SCHEMA.names, "zstd") | {"series": style.series_codec}
    # With many series, their keys are most of the bytes, and a higher level would take most of the time.
    levels = dict.fromkeys(codecs, style.zstd_level) | {"series": 1}
    dictionary_columns = list(_NAME_COLUMNS)
    group_rows = _choose_group_rows(rows, style)
    encodings: dict[str, str] = {}
    if not is_tiny and _do_values_repeat(values):
        dictionary_columns.append("value")
        values = _align_to_bytes(values)
        rows = replace_column(rows, "value", values)
        schema = schema.set(schema.get_field_index("value"), schema.field("value").with_type(values.type))
    elif not is_tiny:
        # Digits compress best without lengths between them, and without a long search for repetitions.
        encodings["value"], levels["value"] = "DELTA_LENGTH_BYTE_ARRAY", 1
    encodings["time"] = _choose_encoding(rows["time"][:group_rows], style.time_encodings)
    encodings["version"] = _choose_encoding(rows["version"][:group_rows], style.version_encodings)
    writer = CheckedWriter(
        shard_id,
        schema,
        compression="none" if is_tiny else codecs,
        compression_level=None if is_tiny else levels,
        use_dictionary=dictionary_columns,
        max_rows_per_page=group_rows,
        column_encoding=encodings,
        write_statistics=["time"],
        write_batch_size=8192,
    )
    for group in _cut_groups(rows, group_rows):
        columns = _prepare_group(group)
        writer.add_group(pa.Table.from_arrays(list(columns.values()), schema=schema))
        memory_bytes += sum(column.nbytes for name, column in columns.items() if name != "value")
    first_time, last_time = time_range(rows)
    gaps = find_gaps(rows["time"], first_time, last_time)
    # A node that adopts the file takes the gaps from its footer, and so need not decode it.
    finished = writer.finish(gaps=gaps) if gaps else writer.finish()
    return EncodedFile(*finished, memory_bytes, first_time, last_time, gaps)


def _choose_group_rows(rows: Batch, style: FileStyle) -> int:
    if style.group_bytes is None:
        return style.group_rows
    # Each row group repeats the keys of its series, so a very long one must not fill it.
    longest_key = pc.max(pc.binary_length(rows["series"].dictionary)).as_py()
    group_bytes = max(style.group_bytes, _LONG_KEYS_PER_GROUP * longest_key)
    memory_bytes = measure_memory(rows)
    group_rows = max(1, int(min(style.group_rows, group_bytes * len(rows) / memory_bytes)))
    return widen_groups(group_rows, [rows["field"]], _MAX_FIELD_GROWTH * memory_bytes)


def _cut_groups(rows: Batch, max_rows: int) -> Iterator[Batch]:
    """A group ends early if its last series begins in its second half. A read of that series then decodes only one."""
    while len(rows) > max_rows:
        series, half = rows["series"].indices, max_rows // 2
        begins_at = pc.index(series[half : max_rows + 1], series[max_rows]).as_py()
        count = half + begins_at if begins_at > 0 else max_rows
        yield rows[:count]
        rows = rows[count:]
    yield rows


def measure_memory(rows: Batch) -> int:
    """The bytes that the rows count for in the limits of compactions and scans."""
    return int(rows.drop_columns("value").nbytes) + _measure_values(rows["value"])


def count_fitting_rows(rows: Batch, max_bytes: int) -> int:
    """Returns how many of the first rows take at most so much memory. The first one always counts."""
    count, size = len(rows), measure_memory(rows)
    while count > 1 and size > max_bytes:
        # Rows differ in their size, so a cut by their number aims a little lower.
        count = max(1, int(count * _CUT_MARGIN * max_bytes / size))
        size = measure_memory(drop_unused_names(rows[:count]))
    return count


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
    # The first rows of a block may all be those of one constant field.
    sample = values.take(pa.arange(0, len(values), len(values) // _SAMPLED_VALUES + 1))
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


class DataFile(CheckedFile):
    """Decodes the rows of a file."""

    suffix = DATA_SUFFIX

    @property
    def total_rows(self) -> int:
        return int(self._footer.metadata.num_rows)

    @property
    def gaps(self) -> str:
        """See `ListedFile`."""
        return str(self._footer.notes.get("gaps", ""))

    def read(self) -> list[Batch]:
        """All rows, in the order of the file."""
        self.check()
        return self.read_groups(self.row_groups)

    def read_groups(self, indexes: Sequence[int]) -> list[Batch]:
        table = self._decode(indexes, ROW_SCHEMA.names, _NAME_COLUMNS)
        return [pa.RecordBatch.from_arrays(batch.columns, schema=ROW_SCHEMA) for batch in table.to_batches()]

    def read_columns(self, indexes: Sequence[int], columns: Sequence[str]) -> pa.Table:
        """Of these row groups. Values that the file has as a dictionary stay one, which is faster to decode."""
        values = self._footer.metadata.row_group(0).column(ROW_SCHEMA.get_field_index("value"))
        dictionaries = [*_NAME_COLUMNS, "value"] if values.has_dictionary_page else _NAME_COLUMNS
        return self._decode(indexes, columns, dictionaries)

    def count_rows(self, index: int) -> int:
        """Of one row group."""
        return int(self._footer.metadata.row_group(index).num_rows)
