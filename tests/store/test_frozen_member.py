"""A frozen etcd member commits a transaction long after its outcome was resolved through the others.

The command must not be executed then, neither a second time nor after "not committed". The tests make sure that this
situation really occurs: the member's metrics count the handled transactions, and a write without compares, which was
queued in the same way, is committed late.
"""

from __future__ import annotations

import threading
import time
import urllib.request
from typing import TYPE_CHECKING

import pytest

from etcdmeta import errors
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.consensus.base import Ambiguous
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.store import MetaStore, new_operation_id
from tests.store.invariants import check_cache, check_ledger
from tests.store.worlds import SHORT_TIMEOUT, TIMEOUT, World, etcd_world, new_deadline

if TYPE_CHECKING:
    from collections.abc import Callable

    from etcdmeta.embedded import Cluster
    from etcdmeta.testing.plugin import ClusterFactory
    from etcdmeta.testing.proxy import Proxy


pytestmark = pytest.mark.usefixtures("sticky_member")


def query(name: str) -> CreateContinuousQuery:
    return CreateContinuousQuery(database="warm", name=name, query="select 1")


TRIES = 6


@pytest.mark.long
def test_frozen_follower_sends_a_transaction_too_late(
    etcd_cluster_factory: ClusterFactory, etcd_prefix: str, proxy_factory: Callable[[str], Proxy]
) -> None:
    cluster = etcd_cluster_factory(3)
    world = etcd_world(cluster, etcd_prefix)
    late = []
    try:
        for round_ in range(TRIES):
            frozen = (cluster.leader() + 1) % 3
            late.append(freeze_once(cluster, world, proxy_factory, frozen, refused=round_ % 2 == 1))
            if sum(late) == 2:
                break
    finally:
        world.close()
    assert sum(late) == 2, f"only {sum(late)} of {TRIES} transactions were committed late, so the test proves nothing"


@pytest.mark.long
def test_frozen_leader_may_send_a_transaction_too_late(
    etcd_cluster_factory: ClusterFactory, etcd_prefix: str, proxy_factory: Callable[[str], Proxy]
) -> None:
    """Whether the transaction is committed late depends on the election. In both cases it must not happen twice."""
    cluster = etcd_cluster_factory(3)
    world = etcd_world(cluster, etcd_prefix)
    try:
        freeze_once(cluster, world, proxy_factory, cluster.leader(), refused=False)
    finally:
        world.close()


def freeze_once(
    cluster: Cluster, world: World, proxy_factory: Callable[[str], Proxy], frozen: int, *, refused: bool
) -> bool:
    """Freeze a member that has a command in its queue, and thaw it when the outcome is resolved through the others.

    ``refused``: another store creates a conflicting object in the meantime, so that the command is refused. Returns
    whether the member committed the first transaction of the command after that.
    """
    endpoint = cluster.endpoints[frozen]
    others = [each for each in cluster.endpoints if each != endpoint]
    steady = world.open(EtcdStrategy(others))
    steady.init_cluster()
    steady.create_database("warm")
    name = new_operation_id()
    proxies = [proxy_factory(endpoint), proxy_factory(endpoint)]
    store = open_with_frozen_writer(world, proxies[0], others)
    raw_strategy = EtcdStrategy(proxies[1].address)
    raw_strategy.read(b"warm up", deadline=new_deadline())
    before = handled_transactions(endpoint)
    cluster.freeze(frozen)
    try:
        marker = world.keyspace.absolute(f"marker/{name}".encode())
        raw = Transaction((), (Put(marker, b"x" * 1000),))
        put = send_then_drop(proxies[1], lambda: raw_strategy.transact(raw, deadline=new_deadline(SHORT_TIMEOUT)))
        command = send_then_drop(proxies[0], lambda: store.execute(query(name)))
        if refused:
            steady.execute(CreateContinuousQuery(database="warm", name=name, query="another"))
        answer = command()
        assert isinstance(put(), Ambiguous)
        assert steady.read_consistent().database("warm").query(name).query == ("another" if refused else "select 1")
        steady.drop_continuous_query("warm", name)
        assert world.raw.read(marker, deadline=new_deadline()).kvs == []
    finally:
        cluster.thaw(frozen)
    cluster.wait_until_serving(frozen)
    late = reaches_count(endpoint, before + 2)
    raw_strategy.close()
    if late:
        assert world.raw.read(marker, deadline=new_deadline()).kvs, "the write without compares is committed late"
    snapshot = steady.read_consistent()
    assert snapshot.database("warm").find_query(name) is None, "the command was executed again"
    done = [entry for entry in world.ledger() if entry.summary.startswith(f"created continuous query {name!r}")]
    assert len(done) == 1, "exactly one of the stores created the query"
    if refused:
        assert isinstance(answer, errors.QueryExists), answer
    else:
        assert not isinstance(answer, BaseException), answer
        (first, second) = steady.history(operation_id=done[0].operation_id)
        assert (first.void, second.void) == (True, False)
    check_cache(world, steady)
    check_ledger(world)
    return late


def open_with_frozen_writer(world: World, proxy: Proxy, others: list[str]) -> MetaStore:
    """A store that writes through the proxied member, which will freeze, and follows another one."""
    for _ in range(50):
        # Without probes, because the store writes to the member that answered last.
        store = world.open(EtcdStrategy([proxy.address, *others]), follower=FollowerConfig(probe_after_silence=600))
        if store.freshness().endpoint != proxy.address:
            transport = store._strategy._transport  # type: ignore[attr-defined]
            store._strategy.read(b"warm up", deadline=new_deadline(), endpoint=proxy.address)
            transport.picker.mark_good(proxy.address, time.monotonic())
            return store
        store.close()
    raise AssertionError("50 stores in a row followed the proxied member")


def send_then_drop(proxy: Proxy, call: Callable[[], object]) -> Callable[[], object]:
    """Send a request through the proxy, and drop everything after it, so that the member does not receive a cancel.

    Returns a function that returns the result of the call, or its error.
    """
    known = proxy.seen.to_server
    result: list[object] = []

    def run() -> None:
        try:
            result.append(call())
        except (Ambiguous, errors.EtcdMetaError) as error:
            result.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    proxy.wait_for(lambda now: now.to_server > known + 400, TIMEOUT)  # larger than a ping
    proxy.drop_requests()

    def join() -> object:
        thread.join(TIMEOUT)
        return result[0]

    return join


def handled_transactions(endpoint: str) -> int:
    """How many transactions a member has answered since it started, according to its metrics."""
    with urllib.request.urlopen(f"http://{endpoint}/metrics", timeout=TIMEOUT) as answer:
        lines = answer.read().decode().splitlines()
    found = [line for line in lines if line.startswith("grpc_server_handled_total{") and 'grpc_method="Txn"' in line]
    return sum(int(float(line.rpartition(" ")[2])) for line in found if 'grpc_code="OK"' in line)


def reaches_count(endpoint: str, count: int) -> bool:
    """Whether the member soon reaches this number of handled transactions."""
    deadline = new_deadline(4.0)
    while handled_transactions(endpoint) < count:
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.1)  # there is no event to wait for, and the metrics are expensive
    return True
