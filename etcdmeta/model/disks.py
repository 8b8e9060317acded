"""The two watermarks of a disk, and how far a rebalance or a copy fills one."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from etcdmeta.model.entities import DiskUsage

LOW_WATERMARK: Final = 0.85
"""Above this part of its disk, a node gets new shards only if no other node can take them."""
HIGH_WATERMARK: Final = 0.90
"""Above this part of its disk, a rebalance moves shards away from a node."""
COPY_LIMIT: Final = 0.95
"""Copies fill a disk up to this part. The rest is for writes."""
AMPLE_ROOM_UP_TO: Final = 0.75
"""Up to this part, a disk has room for shards that are much larger than a plan has estimated."""
LAST_RESERVE_BYTES: Final = 128 << 20
"""Even an owner that heals or catches up leaves this much of a large disk free, for writes."""
_AS_FULL_WITHIN: Final = 0.05
"""Disks that differ by less count as equally full. Nodes that share a disk must be able to exchange shards."""


class DiskLevel(IntEnum):
    """Which watermarks a disk is above. A higher level is worse."""

    BELOW_LOW = 0
    ABOVE_LOW = 1
    ABOVE_HIGH = 2

    @classmethod
    def of_fraction(cls, fraction: float) -> DiskLevel:
        if fraction > HIGH_WATERMARK:
            return cls.ABOVE_HIGH
        return cls.ABOVE_LOW if fraction > LOW_WATERMARK else cls.BELOW_LOW


def level_of(disk: DiskUsage | None) -> DiskLevel | None:
    """None if the usage is unknown."""
    return None if disk is None else DiskLevel.of_fraction(disk.fraction)


def room_for_copies(disk: DiskUsage) -> int:
    """How many more bytes copies may take. Negative if the disk is above the `COPY_LIMIT` already."""
    return int(COPY_LIMIT * disk.total_bytes) - disk.used_bytes


def room_for_missed_writes(disk: DiskUsage) -> int:
    """`room_for_copies` for an owner that catches up. On a large disk it may use most of the part for writes."""
    return max(room_for_copies(disk), disk.free_bytes - LAST_RESERVE_BYTES)


def levelling_limit(old_owner: DiskUsage | None) -> float:
    """Up to which part a target's disk may be filled, only to level the numbers of shards.

    The sizes of shards are estimates, so larger ones must not take the target above a watermark. A move from a disk
    that is as full needs no such margin: the shard is no safer where it is.
    """
    if old_owner is None:
        return AMPLE_ROOM_UP_TO
    as_full = old_owner.fraction + _AS_FULL_WITHIN
    return min(LOW_WATERMARK, max(AMPLE_ROOM_UP_TO, as_full))
