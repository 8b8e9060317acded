"""Why old shards have not moved to the nodes of their policy's ``move_to``. The service and the screens share this."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from etcdmeta.model.disks import LOW_WATERMARK
from etcdmeta.model.durations import HOUR
from etcdmeta.model.entities import NodeProblemKind
from etcdmeta.model.health import is_copy_advancing
from etcdmeta.model.labels import show_node_selector
from etcdmeta.model.moves import is_settled
from etcdmeta.model.names import format_policy, name_nodes, pluralize
from etcdmeta.model.node_preferences import NodePreferences
from etcdmeta.model.node_problems import list_problems
from etcdmeta.model.plans import MovePlan, PlanKind, PlanState
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.tiering import TIERING_DELAY, DueShard, find_due_shards
from etcdmeta.placement.automatic_plans import EarlierPlans, describe_outage, find_absent_nodes, find_earlier_plans
from etcdmeta.placement.misplaced_copies import NO_MATCHING_NODE, NO_ROOM_ON_MATCHING_NODES
from etcdmeta.placement.obstacles import find_obstacles
from etcdmeta.placement.tiering import NEEDS_REPAIR, OWNER_IS_EXPECTED_TO_GO, find_planned_shards, plan_tiering

OVERDUE_AFTER: Final = HOUR
"""How long after its group has become old a shard may still be on its way."""
STALLED_AFTER: Final = HOUR
"""Overdue shards are stuck if the plan or the owners for which they wait have not changed for so long."""
_MAX_NAMED_POLICIES: Final = 3
_MAX_PLANNED_SHARDS: Final = 1000
"""For all policies together. A new rule can make all shards overdue, and the oldest ones suffice for the cause."""
_LASTING_REASONS: Final = (NEEDS_REPAIR, NO_MATCHING_NODE, NO_ROOM_ON_MATCHING_NODES, OWNER_IS_EXPECTED_TO_GO)
"""The planner's other reasons usually pass by themselves, or belong to another plan."""


class OverdueMoves(NamedTuple):
    """A warning about ``shards`` overdue shards, with the cause and the way out.

    ``is_stuck``: something keeps them from moving. Otherwise they only wait for their plan, as after a new rule.
    """

    text: str
    shards: int
    is_stuck: bool


def find_overdue_moves(snapshot: Snapshot, now: int) -> list[OverdueMoves]:
    """Returns a warning for each policy with overdue shards, the stuck ones first. Of many, the last names the rest.

    If there is any, this reads the owners of all shards.
    """
    found = ((policy, _find_overdue_shards(policy, now)) for policy in snapshot.policies_with_tiering())
    overdue = [(policy, shards) for policy, shards in found if shards]
    if not overdue:
        return []
    causes = _Causes(snapshot, [shards for _, shards in overdue], now)
    warnings = [causes.describe(policy, shards) for policy, shards in overdue]
    warnings.sort(key=lambda warning: not warning.is_stuck)
    named, rest = warnings[:_MAX_NAMED_POLICIES], warnings[_MAX_NAMED_POLICIES:]
    if rest:
        text = f"the moves of {pluralize(len(rest), 'other policy', 'other policies')} are overdue, too"
        named.append(OverdueMoves(text, sum(each.shards for each in rest), any(each.is_stuck for each in rest)))
    return named


def _find_overdue_shards(policy: PolicyView, now: int) -> list[DueShard]:
    return [shard for shard in find_due_shards(policy, now) if shard.old_since + OVERDUE_AFTER <= now]


class _Cause(NamedTuple):
    """Why shards are overdue, with the way out. For ``is_stuck``, see `OverdueMoves`."""

    text: str
    is_stuck: bool = True


