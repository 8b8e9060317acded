"""`HangWatch`: notices that a call of the storage hangs, and reports that until all such calls have returned."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import defaultdict, deque
from collections.abc import Callable
from typing import Any, NamedTuple

from etcdmeta.model.entities import StorageProblemKind
from etcdmeta.node.storage.full_disk import ProblemReports
from etcdmeta.node.storage.turns import Purpose

log = logging.getLogger("etcdmeta.node")

HANG_SECONDS = 5.0
REFUSAL_SECONDS = 10.0
"""How long other calls still wait for one that hangs. A refused write marks its owner, although all disks may stall."""
TICK_SECONDS = 0.5
"""A call's time is counted in ticks of the event loop. So a pause of the whole process does not look like a hang."""
_MAX_SLOW_SECONDS = 30.0
_MARGIN_FOR_SLOW_CALLS = 2
_RECENT_CALLS = 8


class Call(NamedTuple):
    """One call of the storage. ``shard_id`` is None if it concerns no single shard.

    - ``extra_seconds``: how much longer than an ordinary call it may take.
    - ``is_continued``: a background call continues a request that has already let writes go first.
    - ``ends_at_hang``: the caller has other shards to see to, and loses nothing if it does not get the result.
    """

    method: str
    shard_id: int | None
    purpose: Purpose
    extra_seconds: float = 0.0
    is_continued: bool = False
    ends_at_hang: bool = False

    def __str__(self) -> str:
        return f"{self.method}()" if self.shard_id is None else f"{self.method}() of shard {self.shard_id}"


class WatchedCall:
    """A call that runs. ``hung`` is done from the moment at which it counts as hanging."""

    def __init__(self, call: Call, result: asyncio.Future[Any]) -> None:
        self.call = call
        self.result = result
        self.hung: asyncio.Future[None] = result.get_loop().create_future()
        self.seconds = 0.0
        self.refuses_after = math.inf
        self.timer: asyncio.TimerHandle | None = None


class HangWatch:
    """Belongs to one event loop.

    A call hangs after `HANG_SECONDS`. If recent calls of the same method, or any scan of the same shard, were slow and
    did return, it gets more time. Otherwise a slow disk or a large page would be reported again and again.

    ``stuck``: by shard id, the calls that have hung for `REFUSAL_SECONDS`. ``on_stuck`` is called for each new one.
    """

    def __init__(self, reports: ProblemReports | None, on_stuck: Callable[[], None]) -> None:
        self.stuck: dict[int | None, Call] = {}
        self._hanging: set[int | None] = set()
        self._on_stuck = on_stuck
        self._slowest_scans: dict[int | None, float] = {}
        """By shard id, the seconds of a scan that was taken for a hang, and has returned."""
        self._reports = reports
        self._recent_seconds: defaultdict[str, deque[float]] = defaultdict(lambda: deque(maxlen=_RECENT_CALLS))

    def watch(self, call: Call, result: asyncio.Future[Any]) -> WatchedCall:
        """Watches a call that has just begun, until ``result`` is done."""
        watched = WatchedCall(call, result)
        self._schedule_tick(watched)
        result.add_done_callback(lambda _: self._on_return(watched))
        return watched

    def _schedule_tick(self, watched: WatchedCall) -> None:
        watched.timer = watched.result.get_loop().call_later(TICK_SECONDS, self._tick, watched)

    def _tick(self, watched: WatchedCall) -> None:
        watched.seconds += TICK_SECONDS
        self._schedule_tick(watched)
        if watched.result.done():
            return
        if not watched.hung.done() and watched.seconds >= self._find_limit(watched.call):
            self._on_hang(watched)
        if watched.seconds >= watched.refuses_after and watched.call.shard_id not in self.stuck:
            self.stuck[watched.call.shard_id] = watched.call
            self._on_stuck()

    def _find_limit(self, call: Call) -> float:
        slowest = max(self._recent_seconds[call.method], default=0.0)
        if call.method == "scan":
            slowest = max(slowest, self._slowest_scans.get(call.shard_id, 0.0))
        return max(HANG_SECONDS, min(_MARGIN_FOR_SLOW_CALLS * slowest, _MAX_SLOW_SECONDS)) + call.extra_seconds

    def _on_hang(self, watched: WatchedCall) -> None:
        call = watched.call
        log.error("the storage hangs: %s has not returned for %.0f s", call, watched.seconds)
        self._hanging.add(call.shard_id)
        watched.refuses_after = watched.seconds + REFUSAL_SECONDS
        watched.hung.set_result(None)
        if self._reports is not None:
            detail = f"a call of {call.method}() has not returned"
            self._reports.report_storage_problem(StorageProblemKind.HANGS, detail)

    def _on_return(self, watched: WatchedCall) -> None:
        call = watched.call
        if watched.timer is not None:
            watched.timer.cancel()
        if watched.result.cancelled():  # the node stops, and the call may still run
            return
        if watched.seconds < _MAX_SLOW_SECONDS:  # a longer one says nothing about the speed of a disk that works
            self._recent_seconds[call.method].append(watched.seconds)
        if not watched.hung.done():
            return
        log.warning("%s has returned after %.0f s", call, watched.seconds)
        if call.method == "scan" and watched.seconds < _MAX_SLOW_SECONDS:
            self._slowest_scans[call.shard_id] = watched.seconds
        self._hanging.remove(call.shard_id)
        self.stuck.pop(call.shard_id, None)
        if not self._hanging and self._reports is not None:
            self._reports.clear_storage_problem(StorageProblemKind.HANGS)
