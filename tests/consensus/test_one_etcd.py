"""A stray etcd appears at an endpoint, and leaves (F21). Proxies move the addresses between two real etcds."""

import time
from contextlib import ExitStack, closing

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.backup.create import write_backup
from etcdmeta.backup.restore import restore_backup
from etcdmeta.consensus.base import Ambiguous
from etcdmeta.consensus.etcd import EtcdStrategy, guard
from etcdmeta.embedded import Cluster
from etcdmeta.embedded.ports import PortLease
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.testing.proxy import Proxy
from tests.store.worlds import TIMEOUT, new_deadline, wait_until


@pytest.fixture(scope="module")
def stray(etcd_binaries):
    with Cluster(1, unsafe_no_fsync=True, binaries=etcd_binaries) as cluster:
        yield cluster


class Addresses:
    """Three endpoints. Each leads to any etcd, or refuses connections."""

    def __init__(self, ports, name):
        self.endpoints = [f"127.0.0.1:{port}" for port in ports]
        self.name = name
        self.stores = ExitStack()
        self._ports, self._targets, self._proxies = ports, [None] * 3, {}

    def lead_to(self, *etcds):
        moved = [index for index, etcd in enumerate(etcds) if etcd is not self._targets[index]]
        for index in moved:
            if index in self._proxies:
                self._proxies.pop(index).close()
        for index in moved:
            if etcds[index] is not None:
                self._proxies[index] = Proxy(etcds[index].endpoints[0], port=self._ports[index])
        self._targets = etcds

    def open(self, etcd=None, **options):
        endpoints = self.endpoints if etcd is None else etcd.endpoints
        return self.stores.enter_context(MetaStore.open(endpoints, cluster=self.name, timeout=TIMEOUT, **options))

    def connect(self):
        strategy = self.stores.enter_context(closing(EtcdStrategy(self.endpoints)))
        strategy.look_for(Keyspace(self.name))
        return strategy


@pytest.fixture
def site(etcd_prefix, monkeypatch):
    monkeypatch.setattr(guard, "SURVEY_INTERVAL_SECONDS", 0.1)
    monkeypatch.setattr(guard, "SMALL_CALL_TIMEOUT", TIMEOUT)  # A busy machine must not make a member seem silent.
    monkeypatch.setattr(guard, "GRACE_SECONDS", TIMEOUT)
    monkeypatch.setattr("etcdmeta.consensus.etcd.members.SYNC_INTERVAL_SECONDS", 0.1)
    ports = PortLease("127.0.0.1", 3)
    addresses = Addresses(ports.ports, etcd_prefix)
    with addresses.stores:
        yield addresses
    addresses.lead_to(None, None, None)
    ports.release()


@pytest.fixture
def ours(site, etcd_cluster):
    site.open(etcd_cluster).init_cluster()
    return etcd_cluster


def outcome_of(call):
    """What a call to one endpoint gives, once its channel has connected again."""
    found = []

    def is_connected():
        try:
            found.append(call())
        except errors.Unavailable as error:
            found.extend([error] if error.rule else [])
        return found

    wait_until(is_connected, "the endpoint answers")
    return found[0]


def problem_at(strategy, endpoint):
    try:
        strategy.status(endpoint, deadline=new_deadline())
    except errors.Unavailable as error:
        return error.message
    return ""


def wait_until_named(strategy, endpoint):
    wait_until(lambda: f"{endpoint} belongs to another etcd" in problem_at(strategy, endpoint), "the stray is found")


def wait_until_refused(store, words):
    wait_until(lambda: words in str(store.freshness().problem), "the store refuses")


def keys_in(etcd, site):
    return etcd.etcdctl("get", "--prefix", "--keys-only", f"/etcdmeta/{site.name}/").split()


FIRST_CALLS = {
    "read": lambda etcd, at: etcd.read(b"x", endpoint=at, deadline=new_deadline()),
    "future revision": lambda etcd, at: etcd.read(b"x", revision=2**40, endpoint=at, deadline=new_deadline()),
    "watch": lambda etcd, at: next(iter(etcd.watch(b"x", b"y", from_revision=1, endpoint=at))),
    "status": lambda etcd, at: etcd.status(at, deadline=new_deadline()),
}


@pytest.mark.parametrize("call", FIRST_CALLS.values(), ids=FIRST_CALLS)
def test_the_first_answer_of_a_stray_is_refused(site, ours, stray, call):
    site.lead_to(ours, ours, ours)
    strategy, first = site.connect(), site.endpoints[0]
    strategy.read(b"x", deadline=new_deadline())
    site.lead_to(stray, ours, ours)
    assert f"{first} belongs to another etcd" in str(outcome_of(lambda: call(strategy, first)))


