"""Gives the nodes of the rig of parts directories of files, which a `DirectoryTransfer` copies."""

import asyncio
import threading

from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Delete, Put
from tests.rigs.parts import PartsRig
from tests.rigs.transfers import CHUNK_BYTES, DirectoryTransfer, checksum
from tests.rigs.waiting import TIMEOUT


def rig_with_files(world, folder, *, nodes=3, shards=1, replicas=1):
    """The first ``replicas`` nodes have the files of all shards."""
    place = PartsRig(world, folder).populate(nodes=nodes, replicas=replicas, shards=shards)
    for node_id in range(1, replicas + 1):
        for shard_id in place.shards:
            write_shard_files(folder_of(place, node_id) / str(shard_id))
    return place


def folder_of(place, node_id):
    return place.folder / f"node-{node_id}"


def write_shard_files(folder):
    (folder / "index").mkdir(parents=True)
    for name, size in (("data", 3 * CHUNK_BYTES + 17), ("index/empty", 0), ("index/one", 1)):
        (folder / name).write_bytes(bytes(n % 251 for n in range(size)))


def has_same_files(place, node_id, shard_id=1):
    return checksum(folder_of(place, node_id) / str(shard_id)) == checksum(folder_of(place, 1) / str(shard_id))


def make_transfer(place, node_id, kind=DirectoryTransfer, *, gate=None):
    return kind(folder_of(place, node_id), lambda other: folder_of(place, other), gate)


def copying_node(place, node_id, transfer=None, **options):
    """For ``with``."""
    return place.nodes[node_id].running(transfer or make_transfer(place, node_id), **options)


class CopyGate:
    """Stops copies in the middle until ``open`` is set. ``reached`` is set when the first one has stopped."""

    def __init__(self):
        self.reached, self.open = threading.Event(), threading.Event()
        self.jobs = []

    async def __call__(self, job, done):
        if job not in self.jobs:
            self.jobs.append(job)
        self.reached.set()
        await asyncio.to_thread(self.open.wait, TIMEOUT)


def replace_liveness(place, instance):
    """Replace the liveness record of node 2. Returns its create revision."""
    world = place.world
    if place.store.snapshot().tables.liveness.get(2):
        world.commit(Delete(world.keyspace.absolute(keys.liveness(2))))
    created = world.commit(Put(keys.liveness(2), encode_record(Liveness(node_id=2, instance=instance, since=1))))
    place.store.wait_for(lambda snapshot: snapshot.revision >= created.header.revision, TIMEOUT)
    return created.header.revision
