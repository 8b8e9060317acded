"""Decides which of a node's shards it verifies next. It has no clock: times are nanoseconds since 1970."""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass
from enum import IntEnum

from etcdmeta.copies.retries import Retries
from etcdmeta.copies.shard_copies import Copy, ShardCopies, read_shards
from etcdmeta.model.durations import HOUR, MINUTE, SECOND
from etcdmeta.model.tables import PolicyChildRow
from etcdmeta.model.verification_record import Verification
from etcdmeta.model.verification_results import find_reported_time

_NEWEST_GROUPS = 2
"""How many of a policy's groups that have begun count as new. The last but one may have taken points until a stop."""
_DISCARDS_AT_ONCE = 200


class Cause(IntEnum):
    """Why a shard is verified. A lower number comes first."""

    FORCED_CHANGE = 0
    START = 1
    HEALED = 2
    COLD = 3
    PERIOD = 4


@dataclass(slots=True, eq=False)
class OwnShard:
    """A shard that the node owns, in any status.

    - ``verified_at``: when the node began to share the copy that it serves now, the last time that this succeeded.
    - ``trigger``: an event that still needs a verification.
    - ``changes``: counts the events that make a running verification worthless.
    - ``not_before``: no attempt is made before this time.
    - ``place``: its cause and time in the queues. None if it is in none.
    """

    shard: ShardCopies
    copy: Copy
    not_before: int = 0
    verified_at: int | None = None
    trigger: Cause | None = None
    changes: int = 0
    place: tuple[Cause, int] | None = None


