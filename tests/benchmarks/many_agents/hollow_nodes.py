"""Hollow nodes: many nodes in one process, each with its own connections to etcd, but without a cache of its own.

What each of them does:

- The product's `Heartbeat` keeps it live, over its own `EtcdStrategy`. So the product's rules decide when it renews its
  lease, writes its record, signs in, times out and tries again.
- It watches ``state/`` on a `BareConnection`, and resumes that watch with the token that the heartbeat has got.
- It repeats the reads of a real node, at that node's rates. While it is busy, it also commits at those rates.

The nodes of a process share one store. Their commits therefore conflict less than those of real nodes. They ignore the
answers of the witnesses, so they do not repeat a question about the clock.
"""

from __future__ import annotations

import itertools
import math
import os
import random
import selectors
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from queue import SimpleQueue
from typing import Any

from etcdmeta import __version__
from etcdmeta.agent import AgentConfig
from etcdmeta.agent.cluster_clock import ClusterClock
from etcdmeta.agent.heartbeat import Heartbeat
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.commands.base import Command
from etcdmeta.commands.damage import RaiseStartCount
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.consensus.etcd.messages import rpc
from etcdmeta.consensus.etcd.transport import EtcdTransport
from etcdmeta.model.entities import DiskUsage, NodeLoad
from etcdmeta.model.size_record import page_of
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace, RecordKind
from etcdmeta.store import MetaStore
from etcdmeta.store.listeners import Publication
from tests.benchmarks.many_agents.bare_connection import BareConnection
from tests.benchmarks.many_agents.rates import Read
from tests.benchmarks.many_agents.settings import TIMEOUT

_FOLLOWER = FollowerConfig()
_DISK = DiskUsage(used_bytes=2**40, free_bytes=3 * 2**40, database_bytes=2**40)
_TICK_SECONDS = 0.02
_STARTING_AT_ONCE = 8
_RESUMING_AT_ONCE = 16
_SWITCH_INTERVAL_SECONDS = 0.05

Tap = Callable[[Publication], None]


