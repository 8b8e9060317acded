"""`StallWatch`: gives up a verification or hand-over that makes no progress, so that other shards get their turn."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

from etcdmeta.copies.times import CopyTimes
from etcdmeta.errors import ShardUnavailable
from etcdmeta.hang_timer import HangTimer

T = TypeVar("T")

Report = Callable[[int], Awaitable[None]]


class StallWatch:
    """Belongs to one event loop.

    The time for a shard doubles whenever it is given up. So a transfer that never reports still gets to its end.
    """

    def __init__(self, times: CopyTimes) -> None:
        self._times = times
        self._stalls: Counter[int] = Counter()
        self._given_up: dict[int, asyncio.Future[Any]] = {}
        """By shard id, the jobs that were cancelled and have not ended."""

    async def run(self, shard_id: int, work: Callable[[Report], Awaitable[T]], report: Report) -> T:
        """``work`` gets a function to call in place of ``report``. Raises its errors, and `ShardUnavailable`."""
        if shard_id in self._given_up:
            raise ShardUnavailable("an earlier comparison of the shard still hangs")

        async def report_progress(rows: int) -> None:
            with timer.pause():  # the node may ask for a pause inside a report
                await report(rows)

        patience = self._times.stall * 2 ** self._stalls[shard_id]
        task = asyncio.ensure_future(work(report_progress))
        timer = HangTimer(task, lambda: patience, self._times.check)
        try:
            await timer.wait()
        except asyncio.CancelledError:
            task.cancel()
            await timer.wait()  # the caller may delete the files that it reads
            raise
        finally:
            self._give_up(shard_id, task)
        if task.done():
            return task.result()
        self._stalls[shard_id] += 1
        raise ShardUnavailable(f"the comparison has made no progress for {patience:.0f} s")

    def _give_up(self, shard_id: int, task: asyncio.Future[Any]) -> None:
        """Does not wait, because work that hangs may also ignore its cancellation."""
        if not task.done():
            task.cancel()
            self._given_up[shard_id] = task
        task.add_done_callback(partial(self._forget, shard_id))

    def _forget(self, shard_id: int, task: asyncio.Future[Any]) -> None:
        if self._given_up.get(shard_id) is task:
            del self._given_up[shard_id]
        if not task.cancelled():
            task.exception()  # otherwise asyncio would log an error that nobody has waited for
