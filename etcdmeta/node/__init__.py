"""A complete database node around your storage: ``DatabaseNode(agent_config, MyStorage(folder))``.

You write a `ColumnStorage`, which keeps rows on one machine. `DatabaseNode` does everything between machines.
``etcdmeta help storage`` shows how.

The subpackages are layers. From the bottom: `data`, `tables`, `storage`, `owner`, `wire`, and then `asking` and
`repair`. The module `node` joins them. `point_backups` saves reads in files, and `restore` writes them back.
"""

from etcdmeta.agent.jobs import Job
from etcdmeta.node import arrow_import  # noqa: F401 - it must be the first to import pyarrow
from etcdmeta.node.asking.deletion.results import DeletionResult, RemainingFiles
from etcdmeta.node.data.batches import ROW_SCHEMA
from etcdmeta.node.data.digests import RowDigest
from etcdmeta.node.data.queries import ShardQuery
from etcdmeta.node.data.rows import DataPoint, KeyedPoint, Row, RowKey
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.data.series_keys import split_series_keys
from etcdmeta.node.data.whole_files import WholeFile, WholeFiles
from etcdmeta.node.node import DatabaseNode, JobRun
from etcdmeta.node.point_backups import check_points, restore_points, save_points
from etcdmeta.node.storage.base import ColumnStorage, ShardStorage
from etcdmeta.node.tables.wide import TableLayout

__all__ = [
    "ROW_SCHEMA",
    "ColumnStorage",
    "DataPoint",
    "DatabaseNode",
    "DeletionResult",
    "Job",
    "JobRun",
    "KeyedPoint",
    "RemainingFiles",
    "Row",
    "RowDigest",
    "RowKey",
    "Selection",
    "ShardQuery",
    "ShardStorage",
    "TableLayout",
    "WholeFile",
    "WholeFiles",
    "check_points",
    "restore_points",
    "save_points",
    "split_series_keys",
]
