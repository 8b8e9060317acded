"""The planner that rebalances the cluster.

It applies the rule of `ClusterLayout.choose_target` to the existing owners, one after the other, in five steps:

1. A misplaced owner moves if a matching node is free, and has room as for levelling. The newest shards come first.
2. An owner moves if another node is in a zone with fewer owners of the shard.
3. Nodes above the high watermark give up shards until they are expected at the low one.
4. Between nodes that use the gate, the hot copies are levelled, and then the precreated ones.
5. All owners are levelled. A node gives up its cold shards first, then precreated ones, and hot ones last. Otherwise
   new nodes would get all writes. Among cold shards, the newest move first, because the others expire sooner.

`etcdmeta.placement.misplaced_copies` has the first step, and `etcdmeta.placement.levelling` the last two. Only step 3
can make a copy misplaced, and only if nothing else brings the disk below the high watermark.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from etcdmeta.model.disks import HIGH_WATERMARK, LOW_WATERMARK, DiskLevel, level_of
from etcdmeta.model.entities import ZONE_LABEL
from etcdmeta.model.plans import PlanKind
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement.disk_forecast import is_measuring
from etcdmeta.placement.layout import ClusterLayout, PlanDraft, ShardPlacement
from etcdmeta.placement.levelling import level_loads
from etcdmeta.placement.misplaced_copies import leave_out_misplaced, move_misplaced_copies
from etcdmeta.placement.pools import Pool
from etcdmeta.placement.ranking import NodeLoads
from etcdmeta.placement.rebalance_rules import find_movable_owners, find_zone_gain, group_by_owner, record_planned_moves


def plan_rebalance(snapshot: Snapshot, *, zone_label: str = ZONE_LABEL, now: int | None = None) -> PlanDraft:
    """Moves misplaced copies, spreads each shard over the zones, relieves full disks, and gives each node its share.

    Only live nodes that accept new shards take part. Owners on other nodes stay. So do owners that are copying, leaving
    or failed, and shards that an active plan moves. A node with a storage problem gets no shards.

    ``now`` (nanoseconds) decides which shards are hot. Without it, hot copies are not levelled, and the oldest shards
    move first.
    """
    layout = ClusterLayout(snapshot, zone_label, now=now)
    placements = _find_movable_shards(layout)
    hottest_first = _spread_and_relieve(layout, placements)
    level_loads(layout, hottest_first)
    for placement in placements:
        record_planned_moves(layout, placement)
        leave_out_misplaced(layout, placement)
    return layout.to_draft(PlanKind.REBALANCE)


def add_relief(layout: ClusterLayout) -> None:
    """Adds the moves of the first three steps of `plan_rebalance` to a layout. Levelling takes much longer."""
    placements = _find_movable_shards(layout)
    _spread_and_relieve(layout, placements)
    for placement in placements:
        record_planned_moves(layout, placement)


def _find_movable_shards(layout: ClusterLayout) -> list[ShardPlacement]:
    return [placement for placement in layout.placements.values() if _can_move(layout, placement)]


def _spread_and_relieve(layout: ClusterLayout, placements: Sequence[ShardPlacement]) -> list[ShardPlacement]:
    """Returns the placements with the hottest first."""
    ranks = _rank_written_groups(layout)

    def coldness(placement: ShardPlacement) -> int:
        return -ranks.get(placement.group, 0)

    misplaced = [each for each in reversed(placements) if each.has_misplaced_copy]
    move_misplaced_copies(layout, sorted(misplaced, key=coldness))
    for placement in placements:
        if len({layout.zone_of(node) for node in placement.planned_nodes}) < len(placement.planned_nodes):
            _spread_over_zones(layout, placement)
    hottest_first = sorted(placements, key=coldness)
    _relieve_disks(layout, hottest_first, lambda pool: pool.matching)
    _relieve_disks(layout, [each for each in hottest_first if each.unmatched], lambda pool: pool.others)
    return hottest_first


def _rank_written_groups(layout: ClusterLayout) -> dict[int, int]:
    """Returns 2 for each hot group, and 1 for each precreated one, by id. Without a time, the rank is a group's end."""
    if layout.now is not None:
        return dict.fromkeys(layout.precreated_groups, 1) | dict.fromkeys(layout.hot_groups, 2)
    snapshot = layout.snapshot
    policies = [policy for database in snapshot.databases() for policy in database.policies()]
    tables = (snapshot.tables.policy(policy.database.id, policy.id) for policy in policies)
    return {group_id: end for table in tables if table is not None for _, end, group_id in table.serving}