class _Causes:
    """Finds the cause for each policy. ``overdue`` has the overdue shards of each."""

    def __init__(self, snapshot: Snapshot, overdue: Sequence[Sequence[DueShard]], now: int) -> None:
        self._snapshot, self._now = snapshot, now
        self._plans = find_earlier_plans(snapshot, PlanKind.TIERING, now)
        self._plan_of_shard = find_planned_shards(snapshot)
        self._causes_of_plans: dict[int, _Cause] = {}
        self._halt = describe_halt(snapshot, self._plans, now)
        self._left_out: Mapping[int, str] = {}
        if not self._halt:
            count = max(1, _MAX_PLANNED_SHARDS // len(overdue))
            oldest = [shard.id for shards in overdue for shard in shards[:count]]
            self._left_out = dict(plan_tiering(snapshot, oldest, now).left_out)

    def describe(self, policy: PolicyView, shards: Sequence[DueShard]) -> OverdueMoves:
        obstacle = self._halt or self._describe_reason(policy, shards)
        cause = _Cause(obstacle) if obstacle else self._find_wait(shards)
        subject = f"{pluralize(len(shards), 'shard')} of {format_policy(policy.database.name, policy.name)}"
        text = f"the move of {subject} to {show_node_selector(policy.move_to)} is overdue: {cause.text}"
        return OverdueMoves(text, len(shards), cause.is_stuck)

    def _describe_reason(self, policy: PolicyView, shards: Sequence[DueShard]) -> str:
        """Returns the most frequent reason for which the planner leaves out these shards, or ""."""
        reasons = {shard.id: why for shard in shards if (why := self._left_out.get(shard.id)) in _LASTING_REASONS}
        if not reasons:
            return ""
        [(reason, _)] = Counter(reasons.values()).most_common(1)
        example = next(shard_id for shard_id, why in reasons.items() if why == reason)
        explain = f"`etcdmeta shard explain {example}`"
        if reason == NEEDS_REPAIR:
            return f"a copy is lost or missing, and a repair comes first; see {explain}"
        if reason == OWNER_IS_EXPECTED_TO_GO:
            return f"a copy is on a node that is draining or in maintenance; see {explain}"
        if reason == NO_ROOM_ON_MATCHING_NODES:
            return (
                f"the matching nodes would be more than {100 * LOW_WATERMARK:.0f} % full; add such a node or disk "
                "space, or keep less data; `etcdmeta node list` shows the disks"
            )
        return _describe_lack_of_nodes(policy, explain)

    def _find_wait(self, shards: Sequence[DueShard]) -> _Cause:
        """Returns what these shards wait for, without a lasting reason of the planner. A stuck wait comes first."""
        plan_ids = sorted({self._plan_of_shard[shard.id] for shard in shards if shard.id in self._plan_of_shard})
        if self._plans.awaited is not None:
            plan_ids.append(self._plans.awaited.id)
        waits = [self._find_wait_for_plan(plan_id) for plan_id in plan_ids]
        unplanned = (shard.id for shard in shards if shard.id not in self._plan_of_shard)
        waits += [self._find_wait_for_owners(shard_id) for shard_id in unplanned if shard_id in self._left_out]
        no_plan = (
            "the service tiering has not started a plan yet; if that lasts much longer than "
            f"{TIERING_DELAY.influxql()}, see `etcdmeta agent status`"
        )
        return max(waits, key=lambda wait: wait.is_stuck, default=_Cause(no_plan, is_stuck=False))

    def _find_wait_for_owners(self, shard_id: int) -> _Cause:
        text = f"{self._left_out[shard_id]}; see `etcdmeta shard explain {shard_id}`"
        # The status of an owner that catches up can be as old as its outage. If it fails, the reason is a repair.
        is_catching_up = any(owner.is_catching_up for owner in self._snapshot.shard(shard_id).owners)
        return _Cause(text, is_stuck=not (is_catching_up or self._has_changed_lately(shard_id)))

    def _find_wait_for_plan(self, plan_id: int) -> _Cause:
        if plan_id not in self._causes_of_plans:  # The shards of many policies can wait for one plan.
            self._causes_of_plans[plan_id] = self._assess_plan(self._snapshot.plan(plan_id))
        return self._causes_of_plans[plan_id]

    def _assess_plan(self, plan: MovePlan) -> _Cause:
        snapshot, show = self._snapshot, f"`etcdmeta plan show {plan.id}`"
        if plan.state == PlanState.PAUSED:
            return _Cause(_describe_paused(plan.id))
        if find_obstacles(snapshot, plan, self._now):
            return _Cause(_describe_blocked(plan.id))
        targets = {move.to_node for move in snapshot.plan_moves(plan.id) if not is_settled(snapshot, plan, move)}
        if absent := targets & find_absent_nodes(snapshot):
            return _Cause(f"plan {plan.id} waits for {name_nodes(absent)} to answer again; see {show}")
        is_new = self._now - plan.changed_at < STALLED_AFTER
        if is_new or any(self._has_changed_lately(move.shard_id) for move in snapshot.plan_moves(plan.id)):
            return _Cause(f"plan {plan.id} has not ended yet; see {show}", is_stuck=False)
        return _Cause(f"plan {plan.id} has made no progress for an hour; see {show} and `etcdmeta agent status`")

    def _has_changed_lately(self, shard_id: int) -> bool:
        """Whether an owner of the shard has got its status within `STALLED_AFTER`, or its copy advances."""
        shard = self._snapshot.find_shard(shard_id)
        return shard is not None and any(
            self._now - (owner.since or 0) < STALLED_AFTER or is_copy_advancing(self._snapshot, shard, owner, self._now)
            for owner in shard.owners
        )


def describe_halt(snapshot: Snapshot, plans: EarlierPlans, now: int) -> str:
    """Returns why no old shard of any policy can move, or "". ``plans``: those of the kind ``tiering``."""
    if snapshot.is_held:
        return "the cluster is held after a restore; see `etcdmeta cluster files`"
    if snapshot.cluster is not None and snapshot.cluster.read_only:
        return "the cluster is read-only"
    for node_id in snapshot.tables.live_node_ids:
        for problem in list_problems(snapshot, node_id):
            if problem.kind == NodeProblemKind.NO_TIERING:
                return f"{problem.detail}; start one with --services all"
    if plans.awaited is not None and plans.awaited.state == PlanState.PAUSED:
        return _describe_paused(plans.awaited.id)
    if outage := describe_outage(snapshot, now):
        return f"{outage}, which is too many for automatic moves; `etcdmeta node list` shows them"
    if plans.are_too_many_blocked:
        return _describe_blocked(plans.blocked[0].id)
    return ""


def _describe_paused(plan_id: int) -> str:
    return f"plan {plan_id} is paused; `etcdmeta plan apply {plan_id}` continues it"


def _describe_blocked(plan_id: int) -> str:
    return f"plan {plan_id} is blocked; `etcdmeta plan show {plan_id}` shows why"


def _describe_lack_of_nodes(policy: PolicyView, explain: str) -> str:
    """Returns why no further matching node can take a copy. ``explain``: the command that shows one such shard."""
    snapshot = policy.snapshot
    unmatched = NodePreferences(snapshot.nodes()).find_unmatched(policy.record, is_old=True)
    matching = [node.id for node in snapshot.nodes() if node.takes_shards and node.id not in unmatched]
    way_out = "label more nodes or change --move-to; `etcdmeta node list -o wide` shows the labels"
    if not matching:
        return f"no joined node matches; {way_out}"
    if len(matching) < policy.replicas:
        verb = "matches" if len(matching) == 1 else "match"
        return f"each shard has {policy.replicas} copies, and only {name_nodes(matching)} {verb}; {way_out}"
    if down := [node_id for node_id in matching if not snapshot.capabilities(node_id).is_up]:
        return f"{name_nodes(down)} {'is' if len(down) == 1 else 'are'} down, and no other matching node is free"
    return f"no further matching node can take a copy now; {explain} says why"
