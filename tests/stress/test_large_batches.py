"""Clients with batches of 5,000 lines, on disks that are well: nobody is marked, and nothing is stored twice."""

import asyncio
import re
import sqlite3

import pytest

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.node import Row
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.reference.storage import Storage
from tests.benchmarks.load import START, Clients, Target
from tests.rigs.memory_folder import folder_in_memory

LINES = 5000
CLIENTS = 4
TIMEOUT = 120


async def write_at_once(target, fields):
    async with Clients(LINES, fields) as clients:
        return await asyncio.gather(*(clients.write(target) for _ in range(CLIENTS)))


@pytest.fixture
def healthy_disk():
    """Other programs can hold up an fsync on the machine's disk for seconds, and then a mark would be right."""
    with folder_in_memory("etcdmeta-batches-") as folder:
        yield folder


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.last
def test_four_clients_with_large_batches_mark_nobody(etcd_cluster, etcd_prefix, healthy_disk):
    with reference_nodes(2, healthy_disk, program=("-m", "tests.stress.slow_sqlite_node")) as nodes:
        for node in nodes:
            node.start("--endpoints", etcd_cluster.endpoints[0], "--cluster", etcd_prefix, "--ttl", "60s", wait=False)
        for node in nodes:
            node.wait_until_ready()
        with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, timeout=TIMEOUT) as store:
            store.create_database("metrics", replicas=2)
            (shard,) = store.create_shard_group("metrics", "", START).shards
            for fields in (1, 10):
                answers = asyncio.run(write_at_once(Target(nodes[0].host, "metrics"), fields))
                assert [answer.status for answer in answers] == [204] * CLIENTS
            assert store.read_consistent().shard(shard.id).owners == shard.owners
        for node in nodes:
            assert sum(map(int, re.findall(r"stored (\d+) rows", node.output()))) == CLIENTS * LINES * (1 + 10)


def test_sqlite_needs_the_interpreter_lock_for_many_rows_at_a_time(tmp_path, monkeypatch):
    """It needs it for each statement, and for each row of a result."""
    steps = []

    def connect(*arguments, connect=sqlite3.connect, **options):
        connection = connect(*arguments, **options)
        connection.set_trace_callback(lambda _: steps.append("statement"))
        connection.row_factory = lambda _, values: steps.append("result") or values
        return connection

    rows = [Row(time, "cpu", 'a\0"ü', -(2**63), "\\🌡\n") for time in range(2500)]
    storage = Storage(tmp_path)
    storage.create(1)
    monkeypatch.setattr(sqlite3, "connect", connect)
    storage.merge(1, rows)
    assert storage.scan(1, FIRST_KEY, len(rows), len(rows)) == rows
    assert len(steps) < 100
