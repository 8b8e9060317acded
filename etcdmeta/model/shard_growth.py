"""How fast the shards of a policy grow, and how large they are, by the sizes that the nodes have reported."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.durations import MINUTE, WEEK
from etcdmeta.model.shard_index import ShardRef
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.timeindex import Span

_RECENT_GROUPS: Final = 3
_RECENT_TIME: Final = WEEK
"""The time for which a group counts as recent. Otherwise a quiet weekend would plan the group for Monday."""
OVERSIZE_FACTOR: Final = 2
"""A shard is *oversized* above this multiple of its policy's shard size. That is four times what was planned."""
_REPORT_PATIENCE: Final = 15 * MINUTE
"""Three periods of the reports of sizes, in a small cluster."""


class UnmeasuredShard(NamedTuple):
    """A shard of unknown size. ``since``: when its group has begun, and all these owners have begun to serve."""

    since: int
    node_ids: tuple[int, ...]


def measure_growth(policy: PolicyView, now: int, least_length: int) -> float | None:
    """Returns the bytes per nanosecond of the fastest recent group. None if no group has a known size.

    The recent groups are those that have taken the points of the last week, and at least the last three of known size.

    A group counts as if all its shards were as large as its largest. So the result, divided by the number of shards in
    a new group, is the growth of that group's largest shard.

    A group counts as having lasted at least ``least_length``, because the first bytes of a shard are mostly overhead.
    """
    rates: list[float] = []
    for span in policy.spans_until(now):
        if len(rates) >= _RECENT_GROUPS and span.end <= now - _RECENT_TIME:
            break
        if measured := _measure_group(policy, span, now):
            rates.append(measured[0] / max(measured[1], least_length))
    return max(rates, default=None)


def measure_surge(policy: PolicyView, now: int, least_length: int) -> float:
    """Returns the growth that the latest group may have reached by now. An unknown size counts as 0.

    Its average hides a load that has jumped just before its end. So whatever it has beyond the growth of the group
    before it counts as written within ``least_length``, or in a long group, where chance adds more, within a 24th.
    """
    measured = (_measure_group(policy, span, now) or (0, 1) for span in policy.spans_until(now))
    (size, elapsed), (size_before, length_before) = next(measured, (0, 1)), next(measured, (0, 1))
    usual = size_before / length_before
    return usual + max(0, size - usual * elapsed) / max(least_length, elapsed / 24)


def _measure_group(policy: PolicyView, span: Span, now: int) -> tuple[int, int] | None:
    """Returns the bytes with which a group counts, and for how long it has taken points. None if they are unknown."""
    size = policy.snapshot.derive_from_group_sizes(span.id, _count_largest_copy_for_all)
    return None if size is None else (size, min(span.end, now) - span.start)


def _count_largest_copy_for_all(shards: list[list[int]]) -> int | None:
    return max(chain(*shards)) * len(shards) if any(shards) else None


def list_oversized(policy: PolicyView) -> Mapping[int, int]:
    """Returns the sizes of the policy's oversized shards, by their ids.

    Only groups that were created since the policy's last change count. Earlier ones were made for other settings, and
    no shard can be divided, so they could otherwise keep the cluster degraded for ever.
    """
    return policy.snapshot.derive_from_sizes(("oversized", policy.id), partial(_find_oversized, policy))


def _find_oversized(policy: PolicyView) -> dict[int, int]:
    snapshot, limit = policy.snapshot, OVERSIZE_FACTOR * policy.shard_size
    if not 0 < limit < snapshot.derive_from_sizes("largest", snapshot.largest_copy_size):
        return {}
    sizes, groups, changed_at = snapshot.size_sums().by_shard, snapshot.tables.groups, policy.mod_revision
    return {
        shard_id: size
        for _, group_id, shard_id in _list_shards(policy)
        if (size := sizes.get(shard_id, 0)) > limit and groups[group_id][2] > changed_at  # its create revision
    }


def _list_shards(policy: PolicyView) -> Iterator[ShardRef]:
    patterns = policy.snapshot.shard_index().sections.get((policy.database.id, policy.id, False), {})
    return chain.from_iterable(patterns.values())


def list_unmeasured(policy: PolicyView) -> Sequence[UnmeasuredShard]:
    """Returns the shards of a policy's live groups that have serving owners, none of which has reported a size."""
    return policy.snapshot.derive_from_sizes(("unmeasured", policy.id), lambda: list(_find_unmeasured(policy)))


def _find_unmeasured(policy: PolicyView) -> Iterator[UnmeasuredShard]:
    snapshot, known = policy.snapshot, policy.snapshot.size_sums().by_shard
    for group_id in {group_id for _, group_id, shard_id in _list_shards(policy) if shard_id not in known}:
        group = snapshot.group(group_id)
        for shard in group.shards:
            if shard.id not in known and (owners := shard.serving_owners()):
                since = max([group.start, *(owner.since for owner in owners if owner.since is not None)])
                yield UnmeasuredShard(since, tuple(owner.node_id for owner in owners))


def select_overdue(snapshot: Snapshot, shards: Iterable[UnmeasuredShard], now: int) -> Iterator[UnmeasuredShard]:
    """Leaves out the shards whose owners may only be waiting for their next reports."""
    owned_by = now - int(ClusterSize.of(snapshot).report_period(_REPORT_PATIENCE))
    return (shard for shard in shards if shard.since < owned_by)
