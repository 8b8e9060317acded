"""How long an agent that has lost etcd, or a store that follows it, admits the users who have logged in before."""

from __future__ import annotations

import socket
import time
from contextlib import ExitStack

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.agent import Agent, AgentConfig, Limits
from etcdmeta.agent.sources import PEERS_ENDPOINT
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.store.logins import Logins
from tests.store.worlds import TIMEOUT, wait_live, wait_until

MINUTE = 60


class Site:
    """Agents on one etcd, each behind a proxy of its own, and a clock that a test can set forward."""

    def __init__(self, etcd, cluster, proxy_factory, running):
        self._etcd, self._cluster, self._running = etcd, cluster, running
        self.make_proxy = proxy_factory
        self.skipped_minutes = 0
        self.admin = self.create_cluster(cluster)

    def create_cluster(self, name):
        store = self.open(self._etcd, name)
        store.init_cluster()
        for user in ("ann", "bob", "eve"):
            store.create_user(user, "pw")
        return store

    def open(self, address, cluster=None):
        store = MetaStore.open(address, cluster=cluster or self._cluster, sync=False, timeout=TIMEOUT)
        return self._running.enter_context(store)

    def make_config(self, **options):
        defaults = {"cluster": self._cluster, "listen": "127.0.0.1:0", "limits": Limits(heartbeat=0.1)}
        return AgentConfig(sync=False, timeout=TIMEOUT, reconnect_delay=0.1, **defaults | options)

    def start(self, **options):
        agent = self._running.enter_context(Agent(self.make_config(**options)))
        wait_live(agent.store)
        return agent

    def start_with_etcd(self, **options):
        """Returns the agent and its link to etcd."""
        link = self.make_proxy(self._etcd)
        return self.start(endpoints=(link.address,), **options), link


@pytest.fixture
def site(etcd_cluster, etcd_prefix, proxy_factory, monkeypatch):
    real = time.monotonic
    with ExitStack() as running:
        site = Site(etcd_cluster.endpoints[0], etcd_prefix, proxy_factory, running)
        monkeypatch.setattr(time, "monotonic", lambda: real() + site.skipped_minutes * MINUTE)
        yield site


def log_in(store, grace=None):
    logins = Logins(store, grace=grace)
    for name in ("ann", "bob", "eve"):
        assert logins.check(name, "pw")
    return logins


def admits(store, logins, name="ann"):
    """Tries the password, without waiting long for an etcd that the test has cut off."""
    store.internal._timeout = 0.05
    try:
        return logins.check(name, "pw") is not None
    except errors.Unavailable:
        return False
    finally:
        store.internal._timeout = TIMEOUT


def wait_stale(*stores):
    wait_until(lambda: all(store.freshness().state == "stale" for store in stores), "the outage is noticed")


def wait_follows_peer(store):
    def follows_peer():
        freshness = store.freshness()
        return freshness.state == "live" and freshness.endpoint == PEERS_ENDPOINT

    wait_until(follows_peer, "the peer is followed")


def wait_for_attempts(store):
    """Until the store has tried etcd and the other agents from the beginning."""
    enough = store.counters()["reconnects"] + 4
    wait_until(lambda: store.counters()["reconnects"] >= enough, "the store has tried all endpoints")


@pytest.mark.parametrize("fault", ["cut", pytest.param("pause", marks=pytest.mark.long)])
def test_an_agent_that_reaches_nobody_admits_for_five_minutes(site, fault):
    peer_link = site.make_proxy(site.start_with_etcd()[0].address)
    agent, link = site.start_with_etcd(join=(peer_link.address,))
    store = agent.store
    logins, patient, strict = log_in(store), log_in(store, 10 * MINUTE), log_in(store, MINUTE)
    for each in (peer_link, link):
        getattr(each, fault)()
    site.admin.drop_user("ann")
    wait_stale(store)
    site.skipped_minutes = 3
    assert [admits(store, each) for each in (strict, logins, patient)] == [False, True, True]
    site.skipped_minutes = 6
    assert [admits(store, each) for each in (logins, patient)] == [False, True]


