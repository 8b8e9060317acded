"""The planner that moves old shards to the nodes of their policy's ``move_to``, and the moves that it gives up.

These moves only save money, so they yield to everything else. A copy goes only to a matching node that works and has
room. Otherwise it stays where it is, and a later plan tries again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Final

from etcdmeta.model.disks import DiskLevel
from etcdmeta.model.moves import SETTLED_MOVE_STATES, UNCOPIED_MOVE_STATES, move_state
from etcdmeta.model.node_preferences import TierLookup
from etcdmeta.model.plans import Move, MovePlan, PlanKind, PlanState
from etcdmeta.model.retargeting import find_nodes_in_maintenance
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import REPLICA_STATUSES
from etcdmeta.placement.layout import ClusterLayout, PlanDraft, ShardPlacement
from etcdmeta.placement.misplaced_copies import MisplacedCopyMover, leave_out_misplaced
from etcdmeta.placement.rebalance_rules import find_movable_owners, record_planned_moves

NEEDS_REPAIR: Final = "a copy is lost or missing, and its repair comes first"
OWNER_IS_EXPECTED_TO_GO: Final = "an owner is draining or in maintenance"
OWNER_IS_BUSY: Final = "an owner is copying, catching up or leaving"


def plan_tiering(snapshot: Snapshot, shard_ids: Iterable[int], now: int, *, max_shards: int | None = None) -> PlanDraft:
    """Moves the misplaced copies of these shards, which must be due: see `etcdmeta.model.tiering`.

    A target is filled up to the low watermark. Nodes in maintenance take no part. The draft ends when it moves
    ``max_shards`` shards, and ``left_out`` then has only those that came before.
    """
    layout = ClusterLayout(snapshot, now=now, without=find_nodes_in_maintenance(snapshot, now))

    def has_room(size: float, _old_owner: int, target: int) -> bool:
        return layout.disks.level_with(target, size) is DiskLevel.BELOW_LOW

    mover, moved_shards = MisplacedCopyMover(layout, has_room), 0
    plan_of_shard = find_planned_shards(snapshot)
    for shard_id in shard_ids:
        if moved_shards == max_shards:
            break
        placement = layout.placements[shard_id]
        if shard_id in plan_of_shard:
            layout.leave_out(placement, f"already part of plan {plan_of_shard[shard_id]}")
            continue
        if not _can_move(layout, placement):
            continue
        _remove_replaced_copies(layout, placement)
        mover.move_copies_of(placement)
        record_planned_moves(layout, placement)
        leave_out_misplaced(layout, placement)
        moved_shards += placement.planned_nodes != placement.initial_nodes
    return layout.to_draft(PlanKind.TIERING)


def find_planned_shards(snapshot: Snapshot) -> dict[int, int]:
    """Returns the id of an active plan for each shard that it moves, or has moved.

    A finished move counts, too. Its state follows from the owners, so a move in the other direction would make it begin
    again, and the two plans would undo each other's steps for ever. A move that was given up names no nodes.
    """
    return {
        move.shard_id: plan.id
        for plan in reversed(snapshot.plans())
        if plan.is_active
        for move in snapshot.plan_moves(plan.id)
        if move.from_node or move.to_node
    }


def _can_move(layout: ClusterLayout, placement: ShardPlacement) -> bool:
    """Whether the shard has all its copies, and nothing else changes them. Otherwise it is left out of the draft."""
    if not layout.can_plan_moves(placement):
        return False
    if _needs_repair(layout, placement):
        layout.leave_out(placement, NEEDS_REPAIR)
        return False
    if not layout.target_nodes.issuperset(placement.owners):
        layout.leave_out(placement, OWNER_IS_EXPECTED_TO_GO)
        return False
    if placement.catching_up or not REPLICA_STATUSES.issuperset(placement.owners.values()):
        layout.leave_out(placement, OWNER_IS_BUSY)
        return False
    return True


def _needs_repair(layout: ClusterLayout, placement: ShardPlacement, ignored_nodes: Collection[int] = ()) -> bool:
    """Whether the shard has too few owners, or one that is lost or cannot be read, apart from the ``ignored_nodes``."""
    unreadable = [node for node in placement.initial_nodes if not _can_serve(layout.snapshot, node)]
    has_lost_owner = any(node not in ignored_nodes for node in (*layout.find_lost_owners(placement), *unreadable))
    return has_lost_owner or len(placement.initial_nodes) < layout.wanted_owners(placement)


def _can_serve(snapshot: Snapshot, node: int) -> bool:
    capabilities = snapshot.capabilities(node)
    return capabilities.serves_reads and capabilities.is_source


def _remove_replaced_copies(layout: ClusterLayout, placement: ShardPlacement) -> None:
    """Removes a surplus misplaced copy for each matching one. A move that has ended early leaves such a pair."""
    surplus = len(placement.planned_nodes) - layout.wanted_owners(placement)
    matching = len(placement.planned_nodes - placement.unmatched)
    for _ in range(min(surplus, matching)):
        if misplaced := find_movable_owners(placement, layout.pool_of(placement).others.targets):
            layout.change_owners(placement, layout.choose_owner_to_remove(placement, misplaced), 0)


# --- Giving up


def find_moves_to_give_up(snapshot: Snapshot, plan: MovePlan, now: int) -> list[int]:
    """Returns the numbers of the moves that a running or paused plan of this planner should not finish.

    A repair and a drain leave out the shards of an active plan. So these are all moves of a shard that needs a repair,
    and in a paused plan also of one that must leave a draining node. Of other shards, they are the moves whose target
    cannot use its storage, and those that the policy no longer wants.
    """
    unsettled: defaultdict[int, dict[int, Move]] = defaultdict(dict)
    for number, move in enumerate(snapshot.plan_moves(plan.id)):
        if move_state(snapshot, move) not in SETTLED_MOVE_STATES:
            unsettled[move.shard_id][number] = move
    if not unsettled:
        return []
    layout, tiers = ClusterLayout(snapshot, now=now), TierLookup(snapshot, now)
    in_maintenance = find_nodes_in_maintenance(snapshot, now)
    draining = {node.id for node in snapshot.nodes() if not node.takes_shards}
    numbers: list[int] = []
    for shard_id, moves in unsettled.items():
        placement = layout.placements[shard_id]
        # The plan itself deals with a target that has no copy yet, and a repair waits for a node in maintenance.
        uncopied = (move for move in moves.values() if move_state(snapshot, move) in UNCOPIED_MOVE_STATES)
        ignored_nodes = in_maintenance.union(move.to_node for move in uncopied)
        blocks_drain = plan.state == PlanState.PAUSED and not draining.isdisjoint(placement.owners)
        if blocks_drain or _needs_repair(layout, placement, ignored_nodes):
            numbers += moves
            continue
        for number, move in moves.items():
            if _is_unwanted(snapshot, tiers, move) or _has_useless_target(snapshot, move):
                numbers.append(number)
    return sorted(numbers)


def _has_useless_target(snapshot: Snapshot, move: Move) -> bool:
    """Whether the target answers, but cannot serve a copy. It never counts as lost, so the plan would wait for ever."""
    is_reachable = bool(move.to_node) and snapshot.capabilities(move.to_node).is_reachable
    return is_reachable and not _can_serve(snapshot, move.to_node)


def _is_unwanted(snapshot: Snapshot, tiers: TierLookup, move: Move) -> bool:
    """Whether a rule or a label has changed before the copy is made."""
    if move_state(snapshot, move) not in UNCOPIED_MOVE_STATES:
        return False
    tier = tiers.of_shard(move.shard_id)
    if tier is None or not tier.is_old:
        return True
    return move.from_node not in tier.unmatched or move.to_node in tier.unmatched
