"""When a move cannot reach its goal as planned, and what it becomes instead.

`etcdmeta.placement.choose_new_targets` chooses the nodes, and the command `RetargetMoves` stores the result.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from enum import Enum, auto
from typing import Final, NamedTuple

from etcdmeta.model.catch_up import is_unwanted_copy
from etcdmeta.model.copy_space import bytes_missing, find_rooms, largest_copy
from etcdmeta.model.damaged_copies import find_shards_served_damaged
from etcdmeta.model.doubted_shards import list_pulling
from etcdmeta.model.durations import MINUTE
from etcdmeta.model.entities import Shard
from etcdmeta.model.moves import (
    SETTLED_MOVE_STATES,
    UNCOPIED_MOVE_STATES,
    MoveState,
    assess_move,
    move_state,
    needs_new_target,
)
from etcdmeta.model.plans import Move, MovePlan, PlanKind
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import SERVING_STATUSES, NodeState, OwnerStatus

LOST_AFTER: Final = 15 * MINUTE
"""How long plans and automatic repair wait for a node that is down or unreachable."""

KINDS_WITH_FIXED_TARGETS: Final = frozenset({PlanKind.REPLACE, PlanKind.UNDO})
"""These plans exist to bring shards to certain nodes, so they wait if those lack space."""


class RetargetCause(Enum):
    """Why a move needs another target."""

    TARGET_LEAVES = auto()  # it drains, or is removed
    TARGET_LOST = auto()
    TARGET_FAILS = auto()
    OWNER_NEEDED = auto()  # the move only removes an owner, and too few others are left
    TARGET_FULL = auto()
    GIVEN_UP = auto()  # see `find_giving_up`


class Retargeting(NamedTuple):
    """How a move changes when it gets another target.

    ``from_node``: its old owner from then on. ``dropped``: an owner that is removed at once. Each may be 0. Of the old
    owner and the old target, the one with the better copy stays until the new target serves.
    """

    cause: RetargetCause
    from_node: int
    dropped: int = 0


def find_lost_nodes(snapshot: Snapshot, now: int, among: Iterable[int] | None = None) -> frozenset[int]:
    """The nodes that plans no longer wait for. If no agent has recorded since when a node is down, it is not lost.

    ``among``: the ids of the nodes to look at, by default all.
    """
    nodes = snapshot.nodes() if among is None else filter(None, map(snapshot.find_node, among))
    return frozenset(
        node.id
        for node in nodes
        if (since := snapshot.absent_since(node.id)) is not None and now - since >= LOST_AFTER
        if node.state != NodeState.REMOVED and not node.is_in_maintenance(now)
    )


def find_nodes_in_maintenance(snapshot: Snapshot, now: int) -> frozenset[int]:
    """Plans and repair wait for these nodes, whether they are down or their copies fail."""
    return frozenset(node.id for node in snapshot.nodes() if node.is_in_maintenance(now))


def find_doubtful_moves(snapshot: Snapshot, plan_id: int) -> Iterator[tuple[int, Move]]:
    """The moves with their numbers, except those with which all is obviously well. Builds no models of groups."""
    tables = snapshot.tables
    reachable = {node.id for node in snapshot.nodes() if snapshot.capabilities(node.id).is_reachable}
    targets = {node.id for node in snapshot.nodes() if node.takes_shards} & reachable
    damaged = find_shards_served_damaged(snapshot)
    moves = snapshot.plan_moves(plan_id)
    rooms = _find_tight_rooms(snapshot, moves)
    group_id, shards = 0, {}
    for number, move in enumerate(moves):
        if (found := tables.shards.get(move.shard_id)) is None:
            continue
        if found != group_id:
            group_id, shards = found, dict(snapshot.decoder.group_placements(tables.groups[found][0]))
        owners = shards.get(move.shard_id, {})
        all_serve = owners and reachable >= owners.keys() and {*owners.values()} <= SERVING_STATUSES
        if not all_serve or move.to_node not in targets or move.shard_id in damaged:
            yield number, move
        elif move.to_node in rooms and move.to_node not in owners:
            size = largest_copy(snapshot, move.shard_id, owners) or move.size or 0
            if size > rooms[move.to_node]:
                yield number, move


def _find_tight_rooms(snapshot: Snapshot, moves: Collection[Move]) -> dict[int, int]:
    """Leaves out the disks that have room for any shard, so that the sizes of their moves need not be looked up."""
    largest_planned = max((move.size or 0 for move in moves), default=0)
    largest = max(largest_planned, snapshot.largest_copy_size())
    return {node_id: room for node_id, room in find_rooms(snapshot).items() if room < largest}


def find_retargeting(snapshot: Snapshot, plan: MovePlan, move: Move, lost: Collection[int]) -> Retargeting | None:
    """None if the move needs no other target, or if none would help. ``lost``: see `find_lost_nodes`."""
    if needs_new_target(snapshot, move):
        return Retargeting(RetargetCause.TARGET_LEAVES, move.from_node)
    state = move_state(snapshot, move)
    if state in SETTLED_MOVE_STATES:
        return None
    shard = snapshot.shard(move.shard_id)
    sources = {owner.node_id for owner in shard.intact_owners(snapshot)}
    if not sources or list_pulling(snapshot, shard):  # A pull may need the owner that would be dropped.
        return None
    if not move.to_node:
        is_needed = assess_move(snapshot, plan, move).blocked_reason and _lacks_others(snapshot, shard, move, lost)
        return Retargeting(RetargetCause.OWNER_NEEDED, move.from_node) if is_needed else None
    old, new = shard.owner(move.from_node), shard.owner(move.to_node)
    if move.to_node in lost:
        cause = RetargetCause.TARGET_LOST
    elif state in UNCOPIED_MOVE_STATES and bytes_missing(snapshot, move):
        cause = RetargetCause.TARGET_FULL
    elif new is not None and new.keeps_failing_by_itself and new.source in sources:
        cause = RetargetCause.TARGET_FAILS
    else:
        return None
    if new is None:
        return Retargeting(cause, move.from_node)
    # A repair without an old owner copies over the files of a failed owner, which may be worth saving.
    if old is None:
        keeps_target = plan.kind == PlanKind.REPAIR or bool(move.from_node)
    else:
        keeps_target = new.has_intact_copy and not old.has_intact_copy
    if keeps_target:
        return Retargeting(cause, move.to_node, 0 if old is None else move.from_node)
    return Retargeting(cause, move.from_node, move.to_node)


def find_giving_up(snapshot: Snapshot, move: Move) -> Retargeting | None:
    """How a move ends early, although its target works. An incomplete copy is cancelled, and complete ones all stay.

    None if the move is settled, or if no live node has an intact copy: the incomplete one may then be worth saving.
    """
    state = move_state(snapshot, move)
    if state in SETTLED_MOVE_STATES:
        return None
    if state not in {MoveState.COPYING, MoveState.FAILED}:
        return Retargeting(RetargetCause.GIVEN_UP, move.from_node)
    if not snapshot.shard(move.shard_id).intact_owners(snapshot):
        return None
    return Retargeting(RetargetCause.GIVEN_UP, move.from_node, dropped=move.to_node)


def may_still_succeed(snapshot: Snapshot, move: Move, now: int) -> bool:
    """Whether a target that keeps failing is kept for now: it is trying again, or it is in maintenance."""
    owner = snapshot.shard(move.shard_id).owner(move.to_node)
    if owner is None or not snapshot.capabilities(move.to_node).is_reachable:
        return False
    is_trying = owner.status == OwnerStatus.COPYING and not bytes_missing(snapshot, move)
    return is_trying or snapshot.node(move.to_node).is_in_maintenance(now)


def _lacks_others(snapshot: Snapshot, shard: Shard, move: Move, lost: Collection[int]) -> bool:
    """Whether fewer other owners than the policy wants are active, or will be without further help."""
    coming = {owner.node_id for owner in shard.owners if owner.is_replica or owner.status == OwnerStatus.COPYING}
    for owner in shard.owners:
        if owner.is_catching_up and not is_unwanted_copy(snapshot.find_node(owner.node_id), owner):
            coming.add(owner.node_id)
        if owner.serves and owner.damage:
            coming.add(owner.node_id)  # it is about to step back and catch up, because an intact owner is live
    coming -= {move.from_node, *lost, *(owner.node_id for owner in shard.owners if owner.keeps_failing)}
    group = snapshot.group_of_shard(shard.id)
    return len(coming) < snapshot.policy_of(group).replicas
