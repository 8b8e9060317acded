"""`SlowOwners`: what the reads of a node have learned about the speed of owners."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from typing import Any, NamedTuple

from etcdmeta import clock
from etcdmeta.dataplane.times import DataPlaneTimes

MAX_PATIENCE_SECONDS = 5.0
MAX_EXTRA_REQUESTS = 4
"""To one node at the same time."""


class _Wait(NamedTuple):
    seconds: float
    ended_at: float


class SlowOwners:
    """Decides which owner a read asks first, and when it asks another one as well. Belongs to one event loop.

    An *extra request* asks for a page that another owner is still working on. It helps if that owner hangs. If all
    owners are loaded, it only adds to the load. So there are few at a time, and they come later when they did not help.
    """

    def __init__(self, times: DataPlaneTimes) -> None:
        self._times = times
        self._stalled_at: dict[int, float] = {}
        self._extra_waits: dict[int, _Wait] = {}
        self._extra_requests: defaultdict[int, set[asyncio.Future[Any]]] = defaultdict(set)

    def record_stall(self, node_id: int) -> None:
        """Remembers that the node gave no answer, or that an owner which was asked later answered first."""
        self._stalled_at[node_id] = clock.monotonic()

    def last_stall(self, node_id: int) -> float:
        """A key for sorting, by which the node that stalled last comes last."""
        stalled_at = self._stalled_at.get(node_id, -math.inf)
        return stalled_at if self._is_recent(stalled_at) else -math.inf

    def record_extra_wait(self, node_id: int, seconds: float) -> None:
        """Remembers that an extra request to the node needed ``seconds`` for a page, or was of no use in that time."""
        self._extra_waits[node_id] = _Wait(seconds, clock.monotonic())

    def patience_before(self, node_id: int) -> float:
        """The seconds that a read waits for other owners before it makes an extra request to this node."""
        wait = self._extra_waits.get(node_id)
        if wait is None or not self._is_recent(wait.ended_at):
            return self._times.read_patience
        return max(self._times.read_patience, min(2 * wait.seconds, MAX_PATIENCE_SECONDS))

    def add_extra_request(self, node_id: int, request: asyncio.Future[Any]) -> None:
        running = self._extra_requests[node_id]
        running.add(request)
        request.add_done_callback(running.discard)

    def find_blocking_requests(self, node_id: int) -> set[asyncio.Future[Any]]:
        """The extra requests of which one must end before the node may get another. Empty if it may get one now."""
        running = self._extra_requests[node_id]
        return set(running) if len(running) >= MAX_EXTRA_REQUESTS else set()

    def _is_recent(self, moment: float) -> bool:
        return clock.monotonic() - moment < self._times.slow_owner_memory
