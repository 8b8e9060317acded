"""The names that most programs need, by task. They are the first screen of ``etcdmeta help api``."""

from __future__ import annotations

from collections.abc import Iterator

TITLE = "The Python API"

TASKS: dict[str, dict[str, str]] = {
    "Read and change the metadata": {
        "etcdmeta.MetaStore": "Connects with open(), and makes all changes",
        "etcdmeta.AsyncMetaStore": "The same for asyncio",
        "etcdmeta.Snapshot": "All metadata in memory: store.snapshot()",
        "etcdmeta.ShardGroup": "The shards of one range of time",
        "etcdmeta.Shard": "A part of the data, with its owners",
        "etcdmeta.ShardOwner": "A node that has a shard, and its status",
        "etcdmeta.OwnerStatus": "active, copying, leaving or failed",
        "etcdmeta.Node": "A server of the database, and its address",
        "etcdmeta.Change": "A changed record, from store.changes()",
    },
    "Build a server on the metadata alone (`etcdmeta help server`)": {
        "etcdmeta.Agent": "Joins the cluster, and keeps the node live",
        "etcdmeta.AgentConfig": "The node's folder, addresses and cluster",
        "MetaStore.follow_shards": "The node's shards, and then each change",
        "MetaStore.finish_copy": "Reports a complete copy of a shard",
        "MetaStore.fail_owner": "Reports a failed copy, or lost files",
        "Snapshot.route": "Finds the shard and the owners of a point",
    },
    "Or let the library replicate any bytes (`etcdmeta help shard-server`)": {
        "etcdmeta.shard_server.Engine": "Base class of your engine",
        "etcdmeta.shard_server.ShardServer": "Runs it: write and query",
    },
    "Or rows, with verification and deletions (`etcdmeta help database-node`)": {
        "etcdmeta.node.ShardStorage": "Base class of a storage that takes rows",
        "etcdmeta.node.ColumnStorage": "Base class of one that takes Arrow columns",
        "etcdmeta.node.DatabaseNode": "Runs it: write, read, query and delete",
        "etcdmeta.reference.main": "Runs your storage as a server with HTTP",
        "etcdmeta.node.DataPoint": "A point: time, measurement, tags and fields",
    },
    "Administer the cluster": {
        "etcdmeta.admin.health": "Checks etcd, the nodes and the shards",
        "etcdmeta.admin.drain": "Moves all shards off a node",
        "etcdmeta.admin.backup": "Backs up the metadata",
        "etcdmeta.node.save_points": "Backs up the points",
    },
    "Handle errors, and test your code": {
        "etcdmeta.errors.EtcdMetaError": "Base class of all errors",
        "etcdmeta.errors.Unavailable": "etcd or a shard cannot be used for now",
        "etcdmeta.errors.NotAcknowledged": "Some points of a write are not safe",
        "etcdmeta.testing.local_store": "A MetaStore that needs no etcd",
        "etcdmeta.nodetest.run_node_test": "Checks whether your node loses points",
    },
}

_MORE = """\
To see more:
  etcdmeta help api MetaStore.follow_shards  # one class, function or method
  etcdmeta help api node                     # one package
  etcdmeta help api etcdmeta                 # everything; a pipe gets that, too"""


def format_overview() -> Iterator[str]:
    yield f"{TITLE}: what most programs need"
    for task, names in TASKS.items():
        yield from ("", task)
        yield from (f"  {name:33}  {text}" for name, text in names.items())
    yield from ("", *_MORE.splitlines())
