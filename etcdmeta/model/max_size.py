"""Retention by size: how large a policy is, and which of its groups exceed its max size.

Groups are deleted by reported numbers and without a person, so every doubt keeps them:

- A shard counts only with the settled part of a size that is believed (`etcdmeta.model.counted_sizes`). A shard of
  unknown size counts as 0.
- Groups of the future neither count nor are deleted, because the clock of a client may be years ahead.
- A group counts with at most half the max size. Otherwise a large one would be deleted as soon as it has ended, with
  points that are minutes old. The newest group, which is usually that of the present, is never deleted.
- A truncated group may have points up to its original end, so it goes after the successors that end by then. Until
  that time it stays, and counts together with the newest group.
- Above twice its max size, a policy loses nothing unless the disks or an operator confirm the sum. Real growth is
  mostly gradual, so the only copy of a shard, or every node, may report too much.

Sizes are in bytes, and times in nanoseconds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

from etcdmeta.model.counted_sizes import Counting, check_disk
from etcdmeta.model.entities import ShardGroup
from etcdmeta.model.size_totals import SizeTotal
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.times import MIN_TIME

_PLAUSIBLE_FACTOR: Final = 2
"""The multiple of the max size up to which the reports need no confirmation."""
_TOLERATED_PART: Final = 0.1
"""The part of the max size that the disks may lack. A compaction can come between the sizes and the look at a disk."""


class GroupSize(NamedTuple):
    """A live group with one copy of each of its shards. ``end`` is its original end, also if it is truncated.

    `CountedSize` describes the sizes.
    """

    id: int
    start: int
    end: int
    size: SizeTotal
    settled_bytes: int
    surplus_bytes: int


@dataclass(frozen=True, slots=True)
class PolicyUsage:
    """The sizes of a policy's live groups, in comparison with a max size that is not 0.

    - ``groups``: those that have begun, in the order of their ends. That is the order of their deletion.
    - ``future``: the others.
    - ``kept_from``: the groups that end then or later always stay. These are the newest, and those that have not ended.
    - ``unconfirmed``: the `DiskCheck.unconfirmed_bytes` of each node on whose reports the sizes rest.
    - ``unbelieved_nodes``: the owners whose sizes do not count.
    """

    max_size: int
    groups: Sequence[GroupSize]
    future: Sequence[GroupSize]
    kept_from: int
    unconfirmed: Mapping[int, float]
    unbelieved_nodes: Collection[int]

    @property
    def size(self) -> SizeTotal:
        """The sum of the groups that have begun."""
        return add_up(self.groups)

    @property
    def settled_bytes(self) -> int:
        """The part of `size` for which groups are deleted."""
        return sum(group.settled_bytes for group in self.groups)

    @property
    def is_implausible(self) -> bool:
        """Whether the policy is so far above its max size that a deletion needs the consent of an operator."""
        is_confirmed = sum(self.unconfirmed.values()) <= _TOLERATED_PART * self.max_size
        return not is_confirmed and self.settled_bytes > _PLAUSIBLE_FACTOR * self.max_size

    def find_excess(self) -> list[GroupSize]:
        """Returns the oldest groups, without which the policy fits. The caller must also ask `is_implausible`."""
        kept = sum(group.settled_bytes for group in self.groups if group.end >= self.kept_from)
        older = [group for group in self.groups if group.end < self.kept_from]
        counted = sum(map(self._count, older)) + min(kept, self.max_size / 2)
        excess = []
        for group in older:
            if counted <= self.max_size:
                break
            excess.append(group)
            counted -= self._count(group)
        return excess

    def find_oversized(self) -> list[GroupSize]:
        """Returns the groups that count with less than their size."""
        return [group for group in self.groups if group.settled_bytes > self._count(group)]

    def without(self, group_ids: Collection[int]) -> PolicyUsage:
        """Returns the usage after the deletion of these groups."""
        return replace(self, groups=[group for group in self.groups if group.id not in group_ids])

    def forecast_excess(self) -> list[GroupSize]:
        """Returns the most groups that retention deletes without an operator, now or when the sizes have settled."""
        return max(([] if each.is_implausible else each.find_excess() for each in (self, self.once_settled())), key=len)

    def once_settled(self) -> PolicyUsage:
        """Returns the usage that follows if no size falls any more."""
        return replace(self, groups=[group._replace(settled_bytes=group.size.min_bytes) for group in self.groups])

    def ended_by(self, time: int) -> PolicyUsage:
        """Returns the usage of only those groups that had ended by that time."""
        return replace(self, groups=[group for group in self.groups if group.end <= time])

    def _count(self, group: GroupSize) -> float:
        return min(group.settled_bytes, self.max_size / 2)


def add_up(groups: Iterable[GroupSize]) -> SizeTotal:
    """Returns the size of these groups together."""
    sizes = [group.size for group in groups]
    return SizeTotal(sum(size.min_bytes for size in sizes), sum(size.unknown for size in sizes))


def measure_usage(policy: PolicyView, now: int, max_size: int = 0) -> PolicyUsage:
    """Measures all live groups of a policy. A ``max_size`` other than 0 replaces that of the policy."""
    snapshot = policy.snapshot
    counting = Counting.of(snapshot, find_owners(policy))
    groups, node_ids = snapshot.derive_from_sizes((counting, policy.id), partial(_measure_groups, policy, counting))
    newest = next(policy.spans_until(now), None)
    return PolicyUsage(
        max_size=max_size or policy.max_size,
        groups=[group for group in groups if group.start <= now],
        future=[group for group in groups if group.start > now],
        kept_from=now + 1 if newest is None else min(now + 1, newest.end),
        unconfirmed={node_id: check_disk(snapshot, node_id).unconfirmed_bytes for node_id in node_ids},
        unbelieved_nodes=counting.unbelieved_nodes,
    )


def _measure_groups(policy: PolicyView, counting: Counting) -> tuple[Sequence[GroupSize], set[int]]:
    groups, node_ids = [], set[int]()
    for span in policy.spans(original=True):
        size, settled, surplus, owners = policy.snapshot.derive_from_group_sizes(span.id, counting)
        groups.append(GroupSize(span.id, span.start, span.end, size, settled, surplus))
        node_ids |= owners
    return sorted(groups, key=lambda group: (group.end, -group.start, -group.id)), node_ids


def find_owners(policy: PolicyView) -> Collection[int]:
    """Returns the ids of the nodes that own a shard in one of the policy's live groups."""
    return policy.snapshot.owner_counts_by_policy().get((policy.database.id, policy.id), {}).keys()


