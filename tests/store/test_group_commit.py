"""Group commit: requests that wait for another transaction are committed together."""

from __future__ import annotations

import threading
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING

import pytest

from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.errors import QueryExists
from etcdmeta.records import keys
from etcdmeta.store import Fence, commit_thread
from tests.store.worlds import TIMEOUT, World, wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from etcdmeta.records.transaction import Transaction, TxnResult
    from etcdmeta.store import MetaStore, Outcome


class Gate(LocalStrategy):
    """Counts the transactions of commands, and holds them up while it is closed."""

    def __init__(self, cluster: LocalCluster) -> None:
        super().__init__(cluster)
        self.open = threading.Event()
        self.open.set()
        self.commits = 0

    def transact(self, txn: Transaction, *, deadline: float) -> TxnResult:
        if any(getattr(write, "key", b"").endswith(keys.GENERATION) for write in txn.writes):
            self.commits += 1
            assert self.open.wait(TIMEOUT)
        return super().transact(txn, deadline=deadline)


class BlockedStore:
    """A store whose first transaction is held up, so that all later commands wait in the queue."""

    def __init__(self, world: World, strategy: Gate) -> None:
        self._strategy = strategy
        self.store: MetaStore = world.open(strategy)
        self.store.init_cluster()
        self.store.create_database("metrics")
        self._pool = ThreadPoolExecutor(40)
        self._waiting = 0
        self.block()

    def block(self) -> None:
        self._strategy.commits = 0
        self._strategy.open.clear()

    @property
    def commits(self) -> int:
        return self._strategy.commits

    @property
    def queued(self) -> int:
        return int(self.store._committer._thread._submitted.qsize())  # type: ignore[attr-defined]

    def send(self, name: str, text: str, fence: Fence | None = None, database: str = "metrics") -> Future[Outcome]:
        """Execute a command in a thread of its own."""
        is_first = self._strategy.commits == 0
        command = CreateContinuousQuery(database=database, name=name, query=text)
        future = self._pool.submit(self.store.execute, command, timeout=TIMEOUT, fence=fence)
        if is_first:
            wait_until(lambda: self._strategy.commits == 1, "the first transaction is in flight")
        else:
            self._waiting += 1
            wait_until(lambda: self.queued == self._waiting, "the others are in the queue")
        return future

    def release(self) -> None:
        self._strategy.open.set()

    def close(self) -> None:
        self.release()
        self._pool.shutdown()


@pytest.fixture
def blocked(etcd_prefix: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[BlockedStore]:
    # The first transaction is held while the others are sent, however long that takes on a busy machine.
    monkeypatch.setattr(commit_thread, "MAX_SEND_SECONDS", TIMEOUT)
    shared = LocalCluster()
    world = World("local", etcd_prefix, lambda: LocalStrategy(shared), shared.compact)
    blocked = BlockedStore(world, Gate(shared))
    yield blocked
    blocked.close()
    world.close()


def test_waiting_requests_share_a_transaction(blocked: BlockedStore) -> None:
    sent = [blocked.send(name, "select 1") for name in ("a", "b", "c", "d")]
    blocked.release()
    outcomes = [future.result(TIMEOUT) for future in sent]
    assert blocked.commits == 2
    assert len({outcome.generation for outcome in outcomes[1:]}) == 1


def test_waiting_request_is_joined_by_the_next_one_of_an_answered_caller(
    blocked: BlockedStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, waiting = blocked.send("a", "select 1"), blocked.send("b", "select 1")
    monkeypatch.setattr(commit_thread, "LINGER_SECONDS", TIMEOUT / 2)
    blocked.release()
    first.result(TIMEOUT)
    wait_until(lambda: blocked.queued == 0, "the committing thread has taken the waiting request")
    following = blocked.store.execute(CreateContinuousQuery(database="metrics", name="c", query="select 1"))
    assert following.generation == waiting.result(TIMEOUT).generation


def test_waiting_request_sees_the_commit_before_it(blocked: BlockedStore) -> None:
    first = blocked.send("q", "select 1")
    second = blocked.send("q", "select 2")
    blocked.release()
    assert first.result(TIMEOUT).changed
    with pytest.raises(QueryExists):
        second.result(TIMEOUT)
    assert blocked.commits == 1, "the refused request was not sent"


def test_requests_that_are_too_large_together_are_committed_one_by_one(blocked: BlockedStore) -> None:
    sent = [blocked.send(name, "select " + "x" * 600_000) for name in ("a", "b", "c", "d")]
    blocked.release()
    assert all(future.result(TIMEOUT).changed for future in sent)
    assert blocked.commits == 4


def test_fences_count_towards_the_size_of_a_shared_transaction(blocked: BlockedStore) -> None:
    """Each command has three compares and a fence. With the store's own, 32 of them exceed etcd's limit of 128."""
    blocked.release()
    for number in range(33):
        blocked.store.create_database(f"db{number}")
    blocked.block()
    sent = [blocked.send("q", "select 1", Fence(b"lead/%d" % n, 0, "a lock"), f"db{n}") for n in range(33)]
    blocked.release()
    assert all(future.result(TIMEOUT).changed for future in sent)
