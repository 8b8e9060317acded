"""What goes wrong in running plans. Their shards are usually healthy, so the health of shards does not show it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import NamedTuple

from etcdmeta.model.moves import MoveState, move_state
from etcdmeta.model.names import pluralize
from etcdmeta.model.plans import MovePlan, PlanState
from etcdmeta.model.retargeting import find_doubtful_moves
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement.obstacles import ObstacleKind, find_obstacles
from etcdmeta.report.advice import Advice

_EXPLAINED_BY_SHARD = (ObstacleKind.NO_SOURCE, ObstacleKind.SOURCE_DAMAGED, ObstacleKind.SHARDS_LEFT)
"""Their way out is `shard explain`, which must not point at itself."""


class PlanTrouble(NamedTuple):
    """An obstacle, or copies that have failed and will be repeated. ``text`` helps the shards in ``shard_ids``."""

    plan_id: int
    is_blocked: bool
    shard_ids: Collection[int]
    text: str

    @property
    def headline(self) -> str:
        return f"plan {self.plan_id} {'is blocked' if self.is_blocked else 'has failed copies'}"

    @property
    def advice(self) -> Advice:
        return Advice(remark=f"{self.headline.capitalize()}: {self.text}.")


def find_plan_troubles(snapshot: Snapshot, now: int) -> list[PlanTrouble]:
    """Those of all running plans, obstacles first. ``now`` is in nanoseconds."""
    running = [plan for plan in snapshot.plans() if plan.state == PlanState.RUNNING and not snapshot.is_held]
    troubles = [trouble for plan in running for trouble in _find_troubles(snapshot, plan, now)]
    return sorted(troubles, key=lambda trouble: not trouble.is_blocked)


def _find_troubles(snapshot: Snapshot, plan: MovePlan, now: int) -> Iterator[PlanTrouble]:
    blocked: set[int] = set()
    for obstacle in find_obstacles(snapshot, plan, now):
        blocked.update(obstacle.shard_ids)
        helped = () if obstacle.kind in _EXPLAINED_BY_SHARD else obstacle.shard_ids
        yield PlanTrouble(plan.id, True, helped, str(obstacle))
    failed: defaultdict[tuple[int, int], dict[int, str]] = defaultdict(dict)  # by target and blamed source, or 0
    for _, move in find_doubtful_moves(snapshot, plan.id):
        if move.shard_id not in blocked and move_state(snapshot, move) is MoveState.FAILED:
            owner = snapshot.shard(move.shard_id).owner(move.to_node)
            if owner is not None and owner.failed_copies:
                failed[move.to_node, owner.blamed_source or 0][move.shard_id] = owner.reason
    for (target, source), reasons in sorted(failed.items()):
        yield PlanTrouble(plan.id, False, reasons.keys(), _describe_failures(target, source, reasons.values()))


def _describe_failures(target: int, blamed_source: int, reasons: Collection[str]) -> str:
    """``reasons``: one for each shard."""
    shards, reason = pluralize(len(reasons), "shard"), max(reasons) or "no reason given"
    if blamed_source:
        return (
            f"n{blamed_source} could not send {shards} to n{target} ({reason}). "
            f"Check the disk of n{blamed_source} and the log of its database; the plan tries again"
        )
    return (
        f"n{target} could not copy {shards} ({reason}). "
        "Check its disk and the log of its database; the plan tries again, then looks for another node"
    )
