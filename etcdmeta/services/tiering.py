"""The service ``tiering``: moves old shards to the nodes that their policy names with ``move_to``.

Without such a policy it does nothing. It is as careful as the automatic repair:

- A shard moves only after it has been due for five minutes, with the same matching nodes.
- Its age comes from several clocks.
- There is one plan at a time, with a limited number of shards. While that is paused, no other one begins. A plan that
  is blocked does not keep other shards from moving, but three such plans do.
- It makes only the copies that fit on the disks. The others follow when there is room.
- Nothing moves while more than a third of the nodes are down or unreachable, or the cluster is held or read-only.

Each pass also gives up the moves that are in the way of a repair or a drain, or that the policy no longer wants.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable

from etcdmeta.commands.plan import AbortPlan
from etcdmeta.commands.retarget import RetargetMoves
from etcdmeta.model.durations import SECOND
from etcdmeta.model.names import pluralize
from etcdmeta.model.node_preferences import TierLookup
from etcdmeta.model.plans import MovePlan, PlanKind, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.tiering import TIERING_DELAY, find_due_shards
from etcdmeta.placement.automatic_plans import MAX_SHARDS_PER_PLAN, describe_outage, find_earlier_plans
from etcdmeta.placement.overdue_moves import find_overdue_moves
from etcdmeta.placement.tiering import find_moves_to_give_up, find_planned_shards, plan_tiering
from etcdmeta.services.automatic_plans import Delays, start_plan
from etcdmeta.services.base import ClusterService, PassContext, ServiceNote


class TieringService(ClusterService):
    """``interval`` and ``delay`` are in seconds. A shard moves if it has been due for ``delay``.

    ``monotonic`` is for tests.
    """

    name = "tiering"

    def __init__(
        self,
        *,
        interval: float = 60.0,
        delay: float = TIERING_DELAY / SECOND,
        max_shards: int = MAX_SHARDS_PER_PLAN,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self.interval = interval
        self._delays = Delays(delay, monotonic)
        self._max_shards = max_shards

    def run(self, context: PassContext) -> str:
        snapshot = context.store.latest()
        plans = [plan for plan in snapshot.plans() if plan.kind == PlanKind.TIERING and not plan.has_ended]
        has_work = bool(plans) or any(snapshot.policies_with_tiering())
        is_read_only = snapshot.cluster is not None and snapshot.cluster.read_only
        if not has_work or context.waits_for_release() or is_read_only:
            self._delays.clear()
            return ""
        given_up = sum(_tidy_plan(context, plan) for plan in plans)
        now = context.now()
        done = [f"gave up {pluralize(given_up, 'move')}"] if given_up else []
        done += filter(None, [self._start_next_plan(context, now)])
        overdue = find_overdue_moves(context.store.latest(), now)
        context.notes.extend(ServiceNote(warning.text, warning.shards) for warning in overdue if warning.is_stuck)
        return "; ".join(done)

    def _start_next_plan(self, context: PassContext, now: int) -> str:
        """Starts a plan if shards are ready and nothing speaks against it. Returns what it did, or ""."""
        snapshot = context.store.latest()
        self._delays.begin_pass(context)
        # With the unmatched nodes in it, the delay also begins again when a label or the rule names other targets.
        unmatched_of = TierLookup(snapshot, now).find_unmatched
        due = _list_unplanned_shards(snapshot, now)
        ready = [shard_id for shard_id in due if self._delays.is_over((shard_id, unmatched_of(shard_id)))]
        if not ready or describe_outage(snapshot, now):
            return ""
        earlier = find_earlier_plans(snapshot, PlanKind.TIERING, now)
        if earlier.awaited is not None or earlier.are_too_many_blocked:
            return ""
        draft = plan_tiering(snapshot, ready, now, max_shards=self._max_shards)
        if not draft.moves:
            return ""
        plan_id = start_plan(context, draft, "old shards (automatic move)")
        shard_ids = {move.shard_id for move in draft.moves}
        for shard_id in shard_ids:  # A move that is given up or aborted must not be tried again at once.
            self._delays.restart((shard_id, unmatched_of(shard_id)))
        moves, shards = pluralize(len(draft.moves), "move"), pluralize(len(shard_ids), "old shard")
        return f"started plan {plan_id}: {moves} of {shards}"


def _list_unplanned_shards(snapshot: Snapshot, now: int) -> list[int]:
    """Returns the ids of the due shards that are part of no active plan. Those that became old first come first."""
    due = [shard for policy in snapshot.policies_with_tiering() for shard in find_due_shards(policy, now)]
    planned = find_planned_shards(snapshot) if due else {}
    return [shard.id for shard in sorted(due, key=lambda shard: shard.old_since) if shard.id not in planned]


def _tidy_plan(context: PassContext, plan: MovePlan) -> int:
    """Gives up the moves of an earlier plan that should not be finished, and returns their number."""
    if plan.state == PlanState.PROPOSED:  # Its leader has ended between the two commits of `start_plan`.
        abort = AbortPlan(plan_id=plan.id, reason="the service tiering did not start it")
        context.store.execute(abort, fence=context.require_fence())
    if plan.state not in {PlanState.RUNNING, PlanState.PAUSED}:
        return 0
    snapshot = context.store.latest()
    moves = snapshot.plan_moves(plan.id)
    # One commit for each group stays within the limits of a transaction.
    by_group: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
    for number in find_moves_to_give_up(snapshot, plan, context.clock.now()):
        by_group[snapshot.tables.shards[moves[number].shard_id]].append((number, 0))
    commands = (RetargetMoves(plan_id=plan.id, targets=tuple(targets)) for targets in by_group.values())
    return sum(context.store.execute(command, fence=context.require_fence()).result["moves"] for command in commands)
