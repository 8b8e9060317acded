"""`HangTimer`: notices that work hangs. What follows from that is up to its user."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class HangTimer(Generic[T]):
    """Times ``work`` from now until it is done. Belongs to the event loop of ``work``.

    The time is counted in ticks of the loop, ``tick`` seconds each. So a pause of the whole process does not look like
    a hang. At each tick, ``find_limit`` returns the seconds after which the work hangs.

    - ``seconds``: since the beginning of the work, or since its last `pause`.
    - ``hung``: is done from the moment at which the work counts as hanging. The work may still end later.
    """

    def __init__(self, work: asyncio.Future[T], find_limit: Callable[[], float], tick: float) -> None:
        self.work = work
        self.seconds = 0.0
        self.hung: asyncio.Future[None] = work.get_loop().create_future()
        self._find_limit = find_limit
        self._tick_seconds = tick
        self._is_paused = False
        self._next_tick = work.get_loop().call_later(tick, self._tick)
        work.add_done_callback(lambda _: self._next_tick.cancel())

    @property
    def is_over(self) -> bool:
        """Whether the work is done or hangs."""
        return self.work.done() or self.hung.done()

    async def wait(self) -> None:
        """Returns when `is_over`. Cancelling this does not cancel the work."""
        ends: tuple[asyncio.Future[Any], ...] = (self.work, self.hung)
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)

    @contextmanager
    def pause(self) -> Iterator[None]:
        """The work has made progress, and waits on purpose during the block. Afterwards its time begins anew."""
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = False
            self.seconds = 0.0

    def _tick(self) -> None:
        self._next_tick = self.work.get_loop().call_later(self._tick_seconds, self._tick)
        self.seconds += self._tick_seconds
        if not self.is_over and not self._is_paused and self.seconds >= self._find_limit():
            self.hung.set_result(None)
