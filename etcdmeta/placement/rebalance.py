"""The planner that rebalances the cluster.

It applies the rule of `ClusterLayout.choose_target` to the existing owners, one after the other: an owner moves if
another node is in a zone with fewer owners of the shard, or has at least two owners less. The fullest nodes come first,
so that nearly every move is needed.

A node gives up its cold shards first, then precreated ones, and hot ones last. Otherwise new nodes would get all
writes. Among cold shards, the newest move first, because retention deletes the others sooner.

No single move can improve the result. In rare cases, exchanging several owners could still level the loads by one.
"""

from __future__ import annotations

import heapq
from collections import defaultdict

from etcdmeta.model.entities import ZONE_LABEL
from etcdmeta.model.plans import PlanKind
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import REPLICA_STATUSES, OwnerStatus
from etcdmeta.model.times import MAX_TIME
from etcdmeta.placement.layout import ClusterLayout, PlanDraft, ShardPlacement


def plan_rebalance(snapshot: Snapshot, *, zone_label: str = ZONE_LABEL, now: int | None = None) -> PlanDraft:
    """Spreads the owners of each shard over the zones, and levels the number of owners per node.

    Only live nodes that accept new shards take part. Owners on other nodes stay. So do owners that are copying, leaving
    or failed, and shards that an active plan moves. A node with a storage problem gets no shards.

    ``now`` (nanoseconds) decides which shards are hot. Without it, the oldest shards move first.
    """
    layout = ClusterLayout(snapshot, zone_label)
    placements = [placement for placement in layout.placements.values() if _can_move(layout, placement)]
    for placement in placements:
        if len(layout.owners_per_zone(placement)) < len(placement.planned_nodes):
            _spread_over_zones(layout, placement)
    ranks = _rank_written_groups(snapshot, now)
    hottest_first = sorted(placements, key=lambda placement: -ranks.get(placement.group, 0))
    while _level_load(layout, hottest_first):
        pass
    for placement in placements:
        _record_moves(layout, placement)
    return layout.to_draft(PlanKind.REBALANCE)


def _rank_written_groups(snapshot: Snapshot, now: int | None) -> dict[int, int]:
    """Returns 2 for each group that accepts points of the time ``now``, and 1 for those that will later, by id.

    Without ``now``, the rank of a group is its end.
    """
    policies = [policy for database in snapshot.databases() for policy in database.policies()]
    if now is None:
        tables = (snapshot.tables.policy(policy.database.id, policy.id) for policy in policies)
        return {group_id: end for table in tables if table is not None for _, end, group_id in table.serving}
    return {
        group.id: 2 if group.contains(now) else 1
        for policy in policies
        for group in policy.groups_between(now, MAX_TIME)
        if group.effective_end > max(now, group.start)
    }


def _can_move(layout: ClusterLayout, placement: ShardPlacement) -> bool:
    """Whether the shard can be moved. Otherwise it is left out of the draft."""
    if not layout.can_plan_moves(placement):
        return False
    if not layout.has_source(placement):
        layout.leave_out(placement, layout.why_no_source(placement))
        return False
    return True


def _movable_owners(layout: ClusterLayout, placement: ShardPlacement) -> list[int]:
    """Returns the active owners on nodes that take part. Owners that this plan has added can move on."""
    return [
        node
        for node in sorted(placement.planned_nodes - placement.catching_up)
        if node in layout.target_nodes and placement.owners.get(node, OwnerStatus.ACTIVE) in REPLICA_STATUSES
    ]


def _move_owner(layout: ClusterLayout, placement: ShardPlacement, node: int, *, to_level: bool) -> bool:
    """Moves an owner to the best other node, if that improves the spread or, with ``to_level``, the load."""
    target = layout.choose_target(placement, node)
    if target is None or target in layout.troubled_nodes:
        return False
    zones = layout.owners_per_zone(placement, node)
    difference = zones[layout.zone_of(node)] - zones[layout.zone_of(target)]
    if difference > 0 or (to_level and difference == 0 and layout.load[target] <= layout.load[node] - 2):
        layout.change_owners(placement, node, target)
        return True
    return False


def _spread_over_zones(layout: ClusterLayout, placement: ShardPlacement) -> None:
    while owners := _movable_owners(layout, placement):
        if not _move_owner(layout, placement, layout.choose_owner_to_remove(placement, owners), to_level=False):
            return


def _level_load(layout: ClusterLayout, placements: list[ShardPlacement]) -> bool:
    """Moves owners away from the fullest nodes, the last placements first. Returns whether any has moved."""
    owned: defaultdict[int, list[ShardPlacement]] = defaultdict(list)
    for placement in placements:
        for node in _movable_owners(layout, placement):
            owned[node].append(placement)
    fullest = [(-layout.load[node], node) for node in owned]
    heapq.heapify(fullest)
    has_moved = False
    while fullest:
        node = heapq.heappop(fullest)[1]
        while owned[node] and layout.load[node] >= layout.lowest_load + 2:
            if _move_owner(layout, owned[node].pop(), node, to_level=True):
                heapq.heappush(fullest, (-layout.load[node], node))
                has_moved = True
                break
    return has_moved


def _record_moves(layout: ClusterLayout, placement: ShardPlacement) -> None:
    """Records the moves from the initial to the planned owners. Pairs nodes of the same zone if possible."""
    initial = placement.initial_nodes
    removed, added = sorted(initial - placement.planned_nodes), sorted(placement.planned_nodes - initial)
    for node in removed:
        added.sort(key=lambda other: (layout.zone_of(other) != layout.zone_of(node), other))
        layout.record_move(placement, node, added.pop(0))
