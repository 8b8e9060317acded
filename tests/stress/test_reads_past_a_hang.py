"""A read turns to another owner when one hangs, and does not multiply the load when all are slow."""

import asyncio
import threading
from collections import Counter
from contextlib import aclosing
from itertools import islice
from unittest.mock import Mock

import pytest
from aiohttp import web

from etcdmeta import errors
from etcdmeta.dataplane.asking.slow_owners import MAX_EXTRA_REQUESTS, SlowOwners
from etcdmeta.dataplane.streams import WORKING
from etcdmeta.model.entities import Shard, ShardGroup, StorageProblemKind
from etcdmeta.node import Row
from etcdmeta.node.asking.shard_reader import ShardReader
from etcdmeta.node.data.batches import from_rows, to_rows
from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.replication import Destination, Router, ShardRead, Ticket
from tests.rigs import simulated_time
from tests.rigs.nodes import HOUR, NOW, PAGE_ROWS, TIMEOUT, NodeRig, make_points, shared_rig, times
from tests.rigs.times import patient_times

pytestmark = pytest.mark.xdist_group("reads-past-a-hang")

NEVER = 10 * TIMEOUT


class Freezer:
    """A request for /freeze blocks the event loop of a node, which other nodes cannot tell from SIGSTOP."""

    def __init__(self):
        self.is_frozen, self.may_continue = threading.Event(), threading.Event()

    def make_routes(self, _node):
        async def freeze(_request):
            self.is_frozen.set()
            self.may_continue.wait(NEVER)
            return web.Response()

        return [web.get("/freeze", freeze)]


@pytest.fixture(scope="module")
def freezer():
    return Freezer()


@pytest.fixture(scope="module")
def site(etcd_cluster, tmp_path_factory, freezer):
    """No timeout rescues a read, and no node remembers a stall of an earlier test."""
    node_times = patient_times(page_timeout=NEVER, read_patience=0.1, slow_owner_memory=0)
    with shared_rig(etcd_cluster, tmp_path_factory, times=node_times) as site:
        site.start_nodes(2, routes=freezer.make_routes, verify_every=None)
        yield site


def read_times(site, rows):
    return times(site.background.submit(list, rows).result(TIMEOUT / 6))  # before a silent connection is given up


@pytest.mark.parametrize("pages_before", [0, 1])
def test_read_passes_the_hanging_storage_of_its_own_node(site, pages_before):
    shard = site.create_shard(replicas=2, points=25)
    node = shard.owners[0]
    with node.storage.hold("scan", after_calls=pages_before):
        assert read_times(site, node.read(shard.database)) == times(make_points(25))


def test_read_passes_a_frozen_node_in_the_middle_of_its_stream(site, freezer):
    shard = site.create_shard(replicas=2, points=25)
    node, other = shard.owners
    rows = node.read(shard.database)
    with other.storage.hold("scan", after_calls=1):
        with node.storage.hold("scan"):
            first = read_times(site, islice(rows, PAGE_ROWS))
        freezing = site.background.submit(other.request, "GET", "/freeze")
        try:
            assert freezer.is_frozen.wait(TIMEOUT)
            assert first + read_times(site, rows) == times(make_points(25))
        finally:
            freezer.may_continue.set()
    freezing.result(TIMEOUT)


