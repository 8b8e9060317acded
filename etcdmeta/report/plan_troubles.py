"""What goes wrong in running plans. Their shards are usually healthy, so the health of shards does not show it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import NamedTuple, Self

from etcdmeta.model.moves import MoveState, move_state
from etcdmeta.model.names import pluralize
from etcdmeta.model.plans import MovePlan, PlanKind, PlanState
from etcdmeta.model.retargeting import find_doubtful_moves
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement.obstacles import Obstacle, ObstacleKind, find_obstacles
from etcdmeta.placement.plan_space import describe_missing_bytes, describe_ways_to_space, find_missing_bytes
from etcdmeta.quoting import quote_text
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


class LackOfSpace(PlanTrouble):
    """All full targets of one plan. ``missing`` names them with their bytes, and ``text`` has the ways out.

    ``missing`` is not part of the tuple, because programs unpack a `PlanTrouble` into four values.
    """

    missing: str

    def __new__(cls, plan_id: int, is_blocked: bool, shard_ids: Collection[int], text: str, missing: str = "") -> Self:
        trouble = super().__new__(cls, plan_id, is_blocked, shard_ids, text)
        trouble.missing = missing
        return trouble

    @property
    def headline(self) -> str:
        return f"plan {self.plan_id} waits for space ({self.missing})"

    @property
    def advice(self) -> Advice:
        return Advice(remark=f"Plan {self.plan_id} waits for space ({self.missing}): {self.text}.")


def describe_giving_up(snapshot: Snapshot, plan: MovePlan) -> str:
    """Names `plan undo` only if there is something to undo. Nobody wants lost copies or old shards back."""
    text = f"to give up instead: `etcdmeta plan abort {plan.id}`"
    has_moved = any(move_state(snapshot, move) is MoveState.DONE for move in snapshot.plan_moves(plan.id))
    if has_moved and plan.kind not in {PlanKind.REPAIR, PlanKind.TIERING}:
        text += f", and then `etcdmeta plan undo {plan.id} --apply` to move shards back"
    return text


def find_plan_troubles(snapshot: Snapshot, now: int) -> list[PlanTrouble]:
    """Those of all running plans, obstacles first. ``now`` is in nanoseconds."""
    running = [plan for plan in snapshot.plans() if plan.state == PlanState.RUNNING and not snapshot.is_held]
    troubles = [trouble for plan in running for trouble in _find_troubles(snapshot, plan, now)]
    return sorted(troubles, key=lambda trouble: not trouble.is_blocked)


def _find_troubles(snapshot: Snapshot, plan: MovePlan, now: int) -> Iterator[PlanTrouble]:
    blocked: set[int] = set()
    obstacles = find_obstacles(snapshot, plan, now)
    if full := [obstacle for obstacle in obstacles if obstacle.kind is ObstacleKind.TARGET_FULL]:
        yield _join_full_targets(snapshot, plan, full)
    for obstacle in obstacles:
        blocked.update(obstacle.shard_ids)
        if obstacle.kind is ObstacleKind.TARGET_FULL:
            continue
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


def _join_full_targets(snapshot: Snapshot, plan: MovePlan, obstacles: Collection[Obstacle]) -> LackOfSpace:
    missing = find_missing_bytes(snapshot, snapshot.plan_moves(plan.id), plan.kind)
    shard_ids = {shard_id for obstacle in obstacles for shard_id in obstacle.shard_ids}
    ways_out = f"{describe_ways_to_space(snapshot, missing, plan)}; {describe_giving_up(snapshot, plan)}"
    return LackOfSpace(plan.id, True, shard_ids, ways_out, missing=describe_missing_bytes(missing))


def _describe_failures(target: int, blamed_source: int, reasons: Collection[str]) -> str:
    """``reasons``: one for each shard."""
    shards, reason = pluralize(len(reasons), "shard"), max(reasons) or "no reason given"
    if blamed_source:
        return (
            f"n{blamed_source} could not send {shards} to n{target} ({quote_text(reason)}). "
            f"Check the network and the disk of n{blamed_source}, and the log of its database; the plan tries again"
        )
    return (
        f"n{target} could not copy {shards} ({quote_text(reason)}). "
        "Check its network, its disk and the log of its database; the plan tries again, then looks for another node"
    )