def _can_move(layout: ClusterLayout, placement: ShardPlacement) -> bool:
    """Whether the shard can be moved. Otherwise it is left out of the draft."""
    if not layout.can_plan_moves(placement):
        return False
    if not layout.has_source(placement):
        layout.leave_out(placement, layout.why_no_source(placement))
        return False
    return True


def _spread_over_zones(layout: ClusterLayout, placement: ShardPlacement) -> None:
    """Spreads a shard's owners over the zones, the misplaced ones first. It makes no copy misplaced."""
    pool = layout.pool_of(placement)
    _move_to_emptier_zones(layout, placement, pool.others.targets, pool.matching)
    _move_to_emptier_zones(layout, placement, pool.others.targets, pool.others)
    _move_to_emptier_zones(layout, placement, pool.matching.targets, pool.matching)


def _move_to_emptier_zones(
    layout: ClusterLayout, placement: ShardPlacement, sources: Collection[int], loads: NodeLoads
) -> None:
    """Moves owners from the ``sources`` to the targets of ``loads``, as long as that improves the spread."""
    while owners := find_movable_owners(placement, sources):
        node = layout.choose_owner_to_remove(placement, owners)
        target = layout.rank_best_target(placement, loads, node)
        if target is None or find_zone_gain(layout, placement, node, target) <= 0:
            return
        layout.change_owners(placement, node, target.node)


# --- Full disks


def _relieve_disks(
    layout: ClusterLayout, hottest_first: Sequence[ShardPlacement], targets_of: Callable[[Pool], NodeLoads]
) -> None:
    """Moves shards off the disks above the high watermark, to the targets that the function returns for their pool.

    Files that wait for their deletion count as gone. Otherwise each further plan would take more shards away.
    """
    snapshot, disks = layout.snapshot, layout.disks
    nodes = [
        node
        for node in sorted(layout.target_nodes)
        if level_of(snapshot.disk_usage(node)) is DiskLevel.ABOVE_HIGH
        if disks.final_fraction(node) > HIGH_WATERMARK and not is_measuring(snapshot, node)
        if disks.least_fraction(node) < HIGH_WATERMARK  # otherwise other files fill the disk, and no move helps
    ]
    if not nodes:
        return

    def grows_and_can_move(placement: ShardPlacement) -> bool:
        is_written = placement.group in layout.hot_groups or placement.group in layout.precreated_groups
        return is_written and placement.planned_nodes <= layout.gated_nodes

    # The last ones move first. Shards that are written would fill the disk again.
    owned = group_by_owner(sorted(hottest_first, key=grows_and_can_move), layout.target_nodes)
    while nodes:
        node = max(nodes, key=disks.final_fraction)
        goal = LOW_WATERMARK if disks.least_fraction(node) < LOW_WATERMARK else HIGH_WATERMARK
        if owned[node] and disks.final_fraction(node) > goal:
            placement = owned[node].pop()
            _move_for_relief(layout, placement, node, targets_of(layout.pool_of(placement)))
        else:
            nodes.remove(node)


def _move_for_relief(layout: ClusterLayout, placement: ShardPlacement, node: int, loads: NodeLoads) -> None:
    disks = layout.disks
    excluded: set[int] = set()
    if placement.group in layout.hot_groups:
        if placement.planned_nodes <= layout.gated_nodes:
            excluded = layout.target_nodes - layout.gated_nodes
        elif not disks.final_fraction_without(placement, node) <= HIGH_WATERMARK < disks.final_fraction(node):
            return  # the move can lose points, so it must be the one that relieves the node
    target = layout.rank_best_target(placement, loads, node, excluded)
    if target is None or find_zone_gain(layout, placement, node, target) < 0:
        return
    if not target.is_above_low_watermark or disks.final_fraction(node) > HIGH_WATERMARK:
        layout.change_owners(placement, node, target.node)
