"""Finds and reads the shards of a reference node, also while it runs.

A shard is a folder of Parquet files, or a SQLite file. This module uses no code of the storages, so that a mistake of
theirs cannot hide itself.
"""

from __future__ import annotations

import os
import sqlite3
import zlib
from contextlib import closing, suppress
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

LIST_NAME = "files.list"
JOURNAL_NAME = "files.journal"
UNREADABLE = (sqlite3.Error, OSError, UnicodeDecodeError, pa.ArrowException)
"""What the functions here raise for a locked or broken file."""

Key = tuple[int, str, str]
"""The time, the series and the field."""


def find_shard(folder: Path, shard_id: int) -> Path:
    """Its SQLite file if it has one, and otherwise its folder, which need not exist."""
    file = folder / f"{shard_id}.sqlite"
    return file if os.path.lexists(file) else folder / str(shard_id)


def find_shard_paths(folder: Path) -> dict[int, Path]:
    """By their ids. Files that were set aside do not count."""
    paths = (path for path in sorted(folder.glob("*")) if path.name.removesuffix(".sqlite").isdecimal())
    return {int(path.stem): path for path in paths}


def is_sqlite(path: Path) -> bool:
    return path.suffix == ".sqlite"


def read_shard_file(path: Path, lock_timeout: float = 30.0) -> set[str]:
    """One line for each field of each point. ``path``: see `find_shard`. A missing file has no points."""
    if is_sqlite(path):
        return _read_sqlite(path, lock_timeout)
    return {f"{series} {field}={value} {time}" for (time, series, field), value in read_parquet_values(path).items()}


# --- Parquet


def read_parquet_values(folder: Path) -> dict[Key, str]:
    """The newest value of each key."""
    contents = [content for name, content in read_listed_files(folder).items() if name.endswith(".parquet")]
    if not contents:
        return {}
    tables = [pq.ParquetFile(pa.BufferReader(content)).read(use_threads=False) for content in contents]
    oldest_first = pa.concat_tables(tables).sort_by([("version", "ascending"), ("value", "ascending")])
    keys = zip(*(oldest_first[name].to_pylist() for name in ("time", "series", "field")), strict=True)
    return dict(zip(keys, oldest_first["value"].to_pylist(), strict=True))


def read_listed_files(folder: Path) -> dict[str, bytes]:
    """The list, its journal and its files at one moment, by their names. Missing files are left out."""
    while listing := _read_listing(folder):
        names = _find_listed_names(listing)
        files = {}
        for name in names:
            # The node lists a file before it gives it its final name.
            content = _read_if_present(folder / f"{name}.new", folder / name)
            if content is not None:
                files[name] = content
        # If the list has changed, a compaction may have replaced the missing files.
        if len(files) == len(names) or _read_listing(folder) == listing:
            return listing | files
    return {}


def _read_listing(folder: Path) -> dict[str, bytes]:
    """The list and its journal, by their names. Without a list, the result is empty."""
    # In this order, a list that is replaced meanwhile has all changes of the journal.
    journal, listed = _read_if_present(folder / JOURNAL_NAME), _read_if_present(folder / LIST_NAME)
    if listed is None:
        return {}
    return {LIST_NAME: listed} if journal is None else {LIST_NAME: listed, JOURNAL_NAME: journal}


def _find_listed_names(listing: dict[str, bytes]) -> list[str]:
    """The Parquet files of the list, after those changes of the journal that match their checksums."""
    names = {word for word in listing[LIST_NAME].decode().split() if word.endswith(".parquet")}
    checksum, change = zlib.crc32(listing[LIST_NAME]), list[list[str]]()
    for line in listing.get(JOURNAL_NAME, b"").splitlines(keepends=True):
        if line == b"crc32 %08x\n" % checksum:
            names.update(words[0] for words in change if words[0] != "remove")
            names.difference_update(words[1] for words in change if words[0] == "remove")
            change = []
        elif line.startswith(b"crc32"):
            break
        else:
            change.append(line.decode(errors="replace").split())
        checksum = zlib.crc32(line, checksum)
    return sorted(names)


def _read_if_present(*paths: Path) -> bytes | None:
    """The content of the first one that exists."""
    for path in paths:
        with suppress(FileNotFoundError):
            return path.read_bytes()
    return None


# --- SQLite


def _read_sqlite(path: Path, lock_timeout: float) -> set[str]:
    if not path.exists():
        return set()
    with open_sqlite(path, lock_timeout) as connection:
        if not connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'points'").fetchall():
            return set()
        # As one row: between rows, other threads would run while the file is locked against the node's writes.
        query = "SELECT group_concat(series || ' ' || field || '=' || value || ' ' || time, char(10)) FROM points"
        [(text,)] = connection.execute(query).fetchall()
    return set(text.split("\n")) if text else set()


def open_sqlite(path: Path, lock_timeout: float = 30.0) -> closing[sqlite3.Connection]:
    """For ``with``. Never creates the file."""
    # Not read-only: SQLite must roll back what a killed node has left unfinished.
    return closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=rw", lock_timeout, uri=True))
