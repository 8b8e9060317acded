"""`RetargetMoves`: lets a plan continue whose moves cannot reach their targets."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection
from typing import ClassVar

from etcdmeta.commands.base import Command, CommandContext, PreparedTransaction, TransactionBuilder, unchanged
from etcdmeta.commands.group import require_nodes_unchanged
from etcdmeta.commands.hold import require_not_held
from etcdmeta.commands.node import record_failed_copies
from etcdmeta.commands.shard import ShardEdit
from etcdmeta.errors import InvalidInput, MoveBlocked, PlanConflict
from etcdmeta.model.moves import nodes_in_active_moves
from etcdmeta.model.plans import MOVES_PER_PAGE, Move, MovePlan, PlanKind, PlanState
from etcdmeta.model.retargeting import RetargetCause, Retargeting, find_giving_up, find_lost_nodes, find_retargeting
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.placement.automatic_plans import find_absent_nodes
from etcdmeta.records import keys
from etcdmeta.records.codec import replace_moves


class RetargetMoves(Command):
    """Gives other targets to moves whose target leaves, is down, full or failing: see `etcdmeta.model.retargeting`.

    ``targets``: pairs of a move's number and its new target; `etcdmeta.placement.choose_new_targets` chooses them. The
    target 0 makes the move void. Moves that do not need a new target stay as they are. The caller decides how long
    to wait for a node that is down.

    A plan of the kind ``tiering`` may also be paused, and its target 0 gives up any move: see `find_giving_up`.

    If the old target is an owner, either it or the old owner is removed. Another owner serves then.

    If the old target leaves, the group is not compared: it cannot become an owner while its node is unchanged. If the
    new one becomes an owner meanwhile, the move continues from there, as after any change by hand.

    Compares: ``mod(plan/I)``, that no plan changed, ``mod(node/N)`` of the old and new targets, ``mod(group)``.
    Writes: ``plan/I``, so that no step is committed that was prepared for an old target; ``plan/I/moves/…``; ``group``;
    ``node/N`` of a target that keeps failing; deletes ``progress/…``.
    Result: ``plan_id``, ``moves`` (the number changed).
    Errors: `PlanNotFound`, `NodeNotFound`, `PlanConflict` (the plan is not running), `InvalidInput` (there is no such
    move), `MoveBlocked` (a new target is not free), `ClusterHeld`.
    """

    NAME: ClassVar[str] = "retarget moves"

    plan_id: int
    targets: tuple[tuple[int, int], ...]

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        plan = snapshot.plan(self.plan_id)
        _require_changeable(plan)
        in_moves, after = nodes_in_active_moves(snapshot), Counter(plan.after)
        pages: defaultdict[int, dict[int, Move]] = defaultdict(dict)
        nodes: set[int] = set()
        failing: set[int] = set()
        lost = _find_lost_targets(snapshot, plan, context.now)
        builder = TransactionBuilder().require_unchanged_range(*keys.PLANS_RANGE, snapshot.revision)
        edits: dict[int, ShardEdit] = {}
        for number, target in dict(self.targets).items():
            move = snapshot.find_move(plan.id, number)
            if move is None:
                raise InvalidInput(f"plan {plan.id} has no move {number}", value=number)
            change = _find_change(snapshot, plan, move, target, lost)
            if change is None:
                continue
            if change.cause is not RetargetCause.TARGET_LEAVES:
                require_not_held(snapshot, f"change the moves of plan {plan.id}")
                group_id = snapshot.tables.shards[move.shard_id]
                if group_id not in edits:
                    edits[group_id] = ShardEdit(context, move.shard_id, builder)
                _change_owners(edits[group_id], move.shard_id, change.dropped, change.from_node)
            if change.cause is RetargetCause.TARGET_FAILS:
                failing.add(move.to_node)
            if target:
                _check_free(snapshot, move.shard_id, target, in_moves[move.shard_id])
            in_moves[move.shard_id].add(target)
            nodes |= {move.to_node, target}
            after[move.to_node] -= 1
            after[target or move.from_node] += 1
            page, index = divmod(number, MOVES_PER_PAGE)
            pages[page][index] = Move(move.shard_id, change.from_node, target) if target else Move(move.shard_id)
        count = sum(map(len, pages.values()))
        result = {"plan_id": plan.id, "moves": count}
        if not count:
            return unchanged(f"these moves of plan {plan.id} need no new targets", result)
        for edit in edits.values():
            edit.require_group_unchanged()
            edit.write_group()
        for node_id in sorted(failing):
            record_failed_copies(builder, context, node_id)
        require_nodes_unchanged(builder, snapshot, nodes - {0})
        builder.update(keys.plan(plan.id), plan, after={node: max(0, owners) for node, owners in after.items() if node})
        for page, moves in pages.items():
            stored = snapshot.tables.plan_moves[plan.id, page][0]
            builder.put(keys.plan_moves(plan.id, page), replace_moves(stored, moves))
        summary = f"plan {plan.id}: changed {count} move{'s' * (count != 1)} that could not continue as planned"
        return builder.involve_nodes(nodes).build(summary, result)


def _require_changeable(plan: MovePlan) -> None:
    """Raises `PlanConflict` unless the plan is running, or is a paused one of the kind ``tiering``."""
    is_paused_tiering = plan.kind == PlanKind.TIERING and plan.state == PlanState.PAUSED
    if plan.state != PlanState.RUNNING and not is_paused_tiering:
        raise PlanConflict(
            f"cannot change the moves of plan {plan.id}: the plan is {plan.state}",
            value=str(plan.state),
            rule="moves get new targets only while their plan is running",
        )


def _find_lost_targets(snapshot: Snapshot, plan: MovePlan, now: int) -> set[int]:
    """Returns the nodes that count as lost, so that a move to one of them may drop even a complete copy."""
    absent = find_absent_nodes(snapshot)
    if plan.kind != PlanKind.TIERING:
        return absent
    # Its moves are also given up for other reasons, which must not cost the copy on a node that has just gone down.
    return absent & find_lost_nodes(snapshot, now)


def _find_change(
    snapshot: Snapshot, plan: MovePlan, move: Move, target: int, lost: Collection[int]
) -> Retargeting | None:
    """Returns how the move changes for this new target, or None if it stays as it is."""
    change = find_retargeting(snapshot, plan, move, lost)
    if change is None and plan.kind == PlanKind.TIERING and not target:
        return find_giving_up(snapshot, move)
    return change


def _change_owners(edit: ShardEdit, shard_id: int, dropped: int, staying: int) -> None:
    """Sets the shard back to the beginning of the move."""
    edit.select(shard_id)
    if (owner := edit.find_owner(dropped)) is not None:
        edit.delete_progress(owner)
        edit.remove_owner(dropped)
    if (owner := edit.find_owner(staying)) is not None and owner.status == OwnerStatus.LEAVING:
        edit.set_status(owner, OwnerStatus.ACTIVE)


def _check_free(snapshot: Snapshot, shard_id: int, node_id: int, in_moves: Collection[int]) -> None:
    if not snapshot.node(node_id).takes_shards or snapshot.shard(shard_id).owner(node_id) or node_id in in_moves:
        raise MoveBlocked(
            f"shard {shard_id} cannot move to node {node_id}",
            value=node_id,
            rule="a new target takes shards, does not own the shard, and is not part of another move of it",
            remedy="choose another node",
        )
