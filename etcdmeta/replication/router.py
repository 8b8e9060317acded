"""`Router`: writes points to their owners, with threads."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, wait
from typing import Generic, Self

from etcdmeta import clock
from etcdmeta.errors import StoreClosed
from etcdmeta.model.routing import AnySeries
from etcdmeta.model.times import AnyTime
from etcdmeta.replication.reads import ShardFinder, ShardRead
from etcdmeta.replication.sends import (
    DEFAULT_SEND_TIMEOUT_SECONDS,
    DEFAULT_SENDS_PER_NODE,
    P,
    Send,
    SendMonitor,
    check_positive,
)
from etcdmeta.replication.tickets import Destination
from etcdmeta.replication.write import DEFAULT_WRITE_TIMEOUT_SECONDS, Write
from etcdmeta.store import MetaStore
from etcdmeta.threads import Threads


class Router(Generic[P]):
    """Sends points to the owners of their shards, and finds the owners for reads. Any thread may use it.

    ``send(to, points)`` brings the points and ``to.ticket`` to the node at ``to.host``, which stores them inside
    `Gate.admit`. It returns None when they are durable there, and must not change the list. Otherwise it raises what
    the owner raised (see `remote_error`), or any exception. Its text may appear in the error of the write. After
    `NodeBusy` the router calls it again. Give ``send`` a timeout of its own, because a thread cannot be interrupted. It
    should be at least that of a write, because an owner is marked for a timeout like for any other error.

    - ``local_node``: the id of the node on which this process runs. Reads prefer it.
    - ``send_timeout``: an owner is marked if it stores nothing for so many seconds while its peers do, or is that
      late and far slower than they are. While all owners are slow, a write waits until its own timeout.
    - ``sends_per_node``: how many sends to one node run at the same time.

    Close the router, or use it in ``with``.
    """

    def __init__(
        self,
        store: MetaStore,
        send: Callable[[Destination, list[P]], None],
        *,
        local_node: int | None = None,
        send_timeout: float = DEFAULT_SEND_TIMEOUT_SECONDS,
        sends_per_node: int = DEFAULT_SENDS_PER_NODE,
    ) -> None:
        check_positive("sends_per_node", sends_per_node)
        self._store = store
        self._send: Callable[[Destination, list[P]], object] = send
        self._shard_finder = ShardFinder(local_node, store.freshness)
        self._monitor = SendMonitor(send_timeout)
        self._sends_per_node = sends_per_node
        self._lock = threading.Lock()
        self._threads: dict[int, Threads] = {}
        """By node, so that a silent one cannot occupy the threads of the others."""
        self._is_closed = False

    def close(self) -> None:
        """Refuse further writes. The router's threads end when their sends do."""
        with self._lock:
            self._is_closed = True
            for threads in self._threads.values():
                threads.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def write(
        self,
        database: str,
        policy: str,
        points: Iterable[P],
        *,
        min_copies: int | None = None,
        timeout: float = DEFAULT_WRITE_TIMEOUT_SECONDS,
        series: Callable[[P], AnySeries] | None = None,
    ) -> None:
        """Store points. When this returns, every owner that serves their shards has them, now and later.

        A point is any object with ``time`` (integer nanoseconds), ``measurement`` and ``tags`` (strings).
        ``policy``: empty for the default policy.

        ``series`` is a function that returns the series key or the hash of a point, which then needs only ``time``. It
        must be exactly what `series_key` or `point_hash` returns: another spelling can lead to another shard.

        Missing shard groups are created. An owner that does not store the points is taken out of service until it has
        caught up, as long as ``min_copies`` serving owners have stored them. The default is `Shard.min_copies`: 2 of 3.

        Raises `NotAcknowledged` within ``timeout`` seconds, with the points that are not safe and the causes. If too
        many writes are waiting for an owner, it does so at once, and the cause is `NodeBusy`.
        """
        write = Write(self._store, self._monitor, database, policy, points, min_copies, timeout, series)
        running: dict[Future[None], Send[P]] = {}
        try:
            self._run_round(write, running)
            while write.end_round() and _update_metadata(write):
                self._run_round(write, running)
        finally:
            write.abandon_sends()
            _cancel_abandoned(running)
        write.finish()

    def shards_between(
        self,
        database: str,
        policy: str,
        start: AnyTime,
        end: AnyTime,
        *,
        consistent: bool = True,
        timeout: float | None = None,
        series: Iterable[AnySeries] | None = None,
    ) -> list[ShardRead]:
        """The shards that may have points from ``start`` (inclusive) to ``end`` (exclusive), with their owners.

        Read each shard from one owner, inside `Gate.read`, and only in its `ShardRead.ranges`. Truncated groups count
        with their original span, so a point that was written twice can be in two of the shards. With ``series``, a list
        of keys or hashes, the result has only the shards of these.

        This takes one read from etcd. ``consistent`` False uses the cache instead: that works without etcd, but can
        miss a new group, or name an owner that has missed writes.

        Raises `ShardUnavailable` if no node serves one of the shards; `DatabaseNotFound`, `PolicyNotFound`,
        `InvalidTime`, `ClusterRestored`, `Unavailable`.
        """
        snapshot = self._store.read_consistent(timeout) if consistent else self._store.snapshot()
        return self._shard_finder.find(snapshot, database, policy, start, end, series, consistent)

    def note_progress(self, to: Destination, stored: int) -> None:
        """Say that the owner is storing other writes while a send waits for it. So it is not taken for silent.

        A router sees only its own sends. Call this from ``send`` if the owners also serve other routers, and can report
        their progress. ``to``: the object that ``send`` got. ``stored``: how many writes the node has stored in all.
        """
        self._monitor.on_report(to, stored)

    def _run_round(self, write: Write[P], running: dict[Future[None], Send[P]]) -> None:
        running |= self._submit(write.begin_round())
        _cancel_abandoned(running)
        while (seconds := write.seconds_to_wait()) > 0:
            for future in wait(running, seconds).done:
                del running[future]

    def _submit(self, sends: Sequence[Send[P]]) -> dict[Future[None], Send[P]]:
        with self._lock:
            if self._is_closed:
                raise StoreClosed("the router is closed", remedy="create another one")
            for node_id in {send.to.node_id for send in sends} - self._threads.keys():
                self._threads[node_id] = Threads(f"send-{node_id}", self._sends_per_node, are_kept=True)
                weakref.finalize(self, self._threads[node_id].close)  # for a router that nobody closes
            return {self._threads[send.to.node_id].submit(self._run, send): send for send in sends}

    def _run(self, send: Send[P]) -> None:
        while not send.is_abandoned:
            with self._monitor.calling(send):
                self._monitor.on_return(send, self._send(send.to, send.points))
            if send.is_answered:
                return
            clock.sleep(send.pause_after_refusal())


def _cancel_abandoned(running: dict[Future[None], Send[P]]) -> None:
    for future, send in list(running.items()):
        if send.is_abandoned:
            del running[future]
            if future.cancel():
                send.points = []  # a cancelled call stays in the queue until a thread is free


def _update_metadata(write: Write[P]) -> bool:
    """Runs `Write.update_metadata`. Returns False if the write's time ends first."""
    # It needs a thread, because a store awaits a lost answer beyond its timeout.
    thread = Threads("router")
    update = thread.submit(write.update_metadata)
    thread.close()
    if wait([update], write.deadline - clock.monotonic()).not_done:
        return False
    update.result()
    return True
