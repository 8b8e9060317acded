"""Snapshots of nodes with weights and disks."""

import itertools

from etcdmeta.model.entities import DiskUsage
from etcdmeta.records import keys
from tests.report.snapshots import DAY, NOW, SNAPSHOT_INFO, ClusterBuilder, owner

GIB = 1 << 30
POLICY = ("metrics", "autogen")


def cluster_with(*shards_by_node, replicas=1):
    """Live nodes 1, 2, …, each the only owner of that many cold shards. The ids count up from 1."""
    cluster, ids = ClusterBuilder(), itertools.count(1)
    cluster.policy(*POLICY, replicas=replicas, group_duration="1d")
    for node_id, shards in enumerate(shards_by_node, 1):
        cluster.node(node_id)
        for shard_id in itertools.islice(ids, shards):
            cluster.group(shard_id, POLICY, NOW - (shard_id + 1) * DAY, {shard_id: [owner(node_id)]}, length=DAY)
    return cluster


def fill(cluster, percent_by_node, **fields):
    """Each disk has 100 GiB, and only the database's files."""
    for node_id, percent in percent_by_node.items():
        used = round(percent * GIB)
        usage = {"used_bytes": used, "free_bytes": 100 * GIB - used, "database_bytes": used}
        disk = DiskUsage(**{**usage, "revision": SNAPSHOT_INFO.revision, **fields})
        cluster.put(keys.liveness(node_id), cluster.snapshot().liveness(node_id).model_copy(update={"disk": disk}))
    return cluster


def weigh(cluster, *weights):
    for node_id, weight in enumerate(weights, 1):
        cluster.put(keys.node(node_id), cluster.snapshot().node(node_id).model_copy(update={"weight": weight}))
    return cluster
