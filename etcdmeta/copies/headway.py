"""Whether a try of a copy has come further than all earlier ones. Such a try does not count as a failure."""

from __future__ import annotations

from typing import Any

from etcdmeta.copies.copy_requests import CopyKey, RequestedCopy, find_requested_copy
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus


class Headway:
    """The furthest positions that the tries of one copy have reached. ``has_advanced``: the present try has raised one.

    A copy may have several *measures*, such as one for files and one for rows. The positions of a measure must be
    comparable. Neither live writes nor the same bytes again may raise one, or a copy that cannot end would never fail.
    """

    def __init__(self) -> None:
        self.has_advanced = False
        self.has_shortened_attempt = False
        """Whether this try has left less work to its attempt. That may be work which an earlier attempt had done."""
        self.follows_reports = True
        """A transfer that knows better positions than those in its reports sets this to False."""
        self._furthest: dict[str, Any] = {}
        self._next_starts: dict[str, Any] = {}

    def begin_try(self) -> None:
        self.has_advanced = self.has_shortened_attempt = False
        self._furthest |= self._next_starts

    def reach(self, measure: str, position: Any) -> None:
        """Notes that the copy has come so far."""
        if measure not in self._furthest or position > self._furthest[measure]:
            self._furthest[measure] = position
            self.has_advanced = True

    def reach_in_growing_work(self, measure: str, position: Any) -> None:
        """Like `reach`, for a position that falls back when work is added. The next try must pass only this one.

        So a try has advanced if it has done more than was added since the last one.
        """
        self.reach(measure, position)
        self._next_starts[measure] = position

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
        elif done:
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
