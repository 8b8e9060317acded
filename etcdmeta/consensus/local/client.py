"""`LocalCluster`: an in-memory etcd. `LocalStrategy`: a client of it, with faults that tests can trigger."""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from enum import Enum
from typing import TYPE_CHECKING

from etcdmeta.consensus.base import Ambiguous, Compacted, MemberStatus, Strategy
from etcdmeta.consensus.local.mvcc import History, Leases, check_transaction
from etcdmeta.errors import ForkedProcess, InvalidAddress, InvalidInput, StoreClosed, Unavailable
from etcdmeta.records.transaction import PUT_EVENT, Delete, Header, Put, ReadResult, TxnResult, WatchResponse

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from etcdmeta.records.transaction import KeyValue, Transaction


PROGRESS_NOTIFY_INTERVAL = 600.0
"""Seconds without events after which a watch gets a progress notification, as in etcd."""


class LocalCluster:
    """An etcd cluster in memory. Several `LocalStrategy` may share it. Thread-safe.

    ``clock``: returns seconds. It is only used for leases, and `advance` moves it forward. There is no background
    thread: the keys of an expired lease are deleted at the next access, or when a watch waits for the expiry.
    """

    def __init__(self, *, clock: Callable[[], float] = time.monotonic) -> None:
        self.lock = threading.RLock()
        """Held during every access."""
        self.changed = threading.Condition(self.lock)
        """Notified at every change. Only watches wait for it."""
        self.restore_count = 0
        """Watches that were opened before the latest restore end with an error."""
        self._history = History()
        self._leases = Leases()
        self._clock = clock
        self._clock_offset = 0.0

    def now(self) -> float:
        """The time for leases, in seconds."""
        return self._clock() + self._clock_offset

    def advance(self, seconds: float) -> None:
        """Moves the time for leases forward."""
        with self.lock:
            self._clock_offset += seconds
            self._expire_leases()
            self.changed.notify_all()

    @property
    def revision(self) -> int:
        """The current revision."""
        with self.lock:
            self._expire_leases()
            return self._history.revision

    def header(self) -> Header:
        return Header(self.revision)

    def compact(self, revision: int) -> None:
        """Removes the history before a revision. Raises `Compacted`, `FutureRevision`."""
        with self.lock:
            self._history.compact(revision)
            self.changed.notify_all()

    def save(self) -> History:
        """Creates a backup for `restore`."""
        with self.lock:
            return self._history.copy()

    def restore(self, backup: History) -> None:
        """Restores a backup. As with etcd, the cluster id stays the same and the revision goes back.

        All watches end with an error, and all leases end.
        """
        with self.lock:
            self._history = backup.copy()
            self._leases = Leases()
            self.restore_count += 1
            self.changed.notify_all()

    def transact(self, txn: Transaction) -> TxnResult:
        """Applies a transaction. Raises the same errors as etcd."""
        check_transaction(txn)
        with self.lock:
            self._expire_leases()
            if not all(self._history.is_satisfied(compare) for compare in txn.compares):
                reads = tuple(self._read(read.key, read.range_end, read.keys_only) for read in txn.reads)
                return TxnResult(False, Header(self._history.revision), {}, reads)
            puts = [write for write in txn.writes if isinstance(write, Put)]
            for put in puts:
                self._leases.check(put.lease)
            before = ((put.key, self._history.get(put.key)) for put in puts if put.return_previous)
            previous = {key: found for key, found in before if found is not None}
            self._apply(txn)
            return TxnResult(True, Header(self._history.revision), dict(previous))

    def read(self, key: bytes, range_end: bytes | None, *, revision: int, limit: int, keys_only: bool) -> ReadResult:
        """Reads a key or a range. Raises `Compacted`, `FutureRevision`."""
        with self.lock:
            self._expire_leases()
            found = self._read(key, range_end, keys_only, revision)
            kvs = found[:limit] if limit else found
            return ReadResult(Header(self._history.revision), kvs, more=len(kvs) < len(found), range_size=len(found))

    def grant_lease(self, ttl: int) -> int:
        """Creates a lease of ``ttl`` seconds and returns its id."""
        with self.lock:
            return self._leases.grant(ttl, self.now())

    def keep_alive(self, lease: int) -> int:
        """Renews a lease. Returns the granted seconds, or 0 if the lease does not exist any more."""
        with self.lock:
            self._expire_leases()
            return self._leases.keep_alive(lease, self.now())

    def revoke_lease(self, lease: int) -> None:
        """Ends a lease and deletes its keys. Does nothing if the lease does not exist any more."""
        with self.lock:
            self._revoke(lease)

    def next_watch_response(self, start: bytes, end: bytes, revision: int) -> WatchResponse:
        """The next response of a watch that has received everything before ``revision``. It may have no events.

        The header has the current revision, even if the events are older, as in etcd. The caller must hold `lock`.
        Raises `Compacted`.
        """
        self._expire_leases()
        events = self._history.events_since(revision, start, end)
        return WatchResponse(Header(self._history.revision), events)

    def seconds_until_next_event(self) -> float:
        """Seconds until a lease expires or a progress notification is due. The caller must hold `lock`."""
        expiry = self._leases.next_expiry()
        if expiry is None:
            return PROGRESS_NOTIFY_INTERVAL
        return min(PROGRESS_NOTIFY_INTERVAL, max(0.0, expiry - self.now()))

    def _read(self, key: bytes, range_end: bytes | None, keys_only: bool, revision: int = 0) -> tuple[KeyValue, ...]:
        found = self._history.range(key, range_end, revision)
        return tuple(_without_value(kv) for kv in found) if keys_only else tuple(found)

    def _apply(self, txn: Transaction) -> None:
        puts = [(write.key, write.value, write.lease) for write in txn.writes if isinstance(write, Put)]
        deleted: dict[bytes, None] = {}
        for write in txn.writes:
            if isinstance(write, Delete):
                deleted[write.key] = None
            elif not isinstance(write, Put):
                deleted.update((kv.key, None) for kv in self._history.range(write.start, write.end))
        for event in self._history.commit(puts, tuple(deleted)):
            self._leases.attach(event.kv.key, event.kv.lease if event.type == PUT_EVENT else 0)
        self.changed.notify_all()

    def _expire_leases(self) -> None:
        for lease in self._leases.expired(self.now()):
            self._revoke(lease)

    def _revoke(self, lease: int) -> None:
        if self._history.commit((), self._leases.revoke(lease)):
            self.changed.notify_all()


