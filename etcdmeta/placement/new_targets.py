"""Chooses other targets for moves that cannot reach theirs. `etcdmeta.model.retargeting` says which these are."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from etcdmeta.model.copy_space import bytes_missing, bytes_on_target, find_rooms, find_waiting_copies
from etcdmeta.model.moves import SETTLED_MOVE_STATES, move_state, nodes_in_active_moves
from etcdmeta.model.plans import Move, MovePlan, PlanKind
from etcdmeta.model.retargeting import (
    KINDS_WITH_FIXED_TARGETS,
    RetargetCause,
    Retargeting,
    find_doubtful_moves,
    find_retargeting,
)
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement.layout import ClusterLayout


def choose_new_targets(
    snapshot: Snapshot, plan_id: int, lost: Collection[int] = (), *, now: int | None = None
) -> dict[int, int]:
    """Chooses other targets for the moves of a plan that need them, by number of the move.

    ``lost``: nodes that are down or unreachable, and for which the plan no longer waits. The target is 0 if the move
    has lost its purpose: the shard has enough owners without it, or its old owner may stay and is needed, or is a
    better place than any free node, by its labels or its zone. Moves for which no node is free are left out. A plan
    of the kind ``tiering`` gives up each such move. ``now`` decides which groups are old, as in `plan_decommission`.
    """
    plan = snapshot.find_plan(plan_id)
    return {} if plan is None else choose_targets_for(snapshot, plan, find_retargetings(snapshot, plan, lost), now)


def find_retargetings(snapshot: Snapshot, plan: MovePlan, lost: Collection[int]) -> dict[int, Retargeting]:
    """The moves that need other targets, by number. A removal first waits for the plan's copies of its shard."""
    found = [
        (number, move, change)
        for number, move in find_doubtful_moves(snapshot, plan.id)
        if (change := find_retargeting(snapshot, plan, move, lost))
    ]
    removals = {move.shard_id for _, move, _ in found if not move.to_node}
    awaited = {
        move.shard_id
        for move in snapshot.plan_moves(plan.id)
        if move.shard_id in removals and move.to_node and move_state(snapshot, move) not in SETTLED_MOVE_STATES
        if not ((owner := snapshot.shard(move.shard_id).owner(move.to_node)) and owner.serves)
    }
    return {number: change for number, move, change in found if move.to_node or move.shard_id not in awaited}


def choose_targets_for(
    snapshot: Snapshot, plan: MovePlan, changes: Mapping[int, Retargeting], now: int | None = None
) -> dict[int, int]:
    """`choose_new_targets` for the result of `find_retargetings`."""
    if not changes:
        return {}
    if plan.kind == PlanKind.TIERING:
        return dict.fromkeys(changes, 0)  # The copy is safe where it is, and its service knows which nodes may get it.
    layout = ClusterLayout(snapshot, ages_at=now, is_repair=plan.kind == PlanKind.REPAIR)
    in_moves, moves = nodes_in_active_moves(snapshot), snapshot.plan_moves(plan.id)
    given_up = {node.id for node in snapshot.nodes() if node.copies_failed_at}
    for number in changes:
        move = moves[number]
        layout.change_owners(layout.placements[move.shard_id], move.to_node, move.from_node)
    rooms = find_rooms(snapshot)
    full = layout.troubled_nodes | {node for _, node in find_waiting_copies(snapshot)}
    targets = {}
    for number, (cause, from_node, _) in changes.items():
        move = moves[number]
        placement, old = layout.placements[move.shard_id], move.from_node
        excluded = {*placement.owners, *in_moves[move.shard_id]}
        if cause is RetargetCause.TARGET_FAILS:
            excluded |= given_up  # otherwise two full nodes would pass the move back and forth
        if cause is RetargetCause.TARGET_FULL:
            excluded |= full | _find_too_small(snapshot, move, rooms) | _find_against_purpose(layout, plan, move)
        target = layout.choose_working_target(placement, old, excluded)
        if cause is RetargetCause.TARGET_FULL and target and not layout.disks.fits(placement, target):
            target = None
        old_owner = snapshot.shard(move.shard_id).owner(old)
        may_stay = old in layout.target_nodes and old_owner is not None and old_owner.has_intact_copy
        is_surplus = not from_node and len(placement.planned_nodes) >= layout.wanted_owners(placement)
        can_do_without_old = len(placement.planned_nodes - {old}) >= layout.wanted_owners(placement)
        is_worse = target and _is_worse_than_staying(layout, plan, move, target)
        if is_surplus or (may_stay and (is_worse or cause is RetargetCause.OWNER_NEEDED)):
            targets[number] = 0
        elif target:
            targets[number] = target
            layout.change_owners(placement, old, target)
        elif cause is RetargetCause.TARGET_LEAVES and old in plan.subjects and can_do_without_old:
            targets[number] = 0  # The replicas have fallen, so a follow-up only needs to remove the old owner.
    return targets


def _is_worse_than_staying(layout: ClusterLayout, plan: MovePlan, move: Move, target: int) -> bool:
    """Whether the copy should rather stay on its old owner than go to this new target."""
    placement = layout.placements[move.shard_id]
    old, unmatched = move.from_node, placement.unmatched
    if target in unmatched and move.to_node not in unmatched:
        # The move was meant to reach a matching node. But a repair needs the copy, and enough copies come first.
        return plan.kind != PlanKind.REPAIR
    if old in unmatched and target not in unmatched:
        return False
    zones = layout.owners_per_zone(placement, old)
    return zones[layout.zone_of(target)] > zones[layout.zone_of(old)]


def _find_against_purpose(layout: ClusterLayout, plan: MovePlan, move: Move) -> set[int]:
    """The nodes that are worse for this plan than to wait for space on the present target."""
    if plan.kind in KINDS_WITH_FIXED_TARGETS:
        return layout.target_nodes
    if plan.kind != PlanKind.REBALANCE:
        return set()
    size = layout.disks.size_of(layout.placements[move.shard_id])
    too_full = {node for node in layout.target_nodes if not layout.disks.has_room_to_level(node, size, move.from_node)}
    return too_full.union(layout.relieved_nodes)


def _find_too_small(snapshot: Snapshot, move: Move, rooms: Mapping[int, int]) -> set[int]:
    """The nodes with less room than the present target would need in all.

    The shard's size may be unknown or wrong. Without this, two nodes would pass its copy back and forth.
    """
    needed = bytes_on_target(snapshot, move) + rooms.get(move.to_node, 0) + bytes_missing(snapshot, move)
    return {node for node, room in rooms.items() if room < needed}
