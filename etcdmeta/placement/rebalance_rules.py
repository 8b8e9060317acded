"""The rules for a single move that the steps of a rebalance share: which owners may move, and to where."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable

from etcdmeta.model.states import REPLICA_STATUSES, OwnerStatus
from etcdmeta.placement.layout import ClusterLayout, ShardPlacement
from etcdmeta.placement.ranking import Rank, Trouble


def find_movable_owners(placement: ShardPlacement, nodes: Collection[int]) -> list[int]:
    """Returns the active owners on these nodes. Owners that this plan has added can move on."""
    return [
        node
        for node in sorted(placement.planned_nodes - placement.catching_up)
        if node in nodes and placement.owners.get(node, OwnerStatus.ACTIVE) in REPLICA_STATUSES
    ]


def group_by_owner(
    placements: Iterable[ShardPlacement], nodes: Collection[int]
) -> defaultdict[int, list[ShardPlacement]]:
    """Returns the shards that can move away from each of these nodes, in the given order."""
    owned: defaultdict[int, list[ShardPlacement]] = defaultdict(list)
    for placement in placements:
        for node in find_movable_owners(placement, nodes):
            owned[node].append(placement)
    return owned


def find_zone_gain(layout: ClusterLayout, placement: ShardPlacement, node: int, target: Rank | None) -> int:
    """Above 0 if a move would improve the spread over the zones. Below 0 if it would harm it, or must not be made."""
    if target is None or target.trouble is not Trouble.NONE:
        return -1
    return layout.owners_per_zone(placement, node)[layout.zone_of(node)] - target.owners_in_zone


def has_room(layout: ClusterLayout, size: float, old_owner: int, target: int) -> bool:
    """Whether the target's disk may take a copy of ``size`` bytes that is in no danger on its old owner."""
    if target in layout.relieved_nodes:
        return False
    return layout.disks.has_room_to_level(target, size, old_owner)


def record_planned_moves(layout: ClusterLayout, placement: ShardPlacement) -> None:
    """Records the moves from the initial to the planned owners. Pairs nodes of the same zone if possible."""
    initial = placement.initial_nodes
    removed, added = sorted(initial - placement.planned_nodes), sorted(placement.planned_nodes - initial)
    for node in removed:
        added.sort(key=lambda other: (layout.zone_of(other) != layout.zone_of(node), other))
        layout.record_move(placement, node, added.pop(0) if added else 0)
