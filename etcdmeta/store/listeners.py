"""Notifies listeners of new snapshots and their changes, and wakes threads that wait for a revision.

The cache never waits for a listener (failure mode F12, schemas/README.md). Each has a bounded queue. If it
overflows, the queue is replaced by a single `Lagged` with the current snapshot, from which the reader continues.
"""

from __future__ import annotations

import heapq
import itertools
import math
import threading
import time
from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Self, TypeVar
from weakref import WeakSet

from etcdmeta.cache.changes import Change, Lagged
from etcdmeta.cache.diff import changes_to_events, diff_snapshots
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.keys import RecordKind
from etcdmeta.records.transaction import RawEvent
from etcdmeta.seconds import check_seconds
from etcdmeta.supervision import Supervisor

Item = TypeVar("Item")

MAX_QUEUED_CHANGES = 10_000
"""For each listener."""
WATCH_LATE_SECONDS = 0.1
"""A watch is late if it has not delivered a change this long after a caller has learnt of it in another way."""


class Publication(NamedTuple):
    """A new snapshot and what changed since the one before."""

    snapshot: Snapshot
    changes: Sequence[Change]
    joined: bool
    """Whether the changes may span several revisions, because the cache had to read all records again."""
    events: Sequence[RawEvent]
    """The changes as etcd's watch events, with absolute keys. Empty for the first snapshot."""

    def find_liveness_changes(self) -> list[int]:
        """The ids of the nodes whose liveness records were created, rewritten or removed."""
        refs = (change.ref for change in self.changes)
        return [int(ids[0]) for kind, ids in refs if kind is RecordKind.LIVENESS]


class ChangeListeners:
    """All listeners of a store. Thread-safe, but `notify` is called by one thread at a time."""

    def __init__(self, prefix: bytes = b"", supervisor: Supervisor | None = None) -> None:
        """``prefix``: of the cluster's keys in etcd. ``supervisor`` gets the errors of listeners."""
        self._supervisor = supervisor or Supervisor()
        self._prefix = prefix
        self._mutex = threading.Lock()
        self._taps: tuple[Callable[[Publication], None], ...] = ()
        self._streams: WeakSet[ListenerStream[Any]] = WeakSet()  # a reader may just stop reading
        self._current: Snapshot | None = None
        self._closed = False

    def notify(
        self, snapshot: Snapshot, changes: Sequence[Change], joined: bool = False, events: Sequence[RawEvent] = ()
    ) -> None:
        """Give a new snapshot to all listeners. For the arguments see `Publication`."""
        with self._mutex:
            self._current = snapshot
            if self._taps:
                if joined:
                    events = changes_to_events(changes, snapshot, self._prefix)
                publication = Publication(snapshot, changes, joined, events)
                for tap in self._taps:
                    self._call(tap, publication)
            if self._streams:
                reported = _without_indexes(changes)
                for stream in self._streams:
                    self._call(stream.offer, snapshot, reported)

    def _call(self, listener: Callable[..., None], *arguments: object) -> None:
        """The error of one listener must not keep a change from the others."""
        try:
            listener(*arguments)
        except Exception as error:  # noqa: BLE001 - the supervisor logs it
            self._supervisor.note_failure("passing on changes of the metadata", error)

    def tap(self, callback: Callable[[Publication], None]) -> Callable[[], None]:
        """Call ``callback`` with every publication, starting with the current snapshot.

        Returns a function that ends this. The callback runs in the thread that publishes: it must be quick.
        """
        with self._mutex:
            self._taps = (*self._taps, callback)
            if self._current is not None:
                callback(Publication(self._current, (), False, ()))

        def end() -> None:
            with self._mutex:
                self._taps = tuple(each for each in self._taps if each is not callback)

        return end

    def subscribe(self, since: Snapshot | None, timeout: float | None = None) -> ChangeStream:
        """All changes from now on, after the difference between ``since`` and now. See `MetaStore.changes`."""
        stream = ChangeStream(timeout)
        current = self.add(stream)
        if since is not None and current is not None and since.position != current.position:
            stream.missed = iter(_without_indexes(diff_snapshots(since, current)))
        return stream

    def add(self, stream: ListenerStream[Any]) -> Snapshot | None:
        """Offer the current snapshot to a stream, and then all later ones. Returns the current one."""
        with self._mutex:
            self._streams.add(stream)
            stream.closed = self._closed
            if self._current is not None:
                stream.offer(self._current, ())
            return self._current

    def close(self) -> None:
        with self._mutex:
            self._closed = True
            for stream in self._streams:
                stream.close()


