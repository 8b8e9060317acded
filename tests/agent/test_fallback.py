"""An agent follows a peer while etcd is unreachable, returns to etcd, and never publishes older data."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, NamedTuple

import pytest

from etcdmeta import errors
from etcdmeta.agent import Limits, sources
from etcdmeta.agent.sources import PEERS_ENDPOINT, FallbackStrategy
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.cache.state import FollowerState
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.store import MetaStore
from etcdmeta.testing.stores import serve_agent
from tests.store.worlds import TIMEOUT, wait_live, wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from etcdmeta.store.listeners import Publication

_FAST_FOLLOWER = FollowerConfig(
    backoff_base=0.05, reconnect_delay=0.2, backoff_max=0.2, stall_timeout=0.5, probe_after_silence=0.5
)
_KEY = Keyspace("default").absolute(keys.CLUSTER)


class Peer(NamedTuple):
    link: LocalStrategy
    store: MetaStore
    address: str


class AgentUnderTest(NamedTuple):
    """The agent under test."""

    link: LocalStrategy
    fallback: FallbackStrategy
    store: MetaStore


class AgentGroup:
    def __init__(self, running: ExitStack) -> None:
        self._running = running
        self._cluster = LocalCluster()
        self.peers: list[Peer] = []

    def add_peer(self, etcd: LocalCluster | None = None) -> Peer:
        link = LocalStrategy(etcd or self._cluster)
        store = self._running.enter_context(MetaStore(link, timeout=TIMEOUT, follower=_FAST_FOLLOWER))
        store.wait_live()
        serving = self._running.enter_context(serve_agent(store, limits=Limits(heartbeat=0.1)))
        peer = Peer(link, store, serving.address)
        self.peers.append(peer)
        return peer

    def add_agent(self, *, connected: bool) -> AgentUnderTest:
        link = LocalStrategy(self._cluster)
        if not connected:
            link.disconnect()
        fallback = FallbackStrategy(link, lambda: [peer.address for peer in self.peers], AgentStrategy, check_key=_KEY)
        store = self._running.enter_context(MetaStore(fallback, timeout=TIMEOUT, follower=_FAST_FOLLOWER))
        return AgentUnderTest(link, fallback, store)


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch) -> Iterator[AgentGroup]:
    monkeypatch.setattr(sources, "ETCD_CHECK_INTERVAL_SECONDS", 0.05)
    with ExitStack() as running:
        yield AgentGroup(running)


def test_a_peer_is_followed_only_while_etcd_is_unreachable(group: AgentGroup) -> None:
    peer = group.add_peer()
    peer.store.init_cluster()
    agent = group.add_agent(connected=True)
    wait_live(agent.store)
    seen: list[int] = []

    def record(publication: Publication) -> None:
        seen.append(publication.snapshot.revision)

    agent.store.internal.tap(record)
    assert agent.fallback.peer is None

    agent.link.disconnect()
    wait_until(lambda: agent.fallback.peer == peer.address, "the peer is followed")
    peer.store.create_database("while-away")
    agent.store.wait_for(lambda snapshot: snapshot.find_database("while-away"))
    wait_live(agent.store)
    wait_until(lambda: agent.store.freshness().endpoint == PEERS_ENDPOINT, "the store reports the peer")

    agent.link.reconnect()
    wait_until(lambda: agent.fallback.peer is None, "etcd is followed again")
    wait_live(agent.store)
    peer.store.create_database("back")
    agent.store.wait_for(lambda snapshot: snapshot.find_database("back"))
    assert agent.store.freshness().endpoint != PEERS_ENDPOINT
    assert seen == sorted(seen)
    assert agent.store.counters()["gaps"] == agent.store.counters()["foreign"] == 0


def test_a_start_without_etcd_uses_the_data_of_a_peer(group: AgentGroup) -> None:
    peer = group.add_peer()
    peer.store.init_cluster()
    peer.store.create_database("there")
    agent = group.add_agent(connected=False)
    wait_live(agent.store)
    assert agent.store.snapshot().find_database("there") is not None
    wait_until(lambda: agent.fallback.peer == peer.address, "the peer is followed")


def test_writes_and_consistent_reads_need_etcd(group: AgentGroup) -> None:
    group.add_peer().store.init_cluster()
    agent = group.add_agent(connected=False)
    wait_live(agent.store)
    with pytest.raises(errors.Unavailable):
        agent.store.execute(CreateDatabase(name="d"), timeout=0.5)
    with pytest.raises(errors.Unavailable):
        agent.store.read_consistent(timeout=0.5)


def test_a_peer_without_etcd_is_not_followed(group: AgentGroup) -> None:
    first, second = group.add_peer(), group.add_peer()
    first.store.init_cluster()
    agent = group.add_agent(connected=True)
    wait_live(agent.store)
    first.link.disconnect()
    wait_until(lambda: first.store.freshness().state is FollowerState.STALE, "the first peer is stale")
    agent.link.disconnect()
    wait_until(lambda: agent.fallback.peer == second.address, "the second peer is followed")
    second.store.create_database("news")
    agent.store.wait_for(lambda snapshot: snapshot.find_database("news"))
    second.link.disconnect()
    wait_until(lambda: agent.store.freshness().state is FollowerState.STALE, "no agent is followed")
    assert PEERS_ENDPOINT not in str(agent.store.freshness().problem)
    age = agent.store.freshness().age
    wait_until(lambda: agent.store.freshness().age > age, "its age grows")
    assert agent.store.snapshot().find_database("news") is not None
    for peer in group.peers:
        peer.link.reconnect()
    wait_live(agent.store)


def test_a_peer_of_another_cluster_is_not_followed(group: AgentGroup) -> None:
    group.add_peer(LocalCluster()).store.init_cluster()
    agent = group.add_agent(connected=True)
    agent.store.init_cluster()
    agent.link.disconnect()
    with pytest.raises(errors.Unavailable, match="has another cluster"):
        agent.fallback.watch(b"", b"", from_revision=1, endpoint=PEERS_ENDPOINT)


def test_with_a_reachable_etcd_no_peer_is_used(group: AgentGroup) -> None:
    group.add_peer().store.init_cluster()
    agent = group.add_agent(connected=True)
    wait_live(agent.store)
    with pytest.raises(errors.Unavailable, match="etcd is reachable"):
        agent.fallback.watch(b"", b"", from_revision=1, endpoint=PEERS_ENDPOINT)
