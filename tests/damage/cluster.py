"""A cluster of reference nodes in the test's process, which knows every point that it has acknowledged."""

import io
import shlex
import sqlite3
import sys
import time
from contextlib import ExitStack, closing
from typing import NamedTuple

from etcdmeta import MetaStore
from etcdmeta.agent import AgentConfig
from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.demo.nodes import NodeProcess
from etcdmeta.embedded.ports import PortLease
from etcdmeta.embedded.reaper import Reaper
from etcdmeta.node import DatabaseNode, DataPoint
from etcdmeta.reference.storage import Storage
from tests.damage import faults

TIMEOUT = 60.0
START = 1_795_392_000 * 10**9
"""The time of the point with the number 0. The others follow in steps of a second."""
_SECOND = 10**9
VALUE_BYTES = 200
"""So few rows fill several pages of a file."""


def time_of(number):
    return START + number * _SECOND


def wait_until(condition, describe):
    """For what no snapshot shows, such as files. ``describe`` returns the message of a failure."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, describe()
        time.sleep(0.02)


class Answer(NamedTuple):
    code: int
    text: str
    """Both stdout and stderr, in one line."""


class Node:
    """Keeps its folder and its address when it starts again. The folder is a ``--data-dir`` of the reference node."""

    def __init__(self, cluster, folder, host):
        self.id = 0
        self.folder = folder
        self.gate_file = folder / "shards" / "gate"
        self.identity_file = folder / "agent" / "node.json"
        self.cache_file = folder / "agent" / "picture.cache"
        self.database = None
        """The `DatabaseNode`, while it runs."""
        self._cluster = cluster
        self._host = host

    def __repr__(self):
        return f"n{self.id}"

    def start(self, **options):
        """By default it deletes files at once, and verifies nothing by itself. So no fault heals by luck."""
        config = AgentConfig(
            data_dir=self.folder / "agent",
            host=self._host,
            listen="127.0.0.1:0",
            endpoints=self._cluster.endpoints,
            cluster=self._cluster.name,
            ttl=TIMEOUT,
            timeout=TIMEOUT,
        )
        options = {"grace": 0.3, "verify_every": None, "default_services": False} | options
        earlier_starts = self._count_starts(self._cluster.store.read_consistent())
        self.database = DatabaseNode(config, Storage(self.folder / "shards"), **options)
        self.database.start()
        assert self.id in (0, self.database.node_id), f"{self} has started as node {self.database.node_id}"
        self.id = self.database.node_id
        self._cluster.wait_for(lambda now: now.is_live(self.id) and self._count_starts(now) > earlier_starts)

    def _count_starts(self, snapshot):
        record = snapshot.verification(self.id)
        return 0 if record is None else record.starts

    def stop(self):
        database, self.database = self.database, None
        if database is not None:
            database.stop(TIMEOUT)

    def restart(self, **options):
        self.stop()
        self.start(**options)

    def fail_to_start(self):
        """Runs the reference node as a program, which must end by itself."""
        cluster = self._cluster
        command = [sys.executable, "-m", "etcdmeta.reference", "--data-dir", str(self.folder), "--host", self._host]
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
        return self.folder / "shards" / f"{shard.id}.sqlite"

    def has_files(self, shard):
        return any(self.file(shard).parent.glob(f"{shard.id}.*"))

    def stored(self, shard):
        """The values by their times, read from the file without the node's code. None if SQLite cannot read it all."""
        try:
            with closing(sqlite3.connect(f"{self.file(shard).as_uri()}?mode=rw", TIMEOUT, uri=True)) as connection:
                rows = connection.execute("SELECT time, series, field, value FROM points").fetchall()
        except (sqlite3.DatabaseError, UnicodeDecodeError):
            return None
        return {(time, series, field): value for time, series, field, value in rows}


