"""A small clustered time-series database on etcdmeta, to run or extend: ``python -m etcdmeta.reference --help``.

To extend it, pass more routes or a subclass of `ParquetStorage` to `main`. Do not copy this package, because it imports
names that are not public. ``etcdmeta help duckdb`` has a database to copy.

`etcdmeta.node.DatabaseNode` does everything between nodes. This package adds what a database must bring itself:

- The package `parquet` keeps a folder of Parquet files for each shard.
- `storage` keeps the shards of earlier releases, one SQLite file for each, by the `schema`. `statements` moves its
  rows, `digests` speeds up copies, and `damage` and `sqlite_pages` deal with damaged files.
  `sqlite_wipe` zeroes their unused bytes after a deletion.
- `front` serves ``/write``, ``/read``, ``/aggregate`` and the lists of names to clients. It reads their `parameters`,
  and receives `bodies` and `arrow_bodies`. `parsing` combines the fast `simple_lines` with the plain `line_protocol`.
  `questions` asks the cluster for aggregates and lists. `formatting` writes the answers.
- `deleting` serves ``/query``, which deletes points. `senders` finds the author for the history.
- `aggregates` has the query that the front sends and both storages answer. `sorted_groups` merges its summaries.
  `edge_values` picks the first and last values, which `typed_values` reads.
- `check_points` is a program that checks backups.
"""

import os

# Arrow reads these when it is first imported. `etcdmeta.node.allocator` has the reason. The thread of the allocator
# that is not used would create a second heap, which half of the node's threads would then use.
os.environ.setdefault("ARROW_DEFAULT_MEMORY_POOL", "system")
os.environ.setdefault("JE_ARROW_MALLOC_CONF", "background_thread:false")

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NoReturn

from etcdmeta.garbage import paused_collection

with paused_collection():
    from aiohttp import web

    from etcdmeta.errors import ConfigurationInvalid
    from etcdmeta.node import ColumnStorage, DatabaseNode, Job, ShardStorage
    from etcdmeta.node.node import WriteCheck
    from etcdmeta.reference.front import make_routes
    from etcdmeta.reference.parquet import ParquetStorage
    from etcdmeta.reference.parquet.file_list import LIST_NAME
    from etcdmeta.reference.storage import Storage

__all__ = ["main"]


def _no_routes(_: DatabaseNode) -> Iterable[web.AbstractRouteDef]:
    return ()


def main(
    storage: Callable[[Path], ColumnStorage | ShardStorage] = ParquetStorage,
    *,
    routes: Callable[[DatabaseNode], Iterable[web.AbstractRouteDef]] = _no_routes,
    check_write: WriteCheck | None = None,
    jobs: Iterable[Job] = (),
) -> NoReturn:
    """Runs a node with the options of this process until SIGINT or SIGTERM, and ends the process.

    ``storage``: a subclass of `ColumnStorage` or `ShardStorage`, or a function that gets the folder for the shards.
    ``routes``: returns more routes, as for `DatabaseNode`. That also explains ``check_write`` and ``jobs``.
    """
    from etcdmeta.cli.node_program import run_node_program  # noqa: PLC0415 - importers of the parts need no typer

    def open_storage(folder: Path) -> ColumnStorage | ShardStorage:
        opened = storage(folder)
        if isinstance(opened, Storage):
            _refuse_parquet_shards(folder)
        return opened

    raise SystemExit(
        run_node_program(
            open_storage,
            lambda node: [*routes(node), *make_routes(node)],
            check_write=check_write,
            jobs=jobs,
            # Only through these does a program's own code get the node, from which it could read the queries.
            runs_no_queries=routes is _no_routes and check_write is None and not jobs,
        )
    )


def _refuse_parquet_shards(folder: Path) -> None:
    if any(path.parent.name.isdecimal() for path in folder.glob(f"*/{LIST_NAME}")):
        raise ConfigurationInvalid(
            f"{folder} has shards in Parquet files",
            value=str(folder),
            rule="the SQLite storage cannot read them, and would take them for lost",
            remedy="start this node with ParquetStorage; to move to SQLite, drain it to nodes with that storage",
        )
