"""Moves misplaced copies to the nodes that their policies match: in a rebalance, and when shards have become old."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

from etcdmeta.model.node_preferences import Unmatched
from etcdmeta.placement.layout import ClusterLayout, ShardPlacement
from etcdmeta.placement.rebalance_rules import find_movable_owners, has_room

NO_MATCHING_NODE: Final = "a copy stays misplaced, because no further node that works matches the node selector"
NO_ROOM_ON_MATCHING_NODES: Final = "a copy stays misplaced, because the matching nodes lack room, or had to be relieved"
MISPLACED_OWNER_STAYS: Final = "a copy stays misplaced, because it is not active, or its node is down or draining"


def move_misplaced_copies(layout: ClusterLayout, placements: Iterable[ShardPlacement]) -> None:
    """Gives each misplaced copy a matching node, in the order of the shards, as long as one is free and has room."""
    mover = MisplacedCopyMover(layout, partial(has_room, layout))
    for placement in placements:
        mover.move_copies_of(placement)


def leave_out_misplaced(layout: ClusterLayout, placement: ShardPlacement) -> None:
    """Records the reason if a copy of the shard is misplaced after all moves of the draft."""
    if not placement.has_misplaced_copy:
        return
    if not _has_free_matching_node(layout, placement):
        layout.leave_out(placement, NO_MATCHING_NODE)
    elif find_movable_owners(placement, layout.pool_of(placement).others.targets):
        layout.leave_out(placement, NO_ROOM_ON_MATCHING_NODES)
    else:
        layout.leave_out(placement, MISPLACED_OWNER_STAYS)


def _has_free_matching_node(layout: ClusterLayout, placement: ShardPlacement) -> bool:
    targets = layout.pool_of(placement).matching.targets
    return any(layout.can_get_copy(placement, node) and layout.is_sound(node) for node in targets)


class MisplacedCopyMover:
    """Moves the copies of one shard after the other, and remembers which sizes no longer fit.

    ``has_room`` gets the bytes of a copy, its old owner and a target.
    """

    def __init__(self, layout: ClusterLayout, has_room: Callable[[float, int, int], bool]) -> None:
        self._layout = layout
        self._has_room = has_room
        # By pool and old owner. Disks only fill in this step, so no larger copy has to try each node again.
        self._smallest_refused: dict[tuple[Unmatched, int], float] = {}

    def move_copies_of(self, placement: ShardPlacement) -> None:
        layout = self._layout
        size = layout.disks.size_of(placement)
        misplaced = find_movable_owners(placement, layout.pool_of(placement).others.targets)
        leaving = [
            node for node in misplaced if size < self._smallest_refused.get((placement.unmatched, node), math.inf)
        ]
        if not leaving or not _has_free_matching_node(layout, placement):
            return
        # They all leave first, so that their zones do not influence the choice of the targets.
        for node in leaving:
            layout.change_owners(placement, node, 0)
        without_place = sum(not self._add_matching_owner(placement, size, node) for node in leaving)
        for _ in range(without_place):
            layout.change_owners(placement, 0, self._choose_staying_owner(placement, leaving))

    def _add_matching_owner(self, placement: ShardPlacement, size: float, old_owner: int) -> bool:
        """Adds the best matching node in place of the old owner. Returns False if none can take the copy."""
        layout = self._layout
        matching = layout.pool_of(placement).matching

        def may_take(node: int) -> bool:
            return layout.is_sound(node) and self._has_room(size, old_owner, node)

        if target := layout.rank_best_target(placement, matching, may_take=may_take):
            layout.change_owners(placement, 0, target.node)
            return True
        if not any(map(may_take, matching.targets)):
            self._smallest_refused[placement.unmatched, old_owner] = size
        return False

    def _choose_staying_owner(self, placement: ShardPlacement, former_owners: Sequence[int]) -> int:
        """Returns the former owner that spreads the shard best over the zones. Of several, the least loaded one."""
        layout = self._layout
        zones, others = layout.owners_per_zone(placement), layout.pool_of(placement).others
        free = (node for node in former_owners if node not in placement.planned_nodes)
        return min(free, key=lambda node: (zones[layout.zone_of(node)], others.load(node)))
