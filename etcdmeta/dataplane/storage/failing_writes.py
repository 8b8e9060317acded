"""Notices that a storage fails every write although its disk is good, and lets it try again after a pause.

Only real data can test an engine, and a node with a storage problem gets no new shards and does not catch up. So the
report ends by a timer. In the trial that follows, one failure brings the report back, for a longer pause.

A node cannot tell its own fault from a batch at which every engine fails. That does little harm: routers still write
to the shards that the node serves, new shards go to it if there is no better node, and one success ends the report.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field

from etcdmeta import clock
from etcdmeta.copies.retries import choose_pause
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.model.entities import StorageProblem, StorageProblemKind
from etcdmeta.model.storage_reports import ProblemReports

log = logging.getLogger("etcdmeta.node")

_LASTING_FAILURES = 3


@dataclass(slots=True)
class _Streak:
    """Failures without a success between them. ``trial_at``: when the latest pause ends, or has ended."""

    first_at: float
    last_at: float
    cause: str = ""
    count: int = 0
    shard_ids: set[int] = field(default_factory=set)
    pauses: int = 0
    trial_at: float = -math.inf


class FailingWritesCheck:
    """Any thread may note the results of writes. Only `look` reports, and it never blocks."""

    def __init__(self, reports: ProblemReports | None, times: DataPlaneTimes) -> None:
        self.stored_at = -math.inf
        """When the last write succeeded."""
        self._reports = reports
        self._times = times
        self._lock = threading.Lock()
        self._streak: _Streak | None = None
        self._bad_shards: set[int] = set()
        """Another shard has taken a write since these failed, so their failures say nothing about the storage."""
        self._is_reported = False

    def note_success(self, shard_id: int) -> None:
        with self._lock:
            self.stored_at = clock.monotonic()
            if self._streak is not None:
                self._bad_shards |= self._streak.shard_ids
                self._streak = None
            self._bad_shards.discard(shard_id)

    def note_failure(self, shard_id: int, cause: str) -> None:
        """Not for damage, or for points that the engine refuses. Every reader of the metadata may see ``cause``."""
        with self._lock:
            if shard_id in self._bad_shards:
                return
            now = clock.monotonic()
            streak = self._streak = self._streak or _Streak(first_at=now, last_at=now)
            streak.last_at, streak.cause = now, cause
            streak.count += 1
            streak.shard_ids.add(shard_id)

    def look(self, problems: Iterable[StorageProblem]) -> None:
        """Reports a change. ``problems``: those that the node reports now. The calls must not overlap."""
        now = clock.monotonic()
        with self._lock:
            streak = self._streak
            # A problem of the disk explains the failures, and has its own end.
            if streak and (any(problem.is_about_disk for problem in problems) or self._is_outdated(streak, now)):
                streak = self._streak = None
            if streak and self._needs_pause(streak, now):
                streak.pauses += 1
                pause = choose_pause(streak.pauses, self._times.first_trial_pause, self._times.longest_trial_pause)
                streak.trial_at = now + pause
        if streak and now < streak.trial_at:
            self._report(streak.cause, streak.trial_at - now)
        else:
            self._withdraw("it begins a trial" if streak else "its failures have ended, or the disk explains them")

    def _is_outdated(self, streak: _Streak, now: float) -> bool:
        return now > max(streak.last_at, streak.trial_at) + self._times.longest_trial_pause

    def _needs_pause(self, streak: _Streak, now: float) -> bool:
        lasting = self._times.failing_writes
        if not streak.pauses:
            return streak.count >= _LASTING_FAILURES and streak.last_at - streak.first_at >= lasting
        # A client that repeats a bad batch must not end the trial before a catch-up has had its chance.
        return streak.last_at > streak.trial_at and now - streak.trial_at >= lasting

    def _report(self, cause: str, pause: float) -> None:
        if self._reports is not None and not self._is_reported:
            self._is_reported = True
            log.error("the storage fails every write (%s); its next trial is in %.0f s", cause, pause)
            self._reports.report_storage_problem(StorageProblemKind.FAILS, cause)

    def _withdraw(self, reason: str) -> None:
        if self._reports is not None and self._is_reported:
            self._is_reported = False
            log.warning("the storage no longer counts as failing: %s", reason)
            self._reports.clear_storage_problem(StorageProblemKind.FAILS)