def _without_indexes(changes: Iterable[Change]) -> tuple[Change, ...]:
    return tuple([change for change in changes if not change.is_index])


class ListenerStream(Iterator[Item]):
    """A listener that a program reads as an iterator. One thread iterates over it, and any thread may `close` it."""

    def __init__(self, timeout: float | None = None) -> None:
        self.closed = False
        self.on_publication: Callable[[], None] = lambda: None
        """Called by the publishing thread when there may be an item, and at the end. It wakes a task that reads."""
        self._timeout = math.inf if timeout is None else check_seconds(timeout)
        self._changed = Signal()

    def __next__(self) -> Item:
        item = self.wait(self._timeout)
        if item is None:
            self.close()
            raise StopIteration
        return item

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @abstractmethod
    def poll(self) -> Item | None:
        """The next item if there is one already, otherwise None."""

    @abstractmethod
    def offer(self, snapshot: Snapshot, changes: Sequence[Change]) -> None:
        """Called by the publishing thread with each snapshot. It must not block."""

    @abstractmethod
    def _has_items(self) -> bool:
        """Whether something was offered since `poll` returned None."""

    def wait(self, timeout: float) -> Item | None:
        """The next item, or None if the stream is closed or none comes within ``timeout`` seconds.

        Unlike the iteration, this leaves the stream open, so a reader can do other work and miss no change.
        """
        deadline = deadline_after(timeout)
        while not self.closed:
            if (item := self.poll()) is not None:
                return item
            if not self._changed.wait_until(lambda: self._has_items() or self.closed, deadline):
                break
        return None

    def close(self) -> None:
        """End the iteration, also if it is waiting in another thread."""
        self.closed = True
        self._wake()

    def _wake(self) -> None:
        self._changed.notify()
        self.on_publication()


class ChangeStream(ListenerStream[Change | Lagged]):
    """The result of `MetaStore.changes`. One thread iterates over it, and any thread may `close` it."""

    def __init__(self, timeout: float | None = None) -> None:
        super().__init__(timeout)
        self.missed: Iterator[Change] = iter(())
        """Changes from before the subscription. They do not count towards the limit."""
        self._mutex = threading.Lock()
        self._items: deque[Change | Lagged] = deque()

    def poll(self) -> Change | Lagged | None:
        """The next item if there is one already, otherwise None."""
        with self._mutex:
            return next(self.missed, None) or (self._items.popleft() if self._items else None)

    def offer(self, snapshot: Snapshot, changes: Sequence[Change]) -> None:
        """Add changes without blocking. If the queue is full, replace all of it by a `Lagged` with this snapshot."""
        if self.closed:
            return
        with self._mutex:
            is_lagging = bool(self._items) and isinstance(self._items[0], Lagged)
            if is_lagging or len(self._items) + len(changes) > MAX_QUEUED_CHANGES:
                self._items.clear()
                self._items.append(Lagged(snapshot))
            else:
                self._items.extend(changes)
        self._wake()

    def _has_items(self) -> bool:
        return bool(self._items)


class Signal:
    """Lets threads wait until a condition is true. Thread-safe, and safe if a signal handler raises an exception.

    `threading.Condition` is not: see `etcdmeta.consensus.interrupts`. Here every waiting thread has a lock of its own.
    """

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._waiting: set[threading.Lock] = set()

    def wait_until(self, condition: Callable[[], bool], deadline: float) -> bool:
        """Check the condition now and after every `notify`, until it is true.

        Returns False if the deadline (in seconds of ``time.monotonic()``) passes before.
        """
        if condition():
            return True
        wakeup = threading.Lock()
        wakeup.acquire()
        with self._mutex:
            self._waiting.add(wakeup)
        try:
            while not condition():
                if time.monotonic() >= deadline:
                    return False
                wakeup.acquire(timeout=seconds_until(deadline))
            return True
        finally:
            with self._mutex:
                self._waiting.discard(wakeup)

    def notify(self) -> None:
        """Let all waiting threads check their conditions."""
        with self._mutex:
            for wakeup in self._waiting:
                if wakeup.locked():
                    wakeup.release()


