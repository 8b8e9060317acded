"""Builds a damaged shard again from its intact rows."""

from __future__ import annotations

import gzip
from collections.abc import Iterable

from etcdmeta.callbacks import run_callback
from etcdmeta.dataplane.storage.calls import NoRoom
from etcdmeta.dataplane.streams import WORKING
from etcdmeta.durable_files import make_private_folder, sync_folder, write_atomically
from etcdmeta.errors import ShardDamaged
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.batches import Batch
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.node.storage.base import ColumnStorage
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.intact_rows import BlockingPages, IntactRows
from etcdmeta.node.storage.rescue_file import encode_page, load_pages
from etcdmeta.node.storage.room import require_room
from etcdmeta.node.storage.shard_state import SalvageSteps
from etcdmeta.replication.markers import MarkerFolder


def has_valid_rows(shard: CheckedShard) -> bool:
    """Returns whether a salvage would find any row."""
    return any(rows is not WORKING for rows in IntactRows(shard, page_rows=1).read_all())


def salvage(shard: CheckedShard) -> SalvageSteps:
    """Leaves a shard that has only the valid rows, and takes writes.

    The rows wait in a file while the shard is replaced. So this can be interrupted at any point, and repeated.
    Raises `NoRoom` before it fills the disk.
    """
    replaced = MarkerFolder(shard.catalog.rescued.path / "replaced")
    if not shard.catalog.rescued.has(shard.id):
        replaced.remove(shard.id)
        yield from _rescue(shard, IntactRows(shard).read_all())
    # Only once, or each try on a full disk would set another unfinished shard aside.
    if not replaced.has(shard.id):
        shard.set_aside()
        replaced.add(shard.id)
    shard.begin_anew()
    try:
        yield from _fill(shard, load_pages(shard.catalog.rescued.file(shard.id)))
    except ShardDamaged:
        replaced.remove(shard.id)
        raise
    shard.catalog.rescued.remove(shard.id)
    replaced.remove(shard.id)
    shard.state.files.damage = None  # A verification between two steps takes the incomplete files for damaged ones.
    shard.scan(FIRST_KEY, MAX_TIME, 1)  # records the shard if it has rows


def _fill(shard: CheckedShard, pages: Iterable[Batch]) -> SalvageSteps:
    storage = shard.storage
    with shard.freeing_space():
        run_callback("create", storage.create, shard.id)
    for rows in pages:
        if rows:
            with shard.freeing_space():
                require_room(storage.folder)
                shard.form().merge(rows)
        yield WORKING


def _rescue(shard: CheckedShard, pages: BlockingPages) -> SalvageSteps:
    """Saves the rows in a file, which gets its name only when it is complete and durable."""
    folder, path = shard.storage.folder, shard.catalog.rescued.file(shard.id)
    with shard.freeing_space():
        # Without this, each try would read the shard and fill the disk up to the reserve again.
        require_room(folder, shard.state.files.rescue_bytes)
    make_private_folder(path.parent)
    sync_folder(folder)
    with (
        write_atomically(path, shard.unfinished_rescue) as file,
        gzip.open(file, "wb", compresslevel=1) as compressed,
    ):
        for rows in pages:
            if rows is not WORKING:
                compressed.write(encode_page(rows, as_columns=isinstance(shard.storage, ColumnStorage)))
            try:
                require_room(folder)
            except NoRoom:
                shard.state.files.rescue_bytes = file.tell()
                raise
            yield WORKING
