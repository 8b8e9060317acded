"""Builds a damaged shard again from its intact rows."""

from __future__ import annotations

import gzip
from collections.abc import Generator, Iterable

from etcdmeta.durable_files import sync_folder, write_atomically
from etcdmeta.errors import ShardDamaged
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.batches import Batch
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.node.storage.base import ColumnStorage
from etcdmeta.node.storage.checked import CheckedStorage
from etcdmeta.node.storage.intact_rows import IntactRows
from etcdmeta.node.storage.rescue_file import encode_page, load_pages
from etcdmeta.node.storage.room import NoRoom, require_room
from etcdmeta.replication.markers import MarkerFolder

Steps = Generator[None, None, None]
"""Blocking work that pauses after each page, so that it can be cancelled."""


def has_valid_rows(checked: CheckedStorage, shard_id: int) -> bool:
    """Whether a salvage would find any row."""
    return any(IntactRows(checked, shard_id, lambda: 1).read_all())


def salvage(checked: CheckedStorage, shard_id: int, page_rows: int) -> Steps:
    """Leaves a shard that has only the valid rows, and takes writes.

    The rows wait in a file while the shard is replaced. So this can be interrupted at any point, and repeated.
    Raises `NoRoom` before it fills the disk.
    """
    replaced = MarkerFolder(checked.rescued.path / "replaced")
    if not checked.rescued.has(shard_id):
        replaced.remove(shard_id)
        yield from _rescue(checked, shard_id, IntactRows(checked, shard_id, lambda: page_rows).read_all())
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
