"""The rig of whole nodes: several `DatabaseNode`s in the test's process, on a real etcd."""

import io
import itertools
import logging
import secrets
import shlex
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from typing import NamedTuple
from unittest.mock import patch

from etcdmeta import MetaStore, supervision
from etcdmeta.agent import AgentConfig
from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.embedded.ports import PortLease
from etcdmeta.node import DatabaseNode, DataPoint
from etcdmeta.records import keys
from etcdmeta.records.transaction import DeleteRange, Transaction
from etcdmeta.replication.tickets import make_destination
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until

HOUR = 3600 * 10**9
NOW = 1_795_392_000 * 10**9
PAGE_ROWS = 10


def make_points(count, first=0, value="1"):
    """Points of one series, and so of one shard."""
    return [DataPoint(NOW + number, "cpu", {"host": "a"}, {"load": value}) for number in range(first, first + count)]


def times(points_or_rows):
    return [item.time for item in points_or_rows]


class Answer(NamedTuple):
    code: int
    text: str
    """Both stdout and stderr, in one line."""


class _SessionBesideNodes(CliSession):
    """A command prints the warnings of its process. Here that has the nodes, too, whose lines are not on its screen."""

    _LOGGERS_OF_NODES = ("etcdmeta.agent", "etcdmeta.copies", "etcdmeta.node", "etcdmeta.replication")

    def note(self, text, level="info", **fields):
        if not fields.get("logger", "").startswith(self._LOGGERS_OF_NODES):
            super().note(text, level, **fields)


class Node(DatabaseNode):
    """Lets a test reach the storage."""

    def __init__(self, config, storage, **options):
        super().__init__(config, storage, **options)
        self.storage = storage

    def request(self, method, path, body=None, headers=None):
        """Returns the response and its body."""
        connection = HTTPConnection(self.config.host, timeout=TIMEOUT)
        try:
            connection.request(method, path, body, headers or {})
            response = connection.getresponse()
            return response, response.read()
        finally:
            connection.close()


@contextmanager
def _collect_unexpected_errors():
    """A node only logs those of its background work, and starts that again."""
    records, handler = [], logging.Handler(logging.ERROR)
    handler.emit = records.append
    supervision.log.addHandler(handler)
    try:
        yield records
    finally:
        supervision.log.removeHandler(handler)


