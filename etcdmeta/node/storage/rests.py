"""The rest after a step of work in the background that must keep up with the writes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from etcdmeta import clock
from etcdmeta.node.times import NodeTimes

_CHECK_SECONDS = 0.02


async def rest_after_step(worked_seconds: float, is_busy: Callable[[], bool], times: NodeTimes) -> None:
    """Only time in which the node is not busy counts, or it would become slower. The rest still ends under any load."""
    worked_seconds = min(worked_seconds, times.hang)  # A longer step has mostly waited.
    until = clock.monotonic() + worked_seconds * times.rest_per_work
    left = worked_seconds * times.yield_per_work
    while left > 0 and clock.monotonic() < until:
        pause = min(left, _CHECK_SECONDS)
        await asyncio.sleep(pause)
        if not is_busy():
            left -= pause
