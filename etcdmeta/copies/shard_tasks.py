"""`ShardTasks`: does the same work for many shards, a few at a time, and pauses before it repeats one."""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Mapping
from functools import partial
from typing import NamedTuple

from etcdmeta.errors import StoreClosed
from etcdmeta.model.backoff import backoff_delay

log = logging.getLogger(__name__)

_FIRST_PAUSE_SECONDS = 1.0
_SECONDS_PER_SHARD = 0.1
"""If many shards fail, the pauses get so long that they cause at most about ten attempts in a second."""


class _Attempt(NamedTuple):
    number: int
    circumstances: Hashable
    retry_at: float


class ShardTasks:
    """Use it in one event loop.

    ``work`` has no result: if a shard is still wanted after it, the work has failed. ``on_idle`` is called when the
    last task has ended. ``max_pause`` is in seconds.
    """

    def __init__(
        self, work: Callable[[int], Awaitable[None]], at_once: int, max_pause: float, on_idle: Callable[[], None]
    ) -> None:
        self._work = work
        self._at_once = at_once
        self._max_pause = max_pause
        self._on_idle = on_idle
        self._wanted: Mapping[int, Hashable] = {}
        self._waiting: deque[int] = deque()
        self._running: dict[int, asyncio.Task[None]] = {}
        self._attempts: dict[int, _Attempt] = {}

    def __contains__(self, shard_id: int) -> bool:
        """Whether the work for the shard is running."""
        return shard_id in self._running

    def want(self, shards: Mapping[int, Hashable]) -> float:
        """Replace the shards that wait. Returns the seconds until one of the others may be tried again.

        The values describe the circumstances of each shard. If they have changed, it is tried again at once.
        """
        now = asyncio.get_running_loop().time()
        self._wanted = shards
        self._attempts = {
            shard_id: attempt
            for shard_id, attempt in self._attempts.items()
            if shard_id in shards and attempt.circumstances == shards[shard_id]
        }
        # New shards come first, so that those which always fail cannot hold them up.
        ready = [shard_id for shard_id in shards if shard_id not in self._attempts]
        ready += sorted((i for i, a in self._attempts.items() if a.retry_at <= now), key=self._retry_time)
        self._waiting = deque(shard_id for shard_id in ready if shard_id not in self._running)
        self._start_tasks()
        return min((a.retry_at - now for a in self._attempts.values() if a.retry_at > now), default=math.inf)

    def postpone(self) -> None:
        """Start no more tasks until the next call of `want`."""
        self._waiting.clear()

    async def close(self) -> None:
        """Cancel the tasks, and wait for them."""
        self.postpone()
        tasks = list(self._running.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _retry_time(self, shard_id: int) -> float:
        return self._attempts[shard_id].retry_at

    def _start_tasks(self) -> None:
        while self._waiting and len(self._running) < self._at_once:
            shard_id = self._waiting.popleft()
            task = self._running[shard_id] = asyncio.ensure_future(self._work(shard_id))
            task.add_done_callback(partial(self._on_ended, shard_id, self._wanted[shard_id]))

    def _on_ended(self, shard_id: int, circumstances: Hashable, task: asyncio.Task[None]) -> None:
        del self._running[shard_id]
        error = None if task.cancelled() else task.exception()
        if isinstance(error, StoreClosed):
            self.postpone()
        elif error is not None:
            log.error("deleting the files of shard %d failed and will be tried again", shard_id, exc_info=error)
        number = self._attempts[shard_id].number + 1 if shard_id in self._attempts else 1
        longest = max(self._max_pause, _SECONDS_PER_SHARD * len(self._attempts))
        first = min(_FIRST_PAUSE_SECONDS, self._max_pause)
        pause = backoff_delay(number, random.uniform(0.5, 1.0), first=first, maximum=longest)
        self._attempts[shard_id] = _Attempt(number, circumstances, task.get_loop().time() + pause)
        self._start_tasks()
        if not self._running:
            self._on_idle()
