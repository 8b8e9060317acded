"""Named leases: one holder at a time."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.records import keys
from etcdmeta.records.transaction import Put
from etcdmeta.testing.stores import serve_agent
from tests.store.worlds import wait_until


def try_lease(store, holder):
    try:
        return store.acquire_lease("cq", holder)
    except errors.LeaseHeld:
        return None


def test_one_holder_wins_renews_anywhere_and_releases(world):
    one, other = stores = world.open(), world.open()
    one.init_cluster()
    with ThreadPoolExecutor(8) as threads:
        (lease,) = filter(None, threads.map(try_lease, stores * 4, "abcdefgh"))
    with pytest.raises(errors.LeaseHeld) as held:
        other.acquire_lease("cq", "z")
    assert held.value.value == lease.holder
    assert other.acquire_lease("cq/ü", "z", ttl=600).ttl == 600
    for store in stores:
        renewed = store.acquire_lease("cq", lease.holder, ttl=5)
        assert (renewed.token, renewed.ttl) == (lease.token, 60)
    one.execute(CreateDatabase(name="a"), fence=lease.fence)

    other.release_lease(lease)
    assert other.acquire_lease("cq", "z").token > lease.token
    one.release_lease(lease)
    assert try_lease(one, lease.holder) is None
    with pytest.raises(errors.Fenced, match="the lease 'cq'"):
        one.execute(CreateDatabase(name="b"), fence=lease.fence)


@pytest.mark.long
def test_a_lease_from_a_delegating_agent_expires_but_not_before_its_renewal_says(etcd_store):
    def through(agent):
        return MetaStore.open(f"agent://{agent.address}", cluster=etcd_store.cluster_name, timeout=30)

    with serve_agent(etcd_store) as far, through(far) as between, serve_agent(between) as near, through(near) as store:
        first = store.acquire_lease("cq", "a", ttl=2)
        wait_until(lambda: time.monotonic() > first.valid_until - 1.2, "a part of the lease is over")
        renewed = store.acquire_lease("cq", "a", ttl=2)
    wait_until(lambda: try_lease(etcd_store, "b"), "the lease has expired")
    assert time.monotonic() >= renewed.valid_until


def test_a_lost_answer_is_settled(meta_store):
    meta_store.strategy.lose_answer()
    assert meta_store.acquire_lease("cq", "a").holder == "a"
    assert try_lease(meta_store, "b") is None


def test_refusals(local):
    store = local.open()
    with pytest.raises(errors.NotInitialised):
        store.acquire_lease("cq", "a")
    store.init_cluster()
    for name, holder in [("", "a"), ("cq", ""), ("x" * 256, "a"), ("cq", "a\n")]:
        with pytest.raises(errors.InvalidName):
            store.acquire_lease(name, holder)
    for ttl in (0, -1, 1.5, 86_401, float("nan"), float("inf"), "60s"):
        with pytest.raises(errors.InvalidDuration):
            store.acquire_lease("cq", "a", ttl=ttl)
    local.commit(Put(keys.named_lease("cq"), b""))
    with pytest.raises(errors.RecordUnreadable):
        store.acquire_lease("cq", "a")
