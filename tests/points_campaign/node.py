"""The reference node as the campaign runs it: ``python PROGRAM [--without RULE] OPTIONS``.

Its copies and healings pause, as if shards were large, so that writes and faults fall into them. Its disk can be slow
or hang, and its clock can be wrong. Even its smallest shards travel as whole files. ``--without`` breaks the protocol,
to see that the campaign notices. `patch` fails if what it replaces was renamed.
"""

import asyncio
import os
import random
import socket
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from unittest.mock import patch

from etcdmeta import errors
from etcdmeta.copies.catching_up import CatchingUp
from etcdmeta.dataplane.streams import WORKING
from etcdmeta.model.routing import Route
from etcdmeta.node.asking import querying
from etcdmeta.node.asking.deletion.survey import Survey
from etcdmeta.node.data import pages, row_json
from etcdmeta.node.data.stamps import RULE_UNKNOWN
from etcdmeta.node.data.tombstone_set import TombstoneSet
from etcdmeta.node.owner.shards import GuardedShards
from etcdmeta.node.owner.versions import GuardedVersions
from etcdmeta.node.repair.healing import RowHealing
from etcdmeta.node.repair.sharing import RowSharing
from etcdmeta.node.repair.transfer import RowTransfer
from etcdmeta.node.storage import base as storage
from etcdmeta.node.storage import checked as checked_storage
from etcdmeta.node.storage import forms, shards
from etcdmeta.node.storage.erasure import Erasure
from etcdmeta.reference import damage, main, schema
from etcdmeta.reference.front import Front
from etcdmeta.reference.parquet import ParquetStorage, shard_folder, stored_list
from etcdmeta.reference.parquet.data_file import DataFile
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.storage import Storage
from etcdmeta.replication import Destination, gate
from etcdmeta.replication.gate_file import GateFile
from etcdmeta.replication.write import Write
from tests.points_campaign.clients import STALLED_BUFFER_BYTES
from tests.points_campaign.disks import Disk, ParquetOnDisk, SmallParquetOnDisk, SqliteOnDisk
from tests.points_campaign.foreign_block import OTHER_SHARD
from tests.rigs.wall_clock import obey_clock_error
from tests.rigs.whole_files import use_whole_files

PROGRAM = ("-m", __name__)
"""The arguments for Python."""


def wrap(owner, name, wrapper):
    """The wrapper gets the original as its first argument."""
    original = getattr(owner, name)
    patch.object(owner, name, lambda *args, **kwargs: wrapper(original, *args, **kwargs)).start()


async def copy_slowly(copy, transfer, job):
    await asyncio.sleep(random.uniform(0, 0.3))
    await copy(transfer, job)
    await asyncio.sleep(random.choice((0, 1, 2)))


async def judge_slowly(is_replaceable, healing, shard_id):
    """The campaign damages only copies that can be discarded. A salvage is always allowed, and must get faults, too."""
    may_discard = await is_replaceable(healing, shard_id)
    await asyncio.sleep(random.uniform(0, 0.3))
    return may_discard and random.random() < 0.5


async def read_with_small_buffer(read, front, request):
    if request.transport is not None:
        request.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, STALLED_BUFFER_BYTES)
    return await read(front, request)


def salvage_slowly(original, *arguments, **options):
    for step in original(*arguments, **options):
        time.sleep(0.2)
        yield step


def set_aside_slowly(original, files, shard_id):
    time.sleep(0.2)
    original(files, shard_id)
    time.sleep(0.3)


def slow_down(disk):
    def fsync(original, file):
        """The files of the gate and of the agent are on the same disk as the shards."""
        disk.wait_while_hanging()
        original(file)

    wrap(RowTransfer, "copy", copy_slowly)
    wrap(RowHealing, "_is_replaceable", judge_slowly)
    wrap(shards, "salvage", salvage_slowly)
    wrap(Storage, "set_aside", set_aside_slowly)
    wrap(ParquetStorage, "set_aside", set_aside_slowly)
    wrap(os, "fsync", fsync)
    wrap(Front, "read", read_with_small_buffer)


def skip_copying_owners():
    patch.object(Route, "write_set", property(lambda route: route.shard.serving_owners())).start()


def acknowledge_without_mark():
    def settle(original, write, part):
        is_stored = any(send.is_stored for send in part.sends.values())
        is_stale = any(isinstance(send.error, errors.StaleRoute) for send in part.sends.values())
        return (is_stored and not is_stale) or original(write, part)

    wrap(Write, "_settle", settle)


def admit_old_tokens():
    def check_owner(original, snapshot, use, ticket):
        original(snapshot, use, ticket._replace(token=sys.maxsize) if use is gate._Use.WRITE else ticket)

    wrap(gate, "_check_owner", check_owner)


def replace_the_file():
    async def copy(original, transfer, job):
        source = Destination(job.source.node_id, job.source.host, job.ticket)
        exported = [page async for page in transfer._peers.export(source) if page is not WORKING]
        await asyncio.sleep(random.uniform(0, 2))
        await transfer._shards.drop(job.shard.id)
        for page in exported:
            await transfer._shards.merge(job.shard.id, page)

    wrap(RowTransfer, "copy", copy)


