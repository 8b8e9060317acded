"""Converts the Parquet shards of a stopped reference node to SQLite files, which release 0.3.0 can read.

They can need 300 times as much space. The program first checks all shards and the free space. If it is
interrupted, nothing is lost: run it again before you start the node. It refuses a node from whose shards points were
deleted, because earlier releases would bring those back.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import pyarrow.compute as pc

from etcdmeta.agent.disk_space import read_space
from etcdmeta.durable_files import sync_folder
from etcdmeta.errors import Refused
from etcdmeta.model.names import pluralize
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.batches import Batch, int64, last_key, to_checked_rows
from etcdmeta.node.data.pages import MAX_PAGE_ROWS, PageBudget
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.reference.conversion import (
    HEAL_FIRST,
    Conversion,
    explaining_damage,
    give_to_owner_of,
    lock_shards,
    report,
)
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.parquet.scanning import Scanner
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.storage import Storage
from etcdmeta.replication.markers import MarkerFolder

_PROGRESS_SECONDS = 5
_PAGE_BYTES = 4096
_NUMBER_BYTES = 40
"""What a row of SQLite needs besides its texts."""
_MAX_INLINE_BYTES = 1000
"""A longer row takes a further page, which may stay nearly empty."""
_PAGE_USE = 0.8


class _ShardSize(NamedTuple):
    rows: int
    sqlite_bytes: int


def convert(data_dir: Path) -> int:
    """Returns the number of converted shards. Raises `EtcdMetaError`, OSError and `sqlite3.Error`."""
    with lock_shards(data_dir) as folder:
        _refuse_after_deletion(folder)
        if salvaged := MarkerFolder(folder / "gate.salvage").list_ids():
            raise Refused(f"the salvage of shard {min(salvaged)} is not finished", remedy=HEAL_FIRST)
        storage = ParquetStorage(folder)
        for shard_id in storage.parquet_shards():  # an interrupted run may have left a large file
            shutil.rmtree(storage.temporary_path(shard_id), ignore_errors=True)
        sizes = {shard_id: _check_shard(storage, shard_id) for shard_id in sorted(storage.parquet_shards())}
        _require_space(folder, sum(size.sqlite_bytes for size in sizes.values()))
        for number, (shard_id, size) in enumerate(sizes.items(), 1):
            report(f"shard {shard_id} ({number} of {len(sizes)}): converting {pluralize(size.rows, 'value')}")
            with explaining_damage(shard_id):
                _convert_shard(storage, shard_id, size)
        return len(sizes)


def _refuse_after_deletion(folder: Path) -> None:
    if shard_ids := MarkerFolder(folder / "gate.tombstones").list_ids():
        raise Refused(
            f"points were deleted from shard {min(shard_ids)}, and going back a release is not supported after a "
            "deletion, because earlier releases would bring the points back",
            remedy="stay on this release until the shards in gate.tombstones have expired or are dropped",
        )


def _read_pages(storage: ParquetStorage, shard_id: int) -> Iterator[Batch]:
    """Unlike `ParquetStorage.scan`, this also reads a shard that has a SQLite file already."""
    folder, scanner = ShardFolder(storage.shard_path(shard_id), shard_id), Scanner(storage.file_bytes)
    after = FIRST_KEY
    while page := scanner.scan(folder, after, MAX_TIME + 1, MAX_PAGE_ROWS):
        yield page
        after = last_key(page)


def _check_shard(storage: ParquetStorage, shard_id: int) -> _ShardSize:
    report(f"shard {shard_id}: checking")
    rows, sqlite_bytes = 0, 2 * _PAGE_BYTES
    with explaining_damage(shard_id):
        for page in _read_pages(storage, shard_id):
            rows += len(page)
            sqlite_bytes += _estimate_sqlite_bytes(page)
    # After an interruption, the file may have all these rows already.
    target = _sqlite_path(storage.folder, shard_id)
    present_bytes = target.stat().st_size if target.exists() else 0
    return _ShardSize(rows, max(0, sqlite_bytes - present_bytes))


def _estimate_sqlite_bytes(page: Batch) -> int:
    sizes = pc.add(pc.binary_length(page["value"]), int64(_NUMBER_BYTES))
    for names in (page["series"], page["field"]):
        sizes = pc.add(sizes, pc.binary_length(names.dictionary).take(names.indices))
    long_rows = pc.greater(sizes, int64(_MAX_INLINE_BYTES)).true_count
    return int(pc.sum(sizes).as_py() / _PAGE_USE + long_rows * _PAGE_BYTES)


def _require_space(folder: Path, needed_bytes: int) -> None:
    disk = read_space(folder)
    if disk is not None and disk.free_bytes < needed_bytes:
        raise Refused(
            f"the SQLite files need about {needed_bytes / 1e6:,.1f} MB, because they repeat the series key for each "
            f"value, but {folder} has only {disk.free_bytes / 1e6:,.1f} MB free",
            remedy="free some space, enlarge the disk, or move shards to other nodes",
        )


def _convert_shard(storage: ParquetStorage, shard_id: int, size: _ShardSize) -> None:
    if os.path.lexists(_sqlite_path(storage.folder, shard_id)):
        # The file is from an interrupted run, or from release 0.3.0, and may have rows of its own.
        _copy_rows(storage, Storage(storage.folder), shard_id, size)
    else:
        _build_sqlite_file(storage, shard_id, size)
    sync_folder(storage.folder)
    storage.drop_parquet_files(shard_id)


def _build_sqlite_file(storage: ParquetStorage, shard_id: int, size: _ShardSize) -> None:
    """The file gets its name when it is complete, or release 0.3.0 could serve a part of the shard as the whole."""
    scratch = Storage(storage.temporary_path(shard_id))
    built, target = _sqlite_path(scratch.folder, shard_id), _sqlite_path(storage.folder, shard_id)
    try:
        give_to_owner_of(storage.shard_path(shard_id), scratch.folder)
        scratch.create(shard_id)
        give_to_owner_of(storage.shard_path(shard_id), built)
        _copy_rows(storage, scratch, shard_id, size)
        target.with_suffix(".sqlite-journal").unlink(missing_ok=True)  # SQLite would apply that of a deleted file
        built.replace(target)
    finally:
        shutil.rmtree(scratch.folder, ignore_errors=True)


def _copy_rows(source: ParquetStorage, target: Storage, shard_id: int, size: _ShardSize) -> None:
    copied, reported_at = 0, time.monotonic()
    for page in _read_pages(source, shard_id):
        for part in PageBudget.AS_ROWS.split(page):
            target.merge(shard_id, to_checked_rows(part))
        copied += len(page)
        if time.monotonic() - reported_at >= _PROGRESS_SECONDS:
            report(f"shard {shard_id}: {copied:,} of {size.rows:,} values")
            reported_at = time.monotonic()


def _sqlite_path(folder: Path, shard_id: int) -> Path:
    return folder / f"{shard_id}.sqlite"


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code."""
    return Conversion("etcdmeta.reference.to_sqlite", __doc__, convert, removed="Parquet shards").run(arguments)


if __name__ == "__main__":
    raise SystemExit(main())