def test_a_store_whose_agent_alone_has_lost_etcd_admits_for_five_minutes(site):
    agent, link = site.start_with_etcd()
    store = site.open(f"agent://{agent.address}")
    logins = log_in(store)
    link.cut()
    site.admin.drop_user("ann")
    wait_stale(agent.store, store)
    site.skipped_minutes = 3
    assert admits(store, logins)
    site.skipped_minutes = 6
    wait_for_attempts(agent.store)  # Meanwhile the store gets several heartbeats.
    wait_until(lambda: store.freshness().age > 5 * MINUTE, "the store knows the age of the agent's cache")
    assert not admits(store, logins)


@pytest.mark.parametrize("fault", ["cut", pytest.param("pause", marks=pytest.mark.long)])
def test_agents_that_have_all_lost_etcd_admit_for_an_hour(site, fault):
    peer, peer_link = site.start_with_etcd()
    agent, link = site.start_with_etcd(join=(peer.address,))
    store = agent.store
    logins, strict = log_in(store), log_in(store, 10 * MINUTE)
    getattr(peer_link, fault)()
    wait_stale(peer.store)
    getattr(link, fault)()
    wait_stale(store)
    site.skipped_minutes = 57
    wait_until(lambda: logins.find("ann", "pw"), "the peer has confirmed the outage")
    assert admits(store, logins)
    assert not admits(store, strict)
    site.skipped_minutes = 61
    assert not admits(store, logins)


@pytest.mark.long
@pytest.mark.parametrize("source", ["etcd", "--delegate"])
def test_the_five_minutes_begin_when_the_other_agents_stop_answering(site, source):
    peer, peer_etcd = site.start_with_etcd()
    peer_link = site.make_proxy(peer.address)
    if source == "etcd":
        agent, link = site.start_with_etcd(join=(peer_link.address,))
        store, links = agent.store, (peer_etcd, link)
    else:
        store, links = site.start(join=(peer_link.address,), delegate=True).store, (peer_etcd,)
    logins = log_in(store)
    for link in links:
        link.cut()
    wait_stale(peer.store, store)
    site.skipped_minutes = 20
    wait_until(lambda: logins.find("ann", "pw"), "the peer has confirmed the outage")
    peer_link.cut()
    wait_for_attempts(store)
    site.skipped_minutes = 23
    assert admits(store, logins)
    site.skipped_minutes = 26
    assert not admits(store, logins)


@pytest.mark.long
@pytest.mark.parametrize("source", ["etcd", "--delegate"])
def test_a_store_admits_as_long_as_its_agent(site, source):
    peer, peer_etcd = site.start_with_etcd()
    peer_link = site.make_proxy(peer.address)
    if source == "etcd":
        agent, link = site.start_with_etcd(join=(peer_link.address,))
        links = (peer_etcd, link)
    else:
        agent, links = site.start(join=(peer_link.address,), delegate=True), (peer_etcd,)
    agent_link = site.make_proxy(agent.address)
    store = site.open(f"agent://{agent_link.address}")
    logins = log_in(store)
    for link in links:
        link.cut()
    wait_stale(peer.store, agent.store, store)
    site.skipped_minutes = 20
    wait_until(lambda: store.internal.find_outage_age() < MINUTE, "the peer has confirmed the outage")
    assert admits(store, logins)

    # The store is disconnected while the clock jumps, because a message on its way would have an outdated age.
    for link, client in ((peer_link, agent.store), (agent_link, store)):
        link.cut()
        wait_for_attempts(client)
    site.skipped_minutes = 23
    assert admits(store, logins)
    site.skipped_minutes = 26
    agent_link.heal()
    wait_until(lambda: "no connection to etcd" in str(store.freshness().problem), "the agent is followed again")
    wait_for_attempts(agent.store)  # Meanwhile the store gets several heartbeats.
    assert not admits(store, logins)


@pytest.mark.long
def test_a_store_with_several_agents_that_have_lost_etcd_admits_for_an_hour(site):
    peer, peer_link = site.start_with_etcd()
    agents, links = zip(*(site.start_with_etcd(join=(peer.address,)) for _ in range(2)), strict=True)
    store = site.open(f"agent://{agents[0].address},{agents[1].address}")
    logins = log_in(store)
    for link in (peer_link, *links):
        link.cut()
    wait_stale(store, *(agent.store for agent in agents))
    for site.skipped_minutes in (20, 40):
        wait_until(lambda: logins.find("ann", "pw"), "an agent has confirmed the outage")
    site.skipped_minutes = 61
    assert not admits(store, logins)


