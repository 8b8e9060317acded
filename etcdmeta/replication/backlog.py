"""`Backlog`: the writes that wait at one place, and whether there is room for another."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from itertools import islice

from etcdmeta import clock
from etcdmeta.errors import NodeBusy

MAX_WAIT_SECONDS = 5.0
"""Half of a write's default timeout. Work that ends after its sender has given up would be wasted."""
_MAX_GAPS = 1000
_SLOW_SECONDS = 2.0
_MIN_GAPS = 8
"""Fewer say too little about the pace."""
_RECENT_GAPS = 16


@dataclass(slots=True, eq=False)
class Entry:
    """One write in a backlog."""

    since: float


class Backlog:
    """Counts writes, and does not hold or order them. Only one thread may use it at a time.

    It is full at ``max_writes``, or when a new write would wait for too long. That wait is an estimate, so it counts
    only while ``min_slow`` writes have really waited for some time. Otherwise one large write, or a pause that is
    over, would cause refusals.
    """

    def __init__(self, *, min_slow: int = 3, max_writes: float = math.inf) -> None:
        self.latest_seconds = 0.0
        """How long the write that has finished last was in the backlog."""
        self._max_writes = max_writes
        self._min_slow = min_slow
        self._entries: dict[Entry, None] = {}
        """The oldest come first."""
        self._gaps: deque[float] = deque(maxlen=_MAX_GAPS)
        """For each finished write, the newest first: the seconds since the previous one, without idle time."""
        self._finished_at = -math.inf

    def __len__(self) -> int:
        return len(self._entries)

    def is_full(self, max_wait: float = MAX_WAIT_SECONDS) -> bool:
        if len(self._entries) >= self._max_writes:
            return True
        return self._has_slow_writes() and self._estimate_wait() > max_wait

    def _has_slow_writes(self) -> bool:
        youngest = next(islice(self._entries, self._min_slow - 1, None), None)
        return youngest is not None and clock.monotonic() - youngest.since >= _SLOW_SECONDS

    def _estimate_wait(self) -> float:
        """The waiting writes will take about as long as the same number of writes before them."""
        gaps = list(islice(self._gaps, max(len(self._entries), _RECENT_GAPS)))
        if len(gaps) < _MIN_GAPS:
            return 0.0
        gaps.remove(max(gaps))  # a single pause, as for a mark, does not come again
        return len(self._entries) * sum(gaps) / len(gaps)

    def add(self) -> Entry:
        """Adds a write, also if the backlog is full."""
        entry = Entry(clock.monotonic())
        self._entries[entry] = None
        return entry

    def remove(self, entry: Entry, *, is_finished: bool) -> None:
        """Removes a write that has ended.

        ``is_finished``: False if the write has failed or was given up, which says nothing about the pace.
        """
        del self._entries[entry]
        if is_finished:
            now = clock.monotonic()
            self._gaps.appendleft(now - max(entry.since, self._finished_at))
            self._finished_at = now
            self.latest_seconds = now - entry.since

    def require_room(self, node_id: int, max_wait: float = MAX_WAIT_SECONDS) -> None:
        """Raises `NodeBusy` if the backlog is full."""
        if self.is_full(max_wait):
            raise make_busy_error(node_id, f"{len(self):,} writes are waiting")


def make_busy_error(node_id: int, why: str) -> NodeBusy:
    return NodeBusy(
        f"node {node_id} is busy: {why}",
        value=node_id,
        rule="a node takes only as many writes as it can store in time",
        remedy="write the points again in a second; if this lasts, see `etcdmeta help faults`",
    )
