"""`World`: the metadata of one cluster, and the stores that a test opens on it.

The metadata is in this process, in a real etcd, or in this process behind agents.
"""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar

from etcdmeta.agent.status import AgentInfo
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.cache.state import FollowerState
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.errors import EtcdMetaError
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.store import MetaStore
from etcdmeta.store.ledger import HistoryEntry, decode_entry, encode_generation
from etcdmeta.store.operations import Clock, SystemClock
from etcdmeta.testing.stores import serve_agent

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from etcdmeta.consensus.base import Strategy
    from etcdmeta.embedded import Cluster
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.records.transaction import TxnResult, Write

TIMEOUT = 20.0
SHORT_TIMEOUT = 2.0
"""For a call that is meant to time out, but must send its request first."""
HOUR = 3600 * 10**9
DAY = 24 * HOUR
NOW = 1_700_000_000 * 10**9
"""The time for which tests create shard groups, in nanoseconds."""

QUICK = FollowerConfig(
    request_timeout=1.0,
    watch_open_timeout=1.0,
    probe_after_silence=0.5,
    probe_timeout=0.5,
    probe_retry_delay=0.1,
    max_probe_failures=2,
    stall_timeout=2.0,
    backoff_base=0.1,
    reconnect_delay=0.5,
    backoff_max=0.5,
)
"""Shorter timeouts than the defaults, to keep the tests fast."""

T = TypeVar("T")


@dataclass
class AgentClock:
    """The clock of all agents of a world."""

    source: Clock = field(default_factory=SystemClock)

    def now(self) -> int:
        return self.source.now()


@dataclass
class World:
    """The metadata of one cluster, with several stores on it and a way to read and write keys directly."""

    kind: str
    """``local``, ``etcd`` or ``agent``."""
    cluster: str
    connect: Callable[[], Strategy]
    """Creates a new connection for a store."""
    compact: Callable[[int], None]
    connect_raw: Callable[[], Strategy] | None = None
    """Creates the connection for ``raw``, if ``connect`` cannot be used for it."""
    clock: AgentClock | None = None
    """If agents commit, their clock counts and not that of the store."""
    raw: Strategy = field(init=False)
    """Reads and writes keys without any checks."""
    stores: list[MetaStore] = field(default_factory=list)
    exit_stack: ExitStack = field(default_factory=ExitStack)
    """Closed after the stores."""

    def __post_init__(self) -> None:
        self.raw = (self.connect_raw or self.connect)()
        self.keyspace = Keyspace(self.cluster)

    def rename(self, cluster: str) -> None:
        """Use another cluster from now on."""
        self.cluster = cluster
        self.keyspace = Keyspace(cluster)

    def open(self, strategy: Strategy | None = None, *, timeout: float = TIMEOUT, **options: Any) -> MetaStore:
        """Open a store and wait until it is current. `close` closes it."""
        if self.clock is not None and "clock" in options:
            self.clock.source = options["clock"]
        store = MetaStore(strategy or self.connect(), cluster=self.cluster, timeout=timeout, **options)
        self.stores.append(store)
        store.wait_live(TIMEOUT)
        if self.kind == "agent":
            store.read_consistent(TIMEOUT)  # its agent may be behind the other one
        return store

    def close(self) -> None:
        for store in self.stores:
            store.close()
        self.raw.close()
        self.exit_stack.close()

    # --- Writing without any checks.

    def commit(self, *writes: Write) -> TxnResult:
        """Commit puts with relative keys, and deletes with absolute ones."""
        moved = tuple(Put(self.keyspace.absolute(w.key), w.value, w.lease) if isinstance(w, Put) else w for w in writes)
        return self.raw.transact(Transaction((), moved), deadline=new_deadline())

    def put_record(self, key: bytes, value: bytes) -> int:
        """Write a record as etcdmeta does: together with the generation record. Returns the revision."""
        generation = Put(keys.GENERATION, encode_generation(1, []))
        return self.commit(Put(key, value), generation).header.revision

    def revision(self) -> int:
        return self.raw.read(b"any key", deadline=new_deadline()).header.revision

    def value(self, key: bytes) -> bytes | None:
        kvs = self.raw.read(self.keyspace.absolute(key), deadline=new_deadline()).kvs
        return kvs[0].value if kvs else None

    # --- Reading what is stored.

    def records(self, revision: int = 0) -> list[tuple[bytes, bytes, int, int]]:
        """All records below ``state/``, in the form of `list_records`."""
        start, end = self.keyspace.state_range
        pages = self.raw.list(start, end, revision=revision, deadline=new_deadline())
        relative = self.keyspace.relative
        return [(relative(kv.key), kv.value, kv.mod_revision, kv.create_revision) for page in pages for kv in page.kvs]

    def ledger(self) -> list[HistoryEntry]:
        start, end = (self.keyspace.absolute(key) for key in keys.LEDGER_RANGE)
        return [decode_entry(kv) for page in self.raw.list(start, end, deadline=new_deadline()) for kv in page.kvs]

    def generation(self) -> int:
        kvs = self.raw.read(self.keyspace.absolute(keys.GENERATION), deadline=new_deadline()).kvs
        return kvs[0].version if kvs else 0


