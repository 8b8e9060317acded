"""Keeps the screens from advising a repair that has no space, or whose shards a plan moves already.

This asks the planner, which reads all shards. So it does that only if there is a reason for doubt.
"""

from __future__ import annotations

from collections.abc import Collection

from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.copy_space import find_rooms
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement import plan_repair
from etcdmeta.placement.plan_space import describe_missing_bytes, describe_ways_to_space, find_missing_bytes
from etcdmeta.report.advice import Advice


def advise_on_space_for_repair(snapshot: Snapshot, now: int, shards: Collection[int] | None = None) -> list[Advice]:
    """What a repair of these shards, or of all, lacks. Nothing while the disks have room for the largest shard."""
    rooms = find_rooms(snapshot)
    if not rooms:
        return []
    room = ClusterSize.of(snapshot).room_for_repair(rooms.values())  # `shard repair` itself checks every disk.
    if _find_largest_size(snapshot, shards) <= room:
        return []
    draft = plan_repair(snapshot, shards=shards, now=now)
    missing = find_missing_bytes(snapshot, draft.moves, draft.kind)
    if not missing:
        return []
    ways_out = describe_ways_to_space(snapshot, missing, draft)
    return [Advice(remark=f"A repair does not fit ({describe_missing_bytes(missing)}): {ways_out}.")]


def _find_largest_size(snapshot: Snapshot, shards: Collection[int] | None) -> int:
    """The bytes of the largest of these shards, or of all. 0 if no size is known."""
    if shards is None:
        return max(snapshot.size_sums().by_shard.values(), default=0)  # The screen needs these sums anyway.
    return max((snapshot.shard_size(shard_id) or 0 for shard_id in shards), default=0)


def is_repair_left_to_plans(snapshot: Snapshot, now: int) -> bool:
    """Whether a plan is active, and a repair would have no moves beside it."""
    return any(plan.is_active for plan in snapshot.plans()) and not plan_repair(snapshot, now=now).moves
