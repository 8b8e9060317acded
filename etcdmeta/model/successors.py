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

    The records of these successors stay as long as the group. Ids are not in the order of creation, but revisions are.
    An import creates the groups in the order of their starts, so it keeps each successor behind its group.
    """
    cut, end, rows = group.effective_end, group.end, policy.snapshot.tables.groups
    return [
        Span(start, min(own_end, end), group_id)
        for start, own_end, group_id in policy.deleted_spans()
        if cut <= start < end and rows[group_id][2] >= group.create_revision
    ]


def list_predecessors(snapshot: Snapshot, group_id: int) -> list[ShardGroup]:
    """Returns the truncated groups that may have points in the time of this one."""
    group = snapshot.group(group_id)
    return [cut for cut in snapshot.policy_of(group).truncated_groups() if cut.effective_end <= group.start < cut.end]
