"""`TimeProgress`: estimates how far a comparison is, from the times that it has reached."""

from __future__ import annotations

from collections.abc import Sequence

from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.data.windows import TimeRange


class TimeProgress:
    """Follows some ranges of time, one after the other. It takes rows to be spread evenly over the times ``possible``.

    A range can be open at the start or at the end of the shard. Then the times without rows must not count.
    """

    def __init__(self, ranges: Sequence[TimeRange], possible: TimeRange) -> None:
        self.possible = possible
        self._first_time: int | None = None
        self._last_time: int | None = None
        self._waiting = sum(map(self._measure, ranges))
        self._finished = 0
        self._current = TimeRange(0, 0)
        self._reached = 0

    @property
    def fraction(self) -> float | None:
        """None while that is unknown, and if the work goes on although all times are reached."""
        start = self._current.start if self._first_time is None else self._first_time
        end = self._current.end if self._last_time is None else self._last_time
        done = self._finished + self._measure(TimeRange(start, self._reached))
        total = self._finished + self._measure(TimeRange(start, end)) + self._waiting
        return None if self.lacks_last_time or done >= total else done / total

    @property
    def lacks_last_time(self) -> bool:
        """Whether the current range is open at its end, and needs `expect_last_time`."""
        return self._current.end == MAX_TIME and self._last_time is None

    def begin(self, times: TimeRange) -> None:
        """Ends the previous range. Of an open one, only the times up to its last row count."""
        end = self._reached if self._current.end == MAX_TIME else self._current.end
        self._finished += self._measure(TimeRange(self._current.start, end))
        self._waiting -= self._measure(times)
        self._current, self._reached = times, times.start
        self._first_time = self._last_time = None

    def expect_last_time(self, time: int) -> None:
        self._last_time = time

    def reach(self, time: int) -> None:
        if self._current.start == MIN_TIME and self._first_time is None:
            self._first_time = time
        if self._last_time is not None and time > self._last_time:  # The source has later rows.
            self._last_time = self._current.end
        self._reached = max(self._reached, min(time, self._current.end))

    def has_reached(self, time: int) -> bool:
        return time <= self._reached

    def _measure(self, times: TimeRange) -> int:
        return max(0, min(times.end, self.possible.end) - max(times.start, self.possible.start))
