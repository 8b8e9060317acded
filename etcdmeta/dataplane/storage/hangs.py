"""`HangWatch`: notices that a call of the storage hangs, and reports that until all such calls have returned."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, TypeVar

from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.hang_timer import HangTimer
from etcdmeta.model.entities import StorageProblemKind
from etcdmeta.model.storage_reports import ProblemReports

log = logging.getLogger("etcdmeta.node")

T = TypeVar("T")

LONG_CALL_SECONDS = 300.0
"""The extra time for calls that may work on a whole shard at once: a drop, and a step of a salvage or erasure."""
_MAX_SLOW_SECONDS = 30.0
_MARGIN_FOR_SLOW_CALLS = 2
_RECENT_CALLS = 8


class Call(NamedTuple):
    """One call of the storage. ``shard_id`` is None if it concerns no single shard.

    - ``extra_seconds``: how much longer than an ordinary call it may take.
    - ``is_continued``: a background call continues a request that has already let writes go first.
    - ``ends_at_hang``: the caller has other shards to see to, and loses nothing if it does not get the result.
    - ``stores``: it stores points, so its outcome shows whether the storage takes writes.
    """

    method: str
    shard_id: int | None
    purpose: Purpose
    extra_seconds: float = 0.0
    is_continued: bool = False
    ends_at_hang: bool = False
    stores: bool = False

    def __str__(self) -> str:
        return f"{self.method}()" if self.shard_id is None else f"{self.method}() of shard {self.shard_id}"


class HangWatch:
    """Belongs to one event loop.

    A call hangs after ``times.hang``. If recent calls of the same method, or any scan of the same shard, were slow
    and did return, it gets more time. Otherwise a slow disk or a large page would be reported again and again.

    ``stuck``: by shard id, the calls that have hung for ``times.refusal``. ``on_stuck`` is called for each new one.
    """

    def __init__(self, reports: ProblemReports | None, on_stuck: Callable[[], None], times: DataPlaneTimes) -> None:
        self._times = times
        self.stuck: dict[int | None, Call] = {}
        self._hanging: set[int | None] = set()
        self._on_stuck = on_stuck
        self._slowest_scans: dict[int | None, float] = {}
        """By shard id, the seconds of a scan that was taken for a hang, and has returned."""
        self._reports = reports
        self._recent_seconds: defaultdict[str, deque[float]] = defaultdict(lambda: deque(maxlen=_RECENT_CALLS))

    def watch(self, call: Call, result: asyncio.Future[T]) -> HangTimer[T]:
        """Watches a call that has just begun, until ``result`` is done."""
        timer = HangTimer(result, partial(self._find_limit, call), self._times.check)

        def on_hang(_: asyncio.Future[None]) -> None:
            self._on_hang(call, timer)

        timer.hung.add_done_callback(on_hang)
        result.add_done_callback(lambda _: self._on_return(call, timer))
        # The callback and the timer refer to each other. That would keep each page until the garbage collector runs.
        result.add_done_callback(lambda _: timer.hung.remove_done_callback(on_hang))
        return timer

    def _find_limit(self, call: Call) -> float:
        slowest = max(self._recent_seconds[call.method], default=0.0)
        if call.method == "scan":
            slowest = max(slowest, self._slowest_scans.get(call.shard_id, 0.0))
        return max(self._times.hang, min(_MARGIN_FOR_SLOW_CALLS * slowest, _MAX_SLOW_SECONDS)) + call.extra_seconds

    def _on_hang(self, call: Call, timer: HangTimer[Any]) -> None:
        log.error("the storage hangs: %s has not returned for %.0f s", call, timer.seconds)
        self._hanging.add(call.shard_id)
        refusal = HangTimer(timer.work, lambda: self._times.refusal, self._times.check)
        refusal.hung.add_done_callback(lambda _: self._refuse_behind(call))
        if self._reports is not None:
            detail = f"a call of {call.method}() has not returned"
            self._reports.report_storage_problem(StorageProblemKind.HANGS, detail)

    def _refuse_behind(self, call: Call) -> None:
        self.stuck[call.shard_id] = call
        self._on_stuck()

    def _on_return(self, call: Call, timer: HangTimer[Any]) -> None:
        if timer.work.cancelled():  # the node stops, and the call may still run
            return
        if timer.seconds < _MAX_SLOW_SECONDS:  # a longer one says nothing about the speed of a disk that works
            self._recent_seconds[call.method].append(timer.seconds)
        if not timer.hung.done():
            return
        log.warning("%s has returned after %.0f s", call, timer.seconds)
        if call.method == "scan" and timer.seconds < _MAX_SLOW_SECONDS:
            self._slowest_scans[call.shard_id] = timer.seconds
        self._hanging.remove(call.shard_id)
        self.stuck.pop(call.shard_id, None)
        if self._hanging:
            return
        log.warning("the storage no longer hangs")
        if self._reports is not None:
            self._reports.clear_storage_problem(StorageProblemKind.HANGS)
