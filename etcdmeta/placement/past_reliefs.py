"""The nodes that plans avoid as targets, because a rebalance had to relieve their disks.

A relief can free far more than its plan has estimated. The node then seems to have room for the same shards, or for
others that are as large. Without this memory, each rebalance would undo the previous one.
"""

from __future__ import annotations

from etcdmeta.model.disks import AMPLE_ROOM_UP_TO
from etcdmeta.model.entities import DiskUsage
from etcdmeta.model.node_preferences import TierLookup
from etcdmeta.model.plans import Move
from etcdmeta.model.snapshot import Snapshot


def find_relieved_nodes(snapshot: Snapshot, now: int) -> set[int]:
    """Returns the ids of the nodes that a rebalance has relieved.

    A relief counts while the disk is still too small, and a shard that has left it exists on other nodes. A shard
    that would be misplaced on the node does not count, because it will not come back.
    """
    relieved: set[int] = set()
    unmatched_of = TierLookup(snapshot, now).find_unmatched
    for plan in snapshot.plans():
        too_small = {
            node for node, old_bytes in plan.relieved.items() if _is_too_small(snapshot.disk_usage(node), old_bytes)
        }
        if not too_small:
            continue
        for move in snapshot.plan_moves(plan.id):
            if move.from_node in too_small - relieved - unmatched_of(move.shard_id) and _has_left(snapshot, move):
                relieved.add(move.from_node)
    return relieved


def _has_left(snapshot: Snapshot, move: Move) -> bool:
    """Whether the shard still exists, but not on its old owner. A plan may have been aborted or undone."""
    group = snapshot.find_group_of_shard(move.shard_id)
    if group is None or group.is_deleted:
        return False
    return snapshot.shard(move.shard_id).owner(move.from_node) is None


def _is_too_small(disk: DiskUsage | None, old_bytes: int) -> bool:
    """Whether a database of that size would still fill the disk. It may have been enlarged, or lost other files."""
    if disk is None:
        return False
    other_bytes = disk.used_bytes - disk.bytes_counted_as_shards
    return other_bytes + old_bytes > AMPLE_ROOM_UP_TO * disk.total_bytes
