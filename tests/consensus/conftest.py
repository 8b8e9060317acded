"""Fixtures with clients of a real and of a local etcd, and helpers for watches and threads."""

from __future__ import annotations

import threading
import time
import traceback
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import pytest

from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.records.transaction import Compare, Put, Read, Transaction
from tests.consensus.agents import Agents, run_agents
from tests.rigs.frames import find_current_frames
from tests.store.worlds import running_threads, wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from etcdmeta.consensus.base import Strategy, WatchStream
    from etcdmeta.embedded import Cluster
    from etcdmeta.records.transaction import RawEvent, RawKeyValue, RawWatchResponse, TxnResult, Write

TIMEOUT = 20.0


class WatchReader:
    """Iterates a watch in a thread, so that a test can wait for responses with a timeout."""

    def __init__(self, stream: WatchStream) -> None:
        self.stream = stream
        self.error: BaseException | None = None
        self._responses: list[RawWatchResponse] = []
        self._changed = threading.Condition()
        self._ended = False
        self.thread = threading.Thread(target=self._run, name="reader")
        self.thread.start()

    def _run(self) -> None:
        try:
            for response in self.stream:
                with self._changed:
                    self._responses.append(response)
                    self._changed.notify_all()
        except BaseException as error:  # noqa: BLE001  (handed to the test)
            self.error = error
        with self._changed:
            self._ended = True
            self._changed.notify_all()

    def until(self, enough: Callable[[list[RawWatchResponse]], Any]) -> list[RawWatchResponse]:
        """Returns all responses so far, as soon as ``enough`` accepts them or the watch has ended."""
        with self._changed:
            came = self._changed.wait_for(lambda: self._ended or enough(self._responses), TIMEOUT)
            assert came, f"got {self._responses}\n{stacks()}"
            return list(self._responses)

    def created(self) -> WatchReader:
        responses = self.until(bool)
        assert responses, self.error
        assert responses[0].created
        return self

    def events(self, count: int) -> list[RawEvent]:
        responses = self.until(lambda got: sum(len(each.events) for each in got) >= count)
        assert self.error is None, self.error
        return [event for response in responses for event in response.events]

    def end(self) -> BaseException | None:
        """Waits until the watch has ended, and returns its error."""
        self.thread.join(TIMEOUT)
        assert not self.thread.is_alive(), f"the reader has not ended\n{stacks()}"
        return self.error

    def cancel(self) -> None:
        self.stream.cancel()
        assert self.end() is None


@dataclass
class Client:
    """Short methods for a strategy. Uses keys with a prefix of its own."""

    strategy: Strategy
    prefix: bytes
    readers: list[WatchReader] = field(default_factory=list)

    def key(self, name: str) -> bytes:
        return self.prefix + name.encode()

    @property
    def range(self) -> tuple[bytes, bytes]:
        return self.prefix, self.prefix[:-1] + b"0"  # "0" follows "/"

    def new_deadline(self, seconds: float = TIMEOUT) -> float:
        return time.monotonic() + seconds

    def commit(self, *writes: Write, when: tuple[Compare, ...] = (), otherwise: tuple[Read, ...] = ()) -> TxnResult:
        return self.strategy.transact(Transaction(when, writes, otherwise), deadline=self.new_deadline())

    def put(self, name: str, value: bytes = b"v", lease: int = 0) -> int:
        """Returns the new revision."""
        return self.commit(Put(self.key(name), value, lease=lease)).header.revision

    def get(self, name: str, revision: int = 0) -> RawKeyValue | None:
        kvs = self.strategy.read(self.key(name), revision=revision, deadline=self.new_deadline()).kvs
        return kvs[0] if kvs else None

    def read_once(self) -> None:
        """Reads from the first endpoint. Raises its error at once, whereas other reads try again until the deadline."""
        self.strategy.read(b"x", endpoint=self.strategy.endpoints[0], deadline=self.new_deadline())

    def names(self, revision: int = 0) -> list[str]:
        start, end = self.range
        result = self.strategy.read(start, range_end=end, revision=revision, deadline=self.new_deadline())
        return [kv.key.removeprefix(self.prefix).decode() for kv in result.kvs]

    def watch(self, from_revision: int, endpoint: str | None = None) -> WatchReader:
        where = endpoint or self.strategy.endpoints[0]
        reader = WatchReader(self.strategy.watch(*self.range, from_revision=from_revision, endpoint=where))
        self.readers.append(reader)
        return reader

    def close(self) -> None:
        self.strategy.close()
        for reader in self.readers:
            reader.end()


@dataclass
class EtcdClient(Client):
    """A client that can also control its etcd cluster."""

    kind: str = ""
    connect: Callable[[], Client] = field(init=False)
    compact: Callable[[int], None] = field(init=False)
    advance_time: Callable[[float], None] = field(init=False)


@pytest.fixture
def open_client(etcd_prefix: str) -> Iterator[Callable[..., Client]]:
    """Creates clients from strategies. Closes them after the test, and checks that no thread is left."""
    clients: list[Client] = []
    before = running_threads()

    def make(strategy: Strategy, kind: type[Client] = Client) -> Client:
        clients.append(kind(strategy, f"/{etcd_prefix}/".encode()))
        return clients[-1]

    yield make
    for client in clients:
        client.close()

    def left() -> list[str]:
        names = (thread.name for thread in running_threads() - before)
        return sorted(name for name in names if not name.startswith(("proxy", "peer")))  # their fixtures end later

    try:
        wait_until(lambda: not left(), "no thread is left")
    except AssertionError as late:
        raise AssertionError(f"left are {left()}\n{stacks()}") from late


@pytest.fixture(params=["local", "etcd"])
def etcd(request: pytest.FixtureRequest, open_client: Callable[..., Any]) -> EtcdClient:
    """A client of an etcd cluster. Each test that uses it runs with a local and with a real one."""
    made: EtcdClient
    if request.param == "local":
        local = LocalCluster(clock=lambda: 0.0)
        made = open_client(LocalStrategy(local), EtcdClient)
        made.connect = lambda: open_client(LocalStrategy(local))
        made.compact, made.advance_time = local.compact, local.advance
    else:
        cluster: Cluster = request.getfixturevalue("etcd_cluster")
        made = open_client(EtcdStrategy(cluster.endpoints), EtcdClient)
        made.connect = lambda: open_client(EtcdStrategy(cluster.endpoints))
        made.compact = cluster.compact
        made.advance_time = lambda _: None  # waits are real in this case
    made.kind = request.param
    return made


@pytest.fixture
def agents() -> Iterator[Agents]:
    """Two agents of one cluster, in this process."""
    yield from run_agents()


@pytest.fixture
def one_agent() -> Iterator[Agents]:
    """One agent of a cluster, in this process."""
    yield from run_agents(count=1)


def stacks() -> str:
    """The stacks of all threads, to analyse a hanging test from its log."""
    frames = find_current_frames()
    return "\n".join(
        f"{thread.name}:\n" + "".join(traceback.format_stack(frames[thread.ident])[-8:])
        for thread in threading.enumerate()
        if thread.ident in frames
    )
