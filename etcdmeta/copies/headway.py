"""Whether a try of a copy has come further than all earlier ones. Such a try does not count as a failure."""

from __future__ import annotations

import math
from typing import Any

from etcdmeta import clock
from etcdmeta.copies.copy_requests import CopyKey, RequestedCopy, find_requested_copy
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus

_LEAST_GAIN = 1.1
"""For bytes without a total. Live writes make an export longer each time, but cannot keep doing so by this factor."""


class Headway:
    """The furthest positions that the tries of one copy have reached, and what its present try has achieved.

    A copy may have several *measures*, such as one for files and one for rows. The positions of a measure must be
    comparable. Neither live writes nor the same bytes again may raise one, or a copy that cannot end would never fail.

    - ``has_advanced``: the try has raised a position. The attempt goes on, and earlier failures no longer count.
    - ``has_left_less_work``: it has done only what an earlier try had, but the next need not. The attempt goes on.
    - ``has_lost_link``: its connection has failed. The attempt goes on if the copy has advanced shortly before.
    - ``follows_reports``: False if the transfer knows better positions than those in its reports.
    """

    def __init__(self) -> None:
        self.has_advanced = self.has_left_less_work = self.has_lost_link = False
        self.follows_reports = True
        self.advanced_at = -math.inf
        """By `clock.monotonic`."""
        self._furthest: dict[str, Any] = {}
        self._reached_now: dict[str, Any] = {}
        self._reached_before: dict[str, Any] = {}

    def begin_try(self) -> None:
        self.has_advanced = self.has_left_less_work = self.has_lost_link = False
        self._reached_before = self._reached_now.copy()

    def reach(self, measure: str, position: Any) -> None:
        """Notes that the copy has come so far."""
        self._reached_now[measure] = position
        if measure not in self._furthest or position > self._furthest[measure]:
            self._furthest[measure] = position
            self.has_advanced, self.advanced_at = True, clock.monotonic()

    def is_beyond_last_try(self, measure: str, position: Any) -> bool:
        return measure in self._reached_before and position > self._reached_before[measure]

    def find_furthest(self, measure: str, default: Any) -> Any:
        return self._furthest.get(measure, default)

    def note_report(self, done: int | None, total: int | None, fraction: float | None) -> None:
        """Takes the arguments of `CopyJob.report`."""
        if not self.follows_reports:
            return
        if done and total is not None:
            # Live writes raise both numbers, so only their difference counts.
            self.reach("bytes left", -max(0, total - done))
        elif fraction:
            self.reach("fraction", fraction)
        elif done and (self.has_advanced or done > _LEAST_GAIN * self.find_furthest("bytes", default=0)):
            self.reach("bytes", done)


class Headways:
    """The `Headway` of each unfinished copy to a node. It lasts through failed attempts, but not through a restart."""

    def __init__(self, node_id: int) -> None:
        self._node_id = node_id
        self._last_tries: dict[int, tuple[CopyKey, Headway]] = {}

    def begin_try(self, copy: RequestedCopy) -> Headway:
        last_key, headway = self._last_tries.get(copy.shard.id, (None, Headway()))
        follows_failure = copy.owner(self._node_id).retries > 0
        if copy.key != last_key and not follows_failure:
            headway = Headway()
        headway.begin_try()
        self._last_tries[copy.shard.id] = (copy.key, headway)
        return headway

    def forget(self, shard_id: int) -> None:
        self._last_tries.pop(shard_id, None)

    def find_ended(self, snapshot: Snapshot) -> list[int]:
        """The shards at which the node is neither copying nor failed. This can take long, so call it in a thread."""
        unfinished = (OwnerStatus.COPYING, OwnerStatus.FAILED)
        return [
            shard_id
            for shard_id in self._last_tries.copy()
            if not any(find_requested_copy(snapshot, self._node_id, shard_id, status) for status in unfinished)
        ]