@pytest.mark.usefixtures("sticky_member")
def test_a_stray_acknowledges_no_transaction_and_ends_no_lease(site, ours, stray):
    site.lead_to(ours, ours, ours)
    writer, holder = site.connect(), site.connect()
    lease = holder.grant_lease(60, deadline=new_deadline())
    writer.read(b"x", deadline=new_deadline())
    site.lead_to(stray, ours, ours)
    for strategy in (writer, holder):  # This reconnects, and hides the answer from the guard.
        outcome_of(lambda each=strategy: each._transport.read_etcd_id(site.endpoints[0], new_deadline()))
        strategy._transport.record_answer(site.endpoints[0])
    with pytest.raises(Ambiguous, match="another etcd"):
        writer.transact(Transaction((), (Put(f"/{site.name}/x".encode(), b"v"),)), deadline=new_deadline())
    assert holder.keep_alive(lease, deadline=new_deadline()) == 60


def test_a_store_ignores_a_stray_and_uses_the_endpoint_again(site, ours, stray):
    site.lead_to(ours, ours, ours)
    store, first = site.open(), site.endpoints[0]
    site.lead_to(stray, ours, ours)
    wait_until_named(store.strategy, first)
    store.create_database("beside")
    site.lead_to(ours, None, None)
    wait_until(lambda: store.freshness().endpoint == first and not store.freshness().problem, "it is used again")
    wait_until(lambda: not problem_at(store.strategy, first), "it takes calls")
    store.create_database("after")
    assert [database.name for database in site.open(ours).snapshot().databases()] == ["beside", "after"]


def test_a_stray_that_answers_first_after_a_power_cut_is_not_used(site, ours, stray):
    site.lead_to(ours, ours, ours)
    old = site.open()
    site.lead_to(None, None, None)
    site.lead_to(stray, None, None)
    new = site.open(wait=False)
    for store in (old, new):
        wait_until_refused(store, f"no answer from {site.endpoints[1]}, {site.endpoints[2]}; the etcd at")
    with pytest.raises(errors.Unavailable):
        new.init_cluster(timeout=0.3)

    site.lead_to(stray, ours, ours)
    new.wait_for(lambda snapshot: snapshot.cluster)
    wait_until(lambda: not old.freshness().problem, "the cluster is back")
    old.create_database("back")
    assert new.read_consistent().database("back")
    assert (old.counters()["destroyed"], old.counters()["alarms"], keys_in(stray, site)) == (0, 0, [])


def test_a_second_cluster_is_refused_by_all_that_do_not_know_their_own(site, ours, stray, tmp_path):
    site.lead_to(ours, ours, ours)
    running = site.open()
    site.open(cache_file=tmp_path / "cache").close()
    site.open(stray).init_cluster()
    site.lead_to(stray, ours, ours)

    new = site.open(wait=False)
    wait_until_refused(new, "2 different etcds")
    assert new.freshness().cluster_id is None
    wait_until_named(running.strategy, site.endpoints[0])
    running.create_database("running")
    assert site.open(cache_file=tmp_path / "cache").read_consistent().database("running")

    site.lead_to(None, ours, ours)
    new.wait_for(lambda snapshot: snapshot.find_database("running"))


def test_a_lost_response_is_not_settled_in_another_etcd(site, ours, stray, monkeypatch):
    site.lead_to(ours, ours, ours)
    store = site.open()
    transact, sent = store.strategy.transact, []

    def lose_first_response(txn, deadline):
        sent.append(transact(txn, deadline=deadline))
        if len(sent) == 1:
            site.lead_to(None, None, None)
            site.lead_to(stray, stray, None)
            raise Ambiguous("no response")
        if len(sent) == 2:  # The stray has answered.
            site.lead_to(stray, ours, ours)
            wait_until(lambda: store.snapshot().find_record("count") and not store.freshness().problem, "etcd is back")
        return sent[-1]

    monkeypatch.setattr(store.strategy, "transact", lose_first_response)
    assert store.update_record("count", lambda count: count + 1, default=0, timeout=3 * TIMEOUT).value == 1
    assert keys_in(stray, site) == []


@pytest.mark.long
def test_a_frozen_endpoint_does_not_keep_a_stray_from_being_found(site, ours, stray, proxy_factory, monkeypatch):
    monkeypatch.undo()  # the default times
    site.lead_to(stray, ours, None)
    frozen = proxy_factory(ours.endpoints[0])
    frozen.pause()
    site.endpoints[2] = frozen.address
    store = site.open()
    wait_until_named(store.strategy, site.endpoints[0])
    assert store.wait_for(lambda snapshot: snapshot.cluster)


def restore_into(etcd, site, source, directory):
    backup = write_backup(site.open(source), directory / "backup", now=time.time_ns())
    restore_backup(site.open(etcd).strategy, Keyspace(site.name), backup, source="b", actor="test", now=time.time_ns())


@pytest.mark.parametrize(
    ("size", "problem"), [(1, "does not have the cluster"), (2, "was deleted from etcd"), (3, "was deleted from etcd")]
)
def test_a_replaced_etcd_is_noticed_and_usable(site, ours, stray, size, problem, tmp_path):
    site.lead_to(ours, ours, ours)
    store = site.open()
    site.lead_to(None, None, None)
    site.lead_to(*[stray] * size, *[None] * (3 - size))
    wait_until_refused(store, problem)
    restore_into(stray, site, ours, tmp_path)
    wait_until(lambda: not store.freshness().problem, "the restore is followed")
    store.create_database("new")
    assert site.open().snapshot().database("new")