@pytest.mark.long
@pytest.mark.parametrize("other", ["itself", "of another cluster", "live through a third agent"])
def test_agents_that_confirm_no_outage(site, etcd_prefix, other):
    if other == "itself":
        with socket.create_server(("127.0.0.1", 0)) as reserved:
            port = reserved.getsockname()[1]
        alias = site.make_proxy(f"127.0.0.1:{port}")
        agent, link = site.start_with_etcd(listen=f"127.0.0.1:{port}", join=(alias.address,))
    elif other == "of another cluster":
        site.create_cluster(f"{etcd_prefix}-other")
        stranger, stranger_link = site.start_with_etcd(cluster=f"{etcd_prefix}-other")
        agent, link = site.start_with_etcd(join=(stranger.address,))
        stranger_link.cut()
        wait_stale(stranger.store)
    else:
        live = site.start(join=(site.start_with_etcd()[0].address,), delegate=True)
        stale, stale_link = site.start_with_etcd()
        agent, link = site.start_with_etcd(join=(live.address, stale.address))
        stale_link.cut()
        wait_stale(stale.store)
    logins = log_in(agent.store)
    link.cut()
    wait_stale(agent.store)
    site.skipped_minutes = 6
    wait_for_attempts(agent.store)
    assert not admits(agent.store, logins)


@pytest.mark.parametrize("fault", ["cut", pytest.param("pause", marks=pytest.mark.long)])
def test_an_agent_that_follows_a_peer_ends_only_the_logins_that_have_changed(site, fault):
    agent, link = site.start_with_etcd(join=(site.start_with_etcd()[0].address,))
    store = agent.store
    logins = log_in(store)
    getattr(link, fault)()
    wait_follows_peer(store)
    site.admin.set_password("bob", "new")
    site.admin.drop_user("eve")
    store.wait_for(lambda snapshot: snapshot.find_user("eve") is None)
    assert not admits(store, logins, "eve")
    wait_until(lambda: not admits(store, logins, "bob"), "the old password is refused")
    site.skipped_minutes = 90
    wait_until(lambda: logins.find("ann", "pw"), "ann is admitted without a wait for etcd")
    assert not admits(store, logins, "bob")


@pytest.mark.long
def test_a_store_that_cannot_learn_which_password_has_changed_admits_for_five_minutes(site):
    """Its agent follows a peer. So its cache is live, but it can neither check a password nor read the ledger."""
    peer, peer_link = site.start_with_etcd()
    agent, link = site.start_with_etcd(join=(peer.address,))
    store = site.open(f"agent://{agent.address}")
    logins = log_in(store)
    link.cut()
    wait_follows_peer(agent.store)
    site.admin.set_password("bob", "new")
    site.admin.execute(CreateDatabase(name="later"))
    store.wait_for(lambda snapshot: snapshot.find_database("later"))
    assert admits(store, logins)
    site.skipped_minutes = 6
    wait_until(lambda: store.freshness().age < MINUTE, "the cache is current again")
    assert not admits(store, logins, "bob")

    peer_link.cut()
    wait_stale(peer.store, agent.store, store)
    wait_until(lambda: store.internal.find_outage_age() < MINUTE, "the agent has confirmed the outage")
    assert not admits(store, logins, "bob"), "a later outage must not bring the old password back"


@pytest.mark.long
def test_a_restart_from_the_cache_file_admits_nobody(site, tmp_path, etcd_cluster):
    link = site.make_proxy(etcd_cluster.endpoints[0])
    config = site.make_config(endpoints=(link.address,), data_dir=tmp_path, host="127.0.0.1:8088")
    with Agent(config) as agent:
        log_in(agent.store)
    link.cut()
    with Agent(config) as agent:
        assert agent.store.snapshot().find_user("ann")
        assert not admits(agent.store, Logins(agent.store))
