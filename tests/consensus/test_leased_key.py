"""`LeasedKey`: one holder at a time, whatever is lost. It is certain to hold the key only while the lease is valid."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest

from etcdmeta.agent.heartbeat import lease_seconds
from etcdmeta.consensus.lease import Lease
from etcdmeta.consensus.leased_key import LeasedKey
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.errors import Unavailable
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Delete, Put, Transaction

KEYSPACE = Keyspace("metrics")
LEASE_SECONDS = 10


class FakeClock:
    def __init__(self) -> None:
        self.seconds = 0.0

    def __call__(self) -> float:
        return self.seconds


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def cluster(clock: FakeClock) -> LocalCluster:
    return LocalCluster(clock=clock)


@pytest.fixture
def strategy(cluster: LocalCluster) -> LocalStrategy:
    return LocalStrategy(cluster)


@pytest.fixture
def key(strategy: LocalStrategy, clock: FakeClock) -> LeasedKey:
    return make_key(strategy, clock)


def make_key(strategy: LocalStrategy, clock: FakeClock) -> LeasedKey:
    return LeasedKey(strategy, KEYSPACE, b"lead/x", "the leader lock of x", LEASE_SECONDS, monotonic=clock)


def stored_value(cluster: LocalCluster) -> bytes | None:
    kvs = cluster.read(KEYSPACE.absolute(b"lead/x"), None, revision=0, limit=0, keys_only=False).kvs
    return kvs[0].value if kvs else None


def test_one_process_at_a_time_holds_the_key(key: LeasedKey, cluster: LocalCluster, clock: FakeClock) -> None:
    other = make_key(LocalStrategy(cluster), clock)
    assert key.fence() is None
    assert key.acquire(b"first") is None
    first = key.fence()
    assert first is not None
    assert (first.key, first.create_revision) == (b"lead/x", cluster.revision)
    found = other.acquire(b"second")
    assert found is not None
    assert found.kvs[0].value == b"first"
    assert (other.fence(), other.lease_id) == (None, 0)
    assert key.write(b"again")
    assert (key.fence(), stored_value(cluster)) == (first, b"again")
    key.release()
    assert (key.fence(), stored_value(cluster)) == (None, None)
    assert other.acquire(b"second") is None


def test_the_lease_is_trusted_only_while_it_is_certain(
    key: LeasedKey, strategy: LocalStrategy, cluster: LocalCluster, clock: FakeClock
) -> None:
    """After a pause, a process knows from its own clock that its lease may have expired."""
    assert key.acquire(b"") is None
    for _ in range(10):
        clock.seconds += LEASE_SECONDS / 4
        assert key.renew()
    fence = key.fence()
    assert fence is not None
    strategy.disconnect()
    clock.seconds += LEASE_SECONDS - 0.1
    with pytest.raises(Unavailable):
        key.renew()
    assert key.fence() == fence
    clock.seconds += 0.1
    assert key.fence() is None
    strategy.reconnect()
    assert not key.renew()
    assert key.acquire(b"") is None
    again = key.fence()
    assert again is not None
    assert again.create_revision > fence.create_revision


@pytest.mark.parametrize("fault", ["lose_answer", "lose_request", "hold_request"])
@pytest.mark.parametrize("times", [1, 2])
def test_a_lost_answer(key: LeasedKey, strategy: LocalStrategy, cluster: LocalCluster, fault: str, times: int) -> None:
    """The process recognises its own key. A request that arrives late changes nothing."""
    for value in (b"created", b"updated"):
        for _ in range(times):
            getattr(strategy, fault)()
        if times > 1:
            with pytest.raises(Unavailable, match="etcd did not confirm the leader lock of x"):
                key.write(value)
        assert key.acquire(value) is None
        fence = key.fence()
        assert fence is not None
        assert [result.succeeded for result in strategy.release()] in ([], [False] * times)
        assert (key.fence(), stored_value(cluster)) == (fence, value)


@pytest.mark.parametrize("is_taken", [True, False])
def test_a_key_that_was_changed_by_others_is_lost(key: LeasedKey, cluster: LocalCluster, is_taken: bool) -> None:
    """A restore of etcd or an operator can do that."""
    assert key.acquire(b"ours") is None
    lease_id, absolute = key.lease_id, KEYSPACE.absolute(b"lead/x")
    cluster.transact(Transaction((), (Put(absolute, b"theirs") if is_taken else Delete(absolute),)))
    assert not key.write(b"ours")
    assert key.fence() is None
    assert cluster.keep_alive(lease_id) == 0, "the lease is revoked"
    assert stored_value(cluster) == (b"theirs" if is_taken else None)
    assert (key.acquire(b"ours") is None) is not is_taken


@pytest.mark.parametrize("answer_seconds", [3.0, 4.5])
def test_a_node_stays_live_while_answers_are_slow(strategy, clock, monkeypatch, answer_seconds):
    calls = []
    monkeypatch.setattr("etcdmeta.consensus.lease.time", SimpleNamespace(monotonic=clock))

    def slow_down(name):
        method = getattr(strategy, name)

        def call(*arguments, deadline):
            calls.append(name)
            if deadline - clock() < answer_seconds:
                raise Unavailable("timed out")
            clock.seconds += answer_seconds
            return method(*arguments, deadline=time.monotonic() + 60)

        monkeypatch.setattr(strategy, name, call)

    for name in ("read", "grant_lease", "transact", "keep_alive"):
        slow_down(name)
    key = LeasedKey(strategy, KEYSPACE, b"lead/x", "the key", lease_seconds(10), monotonic=clock)
    assert key.acquire(b"") is None
    assert calls == ["read", "grant_lease", "transact"]
    for _ in range(5):
        for step in (key.renew, lambda: key.write(b"again")):
            assert key.fence() is not None
            assert step()


def test_a_write_whose_answer_is_lost_is_not_committed_again(key, strategy, cluster):
    before = cluster.revision
    strategy.lose_answer()
    assert key.acquire(b"once") is None
    assert cluster.revision == before + 1


@pytest.fixture
def sharing(strategy: LocalStrategy, clock: FakeClock) -> list[LeasedKey]:
    """The key of `stored_value`, and another one that is held and has the same lease."""
    lease = Lease(strategy, LEASE_SECONDS, clock)
    both = [LeasedKey(strategy, KEYSPACE, name, "a lock", 0, shared_lease=lease) for name in (b"lead/x", b"lead/y")]
    assert both[1].acquire(b"") is None
    return both


def test_keys_share_renewals_and_are_released_one_by_one(sharing, cluster, clock) -> None:
    key, other = sharing
    assert key.acquire(b"mine") is None
    clock.seconds += LEASE_SECONDS / 2
    assert (key.renew(), other.renew(), other.renewals) == (True, True, 1)
    key.release()
    assert (stored_value(cluster), key.fence()) == (None, None)
    assert other.write(b"still held")
    assert key.acquire(b"again") is None
    clock.seconds += LEASE_SECONDS
    assert not key.renew()
    assert key.acquire(b"new lease") is None
    assert other.fence() is None, "the new lease does not bring back a key of the old one"
    other.release()
    assert stored_value(cluster) == b"new lease"


@pytest.mark.parametrize("unconfirmed", ["creation", "deletion"])
def test_a_shared_lease_keeps_no_key_without_a_holder(sharing, strategy, cluster, unconfirmed) -> None:
    key, other = sharing
    if unconfirmed == "creation":
        strategy.lose_answer()
        strategy.lose_answer()
        with pytest.raises(Unavailable):
            key.acquire(b"mine")
    else:
        assert key.acquire(b"mine") is None
        strategy.lose_request()
    key.release()
    assert (stored_value(cluster), other.fence()) == (None, None)
