"""`ReportSchedule`: when the heartbeat rewrites its record, by the rules of `etcdmeta.model.liveness_reports`."""

from __future__ import annotations

import math
from collections.abc import Sequence

from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import Liveness
from etcdmeta.model.liveness_reports import Urgency, is_large_cluster, time_until_turn, urgency_of_change

MAX_UPDATE_INTERVAL_SECONDS = 300.0
"""After this time a report is due even without changes, if the stored record contains the node's clock."""
_SHORTEST_ANSWER_PAUSE_SECONDS, _LONGEST_ANSWER_PAUSE_SECONDS = 0.5, 5.0
"""In a large cluster, one answer about the clock serves all nodes that have asked during the pause."""


class ReportSchedule:
    """Times are seconds of the monotonic clock. Only `note_seen` may be called by another thread."""

    def __init__(self, ttl: float) -> None:
        self.stored: Liveness | None = None
        """The value of the key. None if it is not known."""
        self._ttl = ttl
        self._stored_at = 0.0
        self._turns: dict[Urgency, float] = {}
        """When the changes that are waiting have their turns."""
        self._sent_at = self._seen_at = 0.0

    def note_sending(self, now: float) -> None:
        self.stored, self._sent_at = None, now

    def note_stored(self, record: Liveness, now: float) -> None:
        self.stored, self._stored_at, self._turns = record, now, {}

    def note_seen(self, now: float) -> None:
        """The node's own cache has received a write of its record."""
        self._seen_at = now

    def find_due_time(self, record: Liveness, live_node_ids: Sequence[int], now: float, time_of_day: int) -> float:
        """When ``record`` must be written. Infinite if the stored one will do. ``time_of_day``: in nanoseconds."""
        stored = self.stored
        if stored is None:
            return self._stored_at
        urgency = urgency_of_change(stored, record)
        if urgency is Urgency.AT_ONCE:
            is_answer = _answered_revision(record) != _answered_revision(stored)
            may_pause = is_answer and is_large_cluster(live_node_ids) and stored.has_same_problems(record)
            return self._stored_at + (self._find_answer_pause(now) if may_pause else 0.0)
        earliest = self._stored_at + self._ttl / 2
        is_clock_old = bool(stored.clock) and now >= self._stored_at + MAX_UPDATE_INTERVAL_SECONDS
        if record.clock:  # Few nodes have one in their records, so they need no turns.
            has_changed = record.model_copy(update={"clock": stored.clock}) != stored
            return earliest if has_changed or is_clock_old else math.inf
        if urgency is Urgency.NONE and not is_clock_old:
            self._turns = {}
            return math.inf
        urgency = Urgency.SOON if urgency is Urgency.SOON else Urgency.ROUTINE
        # The turn is chosen once. Otherwise a late step would miss it, and nodes that come and go would move it.
        if urgency not in self._turns:
            self._turns[urgency] = now + time_until_turn(live_node_ids, record.node_id, time_of_day, urgency) / SECOND
        return max(earliest, min(self._turns.values()))

    def _find_answer_pause(self, now: float) -> float:
        """While changes take long to reach the caches, answers are late anyway, and each one adds to the delay."""
        has_arrived = self._seen_at >= self._sent_at
        delay = (self._seen_at if has_arrived else now) - self._sent_at
        return min(max(_SHORTEST_ANSWER_PAUSE_SECONDS, 2 * delay), _LONGEST_ANSWER_PAUSE_SECONDS)


def _answered_revision(record: Liveness) -> int:
    return 0 if record.clock_report is None else record.clock_report.answered_revision
