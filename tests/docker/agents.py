"""Helpers for tests of agents in containers: their status, and clients that read and write all the time."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence

from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.errors import EtcdMetaError
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.store import MetaStore
from etcdmeta.store.agent_status import read_agent_statuses
from tests.docker.compose import AGENTS, Compose

SECONDS = 120.0
"""Long enough for an election in etcd and for starting programs on a busy machine. After several failures, an agent
waits up to 30 s before its next attempt to connect, and the first of these attempts can come too early."""
POLL_INTERVAL_SECONDS = 0.1
REQUEST_INTERVAL_SECONDS = 0.1
"""Seconds between two requests of a client, so that the containers also get CPU time."""

DATABASE = "metrics"


def ask(compose: Compose, name: str) -> pb.StatusResponse | EtcdMetaError:
    """Asks an agent for its status, through its published port."""
    address = compose.agents[name]
    return read_agent_statuses([address], timeout=5.0)[address]


def wait_for(compose: Compose, name: str, condition: Callable[[pb.StatusResponse], object]) -> pb.StatusResponse:
    """Waits until the status of an agent fulfils a condition."""
    deadline = time.monotonic() + SECONDS
    while True:
        status = ask(compose, name)
        if not isinstance(status, EtcdMetaError) and condition(status):
            return status
        if time.monotonic() > deadline:
            raise TimeoutError(f"{name}: {status}\n{compose.logs(name)}")
        time.sleep(POLL_INTERVAL_SECONDS)


def follows_etcd(status: pb.StatusResponse) -> bool:
    """Whether the agent follows etcd itself and its node has joined."""
    return status.freshness.live and status.freshness.source == pb.Freshness.ETCD and status.node_id != 0


def open_store(compose: Compose, *names: str, timeout: float = SECONDS) -> MetaStore:
    """Opens a store that uses the named agents, or all of them."""
    addresses = ",".join(compose.agents[name] for name in names or AGENTS)
    return MetaStore.open(f"agent://{addresses}", cluster="default", actor="test", timeout=timeout)


def queries(store: MetaStore) -> list[str]:
    """Names of the queries that `create` has made, oldest first."""
    return [query.name for query in store.snapshot().database(DATABASE).queries()]


def create(store: MetaStore, name: str, *, timeout: float | None = None) -> int:
    """Creates a continuous query. Returns the generation of this commit."""
    outcome = store.execute(CreateContinuousQuery(database=DATABASE, name=name, query="SELECT 1"), timeout=timeout)
    assert outcome.generation is not None
    return outcome.generation


@contextlib.contextmanager
def never_goes_back(compose: Compose) -> Iterator[None]:
    """Fails if an agent reports an older revision or generation than before. Agents may be unreachable meanwhile."""
    stopping = threading.Event()
    last_seen: dict[str, tuple[int, int]] = {}
    problems: list[str] = []

    def check_agents() -> None:
        while not stopping.wait(POLL_INTERVAL_SECONDS):
            for name in AGENTS:
                status = ask(compose, name)
                if isinstance(status, EtcdMetaError) or status.state == "cold":
                    continue
                current = (status.revision, status.generation)
                previous = last_seen.get(name, (0, 0))
                if current[0] < previous[0] or current[1] < previous[1]:
                    problems.append(f"{name}: {current} after {previous}")
                last_seen[name] = current

    checker = threading.Thread(target=check_agents, name="never-older", daemon=True)
    checker.start()
    try:
        yield
    finally:
        stopping.set()
        checker.join(SECONDS)
    assert not checker.is_alive()
    assert sorted(last_seen) == sorted(AGENTS), "every agent has answered at least once"
    assert problems == []


class Traffic:
    """Clients that write and read in threads until the ``with`` block ends, which then raises their first error.

    ``written``: names of the acknowledged writes, in that order. ``reads``: number of successful reads.
    """

    def __init__(self, compose: Compose, *, writers: int = 2) -> None:
        self._compose = compose
        self._stopping = threading.Event()
        self._mutex = threading.Lock()
        self._errors: list[BaseException] = []
        self.written: list[str] = []
        self.reads = 0
        tasks: Sequence[tuple[str, Callable[[], None]]] = [
            *((f"writer-{number}", lambda number=number: self._write(number)) for number in range(writers)),
            ("reader", self._read),
            ("newcomer", self._read_with_new_clients),
        ]
        self._threads = [
            threading.Thread(target=self._run, args=(task,), name=name, daemon=True) for name, task in tasks
        ]

    def __enter__(self) -> Traffic:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stopping.set()
        deadline = time.monotonic() + 2 * SECONDS
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        if self._errors:
            raise self._errors[0]
        assert [thread.name for thread in self._threads if thread.is_alive()] == []

    def wait_for_more(self, count: int = 5) -> None:
        """Waits for ``count`` more successful writes and reads."""
        with self._mutex:
            written, reads = len(self.written) + count, self.reads + count
        deadline = time.monotonic() + 2 * SECONDS
        while len(self.written) < written or self.reads < reads:
            if self._errors:
                raise self._errors[0]
            if time.monotonic() > deadline:
                raise TimeoutError(f"{len(self.written)} writes, {self.reads} reads")
            time.sleep(POLL_INTERVAL_SECONDS)

    def _run(self, tasks: Callable[[], None]) -> None:
        try:
            tasks()
        except BaseException as error:  # noqa: BLE001 - raised again at the end of the block
            self._errors.append(error)

    def _write(self, number: int) -> None:
        with open_store(self._compose) as store:
            count = 0
            while not self._stopping.wait(REQUEST_INTERVAL_SECONDS):
                name = f"traffic-{number}-{count}"
                create(store, name)
                assert store.snapshot().database(DATABASE).find_query(name) is not None, (
                    "a client must see its own write"
                )
                with self._mutex:
                    self.written.append(name)
                count += 1

    def _read(self) -> None:
        """Consistent reads of one client. They must contain all acknowledged writes."""
        with open_store(self._compose) as store:
            while not self._stopping.wait(REQUEST_INTERVAL_SECONDS):
                self._check(store)

    def _read_with_new_clients(self) -> None:
        """The same, with a new client for each read."""
        while not self._stopping.wait(REQUEST_INTERVAL_SECONDS):
            with open_store(self._compose) as store:
                self._check(store)

    def _check(self, store: MetaStore) -> None:
        with self._mutex:
            acknowledged = set(self.written)
        snapshot = store.read_consistent()
        missing = acknowledged - {query.name for query in snapshot.database(DATABASE).queries()}
        assert missing == set()
        with self._mutex:
            self.reads += 1
