"""Backups of points in files, for a program. They are the same as the answers of ``/read?format=arrow``."""

from __future__ import annotations

import gzip
import os
import secrets
import zlib
from collections.abc import Iterator
from io import BufferedReader
from pathlib import Path
from typing import Any

import pyarrow as pa

from etcdmeta import clock
from etcdmeta.durable_files import write_atomically
from etcdmeta.errors import PointsRefused
from etcdmeta.node.data.batches import TRUE, has_nulls, to_batch
from etcdmeta.node.node import DatabaseNode
from etcdmeta.node.restore import Restore
from etcdmeta.node.tables.row_streams import ANOTHER_COPY, GZIP_MARK, STREAM_SCHEMA, StreamDecoder, StreamEncoder
from etcdmeta.node.tables.table_sources import count_rows, load_table, open_stream

_CHUNK_BYTES = 2**18


def save_points(rows: Any, path: str | os.PathLike[str]) -> int:
    """Writes ``node.read_columns(…)``, or any table with its five columns, to a backup. Returns the number of rows.

    The file appears, or replaces an older one, only when it is complete and on the disk. Only its owner can read it.
    Raises the errors of the read, `PointsRefused` for other columns, and OSError.
    """
    is_stream = count_rows(rows) is None
    batches = open_stream(rows) if is_stream else load_table(rows).to_batches()
    target = Path(path)
    encoder = StreamEncoder()
    count = 0
    with write_atomically(target, target.with_name(f".{target.name}.{secrets.token_hex(4)}")) as file:
        for batch in batches:
            file.write(encoder.encode(_convert(batch)))
            count += len(batch)
        file.write(encoder.finish())
    return count


def check_points(path: str | os.PathLike[str]) -> int:
    """Reads a whole backup of points, which may be compressed with gzip. Returns the number of its rows.

    Raises `PointsRefused` if it is cut off, changed or something else, and OSError.
    """
    with Path(path).open("rb") as file:
        return _check(file)


def restore_points(
    node: DatabaseNode, database: str, path: str | os.PathLike[str], *, policy: str = "", min_copies: int | None = None
) -> int:
    """Writes the rows of a backup with their versions, so newer values stay. Returns the number of rows.

    It begins with `check_points`, and stores nothing if that fails. Only a pipe is checked as it is read. Rows that
    are too old for the policy raise `PointsRefused` after all others are stored. If a write fails for good, this
    raises its cause, whose message says how many rows are stored. It is safe to repeat the call.

    This blocks. With asyncio, run it in a thread.
    """
    restore = Restore()
    with Path(path).open("rb") as file:
        if file.seekable():
            _check(file)
            file.seek(0)
        chunks = _read_chunks(file)
        while not restore.is_done:
            clock.sleep(restore.pause)
            with restore.step():
                while restore.needs_bytes:
                    restore.add(next(chunks, b""))
                node.write_columns(database, restore.take_rows(), policy=policy, min_copies=min_copies)
    return restore.stored_rows


def _check(file: BufferedReader) -> int:
    decoder = StreamDecoder()
    count = 0
    for chunk in _read_chunks(file):
        decoder.add(chunk)
        count += len(decoder.take_rows())
    decoder.finish()
    return count


def _read_chunks(file: BufferedReader) -> Iterator[bytes]:
    is_gzip = file.peek(len(GZIP_MARK)).startswith(GZIP_MARK)
    source = gzip.GzipFile(fileobj=file) if is_gzip else file
    try:
        while chunk := source.read(_CHUNK_BYTES):
            yield chunk
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        problem = "cut off" if isinstance(error, EOFError) else "damaged"
        rule = "gzip must be able to unpack all of it"
        raise PointsRefused(f"the backup is {problem}", value=file.name, rule=rule, remedy=ANOTHER_COPY) from None


def _convert(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Polars, pandas and DuckDB have their own types for texts."""
    if not set(STREAM_SCHEMA.names) <= set(batch.schema.names):
        raise _refuse_table(f"it has the columns {batch.schema.names}")
    rows = batch.select(STREAM_SCHEMA.names)
    if not pa.types.is_integer(rows["time"].type):  # A cast would take microseconds for nanoseconds.
        raise _refuse_table(f"its times have the type {rows['time'].type}")
    try:
        rows = to_batch(rows.append_column("checked", pa.repeat(TRUE, len(rows))))
    except pa.ArrowException as error:
        raise _refuse_table(str(error)) from None
    if has_nulls(rows):
        raise _refuse_table("it has a null")
    return rows.select(STREAM_SCHEMA.names)


def _refuse_table(problem: str) -> PointsRefused:
    return PointsRefused(
        f"cannot save the table: {problem}",
        rule="each row has the integers time and version, and the texts series, field and value",
        remedy="pass the result of read_columns without a layout",
    )
