"""The service ``replicas``: gives the shards of policies that name no replicas their further copies when nodes join.

It brings the number of these policies up to date, and then adds owners. It never replaces or removes one.

- All nodes must use the gate, because otherwise a copy can lose the points that are written meanwhile.
- There is one plan at a time, with a limited number of shards. While that is paused, no other one begins, and after an
  abort none for 15 minutes. A plan that is blocked does not keep other shards from their copies, but three such do.
- It makes only the copies that fit on the disks of sound nodes. The others follow when there is room.
- Nothing is copied while more than a third of the nodes are down or unreachable, or the cluster is held or read-only.
"""

from __future__ import annotations

import time
from collections.abc import Hashable

from etcdmeta.commands.auto_replicas import AdjustReplicas
from etcdmeta.model.auto_replicas import find_outdated_policies
from etcdmeta.model.durations import MINUTE
from etcdmeta.model.names import pluralize
from etcdmeta.model.plans import PlanKind, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement.automatic_plans import (
    FURTHER_COPIES_REASON,
    MAX_SHARDS_PER_PLAN,
    describe_outage,
    find_earlier_plans,
    is_plan_of_further_copies,
)
from etcdmeta.placement.planners import plan_further_copies
from etcdmeta.services.automatic_plans import start_plan
from etcdmeta.services.base import ClusterService, PassContext
from etcdmeta.services.follow_up import COULD_NOT_START
from etcdmeta.store import Fence, MetaStore
from etcdmeta.throttle import Throttle

PAUSE_AFTER_ABORT = 15 * MINUTE
_LONGEST_PAUSE_SECONDS = 60.0
"""A pass follows after this time even if no node or plan has changed, because a disk may have room again."""


class ReplicasService(ClusterService):
    """Every ``interval`` seconds it looks at its cache. It makes a pass if a node or a plan has changed."""

    name = "replicas"

    def __init__(self, *, interval: float = 1.0, max_shards: int = MAX_SHARDS_PER_PLAN) -> None:
        self.interval = interval
        self._max_shards = max_shards
        self._seen: Hashable = None
        self._next_pass = 0.0
        self._throttle = Throttle()

    def find_wait(self, context: PassContext) -> float:
        if self._throttle.is_resting and self._throttle.rest_seconds > self.interval:
            return self.interval  # Planning reads all shards, and in a large cluster some node changes all the time.
        is_due = time.monotonic() >= self._next_pass or _summarise(context.store.latest()) != self._seen
        return 0.0 if is_due else self.interval

    def run(self, context: PassContext) -> str:
        snapshot, done = context.store.latest(), []
        self._seen = None  # A pass that fails is repeated.
        if snapshot.cluster is not None and not snapshot.cluster.read_only:
            done = [*adjust_replicas(context.store, fence=context.require_fence()), *self._start_next_plan(context)]
        self._seen, self._next_pass = _summarise(snapshot), time.monotonic() + _LONGEST_PAUSE_SECONDS
        return "; ".join(done)

    def _start_next_plan(self, context: PassContext) -> list[str]:
        snapshot, now = context.store.latest(), context.clock.now()
        if not _may_add_copies(snapshot, now):
            return []
        began = time.thread_time()
        draft = plan_further_copies(snapshot, now, self._max_shards)
        self._throttle.rest_after(time.thread_time() - began)
        if draft is None or not draft.moves:
            return []
        plan_id = start_plan(context, draft, FURTHER_COPIES_REASON)
        return [f"started plan {plan_id}: {pluralize(len(draft.moves), 'further copy', 'further copies')}"]


def adjust_replicas(store: MetaStore, *, timeout: float | None = None, fence: Fence | None = None) -> list[str]:
    """Commits `AdjustReplicas` until no policy is outdated. Returns the summaries."""
    done = []
    while find_outdated_policies(store.latest()):
        outcome = store.execute(AdjustReplicas(), timeout=timeout, fence=fence)
        done += [outcome.summary] if outcome.changed else []
        if not outcome.more:
            break
    return done


def _summarise(snapshot: Snapshot) -> Hashable:
    """What a pass depends on, apart from the shards and disks. A new group has all its owners from the start."""
    nodes = tuple((node.mod_revision, snapshot.capabilities(node.id)) for node in snapshot.nodes())
    plans = tuple((plan.id, plan.state) for plan in snapshot.plans())
    return nodes, plans, snapshot.cluster and snapshot.cluster.mod_revision, snapshot.is_held


def _may_add_copies(snapshot: Snapshot, now: int) -> bool:
    if snapshot.is_held or not all(node.uses_gate for node in snapshot.nodes()) or describe_outage(snapshot, now):
        return False
    for plan in filter(is_plan_of_further_copies, snapshot.plans()):
        was_aborted = plan.state == PlanState.ABORTED and plan.note != COULD_NOT_START
        if was_aborted and abs(now - plan.changed_at) < PAUSE_AFTER_ABORT:
            return False
        if plan.state in {PlanState.PAUSED, PlanState.ABORTING}:
            return False
    earlier = find_earlier_plans(snapshot, PlanKind.REPLICATION, now)
    return earlier.awaited is None and not earlier.are_too_many_blocked
