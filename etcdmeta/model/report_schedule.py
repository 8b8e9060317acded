"""`ReportSchedule`: when a node sends a report. Each one reaches every cache, so most changes wait for a while."""

from __future__ import annotations

import math
from typing import NamedTuple


class Pace(NamedTuple):
    """How long a change waits for its report, in seconds.

    - ``pause``: the least time since the last report.
    - ``turn``: the time until the node's turn, if the nodes take turns.
    - ``is_soon``: this turn is of a shorter round, so it may overtake the one for which routine changes wait.
    - ``reserve``: how much of the allowance a report without a turn must leave to more important ones.
    """

    pause: float = 0.0
    turn: float | None = None
    is_soon: bool = False
    reserve: int = 0


class ReportSchedule:
    """The reports of one node about one subject. Times are seconds of the monotonic clock. Not thread-safe.

    Without turns, the node may report once in a ``period``. It also has an ``allowance`` of earlier reports, which
    grows back by one in each period. So it makes at most two reports a period in the long run.
    """

    def __init__(self, period: float = 0.0, allowance: int = 0) -> None:
        self.reported_at = -math.inf
        self._period = period
        self._allowance = allowance
        self._spent = 0.0
        """The used part of the allowance, as of the last report."""
        self._turns: dict[bool, float] = {}
        """When the changes that are waiting have their turns, by `Pace.is_soon`."""

    def find_due_time(self, now: float, pace: Pace) -> float:
        """To be asked only while there is something to report. The wait for a turn begins with the first such call."""
        earliest = self.reported_at + pace.pause
        if pace.turn is not None:
            # The turn is chosen once. Otherwise a late step would miss it, and nodes that come and go would move it.
            self._turns.setdefault(pace.is_soon, max(earliest, now + pace.turn))
            return min(self._turns.values())
        lacking = self._spent + 1 + pace.reserve - self._allowance
        if lacking <= 0:
            return earliest
        return max(earliest, self.reported_at + min(lacking, 1) * self._period)

    def is_due(self, now: float, pace: Pace) -> bool:
        return now >= self.find_due_time(now, pace)

    def note_report(self, now: float) -> None:
        waited = now - self.reported_at
        earned = waited / self._period if self._period > 0 else math.inf
        self._spent = max(0.0, self._spent - earned)
        if waited < self._period:
            self._spent = min(self._spent + 1, self._allowance)
        self.reported_at = now
        self.cancel_turns()

    def cancel_turns(self) -> None:
        """Nothing waits any more. A turn that has passed must not let all nodes report their next change at once."""
        self._turns.clear()

    def refill_allowance(self) -> None:
        self._spent = 0.0
