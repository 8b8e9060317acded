"""Why old shards have not moved to the nodes of their policy's ``move_to``. The service and the screens share this."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from etcdmeta.model.disks import LOW_WATERMARK
from etcdmeta.model.durations import HOUR
from etcdmeta.model.labels import show_node_selector
from etcdmeta.model.names import format_policy, name_nodes, pluralize
from etcdmeta.model.node_preferences import NodePreferences
from etcdmeta.model.plans import PlanKind, PlanState
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.tiering import TIERING_DELAY, DueShard, find_due_shards
from etcdmeta.placement.active_plans import ActivePlanChanges
from etcdmeta.placement.automatic_plans import MAX_SHARDS_PER_PLAN, EarlierPlans, describe_outage, find_earlier_plans
from etcdmeta.placement.misplaced_copies import MISPLACED_OWNER_STAYS, NO_MATCHING_NODE, NO_ROOM_ON_MATCHING_NODES
from etcdmeta.placement.tiering import NEEDS_REPAIR, plan_tiering

OVERDUE_AFTER: Final = HOUR
"""How long after its group has become old a shard may still be on its way."""
_MAX_NAMED_POLICIES: Final = 3
_LASTING_REASONS: Final = (NEEDS_REPAIR, NO_MATCHING_NODE, NO_ROOM_ON_MATCHING_NODES, MISPLACED_OWNER_STAYS)
"""The planner's other reasons pass by themselves, or belong to another plan."""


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


class _Causes:
    """Finds the cause for each policy. ``overdue`` has the overdue shards of each."""

    def __init__(self, snapshot: Snapshot, overdue: Sequence[Sequence[DueShard]], now: int) -> None:
        self._snapshot = snapshot
        self._plans = find_earlier_plans(snapshot, PlanKind.TIERING, now)
        self._busy_shards = ActivePlanChanges(snapshot).busy_shards
        self._of_cluster = _describe_halt(snapshot, self._plans, now)
        self._left_out: Mapping[int, str] = {}
        if not self._of_cluster:
            # A new rule can make all shards overdue. The later ones get their turn when these have moved.
            oldest = [shard.id for shards in overdue for shard in shards[:MAX_SHARDS_PER_PLAN]]
            self._left_out = dict(plan_tiering(snapshot, oldest, now).left_out)

    def describe(self, policy: PolicyView, shards: Sequence[DueShard]) -> OverdueMoves:
        obstacle = self._of_cluster or self._describe_reason(policy, shards) or self._describe_stopped_plan(shards)
        subject = f"{pluralize(len(shards), 'shard')} of {format_policy(policy.database.name, policy.name)}"
        problem = f"the move of {subject} to {show_node_selector(policy.move_to)} is overdue"
        return OverdueMoves(f"{problem}: {obstacle or self._describe_wait(shards)}", len(shards), bool(obstacle))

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
        if reason == MISPLACED_OWNER_STAYS:
            return f"a copy is on a node that is draining or in maintenance; see {explain}"
        if reason == NO_ROOM_ON_MATCHING_NODES:
            return (
                f"the matching nodes would be more than {100 * LOW_WATERMARK:.0f} % full; add such a node or disk "
                "space, or keep less data; `etcdmeta node list` shows the disks"
            )
        return _describe_lack_of_nodes(policy, explain)

    def _describe_stopped_plan(self, shards: Sequence[DueShard]) -> str:
        """Returns a text if one of these shards belongs to a plan that is paused, or to a blocked one of this kind."""
        blocked = {plan.id for plan in self._plans.blocked}
        for plan_id in self._list_plans_of(shards):
            if plan_id in blocked:
                return _describe_blocked(plan_id)
            if self._snapshot.plan(plan_id).state == PlanState.PAUSED:
                return _describe_paused(plan_id)
        return ""

    def _describe_wait(self, shards: Sequence[DueShard]) -> str:
        plan_ids = self._list_plans_of(shards)
        if self._plans.awaited is not None:
            plan_ids.append(self._plans.awaited.id)
        if plan_ids:
            return f"plan {plan_ids[0]} has not ended yet; see `etcdmeta plan show {plan_ids[0]}`"
        return (
            f"the service tiering has not started a plan yet; if that lasts much longer than "
            f"{TIERING_DELAY.influxql()}, see `etcdmeta agent status`"
        )

    def _list_plans_of(self, shards: Sequence[DueShard]) -> list[int]:
        return sorted({self._busy_shards[shard.id] for shard in shards if shard.id in self._busy_shards})


def _describe_halt(snapshot: Snapshot, plans: EarlierPlans, now: int) -> str:
    """Returns why the service starts no plan for any policy, or ""."""
    if snapshot.is_held:
        return "the cluster is held after a restore; see `etcdmeta cluster files`"
    if snapshot.cluster is not None and snapshot.cluster.read_only:
        return "the cluster is read-only"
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
