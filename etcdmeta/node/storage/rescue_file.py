"""The pages in the file in which a salvage keeps the valid rows. The whole file is compressed with gzip.

A page is a line of JSON. For a storage of columns it is a line with a length and a CRC-32, and then a Parquet file. In
any other form, the rows would need many times the space of their shard.
"""

from __future__ import annotations

import gzip
import io
import logging
import re
import zlib
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from etcdmeta.errors import PointsRefused
from etcdmeta.node.data import row_json
from etcdmeta.node.data.batches import Batch, renumber_names, replace_column, to_batch

log = logging.getLogger("etcdmeta.node")

_PARQUET_LINE = re.compile(rb"(?P<length>[0-9]{1,9}) (?P<checksum>[0-9]{1,10})\n")
_MAX_DICTIONARY_BYTES = 1 << 30


def encode_page(rows: Batch, *, as_columns: bool) -> bytes:
    if not (as_columns and rows):
        return row_json.encode_checked_rows(rows) + b"\n"
    for name in ("series", "field"):
        rows = replace_column(rows, name, renumber_names(rows[name]))
    sink = io.BytesIO()
    pq.write_table(
        pa.table(rows),
        sink,
        compression="zstd",
        use_dictionary=["series", "field", "value"],
        dictionary_pagesize_limit=_MAX_DICTIONARY_BYTES,
        column_encoding=dict.fromkeys(("time", "version"), "DELTA_BINARY_PACKED"),
        write_statistics=False,
    )
    content = sink.getvalue()
    return b"%d %d\n%b" % (len(content), zlib.crc32(content), content)


def load_pages(path: Path) -> Iterator[Batch]:
    try:
        with gzip.open(path, "rb") as file:
            for line in file:
                if header := _PARQUET_LINE.fullmatch(line):
                    yield _decode_parquet(file.read(int(header["length"])), int(header["checksum"]))
                else:
                    yield row_json.decode_checked_rows(line)
    except (PointsRefused, gzip.BadGzipFile, EOFError, zlib.error):
        log.warning("%s is damaged, too; the rest of its rows is left out", path)


def _decode_parquet(content: bytes, checksum: int) -> Batch:
    if zlib.crc32(content) != checksum:
        raise PointsRefused("a page does not match its checksum")
    return to_batch(pq.ParquetFile(pa.BufferReader(content)).read(use_threads=False))
