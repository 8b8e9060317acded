"""What blocks a running plan, and the way out.

An obstacle does not pass by itself. So these are none: the first failures of a copy, a node that has only just gone
down or is in maintenance, and a target for which another node is free. The plan continues when its obstacle is gone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from enum import StrEnum
from typing import NamedTuple, assert_never

from etcdmeta.model.doubted_shards import list_pulling
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.moves import (
    SETTLED_MOVE_STATES,
    UNCOPIED_MOVE_STATES,
    assess_move,
    describe_down,
    move_state,
    nodes_in_active_moves,
)
from etcdmeta.model.names import format_size, pluralize
from etcdmeta.model.plans import Move, MovePlan, PlanState
from etcdmeta.model.retargeting import RetargetCause, find_doubtful_moves, find_lost_nodes, find_nodes_in_maintenance
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.placement.new_targets import choose_targets_for, find_retargetings
from etcdmeta.placement.plan_space import describe_ways_to_space, find_missing_bytes


class ObstacleKind(StrEnum):
    """What a blocked plan waits for. `_describe` has the meaning of each kind."""

    TARGET_FAILS = "target-fails"
    TARGET_DOWN = "target-down"
    TARGET_LEAVES = "target-leaves"
    OWNER_NEEDED = "owner-needed"
    SOURCE_DOWN = "source-down"
    NO_SOURCE = "no-source"
    SOURCE_DAMAGED = "source-damaged"
    OWNER_FAILED = "owner-failed"
    SHARDS_LEFT = "shards-left"
    SOURCE_FAILS = "source-fails"
    TARGET_FULL = "target-full"


class Obstacle(NamedTuple):
    """Why the moves of some shards cannot continue. ``node_id``: the node that ``cause`` is about, or 0."""

    kind: ObstacleKind
    node_id: int
    shard_ids: tuple[int, ...]
    cause: str
    way_out: str

    def __str__(self) -> str:
        return f"{self.cause}: {self.way_out}"


_KINDS = {
    RetargetCause.TARGET_FAILS: ObstacleKind.TARGET_FAILS,
    RetargetCause.TARGET_LOST: ObstacleKind.TARGET_DOWN,
    RetargetCause.TARGET_LEAVES: ObstacleKind.TARGET_LEAVES,
    RetargetCause.OWNER_NEEDED: ObstacleKind.OWNER_NEEDED,
    RetargetCause.TARGET_FULL: ObstacleKind.TARGET_FULL,
}


def find_blocked_plans(snapshot: Snapshot, now: int) -> dict[int, list[Obstacle]]:
    """The obstacles of each plan that has any, by its id."""
    return {plan.id: found for plan in snapshot.plans() if (found := find_obstacles(snapshot, plan, now))}


def find_obstacles(snapshot: Snapshot, plan: MovePlan, now: int) -> list[Obstacle]:
    """One obstacle for each kind and node. None unless the plan is running, and none while the cluster is held."""
    if plan.state != PlanState.RUNNING or snapshot.is_held:
        return []
    lost = find_lost_nodes(snapshot, now)
    changes = find_retargetings(snapshot, plan, lost)
    solved = choose_targets_for(snapshot, plan, changes, now)
    shards: defaultdict[tuple[ObstacleKind, int], list[int]] = defaultdict(list)
    for number, move in find_doubtful_moves(snapshot, plan.id):
        if number in solved:
            continue
        if number in changes:
            shards[_KINDS[changes[number].cause], move.to_node or move.from_node].append(move.shard_id)
        elif found := _find_missing_owner(snapshot, plan, move, lost):
            shards[found].append(move.shard_id)
    for node_id in find_nodes_in_maintenance(snapshot, now):
        shards.pop((ObstacleKind.TARGET_FAILS, node_id), None)
        shards.pop((ObstacleKind.SOURCE_FAILS, node_id), None)
    moves = snapshot.plan_moves(plan.id)
    for number, move in enumerate(moves) if changes else ():
        # The other copies to a full node need the same space, and may queue behind those that wait.
        waiting = shards.get((ObstacleKind.TARGET_FULL, move.to_node))
        if waiting and number not in solved and move_state(snapshot, move) in UNCOPIED_MOVE_STATES:
            waiting.append(move.shard_id)
    is_any_full = any(kind is ObstacleKind.TARGET_FULL for kind, _ in shards)
    missing = find_missing_bytes(snapshot, moves, plan.kind) if is_any_full else {}
    # From the end, because moves are carried out roughly in order.
    may_end = not changes and all(move_state(snapshot, move) in SETTLED_MOVE_STATES for move in reversed(moves))
    for node_id in plan.subjects if may_end and plan.will_remove_subjects else ():
        shards[ObstacleKind.SHARDS_LEFT, node_id] += [shard.id for _, shard, _ in snapshot.shards_of(node_id)]
    unplanned = [key for key in shards if key[0] in {ObstacleKind.OWNER_FAILED, ObstacleKind.SHARDS_LEFT}]
    if unplanned:  # another move may take care of these owners
        in_moves = nodes_in_active_moves(snapshot)
        for key in unplanned:
            shards[key] = [shard_id for shard_id in shards[key] if key[1] not in in_moves[shard_id]]
    return [
        _describe(snapshot, plan, kind, node_id, tuple(sorted({*ids})), missing.get(node_id))
        for (kind, node_id), ids in sorted(shards.items())
        if ids
    ]


def _find_missing_owner(
    snapshot: Snapshot, plan: MovePlan, move: Move, lost: Collection[int]
) -> tuple[ObstacleKind, int] | None:
    """The obstacle of a move that another target would not help, with its node."""
    state, _, blocked_reason = assess_move(snapshot, plan, move)
    if state in SETTLED_MOVE_STATES:
        return None
    shard = snapshot.shard(move.shard_id)
    if list_pulling(snapshot, shard):
        return None
    serving = [owner.node_id for owner in shard.intact_owners()]
    if not serving and (damaged := shard.serving_owners()):
        return ObstacleKind.SOURCE_DAMAGED, damaged[0].node_id
    if all(node_id in lost for node_id in serving):
        return (ObstacleKind.SOURCE_DOWN, serving[0]) if serving else (ObstacleKind.NO_SOURCE, 0)
    target = shard.owner(move.to_node)
    if target is not None and target.keeps_failing and (source := target.blamed_source) and source in serving:
        return ObstacleKind.SOURCE_FAILS, source
    if blocked_reason and move.to_node in serving:
        for owner in shard.owners:
            if owner.status == OwnerStatus.FAILED and not owner.is_catching_up:
                return ObstacleKind.OWNER_FAILED, owner.node_id
    return None


def _describe_way_back(snapshot: Snapshot, node_id: int) -> str:
    """What brings back a node that is down or unreachable."""
    if snapshot.capabilities(node_id).is_unreachable:
        return "check its firewall and its address"
    return f"start its {'database' if snapshot.database_problem(node_id) else 'agent'}"


def _find_owners(snapshot: Snapshot, node_id: int, shard_ids: Iterable[int]) -> list[ShardOwner]:
    return [owner for shard_id in shard_ids if (owner := snapshot.shard(shard_id).owner(node_id)) is not None]


def _quote_first_reason(owners: Iterable[ShardOwner]) -> str:
    return next((f" ({owner.reason})" for owner in owners if owner.reason), "")


def _name_first_source(owners: Iterable[ShardOwner]) -> str:
    return next((f"n{owner.source}" for owner in owners if owner.source), "the source")


def _describe(
    snapshot: Snapshot,
    plan: MovePlan,
    kind: ObstacleKind,
    node_id: int,
    shard_ids: tuple[int, ...],
    missing_bytes: int | None,
) -> Obstacle:
    first, node = shard_ids[0], f"n{node_id}"
    shards = f"shard {first}" if len(shard_ids) == 1 else pluralize(len(shard_ids), "shard")
    match kind:
        case ObstacleKind.TARGET_FAILS:
            owners = _find_owners(snapshot, node_id, shard_ids)
            reason, source = _quote_first_reason(owners), _name_first_source(owners)
            cause = f"{node} keeps failing to copy {shards}{reason}, and no other node can take over"
            way_out = (
                f"check the network between {source} and {node}, and the disk and the log of {node}, or add a node"
            )
        case ObstacleKind.TARGET_FULL:
            space = f"{format_size(missing_bytes)} of space" if missing_bytes else "space"
            cause = f"the plan waits for {space} on {node}, for {shards}"
            way_out = describe_ways_to_space(snapshot, [node_id], plan)
        case ObstacleKind.TARGET_DOWN:
            cause = f"{describe_down(snapshot, node_id)}, and no other node is free for {shards}"
            way_out = f"{_describe_way_back(snapshot, node_id)}, or add a node"
        case ObstacleKind.TARGET_LEAVES:
            cause, way_out = f"shards cannot move to {node} any more, and no other node is free for them", "add a node"
        case ObstacleKind.OWNER_NEEDED:
            cause = f"{shards} would have too few copies without {node}, and no other node is free"
            way_out = "bring back the other owners, or add a node"
        case ObstacleKind.SOURCE_DOWN:
            others = "other" if snapshot.capabilities(node_id).is_unreachable else "live"
            cause = f"{describe_down(snapshot, node_id)}, and no {others} node has a complete copy of {shards}"
            way_back = _describe_way_back(snapshot, node_id)
            way_out = f"{way_back}; if it is gone for good, see `etcdmeta node show {node_id}`"
        case ObstacleKind.SOURCE_FAILS:
            cause = f"{node} keeps failing to send {shards}"
            way_out = f"check the network and the disk of {node}, and the log of its database"
        case ObstacleKind.NO_SOURCE:
            cause = f"no node has a complete copy of {shards}"
            way_out = f"`etcdmeta shard explain {first}` shows what is left"
        case ObstacleKind.SOURCE_DAMAGED:
            cause = f"the only serving copy of {shards}, on {node}, is damaged"
            way_out = f"`etcdmeta shard explain {first}` shows the way out"
        case ObstacleKind.OWNER_FAILED:
            cause, way_out = f"{node} has failed at {shards}, so no other owner may leave", "`etcdmeta shard repair`"
        case ObstacleKind.SHARDS_LEFT:
            cause = f"{node} still owns {shards} that the plan could not move"
            if snapshot.shard(first).intact_owners(snapshot):  # the shard itself may be healthy
                way_out = f"`etcdmeta plan decommission {node_id} --dry-run` shows what can be moved"
            else:
                way_out = f"`etcdmeta shard explain {first}` shows why"
        case _:
            assert_never(kind)
    return Obstacle(kind, node_id, shard_ids, cause, way_out)
