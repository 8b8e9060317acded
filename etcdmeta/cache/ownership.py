"""`OwnershipChange`: how a node's owner record of one shard differs between two snapshots."""

# No `from __future__ import annotations`, as in `etcdmeta.model.entities`.
from collections.abc import Iterator

from etcdmeta.cache.stored_owners import diff_owners
from etcdmeta.model.entities import FrozenModel, Node, Shard, ShardGroup, ShardOwner
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.model.tables import Tables
from etcdmeta.records.codec import decode_owner


class OwnershipChange(FrozenModel):
    """A node has become an owner of a shard, has another owner record, or is no longer an owner.

    If it is no longer one, the other fields describe the shard as it was before.
    """

    shard: Shard
    group: ShardGroup
    """The group of the shard, which has its range of time."""
    database: str
    policy: str
    before: ShardOwner | None
    """None if the node was not an owner, and for the shards that it owns when it begins to follow."""
    after: ShardOwner | None
    """None if the node is no longer an owner. Keep the files: metadata from an old backup looks the same."""
    source: Node | None = None
    """The node from which to copy the shard, if the status is ``copying``."""

    def is_current(self, snapshot: Snapshot) -> bool:
        """Whether the node's owner record in this snapshot is still `after`.

        For a copy, this turns false when it has finished, has failed, was cancelled, or has begun again.
        """
        owner = self.after or self.before
        group = snapshot.find_group_of_shard(self.shard.id)
        shard = None if group is None or group.is_deleted else group.shard(self.shard.id)
        if owner is None or shard is None:
            return self.after is None
        return shard.owner(owner.node_id) == self.after

    def __str__(self) -> str:
        status = "no longer owned" if self.after is None else self.after.status
        source = "" if self.source is None else f" from {self.source.host}"
        return f"shard {self.shard.id}: {status}{source}"


def diff_ownership(old: Snapshot | None, new: Snapshot, node_id: int) -> Iterator[OwnershipChange]:
    """What has changed for a node from one snapshot to another. Without ``old``, all that it owns."""
    for difference in diff_owners(Tables() if old is None else old.tables, new.tables, node_id):
        before = None if difference.before is None else decode_owner(difference.before)
        after = None if difference.after is None else decode_owner(difference.after)
        if before == after:
            continue  # They differ only in a field of a newer release.
        snapshot = new if old is None or after is not None else old
        group = snapshot.group(difference.group_id)
        shard = group.shard(difference.shard_id)
        assert shard is not None  # The owner record was read from it.
        policy = snapshot.policy_of(group)
        yield OwnershipChange(
            shard=shard,
            group=group,
            database=policy.database.name,
            policy=policy.name,
            before=before,
            after=after,
            source=_find_source(snapshot, after),
        )


def _find_source(snapshot: Snapshot, owner: ShardOwner | None) -> Node | None:
    if owner is None or owner.status != OwnerStatus.COPYING or owner.source is None:
        return None
    return snapshot.find_node(owner.source)