@pytest.mark.long
def test_read_fails_with_all_names_if_every_owner_hangs(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as site:
        site.start_nodes(2, verify_every=None, times=patient_times(page_timeout=0.2, read_patience=0.1))
        shard = site.create_shard(replicas=2, points=1)
        node, other = shard.owners
        with node.storage.hold("scan"), other.storage.hold("scan"), pytest.raises(errors.ShardUnavailable) as raised:
            read_times(site, node.read(shard.database))
    assert all(f"node {owner.node_id}: it gave no answer" in str(raised.value) for owner in shard.owners)


def test_owner_that_reports_a_hang_comes_last_even_if_it_is_local(site):
    shard = site.create_shard(replicas=2)
    node, other = shard.owners
    node.report_storage_problem(StorageProblemKind.HANGS)
    try:
        site.store.wait_for(lambda snapshot: snapshot.storage_problem(node.node_id))
        with Router(site.store, print, local_node=node.node_id) as router:
            (found,) = router.shards_between(shard.database, "", NOW, NOW + HOUR)
    finally:
        node.clear_storage_problem(StorageProblemKind.HANGS)
    assert [owner.node_id for owner in found.owners] == [other.node_id, node.node_id]


# --- How many requests the owners get


class Owners:
    """Nodes 1 and 2 own all shards, which have two pages. A node brings a page only while its event is set."""

    def __init__(self):
        self.works = {1: asyncio.Event(), 2: asyncio.Event()}
        self.requests = Counter()
        self.failing = set()
        self.slow_owners = SlowOwners(DEFAULT_TIMES)

    async def read(self):
        shard = Shard(id=1)
        group = ShardGroup(id=1, database_id=1, policy_id=1, start=0, end=2, shards=(shard,))
        owners = tuple(Destination(node_id, "", Ticket(1, 1, node_id, 1, 0, 0)) for node_id in self.works)

        async def find_owners():
            return owners

        wanted, timeout = ShardRead(group, shard, owners), DEFAULT_TIMES.page_timeout
        async with aclosing(ShardReader(wanted, 0, self._read_from, find_owners, self.slow_owners, timeout)) as reader:
            while (page := await reader.next_page()) is not None:
                yield page

    async def read_times(self):
        return [row.time async for page in self.read() for row in to_rows(page)]

    async def _read_from(self, owner, start):
        self.requests[owner.node_id] += 1
        for time in range(start, 2):
            await self.works[owner.node_id].wait()
            if owner.node_id in self.failing:
                raise errors.ShardUnavailable("it has failed")
            yield from_rows([Row(time, "cpu", "load", 1, "1")])


@pytest.fixture
def simulate():
    """Runs a coroutine, and returns the simulated seconds that it took."""
    clock = simulated_time.Clock()

    def run(work):
        before = clock.now
        runner.run(work)
        return clock.now - before

    with simulated_time.simulate(clock) as runner:
        yield run


def test_many_shards_wait_once_for_a_hanging_owner(simulate):
    owners = Owners()
    owners.works[2].set()

    async def read_shards():
        for _ in range(20):
            assert await owners.read_times() == [0, 1]

    assert simulate(read_shards()) < 1
    assert owners.requests == {1: 1, 2: 20}


def test_many_open_streams_wait_once_for_an_owner_that_begins_to_hang(simulate):
    owners = Owners()

    async def read_shards():
        owners.works[1].set()
        owners.works[2].set()
        streams = [owners.read() for _ in range(20)]
        for stream in streams:
            await anext(stream)
        owners.works[1].clear()
        for stream in streams:
            assert [row.time async for page in stream for row in to_rows(page)] == [1]

    assert simulate(read_shards()) < 1


def test_owner_that_is_still_searching_neither_fails_nor_gets_a_rival(simulate):
    owners = Owners()
    owners.works[1].set()
    read_from = owners._read_from

    async def search_first(owner, start):
        for _ in range(600):
            await asyncio.sleep(DEFAULT_TIMES.keep_alive)
            yield WORKING
        async for page in read_from(owner, start):
            yield page

    owners._read_from = Mock(wraps=search_first)
    assert simulate(owners.read_times()) > DEFAULT_TIMES.page_timeout
    assert owners._read_from.call_count == 1


def test_loaded_owners_get_few_extra_requests_and_then_none(simulate):
    owners = Owners()

    async def read_while_pages_take_two_seconds():
        owners.works[1].clear()
        asyncio.get_running_loop().call_later(2, owners.works[1].set)
        assert await asyncio.gather(*(owners.read_times() for _ in range(20))) == [[0, 1]] * 20

    simulate(read_while_pages_take_two_seconds())
    assert owners.requests == {1: 20, 2: MAX_EXTRA_REQUESTS}
    simulate(read_while_pages_take_two_seconds())
    assert owners.requests == {1: 40, 2: MAX_EXTRA_REQUESTS}


def test_overtaken_owner_is_asked_again_when_the_other_one_fails(simulate):
    owners = Owners()

    async def read():
        owners.works[2].set()
        stream = owners.read()
        await anext(stream)
        owners.failing.add(2)
        owners.works[1].set()
        assert [row.time async for page in stream for row in to_rows(page)] == [1]

    simulate(read())
