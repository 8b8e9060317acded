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
from contextlib import suppress
from typing import NamedTuple

from etcdmeta.copies.times import CopyTimes
from etcdmeta.errors import RecordUnreadable
from etcdmeta.model.entities import ShardGroup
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
        self.due_at, below = math.inf, {}
        for shard_id, size in sizes.items():
            settled, steps = self._settled.get(shard_id), self._steps.pop(shard_id, [])
            has_grown = not size.is_settled and size.bytes > (settled or 0)
            if has_grown and (wait := self._choose_wait(snapshot, shard_id, size, now)):
                if settled is None:
                    settled = min(size.bytes, self._find_reported(snapshot, shard_id))
                steps = _add_step(steps, _Step(size.bytes, seconds), wait / _STEPS_PER_WAIT)
                while steps and steps[0].since + wait <= seconds:
                    settled = steps.pop(0).size
                if settled < size.bytes:
                    below[shard_id], self._steps[shard_id] = settled, steps
                    self.due_at = min(self.due_at, steps[0].since + wait)
            self._settled[shard_id] = below.get(shard_id, size.bytes)
        return below

    def keep_only(self, shard_ids: Iterable[int]) -> None:
        """Forgets the other copies. Name those, too, whose size is only unknown at present."""
        for shard_id in self._settled.keys() - shard_ids:
            del self._settled[shard_id]
            self._steps.pop(shard_id, None)

    def _choose_wait(self, snapshot: Snapshot, shard_id: int, size: ShardSize, now: int) -> float:
        if size.is_settled is not None:
            return self._times.longest_settling
        group = _find_group(snapshot, shard_id)
        return 0 if group is not None and now < group.effective_end else self._times.lasting_growth

    def _find_reported(self, snapshot: Snapshot, shard_id: int) -> int:
        """Returns the settled size from before a restart. A new copy begins with that of the others, if any."""
        node_ids = {self._node_id}
        if (group := _find_group(snapshot, shard_id)) and (shard := group.shard(shard_id)):
            node_ids.update(shard.former_owners, (owner.node_id for owner in shard.owners))
        copies = filter(None, (snapshot.reported_copy(shard_id, node_id) for node_id in node_ids))
        settled = {copy.node_id: copy.settled_bytes for copy in copies if copy.settled_bytes is not None}
        return settled.get(self._node_id, min(settled.values(), default=0))


def _find_group(snapshot: Snapshot, shard_id: int) -> ShardGroup | None:
    """Returns the shard's group, if any. Files without one wait, too, because a restore can give them one."""
    with suppress(RecordUnreadable):  # The store reports it, and it must not hold up the other sizes.
        return snapshot.find_group_of_shard(shard_id)
    return None


def _add_step(steps: list[_Step], new: _Step, least_distance: float) -> list[_Step]:
    lower = [step for step in steps if step.size < new.size]
    if len(lower) < len(steps):
        return [*lower, new._replace(since=steps[len(lower)].since)]
    if len(lower) > 1 and new.since - lower[-2].since < least_distance:
        lower.pop()
    return [*lower, new]
