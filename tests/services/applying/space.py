"""Writes what nodes report about their disks, their copies' sizes, and a copy that waits. Amounts are in MiB.

Each is written with a generation, so that `read_consistent` waits for it.
"""

from etcdmeta.model.entities import DiskUsage, Liveness
from etcdmeta.model.size_record import SizeReport
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record

MIB = 1 << 20


def report_disk(world, node, used, total=100):
    disk = DiskUsage(used_bytes=used * MIB, free_bytes=(total - used) * MIB, database_bytes=used * MIB)
    world.put_record(keys.liveness(node), encode_record(Liveness(node_id=node, instance=1, since=1, disk=disk)))


def report_sizes(world, node, *sizes):
    """For the shards 1, 2 and so on."""
    shards = tuple(range(1, len(sizes) + 1))
    report = SizeReport(node_id=node, page=0, shards=shards, sizes=tuple(size * MIB for size in sizes))
    world.put_record(keys.sizes(node, 0), encode_record(report))


def report_waiting(world, store, shard, node, missing):
    progress = store.read_consistent().progress(shard, node).model_copy(update={"missing_bytes": missing * MIB})
    world.put_record(keys.progress(progress.database_id, progress.policy_id, shard, node), encode_record(progress))
