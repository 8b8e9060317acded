"""`CheckThreads`: the threads for a program's ``check_write``, of which each database has its own share.

A call cannot be interrupted. So a check that hangs for one database must run out of threads long before the others do.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator
from functools import partial

from etcdmeta import clock
from etcdmeta.errors import Unavailable
from etcdmeta.model.entities import NodeProblem, NodeProblemKind
from etcdmeta.model.node_problems import choose_ids
from etcdmeta.node.times import NodeTimes
from etcdmeta.threads import Threads

THREADS_PER_DATABASE = 64
"""Enough that a few writes whose checks block do not hold up the others."""
_FURTHER_THREADS_PER_DOUBLING = 4
"""Old calls may never return, although new ones would. So a database gets some more whenever its hang has doubled."""
_MAX_THREADS = 500
_SURE_THREADS_PER_DATABASE = 4
"""Beyond the limit for all, a database still gets so many."""


class _Calls:
    """Those of one database."""

    def __init__(self) -> None:
        self.running: dict[asyncio.Future[None], float] = {}
        """When each has begun, the oldest first."""
        self.waiting = 0
        self.returned_at = -math.inf
        self.turn = asyncio.Lock()
        """Only the first of the waiting calls waits for `may_have_room`."""
        self.may_have_room = asyncio.Event()

    def count_further_threads(self, hang: float) -> int:
        age = clock.monotonic() - next(iter(self.running.values()), clock.monotonic())
        return int(_FURTHER_THREADS_PER_DOUBLING * math.log2(age / hang)) if 0 < hang < age else 0

    def do_all_hang(self, hang: float) -> bool:
        newest = next(reversed(self.running.values()), math.inf)
        return newest <= clock.monotonic() - hang

    def is_stuck(self, seconds: float) -> bool:
        """Whether a call has run for so long, and no other has returned meanwhile. Any thread may call this."""
        limit = clock.monotonic() - seconds
        return any(self.returned_at < began <= limit for began in self.running.copy().values())


class CheckThreads:
    """Belongs to one event loop."""

    def __init__(self, times: NodeTimes) -> None:
        self._times = times
        self._threads = Threads("checks")
        self._by_database: dict[int, _Calls] = {}
        self._running = 0

    def find_problems(self) -> Iterator[NodeProblem]:
        """Any thread may call this."""
        lasting = self._times.lasting_problem
        if stuck := choose_ids(key for key, calls in self._by_database.copy().items() if calls.is_stuck(lasting)):
            yield NodeProblem(kind=NodeProblemKind.CHECK_HANGS, database_ids=stuck)

    async def run(self, database_id: int, check: Callable[[], None]) -> None:
        """Waits for a thread, and for the check. Raises its error, or `Unavailable` if no thread will become free."""
        if database_id not in self._by_database:
            self._by_database[database_id] = _Calls()
        calls = self._by_database[database_id]
        calls.waiting += 1
        try:
            await self._wait_for_room(calls)
            call = self._threads.run(check)
            calls.running[call] = clock.monotonic()
            self._running += 1
            call.add_done_callback(partial(self._on_return, database_id))
        finally:
            calls.waiting -= 1
            self._forget_if_idle(database_id)
        await asyncio.shield(call)

    async def _wait_for_room(self, calls: _Calls) -> None:
        if self._has_room(calls):
            calls.may_have_room.set()  # Time, or another database, may have made it.
        elif calls.do_all_hang(self._times.hang):
            raise _make_refusal(len(calls.running))
        async with calls.turn:
            while not self._has_room(calls):
                calls.may_have_room.clear()
                await calls.may_have_room.wait()

    def _has_room(self, calls: _Calls) -> bool:
        share = THREADS_PER_DATABASE if self._running < _MAX_THREADS else _SURE_THREADS_PER_DATABASE
        return len(calls.running) < share + calls.count_further_threads(self._times.hang)

    def _on_return(self, database_id: int, call: asyncio.Future[None]) -> None:
        call.exception()  # Otherwise asyncio would log an error for which no write waits any more.
        calls = self._by_database[database_id]
        del calls.running[call]
        self._running -= 1
        calls.returned_at = clock.monotonic()
        calls.may_have_room.set()
        self._forget_if_idle(database_id)

    def _forget_if_idle(self, database_id: int) -> None:
        calls = self._by_database[database_id]
        if not calls.running and not calls.waiting:
            del self._by_database[database_id]


def _make_refusal(calls: int) -> Unavailable:
    return Unavailable(
        f"the node's check of writes hangs: {calls} calls for this database have not returned",
        value=calls,
        rule="points are stored only after check_write has returned",
        remedy="write them again later, or to another node; see `etcdmeta health`",
    )
