"""`Throttle`: limits the share of time that repeated work takes, however large the cluster or slow the machine is."""

from __future__ import annotations

import math
from collections.abc import Callable

from etcdmeta.clock import monotonic


class Throttle:
    """After each piece of work comes a rest of ``rest_per_work`` times its length.

    A rest lasts between ``shortest`` and ``longest`` seconds. The throttle only calculates. Its user sleeps, or leaves
    out the work while `is_resting`.

    - ``rest_seconds``: the length of the latest rest.
    - ``rest_ends_at``: the time of ``clock`` at which that rest ends.
    """

    def __init__(
        self,
        rest_per_work: float = 10,
        *,
        shortest: float = 0.0,
        longest: float = math.inf,
        clock: Callable[[], float] = monotonic,
    ) -> None:
        self._rest_per_work = rest_per_work
        self._shortest = shortest
        self._longest = longest
        self._clock = clock
        self._work_began_at = clock()
        self.rest_seconds = min(shortest, longest)
        self.rest_ends_at = -math.inf

    @property
    def is_resting(self) -> bool:
        return self._clock() < self.rest_ends_at

    def begin_work(self) -> None:
        self._work_began_at = self._clock()

    def end_work(self) -> float:
        """Begins the rest for the time since `begin_work`, or else since the construction. Returns its seconds."""
        return self.rest_after(self._clock() - self._work_began_at)

    def rest_after(self, worked_seconds: float) -> float:
        """Like `end_work`, for work that the caller has timed, such as pieces that overlap."""
        self.rest_seconds = min(max(self._shortest, self._rest_per_work * worked_seconds), self._longest)
        self.rest_ends_at = self._clock() + self.rest_seconds
        return self.rest_seconds
