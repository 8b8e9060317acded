"""`WriteQueue`: the writes that an owner has accepted, and how they move on."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Sized
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, TypeVar

from etcdmeta import clock
from etcdmeta.dataplane.backlogs import Backlogs, Sender
from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.errors import NodeBusy
from etcdmeta.replication import Ticket

Items = TypeVar("Items", bound=Sized)
"""The data of one write. The queue only counts them."""

LOOK_SECONDS = 0.25
MAX_WAITING_BYTES = 32_000_000
"""Of bodies on the wire."""
_ITEMS_PER_STEP = 500
"""A large write counts as several steps of progress. Otherwise a node would seem slow to the sender of a small one."""

Reports = AsyncGenerator[int | Working, None]
"""While a write waits: `WriteQueue.progress` if it has come closer to its turn, and otherwise `WORKING`."""


@dataclass(slots=True, eq=False)
class _Waiting:
    since: float
    next_report: int | Working = WORKING


class WriteQueue(Generic[Items]):
    """The writes that wait at this node. ``write`` stores items inside the gate.

    ``split`` cuts the items of a write into the parts that ``write`` gets one after the other.
    """

    def __init__(
        self,
        node_id: int,
        write: Callable[[Ticket, Items], Awaitable[None]],
        send_timeout: float,
        split: Callable[[Ticket, Items], Iterable[Items]] = lambda _ticket, items: [items],
    ) -> None:
        self.progress = 0
        """Grows with each write that is stored."""
        self._node_id = node_id
        self._write = write
        self._split = split
        self._send_timeout = send_timeout
        self._backlogs = Backlogs()
        self._waiting: dict[asyncio.Task[None], _Waiting] = {}

    def find_refusal(self, ticket: Ticket) -> NodeBusy | None:
        """Returns the error for another write, or None if there is room for it."""
        sender = Sender(ticket.shard_id)
        try:
            self._backlogs.require_bytes(sender, self._node_id, MAX_WAITING_BYTES)
            self._backlogs.require_room(sender, self._node_id)
        except NodeBusy as refusal:
            return refusal
        return None

    def store(self, ticket: Ticket, items: Items, size: int) -> Reports:
        """Stores items that took ``size`` bytes on the wire, and reports every `LOOK_SECONDS` until they are durable.

        Raises the errors of ``write``. Closing the reports gives the write up.
        """
        return self._report(partial(self._store, ticket, items, size))

    def follow(self, write: Callable[[], Awaitable[None]]) -> Reports:
        """Like `store`, for a write of something other than items."""

        async def store(own: _Waiting) -> None:
            await write()
            self._note_stored(0, own)

        return self._report(store)

    async def _report(self, store: Callable[[_Waiting], Coroutine[Any, Any, None]]) -> Reports:
        waiting = _Waiting(clock.monotonic())
        task = asyncio.create_task(store(waiting))
        self._waiting[task] = waiting
        task.add_done_callback(self._forget)
        try:
            while not task.done():
                await asyncio.wait([task], timeout=LOOK_SECONDS)
                if not task.done():
                    report, waiting.next_report = waiting.next_report, WORKING
                    yield report
            task.result()
        finally:
            task.cancel()  # it is not awaited, because it continues until a running call of the storage returns

    async def _store(self, ticket: Ticket, items: Items, size: int, own: _Waiting) -> None:
        with self._backlogs.holding(Sender(ticket.shard_id), size):
            for part in self._split(ticket, items):
                await self._write(ticket, part)
                self._note_stored(len(part), own)

    def _note_stored(self, item_count: int, own: _Waiting) -> None:
        self.progress += max(1, math.ceil(item_count / _ITEMS_PER_STEP))
        for other in self._waiting.values():
            # A write that is overtaken by much later ones waits for a shard that hangs.
            if own.since < other.since + self._send_timeout:
                other.next_report = self.progress

    def _forget(self, task: asyncio.Task[None]) -> None:
        del self._waiting[task]
        if not task.cancelled():
            task.exception()  # otherwise asyncio would log the error of a write that was given up
