"""Clients with batches of 5,000 lines, on disks that are well: nobody is marked, and nothing is stored twice."""

import asyncio
import re
import sqlite3
import threading
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.errors import NodeBusy, NotAcknowledged, Unavailable
from etcdmeta.node import DataPoint, Row
from etcdmeta.node.rows import FIRST_KEY
from etcdmeta.reference import parser_queue
from etcdmeta.reference.batches import BATCH_POINTS, BatchWriter
from etcdmeta.reference.storage import Storage
from tests.benchmarks.load import START, Clients, Target

LINES = 5000
CLIENTS = 4
TIMEOUT = 120

# In a node that parses, SQLite waits for the interpreter lock before each statement. Whether it loses that race depends
# on the machine. So the first node always waits, for a fifth of Python's switch interval.
PROGRAM = """
import sqlite3, sys, time
from etcdmeta.reference import main
from etcdmeta.reference.storage import Storage

def connect_slowly(*arguments, connect=sqlite3.connect, **options):
    connection = connect(*arguments, **options)
    connection.set_trace_callback(lambda _: time.sleep(0.001))
    return connection

class CountingStorage(Storage):
    def merge(self, shard_id, rows):
        super().merge(shard_id, rows)
        print(f"stored {len(rows)} rows", flush=True)

if "db-1" in sys.argv:
    sqlite3.connect = connect_slowly
main(CountingStorage)
"""


async def write_at_once(target, fields):
    async with Clients(LINES, fields) as clients:
        return await asyncio.gather(*(clients.write(target) for _ in range(CLIENTS)))


@pytest.mark.long
def test_four_clients_with_large_batches_mark_nobody(etcd_cluster, etcd_prefix, tmp_path):
    with reference_nodes(2, tmp_path, program=("-c", PROGRAM)) as nodes:
        for node in nodes:
            node.start("--endpoints", etcd_cluster.endpoints[0], "--cluster", etcd_prefix, "--ttl", "60", wait=False)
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


def test_large_bodies_wait_unparsed_and_in_order_while_small_ones_pass(monkeypatch):
    monkeypatch.setattr(parser_queue, "MAX_WAIT_SECONDS", TIMEOUT)
    monkeypatch.setattr(parser_queue, "_STUCK_SECONDS", TIMEOUT)
    parsed, parsers, written = [], set(), []
    half_a_batch = [DataPoint(1, "m" * 2_500_000, {}, {"v": "1"})]

    async def scenario():
        disk_answers = asyncio.Event()
        arrivals = asyncio.Queue()

        async def write_async(database, _points, **_):
            arrivals.put_nowait(database)
            await disk_answers.wait()
            written.append(database)

        writer = BatchWriter(SimpleNamespace(store=Mock(), write_async=write_async))

        def start(name, points, body_bytes):
            def parse_body():
                parsed.append(name)
                parsers.add(threading.get_ident())
                yield from points

            return asyncio.create_task(writer.write(name, "", parse_body, 1, body_bytes))

        large = [f"large {number}" for number in range(6)]
        small = [f"small {number}" for number in range(50)]
        requests = [start(name, half_a_batch, 2_500_000) for name in large]
        assert [await arrivals.get() for _ in range(3)] == large[:3]
        requests += [start(name, [DataPoint(1, "m", {}, {"v": "1"})], 10) for name in small]
        assert [await arrivals.get() for _ in small] == small
        assert parsed == large[:3] + small
        disk_answers.set()
        await asyncio.gather(*requests)
        assert [name for name in written if name in large] == large

    asyncio.run(asyncio.wait_for(scenario(), TIMEOUT))
    assert len(parsers) == 2


def test_a_busy_node_gets_no_further_batch_of_a_request_that_must_be_repeated():
    points = [DataPoint(1, "m", {}, {"v": "1"})] * (3 * BATCH_POINTS)
    busy = NotAcknowledged.from_failures([(points[:BATCH_POINTS], NodeBusy("busy"))], BATCH_POINTS)
    node = SimpleNamespace(store=Mock(), write_async=AsyncMock(side_effect=[None, busy, None]))
    with pytest.raises(NotAcknowledged, match=r"24,?000 of 36,?000"):
        asyncio.run(BatchWriter(node).write("metrics", "", lambda: iter(points), 1, body_bytes=10**6))
    assert node.write_async.await_count == 2


class HangingShard:
    """A writer whose database "hangs" answers only when it is told to. Each request has 0.5 MB of rows."""

    def __init__(self):
        self.parsed = []
        self.answers = asyncio.Event()
        self._arrivals = asyncio.Queue()
        self._writer = BatchWriter(SimpleNamespace(store=Mock(), write_async=self._write_async))

    async def _write_async(self, database, _points, **_):
        if database == "hangs":
            self._arrivals.put_nowait(database)
            await self.answers.wait()

    def start(self, name, database="well", *, parser_may_go=None, **options):
        def parse_body():
            self.parsed.append(name)
            assert parser_may_go is None or parser_may_go.wait(TIMEOUT)
            yield DataPoint(1, "m" * 500_000, {}, {"v": "1"})

        return asyncio.create_task(self._writer.write(database, "", parse_body, 1, 500_000, **options))

    async def get_stuck(self, count):
        requests = [self.start("stuck", "hangs") for _ in range(count)]
        for _ in requests:
            await self._arrivals.get()
        return requests


@pytest.fixture
def run_scenario(monkeypatch):
    monkeypatch.setattr(parser_queue, "_STUCK_SECONDS", 0.01)
    monkeypatch.setattr(parser_queue, "MAX_WAIT_SECONDS", TIMEOUT)
    return lambda scenario: asyncio.run(asyncio.wait_for(scenario(HangingShard()), TIMEOUT))


def test_the_end_of_a_burst_is_refused_unparsed_when_it_has_waited_too_long(run_scenario, monkeypatch):
    monkeypatch.setattr(parser_queue, "MAX_WAIT_SECONDS", 0)

    async def scenario(shard):
        parser_may_go = threading.Event()
        close_to_their_turn = [shard.start("early", parser_may_go=parser_may_go) for _ in range(4)]
        for refused in [shard.start("late") for _ in range(3)]:
            with pytest.raises(NodeBusy):
                await refused
        parser_may_go.set()
        await asyncio.gather(*close_to_their_turn)
        assert shard.parsed == ["early"] * 4

    run_scenario(scenario)


def test_a_shard_that_hangs_does_not_stop_the_writes_to_others(run_scenario):
    async def scenario(shard):
        stuck = await shard.get_stuck(10)
        await shard.start("other")
        assert not any(request.done() for request in stuck)

    run_scenario(scenario)


def test_stuck_batches_are_bounded_and_nobody_waits_for_them_in_vain(run_scenario, monkeypatch):
    monkeypatch.setattr(parser_queue, "_MAX_PARSED_BYTES", 2_000_000)

    async def scenario(shard):
        stuck = await shard.get_stuck(4)
        with pytest.raises(Unavailable, match="disconnected"):
            await shard.start("gone", has_left=lambda: True)
        monkeypatch.setattr(parser_queue, "MAX_WAIT_SECONDS", 0)
        with pytest.raises(NodeBusy):
            await shard.start("refused")
        shard.answers.set()
        await asyncio.gather(*stuck)
        await shard.start("afterwards")
        assert shard.parsed == ["stuck"] * 4 + ["afterwards"]

    run_scenario(scenario)