class Shard:
    """The only shard of its database. ``acknowledged``: the newest value of each row, by its key."""

    def __init__(self, cluster, database, shard_id):
        self.id = shard_id
        self.database = database
        self.acknowledged = {}
        self._written = set()
        self._writes = 0
        self._cluster = cluster

    def __repr__(self):
        return f"shard {self.id} ({self.database})"

    def write(self, node, numbers, *, value_bytes=VALUE_BYTES, timeout=TIMEOUT):
        """Each value is unique, also among the writes of one point."""
        self._writes += 1
        values = {
            time_of(number): f"point {number} of write {self._writes}".center(value_bytes, ".") for number in numbers
        }
        points = [DataPoint(at, "cpu", {"host": "a"}, {"load": value}) for at, value in values.items()]
        rows = {_key(at): value for at, value in values.items()}
        self._written |= rows.items()
        node.database.write(self.database, points, timeout=timeout)
        self.acknowledged |= rows

    def change_value(self, node, number, rng):
        """Changes one byte of a point's value in the node's file."""
        path, value = node.file(self), self.acknowledged[_key(time_of(number))]
        while node.stored(self) == self.acknowledged:  # the unused space of a page can have the same text
            faults.change_byte(path, rng, within=value.encode())

    def read(self, node, *time_range):
        return {tuple(row.key): row.value for row in node.database.read(self.database, *time_range)}

    def owners(self):
        """By node id."""
        return {owner.node_id: owner for owner in self._cluster.store.read_consistent().shard(self.id).owners}

    def explain(self):
        return self._cluster.run(f"shard explain {self.id}").text

    def count_lacking(self, rows):
        return len(self.acknowledged.items() - (rows or {}).items())

    def _find_invented(self, rows):
        return sorted((rows or {}).items() - self._written, key=repr)[:3]

    # --- Checks

    def check_reads(self, *, may_be_incomplete=False):
        """Through every node that runs."""
        for node in self._cluster.running_nodes():
            rows = self.read(node)
            assert not self._find_invented(rows), f"{node} has returned damaged values of {self}"
            lacking = self.count_lacking(rows)
            assert may_be_incomplete or not lacking, f"a read of {self} through {node} lacks {lacking} points"

    def check_disks(self, *, damaged=None):
        """Each point is on some disk, and only the node ``damaged`` may have values that nobody has written."""

        def count_lost():
            lost = set(self.acknowledged.items())
            for node in self._cluster.nodes:
                rows = node.stored(self) or {}
                assert node is damaged or not self._find_invented(rows), f"damage of {self} has spread to {node}"
                lost -= rows.items()
            return len(lost)

        # A point can move from a disk that is read late to one that was read early.
        assert not (count_lost() and count_lost()), f"{count_lost()} points of {self} are on no disk"

    def wait_until_served_by(self, *nodes):
        """These are the only owners, and none is known to be damaged or behind."""

        def is_served(snapshot):
            owners = snapshot.shard(self.id).owners
            are_intact = all(owner.has_intact_copy for owner in owners)
            return are_intact and {owner.node_id for owner in owners} == {node.id for node in nodes}

        self._cluster.wait_for(is_served, self.explain)

    def wait_until_complete_on(self, *nodes):
        """Like `wait_until_served_by`, and their files have exactly the acknowledged points."""

        def describe():
            lacking = {node: self.count_lacking(node.stored(self)) for node in nodes}
            return f"points that {self} lacks: {lacking}; {self.explain()}"

        wait_until(lambda: all(node.stored(self) == self.acknowledged for node in nodes), describe)
        self.wait_until_served_by(*nodes)

    def wait_until_deleted_on(self, node):
        wait_until(lambda: not node.has_files(self), lambda: f"{node} keeps its files of {self}; {self.explain()}")


def _key(at):
    return at, "cpu,host=a", "load"


class Cluster:
    """Use it in ``with``."""

    def __init__(self, endpoints, name, folder):
        self.endpoints, self.name = tuple(endpoints), name
        self.nodes = []
        self._folder = folder
        self._resources = ExitStack()
        self.store = self._resources.enter_context(MetaStore.open(endpoints, cluster=name, timeout=TIMEOUT))
        self.store.init_cluster()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._resources.close()

    def add_node(self, **options):
        lease = PortLease("127.0.0.1", 1)
        self._resources.callback(lease.release)
        node = Node(self, self._folder / f"n{len(self.nodes) + 1}", f"127.0.0.1:{lease.ports[0]}")
        self._resources.callback(node.stop)
        self.nodes.append(node)
        node.start(**options)
        return node

    def running_nodes(self):
        return [node for node in self.nodes if node.database is not None]

    def add_shard(self, database):
        """All nodes own it, so add the others later."""
        self.store.create_database(database, replicas=len(self.nodes))
        (shard,) = self.store.create_shard_group(database, "", START).shards
        return Shard(self, database, shard.id)

    def wait_for(self, predicate, describe=lambda: "the cluster has not changed as expected"):
        self.store.read_consistent()
        wait_until(lambda: predicate(self.store.latest()), describe)

    def run(self, line):
        """Runs a command line, given without ``etcdmeta``."""
        settings = {"ETCDMETA_ENDPOINTS": ",".join(self.endpoints), "ETCDMETA_CLUSTER": self.name}
        output = io.StringIO()
        session = CliSession({"HOME": str(self._folder), **settings}, io.StringIO(), output, output)
        code = run(session, ["--timeout", f"{TIMEOUT:.0f}s", *shlex.split(line)])
        return Answer(code, " ".join(output.getvalue().split()))

    def do(self, line):
        """Like `run`, for a command that must succeed. Returns its text."""
        answer = self.run(line)
        assert answer.code == 0, f"{line}: {answer.text}"
        return answer.text
