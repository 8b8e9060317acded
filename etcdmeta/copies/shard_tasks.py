"""`ShardTasks`: does the same work for many shards, a few at a time, and pauses before it repeats one."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterator, Mapping
from functools import partial
from typing import NamedTuple

from etcdmeta import clock
from etcdmeta.copies.cancellation import cancel_all
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.retries import Retries, Retry
from etcdmeta.errors import StoreClosed

_SECONDS_PER_SHARD = 0.1
"""If many shards fail, the pauses get so long that they cause at most about ten attempts in a second."""


class _Running(NamedTuple):
    task: asyncio.Task[None]
    began_at: float


class _Order(NamedTuple):
    """The shards that may start, and the time at which the next pause of another one ends."""

    ready: list[int]
    next_retry_at: float


class ShardTasks:
    """Runs a task for each wanted shard. Use it in one event loop.

    ``work`` has no result: if a shard is still wanted after it, the work has failed. ``on_idle`` is called when the
    last task has ended. ``name`` says in the log what the work is.

    ``stall``: the waiting shards wait so many seconds for each running task. Then `want` starts one more, although
    ``at_once`` are running, because they may hang for ever.
    """

    def __init__(
        self,
        name: str,
        work: Callable[[int], Awaitable[None]],
        on_idle: Callable[[], None],
        context: JobContext,
        *,
        first_pause: float,
        longest_pause: float,
        at_once: int = 1,
        stall: float = math.inf,
    ) -> None:
        self._name = name
        self._work = work
        self._on_idle = on_idle
        self._context = context
        self._longest_pause = longest_pause
        self._at_once = at_once
        self._stall = stall
        self._wanted: Mapping[int, Hashable] = {}
        self._waiting: Iterator[int] = iter(())
        self._running: dict[int, _Running] = {}
        self._started: set[int] = set()
        """The shards whose task has run at any time since the last call of `want` began."""
        self._retries: Retries[int] = Retries(first_pause, longest_pause)

    def list_running(self) -> frozenset[int]:
        return frozenset(self._running)

    async def want(self, shards: Mapping[int, Hashable]) -> float:
        """Replaces the shards that wait. Returns the seconds until one of the others may be tried again.

        The values describe the circumstances of each shard. If they have changed, it is tried again at once.
        """
        if not shards and not self._retries:
            self.postpone()
            return math.inf
        # Tasks go on starting and ending while the thread works, so it gets copies.
        retries, self._started = self._retries.copy(), set(self._running)
        order = await self._context.threads.run(_put_in_order, shards, retries, self.list_running())
        started = frozenset(self._started)
        for ended in started.difference(self._running):
            retries.take_from(self._retries, ended)
        self._wanted, self._retries = shards, retries
        self._waiting = (shard_id for shard_id in order.ready if shard_id not in started)
        self._start_tasks()
        return max(0.0, order.next_retry_at - clock.monotonic())

    def postpone(self) -> None:
        """Starts no more tasks until the next call of `want`."""
        self._waiting = iter(())

    async def close(self) -> None:
        """Cancel the tasks, and wait for them."""
        self.postpone()
        await cancel_all([running.task for running in self._running.values()])

    def _start_tasks(self) -> None:
        while self._has_room() and (shard_id := next(self._waiting, None)) is not None:
            self._started.add(shard_id)
            task = asyncio.ensure_future(self._work(shard_id))
            self._running[shard_id] = _Running(task, clock.monotonic())
            task.add_done_callback(partial(self._on_ended, shard_id, self._wanted[shard_id]))

    def _has_room(self) -> bool:
        if len(self._running) < self._at_once:
            return True
        last_start = max(running.began_at for running in self._running.values())
        return clock.monotonic() - last_start >= self._stall * len(self._running)

    def _on_ended(self, shard_id: int, circumstances: Hashable, task: asyncio.Task[None]) -> None:
        del self._running[shard_id]
        error = None if task.cancelled() else task.exception()
        if isinstance(error, StoreClosed):
            self.postpone()
        elif error is not None:
            error.add_note(f"in shard {shard_id}")
            self._context.supervisor.note_failure(f"{self._name} of a shard", error, retry_in=self._retries.longest)
        self._retries.longest = max(self._longest_pause, _SECONDS_PER_SHARD * len(self._retries))
        self._retries.note_failure(shard_id, clock.monotonic(), circumstances)
        self._start_tasks()
        if not self._running:
            self._on_idle()


def _put_in_order(shards: Mapping[int, Hashable], retries: Retries[int], running: Collection[int]) -> _Order:
    """Decides which shards start next, and removes the failures that no longer count from ``retries``."""

    def still_counts(shard_id: int, retry: Retry) -> bool:
        if shard_id in shards:
            return retry.circumstances == shards[shard_id]
        return shard_id in running

    now = clock.monotonic()
    retries.keep_only(still_counts)
    # New shards come first, so that those which always fail cannot hold them up.
    ready = [shard_id for shard_id in shards if retries.get(shard_id) is None]
    ready += retries.find_due(now)
    return _Order(ready, next_retry_at=now + retries.seconds_to_next(now))
