"""`JoinQueue`: where small writes wait for each other, in place of a turn."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from etcdmeta import clock
from etcdmeta.node.asking.batch_router import WriteOptions
from etcdmeta.node.asking.outcome import Outcome
from etcdmeta.node.asking.small_writes import SmallWrite

PATIENCE_SECONDS = 0.1
"""How long small writes wait for the previous batch. Its shard may hang, and a slow owner joins what waits there."""
MAX_PAUSE_SECONDS = 0.01
_PAUSE_PER_WORK = 2
"""After a batch, the next one waits at most so many times as long for its writers to come back."""
_MAX_JOINED_POINTS = 5000
_TIMEOUT_FACTOR = 1.2
"""Timeouts that are joined differ by less. Callers that pass the rest of their own time never have equal ones."""

WriteJoined = Callable[[Sequence[SmallWrite]], Coroutine[Any, Any, None]]
"""Sets the outcome of each write. Their options differ only in their timeouts."""


class JoinQueue:
    """Belongs to one event loop."""

    def __init__(self, write_joined: WriteJoined) -> None:
        self._write_joined = write_joined
        self._lines: dict[WriteOptions, _Line] = {}

    async def join(self, write: SmallWrite, write_alone: Callable[[], Coroutine[Any, Any, Outcome]]) -> Outcome:
        """Writes it with the others that wait. Uses ``write_alone`` if there are none, or if it cannot be joined."""
        key = write.options._replace(timeout=math.floor(math.log(write.options.timeout, _TIMEOUT_FACTOR)))
        if key not in self._lines:
            self._lines[key] = _Line(write.outcome.get_loop(), self._write_joined, partial(self._lines.pop, key))
        line, is_stored = self._lines[key], False
        batch = line.enter(write)
        try:
            outcome = await write.outcome or await write_alone()
            is_stored = not outcome.failures
            return outcome
        finally:
            line.leave(write, batch, is_stored=is_stored)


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
        self, loop: asyncio.AbstractEventLoop, write_joined: WriteJoined, on_idle: Callable[[], object]
    ) -> None:
        self._loop = loop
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
            self._on_idle()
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
            await self._write_joined(writes)
        except Exception as error:  # noqa: BLE001 - the callers raise it
            for write in writes:
                if not write.outcome.done():
                    write.outcome.set_exception(error)