class RevisionWaiters:
    """Lets threads wait until a revision is published. Thread-safe.

    Every waiting thread has a lock of its own, in a heap ordered by revision, so a publication wakes only the threads
    whose revision has come. Waking all of them through one condition variable cost a third of the throughput with 16
    threads, because each one then competes for the GIL.

    ``on_late``: called by the threads in `wait`, every `WATCH_LATE_SECONDS`.
    """

    def __init__(self, on_late: Callable[[], None] = lambda: None) -> None:
        self._on_late = on_late
        self._mutex = threading.Lock()
        self._heap: list[tuple[int, int, threading.Lock]] = []
        """Revision, a number that makes the entries comparable, and the lock to release."""
        self._outdated: list[threading.Lock] = []
        """Of threads that waited for a revision of the history before a restore."""
        self._counter = itertools.count()
        self._published_revision = -1
        self._closed = False

    @property
    def published_revision(self) -> int:
        return self._published_revision

    def wait(self, revision: int, deadline: float) -> bool:
        """Block until the revision is published.

        Returns False if the deadline (in seconds of ``time.monotonic()``) passes or the store is closed before.
        """
        if self._published_revision >= revision:
            return True
        lock = threading.Lock()
        lock.acquire()
        self.release_at(revision, lock)
        acquire_reporting_delay(lock, deadline, self._on_late)
        # After a timeout the lock stays in the heap until its revision is published, and is then released for nothing.
        return self._published_revision >= revision

    def release_at(self, revision: int, lock: threading.Lock) -> None:
        """Release the lock when the revision is published, or when the store is closed."""
        with self._mutex:
            if self._published_revision < revision and not self._closed:
                heapq.heappush(self._heap, (revision, next(self._counter), lock))
                return
        lock.release()

    def notify(self, revision: int) -> None:
        """Wake the threads that wait for this revision or an older one. It is published."""
        with self._mutex:
            self._published_revision = revision
            while self._heap and self._heap[0][0] <= revision:
                heapq.heappop(self._heap)[2].release()
            self._release_outdated()

    def reset(self) -> None:
        """Start again after a restore of etcd, because older revisions cannot be compared with the new ones.

        Must be called before the first snapshot of the new history is visible. Threads that are waiting are woken by
        the next publication, so that they can look at the new snapshot.
        """
        with self._mutex:
            self._published_revision = -1
            self._outdated += [lock for _, _, lock in self._heap]
            self._heap.clear()

    def close(self) -> None:
        """Wake all threads. From now on, no thread waits."""
        with self._mutex:
            self._closed = True
            for _, _, lock in self._heap:
                lock.release()
            self._heap.clear()
            self._release_outdated()

    def _release_outdated(self) -> None:
        for lock in self._outdated:
            lock.release()
        self._outdated.clear()


def acquire_reporting_delay(lock: threading.Lock, deadline: float, on_late: Callable[[], None]) -> None:
    """Wait for a lock until the deadline, and call ``on_late`` every `WATCH_LATE_SECONDS` meanwhile."""
    while not lock.acquire(timeout=min(seconds_until(deadline), WATCH_LATE_SECONDS)) and time.monotonic() < deadline:
        on_late()


def deadline_after(timeout: float) -> float:
    """The time in ``timeout`` seconds, on the clock ``time.monotonic()``. Raises `InvalidInput`."""
    return time.monotonic() + check_seconds(timeout)


def seconds_until(deadline: float) -> float:
    """The time until a deadline, as ``acquire`` and ``wait`` accept it: neither negative nor too large."""
    return max(0.0, min(deadline - time.monotonic(), threading.TIMEOUT_MAX))
