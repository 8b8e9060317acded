"""One of three members of etcd freezes. With the majority that is left, nothing fails and nobody is marked.

The tests measure no times. Instead they switch off all that would end the waiting after some seconds anyway.
"""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace

import pytest

from etcdmeta import MetaStore
from etcdmeta.cache.connection import MemberConnection, WatchMonitor
from etcdmeta.consensus import channels
from etcdmeta.embedded import Cluster
from etcdmeta.testing.stores import serve_agent
from tests.rigs.nodes import NOW, TIMEOUT, NodeRig, make_points, times
from tests.sizes import soak

NEVER = 3600
PING_OPTIONS = ("grpc.keepalive_time_ms", "grpc.keepalive_timeout_ms", "grpc.http2.ping_timeout_ms")
USER = {"user": "root", "password": "secret"}


@dataclass
class Etcd:
    """Each store begins at the member ``victim``, with its watch and with its requests."""

    cluster: Cluster
    name: str
    login: dict
    resources: ExitStack
    victim: int = 0

    def choose(self, role):
        leader = self.cluster.leader()
        self.victim = leader if role == "leader" else (leader + 1) % 3

    @property
    def endpoints(self):
        return self.cluster.endpoints[self.victim :] + self.cluster.endpoints[: self.victim]

    def open(self, endpoints=None):
        store = MetaStore.open(
            endpoints or self.endpoints, cluster=self.name, timeout=TIMEOUT, sync=False, **self.login
        )
        return self.resources.enter_context(store)

    def open_elsewhere(self):
        return self.open(self.endpoints[1:])

    def open_through_agent(self):
        agent = self.resources.enter_context(serve_agent(self.open()))
        store = MetaStore.open(f"agent://{agent.address}", cluster=self.name, timeout=TIMEOUT)
        return self.resources.enter_context(store)

    def freeze(self):
        self.cluster.freeze(self.victim)
        self.resources.callback(self.cluster.wait_until_serving)
        self.resources.callback(self.cluster.thaw, self.victim)

    def send_requests_elsewhere(self, store):
        """Only the store's watch is left at the victim."""
        store.strategy.read(b"any key", endpoint=self.endpoints[1], deadline=store.internal.deadline(None))


@pytest.fixture(scope="module", params=["open", pytest.param("password", marks=pytest.mark.long)])
def cluster_and_login(request, etcd_binaries):
    with Cluster(3, unsafe_no_fsync=True, binaries=etcd_binaries, extra_args=["--bcrypt-cost=4"]) as cluster:
        if request.param == "password":
            cluster.enable_auth(USER["password"])
        yield cluster, USER if request.param == "password" else {}


@pytest.fixture
def etcd(cluster_and_login, etcd_prefix, monkeypatch):
    connect, monitor = MemberConnection.__init__, WatchMonitor.__init__

    def connect_to_first(self, endpoints, prefix, config, member_index):
        connect(self, endpoints, prefix, replace(config, probe_timeout=NEVER), 0)

    def monitor_never(self, config, *others):
        monitor(self, replace(config, probe_after_silence=NEVER, probe_timeout=NEVER), *others)

    options = dict(channels._CHANNEL_OPTIONS) | dict.fromkeys(PING_OPTIONS, 1000 * NEVER)
    monkeypatch.setattr(channels, "_CHANNEL_OPTIONS", tuple(options.items()))
    monkeypatch.setattr(MemberConnection, "__init__", connect_to_first)
    monkeypatch.setattr(WatchMonitor, "__init__", monitor_never)
    cluster, login = cluster_and_login
    with ExitStack() as resources:
        etcd = Etcd(cluster, etcd_prefix, login, resources)
        etcd.choose("follower")
        etcd.open_elsewhere().init_cluster()
        yield etcd


