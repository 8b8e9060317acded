"""Works out for the planners how full the disks will be after some moves.

A copy has the size that its node reports. The rest of a node's database is divided evenly among the copies without
such a size, and one that still takes writes counts as far as its group's time has passed.
"""

from __future__ import annotations

import statistics
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Protocol

from etcdmeta.model.copy_space import bytes_on_target, is_copy_running, list_serving_nodes
from etcdmeta.model.disks import DiskLevel, level_of, levelling_limit, room_for_copies
from etcdmeta.model.durations import MINUTE
from etcdmeta.model.entities import DiskUsage
from etcdmeta.model.leftover_files_rules import (
    DEFAULT_GRACE,
    find_leftovers,
    find_listed_leftovers,
    is_known_to_use_copying,
)
from etcdmeta.model.plans import Move, MovePlan, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import SERVING_STATUSES, OwnerStatus, StoredOwnerStatus

_TIME_TO_LIST: Final = 2 * MINUTE
"""A node has listed the files of a moved shard after this time, however busy it is."""
_MAX_GUESSED_PART: Final = 0.02
"""Of its disk, for a shard of a database whose size is unknown. A disk with mostly other files must not stop moves."""


class PlacedShard(Protocol):
    """What the forecast reads of a `ShardPlacement`."""

    shard_id: int
    group: int
    owners: dict[int, StoredOwnerStatus]
    planned_nodes: set[int]


@dataclass(slots=True)
class _Disk:
    """``shard_bytes``: the estimate for a complete shard. The others are what planned changes add and free.

    ``reported_arriving_bytes`` leaves out the estimates.
    """

    usage: DiskUsage
    shard_bytes: float
    arriving_bytes: float = 0.0
    leaving_bytes: float = 0.0
    reported_arriving_bytes: int = 0

    @property
    def copy_bytes(self) -> float:
        """What a copy of a complete shard needs on another node.

        Without the database's own size, other files count as shards. Only a filling disk justifies a large guess then.
        """
        if self.usage.database_bytes is not None or level_of(self.usage):
            return self.shard_bytes
        return min(self.shard_bytes, _MAX_GUESSED_PART * self.usage.total_bytes)

    def fraction_with(self, shard_bytes: float) -> float:
        """The used part with one more shard. Files that leave still count, because they stay for the grace period."""
        return (self.usage.used_bytes + self.arriving_bytes + shard_bytes) / self.usage.total_bytes