class HollowNodes:
    """Runs in a `Child`. ``config``: the settings that all agents of the cluster have. ``hosts``: by node id."""

    def __init__(self, config: AgentConfig, hosts: Mapping[int, str]) -> None:
        _renew_without_threads()
        # Each thread that waits for the GIL wakes once in this interval. Hundreds of them would leave no CPU for work.
        sys.setswitchinterval(_SWITCH_INTERVAL_SECONDS)
        self._config = config
        self._hosts = hosts
        self._nodes: list[_HollowNode] = []
        self._watches = _Watches()
        self._taps: dict[int, Tap] = {}
        self._load = NodeLoad()
        self._reads: Sequence[Read] = ()

    # --- Start and state

    def start(self) -> None:
        """Returns when all nodes are live. They do not watch yet, because this start is not measured."""
        self._store = MetaStore(_connect(self._config), timeout=TIMEOUT)
        self._store.wait_live()
        self._store.internal.tap(self._pass_on)
        with ThreadPoolExecutor(_STARTING_AT_ONCE) as threads:
            self._nodes = list(threads.map(self._start_node, self._hosts))
        threading.Thread(target=self._repeat_reads, daemon=True).start()

    def _start_node(self, node_id: int) -> _HollowNode:
        store, host = _SharedStore(self._store, _connect(self._config), node_id, self._taps), self._hosts[node_id]
        heartbeat = Heartbeat(
            store,
            node_id,
            host=host,
            version=__version__,
            agent_address=host,
            ttl=self._config.ttl,
            disk=lambda: _DISK,
            metrics_address=host,
            cluster_clock=_UninformedClock(),
            load=lambda: self._load,
        )
        heartbeat.start()
        if not heartbeat.wait_live(TIMEOUT):
            raise RuntimeError(f"node {node_id} is not live: {heartbeat.problem}")
        return _HollowNode(node_id, store, heartbeat, self._watches)

    def _pass_on(self, publication: Publication) -> None:
        """A node gets only the publications with its own record. All of them would cost as much as a cache."""
        for kind, ids in (change.ref for change in publication.changes):
            if kind is RecordKind.LIVENESS and (tap := self._taps.get(ids[0])):
                tap(publication)

    def count_live(self) -> int:
        """The nodes that hold their key and have a watch."""
        return sum(node.heartbeat.is_live and node.connection is not None for node in self._nodes)

    def claim_share_of_cpu(self) -> None:
        """Linux divides busy cores among sessions first, and etcd has one of its own.

        With only a part of one session's share, these nodes would lose their leases although etcd answers.
        """
        if os.getsid(0) != os.getpid():
            os.setsid()

    def stop_nodes(self, count: int) -> None:
        for _ in range(count):
            self._nodes.pop().heartbeat.stop()

    # --- Watches

    def open_watches(self) -> None:
        for node in self._nodes:
            node.connect()

    def drop_watches(self) -> None:
        """As gRPC does with a connection whose pings are not answered."""
        for node in self._nodes:
            if (connection := node.connection) is not None:
                connection.socket.shutdown(socket.SHUT_RDWR)

    def open_bare_watches(self, keyspace: Keyspace) -> None:
        for node in self._nodes:
            node.connection.open_watch(*keyspace.state_range, 0, node.metadata)

    def find_arrivals(self, revisions: Sequence[int]) -> list[float]:
        """When the last node got each revision; infinite if one still lacks it."""
        counts, times = self._watches.arrival_counts, self._watches.arrival_times
        return [times[revision] if counts[revision] >= len(self._nodes) else math.inf for revision in revisions]

    def note_arrivals(self, is_on: bool) -> None:
        self._watches.notes_arrivals = is_on

    # --- What a real node was seen to do

    def set_reads(self, reads: Sequence[Read]) -> None:
        self._reads = reads

    def _repeat_reads(self) -> None:
        """The nodes take turns. A late tick sends more, so that the rates hold on a busy machine, too."""
        due: Counter[Read] = Counter()
        turns, last_tick = itertools.count(), time.monotonic()
        while True:
            time.sleep(_TICK_SECONDS)
            now, nodes = time.monotonic(), list(self._nodes)
            for read in self._reads:
                due[read] += read.per_second * len(nodes) * (now - last_tick)
                while due[read] >= 1:
                    due[read] -= 1
                    nodes[next(turns) % len(nodes)].send_read(read.method, read.request)
            last_tick = now

    def be_busy(self, seconds: float, load: NodeLoad, commits_per_second: Mapping[str, float]) -> None:
        """``commits_per_second``: of one node, by command."""
        self._load = load
        began = time.monotonic()
        makers = {RaiseStartCount.NAME: self._raise_start_count, ReportSizes.NAME: self._report_sizes}
        rates = {command: rate * len(self._nodes) for command, rate in commits_per_second.items()}
        while (wait := random.expovariate(sum(rates.values()))) < seconds:
            began, seconds = began + wait, seconds - wait
            time.sleep(max(0.0, began - time.monotonic()))
            (command,) = random.choices(list(rates), list(rates.values()))
            node = random.choice(self._nodes)
            self._store.execute(makers[command](node.id), fence=node.heartbeat.key.fence())
        time.sleep(max(0.0, began + seconds - time.monotonic()))

    def _raise_start_count(self, node_id: int) -> Command:
        return RaiseStartCount(node_id=node_id, count=time.monotonic_ns())

    def _report_sizes(self, node_id: int) -> Command:
        """The newest shard has grown."""
        snapshot = self._store.latest()
        sizes = dict(snapshot.copy_sizes(node_id))
        sizes[max(sizes)] += 1
        (command,) = ReportSizes.split(node_id, snapshot.position.epoch, [page_of(max(sizes))], sizes)
        return command


def _renew_without_threads() -> None:
    """The product renews a lease on a stream, for which grpcio starts two threads. A thousand nodes need a core for it.

    To a member of etcd, a unary call of that method is the same request.
    """
    make_stub = EtcdTransport.make_stub

    def make_lighter_stub(transport: EtcdTransport, channel: Any) -> Any:
        stub = make_stub(transport, channel)
        encode, decode = rpc.LeaseKeepAliveRequest.SerializeToString, rpc.LeaseKeepAliveResponse.FromString
        stub.keep_alive = channel.unary_unary("/etcdserverpb.Lease/LeaseKeepAlive", encode, decode)
        return stub

    EtcdTransport.make_stub = make_lighter_stub


def _connect(config: AgentConfig) -> EtcdStrategy:
    return EtcdStrategy(config.endpoints, user=config.user, password=config.password)


