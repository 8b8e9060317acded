"""One node's storage hangs, and its process is well.

The routers here would wait a minute for a silent owner. So each write that returns has been refused, and routed on.
"""

import asyncio
import logging
from contextlib import closing, contextmanager
from unittest.mock import Mock

import pytest

from etcdmeta import errors
from etcdmeta.dataplane.storage import calls as storage_calls
from etcdmeta.dataplane.storage import hangs
from etcdmeta.model.catch_up import NoCatchUp
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import Row
from etcdmeta.node.data.batches import from_rows, to_rows
from etcdmeta.node.storage.shards import LocalShards
from tests.rigs.joining import turn_off_joining
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import TIMEOUT, make_points, shared_rig, times
from tests.rigs.times import patient_times, without_patience
from tests.sizes import soak
from tests.store.worlds import wait_until

pytestmark = pytest.mark.xdist_group("hanging-storage")

ROW = Row(1, "cpu", "load", 1, "1")


# --- In a cluster


@pytest.fixture(scope="module")
def site(etcd_cluster, tmp_path_factory):
    node_times = patient_times(check=0.05, refusal=0, file_search=0.1, log_pause=0)
    with shared_rig(etcd_cluster, tmp_path_factory, times=node_times) as site:
        site.start_nodes(2, verify_every=None)
        yield site


@contextmanager
def hanging(site, node, method, shard=None):
    """During the block, one call of the method hangs, and the cluster knows. Without a shard, nobody makes the call."""

    def find_hanging_nodes():
        snapshot = site.store.latest()
        return [each for each in site.nodes if snapshot.storage_hangs(each.node_id)]

    with node.storage.hold(method, only_shard=shard and shard.id) as reached:
        if method == "merge":
            path = f"/shard/write?ticket={shard.ticket(node)}"
            site.background.submit(node.request, "POST", path, b'[[1,"cpu","load",1,"1"]]')
        elif method == "scan":
            site.background.submit(node.request, "GET", f"/shard/read?ticket={shard.ticket(node)}")
        assert reached.wait(TIMEOUT)
        with without_patience(site.times):
            wait_until(lambda: method in str(node.storage_problems), "the node notices the hang")
        wait_until(lambda: find_hanging_nodes() == [node], "the cluster knows of the hang")
        node.store.read_consistent()
        yield
    wait_until(lambda: not find_hanging_nodes(), "the report ends")


@pytest.mark.parametrize("method", ["merge", soak("scan")])
def test_writes_through_the_node_go_on_and_it_catches_up_only_afterwards(site, caplog, method):
    caplog.set_level(logging.INFO, "etcdmeta.copies.catching_up")
    shard, other_shard = site.create_shard(replicas=2, points=1), site.create_shard(replicas=2)
    node, peer = shard.owners
    with hanging(site, node, method, shard):
        node.write(shard.database, make_points(2), timeout=TIMEOUT)
        node.write(other_shard.database, make_points(1), min_copies=2, timeout=TIMEOUT)
        with pytest.raises(errors.NotAcknowledged) as raised:
            node.write(shard.database, make_points(1), min_copies=2, timeout=0.1)
        assert raised.value.is_retryable
        wait_until(lambda: f"shard {shard.id} now: {NoCatchUp.STORAGE_FAILS}" in caplog.text, "the shard waits")
        assert shard.statuses() == {node.node_id: "failed", peer.node_id: "active"}
        assert shard.record().last_attempt == 0
    shard.wait_until_all_serve()
    assert set(node.storage.times(shard.id)) >= set(times(make_points(2)))


@pytest.mark.long
def test_the_only_owner_refuses_and_serves_again_afterwards(site):
    shard = site.create_shard(replicas=1, points=1)
    (node,) = shard.owners
    with hanging(site, node, "scan", shard):
        response, body = node.request("POST", f"/shard/write?ticket={shard.ticket(node)}", b'[[1,"c","f",1,"1"]]')
        assert response.status == 503
        assert f"the storage hangs in scan() of shard {shard.id}" in body.decode()
        with pytest.raises(errors.ShardUnavailable, match="the storage hangs"):
            list(node.read(shard.database))
    node.write(shard.database, make_points(2), timeout=TIMEOUT)
    assert times(node.read(shard.database)) == times(make_points(2))


