"""Database nodes with directories of files, which copy the shards that the metadata request."""

from __future__ import annotations

import asyncio
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from etcdmeta.copies.copying import Copying, CopyJob, ShardTransfer
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Delete, Put
from etcdmeta.testing.transfers import CHUNK_BYTES, DirectoryTransfer, checksum
from tests.store.worlds import HOUR

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from etcdmeta.model.entities import ShardOwner
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.model.states import OwnerStatus
    from etcdmeta.store import MetaStore
    from tests.store.worlds import World

TIMEOUT = 30.0


class StorageNodes:
    """Nodes with a directory each, numbered from 1. The first ``replicas`` nodes have the files of all shards."""

    def __init__(self, store: MetaStore, folder: Path, *, nodes: int = 3, shards: int = 1, replicas: int = 1) -> None:
        self.store, self.folder = store, folder
        for number in range(replicas):
            store.add_node(f"n{number}:1")
        store.create_database("d", replicas=replicas, group_duration="1h")
        self.shards = [store.create_shard_group("d", "autogen", hour * HOUR).shards[0].id for hour in range(shards)]
        for number in range(replicas, nodes):
            store.add_node(f"n{number}:1")
        for node_id in range(1, replicas + 1):
            for shard_id in self.shards:
                write_shard_files(self.folder_of(node_id) / str(shard_id))

    def folder_of(self, node_id: int) -> Path:
        return self.folder / f"node-{node_id}"

    def owner(self, snapshot: Snapshot, node_id: int, shard_id: int = 1) -> ShardOwner | None:
        return snapshot.shard(shard_id).owner(node_id)

    def wait_status(self, node_id: int, status: OwnerStatus | None, shard_id: int = 1) -> ShardOwner | None:
        def reached(snapshot: Snapshot) -> tuple[ShardOwner | None] | None:
            owner = self.owner(snapshot, node_id, shard_id)
            return (owner,) if (None if owner is None else owner.status) == status else None

        return self.store.wait_for(reached, TIMEOUT)[0]  # type: ignore[index]

    def has_same_files(self, node_id: int, shard_id: int = 1) -> bool:
        return checksum(self.folder_of(node_id) / str(shard_id)) == checksum(self.folder_of(1) / str(shard_id))


def write_shard_files(folder: Path) -> None:
    (folder / "index").mkdir(parents=True)
    for name, size in (("data", 3 * CHUNK_BYTES + 17), ("index/empty", 0), ("index/one", 1)):
        (folder / name).write_bytes(bytes(n % 251 for n in range(size)))


class CopyGate:
    """Stops copies in the middle until ``open`` is set. ``reached`` is set when the first one has stopped."""

    def __init__(self) -> None:
        self.reached, self.open = threading.Event(), threading.Event()
        self.jobs: list[CopyJob] = []

    async def __call__(self, job: CopyJob, done: int) -> None:
        if job not in self.jobs:
            self.jobs.append(job)
        self.reached.set()
        await asyncio.to_thread(self.open.wait, TIMEOUT)


@contextmanager
def copying_node(
    place: StorageNodes, node_id: int, transfer: ShardTransfer | None = None, **fields: Any
) -> Iterator[Copying]:
    copying = Copying(
        place.store, node_id, transfer or DirectoryTransfer(place.folder_of(node_id), place.folder_of), **fields
    )
    copying.start()
    try:
        yield copying
    finally:
        copying.stop()


def report_live(world: World, store: MetaStore, *node_ids: int) -> None:
    """Create the liveness records of these nodes. They stay until `delete_liveness`."""
    for node_id in node_ids:
        liveness = Liveness(
            node_id=node_id, instance=1, since=1, host=f"n{node_id - 1}:1", agent_address=f"a{node_id}:1"
        )
        world.commit(Put(keys.liveness(node_id), encode_record(liveness)))
        record = store.snapshot().node(node_id).model_copy(update={"reports_liveness": True})
        world.put_record(keys.node(node_id), encode_record(record))
    store.read_consistent()


def delete_liveness(world: World, node_id: int) -> None:
    world.commit(Delete(world.keyspace.absolute(keys.liveness(node_id))))


def replace_liveness(world: World, place: StorageNodes, instance: int) -> int:
    """Replace the liveness record of node 2. Returns its create revision."""
    if place.store.snapshot().tables.liveness.get(2):
        world.commit(Delete(world.keyspace.absolute(keys.liveness(2))))
    created = world.commit(Put(keys.liveness(2), encode_record(Liveness(node_id=2, instance=instance, since=1))))
    place.store.wait_for(lambda snapshot: snapshot.revision >= created.header.revision, TIMEOUT)
    return created.header.revision
