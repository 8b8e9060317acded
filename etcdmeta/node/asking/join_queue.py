"""`JoinQueue`: where the writes of a node's callers wait for the router, or are refused because too many do.

Small writes wait to be joined. The batches of large ones wait for a turn.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from etcdmeta import clock
from etcdmeta.node.asking.batch_router import WriteOptions
from etcdmeta.node.asking.lane import Lane
from etcdmeta.node.asking.outcome import Outcome
from etcdmeta.node.asking.small_writes import SmallWrite
from etcdmeta.node.backlogs import Backlogs, Sender
from etcdmeta.replication.backlog import make_busy_error
from etcdmeta.replication.write import MAX_WAIT_SHARE

TURNS = 8
"""So many batches of one database's large writes run at a time. Further ones would only wait at the owners."""
PATIENCE_SECONDS = 0.1
"""How long small writes wait for the previous batch. Its shard may hang, and a slow owner joins what waits there."""
MAX_PAUSE_SECONDS = 0.025
_PAUSE_PER_WORK = 2
"""After a batch, the next one waits at most so many times as long for its writers to come back."""
_MAX_JOINED_POINTS = 5000

WriteJoined = Callable[[Sequence[SmallWrite], WriteOptions], Coroutine[Any, Any, None]]
"""Sets the outcome of each write."""


class JoinQueue:
    """Belongs to one event loop. Its methods raise `NodeBusy` for a write that is refused."""

    def __init__(self, node_id: int, write_joined: WriteJoined) -> None:
        self._node_id = node_id
        self._write_joined = write_joined
        self._backlogs = Backlogs()
        self._lines: dict[WriteOptions, _Line] = {}
        self._lanes: dict[str, Lane] = {}
        """By database."""

    async def join(
        self, write: SmallWrite, options: WriteOptions, write_alone: Callable[[], Coroutine[Any, Any, Outcome]]
    ) -> Outcome | None:
        """Writes it with the others that wait, or with ``write_alone`` if there are none.

        Returns None if it cannot be joined. Then it must be written like a large one.
        """
        sender = Sender(options.database, is_small=True)
        self._require_room(sender, options)
        if options not in self._lines:
            self._lines[options] = _Line(write.outcome.get_loop(), options, self._write_joined, self._lines.pop)
        line, place, is_stored = self._lines[options], self._backlogs.add(sender), False
        batch = line.enter(write)
        try:
            outcome = await write.outcome
            if batch.task is None:
                outcome = await write_alone()
            is_stored = outcome is not None and not outcome.failures
            return outcome
        finally:
            line.leave(write, batch, is_stored=is_stored)
            self._backlogs.remove(place, is_finished=is_stored)

    @asynccontextmanager
    async def taking_turn(self, options: WriteOptions) -> AsyncIterator[WriteOptions]:
        """For one batch of a large write. Returns the options with the rest of their timeout."""
        sender, began = Sender(options.database), clock.monotonic()
        self._require_room(sender, options)
        lane = self._lanes.setdefault(options.database, Lane(TURNS))
        place, turn, is_stored = self._backlogs.add(sender), lane.enter(options.database, 0), False
        try:
            max_wait = options.timeout * MAX_WAIT_SHARE
            waited = 0.0
            while not turn.has_begun.is_set():
                if waited >= max_wait:
                    raise make_busy_error(self._node_id, f"this write has waited {max_wait:g} s for earlier ones")
                await lane.wait(turn, max_wait - waited)
                waited = min(clock.monotonic() - began, max_wait)
            yield options._replace(timeout=options.timeout - waited)
            is_stored = True
        finally:
            self._backlogs.remove(place, is_finished=is_stored)
            lane.leave(turn)
            if lane.is_empty:
                del self._lanes[options.database]

    def _require_room(self, sender: Sender, options: WriteOptions) -> None:
        refusal = self._backlogs.find_refusal(sender, self._node_id, options.timeout * MAX_WAIT_SHARE)
        if refusal is not None:
            raise refusal


@dataclass(slots=True, eq=False)
class _Batch:
    """``writes``: those whose callers still wait. A batch of one write gets no ``task``."""

    writes: dict[SmallWrite, None] = field(default_factory=dict)
    points: int = 0
    task: asyncio.Task[None] | None = None


class _Line:
    """Decides when the small writes with the same options begin.

    A batch waits until the previous one is answered, and then until as many writes have come as there were at that
    moment. Both waits are short. So a lone writer waits for nobody, and many writers share the cost of a batch.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        options: WriteOptions,
        write_joined: WriteJoined,
        on_idle: Callable[[WriteOptions], object],
    ) -> None:
        self._loop = loop
        self._options = options
        self._write_joined = write_joined
        self._on_idle = on_idle
        self._next = _Batch()
        self._unanswered: _Batch | None = None
        """The latest batch, until it has stored a write or has none left."""
        self._began_at = 0.0
        self._began_with = 0
        self._expected_writes = 1
        self._timer: asyncio.TimerHandle | None = None

    def enter(self, write: SmallWrite) -> _Batch:
        batch = self._next
        batch.writes[write] = None
        batch.points += write.total
        has_all = self._unanswered is None and len(batch.writes) >= self._expected_writes
        if has_all or batch.points >= _MAX_JOINED_POINTS:
            self._begin()
        return batch

    def leave(self, write: SmallWrite, batch: _Batch, *, is_stored: bool) -> None:
        del batch.writes[write]
        batch.points -= write.total
        if batch.task is not None and not batch.writes:
            batch.task.cancel()
        if batch is self._unanswered and (is_stored or not batch.writes):
            self._unanswered = None
            self._expected_writes = self._began_with + len(self._next.writes)
            self._begin_after(min(_PAUSE_PER_WORK * (clock.monotonic() - self._began_at), MAX_PAUSE_SECONDS))

    def _begin_after(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(seconds, self._begin)

    def _begin(self) -> None:
        batch, self._next = self._next, _Batch()
        if not batch.writes:
            self._unanswered = None
            self._on_idle(self._options)
            return
        self._unanswered, self._began_at, self._began_with = batch, clock.monotonic(), len(batch.writes)
        self._begin_after(PATIENCE_SECONDS)
        if len(batch.writes) > 1:
            batch.task = asyncio.create_task(self._write(list(batch.writes)))
        else:
            (write,) = batch.writes
            write.leave_alone()

    async def _write(self, writes: Sequence[SmallWrite]) -> None:
        try:
            await self._write_joined(writes, self._options)
        except Exception as error:  # noqa: BLE001 - the callers raise it
            for write in writes:
                if not write.outcome.done():
                    write.outcome.set_exception(error)