def test_watch_on_the_frozen_member_holds_up_nobody(etcd):
    writer, through_agent = etcd.open_elsewhere(), etcd.open_through_agent()
    reader, committer, gate = stores = [etcd.open() for _ in range(3)]
    for store in stores:
        etcd.send_requests_elsewhere(store)
    outdated = gate.snapshot()
    etcd.freeze()
    writer.create_database("new")

    with ThreadPoolExecutor(4) as threads:
        reads = [threads.submit(store.read_consistent) for store in (reader, through_agent)]
        waits = threads.submit(gate.internal.wait_for_newer, outdated), threads.submit(committer.create_database, "own")

    assert all(read.result().find_database("new") for read in reads)
    assert [wait.exception() for wait in waits] == [None, None]
    assert gate.snapshot().find_database("new")
    assert committer.snapshot().find_database("own")


@pytest.mark.long
def test_requests_to_the_frozen_member_go_on_at_another(etcd, monkeypatch):
    monkeypatch.setattr("etcdmeta.consensus.etcd.transport.EtcdTransport.least_timeout", lambda _: NEVER)
    monkeypatch.setattr("etcdmeta.store.commit_thread._send_deadline", lambda deadline: deadline + NEVER)
    monkeypatch.setattr("etcdmeta.store.outcome_resolver.find_attempt_timeout", lambda _: NEVER)
    reader, committer, holder = (etcd.open() for _ in range(3))
    lease = holder.acquire_lease("job", "me")
    committer.create_database("old")
    etcd.freeze()

    with ThreadPoolExecutor(3) as threads:
        dropped = threads.submit(committer.drop_database, "old")
        read = threads.submit(reader.read_consistent)
        renewed = threads.submit(holder.acquire_lease, "job", "me")

    assert dropped.result().changed
    assert read.result().cluster is not None
    assert renewed.result().token == lease.token


@pytest.mark.long
def test_no_member_is_given_up_while_all_are_slow(etcd, proxy_factory, monkeypatch):
    """Being busy is not a failure: the request is awaited, and the watch stays."""
    proxies = [proxy_factory(endpoint) for endpoint in etcd.endpoints]
    store = etcd.open([proxy.address for proxy in proxies])
    watchdog, comparisons = store.strategy._transport.watchdog, threading.Semaphore(0)
    compare = watchdog._give_up_silent_members
    monkeypatch.setattr(watchdog, "_give_up_silent_members", lambda: (compare(), comparisons.release()))
    reconnects = store.counters()["reconnects"]
    for proxy in proxies:
        proxy.hold_answers()

    with ThreadPoolExecutor(1) as thread:
        options = {"endpoint": proxies[0].address, "deadline": store.internal.deadline(None)}
        read = thread.submit(store.strategy.read, b"any key", **options)
        assert all(comparisons.acquire(timeout=TIMEOUT) for _ in range(2))
        proxies[0].heal()

    assert read.exception() is None
    assert store.counters()["reconnects"] == reconnects


@pytest.mark.long
@pytest.mark.parametrize("role", [soak("follower"), "leader"])
def test_nodes_read_and_write_and_nobody_is_marked(etcd, role, tmp_path, monkeypatch):
    etcd.choose(role)
    open_store = MetaStore.open
    with monkeypatch.context() as patch:
        patch.setattr(MetaStore, "open", lambda _, **options: open_store(etcd.endpoints[1:], **options, **etcd.login))
        site = etcd.resources.enter_context(NodeRig(etcd.endpoints, etcd.name, tmp_path))
    nodes = site.start_nodes(3, config=etcd.login)
    database = site.create_database(replicas=3)
    fences = [node.fence() for node in nodes]
    assert {node.store.freshness().endpoint for node in nodes} == {etcd.endpoints[0]}
    etcd.freeze()

    # The first write creates a group, of which the gates of the others cannot hear from the frozen member.
    for number, node in enumerate(nodes):
        node.write(database, make_points(1, first=number), timeout=TIMEOUT)
    reads = [times(node.read(database)) for node in nodes]

    assert reads == [[NOW, NOW + 1, NOW + 2]] * 3
    assert [entry.command for entry in site.store.history(limit=None) if "mark" in entry.command.lower()] == []
    assert [node.storage.times(node.storage.shards()[0]) for node in nodes] == reads
    assert [node.fence() for node in nodes] == fences
