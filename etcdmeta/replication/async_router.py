"""`AsyncRouter`: writes points to their owners, with asyncio."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import Generic

from etcdmeta import clock
from etcdmeta.model.routing import AnySeries, Route
from etcdmeta.model.snapshot import Snapshot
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
from etcdmeta.store.async_store import AsyncMetaStore
from etcdmeta.threads import Threads

_MAX_WAITING_THREADS = 32


class AsyncRouter(Generic[P]):
    """A `Router` for one event loop. ``send`` is a coroutine function, and is cancelled when it is no longer needed.

    It need not be closed. If a task is cancelled while it awaits `write`, none of its points are acknowledged.
    """

    def __init__(
        self,
        store: AsyncMetaStore,
        send: Callable[[Destination, list[P]], Awaitable[None]],
        *,
        local_node: int | None = None,
        send_timeout: float = DEFAULT_SEND_TIMEOUT_SECONDS,
        sends_per_node: int = DEFAULT_SENDS_PER_NODE,
    ) -> None:
        check_positive("sends_per_node", sends_per_node)
        self._store = store
        self._send: Callable[[Destination, list[P]], Awaitable[object]] = send
        self._shard_finder = ShardFinder(local_node, store.freshness)
        self._monitor = SendMonitor(send_timeout)
        self._slots: defaultdict[int, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(sends_per_node))
        self._threads = Threads("router", _MAX_WAITING_THREADS)

    async def write(
        self,
        database: str,
        policy: str,
        points: Iterable[P],
        *,
        min_copies: int | None = None,
        timeout: float = DEFAULT_WRITE_TIMEOUT_SECONDS,
        series: Callable[[P], AnySeries] | None = None,
        route: Callable[[Snapshot, P], Route | None] | None = None,
    ) -> None:
        """See `Router.write`.

        With ``route``, that function finds the shard of each point, for example by its id. None leaves the point out.
        """
        write = Write(
            self._store.sync, self._monitor, database, policy, points, min_copies, timeout, series, route=route
        )
        await self._run_rounds(write)

    async def shards_between(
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
        """See `Router.shards_between`."""
        snapshot = await self._store.read_consistent(timeout) if consistent else self._store.snapshot()
        return self._shard_finder.find(snapshot, database, policy, start, end, series, consistent)

    def note_progress(self, to: Destination, stored: int) -> None:
        """See `Router.note_progress`."""
        self._monitor.on_report(to, stored)

    async def _run_rounds(self, write: Write[P]) -> None:
        running: dict[asyncio.Task[None], Send[P]] = {}
        try:
            await self._run_round(write, running)
            while write.end_round() and await self._update_metadata(write):
                await self._run_round(write, running)
        finally:
            write.abandon_sends()
            _cancel_abandoned(running)
        write.finish()

    async def _run_round(self, write: Write[P], running: dict[asyncio.Task[None], Send[P]]) -> None:
        running |= {asyncio.create_task(self._run(send)): send for send in write.begin_round()}
        _cancel_abandoned(running)
        while (seconds := write.seconds_to_wait()) > 0:
            done, _ = await asyncio.wait(running, timeout=seconds)
            for task in done:
                del running[task]

    def _take_slot(self, to: Destination) -> AbstractAsyncContextManager[None]:
        return self._slots[to.node_id]

    async def _run(self, send: Send[P]) -> None:
        async with self._take_slot(send.to):
            while not send.is_abandoned:
                with self._monitor.calling(send):
                    self._monitor.on_return(send, await self._send(send.to, send.points))
                if send.is_answered:
                    return
                await asyncio.sleep(send.pause_after_refusal())

    async def _update_metadata(self, write: Write[P]) -> bool:
        """Runs `Write.update_metadata`. Returns False if the write's time ends first."""
        try:
            async with asyncio.timeout(write.deadline - clock.monotonic()):
                await self._threads.run(write.update_metadata)
        except TimeoutError:
            return False
        return True


def _cancel_abandoned(running: dict[asyncio.Task[None], Send[P]]) -> None:
    for task, send in list(running.items()):
        if send.is_abandoned:
            del running[task]
            task.cancel()