class DiskForecast:
    """The disks of the nodes that report their usage. The others count as having room.

    ``filled_parts``: from 0 to 1, by id, for the groups whose time has not passed.
    ``is_repair``: of the copies of active plans, only the running ones count for what `fits`.
    """

    def __init__(
        self,
        snapshot: Snapshot,
        shards: Iterable[PlacedShard],
        filled_parts: Mapping[int, float],
        now: int | None,
        *,
        is_repair: bool = False,
    ) -> None:
        self._snapshot = snapshot
        self._filled_parts = filled_parts
        self._disks: dict[int, _Disk] = {}
        self._usual_bytes = 0.0
        self._unreserved: set[tuple[int, int]] = set()  # by shard and node
        self._sizes = {node.id: sizes for node in snapshot.nodes() if (sizes := snapshot.copy_sizes(node.id))}
        usages = {node.id: usage for node in snapshot.nodes() if (usage := snapshot.disk_usage(node.id))}
        if not usages:
            return
        unreported: defaultdict[int, float] = defaultdict(float)
        reported: Counter[int] = Counter()
        changing = []
        for shard in shards:
            complete = {node for node, status in shard.owners.items() if status != OwnerStatus.COPYING}
            for node in complete:
                size = self._copy_size(shard.shard_id, node)
                if size is None:
                    unreported[node] += self._filled_part(shard)
                else:
                    reported[node] += size
            if complete != shard.planned_nodes:
                changing.append((shard, complete))

        for node, leftovers in _find_leftover_shards(snapshot, usages, now).items():
            known = [size for shard_id in leftovers if (size := self._copy_size(shard_id, node)) is not None]
            unknown = len(leftovers) - len(known)
            rest = max(0, usages[node].bytes_counted_as_shards - reported[node] - sum(known))
            shard_bytes = rest / (unreported[node] + unknown or 1)
            self._disks[node] = _Disk(usages[node], shard_bytes, leaving_bytes=sum(known) + unknown * shard_bytes)
        estimates = [disk.copy_bytes for node, disk in self._disks.items() if unreported[node] >= 1]
        self._usual_bytes = statistics.median(estimates) if estimates else 0.0
        for shard, complete in changing:
            for node in shard.planned_nodes - complete:
                if is_repair and not is_copy_running(snapshot, shard.shard_id, node):
                    self._unreserved.add((shard.shard_id, node))
                self._change_arriving(shard, node, 1)
            for node in complete - shard.planned_nodes:
                self._change_leaving(shard, node, 1)

    def level_with(self, node: int, shard_bytes: float) -> DiskLevel:
        """The level with one more shard."""
        disk = self._disks.get(node)
        if disk is None:
            return DiskLevel.BELOW_LOW
        return DiskLevel.of_fraction(disk.fraction_with(shard_bytes))

    def fits(self, shard: PlacedShard, node: int) -> bool:
        """False if the node is known to lack the room for this copy, beside those that are planned already."""
        disk = self._disks.get(node)
        if disk is None:
            return True
        needed = self._growth(shard, node, self.reported_size(shard) or 0)
        return disk.reported_arriving_bytes + needed <= room_for_copies(disk.usage)

    def is_overfilled(self, node: int) -> bool:
        """Whether the node is known to lack the room for the copies that are planned."""
        disk = self._disks.get(node)
        return disk is not None and disk.reported_arriving_bytes > room_for_copies(disk.usage)

    def has_room_to_level(self, node: int, shard_bytes: float, old_owner: int) -> bool:
        """Whether the node stays within the `levelling_limit` with a shard of that owner."""
        disk, old_disk = self._disks.get(node), self._disks.get(old_owner)
        if disk is None:
            return True
        return disk.fraction_with(shard_bytes) <= levelling_limit(None if old_disk is None else old_disk.usage)

    def final_fraction(self, node: int) -> float:
        """The used part of a disk that is known, when all moves are done and all leftover files are deleted."""
        disk = self._disks[node]
        return (disk.usage.used_bytes + disk.arriving_bytes - disk.leaving_bytes) / disk.usage.total_bytes

    def final_fraction_without(self, shard: PlacedShard, node: int) -> float:
        """The `final_fraction` if the node also gives up this shard."""
        disk = self._disks[node]
        return self.final_fraction(node) - self._size_on(shard, node) / disk.usage.total_bytes

    def least_fraction(self, node: int) -> float:
        """The used part of a disk that is known, if the node had no shards. 0 if the database's size is unknown."""
        usage = self._disks[node].usage
        return (usage.used_bytes - usage.bytes_counted_as_shards) / usage.total_bytes

    def reported_size(self, shard: PlacedShard) -> int | None:
        """Like `Snapshot.shard_size`, without building a model of the group."""
        if not self._sizes:
            return None
        sources = (node for node, status in shard.owners.items() if status in SERVING_STATUSES)
        sizes = (self._copy_size(shard.shard_id, node) for node in sources)
        return max((size for size in sizes if size is not None), default=None)

    def size_of(self, shard: PlacedShard) -> float:
        """The bytes that another copy of the shard needs. If no owner tells, it is as large as those of other nodes."""
        if not self._disks:
            return 0.0
        if (size := self.reported_size(shard)) is not None:
            return size
        sources = [node for node, status in shard.owners.items() if status != OwnerStatus.COPYING]
        largest = max(
            (self._disks[node].copy_bytes for node in sources if node in self._disks), default=self._usual_bytes
        )
        return largest * self._filled_part(shard)

    def change_owner(self, shard: PlacedShard, node: int, difference: int) -> None:
        """The node is planned as an owner now (1), or no longer (-1)."""
        if shard.owners.get(node, OwnerStatus.COPYING) == OwnerStatus.COPYING:
            self._change_arriving(shard, node, difference)
        else:
            self._change_leaving(shard, node, -difference)

    def _change_arriving(self, shard: PlacedShard, node: int, difference: int) -> None:
        if node in self._disks:
            disk = self._disks[node]
            disk.arriving_bytes += difference * self.size_of(shard)
            if (shard.shard_id, node) not in self._unreserved:
                disk.reported_arriving_bytes += difference * self._growth(shard, node, self.reported_size(shard) or 0)

    def _change_leaving(self, shard: PlacedShard, node: int, difference: int) -> None:
        if node in self._disks:
            self._disks[node].leaving_bytes += difference * self._size_on(shard, node)

    def _growth(self, shard: PlacedShard, node: int, size: int) -> int:
        return max(0, size - bytes_on_target(self._snapshot, Move(shard.shard_id, to_node=node))) if size else 0

    def _size_on(self, shard: PlacedShard, node: int) -> float:
        size = self._copy_size(shard.shard_id, node)
        return self._disks[node].shard_bytes * self._filled_part(shard) if size is None else size

    def _copy_size(self, shard_id: int, node: int) -> int | None:
        return self._sizes[node].get(shard_id) if node in self._sizes else None

    def _filled_part(self, shard: PlacedShard) -> float:
        return self._filled_parts.get(shard.group, 1.0)


