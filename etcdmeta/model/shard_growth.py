"""How fast the shards of a policy grow, by the sizes that the nodes have reported."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from etcdmeta.model.durations import DAY
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.states import SERVING_STATUSES
from etcdmeta.model.timeindex import Span

_RECENT_GROUPS: Final = 3
_RECENT_TIME: Final = DAY
"""The time for which a group counts as recent.

Without it, three short groups of a quiet night would be followed by a long one, which overflows in the morning.
"""


class LargestShard(NamedTuple):
    """The largest shard of a group that has ``shard_count`` shards. ``size`` is in bytes."""

    shard_id: int
    size: int
    shard_count: int


def find_largest_shard(snapshot: Snapshot, group_id: int) -> LargestShard | None:
    """Returns the shard with the greatest `Snapshot.shard_size`, or None if all are unknown. It builds no models."""
    shards = snapshot.decoder.group_placements(snapshot.tables.groups[group_id][0])
    copies = (
        LargestShard(shard_id, size, len(shards))
        for shard_id, statuses in shards
        for node_id, status in statuses.items()
        if status in SERVING_STATUSES and (size := snapshot.copy_size(shard_id, node_id)) is not None
    )
    return max(copies, key=lambda copy: copy.size, default=None)


def list_recent_groups(policy: PolicyView, now: int) -> Iterator[Span]:
    """Yields the groups that have taken the points of the last day, and at least the last three."""
    for count, span in enumerate(policy.spans_until(now)):
        if count >= _RECENT_GROUPS and span.end <= now - _RECENT_TIME:
            return
        yield span


def measure_growth(policy: PolicyView, now: int, least_length: int) -> float | None:
    """Returns the bytes per nanosecond of the fastest recent group. None if none of them has a known size.

    A group counts as if all its shards were as large as its largest. So the result, divided by the number of shards in
    a new group, is the growth of that group's largest shard.

    A group counts as having lasted at least ``least_length``, because the first bytes of a shard are mostly overhead.
    """
    rates = []
    for span in list_recent_groups(policy, now):
        if largest := find_largest_shard(policy.snapshot, span.id):
            elapsed = min(span.end, now) - span.start
            rates.append(largest.size * largest.shard_count / max(elapsed, least_length))
    return max(rates, default=None)
