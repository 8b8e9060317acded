"""The monotonic clock of `node`, `copies` and `replication`. A test can replace it.

Coroutines wait with asyncio's timers, so a test gives its event loop the same time. The time of day is not here,
because it can differ between nodes: each has its own in ``store.internal.clock``.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol


class MonotonicClock(Protocol):
    """The part of the module `time` that a replacement needs."""

    def monotonic(self) -> float: ...

    def sleep(self, seconds: float, /) -> None: ...


_current: MonotonicClock = time


def monotonic() -> float:
    """Returns the seconds since an arbitrary moment."""
    return _current.monotonic()


def counter() -> int:
    """Returns nanoseconds of the hardware, for comparing durations between machines.

    A time service changes the rate of the monotonic clock by up to 8 % while it corrects the time of day.
    """
    return time.clock_gettime_ns(time.CLOCK_MONOTONIC_RAW)


def sleep(seconds: float) -> None:
    """Blocks the calling thread."""
    _current.sleep(seconds)


@contextmanager
def replace_clock(replacement: MonotonicClock) -> Iterator[None]:
    """Makes the whole process use another clock during the block."""
    global _current
    previous, _current = _current, replacement
    try:
        yield
    finally:
        _current = previous
