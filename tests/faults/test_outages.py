"""Commands while etcd is away and after it was restored, directly and through an agent.

A call that must not wait has a timeout of `LONG`, far beyond the time for which the test waits for it.
"""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext, suppress
from dataclasses import dataclass

import pytest

from etcdmeta import errors
from etcdmeta.commands.query import CreateContinuousQuery, DropContinuousQuery
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.consensus.base import Ambiguous
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.embedded import Cluster
from etcdmeta.store import MetaStore, new_operation_id
from etcdmeta.testing import Proxy
from etcdmeta.testing.stores import serve_agent
from tests.sizes import soak
from tests.store.worlds import QUICK, TIMEOUT, new_deadline, wait_live, wait_until

pytestmark = pytest.mark.xdist_group("outages")

LONG = 300.0
ROOT = {"user": "root", "password": "correct-horse"}


def query(name, text="select 1"):
    return CreateContinuousQuery(database="db", name=name, query=text)


class Link(EtcdStrategy):
    """``instead``: called in place of the next transaction. ``deaf``: watches lose their events."""

    instead = None
    deaf = False

    def transact(self, txn, *, deadline):
        instead, self.instead = self.instead, None
        return (instead or super().transact)(txn, deadline=deadline)

    def watch(self, *args, **options):
        return Watch(super().watch(*args, **options), self)


class Watch:
    def __init__(self, stream, link):
        self.endpoint, self.cancel, self._stream, self._link = stream.endpoint, stream.cancel, stream, link

    def __iter__(self):
        return (response for response in self._stream if not (self._link.deaf and response.events))


@dataclass
class CuttableStore:
    store: MetaStore
    """Reaches etcd through ``link`` and ``proxy``."""
    remote: MetaStore
    """Uses the agent of ``store``."""
    link: Link
    proxy: Proxy
    pool: ThreadPoolExecutor

    def start(self, command, timeout=LONG, **options):
        return self.pool.submit(self.store.execute, command, timeout=timeout, **options)

    def cut(self):
        self.proxy.cut()
        wait_until(lambda: self.store.freshness().state.value == "stale", "the store has noticed")


@pytest.fixture(scope="module")
def etcd(etcd_binaries):
    quick = ["--bcrypt-cost=4", "--heartbeat-interval=10", "--election-timeout=100"]
    with Cluster(1, unsafe_no_fsync=True, binaries=etcd_binaries, extra_args=quick) as cluster:
        cluster.enable_auth(ROOT["password"])
        yield cluster


@pytest.fixture
def site(etcd, etcd_prefix):
    with ThreadPoolExecutor() as pool, Proxy(etcd.endpoints[0]) as proxy, ExitStack() as stack:
        link, options = Link(proxy.address, **ROOT), {"cluster": etcd_prefix, "timeout": TIMEOUT, "follower": QUICK}
        store = stack.enter_context(MetaStore(link, **options))
        store.wait_live()
        store.init_cluster()
        store.create_database("db")
        agent = stack.enter_context(serve_agent(store))
        remote = stack.enter_context(MetaStore(AgentStrategy(agent.address), **options))
        remote.wait_live()
        yield CuttableStore(store, remote, link, proxy, pool)


# --- Deadlines


@pytest.mark.parametrize("own_id", [False, True])
def test_request_that_is_voided_after_its_deadline_is_reported_as_not_committed(site, monkeypatch, own_id):
    monkeypatch.setattr("etcdmeta.store.outcome_resolver.RESOLUTION_GRACE_SECONDS", LONG)

    def lose_until_the_deadline(txn, *, deadline):
        end = time.monotonic() + 1
        wait_until(lambda: time.monotonic() > end, "the caller's deadline has passed")
        raise Ambiguous("lost")

    site.link.instead = lose_until_the_deadline
    with pytest.raises(errors.Unavailable) as caught:
        site.start(query("q"), timeout=1, operation_id=new_operation_id() if own_id else None).result(TIMEOUT)
    assert site.store.outcome(caught.value.value) is None