class SizeEstimates:
    """The estimate of `DiskForecast` for the screens, which cannot read all shards. Each shard counts as complete."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot

    def size_of(self, shard_id: int) -> int | None:
        """For a shard without a reported size. None if no owner reports its disk either."""
        if not self._by_node:
            return None
        sources = list_serving_nodes(self._snapshot, shard_id)
        return max((self._by_node[node] for node in sources if node in self._by_node), default=None)

    @cached_property
    def _by_node(self) -> dict[int, int]:
        snapshot, estimates = self._snapshot, {}
        for node, owned in snapshot.owner_counts().items():
            if usage := snapshot.disk_usage(node):
                sizes = snapshot.copy_sizes(node)
                unreported = owned + len(find_listed_leftovers(snapshot, node)) - len(sizes)
                rest = max(0, usage.bytes_counted_as_shards - sum(sizes.values()))
                estimates[node] = round(_Disk(usage, rest / max(1, unreported)).copy_bytes)
        return estimates


def has_room_for_mean_shard(snapshot: Snapshot, node: int, old_owner: int, owned_shards: int) -> bool:
    """Like `DiskForecast.has_room_to_level`, but reads no shard. ``owned_shards``: how many the old owner has."""
    usage, old_usage = snapshot.disk_usage(node), snapshot.disk_usage(old_owner)
    if usage is None:
        return True
    shard_bytes = 0.0
    if sizes := snapshot.copy_sizes(old_owner):
        shard_bytes = statistics.fmean(sizes.values())
    elif old_usage is not None:
        shard_bytes = _Disk(old_usage, old_usage.bytes_counted_as_shards / owned_shards).copy_bytes
    return (usage.used_bytes + shard_bytes) / usage.total_bytes <= levelling_limit(old_usage)


def count_leftover_shards(snapshot: Snapshot, node_ids: Iterable[int], now: int | None) -> Counter[int]:
    """For how many shards each of these nodes has files that wait for their deletion."""
    return Counter({node: len(shard_ids) for node, shard_ids in _find_leftover_shards(snapshot, node_ids, now).items()})


def _find_leftover_shards(snapshot: Snapshot, node_ids: Iterable[int], now: int | None) -> dict[int, set[int]]:
    """Includes the shards that a plan has moved away, and that the node has not listed yet."""
    shards = {node: set(find_listed_leftovers(snapshot, node)) for node in node_ids}
    for plan in snapshot.plans():
        late_nodes = {node for node in shards if _may_have_unlisted_files(snapshot, node, plan, now)}
        moved: defaultdict[int, set[int]] = defaultdict(set)
        for move in snapshot.plan_moves(plan.id) if late_nodes else ():
            if move.from_node in late_nodes and _has_changed_since_list(snapshot, move.from_node, move.shard_id):
                moved[move.from_node].add(move.shard_id)
        for node, shard_ids in moved.items():
            shards[node].update(find_leftovers(snapshot, node, shard_ids))
    return shards


def _may_have_unlisted_files(snapshot: Snapshot, node: int, plan: MovePlan, now: int | None) -> bool:
    if plan.is_active:
        return True
    if plan.state in {PlanState.DRAFTING, PlanState.PROPOSED}:
        return False
    record = snapshot.leftovers(node)
    if record is not None and record.mod_revision > plan.mod_revision:
        return False
    # A database that never lists its files still keeps them for the grace period.
    lists_files = is_known_to_use_copying(snapshot, node)
    return now is None or now - plan.changed_at < (_TIME_TO_LIST if lists_files else DEFAULT_GRACE)


def _has_changed_since_list(snapshot: Snapshot, node: int, shard_id: int) -> bool:
    """Otherwise the node has seen the move: if it does not list the shard, it has deleted the files, or had none."""
    record, group_id = snapshot.leftovers(node), snapshot.tables.shards.get(shard_id)
    row = None if group_id is None else snapshot.tables.groups.get(group_id)
    if record is None or row is None:
        return record is None
    _, mod_revision, *_ = row
    return mod_revision > record.mod_revision


def is_measuring(snapshot: Snapshot, node: int) -> bool:
    """Whether the node's list of leftover files is newer than its report of the disk, so that they may not match.

    Above the high watermark, the agent then measures again within seconds.
    """
    usage, record = snapshot.disk_usage(node), snapshot.leftovers(node)
    return usage is not None and record is not None and 0 < usage.revision < record.mod_revision