def _without_value(kv: KeyValue) -> KeyValue:
    return type(kv)(kv.key, b"", kv.create_revision, kv.mod_revision, kv.version, kv.lease)


LOCAL_ENDPOINT = "local"


class _Fault(Enum):
    LOSE_ANSWER = "the answer was lost"
    LOSE_REQUEST = "the request was lost"
    HOLD_REQUEST = "the request is delayed"


class LocalStrategy(Strategy):
    """Implements `etcdmeta.consensus.base.Strategy` on a `LocalCluster`.

    Thread-safe, but cannot be used in a forked process, like the strategy for etcd.

    Tests can trigger faults. Each call of `lose_answer`, `lose_request` or `hold_request` affects one future
    transaction, in the order of the calls. `disconnect` lasts until `reconnect`.
    """

    def __init__(self, cluster: LocalCluster | None = None) -> None:
        self.cluster = cluster or LocalCluster()
        self._pid = os.getpid()
        self._closed = False
        self._connected = True
        self._faults: deque[_Fault] = deque()
        self._held: list[Transaction] = []

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The address of the only member."""
        return (LOCAL_ENDPOINT,)

    def lose_answer(self) -> None:
        """The next transaction is applied, but raises `Ambiguous`."""
        self._faults.append(_Fault.LOSE_ANSWER)

    def lose_request(self) -> None:
        """The next transaction is not applied, and raises `Ambiguous`."""
        self._faults.append(_Fault.LOSE_REQUEST)

    def hold_request(self) -> None:
        """The next transaction raises `Ambiguous`. It is applied by `release`."""
        self._faults.append(_Fault.HOLD_REQUEST)

    def release(self) -> tuple[TxnResult, ...]:
        """Applies the transactions of `hold_request`, in order, and returns their results."""
        with self.cluster.lock:
            held, self._held = self._held, []
            return tuple(self.cluster.transact(txn) for txn in held)

    def disconnect(self) -> None:
        """From now on, all calls and watches of this client raise `Unavailable`."""
        with self.cluster.lock:
            self._connected = False
            self.cluster.changed.notify_all()

    def reconnect(self) -> None:
        """Ends the effect of `disconnect`."""
        with self.cluster.lock:
            self._connected = True

    def transact(self, txn: Transaction, *, deadline: float) -> TxnResult:
        """Applies a transaction, or triggers a fault that a test has requested. Raises the same errors as etcd."""
        self._check(deadline)
        check_transaction(txn)
        with self.cluster.lock:
            fault = self._faults.popleft() if self._faults else None
            if fault is None:
                return self.cluster.transact(txn)
            if fault is _Fault.LOSE_ANSWER:
                self.cluster.transact(txn)
            elif fault is _Fault.HOLD_REQUEST:
                self._held.append(txn)
            raise Ambiguous(f"{LOCAL_ENDPOINT}: {fault.value}")

    def read(
        self,
        key: bytes,
        *,
        deadline: float,
        range_end: bytes | None = None,
        revision: int = 0,
        limit: int = 0,
        keys_only: bool = False,
        endpoint: str | None = None,
    ) -> ReadResult:
        """Reads a key or a range, now or at a revision. Raises `Compacted`, `FutureRevision`, `Unavailable`."""
        self._check(deadline, endpoint)
        if not key:
            raise InvalidInput("the key is empty", value=key, rule="an etcd key has at least one byte")
        return self.cluster.read(key, range_end, revision=revision, limit=limit, keys_only=keys_only)

    def watch(self, start: bytes, end: bytes, *, from_revision: int, endpoint: str) -> LocalWatchStream:
        """A watch that starts when it is iterated."""
        self._check_usable(endpoint)
        return LocalWatchStream(self, start, end, from_revision)

    def grant_lease(self, ttl: int, *, deadline: float) -> int:
        """Creates a lease of ``ttl`` seconds and returns its id."""
        self._check(deadline)
        return self.cluster.grant_lease(ttl)

    def keep_alive(self, lease: int, *, deadline: float) -> int:
        """Renews a lease once. Returns the granted seconds, or 0 if the lease does not exist any more."""
        self._check(deadline)
        return self.cluster.keep_alive(lease)

    def revoke_lease(self, lease: int, *, deadline: float) -> None:
        """Ends a lease and deletes its keys. Does nothing if the lease does not exist any more."""
        self._check(deadline)
        self.cluster.revoke_lease(lease)

    def peers(self, *, deadline: float) -> tuple[str, ...]:  # noqa: ARG002 - part of the interface
        """Empty, because other processes cannot reach this one's memory."""
        return ()

    def status(self, endpoint: str, *, deadline: float, is_brief: bool = False) -> MemberStatus:  # noqa: ARG002
        """The status of the only member."""
        self._check(deadline, endpoint)
        return MemberStatus(LOCAL_ENDPOINT, "local", self.cluster.revision, member_id=1, leader=1, is_leader=True)

    def close(self) -> None:
        """Ends all calls and watches. May be called repeatedly."""
        with self.cluster.lock:
            self._closed = True
            self.cluster.changed.notify_all()

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed

    def check_connected(self) -> None:
        """Raises `Unavailable` after `disconnect`, until `reconnect`."""
        if not self._connected:
            raise Unavailable(f"{LOCAL_ENDPOINT} is disconnected", value=LOCAL_ENDPOINT)

    def _check_usable(self, endpoint: str | None = None) -> None:
        if os.getpid() != self._pid:
            raise ForkedProcess(
                "the store was opened before this process was forked",
                rule="a forked process does not share the memory of its parent",
                remedy="open a store in the forked process",
            )
        if self._closed:
            raise StoreClosed("the connection is closed")
        if endpoint not in {None, LOCAL_ENDPOINT}:
            raise InvalidAddress(
                f"{endpoint} is not one of this connection's endpoints", value=endpoint, rule=LOCAL_ENDPOINT
            )

    def _check(self, deadline: float, endpoint: str | None = None) -> None:
        self._check_usable(endpoint)
        self.check_connected()
        if time.monotonic() >= deadline:
            raise Unavailable("the deadline has passed", rule="the caller sets the deadline")


