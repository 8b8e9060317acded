"""A node of the rig with one of the reference storages, whose files a test can find and read."""

import sys
from contextlib import closing

import pyarrow.parquet as pq
import pytest

from etcdmeta.demo.nodes import NodeProcess
from etcdmeta.demo.shard_files import UNREADABLE, find_shard, is_sqlite, open_sqlite
from etcdmeta.embedded.reaper import Reaper
from etcdmeta.errors import ShardDamaged
from etcdmeta.node.data.batches import to_rows
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.parquet.shard_folder import read_intact_rows
from etcdmeta.reference.storage import Storage
from tests.damage.shard_faults import read_checked_values
from tests.rigs.nodes import Answer
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.sizes import soak

_OPTIONS = {"grace": 0.3, "verify_every": None}
"""A node deletes files at once, and verifies nothing by itself. So no fault heals by luck."""

on_both_storages = pytest.mark.parametrize("storage", [ParquetStorage, soak(Storage)])
"""CI runs such a test only on Parquet files."""


class ReferenceNode:
    """Starts a new node. It stays the same object when it starts again, and ``database`` is its latest instance."""

    def __init__(self, cluster, storage=ParquetStorage, **options):
        self._cluster = cluster
        self.database = cluster.make_node(storage=storage, **_OPTIONS | options)
        self.database.start()
        self.id = self.database.node_id
        self.folder = self.database.storage.folder.parent
        """A ``--data-dir`` of the reference node."""
        self.gate_file = self.folder / "shards" / "gate"
        self.identity_file = self.folder / "agent" / "node.json"
        self.cache_file = self.folder / "agent" / "picture.cache"
        self._wait_until_started(earlier_starts=0)

    def __repr__(self):
        return f"n{self.id}"

    def start(self, storage=None, **options):
        """``storage``: another class than at the last start."""
        storage = storage or type(self.database.storage)
        earlier_starts = self._count_starts(self._cluster.store.read_consistent())
        self.database = self._cluster.make_successor(self.database, storage=storage, **_OPTIONS | options)
        self.database.start()
        assert self.database.node_id == self.id, f"{self} has started as node {self.database.node_id}"
        self._wait_until_started(earlier_starts)

    def _wait_until_started(self, earlier_starts):
        self._cluster.wait_for(lambda now: now.is_live(self.id) and self._count_starts(now) > earlier_starts)

    def _count_starts(self, snapshot):
        record = snapshot.verification(self.id)
        return 0 if record is None else record.starts

    def stop(self):
        self.database.stop(TIMEOUT)

    def restart(self, **options):
        self.stop()
        self.start(**options)

    def fail_to_start(self):
        """Runs the reference node as a program, which must end by itself."""
        cluster, host = self._cluster, self.database.config.host
        command = [sys.executable, "-m", "etcdmeta.reference", "--data-dir", str(self.folder), "--host", host]
        command += ["--endpoints", ",".join(cluster.endpoints), "--cluster", cluster.name, "--ttl", "60s"]
        with closing(Reaper()) as reaper:
            process = NodeProcess(self.folder.with_suffix(".log"), reaper)
            process.launch(command)
            try:
                wait_until(lambda: not process.is_running or "is ready" in process.output(), process.output)
                assert not process.is_running, f"{self} has started: {process.output()}"
                return Answer(process.exit_code, " ".join(process.output().split()))
            finally:
                process.kill()

    def path(self, shard):
        """The shard's folder, or its SQLite file."""
        return find_shard(self.database.storage.folder, shard.id)

    def file(self, shard):
        """The shard's newest Parquet file, or its SQLite file."""
        path = self.path(shard)
        return path if is_sqlite(path) else max(path.glob("*.parquet"))

    def file_with(self, shard, value):
        path = self.path(shard)
        if is_sqlite(path):
            return path
        return max(file for file in path.glob("*.parquet") if value in pq.ParquetFile(file).read()["value"].to_pylist())

    def list_names(self, shard):
        """Of all files and folders that the node has for the shard."""
        names = (path.name for path in self.database.storage.folder.iterdir())
        return [name for name in names if name.partition(".")[0] == str(shard.id)]

    def has_files(self, shard):
        return bool(self.list_names(shard))

    def stored(self, shard):
        return read_values(self.database, shard)


def read_values(node, shard):
    """The values by their keys, read without the node. None if they cannot all be read."""
    path = find_shard(node.storage.folder, shard.id)
    try:
        return _read_sqlite(path) if is_sqlite(path) else read_checked_values(path)
    except (ShardDamaged, *UNREADABLE):
        return None


def read_remaining_values(node, shard):
    """Pairs of a key and a value. Of a damaged Parquet shard, these are the ones in its intact files."""
    values = read_values(node, shard)
    if values is not None:
        return set(values.items())
    intact = read_intact_rows(find_shard(node.storage.folder, shard.id), shard.id)
    return {(row.key, row.value) for batch in intact for row in to_rows(batch)}


def _read_sqlite(path):
    with open_sqlite(path, TIMEOUT) as connection:
        rows = connection.execute("SELECT time, series, field, value FROM points").fetchall()
    return {(time, series, field): value for time, series, field, value in rows}
