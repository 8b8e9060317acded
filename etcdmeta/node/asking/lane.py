"""`Lane`: lets a few requests of the intake run at a time, and the others wait for their turns."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice

from etcdmeta import clock

STUCK_SECONDS = 1.0
"""If no write ends for so long, further ones get a turn. A shard that hangs must not stop all the others."""


@dataclass(slots=True, eq=False)
class Turn:
    """The claim of one write, from `Lane.enter` until `Lane.leave`."""

    database: str
    size: int
    has_begun: asyncio.Event = field(default_factory=asyncio.Event)


class Lane:
    """The databases get turns one after the other. The writes of each get them in the order of their arrival.

    ``turns``: so many writes run at a time, and more while they have less than ``shared_bytes`` together.
    ``max_bytes``: of those that run, with the stuck ones.
    """

    def __init__(self, turns: int, *, shared_bytes: float = 0, max_bytes: float = math.inf) -> None:
        self._turns = turns
        self._shared_bytes = shared_bytes
        self._max_bytes = max_bytes
        self._waiting: dict[str, dict[Turn, None]] = {}
        """By database. The first one is next."""
        self._running = _Turns()
        self._moving = _Turns()
        """Those that run, and are not stuck."""
        self._moved_at = clock.monotonic()

    def enter(self, database: str, size: int) -> Turn:
        turn = Turn(database, size)
        self._waiting.setdefault(database, {})[turn] = None
        self._give_turns()
        return turn

    async def wait(self, turn: Turn) -> None:
        """Waits for the turn, but at most `STUCK_SECONDS`. Call this again until the turn has begun."""
        with suppress(TimeoutError):
            async with asyncio.timeout(STUCK_SECONDS):
                await turn.has_begun.wait()
        self._give_turns()

    def leave(self, turn: Turn) -> None:
        if turn.has_begun.is_set():
            self._moved_at = clock.monotonic()
            self._running.discard(turn)
            self._moving.discard(turn)
        else:
            self._stop_waiting(turn)
        self._give_turns()

    def is_far(self, turn: Turn) -> bool:
        """Whether the write still waits, and is not among the next ones of its database."""
        return not turn.has_begun.is_set() and turn not in islice(self._waiting[turn.database], self._turns)

    def _give_turns(self) -> None:
        if clock.monotonic() - self._moved_at >= STUCK_SECONDS:
            self._moving = _Turns()
        while self._waiting:
            database = next(iter(self._waiting))
            turn = next(iter(self._waiting[database]))
            if not self._has_room(turn):
                return
            self._waiting[database] = self._waiting.pop(database)  # All other databases come before its next write.
            self._stop_waiting(turn)
            self._running.add(turn)
            self._moving.add(turn)
            self._moved_at = clock.monotonic()
            turn.has_begun.set()

    def _stop_waiting(self, turn: Turn) -> None:
        del self._waiting[turn.database][turn]
        if not self._waiting[turn.database]:
            del self._waiting[turn.database]

    def _has_room(self, turn: Turn) -> bool:
        if self._running.members and self._running.size + turn.size > self._max_bytes:
            return False
        return len(self._moving.members) < self._turns or self._moving.size < self._shared_bytes


class _Turns:
    """A set that knows the sum of its sizes."""

    def __init__(self) -> None:
        self.members: set[Turn] = set()
        self.size = 0

    def add(self, turn: Turn) -> None:
        self.members.add(turn)
        self.size += turn.size

    def discard(self, turn: Turn) -> None:
        if turn in self.members:
            self.members.remove(turn)
            self.size -= turn.size
