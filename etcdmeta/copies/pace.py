"""`Pace`: slows a copy or a verification down while writes are waiting on its node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from etcdmeta import clock
from etcdmeta.copies.times import CopyTimes
from etcdmeta.throttle import Throttle

CountWrites = Callable[[], Mapping[int, int]]
"""See `Gate.count_writes`."""

_CHECK_SECONDS = 0.02


class Pace:
    """Pauses one job while writes are waiting.

    The pauses are limited by the time that the job has worked, so it makes progress under any load.
    """

    def __init__(self, count_writes: CountWrites, times: CopyTimes) -> None:
        self._count_writes = count_writes
        self._throttle = Throttle(times.yield_per_work, longest=times.longest_yield)

    async def yield_to_writes(self) -> None:
        """Pauses the job while writes wait."""
        until = clock.monotonic() + self._throttle.end_work()
        while self._are_writes_waiting() and (left := until - clock.monotonic()) > 0:
            await asyncio.sleep(min(left, _CHECK_SECONDS))
        self.resume()

    def resume(self) -> None:
        """Call it after any other pause, which must not count as work."""
        self._throttle.begin_work()

    def _are_writes_waiting(self) -> bool:
        """A gate cannot see which writes wait. But of two in the same shard, one probably waits for the other."""
        return any(count > 1 for count in self._count_writes().values())
