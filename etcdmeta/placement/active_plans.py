"""The effect of active plans on the owners of shards, from which new plans start.

A new plan must not repeat or contradict what an active plan is doing. So the layout already includes the result of
active plans, and the shards that they still move are left out. Without that, a second rebalance would propose the same
moves again.

Plans that are only proposed are ignored, because they may never start. An operator may also want to compare several
complete proposals. The draft names them, so that nobody starts two plans by mistake.
"""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

from etcdmeta.model.moves import SETTLED_MOVE_STATES, MoveState, MoveStep, assess_move, needs_new_target
from etcdmeta.model.plans import Move, MovePlan, PlanState
from etcdmeta.model.snapshot import Snapshot


class OwnerChange(NamedTuple):
    """The node that stops being an owner of a shard, and the one that becomes an owner. 0 means none."""

    removed: int
    added: int


class ActivePlanChanges:
    """How the moves of active plans will change the owners of shards.

    - ``busy_shards``: the shards that are still to be moved, with the id of the plan.
    - ``changes``: the expected changes of their owners.
    - ``active``, ``proposed``: ids of active plans with moves left, and of proposed plans.
    """

    __slots__ = ("active", "busy_shards", "changes", "proposed")

    def __init__(self, snapshot: Snapshot) -> None:
        self.busy_shards: dict[int, int] = {}
        self.changes: defaultdict[int, list[OwnerChange]] = defaultdict(list)
        active, proposed = [], []
        for plan in snapshot.plans():
            if plan.is_active and self._read(snapshot, plan):
                active.append(plan.id)
            elif plan.state == PlanState.PROPOSED and plan.moves:
                proposed.append(plan.id)
        self.active, self.proposed = tuple(active), tuple(proposed)

    def _read(self, snapshot: Snapshot, plan: MovePlan) -> bool:
        """Reads the moves of a plan. Returns whether any is left."""
        has_moves_left = False
        for move in snapshot.plan_moves(plan.id):
            state, step, _ = assess_move(snapshot, plan, move)
            # A move whose target was removed is only void until it gets another one.
            will_resume = (
                state is MoveState.VOID and plan.state != PlanState.ABORTING and needs_new_target(snapshot, move)
            )
            if state in SETTLED_MOVE_STATES and not will_resume:
                continue
            has_moves_left = True
            self.busy_shards.setdefault(move.shard_id, plan.id)
            if plan.state != PlanState.ABORTING:
                self.changes[move.shard_id].append(OwnerChange(move.from_node, move.to_node))
            elif (change := _change_after_abort(state, step, move)) is not None:
                self.changes[move.shard_id].append(change)
        return has_moves_left


def _change_after_abort(state: MoveState, step: MoveStep | None, move: Move) -> OwnerChange | None:
    """Returns how a move changes the owners if its plan is aborted, depending on the next step."""
    if step is MoveStep.CANCEL_COPY:
        return OwnerChange(move.to_node, 0)
    if step in {MoveStep.BEGIN_LEAVING, MoveStep.REMOVE_INCOMPLETE, MoveStep.REMOVE_LEAVING}:
        return OwnerChange(move.from_node, move.to_node)
    # An owner that is leaving does not count. If it stays after all, it is an owner again.
    return OwnerChange(0, move.from_node) if state is MoveState.LEAVING else None
