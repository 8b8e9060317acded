"""Which shards of a policy have grown too large, and of which no node has reported a size."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.durations import MINUTE
from etcdmeta.model.shard_index import ShardRef
from etcdmeta.model.snapshot import PolicyView, Snapshot

OVERSIZE_FACTOR: Final = 2
"""A shard is *oversized* above this multiple of its policy's shard size. That is four times what was planned."""
_REPORT_PATIENCE: Final = 15 * MINUTE
"""Three periods of the reports of sizes, in a small cluster."""


class UnmeasuredShard(NamedTuple):
    """A shard of unknown size. ``since``: when its group has begun, and all these owners have begun to serve."""

    since: int
    node_ids: tuple[int, ...]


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