class _SharedStore:
    """The process's store as one node sees it: with that node's connection and listener."""

    def __init__(self, store: MetaStore, strategy: EtcdStrategy, node_id: int, taps: dict[int, Tap]) -> None:
        self.strategy = strategy
        self.internal = _SharedInternals(store.internal, node_id, taps)
        self._store = store

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)


class _SharedInternals:
    def __init__(self, internal: Any, node_id: int, taps: dict[int, Tap]) -> None:
        self._internal = internal
        self._node_id = node_id
        self._taps = taps

    def tap(self, listener: Tap) -> Callable[[], object]:
        self._taps[self._node_id] = listener
        return lambda: self._taps.pop(self._node_id)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._internal, name)


class _UninformedClock(ClusterClock):
    def observe(self, publication: Publication) -> None:
        """It knows no witnesses, so it asks only what a node asks before it has seen a record."""


class _HollowNode:
    def __init__(self, node_id: int, store: _SharedStore, heartbeat: Heartbeat, watches: _Watches) -> None:
        self.id = node_id
        self.heartbeat = heartbeat
        self.connection: BareConnection | None = None
        self.revision = 0
        """Of the last event; 0 before the first watch."""
        self._strategy = store.strategy
        self._keyspace = store.keyspace
        (self._endpoint,) = store.strategy.endpoints
        self._watches = watches

    @property
    def metadata(self) -> Sequence[tuple[str, str]]:
        return self._strategy._transport.metadata("range", self._strategy.endpoints[0])

    def send_read(self, method: str, request: bytes) -> None:
        if (connection := self.connection) is not None:
            with suppress(OSError):  # the thread of the watches notices it, too
                connection.send_read(method, request, self.metadata)

    def connect(self) -> None:
        """Raises `OSError`."""
        connection = BareConnection(self._endpoint, _FOLLOWER.watch_open_timeout)
        try:
            connection.open_watch(*self._keyspace.state_range, self.revision and self.revision + 1, self.metadata)
            while not (responses := list(connection.receive())):
                pass
            if responses[0].canceled:
                raise ConnectionError(responses[0].cancel_reason)
        except OSError:
            connection.socket.close()
            raise
        self.revision = self.revision or responses[0].header.revision
        connection.socket.settimeout(None)
        self.connection = connection
        self._watches.add(self)

    def resume_watch(self) -> None:
        """Raises `OSError`, also while the heartbeat has not got a token yet."""
        self.connect()
        # A follower that resumes reads the generation, and lists the keys of the liveness records.
        live = self._keyspace.absolute(keys.liveness(0)).rstrip(b"0")
        generation = rpc.RangeRequest(key=self._keyspace.absolute(keys.GENERATION))
        for request in (generation, rpc.RangeRequest(key=live, range_end=keys.prefix_end(live), keys_only=True)):
            self.send_read("range", request.SerializeToString())


class _Watches:
    """One thread receives for all nodes."""

    def __init__(self) -> None:
        self.notes_arrivals = False
        self.arrival_counts: Counter[int] = Counter()
        self.arrival_times: dict[int, float] = {}
        self._selector = selectors.EpollSelector()
        self._lost: SimpleQueue[tuple[float, _HollowNode]] = SimpleQueue()
        """The nodes without a watch, each with the time of its next attempt."""
        for work in (self._run, *[self._resume] * _RESUMING_AT_ONCE):
            threading.Thread(target=work, daemon=True).start()

    def add(self, node: _HollowNode) -> None:
        self._selector.register(node.connection.socket, selectors.EVENT_READ, node)

    def _run(self) -> None:
        while True:
            for ready, _ in self._selector.select():
                try:
                    self._receive(ready.data)
                except OSError:
                    self._selector.unregister(ready.fileobj)
                    ready.fileobj.close()
                    ready.data.connection = None
                    self._lost.put((0.0, ready.data))

    def _resume(self) -> None:
        while True:
            due, node = self._lost.get()
            time.sleep(max(0.0, due - time.monotonic()))
            try:
                node.resume_watch()
            except OSError:
                self._lost.put((time.monotonic() + _FOLLOWER.reconnect_delay, node))

    def _receive(self, node: _HollowNode) -> None:
        for response in node.connection.receive():
            if response.events:
                node.revision = response.events[-1].kv.mod_revision
            if self.notes_arrivals:
                for revision in {event.kv.mod_revision for event in response.events}:
                    self.arrival_counts[revision] += 1
                    self.arrival_times[revision] = time.monotonic()