def find_oldest_time(policy: PolicyView) -> int | None:
    """Returns the start of the policy's oldest live group. None if it has no groups."""
    return min((span.start for span in policy.spans()), default=None)


# --- After a deletion


def find_boundary_group(policy: PolicyView) -> ShardGroup | None:
    """Returns the deleted group before whose effective end the policy takes no late points. None if there is none.

    A new group before that time would be the next to be deleted. The boundary is not stored in the policy, because each
    change of that record makes an expiry by age unusual (`etcdmeta.model.expiry`). It is gone when the max size is
    higher than at the last deletion.
    """
    deleted = [group for group in policy.deleted_groups() if group.exceeded_max_size] if policy.max_size else []
    last = max(deleted, key=lambda group: (group.deleted_at, group.effective_end), default=None)
    if last is None or last.exceeded_max_size < policy.max_size:
        return None
    # The last deletion may have been that of an older group, which an earlier release or an operator had created.
    applicable = (group for group in deleted if group.exceeded_max_size >= policy.max_size)
    return max(applicable, key=lambda group: (group.effective_end, group.id))


def find_start_by_size(policy: PolicyView, now: int) -> int:
    """Returns the earliest time of which the policy takes points, as far as its max size decides that.

    That is the start of the first live group after the `find_boundary_group`. A group for a gap before it would be the
    next to be deleted, too, and could reach back into the deleted time.
    """
    starts = policy.snapshot.derive_from_sizes(("starts", policy.id), partial(_list_starts, policy))
    return max((start for start in starts if start <= now), default=MIN_TIME)  # The clocks may have been ahead.


def _list_starts(policy: PolicyView) -> list[int]:
    if (boundary := find_boundary_group(policy)) is None:
        return []
    end = boundary.effective_end
    return [end, min((span.start for span in policy.spans() if span.start >= end), default=end)]


def find_deleted_for_size(snapshot: Snapshot, shard_ids: Iterable[int]) -> dict[int, int]:
    """Returns those of the shards whose group was deleted for its policy's size, with the time of the deletion."""
    group_ids = {shard_id: snapshot.tables.shards.get(shard_id) for shard_id in shard_ids}
    groups = (snapshot.part_of_group(group_id) for group_id in set(group_ids.values()) if group_id is not None)
    times = {group.id: group.deleted_at for group in groups if group.exceeded_max_size and group.deleted_at is not None}
    return {shard_id: times[group_id] for shard_id, group_id in group_ids.items() if group_id in times}