def test_an_idle_node_notices_the_hang(site):
    node = site.nodes[0]
    with hanging(site, node, "shards"):
        assert site.store.latest().is_live(node.node_id)


# --- On one node


@pytest.fixture
def storage(tmp_path):
    storage = MemoryStorage(tmp_path)
    yield storage
    assert storage.overlaps == []


class Reports:
    """``details`` has one item for each report, and None for each end."""

    def __init__(self):
        self.details = asyncio.Queue()

    def report_storage_problem(self, _kind, detail=""):
        self.details.put_nowait(detail)

    def clear_storage_problem(self, _kind):
        self.details.put_nowait(None)


def run(storage, scenario, **changes):
    node_times = patient_times(**{"check": 0.01, "refusal": 0} | changes)

    async def run_with_shards():
        reports = Reports()
        with closing(LocalShards(storage, Mock(), reports=reports, times=node_times)) as shards:
            await asyncio.wait_for(scenario(shards, reports.details), TIMEOUT)

    asyncio.run(run_with_shards())


async def read(shards, shard_id):
    return [row async for page in shards.pages(shard_id, MIN_TIME, MAX_TIME) for row in to_rows(page)]


def test_nothing_piles_up_behind_calls_that_hang(storage, monkeypatch):
    monkeypatch.setattr(storage_calls, "MAX_THREADS", 2)
    turn_off_joining(monkeypatch)

    async def scenario(shards, _reports):
        with storage.hold("merge") as reached:
            given_up, patient, *waiting = (asyncio.create_task(shards.merge(i, from_rows([ROW]))) for i in (2, 1, 1, 3))
            await asyncio.to_thread(reached.wait, TIMEOUT)
            given_up.cancel()
            await asyncio.wait([given_up, *waiting])
            assert all("the storage hangs" in str(call.exception()) for call in waiting)
            assert not patient.done()
        await patient

    run(storage, scenario, hang=0)
    assert storage.times(1) == [ROW.time]


def test_a_stall_that_ends_soon_fails_no_call(storage):
    """All disks may stall at once, and a refused write would mark the one that recovers last."""

    async def scenario(shards, reports):
        with storage.hold("scan"):
            calls = asyncio.gather(read(shards, 1), shards.merge(1, from_rows([ROW])))
            assert "scan()" in await reports.get()
        await calls

    run(storage, scenario, hang=0, refusal=TIMEOUT)


def test_a_page_that_is_always_slow_is_read_and_reported_once(storage, monkeypatch):
    monkeypatch.setattr(hangs, "_RECENT_CALLS", 0)  # as if many quick scans had followed

    async def scenario(shards, reports):
        with storage.hold("scan"):
            reading = asyncio.create_task(read(shards, 1))
            assert "scan()" in await reports.get()
        assert (await reading, await reports.get()) == ([], None)
        with storage.hold("scan"), storage.hold("merge"):
            calls = asyncio.gather(read(shards, 1), shards.merge(2, from_rows([ROW])))
            assert "merge()" in await reports.get()
        await calls

    run(storage, scenario, hang=0.1)


def test_a_long_drop_is_no_hang(storage):
    async def scenario(shards, reports):
        with storage.hold("drop") as reached, storage.hold("merge"):
            calls = [asyncio.create_task(shards.drop(1))]
            await asyncio.to_thread(reached.wait, TIMEOUT)
            calls.append(asyncio.create_task(shards.merge(2, from_rows([ROW]))))
            assert "merge()" in await reports.get()
        await asyncio.gather(*calls)

    run(storage, scenario, hang=0)


def test_a_slow_disk_is_not_reported_at_each_call(storage):
    async def scenario(shards, reports):
        with storage.hold("merge"):
            write = asyncio.create_task(shards.merge(1, from_rows([ROW])))
            assert "merge()" in await reports.get()
        await write
        assert await reports.get() is None
        with storage.hold("merge"), storage.hold("scan"):
            calls = asyncio.gather(shards.merge(1, from_rows([ROW])), read(shards, 2), return_exceptions=True)
            assert "scan()" in await reports.get()  # the merge has begun first, but merges are known to be slow
        await calls

    run(storage, scenario, hang=0.1)