def local_world(cluster: str) -> World:
    shared = LocalCluster()
    return World("local", cluster, lambda: LocalStrategy(shared), shared.compact)


def etcd_world(etcd: Cluster, cluster: str) -> World:
    return World("etcd", cluster, lambda: EtcdStrategy(etcd.endpoints), etcd.compact)


def etcd_world_behind_agent(etcd: Cluster, cluster: str) -> World:
    """Metadata in a real etcd, which the stores reach only through an agent."""
    with ExitStack() as stack:
        store = stack.enter_context(MetaStore.open(etcd.endpoints, cluster=cluster, timeout=TIMEOUT))
        store.init_cluster()
        address = stack.enter_context(serve_agent(store)).address
        running = stack.pop_all()
    return World(
        "agent",
        cluster,
        lambda: AgentStrategy([address]),
        etcd.compact,
        lambda: EtcdStrategy(etcd.endpoints),
        exit_stack=running,
    )


def agent_world(cluster: str, agents: int = 2) -> World:
    """Metadata in this process. The stores read and write them through agents.

    The agents belong to node 2, so that this node can report the progress of its copies.
    """
    shared, clock, addresses = LocalCluster(), AgentClock(), []
    with ExitStack() as stack:  # closes the first agents if a later one does not start
        for _ in range(agents):
            store = stack.enter_context(MetaStore(LocalStrategy(shared), cluster=cluster, timeout=TIMEOUT, clock=clock))
            store.wait_live(TIMEOUT)
            addresses.append(stack.enter_context(serve_agent(store, facts=AgentInfo(node_id=2))).address)
        running = stack.pop_all()
    return World(
        "agent",
        cluster,
        lambda: AgentStrategy(addresses),
        shared.compact,
        lambda: LocalStrategy(shared),
        clock,
        exit_stack=running,
    )


def new_deadline(seconds: float = TIMEOUT) -> float:
    """The time in some seconds, on the clock ``time.monotonic()``."""
    return time.monotonic() + seconds


def create_nodes(store: MetaStore, count: int = 3) -> list[int]:
    """Add nodes with the hosts n0:1, n1:1 and so on. Returns their ids."""
    return [store.add_node(f"n{index}:1").id for index in range(count)]


def require_schema(store: MetaStore, version: int) -> None:
    """Set the cluster's schema version, even to a lower one, and wait until the store shows it."""
    cluster = store.read_consistent().cluster.model_copy(update={"oldest_reader": version, "oldest_writer": version})
    # A consistent read waits only for commits that have a generation.
    records = {keys.CLUSTER: encode_record(cluster), keys.GENERATION: encode_generation(1, [])}
    puts = tuple(Put(store.keyspace.absolute(key), value) for key, value in records.items())
    store.strategy.transact(Transaction((), puts), deadline=new_deadline())
    store.read_consistent()


def run_concurrently(tasks: Iterable[Callable[[], T]]) -> list[T | EtcdMetaError]:
    """Run all tasks at the same moment, each in its own thread. Returns their results or errors, in order."""
    tasks = list(tasks)
    gate = threading.Barrier(len(tasks))

    def run(task: Callable[[], T]) -> T | EtcdMetaError:
        gate.wait(TIMEOUT)
        try:
            return task()
        except EtcdMetaError as error:
            return error

    with ThreadPoolExecutor(len(tasks)) as pool:
        return list(pool.map(run, tasks, timeout=3 * TIMEOUT))


def wait_until(condition: Callable[[], Any], what: str, seconds: float = TIMEOUT, *, max_pause: float = 0.05) -> None:
    """Poll a condition. ``what``: describes it, for the failure message."""
    deadline, pause, interval = new_deadline(seconds), threading.Event(), 0.01
    while not condition():
        assert time.monotonic() < deadline, f"not within {seconds} s: {what}"
        pause.wait(interval)
        interval = min(1.1 * interval, max_pause)  # Many conditions send a request, which adds up during a long wait.


def running_threads() -> set[threading.Thread]:
    """The running threads, to check that none is left.

    Threads of agents do not count: their loop runs until the process ends. Neither do the polling thread of
    asynchronous gRPC, which ends only when the garbage collector has run, and threads of gRPC that have called Python
    code once. Python does not notice when those end.
    """
    names = ("_poll_wrapper", "etcdmeta-agents", "etcdmeta-request", "asyncio_")
    return {
        thread
        for thread in threading.enumerate()
        if not any(name in thread.name for name in names) and not isinstance(thread, threading._DummyThread)
    }


def wait_live(store: MetaStore, seconds: float = TIMEOUT) -> None:
    """Wait until the store follows etcd again."""
    wait_until(lambda: store.freshness().state is FollowerState.LIVE, "the store follows etcd", seconds)


def followed_endpoint(store: MetaStore) -> str:
    """Wait until the store follows a member or an agent, and return its address."""
    while True:
        wait_live(store)
        if endpoint := store.freshness().endpoint:
            return endpoint


def wait_for_revision(store: MetaStore, revision: int) -> Snapshot:
    """Wait until the store has a revision, and return its snapshot."""
    found = store.wait_for(lambda snapshot: snapshot if snapshot.revision >= revision else None, TIMEOUT)
    assert found is not None
    return found
