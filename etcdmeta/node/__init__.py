"""A complete database node around your storage: ``DatabaseNode(agent_config, MyStorage(folder))``.

You write a `ColumnStorage`, which keeps rows on one machine. `DatabaseNode` does everything between machines.
``etcdmeta help storage`` shows how.

In reading order: `rows`, `batches` and `storage.base` are what an author sees, and `node` joins the other modules.
`writing`, `reading`, `querying` and `deletion` serve the node's own callers. `owner` answers the requests for its
shards, from the package `storage`. The package `wire` connects the nodes, and `transfer` copies shards over it.
`point_backups` saves reads in the format of `row_streams`, and `restore` writes them back.
"""

from etcdmeta.node import arrow_import  # noqa: F401 - it must be the first to import pyarrow
from etcdmeta.node.batches import ROW_SCHEMA
from etcdmeta.node.deletion.results import DeletionResult, RemainingFiles
from etcdmeta.node.digests import RowDigest
from etcdmeta.node.node import DatabaseNode
from etcdmeta.node.point_backups import check_points, restore_points, save_points
from etcdmeta.node.queries import ShardQuery
from etcdmeta.node.rows import DataPoint, KeyedPoint, Row, RowKey
from etcdmeta.node.selection import Selection
from etcdmeta.node.storage.base import ColumnStorage, ShardStorage
from etcdmeta.node.wide import TableLayout

__all__ = [
    "ROW_SCHEMA",
    "ColumnStorage",
    "DataPoint",
    "DatabaseNode",
    "DeletionResult",
    "KeyedPoint",
    "RemainingFiles",
    "Row",
    "RowDigest",
    "RowKey",
    "Selection",
    "ShardQuery",
    "ShardStorage",
    "TableLayout",
    "check_points",
    "restore_points",
    "save_points",
]
