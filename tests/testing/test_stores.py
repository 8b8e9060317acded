"""`local_store`: a store without etcd, and faults of its connection."""

from __future__ import annotations

import pytest

from etcdmeta import errors
from etcdmeta.store import FollowerState, MetaStore, SystemClock
from etcdmeta.testing import LocalCluster, LocalStrategy, local_store
from tests.store.worlds import running_threads, wait_until

TIMEOUT = 20.0


def test_store_with_an_initialised_cluster() -> None:
    before = running_threads()
    with local_store() as store:
        assert isinstance(store, MetaStore)
        assert store.snapshot().cluster is not None
        assert store.snapshot().nodes() == ()
        store.create_database("metrics", duration="30d")
        assert [d.name for d in store.snapshot().databases()] == ["metrics"]
        assert store.history()[-1].actor == "test"
    wait_until(lambda: running_threads() <= before, "all threads have ended")
    with pytest.raises(errors.StoreClosed):
        store.snapshot()


def test_stores_have_separate_clusters() -> None:
    with local_store() as one, local_store() as other:
        one.create_database("metrics")
        assert other.read_consistent().databases() == ()


def test_stores_can_share_a_cluster() -> None:
    etcd = LocalCluster()
    with local_store(LocalStrategy(etcd)) as one, local_store(LocalStrategy(etcd)) as other:
        one.create_database("metrics")
        assert other.read_consistent().database("metrics").id == one.snapshot().database("metrics").id
    with local_store(LocalStrategy(etcd), cluster="other") as third:
        assert third.snapshot().databases() == ()


def test_store_without_an_initialised_cluster() -> None:
    with local_store(init=False) as store:
        assert store.snapshot().cluster is None
        with pytest.raises(errors.NotInitialised):
            store.create_database("metrics")


def test_lost_answer_and_lost_request() -> None:
    etcd = LocalCluster()
    connection = LocalStrategy(etcd)
    with local_store(connection) as store, local_store(LocalStrategy(etcd)) as other:
        before = store.snapshot().generation
        connection.lose_answer()
        store.create_database("lost answer")
        connection.lose_request()
        store.create_database("lost request")
        assert store.snapshot().generation == before + 2, "each command was committed once"
        found = other.wait_for(lambda s: s if s.generation == before + 2 else None, timeout=TIMEOUT)
        assert len(found.databases()) == 2


def test_disconnect_and_reconnect() -> None:
    connection = LocalStrategy(LocalCluster())
    with local_store(connection) as store:
        store.create_database("metrics")
        connection.disconnect()
        wait_until(lambda: store.freshness().state is FollowerState.STALE, "the store has noticed")
        with pytest.raises(errors.Unavailable):
            store.create_database("other")
        assert store.snapshot().database("metrics"), "reads still work"
        connection.reconnect()
        store.wait_live(TIMEOUT)
        store.create_database("other")
        assert store.freshness().state is FollowerState.LIVE


def test_custom_clock() -> None:
    class StoppedClock(SystemClock):
        def now(self) -> int:
            return 1_700_000_000 * 10**9

    with local_store(clock=StoppedClock()) as store:
        store.create_database("metrics")
        assert store.history()[-1].time == StoppedClock().now()
