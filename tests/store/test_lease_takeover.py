"""A named lease ends after its ttl although etcd prolongs its own lease, and never has two holders."""

import time

import pytest

from etcdmeta import MetaStore, NamedLease, errors
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.records import keys
from etcdmeta.records.pb import records_pb2
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.store import leases
from etcdmeta.testing.stores import serve_agent
from tests.store.conformance.test_leases import try_lease
from tests.store.worlds import wait_until

TTL = 600
"""etcd does not end such a lease during a test, as if elections prolonged it."""
TIMEOUT = 60.0


class Stopwatch:
    """The clock with which stores measure the age of claims."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def monotonic(self) -> float:
        return self.seconds


@pytest.fixture
def stopwatch(monkeypatch):
    stopwatch = Stopwatch()
    monkeypatch.setattr(leases, "_claim_clock", stopwatch.monotonic)
    monkeypatch.setattr(leases, "_CLAIM_TIMEOUT_SECONDS", TIMEOUT)  # a busy machine must not lose a claim
    return stopwatch


def deadline():
    return time.monotonic() + TIMEOUT


def read_stored(store):
    """The holder as it is stored, and etcd's lease."""
    (kv,) = store.strategy.read(store.keyspace.absolute(keys.named_lease("cq")), deadline=deadline()).kvs
    return records_pb2.Leader.FromString(kv.value).who, kv.lease


def put_with_lease(store, key, message):
    lease_id = store.strategy.grant_lease(TTL, deadline=deadline())
    put = Put(store.keyspace.absolute(key), message.SerializeToString(), lease_id)
    revision = store.strategy.transact(Transaction((), (put,)), deadline=deadline()).header.revision
    return lease_id, revision


@pytest.mark.parametrize("through_agent", [False, True])
def test_another_caller_gets_the_lease_when_its_claim_is_as_old_as_the_ttl(etcd_store, stopwatch, through_agent):
    first = etcd_store.acquire_lease("cq", "a", ttl=TTL)
    with serve_agent(etcd_store) as agent:
        endpoints = f"agent://{agent.address}" if through_agent else etcd_store.strategy.endpoints
        with MetaStore.open(endpoints, cluster=etcd_store.cluster_name, timeout=TIMEOUT) as other:
            assert try_lease(other, "b") is None
            stopwatch.seconds += TTL  # the holder's clock may be a little slower
            with pytest.raises(errors.LeaseHeld) as held:
                other.acquire_lease("cq", "b", ttl=2)
            assert held.value.value == "a"
            stopwatch.seconds += TTL * 0.02
            second = other.acquire_lease("cq", "b", ttl=TTL)

    assert second.token > first.token
    assert try_lease(etcd_store, "a") is None
    with pytest.raises(errors.Fenced):
        etcd_store.execute(CreateDatabase(name="late"), fence=first.fence)
    etcd_store.release_lease(first)
    assert etcd_store.acquire_lease("cq", "b").token == second.token


def test_a_renewal_ends_every_claim(meta_store, stopwatch):
    token = meta_store.acquire_lease("cq", "a", ttl=TTL).token
    for _ in range(3):
        assert try_lease(meta_store, "b") is None
        stopwatch.seconds += 2 * TTL
        assert meta_store.acquire_lease("cq", "a").token == token


@pytest.mark.parametrize("request_number", range(1, 6))
@pytest.mark.parametrize(("interrupted", "interrupting"), ["ab", "ba"])
def test_a_renewal_and_a_takeover_never_both_succeed(
    meta_store, stopwatch, monkeypatch, interrupted, interrupting, request_number
):
    meta_store.acquire_lease("cq", "a", ttl=TTL)
    assert try_lease(meta_store, "b") is None
    stopwatch.seconds += 2 * TTL
    results, requests = [], []

    def interruptible(send):
        def call(*args, **kwargs):
            requests.append(send)
            if len(requests) == request_number:
                results.append(try_lease(meta_store, interrupting))
            return send(*args, **kwargs)

        return call

    for method in ("read", "transact", "keep_alive", "grant_lease", "revoke_lease"):
        monkeypatch.setattr(meta_store.strategy, method, interruptible(getattr(meta_store.strategy, method)))
    results.append(try_lease(meta_store, interrupted))

    assert sum(isinstance(result, NamedLease) for result in results) == 1


def test_a_lease_without_the_mark_is_left_to_etcd_until_it_is_renewed(etcd_store, stopwatch):
    _, token = put_with_lease(etcd_store, keys.named_lease("cq"), records_pb2.Leader(who="a"))
    for _ in range(2):
        assert try_lease(etcd_store, "b") is None
        stopwatch.seconds += 2 * TTL
    assert read_stored(etcd_store)[0] == "a"

    assert etcd_store.acquire_lease("cq", "a").token == token
    assert read_stored(etcd_store)[0] == "a\N{ZERO WIDTH SPACE}", "0.7.0 looks for this mark"
    assert try_lease(etcd_store, "b") is None
    stopwatch.seconds += 2 * TTL
    assert try_lease(etcd_store, "b")


@pytest.mark.long
def test_a_holder_renews_while_etcd_is_full(etcd_cluster_factory):
    etcd = etcd_cluster_factory(1, quota_bytes=1 << 20)
    with MetaStore.open(etcd.endpoints, timeout=TIMEOUT) as store:
        store.init_cluster()
        tokens = {name: store.acquire_lease(name, "a", ttl=TTL).token for name in ("cq", "unclaimed")}
        assert try_lease(store, "b") is None

        def is_full():
            try:
                store.strategy.transact(Transaction((), (Put(b"filler", b"x" * 300_000),)), deadline=deadline())
            except (errors.EtcdMetaError, leases.Ambiguous):
                return True
            return False

        wait_until(is_full, "etcd is full")
        assert {name: store.acquire_lease(name, "a").token for name in tokens} == tokens
        assert try_lease(store, "b") is None


@pytest.mark.long
def test_elections_do_not_prolong_a_lease(etcd_cluster_factory):
    etcd = etcd_cluster_factory(3)
    with MetaStore.open(etcd.endpoints, timeout=TIMEOUT) as store:
        store.init_cluster()
        first = store.acquire_lease("cq", "a", ttl=6)

        def ask_after_an_election():
            leader = etcd.leader()
            etcd.kill(leader)
            etcd.restart(leader)
            etcd.leader()
            return try_lease(store, "b")

        wait_until(ask_after_an_election, "another caller has the lease")

    assert time.monotonic() >= first.valid_until
