"""Finds the damaged copies of a cluster, without a model for each shard."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.snapshot import Snapshot


class DamagedCopies(NamedTuple):
    """Shards at which one node is damaged in the same way. ``owner`` is its record in the first of them."""

    owner: ShardOwner
    shard_ids: list[int]


def find_damaged_copies(snapshot: Snapshot) -> Iterator[DamagedCopies]:
    """All damaged owners, except in deleted groups."""
    nodes = frozenset(snapshot.tables.nodes)
    for (database_id, policy_id, is_deleted), patterns in snapshot.shard_index().sections.items():
        if is_deleted or snapshot.tables.policy(database_id, policy_id) is None:
            continue
        for pattern, refs in patterns.items():
            if nodes.issuperset(pattern):
                continue  # all owners are simply active
            _, group_id, first_id = refs[0]
            (first,) = snapshot.part_of_group(group_id, {first_id}).shards
            for owner in first.owners:
                if owner.damage:
                    yield DamagedCopies(owner, [shard_id for _, _, shard_id in refs])


def find_shards_served_damaged(snapshot: Snapshot) -> set[int]:
    """The ids of the shards with a damaged owner that has not stepped back. Its status does not show the damage."""
    return {shard_id for found in find_damaged_copies(snapshot) if found.owner.serves for shard_id in found.shard_ids}


def count_damaged_copies(snapshot: Snapshot) -> Counter[int]:
    """The number of damaged copies by node id."""
    counts: Counter[int] = Counter()
    for found in find_damaged_copies(snapshot):
        counts[found.owner.node_id] += len(found.shard_ids)
    return counts
