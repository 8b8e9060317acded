"""A complete database node around your storage: ``DatabaseNode(agent_config, MyStorage(folder))``.

You write a `ShardStorage`, which keeps rows on one machine. `DatabaseNode` does everything between machines.
``etcdmeta help storage`` shows how.

In reading order: `rows` and `storage` are what an author sees, and `node` joins the other modules. `writing` and
`reading` serve the node's own callers. `owner` answers the requests for its shards, with `shards` as the only caller of
the storage, in its `threads`. `peers` and `server` are the two ends of the `wire`, `access` says who may use it, and
`transfer` copies shards over it.
"""

from etcdmeta.node.digests import RowDigest
from etcdmeta.node.node import DatabaseNode
from etcdmeta.node.rows import DataPoint, KeyedPoint, Row, RowKey
from etcdmeta.node.storage import ShardStorage

__all__ = ["DataPoint", "DatabaseNode", "KeyedPoint", "Row", "RowDigest", "RowKey", "ShardStorage"]
