"""`LoadMeter`: turns a node's recent work into the load in its liveness record."""

from __future__ import annotations

import math
import threading
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from etcdmeta import clock
from etcdmeta.model.entities import NodeLoad
from etcdmeta.model.load import is_busy

_MAX_PERIODS = 30
"""Of one window. The heartbeat can ask at any moment, and a very short period would give a wild rate."""
_TOLERANCE = 0.1
"""A smaller change is not worth a write to etcd, which every cache would receive."""
_MAX_NAMED = 5
_MIN_PART_OF_REFUSALS = 0.25
"""An owner or a database is named if it had a part in so many of the refusals. Any of them has one now and then."""


@dataclass(slots=True)
class _Period:
    """The work between two measurements.

    ``awaited``: by owner, at how many refusals writes were waiting for it. ``refused``: the refusals by database.
    """

    began: float
    points_written: int = 0
    points_read: int = 0
    writes: int = 0
    refusals: int = 0
    awaited: Counter[int] = field(default_factory=Counter)
    refused: Counter[int] = field(default_factory=Counter)

    @property
    def is_idle(self) -> bool:
        return not (self.points_written or self.points_read or self.writes)


class LoadMeter:
    """Averages over the last ``window`` seconds, or since the node was last idle for so long. Any thread may use it."""

    def __init__(self, window: float) -> None:
        self._window = window
        self._lock = threading.Lock()
        self._current = _Period(clock.monotonic())
        self._periods: deque[_Period] = deque()
        self._open_sends: Counter[int] = Counter()
        self._reported = NodeLoad()

    def count_points(self, *, written: int = 0, read: int = 0) -> None:
        with self._lock:
            self._current.points_written += written
            self._current.points_read += read

    def count_write(self) -> None:
        """For a write that has succeeded, or has failed for another reason than too much load."""
        with self._lock:
            self._current.writes += 1

    def count_refused_write(self, database_id: int | None) -> None:
        """For a write that was refused because of too much load. ``database_id``: None if it is unknown."""
        with self._lock:
            period = self._current
            period.writes += 1
            period.refusals += 1
            period.awaited.update(self._find_awaited_owners())
            if database_id is not None:
                period.refused[database_id] += 1

    @contextmanager
    def waiting_for(self, owner_id: int) -> Iterator[None]:
        """Around each send to an owner."""
        with self._lock:
            self._open_sends[owner_id] += 1
        try:
            yield
        finally:
            with self._lock:
                self._open_sends[owner_id] -= 1

    def _find_awaited_owners(self) -> list[int]:
        """The sends pile up at the owners that set the pace."""
        most = max(self._open_sends.values(), default=0)
        return [owner_id for owner_id, sends in self._open_sends.items() if sends > most / 2]

    def measure(self) -> NodeLoad:
        """Returns the load. Call this regularly. It repeats its last result until the load has changed notably."""
        with self._lock:
            now = clock.monotonic()
            if now - self._current.began >= self._window / _MAX_PERIODS:
                self._end_period(now)
                load = self._average(now)
                if not _is_similar(load, self._reported):
                    self._reported = load
            return self._reported

    def _end_period(self, now: float) -> None:
        periods = self._periods
        periods.append(self._current)
        self._current = _Period(now)
        while len(periods) > 1 and now - periods[1].began >= self._window:
            periods.popleft()
        if all(period.is_idle for period in periods):
            periods.clear()  # When work begins, its rate need not climb for a whole window.

    def _average(self, now: float) -> NodeLoad:
        periods = self._periods
        if not periods:
            return NodeLoad()
        seconds = now - periods[0].began
        writes = sum(period.writes for period in periods)
        refusals = sum(period.refusals for period in periods)
        return NodeLoad(
            points_written_per_second=sum(period.points_written for period in periods) / seconds,
            points_read_per_second=sum(period.points_read for period in periods) / seconds,
            refused_fraction=refusals / writes if writes else 0.0,
            waits_for=_find_most_involved((period.awaited for period in periods), refusals),
            refused_database_ids=_find_most_involved((period.refused for period in periods), refusals),
        )


def _find_most_involved(counts: Iterable[Counter[int]], refusals: int) -> tuple[int, ...]:
    """The ids that had a part in many of the refusals. They are sorted by id, so that the result seldom changes."""
    most = sum(counts, Counter[int]()).most_common(_MAX_NAMED)
    return tuple(sorted(found_id for found_id, count in most if count >= _MIN_PART_OF_REFUSALS * refusals))


def _is_similar(one: NodeLoad, other: NodeLoad) -> bool:
    return (
        is_busy(one) == is_busy(other)
        and one.waits_for == other.waits_for
        and one.refused_database_ids == other.refused_database_ids
        and math.isclose(one.points_written_per_second, other.points_written_per_second, rel_tol=_TOLERANCE)
        and math.isclose(one.points_read_per_second, other.points_read_per_second, rel_tol=_TOLERANCE)
        and math.isclose(one.refused_fraction, other.refused_fraction, rel_tol=_TOLERANCE)
    )
