"""`SettledSizes`: which part of each copy's size has lasted, so that retention may delete other data for it.

Points that are sent again make the files of most engines grow until a compaction. So growth has to wait:

- while the engine says that the size is not settled, but for at most a day, or steady overwrites would switch
  retention off;
- if the engine cannot say, for an hour, provided that the group has ended. The writes of the present are mostly new.

A size that falls counts at once.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from etcdmeta.copies.times import CopyTimes
from etcdmeta.errors import RecordUnreadable
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.size_record import ShardSize
from etcdmeta.model.snapshot import Snapshot

_STEPS_PER_WAIT = 60
"""A shard that keeps growing has at most twice as many. Some of its growth then counts a 60th of the wait later."""


class _Step(NamedTuple):
    """The copy has had at least this size ever since that time."""

    size: int
    since: float


class SettledSizes:
    """Follows the copies of one node. Waits are in monotonic seconds, and begin again when the node starts."""

    def __init__(self, times: CopyTimes, node_id: int) -> None:
        self.due_at = math.inf
        """When `update` has another result even for the same sizes."""
        self._times = times
        self._node_id = node_id
        self._settled: dict[int, int] = {}
        self._steps: dict[int, list[_Step]] = {}
        """The growth of each copy beyond its settled size. Both the sizes and the times ascend."""

    def update(self, snapshot: Snapshot, sizes: Mapping[int, ShardSize], now: int, seconds: float) -> dict[int, int]:
        """Takes the sizes at the real time ``now``, and the monotonic ``seconds``. Returns the settled ones below."""
        self.due_at = math.inf
        steps, self._steps = self._steps, {}
        for shard_id, size in sizes.items():
            settled = size.bytes if size.is_settled else self._settled.get(shard_id)
            if settled is None:
                settled = self._find_reported(snapshot, shard_id)
            if settled < size.bytes and (wait := self._choose_wait(snapshot, shard_id, size, now)):
                waiting = _add_step(steps.get(shard_id, []), _Step(size.bytes, seconds), wait / _STEPS_PER_WAIT)
                while waiting and waiting[0].since + wait <= seconds:
                    settled = waiting.pop(0).size
                if waiting:
                    self._steps[shard_id] = waiting
                    self.due_at = min(self.due_at, waiting[0].since + wait)
            else:
                settled = size.bytes
            self._settled[shard_id] = settled
        return {shard_id: self._settled[shard_id] for shard_id in self._steps}

    def keep_only(self, shard_ids: Iterable[int]) -> None:
        """Forgets the other copies. Name those, too, whose size is only unknown at present."""
        for shard_id in self._settled.keys() - shard_ids:
            del self._settled[shard_id]

    def _find_reported(self, snapshot: Snapshot, shard_id: int) -> int:
        """Returns the settled size from before a restart. A new copy begins with that of the others, if any."""
        if (own := snapshot.reported_copy(shard_id, self._node_id)) is not None:
            return own.settled_bytes
        others = filter(None, (snapshot.reported_copy(shard_id, node_id) for node_id in snapshot.tables.size_pages))
        return min((copy.settled_bytes for copy in others), default=0)

    def _choose_wait(self, snapshot: Snapshot, shard_id: int, size: ShardSize, now: int) -> float:
        try:
            found = find_live_shard(snapshot, shard_id)
        except RecordUnreadable:  # The store reports it, and it must not hold up the other sizes.
            return self._times.longest_settling
        if found is None:
            return 0  # Nothing counts these files.
        if size.is_settled is not None:
            return self._times.longest_settling
        group, _ = found
        return self._times.lasting_growth if group.effective_end <= now else 0


def _add_step(steps: list[_Step], new: _Step, least_distance: float) -> list[_Step]:
    lower = [step for step in steps if step.size < new.size]
    if len(lower) < len(steps):
        return [*lower, new._replace(since=steps[len(lower)].since)]
    if len(lower) > 1 and new.since - lower[-2].since < least_distance:
        lower.pop()
    return [*lower, new]
