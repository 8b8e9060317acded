"""Reads the valid rows of a damaged shard, and builds the shard again from them."""

from __future__ import annotations

import gzip
from collections.abc import Generator, Iterable, Iterator

import pyarrow.compute as pc

from etcdmeta.durable_files import sync_folder, write_atomically
from etcdmeta.errors import ShardDamaged
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.batches import NO_ROWS, Batch, find_zeroed_keys, last_key
from etcdmeta.node.rows import FIRST_KEY, RowKey, key_before
from etcdmeta.node.storage.base import ColumnStorage
from etcdmeta.node.storage.checked import CheckedStorage
from etcdmeta.node.storage.rescue_file import encode_page, load_pages
from etcdmeta.node.storage.room import NoRoom, require_room
from etcdmeta.replication.markers import MarkerFolder

Steps = Generator[None, None, None]
"""Blocking work that pauses after each page, so that it can be cancelled."""


def read_valid_page(checked: CheckedStorage, shard_id: int, after: RowKey, limit: int) -> Batch:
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


def _try_to_read(checked: CheckedStorage, shard_id: int, after: RowKey, limit: int) -> Batch | None:
    """Empty at the end of the shard, and None if there is only damage."""
    try:
        valid = checked.scan_valid(shard_id, after, limit)
    except ShardDamaged:
        return None
    return valid.rows if valid.rows or valid.is_end else None


def _read_behind_damage(checked: CheckedStorage, shard_id: int, after: RowKey) -> Batch:
    """Looks for the earliest later time from which the storage can read: in doubling steps, and then by bisection."""
    damaged, step = after.time, 1
    while True:
        readable = min(damaged + step, MAX_TIME)
        rows = _try_to_read(checked, shard_id, key_before(readable), 1)
        if rows is not None:
            break
        if readable == MAX_TIME:
            return NO_ROWS
        damaged, step = readable, 2 * step
    while readable - damaged > 1:
        middle = (damaged + readable) // 2
        earlier = _try_to_read(checked, shard_id, key_before(middle), 1)
        if earlier is None:
            damaged = middle
        else:
            readable, rows = middle, earlier
    return rows


def has_valid_rows(checked: CheckedStorage, shard_id: int) -> bool:
    """Whether a salvage would find any row."""
    return any(_find_pages(checked, shard_id, 1))


def salvage(checked: CheckedStorage, shard_id: int, page_rows: int) -> Steps:
    """Leaves a shard that has only the valid rows, and takes writes.

    The rows wait in a file while the shard is replaced. So this can be interrupted at any point, and repeated.
    Raises `NoRoom` before it fills the disk.
    """
    replaced = MarkerFolder(checked.rescued.path / "replaced")
    if not checked.rescued.has(shard_id):
        replaced.remove(shard_id)
        yield from _rescue(checked, shard_id, _find_pages(checked, shard_id, page_rows))
    # Only once, or each try on a full disk would set another unfinished shard aside.
    if not replaced.has(shard_id):
        checked.set_aside(shard_id)
        replaced.add(shard_id)
    checked.begin_anew(shard_id)
    try:
        yield from _fill(checked, shard_id, load_pages(checked.rescued.file(shard_id)))
    except ShardDamaged:
        replaced.remove(shard_id)
        raise
    checked.rescued.remove(shard_id)
    replaced.remove(shard_id)
    checked.scan(shard_id, FIRST_KEY, MAX_TIME, 1)  # records the shard if it has rows


def _fill(checked: CheckedStorage, shard_id: int, pages: Iterable[Batch]) -> Steps:
    storage = checked.storage
    with checked.freeing_space(shard_id):
        storage.create(shard_id)
    for rows in pages:
        if rows:
            with checked.freeing_space(shard_id):
                require_room(storage.folder)
                checked.form(shard_id).merge(rows)
        yield


def _find_pages(checked: CheckedStorage, shard_id: int, limit: int) -> Iterator[Batch]:
    for rows in checked.form(shard_id).recover(_valid_pages(checked, shard_id, limit), limit):
        yield checked.tombstones(shard_id).hide_deleted(rows.filter(pc.invert(find_zeroed_keys(rows))))


def _valid_pages(checked: CheckedStorage, shard_id: int, limit: int) -> Iterator[Batch]:
    after = FIRST_KEY
    while rows := read_valid_page(checked, shard_id, after, limit):
        after = last_key(rows)
        yield rows


def _rescue(checked: CheckedStorage, shard_id: int, pages: Iterable[Batch]) -> Steps:
    """Saves the rows in a file, which gets its name only when it is complete and durable."""
    folder, path = checked.storage.folder, checked.rescued.file(shard_id)
    with checked.freeing_space(shard_id):
        # Without this, each try would read the shard and fill the disk up to the reserve again.
        require_room(folder, checked.rescue_bytes.get(shard_id, 0))
    path.parent.mkdir(exist_ok=True)
    sync_folder(folder)
    with (
        write_atomically(path, checked.unfinished_rescue(shard_id)) as file,
        gzip.open(file, "wb", compresslevel=1) as compressed,
    ):
        for rows in pages:
            compressed.write(encode_page(rows, as_columns=isinstance(checked.storage, ColumnStorage)))
            try:
                require_room(folder)
            except NoRoom:
                checked.rescue_bytes[shard_id] = file.tell()
                raise
            yield
