"""A cluster whose nodes have their shards in memory, and the ways to restore it."""

import asyncio
from contextlib import contextmanager

from etcdmeta.copies.copying import Copying, ShardTransfer
from etcdmeta.model.entities import ClusterRecord
from etcdmeta.model.files_after_restore_rules import kept_files
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import DeleteRange
from tests.store.worlds import HOUR, TIMEOUT, wait_until


class Disk(ShardTransfer):
    """``points``: a set for each shard. A copy replaces it, or adds to it if the node has a gate."""

    def __init__(self, site):
        self.site, self.points, self.looks = site, {}, 0
        self.gate, self.error, self.hangs, self.copies = None, None, False, 0

    async def copy(self, job):
        source = self.site.disks[job.source.node_id]
        self.copies += 1
        if source.error:
            raise source.error
        if source.hangs:
            await asyncio.Event().wait()
        if self.gate is None:
            self.points[job.shard.id] = set(source.points.get(job.shard.id, ()))
            return
        async with source.gate.export(str(job.ticket)) as shard_id:
            self.points.setdefault(shard_id, set()).update(source.points.get(shard_id, ()))
            await job.report(1, 1)

    async def drop(self, shard_id):
        del self.points[shard_id]

    async def shards(self):
        self.looks += 1
        return list(self.points)

    def settled(self):
        """The shards that are left after the node has had the chance to delete files."""
        enough = self.looks + 3
        wait_until(lambda: self.looks >= enough, "the node looks at its files")
        return set(self.points)


class Site:
    """Three nodes. Node 1 owns the shards 1 and 2 of the database "d"."""

    def __init__(self, world, cli, folder):
        self.world, self.cli, self.folder, self.store = world, cli, folder, world.open()
        self.disks = {node_id: Disk(self) for node_id in (1, 2, 3)}
        self.store.add_node("n1:1")
        self.store.create_database("d", group_duration="1h")
        self.write(0)
        self.write(1)
        self.store.add_node("n2:1")
        self.store.add_node("n3:1")

    def write(self, hour, database="d"):
        """Create a group with a point in each shard. Returns the shard of each node."""
        shards = self.store.create_shard_group(database, "autogen", hour * HOUR).shards
        for shard in shards:
            self.disks[shard.owners[0].node_id].points[shard.id] = {"first"}
        return {shard.owners[0].node_id: shard.id for shard in shards}

    def replicate(self, shard_id, source, target):
        self.store.begin_copy(shard_id, source, target)
        self.store.finish_copy(shard_id, target, self.store.snapshot().shard(shard_id).last_attempt)
        self.disks[target].points[shard_id] = set(self.disks[source].points[shard_id])

    def move(self, shard_id, source, target):
        self.replicate(shard_id, source, target)
        self.store.remove_owner(shard_id, source)
        del self.disks[source].points[shard_id]

    def run(self, *arguments, code=0, **options):
        result = self.cli(*arguments, **options)
        assert result.code == code, result
        return result

    def backup(self):
        self.run("backup", str(self.folder / "backup"))

    def restore(self):
        """Empty the cluster's part of etcd and restore the backup. ``store`` is a new one, which saw nothing."""
        self.store.close()
        prefix = self.world.keyspace.prefix
        self.world.commit(DeleteRange(prefix, keys.prefix_end(prefix)))
        self.run("restore", str(self.folder / "backup"), "--yes")
        self.store = self.world.open()

    def keep_only(self, *fields):
        """Remove from the cluster record what older releases do not write."""
        cluster = self.store.read_consistent().cluster
        record = ClusterRecord(**{name: getattr(cluster, name) for name in ("cluster_id", "epoch", *fields)})
        self.store.close()
        self.world.put_record(keys.CLUSTER, encode_record(record))
        self.store = self.world.open()

    @contextmanager
    def node(self, node_id, store=None, **options):
        options = {"grace": 0.0, "look_every": 0.02} | options
        copying = Copying(store or self.store, node_id, self.disks[node_id], **options)
        copying.start()
        try:
            yield self.disks[node_id]
        finally:
            copying.stop()

    def wait_kept(self, node_id, *shard_ids):
        self.store.wait_for(lambda snapshot: kept_files(snapshot).get(node_id) == shard_ids, TIMEOUT)
