"""A cluster without etcd whose nodes have weights, gates and disks."""

from collections import Counter

from etcdmeta.commands.node import AddNode
from etcdmeta.model.durations import DAY
from etcdmeta.model.entities import DiskUsage, Liveness, ShardOwner
from etcdmeta.model.leftover_files_record import LeftoverBatch, Leftovers
from etcdmeta.records import keys
from etcdmeta.records.codec import SCHEMA_VERSION
from etcdmeta.version import __version__
from tests.commands.conftest import MONDAY, SimulatedCluster

NOON = MONDAY + DAY // 2


class Cluster(SimulatedCluster):
    """``zones`` has a letter for each node. The database has one group for each day."""

    def __init__(self, weights, *, replicas=1, zones="", shards=0, gate=False):
        super().__init__()
        self.now, self.gate = NOON, gate
        for index, weight in enumerate(weights):
            self.add_node(weight, zones[index : index + 1])
        self.add_database(replicas=replicas, group_duration="1d")
        self.alter_policy(shards_per_group=shards)

    def add_node(self, weight=1, zone=""):
        host = f"h{len(self.snapshot.nodes()) + 1}:8088"
        node = self.run(AddNode(host=host, cluster_id=7, epoch=9)).result["node_id"]
        self.change_node(node, weight=weight, labels={"zone": zone} if zone else {}, uses_gate=self.gate)
        return node

    def change_node(self, node, **fields):
        self.put(keys.node(node), self.snapshot.node(node).model_copy(update=fields))

    def add_days(self, days):
        """Day 0 is hot."""
        return [self.add_group(MONDAY + day * DAY) for day in days]

    def report_disk(self, node, used, *, total=1000, database="all"):
        database_bytes = used if database == "all" else database
        revision = self.snapshot.revision
        disk = DiskUsage(used_bytes=used, free_bytes=total - used, database_bytes=database_bytes, revision=revision)
        self.put(
            keys.liveness(node),
            Liveness(node_id=node, instance=1, since=1, disk=disk, version=__version__, schema_version=SCHEMA_VERSION),
        )

    def list_leftovers(self, node, shards):
        batches = (LeftoverBatch(shards=tuple(shards)),)
        self.put(keys.leftovers(node), Leftovers(node_id=node, epoch=self.snapshot.position.epoch, batches=batches))

    def carry_out(self, draft):
        for move in draft.moves:
            group = self.snapshot.group_of_shard(move.shard_id)
            old = group.shard(move.shard_id)
            owners = [owner for owner in old.owners if owner.node_id != move.from_node]
            owners += [ShardOwner(node_id=move.to_node)] if move.to_node else []
            new = old.model_copy(update={"owners": tuple(owners)})
            self.put_group(group.model_copy(update={"shards": tuple(new if s is old else s for s in group.shards)}))

    def loads(self):
        return [self.snapshot.owner_counts().get(node.id, 0) for node in self.snapshot.nodes()]

    def copies_on(self, day):
        """How many shards of that day's group each node owns."""
        group = self.snapshot.policy("metrics").group_at(MONDAY + day * DAY)
        counts = Counter(owner.node_id for shard in group.shards for owner in shard.owners)
        return [counts[node.id] for node in self.snapshot.nodes()]
