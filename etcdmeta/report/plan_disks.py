"""Each disk before and after a plan, and the warnings that follow from it."""

from __future__ import annotations

from collections.abc import Iterable

from etcdmeta.model.disks import HIGH_WATERMARK
from etcdmeta.model.names import list_some
from etcdmeta.model.plans import Move, MovePlan, PlanKind
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement.layout import PlanDraft
from etcdmeta.placement.plan_space import PlannedDisk, describe_missing_bytes, describe_ways_to_space, forecast_disks
from etcdmeta.report.disks import HIGH
from etcdmeta.report.items import Id, Item


class PlanDiskItem(Item):
    """The disk of a node that still gets or loses shards. The moves of other active plans are included.

    - ``totalBytes``, ``usedBytesBefore``: the disk now. These and the next two are null if the node does not report it.
    - ``usedBytesAfter``: when the moves are done. The files of the moved shards are still there then.
    - ``usedBytesLater``: when the files of the shards that are still to move have been deleted, too.
    - ``missingBytes``: the space that the node is known to lack for the plan.
    - ``isEstimate``: no node has reported the size of some of the copies.
    """

    node_id: Id
    total_bytes: int | None = None
    used_bytes_before: int | None = None
    used_bytes_after: int | None = None
    used_bytes_later: int | None = None
    missing_bytes: int = 0
    is_estimate: bool = False

    def format_percent(self, used_bytes: int | None) -> str:
        """``72 %``, rounded up as in `node list`; ``~72 %`` for an estimate; ``?`` if it is unknown."""
        if used_bytes is None or not self.total_bytes:
            return "?"
        about = "~" if self.is_estimate and used_bytes != self.used_bytes_before else ""
        return f"{about}{-(-100 * used_bytes // self.total_bytes)} %"


def describe_disks(snapshot: Snapshot, moves: Iterable[Move], kind: PlanKind | str) -> list[PlanDiskItem]:
    return [_describe_disk(node_id, disk) for node_id, disk in forecast_disks(snapshot, moves, kind).items()]


def _describe_disk(node_id: int, disk: PlannedDisk) -> PlanDiskItem:
    is_estimate = disk.unreported_copies > 0
    if disk.usage is None:
        return PlanDiskItem(node_id=node_id, missing_bytes=disk.missing_bytes, is_estimate=is_estimate)
    after = disk.usage.used_bytes + disk.arriving_bytes
    return PlanDiskItem(
        node_id=node_id,
        total_bytes=disk.usage.total_bytes,
        used_bytes_before=disk.usage.used_bytes,
        used_bytes_after=after,
        used_bytes_later=max(0, after - disk.leaving_bytes),
        missing_bytes=disk.missing_bytes,
        is_estimate=is_estimate,
    )


def find_space_warnings(
    snapshot: Snapshot, moves: Iterable[Move], plan: PlanDraft | MovePlan | None = None
) -> list[str]:
    """Names the targets on which these moves do not fit, and those that end above the high watermark."""
    disks = forecast_disks(snapshot, moves, None if plan is None else plan.kind)
    targets = [_describe_disk(node_id, disk) for node_id, disk in disks.items() if disk.is_target]
    warnings = []
    if missing := {disk.node_id: disk.missing_bytes for disk in targets if disk.missing_bytes}:
        ways_out = describe_ways_to_space(snapshot, missing, plan)
        warnings.append(f"not everything fits: {describe_missing_bytes(missing)}; {ways_out}")
    if filled := [disk for disk in targets if _ends_above_high_watermark(disk) and not disk.missing_bytes]:
        names = list_some([f"n{disk.node_id} ({disk.format_percent(disk.used_bytes_after)})" for disk in filled])
        doubt = ", by an estimate of sizes that no node reports" if any(disk.is_estimate for disk in filled) else ""
        warnings.append(f"{names} will be above {HIGH}{doubt}")
    return warnings


def _ends_above_high_watermark(disk: PlanDiskItem) -> bool:
    if disk.used_bytes_after is None or disk.total_bytes is None:
        return False
    return disk.used_bytes_after > HIGH_WATERMARK * disk.total_bytes
