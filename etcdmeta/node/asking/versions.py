"""`Versions`: the versions of the runs of a job."""

from __future__ import annotations

from collections.abc import Callable

from etcdmeta.model.durations import SECOND

MAX_LEAD = 10 * SECOND
"""More than the time can go back among clocks that agree. A larger step is the correction of a wrong clock."""


class Versions:
    """They follow the time ``now``, and increase. Belongs to one thread."""

    def __init__(self, now: Callable[[], int]) -> None:
        self._now = now
        self._next = 0

    def reserve(self, count: int) -> int:
        """Returns the first of ``count`` consecutive versions."""
        now = self._now()
        # If the versions stayed ahead after a correction, no other node could overwrite what this one writes.
        first = self._next if now < self._next <= now + MAX_LEAD else now
        self._next = first + count
        return first
