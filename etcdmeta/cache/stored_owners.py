"""Compares the owner records of one node in two snapshots.

It reads only the groups that differ, and in a large group only the node's shards. It builds no models, because those
of all shards would need too much time and memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from etcdmeta.model.changed_groups import find_changed_groups
from etcdmeta.model.tables import Tables
from etcdmeta.records.codec import parse_group
from etcdmeta.records.group_parts import keep_shards_of
from etcdmeta.records.pb import records_pb2 as pb


class OwnerDifference(NamedTuple):
    """The node's stored owner record in one shard. None means that the node is not an owner."""

    group_id: int
    shard_id: int
    before: pb.ShardOwner | None
    after: pb.ShardOwner | None


class _ShardKey(NamedTuple):
    """Identifies a shard within the id of its group. After a restore, the same two ids can belong to other data."""

    shard_id: int
    database: bytes
    policy_id: int
    start: int


def diff_owners(old: Tables, new: Tables, node_id: int) -> Iterator[OwnerDifference]:
    """The differences in the shards of live groups, as `Snapshot.shards_of` lists them.

    All removals come first, because after a restore a shard's id can be in another group.
    """
    group_ids = sorted(find_changed_groups(old, new))
    for group_id in group_ids:
        if had := _read_owners(old, group_id, node_id):
            has = _read_owners(new, group_id, node_id)
            for key, before in had.items():
                if key not in has:
                    yield OwnerDifference(group_id, key.shard_id, before, None)
    for group_id in group_ids:
        if has := _read_owners(new, group_id, node_id):
            had = _read_owners(old, group_id, node_id)
            for key, after in has.items():
                if after != had.get(key):
                    yield OwnerDifference(group_id, key.shard_id, had.get(key), after)


def _read_owners(tables: Tables, group_id: int, node_id: int) -> dict[_ShardKey, pb.ShardOwner]:
    row = tables.groups.get(group_id)
    if row is None:
        return {}
    value, _, _, database_id, policy_id = row
    if tables.policy(database_id, policy_id) is None:
        return {}
    group = parse_group(keep_shards_of(value, node_id))
    if group.HasField("deleted_at"):
        return {}
    database = _read_database_name(tables, database_id)
    return {
        _ShardKey(shard.id, database, policy_id, group.start): owner
        for shard in group.shards
        for owner in shard.owners
        if owner.node_id == node_id
    }


def _read_database_name(tables: Tables, database_id: int) -> bytes:
    """The name never changes, and unlike the id, it means the same in each history."""
    row = tables.databases[database_id].info
    assert row is not None  # Its policy is visible.
    value, *_ = row
    return pb.Database.FromString(value).name
