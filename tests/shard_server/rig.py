"""Several `ShardServer`s in the test's process, on a real etcd. All have mutual TLS."""

import asyncio
import re
import threading
from contextlib import contextmanager
from dataclasses import fields

import pytest

from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.errors import NotAcknowledged
from etcdmeta.shard_server import Entry, ShardServer
from tests.agent import certs
from tests.rigs.nodes import NOW, NodeRig, Shard
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.shard_server.engine import FileEngine

SERIES = "web"


def make_times(**changes):
    patient = patient_times(**{"first_retry": 0.02} | changes)
    return DataPlaneTimes(**{field.name: getattr(patient, field.name) for field in fields(DataPlaneTimes)})


class ServerRig(NodeRig):
    """Its nodes are `ShardServer`s, unless they are made with ``routes``. A server's ``storage`` is its engine."""

    def __init__(self, endpoints, name, folder):
        super().__init__(endpoints, name, folder)
        self.authority = certs.Authority()
        self.tls = certs.write(folder / "tls", self.authority.server(), self.authority.pem)

    def __exit__(self, *error):
        super().__exit__(*error)
        assert [node.storage.overlaps for node in self.nodes if node.storage.overlaps] == []

    def make_server(self, *, config=(), engine=FileEngine, **options):
        config = {"tls": self.tls, "services": ("all",), **dict(config)}
        return self.make_node(config=config, storage=engine, **options)

    def start_servers(self, count, **options):
        servers = [self.make_server(**options) for _ in range(count)]
        list(self.background.map(ShardServer.start, servers))
        return servers

    def restart(self, server, **options):
        server.stop()
        successor = self.make_successor(server, storage=type(server.storage), **options)
        successor.start()
        return successor

    def _add(self, config, storage, options):
        if "routes" in options:
            return super()._add(config, storage, options)
        server = ShardServer(config, storage, **{"grace": 0, "times": make_times()} | options)
        server.storage = storage
        self._resources.callback(server.stop, TIMEOUT)
        self.nodes.append(server)
        return server

    def create_shard(self, replicas):
        database = self.create_database(replicas)
        group = self.store.create_shard_group(database, "", NOW)
        for node in self.running_nodes():
            node.store.read_consistent()
        return Shard(self, database, group.id, self.store.snapshot().route(database, "", NOW, series=SERIES).shard.id)


def write(server, shard, *data, first=0, **options):
    entries = [Entry(NOW + first + number, SERIES, each) for number, each in enumerate(data)]
    asyncio.run(server.write(shard.database, "", entries, **{"timeout": TIMEOUT} | options))


def expect_refusal(write, words):
    """A router tries until its timeout. On a busy machine, a short one can end before an owner has named the cause."""

    def names_cause():
        with pytest.raises(NotAcknowledged) as failure:
            write(timeout=0.5)
        texts.append(str(failure.value))
        return re.search(words, texts[-1])

    texts = []
    wait_until(names_cause, lambda: texts[-1])


def query(server, shard, request=b"", start=NOW, end=NOW + 10**6, **options):
    return b"".join(asyncio.run(server.query(shard.database, "", start, end, request, **options)))


def stored(server, shard):
    """Returns the data of its entries, or None if it lacks the shard."""
    try:
        return [data for _, data in server.storage.load(shard.id)]
    except FileNotFoundError:
        return None


def fail():
    raise OSError("the disk has failed")


@contextmanager
def hanging(server, method, after=0):
    """Yields an event that is set when a call hangs. ``after``: so many calls pass first."""
    reached, released, passing = threading.Event(), threading.Event(), [None] * after

    def hang():
        if passing:
            passing.pop()
        else:
            reached.set()
            released.wait(4 * TIMEOUT)

    server.storage.before[method] = hang
    try:
        yield reached
    finally:
        del server.storage.before[method]
        released.set()