def return_without_copy():
    async def copy(original, transfer, job):
        if not any(owner.attempt == job.attempt and owner.is_catching_up for owner in job.shard.owners):
            await original(transfer, job)

    wrap(RowTransfer, "copy", copy)


def never_return():
    wrap(CatchingUp, "find_next", lambda *_: None)


def trust_every_row():
    def load_group(original, file, group):
        with suppress(errors.ShardDamaged):
            original(file, group)
        file._loaded.add(group)

    for module in (forms, damage, pages, storage, row_json):
        wrap(module, "is_intact", lambda *_: True)
    wrap(DataFile, "_load_group", load_group)


def overlook_lost_files():
    def begin(original, files, shard_id):
        files.create(shard_id)
        return original(files, shard_id)

    def open_folder(original, folder, *arguments, **options):
        original(folder, *arguments, **options)
        state = folder.state
        listed = folder.file_list.remove([file for file in folder.files if file.name in state.missing])
        folder.state = state._replace(stored=state.stored._replace(listed=listed), missing=frozenset())

    wrap(Storage, "_transaction", begin)
    wrap(ShardFolder, "__init__", open_folder)
    wrap(checked_storage.CheckedShard, "_require_rows", lambda *_: None)


def never_salvage():
    wrap(RowHealing, "remove_damage", lambda *_: asyncio.sleep(0))


def share_nothing():
    wrap(RowSharing, "_repair", lambda *_: asyncio.sleep(0))


def trust_every_disk():
    wrap(GateFile, "find_disk_problem", lambda *_: "")


def trust_every_block():
    def read_as_any_shard(read, shard_id, *arguments):
        try:
            return read(shard_id, *arguments)
        except errors.ShardDamaged:
            return read(OTHER_SHARD, *arguments)

    wrap(schema, "read_name", lambda *_: 0)
    wrap(stored_list, "parse_list", read_as_any_shard)
    wrap(shard_folder, "DataFile", read_as_any_shard)
    wrap(DataFile, "_load_footer", lambda _, file, _name: file._load(0, len(file._content)))


def stay_inside_the_gate():
    async def scan(original, guarded, ask_gate, ticket, *arguments):
        async with ask_gate(ticket):
            async for page in original(guarded, ask_gate, ticket, *arguments):
                yield page

    wrap(GuardedShards, "_scan", scan)


def trust_the_clocks():
    wrap(GuardedVersions, "_answer", lambda *_: RULE_UNKNOWN)


def query_each_shard_alone():
    async def divide(_original, whole, _trim):
        return [whole._replace(shards=[shard]) for shard in whole.shards]

    wrap(querying, "divide", divide)


def copy_no_tombstones():
    wrap(RowTransfer, "_copy_tombstones", lambda *_: asyncio.sleep(0))


def accept_deleted_rows():
    wrap(TombstoneSet, "find_refusal", lambda *_: None)


def delete_by_the_clock():
    async def measure(original, *arguments):
        found = await original(*arguments)
        return found._replace(extent=found.extent._replace(version=0))

    wrap(Survey, "measure", measure)


def only_hide_deleted_rows():
    wrap(Erasure, "_scan", lambda *_: ())
    wrap(checked_storage.CheckedShard, "may_query_files", lambda *_: False)


REMOVALS = {
    "write-to-all": skip_copying_owners,
    "mark": acknowledge_without_mark,
    "floor": admit_old_tokens,
    "merge": replace_the_file,
    "return-by-copying": return_without_copy,
    "return": never_return,
    "checksums": trust_every_row,
    "notice-loss": overlook_lost_files,
    "salvage": never_salvage,
    "share": share_nothing,
    "notice-disk": trust_every_disk,
    "shard-names": trust_every_block,
    "leave-gate": stay_inside_the_gate,
    "order-versions": trust_the_clocks,
    "count-once": query_each_shard_alone,
    "copy-tombstones": copy_no_tombstones,
    "refuse-deleted": accept_deleted_rows,
    "greatest-version": delete_by_the_clock,
    "erase": only_hide_deleted_rows,
}


def choose_storage(folder):
    """One node keeps SQLite. Another is upgraded at its first restart, so that it has shards of both kinds."""
    is_first_start = not (folder / "agent").exists()
    if folder.name == "db-1" or (folder.name == "db-2" and is_first_start):
        return SqliteOnDisk
    return SmallParquetOnDisk if folder.name == "db-3" else ParquetOnDisk


def run():
    sys.argv.append("--no-sync")  # an agent that follows etcd's member list might find a way around its proxies
    folder = Path(sys.argv[sys.argv.index("--data-dir") + 1]).absolute()
    obey_clock_error(folder)
    disk = Disk(folder)
    slow_down(disk)
    use_whole_files()
    if sys.argv[1] == "--without":
        REMOVALS[sys.argv[2]]()
        del sys.argv[1:3]
    main(partial(choose_storage(folder), disk=disk))


if __name__ == "__main__":
    run()
