"""Reads the owners from stored shard groups, for `etcdmeta.model.shard_index` and `etcdmeta.model.owner_counts`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable
from functools import lru_cache
from itertools import chain

from etcdmeta.model.entities import MAX_FAILED_COPIES
from etcdmeta.model.shard_index import GroupPatterns, OwnerPattern
from etcdmeta.model.states import OwnerStatus
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.pb.views_pb2 import EncodedShardsView, NodeIdsView, OwnersView, ShardIdsView


def count_owners(values: Iterable[bytes]) -> Counter[int]:
    """How many shards each node owns in these groups."""
    return Counter(chain.from_iterable(NodeIdsView.FromString(value).shards.owners.node_ids[:] for value in values))


def has_holders(value: bytes) -> bool:
    """Whether any owner in this group must still pull after a loss or a restore."""
    owners = NodeIdsView.FromString(value).shards.owners
    return bool(owners.holders) or owners.lacks_points


def names_holder(value: bytes, node_id: int) -> bool:
    """Whether any owner in this group must still pull from the node."""
    return node_id in NodeIdsView.FromString(value).shards.owners.holders


def read_group_patterns(value: bytes) -> GroupPatterns:
    """Raises DecodeError. Only a group with an owner that is not simply active is read owner by owner."""
    group, owners = ShardIdsView.FromString(value), OwnersView.FromString(value)
    owners.DiscardUnknownFields()
    ids = group.shards.ids[:]
    patterns = list(map(_plain_pattern, EncodedShardsView.FromString(owners.SerializeToString()).shards[:]))
    if all(patterns) and len(ids) == len(patterns):
        shards = list(zip(ids, patterns, strict=True))
    else:
        stored = pb.ShardGroup.FromString(value).shards
        shards = [(shard.id, plain or _pattern(shard)) for shard, plain in zip(stored, patterns, strict=True)]
    return GroupPatterns(group.id, group.start, group.HasField("deleted_at"), shards)


@lru_cache(maxsize=32_768)
def _plain_pattern(encoded: bytes) -> OwnerPattern:
    """Empty unless all owners are simply active."""
    owners = NodeIdsView.Shards.FromString(encoded).owners
    is_peculiar = owners.statuses or owners.reasons or owners.damages or owners.holders or owners.lacks_points
    return () if is_peculiar else tuple(owners.node_ids[:])


def _pattern(shard: pb.Shard) -> OwnerPattern:
    return tuple([(o.node_id, _peculiarity(shard, o)) if _is_peculiar(o) else o.node_id for o in shard.owners])


def _is_peculiar(o: pb.ShardOwner) -> bool:
    return bool(o.status or o.reason or o.damage or o.holders or o.lacks_points)


def _peculiarity(shard: pb.Shard, o: pb.ShardOwner) -> Hashable:
    """Every field of an owner that a summary of shards reads. A test has the list of those that none does."""
    if o.status == OwnerStatus.COPYING:
        return shard.id
    missed_writes = o.HasField("catch_up_attempt") and o.catch_up_attempt == o.attempt
    failures = min(o.retries, MAX_FAILED_COPIES), o.faulty_source
    damage = o.damage, o.damage_accepted, o.healing_problem
    holders = tuple(o.holders), tuple(shard.damaged_holders), o.lacks_points, shard.HasField("restore_doubt")
    return o.status, o.reason, o.source, missed_writes, o.has_served, failures, damage, holders
