"""`Turns`: decides which call of the storage runs next."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto

from etcdmeta.errors import EtcdMetaError


class Purpose(Enum):
    """``BACKGROUND``: copies, verification, salvage and deletion."""

    WRITE = auto()
    READ = auto()
    BACKGROUND = auto()


@dataclass(slots=True, eq=False)
class _Waiter:
    """``is_due``: a background call has let writes go first for long enough."""

    shard_id: int | None
    purpose: Purpose
    number: int
    turn: asyncio.Future[None]
    is_due: bool = False


@dataclass(slots=True)
class _Queue:
    """The waiters of one shard, the oldest first. ``follows_background``: the last turn was for the background.

    ``follows_read``: the last turn of a client was for a read.
    """

    of_clients: dict[_Waiter, None] = field(default_factory=dict)
    of_background: dict[_Waiter, None] = field(default_factory=dict)
    follows_background: bool = False
    follows_read: bool = False

    def line_for(self, purpose: Purpose) -> dict[_Waiter, None]:
        return self.of_background if purpose is Purpose.BACKGROUND else self.of_clients

    def find_candidates(self, *, are_writes_waiting: bool) -> list[_Waiter]:
        first_client = list(itertools.islice(self.of_clients, 1))
        if not are_writes_waiting:
            return [*first_client, *self.of_background]
        if self.follows_read:
            # A scan may take most of a second, and several in a row would get the node marked.
            writes = (waiter for waiter in self.of_clients if waiter.purpose is Purpose.WRITE)
            first_client = list(itertools.islice(writes, 1)) or first_client
        if first_client and self.follows_background:  # otherwise several copies could keep a shard from storing
            return first_client
        return [*first_client, *(waiter for waiter in self.of_background if waiter.is_due)]


class Turns:
    """Gives turns to at most ``limit`` calls at a time, and to one for each shard. Belongs to one event loop.

    Calls run in the order of their arrival. But a write waits for only one read of its shard. And while any write
    waits, a background call lets all others go first for a limited time. Then it goes before them, so that it makes
    progress under any load.

    The shard None stands for the calls that concern the whole storage.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._running: dict[int | None, Purpose] = {}
        self._queues: dict[int | None, _Queue] = {}
        """Only of the shards that have waiters."""
        self._waiting_writes = 0
        self._numbers = itertools.count()

    async def take(self, shard_id: int | None, purpose: Purpose, yield_seconds: float) -> None:
        """Waits for a turn, which `end` must end. ``yield_seconds``: for a background call. See also `refuse`."""
        waiter = _Waiter(shard_id, purpose, next(self._numbers), asyncio.Future())
        loop = waiter.turn.get_loop()
        self._add(waiter)
        self._give_turns()
        timer = loop.call_later(yield_seconds, self._make_due, waiter) if purpose is Purpose.BACKGROUND else None
        try:
            # With the shield, a waiter in a queue is never cancelled, and can always be given its turn.
            await asyncio.shield(waiter.turn)
        except asyncio.CancelledError:
            self._withdraw(waiter)
            raise
        finally:
            if timer is not None:
                timer.cancel()

    def end(self, shard_id: int | None) -> None:
        purpose = self._running.pop(shard_id)
        if (queue := self._queues.get(shard_id)) is not None:
            queue.follows_background = purpose is Purpose.BACKGROUND
            if not queue.follows_background:
                queue.follows_read = purpose is Purpose.READ
        self._give_turns()

    def refuse(self, find_refusal: Callable[[int | None], EtcdMetaError | None]) -> None:
        """Each waiting `take` raises the error that the function returns for its shard, if there is one."""
        for shard_id, queue in list(self._queues.items()):
            for waiter in [*queue.of_clients, *queue.of_background]:
                if (refusal := find_refusal(shard_id)) is not None:
                    self._remove(waiter)
                    waiter.turn.set_exception(refusal)
        self._give_turns()

    def _make_due(self, waiter: _Waiter) -> None:
        waiter.is_due = True
        self._give_turns()

    def _withdraw(self, waiter: _Waiter) -> None:
        if not waiter.turn.done():
            self._remove(waiter)
            self._give_turns()
        elif waiter.turn.exception() is None:  # it got its turn at the same moment
            self.end(waiter.shard_id)

    def _give_turns(self) -> None:
        while len(self._running) < self._limit and (waiter := self._choose()) is not None:
            self._remove(waiter)
            self._running[waiter.shard_id] = waiter.purpose
            waiter.turn.set_result(None)

    def _choose(self) -> _Waiter | None:
        candidates = [
            waiter
            for shard_id, queue in self._queues.items()
            if shard_id not in self._running
            for waiter in queue.find_candidates(are_writes_waiting=self._waiting_writes > 0)
        ]
        return min(candidates, key=lambda waiter: (not waiter.is_due, waiter.number), default=None)

    def _add(self, waiter: _Waiter) -> None:
        self._queues.setdefault(waiter.shard_id, _Queue()).line_for(waiter.purpose)[waiter] = None
        if waiter.purpose is Purpose.WRITE:
            self._waiting_writes += 1

    def _remove(self, waiter: _Waiter) -> None:
        queue = self._queues[waiter.shard_id]
        del queue.line_for(waiter.purpose)[waiter]
        if not (queue.of_clients or queue.of_background):
            del self._queues[waiter.shard_id]
        if waiter.purpose is Purpose.WRITE:
            self._waiting_writes -= 1
