"""`RangeSlices`: divides the ranges of a comparison into calls that keep writes waiting only for a moment."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import TypeVar

T = TypeVar("T")

SLICE_SECONDS = 0.1
_MIN_RANGES = 4
_MAX_GROWTH = 16


class RangeSlices:
    """Yields slices that cover ``count`` ranges, and one empty slice if there are none.

    The first one is small. Each further one should take about `SLICE_SECONDS`, if the work for each is `timed`.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        self._size = _MIN_RANGES

    def __iter__(self) -> Iterator[slice]:
        start = 0
        while True:
            stop = min(start + self._size, self._count)
            yield slice(start, stop)
            if stop == self._count:
                return
            start = stop

    def timed(self, work: Callable[[], T]) -> Callable[[], T]:
        """The time is taken in the thread that does the work, so that waiting for a turn does not count."""

        def run() -> T:
            began = time.monotonic()
            result = work()
            seconds = time.monotonic() - began
            growth = _MAX_GROWTH if seconds * _MAX_GROWTH < SLICE_SECONDS else SLICE_SECONDS / seconds
            self._size = max(_MIN_RANGES, int(self._size * growth))
            return result

        return run
