"""Reads the valid rows of a damaged shard, and builds the shard again from them."""

from __future__ import annotations

import gzip
import logging
import zlib
from collections.abc import Generator, Iterable, Iterator
from itertools import chain, islice
from pathlib import Path

from etcdmeta.durable_files import sync_folder, write_atomically
from etcdmeta.errors import PointsRefused, ShardDamaged
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node import row_json
from etcdmeta.node.rows import FIRST_KEY, Row, RowKey, is_intact, key_before
from etcdmeta.node.storage.base import ShardStorage
from etcdmeta.node.storage.checked import CheckedStorage
from etcdmeta.replication.markers import MarkerFolder

log = logging.getLogger("etcdmeta.node")

Steps = Generator[None, None, None]
"""Blocking work that pauses after each page, so that it can be cancelled."""


def read_valid_page(checked: CheckedStorage, shard_id: int, after: RowKey, limit: int) -> list[Row]:
    """The next valid rows in the order of their keys, past any damage. Empty at the end. Damage is reported."""
    try:
        return checked.scan(shard_id, after, MAX_TIME, limit)
    except ShardDamaged:
        pass
    while limit:  # a shorter page may end before the damage
        if rows := _try_to_read(checked, shard_id, after, limit):
            return rows
        limit //= 4
    return _read_behind_damage(checked, shard_id, after)


def _try_to_read(checked: CheckedStorage, shard_id: int, after: RowKey, limit: int) -> list[Row] | None:
    """Empty at the end of the shard, and None if there is only damage."""
    try:
        rows = checked.scan_unchecked(shard_id, after, MAX_TIME, limit)
    except ShardDamaged:
        return None
    valid = {row.key: row for row in rows if is_intact(row) and row.key > after}
    return None if rows and not valid else [valid[key] for key in sorted(valid)]


def _read_behind_damage(checked: CheckedStorage, shard_id: int, after: RowKey) -> list[Row]:
    """Looks for the earliest later time from which the storage can read: in doubling steps, and then by bisection."""
    damaged, step = after.time, 1
    while True:
        readable = min(damaged + step, MAX_TIME)
        rows = _try_to_read(checked, shard_id, key_before(readable), 1)
        if rows is not None:
            break
        if readable == MAX_TIME:
            return []
        damaged, step = readable, 2 * step
    while readable - damaged > 1:
        middle = (damaged + readable) // 2
        earlier = _try_to_read(checked, shard_id, key_before(middle), 1)
        if earlier is None:
            damaged = middle
        else:
            readable, rows = middle, earlier
    return rows


def salvage(checked: CheckedStorage, shard_id: int, page_rows: int, *, keeps_unchecked_rows: bool) -> Steps:
    """Leaves a shard that has only the valid rows, and takes writes.

    The rows wait in a file while the shard is replaced. So this can be interrupted at any point, and repeated.
    """
    rescued = checked.rescued.file(shard_id)
    replaced = MarkerFolder(checked.rescued.path / "replaced")
    if not checked.rescued.has(shard_id):
        # After a restart, or if the whole disk was an older image, the files may turn out to be sound.
        for _ in () if checked.has_failed(shard_id) else _valid_pages(checked, shard_id, page_rows):
            yield
        if not checked.has_failed(shard_id):
            return
        replaced.remove(shard_id)
        pages = chain(_valid_pages(checked, shard_id, page_rows), _recovered_pages(checked, shard_id, page_rows))
        kept = pages if keeps_unchecked_rows else map(_without_unchecked_rows, pages)
        yield from _save_pages(rescued, checked.unfinished_rescue(shard_id), kept)
    # Only once, or each try on a full disk would set another unfinished shard aside.
    if not replaced.has(shard_id):
        checked.set_aside(shard_id)
        replaced.add(shard_id)
    checked.forget(shard_id)
    try:
        yield from _fill(checked.storage, shard_id, _load_pages(rescued))
    except ShardDamaged:
        replaced.remove(shard_id)
        raise
    checked.rescued.remove(shard_id)
    replaced.remove(shard_id)
    checked.scan(shard_id, FIRST_KEY, MAX_TIME, 1)  # records the shard if it has rows


def _fill(storage: ShardStorage, shard_id: int, pages: Iterable[list[Row]]) -> Steps:
    storage.create(shard_id)
    for rows in pages:
        if rows:
            storage.merge(shard_id, rows)
        yield


def _without_unchecked_rows(rows: list[Row]) -> list[Row]:
    return [row for row in rows if row.checksum is not None]


def _valid_pages(checked: CheckedStorage, shard_id: int, limit: int) -> Iterator[list[Row]]:
    after = FIRST_KEY
    while rows := read_valid_page(checked, shard_id, after, limit):
        after = rows[-1].key
        yield rows


def _recovered_pages(checked: CheckedStorage, shard_id: int, limit: int) -> Iterator[list[Row]]:
    rows = filter(is_intact, (Row(*row) for row in checked.storage.recover(shard_id)))
    while page := list(islice(rows, limit)):
        yield page


def _save_pages(path: Path, unfinished: Path, pages: Iterable[list[Row]]) -> Steps:
    """The file gets its name only when it is complete and durable."""
    path.parent.mkdir(exist_ok=True)
    sync_folder(path.parent.parent)
    with write_atomically(path, unfinished) as file, gzip.open(file, "wb", compresslevel=1) as compressed:
        for rows in pages:
            compressed.write(row_json.encode_checked_rows(rows) + b"\n")
            yield


def _load_pages(path: Path) -> Iterator[list[Row]]:
    try:
        with gzip.open(path, "rb") as file:
            yield from map(row_json.decode_checked_rows, file)
    except (PointsRefused, gzip.BadGzipFile, EOFError, zlib.error):
        log.warning("%s is damaged, too; the rest of its rows is left out", path)
