"""`Agents`: agents of one cluster in this process, each behind a proxy, and stores that use them."""

from __future__ import annotations

import threading
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from etcdmeta.cache.config import FollowerConfig
from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.store import MetaStore
from etcdmeta.testing.proxy import Proxy
from etcdmeta.testing.stores import serve_agent
from tests.store.worlds import TIMEOUT, World, followed_endpoint, running_threads, wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from etcdmeta.records.transaction import Transaction, TxnResult

QUICK = FollowerConfig(
    backoff_base=0.05, reconnect_delay=0.5, backoff_max=0.5, max_switch_delay=0.01, stall_timeout=1.0
)


class HeldStrategy(LocalStrategy):
    """Can delay a transaction after it was sent. It is applied when the test releases it."""

    def __init__(self, cluster: LocalCluster) -> None:
        super().__init__(cluster)
        self.reached = threading.Event()
        self.landed = threading.Event()
        self._gate: threading.Event | None = None
        self._gates: list[threading.Event] = []

    def hold(self) -> threading.Event:
        """Delays the next transaction until the returned event is set."""
        self._gate = threading.Event()
        self._gates.append(self._gate)
        return self._gate

    def close(self) -> None:
        """Releases all delayed transactions."""
        for gate in self._gates:
            gate.set()
        super().close()

    def transact(self, txn: Transaction, *, deadline: float) -> TxnResult:
        gate, self._gate = self._gate, None
        if gate is None:
            return super().transact(txn, deadline=deadline)
        self.reached.set()
        assert gate.wait(TIMEOUT)
        try:
            return self.cluster.transact(txn)
        finally:
            self.landed.set()


class Agents:
    """``stores``: the agents' own. ``strategies``: their connections to the cluster. ``world``: direct access to it."""

    def __init__(self, count: int = 2, *, name: str = "prod", **options: Any) -> None:
        self.cluster = LocalCluster()
        self.world = World("local", name, lambda: LocalStrategy(self.cluster), self.cluster.compact)
        self.strategies: list[HeldStrategy] = []
        self.stores: list[MetaStore] = []
        self.servers: list[Any] = []
        self.proxies: list[Proxy] = []
        self.clients: list[MetaStore] = []
        self._resources = ExitStack()
        try:
            for _ in range(count):
                self.add(**options)
        except BaseException:
            self.close()
            raise

    def add(self, **options: Any) -> int:
        """Starts another agent and returns its number."""
        strategy = HeldStrategy(self.cluster)
        store = MetaStore(strategy, cluster=self.world.cluster, timeout=TIMEOUT, follower=QUICK)
        self._resources.callback(store.close)
        store.wait_live(TIMEOUT)
        server = self._resources.enter_context(serve_agent(store, **options))
        self.strategies.append(strategy)
        self.stores.append(store)
        self.servers.append(server)
        self.proxies.append(self._resources.enter_context(Proxy(server.address)))
        return len(self.stores) - 1

    @property
    def addresses(self) -> list[str]:
        return [proxy.address for proxy in self.proxies]

    def open(self, *numbers: int, wait: bool = True, **options: Any) -> MetaStore:
        """Opens a store that uses the agents with these numbers, or all of them."""
        addresses = [self.addresses[number] for number in numbers] or self.addresses
        options = {"timeout": TIMEOUT, "follower": QUICK, "cluster": self.world.cluster} | options
        store = MetaStore(AgentStrategy(addresses), **options)
        self.clients.append(store)
        if wait:
            store.wait_live(TIMEOUT)
        return store

    def source_of(self, store: MetaStore) -> int:
        """The number of the agent that a store follows."""
        return self.addresses.index(followed_endpoint(store))

    def send_commands_to(self, store: MetaStore, number: int) -> None:
        """Makes a store try this agent first. Otherwise each read of its follower can change the order."""
        order = tuple(self.addresses[number:] + self.addresses[:number])
        store.strategy.preferred_endpoints = lambda: order  # type: ignore[attr-defined]

    def next_agent_of(self, store: MetaStore) -> int:
        """The number of the agent that answered a store last. The store sends its next commands there."""
        strategy = store.strategy
        assert isinstance(strategy, AgentStrategy)
        number = self.addresses.index(strategy._transport.picker.best_first(0.0)[0])
        self.send_commands_to(store, number)
        return number

    def catch_up(self) -> None:
        """Waits until every agent has all commits."""
        for store in self.stores:
            store.read_consistent()

    def close(self) -> None:
        for client in self.clients:
            client.close()
        self.world.close()
        self._resources.close()


def in_thread(task: Callable[[], Any]) -> Callable[[], Any]:
    """Runs a task in a thread. The returned function waits for it, and returns its result or raises its error."""
    result: list[Any] = []
    error: list[BaseException] = []

    def run() -> None:
        try:
            result.append(task())
        except BaseException as problem:  # noqa: BLE001 - raised in the calling thread
            error.append(problem)

    thread = threading.Thread(target=run)
    thread.start()

    def join() -> Any:
        thread.join(2 * TIMEOUT)
        assert not thread.is_alive(), "the thread has not ended"
        if error:
            raise error[0]
        return result[0]

    return join


def query(name: str) -> CreateContinuousQuery:
    return CreateContinuousQuery(database="warm", name=name, query="select 1")


def ledger_attempts(agents: Agents, operation_id: str) -> list[bool]:
    """For each attempt of an operation in the ledger, whether it is void."""
    return [entry.void for entry in agents.world.ledger() if entry.operation_id == operation_id]


def run_agents(**options: Any) -> Iterator[Agents]:
    """Runs agents of a cluster with the database "warm", for a fixture. Checks that no thread is left."""
    before = running_threads()
    made = Agents(**options)
    made.stores[0].init_cluster()
    made.stores[0].create_database("warm")
    made.catch_up()
    yield made
    made.close()
    wait_until(lambda: running_threads() <= before, "no thread is left")