def test_caller_does_not_wait_for_a_transaction_that_outlasts_its_deadline(site, monkeypatch):
    """That happens if it shares the transaction with a request that has more time."""
    monkeypatch.setattr("etcdmeta.store.outcome_resolver.RESOLUTION_GRACE_SECONDS", 0.0)
    answered = threading.Event()
    site.link.instead = lambda txn, **_: answered.wait(2 * TIMEOUT) and site.link.transact(txn, deadline=new_deadline())
    with pytest.raises(errors.OutcomeUnknown):
        site.start(query("q"), timeout=1).result(TIMEOUT)
    answered.set()
    site.store.wait_for(lambda snapshot: snapshot.database("db").find_query("q"))


def test_no_kind_of_command_waits_for_an_etcd_that_is_down(site):
    site.store.execute(query("exists"))
    site.cut()
    own_id = site.start(query("own"), operation_id=new_operation_id())
    others = [site.start(command) for command in (query("exists"), query("exists", "refused"), query("new"))]
    assert [type(each.exception(TIMEOUT)) for each in others] == [errors.Unavailable] * 3
    assert isinstance(own_id.exception(TIMEOUT), errors.OutcomeUnknown)


def test_caller_of_an_agent_waits_for_etcd_without_holding_up_the_agent(site):
    site.cut()
    arrived = threading.Event()
    site.store.internal.around_commit = lambda _: arrived.set() or nullcontext()
    patient = site.pool.submit(site.remote.execute, query("own"), operation_id=new_operation_id(), timeout=LONG)
    assert arrived.wait(TIMEOUT)
    for name in "ab":
        assert isinstance(site.start(query(name)).exception(TIMEOUT), errors.Unavailable)
    site.proxy.heal()
    assert patient.result(TIMEOUT).changed


@pytest.mark.long
@pytest.mark.parametrize("then", ["etcd returns", "the store is closed"])
def test_lost_answer_is_settled_without_holding_up_other_commands(site, then):
    lost = threading.Event()

    def commit_and_cut(txn, *, deadline):
        site.link.transact(txn, deadline=deadline)
        site.cut()
        lost.set()
        raise Ambiguous("lost")

    site.link.instead = commit_and_cut
    unsettled = site.start(query("q"))
    assert lost.wait(TIMEOUT)
    assert isinstance(site.start(query("other")).exception(TIMEOUT), errors.Unavailable)
    if then == "etcd returns":
        site.proxy.heal()
        assert unsettled.result(TIMEOUT).changed
    else:
        site.store.close()
        assert isinstance(unsettled.exception(TIMEOUT), errors.OutcomeUnknown)


def test_command_does_not_wait_for_the_commit_before_it_while_etcd_is_down(site):
    commit_unseen(site)
    assert isinstance(site.start(query("next")).exception(TIMEOUT), errors.Unavailable)


def commit_unseen(site):
    """Commit a command whose event the watch loses, and cut the connection. The returned call still waits."""
    acknowledged = threading.Event()

    def commit(txn, *, deadline):
        result = site.link.transact(txn, deadline=deadline)
        site.cut()
        acknowledged.set()
        return result

    site.link.deaf, site.link.instead = True, commit
    waiting = site.start(query("unseen"))
    assert acknowledged.wait(TIMEOUT)
    site.link.deaf = False
    return waiting


# --- The limits of a transaction


@pytest.mark.long
def test_operation_id_can_be_committed_after_any_number_of_refusals(site):
    operation_id, drop = new_operation_id(), DropContinuousQuery(database="db", name="q")
    site.store.execute(query("q", "another"))
    for store in [site.store, site.remote] * 65:
        with pytest.raises(errors.QueryExists):
            store.execute(query("q"), operation_id=operation_id)
    site.store.execute(drop)
    outcome = site.remote.execute(query("q"), operation_id=operation_id)
    assert outcome.changed
    assert site.store.execute(query("q"), operation_id=operation_id) == outcome


