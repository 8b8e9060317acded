"""Calls on a store that was opened with ``wait=False``, and has no snapshot yet."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from etcdmeta import AsyncMetaStore, MetaStore, errors, new_operation_id
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.store.local_cache import LocalCache
from tests.store.worlds import TIMEOUT

CALLS = {
    "read_consistent": lambda store: store.read_consistent(),
    "wait_for": lambda store: store.wait_for(lambda snapshot: snapshot.nodes()),
    "plan": lambda store: store.plan(CreateDatabase(name="a")),
    "create_database": lambda store: store.create_database("a"),
    "drain_node": lambda store: store.drain_node("db-1:8088"),
    "query": lambda store: store.query("SHOW DATABASES"),
    "acquire_lease": lambda store: store.acquire_lease("cq", "a"),
    "history": lambda store: store.history(),
    "snapshot_at": lambda store: store.snapshot_at(1),
}


@pytest.fixture
def proxy(etcd_store, proxy_factory):
    """Nothing passes it yet."""
    proxy = proxy_factory(etcd_store.strategy.endpoints[0])
    proxy.pause()
    return proxy


@pytest.fixture
def starting(etcd_store, proxy):
    with MetaStore.open(
        proxy.address, cluster=etcd_store.cluster_name, timeout=TIMEOUT, wait=False, sync=False
    ) as store:
        yield store


def when_a_call_waits(monkeypatch, act):
    wait_until = LocalCache.wait_until

    def act_and_wait(*args):
        act()
        return wait_until(*args)

    monkeypatch.setattr(LocalCache, "wait_until", act_and_wait)


@pytest.mark.parametrize("name", CALLS)
def test_a_call_waits_for_the_first_snapshot(etcd_store, starting, proxy, monkeypatch, name):
    etcd_store.add_node("db-1:8088")
    when_a_call_waits(monkeypatch, proxy.heal)

    assert CALLS[name](starting)


@pytest.mark.parametrize("name", ["read_consistent", "wait_for", "create_database"])
def test_an_asynchronous_call_waits_too(etcd_store, starting, proxy, monkeypatch, name):
    etcd_store.add_node("db-1:8088")
    when_a_call_waits(monkeypatch, proxy.heal)

    async def main():
        store = AsyncMetaStore(starting)
        try:
            return await CALLS[name](store)
        finally:
            await store.close()

    assert asyncio.run(main())


def test_the_wait_ends_with_the_timeout(starting):
    with pytest.raises(errors.Unavailable):
        starting.snapshot()
    with pytest.raises(errors.Unavailable):
        starting.read_consistent(timeout=0.01)
    with pytest.raises(errors.Unavailable):
        starting.create_database("a", timeout=0.01)
    with pytest.raises(errors.OutcomeUnknown):  # another process may have submitted this id
        starting.execute(CreateDatabase(name="a"), operation_id=new_operation_id(), timeout=0.01)


def test_the_wait_ends_when_the_store_is_closed(starting, monkeypatch):
    with ThreadPoolExecutor(1) as thread:
        when_a_call_waits(monkeypatch, lambda: thread.submit(starting.close))
        with pytest.raises(errors.StoreClosed):
            starting.read_consistent(timeout=3600)


def test_a_refusal_is_not_waited_out(etcd_cluster_factory):
    etcd = etcd_cluster_factory(1)
    etcd.enable_auth("right")
    with (
        MetaStore.open(etcd.endpoints, user="root", password="wrong", wait=False) as store,
        pytest.raises(errors.AccessRefused),
    ):
        store.read_consistent(timeout=3600)
