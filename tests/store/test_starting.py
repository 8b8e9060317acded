"""Calls on a store that was opened with ``wait=False``, and has no snapshot yet."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from etcdmeta import AsyncMetaStore, MetaStore, errors, new_operation_id
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.store.listeners import seconds_until
from etcdmeta.store.local_cache import LocalCache
from tests.sizes import soak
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


@pytest.mark.parametrize(
    "name",
    [name if name in {"read_consistent", "wait_for", "create_database", "history"} else soak(name) for name in CALLS],
)
def test_a_call_waits_for_the_first_snapshot(etcd_store, starting, proxy, monkeypatch, name):
    etcd_store.add_node("db-1:8088")
    when_a_call_waits(monkeypatch, proxy.heal)

    assert CALLS[name](starting)


@pytest.mark.parametrize("name", [soak("read_consistent"), "wait_for", "create_database"])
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


@pytest.mark.long
def test_a_refusal_is_not_waited_out(etcd_cluster_factory):
    etcd = etcd_cluster_factory(1)
    etcd.enable_auth("right")
    with (
        MetaStore.open(etcd.endpoints, user="root", password="wrong", wait=False) as store,
        pytest.raises(errors.AccessRefused),
    ):
        store.read_consistent(timeout=3600)


# --- Waiting for the first snapshot uses up the time of the call

TWO_STEP_CALLS = {
    "update_node": lambda store, timeout: store.update_node(1, host="db-9:8088", timeout=timeout),
    "label_node": lambda store, timeout: store.label_node(1, {"zone": "a"}, timeout=timeout),
    "set_node_weight": lambda store, timeout: store.set_node_weight(1, 2, timeout=timeout),
    "drain_node": lambda store, timeout: store.drain_node(1, timeout=timeout),
    "undrain_node": lambda store, timeout: store.undrain_node(1, timeout=timeout),
    "remove_node": lambda store, timeout: store.remove_node(1, timeout=timeout),
    "release_cluster": lambda store, timeout: store.release_cluster(timeout=timeout),
    "release_files": lambda store, timeout: store.release_files(1, [1], timeout=timeout),
    "accept_restore": lambda store, timeout: store.accept_restore(timeout=timeout),
    "create_database": lambda store, timeout: store.create_database("a", timeout=timeout),
    "query": lambda store, timeout: store.query("CREATE DATABASE a", timeout=timeout),
    "snapshot_at": lambda store, timeout: store.snapshot_at(1, timeout=timeout),
}
BRIEF = 0.2
"""A timeout in seconds. It would be enough for each of these calls if it began again after the first snapshot."""
OUT_OF_TIME = (errors.Unavailable, errors.WaitTimedOut)


def let_pass(deadline):
    while left := seconds_until(deadline):
        threading.Event().wait(left)


@pytest.fixture
def late(etcd_store, starting, proxy, monkeypatch):
    """A store whose first snapshot arrives just when the call that waits for it has no time left."""
    etcd_store.add_node("db-1:8088")
    etcd_store.add_node("db-2:8088")
    wait = LocalCache.wait_for_first_snapshot

    def wait_until_the_deadline(cache, deadline):
        if not cache.has_snapshot:
            proxy.heal()
            starting.wait_live(TIMEOUT)
            let_pass(deadline)
        return wait(cache, deadline)

    monkeypatch.setattr(LocalCache, "wait_for_first_snapshot", wait_until_the_deadline)
    return starting


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    [
        name
        if name in {"drain_node", "release_files", "accept_restore", "create_database", "query", "snapshot_at"}
        else soak(name)
        for name in TWO_STEP_CALLS
    ],
)
def test_the_timeout_does_not_begin_again_after_the_first_snapshot(etcd_store, late, name):
    before = etcd_store.snapshot().generation
    with pytest.raises(OUT_OF_TIME):
        TWO_STEP_CALLS[name](late, BRIEF)
    assert etcd_store.read_consistent().generation == before


def test_the_timeout_of_an_asynchronous_call_does_not_begin_again(late):
    async def main():
        store = AsyncMetaStore(late)
        try:
            await TWO_STEP_CALLS["label_node"](store, BRIEF)
        finally:
            await store.close()

    with pytest.raises(OUT_OF_TIME):
        asyncio.run(main())


def test_the_timeout_does_not_begin_again_for_the_password_of_an_existing_user(etcd_store, monkeypatch):
    etcd_store.create_user("ann", "secret")
    execute = MetaStore.execute

    def answer_at_the_deadline(store, command, *, timeout):
        outcome = execute(store, command, timeout=TIMEOUT)
        let_pass(store.internal.deadline(timeout))
        return outcome

    monkeypatch.setattr(MetaStore, "execute", answer_at_the_deadline)
    with pytest.raises(OUT_OF_TIME):
        etcd_store.create_user("ann", "secret", timeout=BRIEF)
