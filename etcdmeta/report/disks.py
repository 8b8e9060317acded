"""How full the disks of nodes are, in words. `etcdmeta.report.disk_advice` says what to do about it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from etcdmeta.model.disks import HIGH_WATERMARK, LOW_WATERMARK, DiskLevel
from etcdmeta.model.entities import DiskUsage
from etcdmeta.model.names import list_some
from etcdmeta.model.snapshot import Snapshot

LOW: Final = f"the low watermark ({LOW_WATERMARK * 100:.0f} %)"
HIGH: Final = f"the high watermark ({HIGH_WATERMARK * 100:.0f} %)"

BELOW_LOW: Final = "below-low"
ABOVE_LOW: Final = "above-low"
ABOVE_HIGH: Final = "above-high"
_LEVEL_NAMES: Final = {DiskLevel.BELOW_LOW: BELOW_LOW, DiskLevel.ABOVE_LOW: ABOVE_LOW, DiskLevel.ABOVE_HIGH: ABOVE_HIGH}


def percent_used(disk: DiskUsage) -> int:
    """Rounded up, as `df` does. So the number is above a watermark exactly if the disk is."""
    return -(-100 * disk.used_bytes // disk.total_bytes)


def name_level(disk: DiskUsage) -> str:
    """The value of ``diskLevel`` in JSON."""
    return _LEVEL_NAMES[DiskLevel.of_fraction(disk.fraction)]


def format_disk_cell(percent: int | None, level: str | None) -> str:
    """``42 %``, ``87 % > low``, ``93 % > high``; ``?`` if the usage is unknown."""
    if percent is None:
        return "?"
    watermark = {ABOVE_LOW: " > low", ABOVE_HIGH: " > high"}.get(level or "", "")
    return f"{percent:>2} %{watermark}"


def find_disks_above(snapshot: Snapshot, level: DiskLevel, node_ids: Iterable[int]) -> dict[int, DiskUsage]:
    """Return the disks of those of these nodes that are live and have reached ``level``, the fullest first."""
    disks: dict[int, DiskUsage] = {}
    for node_id in filter(snapshot.is_live, node_ids):
        disk = snapshot.disk_usage(node_id)
        if disk is not None and DiskLevel.of_fraction(disk.fraction) >= level:
            disks[node_id] = disk
    return {node_id: disks[node_id] for node_id in sorted(disks, key=lambda node_id: -disks[node_id].fraction)}


def find_filling_disks(snapshot: Snapshot) -> dict[int, DiskUsage]:
    """Return the disks above the high watermark. A node with a storage problem is left out, because that is worse."""
    node_ids = (node.id for node in snapshot.nodes() if not snapshot.storage_problems(node.id))
    return find_disks_above(snapshot, DiskLevel.ABOVE_HIGH, node_ids)


def name_disks(disks: Mapping[int, DiskUsage]) -> str:
    """``n2 (93 %), n3 (91 %)``."""
    return list_some([f"n{node_id} ({percent_used(disk)} %)" for node_id, disk in disks.items()])
