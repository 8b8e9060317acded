"""Follow-up plans: they move the shards that a node got between the draft of its drain and the start.

From its start on, a plan keeps new shards off its nodes. The planner ignores shards that another plan moves, so
planning again finds just the rest. The service ``plans`` does that before it ends a plan. `etcdmeta.admin` does it
right after the start, because it knows the zone label.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from etcdmeta.commands.plan import StartPlan
from etcdmeta.errors import EtcdMetaError, InvalidInput, NodeNotFound, PlanConflict, Refused
from etcdmeta.model.entities import ZONE_LABEL
from etcdmeta.model.plans import MovePlan, PlanKind, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement import PlanDraft, plan_decommission, plan_replacement
from etcdmeta.placement.automatic_plans import find_automatic_moves
from etcdmeta.store import Fence, MetaStore

log = logging.getLogger(__name__)

_DRAINING_KINDS = frozenset({PlanKind.DECOMMISSION, PlanKind.REPLACE})
_MAX_FOLLOW_UP_PLANS = 3
COULD_NOT_START = "it could not start"


def find_follow_ups(snapshot: Snapshot, plan: MovePlan) -> list[MovePlan]:
    """The later plans that were started to do the same to the same nodes."""
    return [other for other in _find_alike(snapshot, plan) if other.id > plan.id]


def start_follow_up(
    store: MetaStore,
    plan_id: int,
    *,
    warn: Callable[[str], None],
    zone_label: str = ZONE_LABEL,
    timeout: float | None = None,
    fence: Fence | None = None,
) -> None:
    """Start a plan for the shards that a running plan should move but does not contain, if there are any.

    The store must have seen the start of the plan. Raises `PlanConflict` if other plans keep getting in between.
    """
    for tries_left in reversed(range(_MAX_FOLLOW_UP_PLANS)):
        snapshot = store.latest()
        plan = snapshot.plan(plan_id)
        draft = _plan_again(snapshot, plan, zone_label, store.internal.clock.now())
        if draft is None or not draft.moves:
            return
        follow_up = store.propose(draft, reason=plan.reason, limits=plan.limits, timeout=timeout)
        try:
            with aborting_if_refused(store, follow_up.id, timeout):
                outcome = store.execute(StartPlan(plan_id=follow_up.id), timeout=timeout, fence=fence)
        except PlanConflict:  # probably another process has started the same
            if not tries_left:
                raise
        else:
            for notice in outcome.notices:
                warn(f"plan {follow_up.id}: {notice}")
            return


def follow_up_before_end(store: MetaStore, plan: MovePlan, fence: Fence | None) -> MovePlan | None:
    """Start a follow-up for a plan whose moves are settled, if it needs one. Returns one that it must wait for.

    What an operator has aborted is not begun again.
    """
    if plan.state != PlanState.RUNNING:
        return None
    if plan.kind in _DRAINING_KINDS and (automatic := find_automatic_moves(store.latest(), plan.subjects)):
        return next(iter(automatic.values()))
    alike = _find_alike(store.latest(), plan)
    is_follow_up = any(other.id < plan.id and other.is_active for other in alike)
    was_aborted = any(
        other.state in {PlanState.ABORTING, PlanState.ABORTED}
        and (other.id > plan.id or other.changed_at > plan.created_at)
        for other in alike
    )
    if not is_follow_up and not was_aborted and sum(other.id > plan.id for other in alike) < _MAX_FOLLOW_UP_PLANS:
        start_follow_up(store, plan.id, warn=log.warning, fence=fence)
    return next((other for other in find_follow_ups(store.latest(), plan) if other.is_active), None)


@contextmanager
def aborting_if_refused(store: MetaStore, plan_id: int, timeout: float | None) -> Iterator[None]:
    """Abort a new plan if the block that starts it is refused, so that the plan is not left behind."""
    try:
        yield
    except Refused:
        with suppress(EtcdMetaError):
            store.abort_plan(plan_id, COULD_NOT_START, timeout=timeout)
        raise


def _find_alike(snapshot: Snapshot, plan: MovePlan) -> list[MovePlan]:
    def purpose(of: MovePlan) -> tuple[object, ...]:
        return of.kind, set(of.subjects), of.replacement, of.will_remove_subjects

    if plan.kind not in _DRAINING_KINDS:
        return []
    started = (other for other in snapshot.plans() if other.prior_states)
    return [other for other in started if other.id != plan.id and purpose(other) == purpose(plan)]


def _plan_again(snapshot: Snapshot, plan: MovePlan, zone_label: str, now: int) -> PlanDraft | None:
    """None if nothing is left to move, or if the node that replaces another one cannot take shards."""
    if plan.kind not in _DRAINING_KINDS or plan.state != PlanState.RUNNING:
        return None
    if not any(any(snapshot.shards_of(node_id)) for node_id in plan.subjects):
        return None  # an agent may even have removed the nodes already
    if plan.kind == PlanKind.DECOMMISSION:
        return plan_decommission(snapshot, plan.subjects, remove=plan.remove_subjects, zone_label=zone_label, now=now)
    try:
        return plan_replacement(snapshot, plan.subjects[0], plan.replacement, zone_label=zone_label, now=now)
    except (InvalidInput, NodeNotFound):
        return None
