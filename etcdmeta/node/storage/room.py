"""How much of a disk healing may take. Writes come first. Everything here blocks, and raises OSError."""

from __future__ import annotations

from pathlib import Path

from etcdmeta.agent.disk_space import read_space
from etcdmeta.dataplane.storage.calls import NoRoom
from etcdmeta.model.disks import AMPLE_ROOM_UP_TO, HIGH_WATERMARK, LAST_RESERVE_BYTES


def require_room(folder: Path, more_bytes: int = 0) -> None:
    """Raises `NoRoom` unless the disk `has_room`."""
    if not has_room(folder, more_bytes):
        # The screens show only the message.
        raise NoRoom("its disk has too little free space to heal: free some, or enlarge the disk")


def has_room(folder: Path, more_bytes: int = 0) -> bool:
    """Whether the reserve is free, and ``more_bytes``. On a small disk, the watermark decides. True without numbers."""
    disk = read_space(folder)
    if disk is None:
        return True
    reserve = min(LAST_RESERVE_BYTES, (1 - HIGH_WATERMARK) * (disk.used_bytes + disk.free_bytes))
    return disk.free_bytes >= reserve + more_bytes


def has_ample_room(folder: Path) -> bool:
    """Whether the disk can afford files that only an expert might want. True if it has no numbers."""
    disk = read_space(folder)
    return disk is None or disk.used_bytes <= AMPLE_ROOM_UP_TO * (disk.used_bytes + disk.free_bytes)