class NodeRig:
    """A cluster, for use in ``with``. Its nodes are so patient that a busy machine causes no mark and no hang."""

    def __init__(self, endpoints, name, folder, *, page_rows=PAGE_ROWS, times=None):
        self.times = times or patient_times()
        self.endpoints, self.name, self.folder = tuple(endpoints), name, folder
        self.nodes = []
        self._names = itertools.count()
        self._resources = resources = ExitStack()
        resources.enter_context(patch("etcdmeta.node.data.pages.PAGE_ROWS", page_rows))
        self.unexpected_errors = resources.enter_context(_collect_unexpected_errors())
        """Records of the log. A test that causes some must set this to None."""
        self.store = resources.enter_context(MetaStore.open(endpoints, cluster=name, timeout=TIMEOUT))
        self.store.init_cluster()
        self.background = resources.enter_context(ThreadPoolExecutor(8, "test"))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for node in self.nodes:
            node.end()  # so they all stop at the same time
        self._resources.close()
        assert not self.unexpected_errors, logging.Formatter().format(self.unexpected_errors[0])
        for node in self.nodes:
            if isinstance(node.storage, MemoryStorage):
                assert not node.storage.overlaps, f"calls for one shard have overlapped: {node.storage.overlaps}"

    def reserve_address(self):
        lease = PortLease("127.0.0.1", 1)
        self._resources.callback(lease.release)
        return f"127.0.0.1:{lease.ports[0]}"

    def make_node(self, *, config=(), storage=MemoryStorage, **options):
        """A new node that is not started yet. ``config`` goes to `AgentConfig`, and ``options`` to `DatabaseNode`."""
        folder = self.folder / f"node-{next(self._names)}"
        settings = {"endpoints": self.endpoints, "cluster": self.name, "ttl": TIMEOUT, "timeout": TIMEOUT}
        settings |= {"data_dir": folder / "agent", "host": self.reserve_address(), "listen": "127.0.0.1:0"}
        settings |= {"services": ("none",)}
        return self._add(AgentConfig(**settings | dict(config)), storage(folder / "shards"), options)

    def make_successor(self, node, *, storage=None, **options):
        """The same node for its next start. It keeps its storage, unless a class ``storage`` opens the folder anew."""
        return self._add(node.config, storage(node.storage.folder) if storage else node.storage, options)

    def _add(self, config, storage, options):
        node = Node(config, storage, **{"times": self.times} | options)
        self._resources.callback(node.stop, TIMEOUT)
        self.nodes.append(node)
        return node

    def start_nodes(self, count, **options):
        nodes = [self.make_node(**options) for _ in range(count)]
        list(self.background.map(Node.start, nodes))
        return nodes

    def running_nodes(self):
        return [node for node in self.nodes if node.health.is_ready]

    def create_database(self, replicas, **options):
        return self.store.create_database(f"db{next(self._names)}", replicas=replicas, **options).name

    def create_shard(self, replicas, points=0):
        """A new database, and its shard for `make_points`."""
        database = self.create_database(replicas)
        group = self.store.create_shard_group(database, "", NOW)
        ((route, _),) = self.store.snapshot().route_all(database, "", make_points(1))
        shard = Shard(self, database, group.id, route.shard.id)
        shard.owners[0].write(database, make_points(points), timeout=TIMEOUT)
        return shard

    def wait_for(self, predicate, describe=lambda: "the cluster has not changed as expected"):
        """Waits for a snapshot that has all earlier commits, and for which the predicate is true."""
        self.store.read_consistent()
        wait_until(lambda: predicate(self.store.latest()), describe)

    def restore(self, backup):
        """Empties the cluster's part of etcd, and restores the file. Stop the nodes first. ``store`` is a new one."""
        prefix = self.store.keyspace.prefix
        deletion = Transaction((), (DeleteRange(prefix, keys.prefix_end(prefix)),))
        self.store.strategy.transact(deletion, deadline=time.monotonic() + TIMEOUT)
        self.store.close()
        self.do(f"restore {backup} --yes")
        self.store = self._resources.enter_context(MetaStore.open(self.endpoints, cluster=self.name, timeout=TIMEOUT))

    def run(self, line):
        """Runs a command line, given without ``etcdmeta``."""
        settings = {"ETCDMETA_ENDPOINTS": ",".join(self.endpoints), "ETCDMETA_CLUSTER": self.name}
        output = io.StringIO()
        session = _SessionBesideNodes({"HOME": str(self.folder), **settings}, io.StringIO(), output, output)
        code = run(session, ["--timeout", f"{TIMEOUT:.0f}s", *shlex.split(line)])
        return Answer(code, " ".join(output.getvalue().split()))

    def do(self, line):
        """Like `run`, for a command that must succeed. Returns its text."""
        answer = self.run(line)
        assert answer.code == 0, f"{line}: {answer.text}"
        return answer.text


def shared_rig(etcd_cluster, tmp_path_factory, **options):
    """For a fixture that all tests of a module share, and that therefore cannot use ``etcd_prefix``."""
    return NodeRig(etcd_cluster.endpoints, f"test-{secrets.token_hex(6)}", tmp_path_factory.mktemp("nodes"), **options)


class Shard:
    """``owners`` and ``others``: the nodes that did and did not own it when it was created."""

    def __init__(self, rig, database, group_id, shard_id):
        self.database, self.id = database, shard_id
        self._store, self._group_id = rig.store, group_id
        owner_ids = self.statuses()
        self.owners = [node for node in rig.nodes if node.node_id in owner_ids]
        self.others = [node for node in rig.nodes if node.node_id not in owner_ids]

    def record(self):
        return self._store.read_consistent().shard(self.id)

    def statuses(self):
        return {owner.node_id: str(owner.status) for owner in self.record().owners}

    def ticket(self, node):
        snapshot = self._store.read_consistent()
        return make_destination(snapshot, snapshot.group(self._group_id), snapshot.shard(self.id), node.node_id).ticket

    def wait_until_all_serve(self):
        self._store.read_consistent()
        self._store.wait_for(lambda now: all(owner.serves for owner in now.shard(self.id).owners))

    def move(self, source, target):
        self._store.begin_copy(self.id, source.node_id, target.node_id)
        self.wait_until_all_serve()
        self._store.remove_owner(self.id, source.node_id)
