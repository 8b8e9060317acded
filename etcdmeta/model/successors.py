"""What a truncated shard group no longer shows.

It may have points from after its truncation, and its *successors* take the later writes for those times. A successor
that ends sooner is deleted sooner. Reads then leave its times out, or the values that it had overwritten would return.
"""

from __future__ import annotations

from etcdmeta.model.entities import ShardGroup
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.timeindex import Span


def list_deleted_successors(policy: PolicyView, group: ShardGroup) -> list[Span]:
    """Returns the times that reads of a live group leave out, by their starts, each with the id of the successor.

    The records of these successors stay as long as the group.
    """
    cut, end = group.effective_end, group.end
    return [
        Span(start, min(own_end, end), group_id)
        for start, own_end, group_id in policy.deleted_spans()
        if cut <= start < end and _came_later(policy.snapshot.group(group_id), group)
    ]


def _came_later(deleted: ShardGroup, group: ShardGroup) -> bool:
    """Whether ``deleted`` was created later. Revisions say so exactly, unless it was imported; ids only roughly."""
    if deleted.mod_revision > deleted.create_revision:
        return deleted.create_revision >= group.create_revision
    return deleted.id > group.id or (deleted.deleted_at or 0) > group.created_at


def list_predecessors(snapshot: Snapshot, group_id: int) -> list[ShardGroup]:
    """Returns the truncated groups that may have points in the time of this one."""
    group = snapshot.group(group_id)
    return [cut for cut in snapshot.policy_of(group).truncated_groups() if cut.effective_end <= group.start < cut.end]