class LocalWatchStream:
    """Implements `etcdmeta.consensus.base.WatchStream`. Reads the events from the cluster's history, without a
    queue."""

    def __init__(self, client: LocalStrategy, start: bytes, end: bytes, from_revision: int) -> None:
        self._client = client
        self._cluster = client.cluster
        self._start, self._end = start, end
        self._next_revision = from_revision
        self._cancelled = threading.Event()

    @property
    def endpoint(self) -> str:
        return LOCAL_ENDPOINT

    def __iter__(self) -> Iterator[WatchResponse]:
        """Blocks until the next response. Ends after `cancel`. Raises `Unavailable` after `disconnect` or a restore."""
        with self._cluster.lock:
            restore_count, header = self._cluster.restore_count, self._cluster.header()
            self._next_revision = self._next_revision or header.revision + 1
        yield WatchResponse(header, created=True)
        while True:
            with self._cluster.lock:
                response = self._next(restore_count)
            if response is None:
                return
            yield response
            if response.canceled:
                return

    def _next(self, restore_count: int) -> WatchResponse | None:
        """Waits for events or a progress notification. Returns None after `cancel` or `close`."""
        progress_due = time.monotonic() + PROGRESS_NOTIFY_INTERVAL
        while not (self._cancelled.is_set() or self._client.closed):
            self._client.check_connected()
            if self._cluster.restore_count != restore_count:
                raise Unavailable(f"{LOCAL_ENDPOINT} ended the watch", value=LOCAL_ENDPOINT)
            try:
                response = self._cluster.next_watch_response(self._start, self._end, self._next_revision)
            except Compacted as compacted:
                return WatchResponse(self._cluster.header(), canceled=True, compact_revision=compacted.compact_revision)
            # The maximum, because a watch may start at a future revision.
            self._next_revision = max(self._next_revision, response.header.revision + 1)
            if response.events or time.monotonic() >= progress_due:
                return response
            self._cluster.changed.wait(self._cluster.seconds_until_next_event())
        return None

    def cancel(self) -> None:
        """Ends the iteration, without an error. May be called from any thread."""
        with self._cluster.lock:
            self._cancelled.set()
            self._cluster.changed.notify_all()
