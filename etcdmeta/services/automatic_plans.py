"""What the services ``repair``, ``replicas`` and ``tiering`` share as leaders: the delay before a plan, and its start.

`etcdmeta.placement.automatic_plans` has the rules that follow from a snapshot alone.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable

from etcdmeta.commands.base import require_readable_range
from etcdmeta.commands.plan import StartPlan
from etcdmeta.placement.layout import PlanDraft
from etcdmeta.records import keys
from etcdmeta.services.base import PassContext
from etcdmeta.services.follow_up import aborting_if_refused
from etcdmeta.store.command_methods import proposal_command

log = logging.getLogger(__name__)


class Delays:
    """Measures for how long the leader has seen things in each of its passes. ``delay`` is in seconds.

    Nothing is stored. A new leader starts from the beginning, which only delays a plan.
    """

    def __init__(self, delay: float, monotonic: Callable[[], float]) -> None:
        self._delay = delay
        self._monotonic = monotonic
        self._first_seen: dict[Hashable, float] = {}
        self._of_last_pass: dict[Hashable, float] = {}
        self._now = 0.0
        self._lock_revision = 0

    def begin_pass(self, context: PassContext) -> None:
        """Begins a pass. It forgets the things that `is_over` is not asked about before the next one."""
        lock_revision = context.require_fence().create_revision
        if lock_revision != self._lock_revision:  # Another process was the leader in between.
            self.clear()
            self._lock_revision = lock_revision
        self._now, self._of_last_pass, self._first_seen = self._monotonic(), self._first_seen, {}

    def is_over(self, thing: Hashable) -> bool:
        """Records that the pass sees this thing, and returns whether all passes have seen it for the delay."""
        first_seen = self._first_seen.setdefault(thing, self._of_last_pass.get(thing, self._now))
        return self._now - first_seen >= self._delay

    def restart(self, thing: Hashable) -> None:
        """Lets the delay of one thing begin again."""
        self._first_seen.pop(thing, None)
        self._of_last_pass.pop(thing, None)

    def clear(self) -> None:
        """Lets all delays begin again."""
        self._first_seen, self._of_last_pass = {}, {}


def start_plan(context: PassContext, draft: PlanDraft, reason: str) -> int:
    """Stores the draft and starts it, both as the leader. Logs its warnings, and returns the id of the plan."""
    # `StartPlan` would refuse it for the same reason, and each pass would leave a plan behind.
    require_readable_range(context.store.latest(), *keys.PLANS_RANGE, "cannot check whether a new plan has conflicts")
    create = proposal_command(draft, context.store.actor, reason=reason)
    plan_id = int(context.store.execute(create, fence=context.require_fence()).result["plan_id"])
    with aborting_if_refused(context.store, plan_id, None):
        started = context.store.execute(StartPlan(plan_id=plan_id), fence=context.require_fence())
    for notice in started.notices:
        log.warning("plan %d: %s", plan_id, notice)
    return plan_id