class VerificationSchedule:
    """The shards of one node in one epoch. With ``period`` None, none is ever due, but their times are still kept."""

    def __init__(self, node_id: int, period: int | None, first_retry: float) -> None:
        self.shards: dict[int, OwnShard] = {}
        self._node_id = node_id
        self._is_on = period is not None
        self._period = period or 0
        self._interval = self._period * 3 // 4
        """The last quarter of the period is left for the work, and for waiting."""
        self._settling_time = min(MINUTE, self._period // 2)
        self._queues: dict[Cause, list[tuple[int, int]]] = {cause: [] for cause in Cause}
        """Heaps of time and shard id. An entry counts only while it is the ``place`` of its shard."""
        self._put_aside: set[int] = set()
        self._retries: Retries[int] = Retries(first_retry, longest=min(HOUR, self._period // 8) / SECOND)

    # --- Following the metadata

    def load_group(self, row: PolicyChildRow, record: Verification | None, now: int) -> None:
        """Adds a group at the start. ``record`` has the times of earlier runs."""
        for shard in read_shards(row, self._node_id):
            copy = shard.copy_of(self._node_id)
            if copy is None:
                continue
            own = self.shards[shard.id] = OwnShard(shard, copy, not_before=now + self._settling_time)
            if record is not None and copy.serves and not copy.damage:
                own.verified_at = find_reported_time(record, shard.id, shard.group.create_revision, copy.since)
            if own.verified_at is not None:
                own.not_before = 0
            changed_at = max([shard.lost_at, *(each.since for each in shard.copies if each.serves)])
            if shard.lost_at and (own.verified_at or 0) < changed_at:
                self._trigger(own, Cause.FORCED_CHANGE)
            else:
                self._enqueue(own)

    def update_group(self, before: PolicyChildRow | None, after: PolicyChildRow | None, now: int) -> None:
        """Follows one change of a group. None means that it does not exist."""
        old_shards = read_shards(before, self._node_id)
        former = {shard.id: self.shards.pop(shard.id) for shard in old_shards if shard.id in self.shards}
        for shard in read_shards(after, self._node_id):
            copy = shard.copy_of(self._node_id)
            if copy is None:
                continue
            own = self.shards[shard.id] = former.get(shard.id) or OwnShard(shard, copy)
            if shard.id not in former:
                self._add(own, now)
            elif shard != own.shard:
                self._change(own, shard, copy, now)
        for shard_id in former:
            if shard_id not in self.shards:
                self._retries.forget(shard_id)

    def _add(self, own: OwnShard, now: int) -> None:
        own.not_before = now + self._settling_time
        if own.shard.lost_at and own.copy.serves:
            self._trigger(own, Cause.FORCED_CHANGE)
        else:
            self._enqueue(own)

    def _change(self, own: OwnShard, shard: ShardCopies, copy: Copy, now: int) -> None:
        old_shard, old_copy = own.shard, own.copy
        own.shard, own.copy = shard, copy
        has_new_loss = shard.lost_at != old_shard.lost_at
        is_other_copy = (copy.attempt, copy.serves, copy.damage) != (old_copy.attempt, old_copy.serves, old_copy.damage)
        if has_new_loss or is_other_copy:
            own.changes += 1
            own.verified_at = None
            own.not_before = 0 if own.trigger is not None else now + self._settling_time
        has_new_server = not shard.intact_attempts() <= old_shard.intact_attempts()
        if has_new_loss or (shard.lost_at and has_new_server):
            self._trigger(own, Cause.FORCED_CHANGE)
        elif old_copy.damage and not copy.damage:
            self._trigger(own, Cause.HEALED)
        else:
            self._enqueue(own)

    def note_starts(self, node_ids: Collection[int], now: int) -> None:
        """These nodes have started, perhaps with an older version of the files that they wrote last."""
        served = [own for own in self.shards.values() if own.copy.serves]
        begun: defaultdict[int, set[int]] = defaultdict(set)
        for own in served:
            if own.shard.group.start <= now:
                begun[own.shard.group.policy_id].add(own.shard.group.start)
        oldest = {policy_id: min(heapq.nlargest(_NEWEST_GROUPS, starts)) for policy_id, starts in begun.items()}
        for own in served:
            group = own.shard.group
            is_new = group.start >= oldest.get(group.policy_id, group.start)
            if is_new and any(copy.node_id in node_ids for copy in own.shard.copies):
                self._trigger(own, Cause.START)

    def note_returns(self, node_ids: Collection[int]) -> None:
        """These nodes are back, so what has failed because of them need not wait any longer."""
        for shard_id in self._retries:
            own = self.shards[shard_id]
            if any(copy.node_id in node_ids for copy in own.shard.copies):
                own.not_before = 0
                self._enqueue(own)

    def resume(self) -> None:
        """The shards that were put aside get another chance."""
        shard_ids, self._put_aside = self._put_aside, set()
        for own in filter(None, map(self.shards.get, shard_ids)):
            self._enqueue(own)

    # --- Taking work

    def discard_some_outdated(self) -> bool:
        """Removes a limited number of outdated entries from the heads of the queues. Returns whether more may follow.

        Otherwise `find_due` removes them all at once, which takes long after a change of many shards.
        """
        left = _DISCARDS_AT_ONCE
        for cause in Cause:
            while left and self._discard_head_if_outdated(cause):
                left -= 1
        return not left

    def find_due(self, now: int) -> tuple[OwnShard, Cause] | None:
        """The shard to verify next. It stays due until its result is noted, or it is put aside."""
        for cause in Cause:
            head = self._find_head(cause)
            if head is not None and head[0] <= now:
                return self.shards[head[1]], cause
        return None

    def find_next_time(self) -> int | None:
        """When the next shard is due."""
        return min((time for time, _ in filter(None, map(self._find_head, Cause))), default=None)

    def is_late(self, own: OwnShard, now: int) -> bool:
        """Whether half of the time that was left for the work is used up."""
        return own.verified_at is not None and now - own.verified_at > (self._interval + self._period) // 2

    def put_aside(self, own: OwnShard) -> None:
        """The shard cannot be verified now. It waits until it changes, or until `resume`."""
        own.place = None
        self._put_aside.add(own.shard.id)

    def note_success(self, own: OwnShard, began_at: int) -> None:
        if own.copy.serves and own.shard.find_running_copy() is None:
            own.verified_at = began_at
        own.trigger, own.not_before = None, 0
        self._retries.forget(own.shard.id)
        self._enqueue(own)

    def note_failure(self, own: OwnShard, now: int) -> int:
        """Returns how many attempts in a row have failed."""
        retry = self._retries.note_failure(own.shard.id, now / SECOND)
        own.not_before = int(retry.due_at * SECOND)
        self._enqueue(own)
        return retry.failures

    def note_withheld_rows(self, own: OwnShard, now: int) -> None:
        """All else was shared, and another attempt would only find the same rows."""
        own.trigger, own.not_before = None, now + self._interval
        self._retries.forget(own.shard.id)
        self._enqueue(own)

    # --- The queues

    def _trigger(self, own: OwnShard, cause: Cause) -> None:
        own.trigger = cause if own.trigger is None else min(own.trigger, cause)
        own.changes += 1
        own.not_before = 0
        self._retries.forget(own.shard.id)
        self._enqueue(own)

    def _enqueue(self, own: OwnShard) -> None:
        place = self._find_place(own)
        if place is not None and place != own.place:
            cause, time = place
            heapq.heappush(self._queues[cause], (time, own.shard.id))
        own.place = place

    def _find_place(self, own: OwnShard) -> tuple[Cause, int] | None:
        if not self._is_on:
            return None
        if own.trigger is not None:
            return own.trigger, own.not_before
        if not own.copy.serves:
            return None
        if own.verified_at is None:
            return Cause.PERIOD, own.not_before
        next_time = own.verified_at + self._interval
        cold_at = own.shard.group.end + self._settling_time  # points that were on their way have arrived by then
        if own.verified_at < cold_at < next_time:
            return Cause.COLD, max(cold_at, own.not_before)
        return Cause.PERIOD, max(next_time, own.not_before)

    def _find_head(self, cause: Cause) -> tuple[int, int] | None:
        """The time and the id of the first shard in a queue."""
        while self._discard_head_if_outdated(cause):
            pass
        return next(iter(self._queues[cause]), None)

    def _discard_head_if_outdated(self, cause: Cause) -> bool:
        queue = self._queues[cause]
        if not queue:
            return False
        time, shard_id = queue[0]
        own = self.shards.get(shard_id)
        if own is not None and own.place == (cause, time):
            return False
        heapq.heappop(queue)
        return True
