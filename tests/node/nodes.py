"""Several `DatabaseNode`s in the test's process, with a storage in memory whose calls a test can hold or break."""

import itertools
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from unittest.mock import patch

from etcdmeta import MetaStore, errors
from etcdmeta.agent import AgentConfig
from etcdmeta.embedded.ports import PortLease
from etcdmeta.node import DatabaseNode, DataPoint, ShardStorage
from etcdmeta.replication import AsyncRouter
from etcdmeta.replication.tickets import make_destination

TIMEOUT = 60.0
HOUR = 3600 * 10**9
NOW = 1_795_392_000 * 10**9
PAGE_ROWS = 10


def make_points(count, first=0, value="1"):
    """Points of one series, and so of one shard."""
    return [DataPoint(NOW + number, "cpu", {"host": "a"}, {"load": value}) for number in range(first, first + count)]


def times(points_or_rows):
    return [item.time for item in points_or_rows]


class MemoryStorage(ShardStorage):
    """``before``: by the name of a method, a function that is called first, with the id of the shard."""

    def __init__(self, folder):
        super().__init__(folder)
        self.rows = {}
        self.before = {}
        self.overlaps = []
        self._running = Counter()
        self._lock = threading.Lock()

    def create(self, shard_id):
        with self._call("create", shard_id):
            self.rows.setdefault(shard_id, {})

    def merge(self, shard_id, rows):
        with self._call("merge", shard_id):
            shard = self._find(shard_id)
            for row in rows:
                shard[row.key] = max(shard.get(row.key, row), row, key=lambda row: (row.version, row.value))

    def scan(self, shard_id, after, end, limit):
        with self._call("scan", shard_id):
            return sorted(row for key, row in self._find(shard_id).items() if key > after and key.time < end)[:limit]

    def shards(self):
        self.before.get("shards", lambda _: None)(None)
        return list(self.rows)

    def drop(self, shard_id):
        with self._call("drop", shard_id):
            self.rows.pop(shard_id, None)

    def times(self, shard_id):
        return sorted(key.time for key in list(self.rows.get(shard_id, ())))

    def fail(self, method, error, *, after_calls=0, only_shard=None):
        calls = itertools.count()

        def raise_error(shard_id):
            if only_shard in (None, shard_id) and next(calls) >= after_calls:
                raise error

        self.before[method] = raise_error

    @contextmanager
    def hold(self, method, *, after_calls=0, only_shard=None):
        """Calls of the method wait until the block ends. Yields an event that is set when the first one waits."""
        calls, reached, released = itertools.count(), threading.Event(), threading.Event()

        def wait(shard_id):
            if only_shard in (None, shard_id) and next(calls) >= after_calls:
                reached.set()
                released.wait(4 * TIMEOUT)

        self.before[method] = wait
        try:
            yield reached
        finally:
            del self.before[method]
            released.set()

    def _find(self, shard_id):
        if shard_id not in self.rows:
            raise errors.ShardDamaged(f"shard {shard_id} is missing")
        return self.rows[shard_id]

    @contextmanager
    def _call(self, method, shard_id):
        with self._lock:
            self._running[shard_id] += 1
            if self._running[shard_id] > 1:
                self.overlaps.append((method, shard_id))
        try:
            self.before.get(method, lambda _: None)(shard_id)
            yield
        finally:
            with self._lock:
                self._running[shard_id] -= 1


class Node(DatabaseNode):
    """Lets a test reach the storage."""

    def __init__(self, config, storage, **options):
        super().__init__(config, storage, default_services=False, **options)
        self.storage = storage

    def request(self, method, path, body=None):
        """Returns the response and its body."""
        connection = HTTPConnection(self.config.host, timeout=TIMEOUT)
        try:
            connection.request(method, path, body)
            response = connection.getresponse()
            return response, response.read()
        finally:
            connection.close()


class Site:
    """A cluster. Its pages are small, and its nodes are so patient that a busy machine causes no mark and no hang."""

    def __init__(self, endpoints, cluster, folder):
        self.endpoints, self.cluster, self.folder = tuple(endpoints), cluster, folder
        self.nodes = []
        self._names = itertools.count()
        self._resources = resources = ExitStack()
        resources.enter_context(patch("etcdmeta.node.storage.shards.PAGE_ROWS", PAGE_ROWS))
        resources.enter_context(patch.dict(AsyncRouter.__init__.__kwdefaults__, send_timeout=TIMEOUT))
        resources.enter_context(patch("etcdmeta.node.storage.hangs.HANG_SECONDS", 4 * TIMEOUT))
        self.store = resources.enter_context(MetaStore.open(endpoints, cluster=cluster, timeout=TIMEOUT))
        self.store.init_cluster()
        self.background = resources.enter_context(ThreadPoolExecutor(8, "test"))

    def close(self):
        self._resources.close()
        assert [node.storage.overlaps for node in self.nodes] == [[]] * len(self.nodes)

    def reserve_address(self):
        lease = PortLease("127.0.0.1", 1)
        self._resources.callback(lease.release)
        return f"127.0.0.1:{lease.ports[0]}"

    def make_node(self, *, config=(), **options):
        """A new node that is not started yet."""
        folder = self.folder / f"node-{next(self._names)}"
        settings = {"endpoints": self.endpoints, "cluster": self.cluster, "ttl": TIMEOUT, "timeout": TIMEOUT}
        settings |= {"data_dir": folder / "agent", "host": self.reserve_address(), "listen": "127.0.0.1:0"}
        return self._add(AgentConfig(**settings | dict(config)), MemoryStorage(folder / "shards"), options)

    def make_successor(self, node, **options):
        """The same node for its next start."""
        return self._add(node.config, node.storage, options)

    def _add(self, config, storage, options):
        node = Node(config, storage, **options)
        self._resources.callback(node.stop, TIMEOUT)
        self.nodes.append(node)
        return node

    def start_nodes(self, count, **options):
        nodes = [self.make_node(**options) for _ in range(count)]
        list(self.background.map(Node.start, nodes))
        return nodes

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


class Shard:
    """``owners`` and ``others``: the nodes that did and did not own it when it was created."""

    def __init__(self, site, database, group_id, shard_id):
        self.database, self.id = database, shard_id
        self._store, self._group_id = site.store, group_id
        owner_ids = self.statuses()
        self.owners = [node for node in site.nodes if node.node_id in owner_ids]
        self.others = [node for node in site.nodes if node.node_id not in owner_ids]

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
