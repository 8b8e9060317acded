"""A node of the rig with the reference storage, whose files a test can find and read."""

import sqlite3
import sys
from contextlib import closing

from etcdmeta.demo.nodes import NodeProcess
from etcdmeta.embedded.reaper import Reaper
from etcdmeta.reference.storage import Storage
from tests.rigs.nodes import Answer
from tests.rigs.waiting import TIMEOUT, wait_until

_OPTIONS = {"storage": Storage, "grace": 0.3, "verify_every": None}
"""A node deletes files at once, and verifies nothing by itself. So no fault heals by luck."""


class ReferenceNode:
    """Starts a new node. It stays the same object when it starts again, and ``database`` is its latest instance."""

    def __init__(self, cluster, **options):
        self._cluster = cluster
        self.database = cluster.make_node(**_OPTIONS | options)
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

    def start(self, **options):
        earlier_starts = self._count_starts(self._cluster.store.read_consistent())
        self.database = self._cluster.make_successor(self.database, **_OPTIONS | options)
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
        command += ["--endpoints", ",".join(cluster.endpoints), "--cluster", cluster.name, "--ttl", "60"]
        with closing(Reaper()) as reaper:
            process = NodeProcess(self.folder.with_suffix(".log"), reaper)
            process.launch(command)
            try:
                wait_until(lambda: not process.is_running or "is ready" in process.output(), process.output)
                assert not process.is_running, f"{self} has started: {process.output()}"
                return Answer(process.exit_code, " ".join(process.output().split()))
            finally:
                process.kill()

    def file(self, shard):
        return _find_file(self.database, shard)

    def has_files(self, shard):
        return any(self.file(shard).parent.glob(f"{shard.id}.*"))

    def stored(self, shard):
        return read_file(self.database, shard)


def _find_file(node, shard):
    return node.storage.folder / f"{shard.id}.sqlite"


def read_file(node, shard):
    """The values by their keys, read without the node's code. None if SQLite cannot read them all."""
    try:
        with closing(sqlite3.connect(f"{_find_file(node, shard).as_uri()}?mode=rw", TIMEOUT, uri=True)) as connection:
            rows = connection.execute("SELECT time, series, field, value FROM points").fetchall()
    except (sqlite3.DatabaseError, UnicodeDecodeError):
        return None
    return {(time, series, field): value for time, series, field, value in rows}
