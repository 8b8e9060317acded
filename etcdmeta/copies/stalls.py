"""`StallWatch`: gives up a verification or hand-over that makes no progress, so that other shards get their turn."""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

from etcdmeta.copies.times import CopyTimes
from etcdmeta.errors import ShardUnavailable

T = TypeVar("T")

Report = Callable[[int], Awaitable[None]]

CHECK_SECONDS = 1.0


class _Progress:
    """Passes the reports of one job on. The time inside a report is a pause that the node has asked for."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._silent_since = time.monotonic()

    def silent_seconds(self) -> float:
        return time.monotonic() - self._silent_since

    async def report(self, rows: int) -> None:
        self._silent_since = math.inf
        try:
            await self._report(rows)
        finally:
            self._silent_since = time.monotonic()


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
        progress = _Progress(report)
        patience = self._times.stall * 2 ** self._stalls[shard_id]
        task = asyncio.ensure_future(work(progress.report))
        try:
            await _wait_unless_silent(task, progress, patience)
        except asyncio.CancelledError:
            task.cancel()
            await _wait_unless_silent(task, progress, patience)  # the caller may delete the files that it reads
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


async def _wait_unless_silent(task: asyncio.Future[Any], progress: _Progress, patience: float) -> None:
    while not task.done():
        await asyncio.wait([task], timeout=min(CHECK_SECONDS, patience))
        if progress.silent_seconds() >= patience:
            return
