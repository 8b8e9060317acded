"""`RangeSlices`: divides the ranges of a comparison into calls that keep writes waiting only for a moment."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TypeVar

from etcdmeta import clock

T = TypeVar("T")

_MAX_SLICE_SECONDS = 0.8
_MIN_RANGES = 4
_MAX_GROWTH = 16


class RangeSlices:
    """Yields slices that cover ``count`` ranges, and one empty slice if there are none.

    The first one is small. If the work for each is `timed`, the second one takes about ``seconds``, and each
    further one twice as long, up to a limit. So a disk that is slow for any call does not need many of them.
    """

    def __init__(self, count: int, seconds: float) -> None:
        self._count = count
        self._size = _MIN_RANGES
        self._seconds = seconds

    def __iter__(self) -> Iterator[slice]:
        start = 0
        while True:
            stop = min(start + self._size, self._count)
            yield slice(start, stop)
            if stop == self._count:
                return
            start = stop

    def timed(self, work: Callable[[], T]) -> Callable[[], T]:
        """Makes the work time itself, in its thread, so that waiting for a turn does not count."""

        def run() -> T:
            began = clock.monotonic()
            result = work()
            seconds = clock.monotonic() - began
            growth = _MAX_GROWTH if seconds * _MAX_GROWTH < self._seconds else self._seconds / seconds
            self._size = max(_MIN_RANGES, int(self._size * growth))
            self._seconds = min(2 * self._seconds, _MAX_SLICE_SECONDS)
            return result

        return run