@pytest.mark.long
def test_large_batch_still_fits_after_a_lost_request(site):
    def lose(txn, *, deadline):
        raise Ambiguous("lost")

    site.link.instead = lose
    assert all(outcome.changed for outcome in site.remote.execute_all([query(f"q{n}") for n in range(60)]))


# --- Restores


@pytest.mark.long
def test_clients_with_a_password_return_after_a_restore(etcd, etcd_prefix, tmp_path):
    """A token contains a raft index. The restored etcd begins at a low one, and waits for that of the token."""
    with ExitStack() as stack:
        early = stack.enter_context(closing(EtcdStrategy(etcd.endpoints, **ROOT)))
        for _ in range(200):
            early.grant_lease(600, deadline=new_deadline())
        without_watch = stack.enter_context(closing(EtcdStrategy(etcd.endpoints, **ROOT)))
        without_watch.read(b"key", deadline=new_deadline())
        store = stack.enter_context(MetaStore.open(etcd.endpoints, cluster=etcd_prefix, timeout=TIMEOUT, **ROOT))
        store.init_cluster()
        agent = stack.enter_context(serve_agent(store))
        remote = stack.enter_context(MetaStore.open(f"agent://{agent.address}", cluster=etcd_prefix, timeout=TIMEOUT))
        etcd.snapshot(tmp_path / "snapshot")
        etcd.restore(tmp_path / "snapshot")
        assert remote.create_database("after").name == "after"

        def is_answered():
            with suppress(errors.Unavailable):
                return without_watch.read(b"key", deadline=new_deadline(0.5))

        wait_until(is_answered, "a connection without a watch reads again")


@pytest.mark.long
@pytest.mark.parametrize(("caller", "commits_since"), [soak("store", 0), ("remote", 3)])
def test_restore_that_loses_only_an_acknowledged_commit_is_noticed(etcd, site, tmp_path, caller, commits_since):
    store = getattr(site, caller)
    etcd.snapshot(tmp_path / "snapshot")
    waiting = commit_unseen(site)
    etcd.restore(tmp_path / "snapshot")
    with MetaStore.open(etcd.endpoints, cluster=store.cluster_name, timeout=TIMEOUT, **ROOT) as unaware:
        for number in range(commits_since):
            unaware.execute(query(f"since{number}"))
    site.proxy.heal()
    assert isinstance(waiting.exception(TIMEOUT), errors.OutcomeUnknown)
    with pytest.raises(errors.ClusterRestored):
        store.execute(query("refused"))
    store.accept_restore()
    assert store.execute(query("unseen")).changed


@pytest.mark.long
def test_acknowledgement_that_arrives_after_the_restore_is_checked_too(etcd, site, tmp_path):
    def commit_and_restore(txn, *, deadline):
        result = site.link.transact(txn, deadline=deadline)
        site.cut()
        etcd.restore(tmp_path / "snapshot")
        site.link.deaf = False
        site.proxy.heal()
        wait_live(site.store)
        return result

    etcd.snapshot(tmp_path / "snapshot")
    site.link.deaf, site.link.instead = True, commit_and_restore
    site.start(query("unseen"))
    wait_until(lambda: site.link.instead is None, "the transaction is sent")
    with pytest.raises(errors.ClusterRestored):
        site.store.execute(query("refused"))
    site.store.accept_restore()
    assert site.store.execute(query("unseen")).changed


@pytest.mark.long
def test_acknowledged_commit_that_the_watch_missed_is_not_taken_for_a_restore(site):
    waiting = commit_unseen(site)
    site.proxy.heal()
    assert waiting.result(TIMEOUT).changed
    assert site.store.execute(query("next")).changed


@pytest.mark.long
def test_void_entry_in_an_emptied_etcd_proves_nothing(etcd, site):
    """The agents have the commit, and a recovery brings it back."""

    def commit_and_empty(txn, *, deadline):
        site.link.transact(txn, deadline=deadline)
        etcd.etcdctl("del", "--prefix", site.store.keyspace.prefix.decode())
        raise Ambiguous("lost")

    site.link.instead = commit_and_empty
    with pytest.raises(errors.OutcomeUnknown):
        site.store.execute(query("q"))
