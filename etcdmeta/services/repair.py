"""The service ``repair``: creates new copies of shards that have lost owners. It is off by default.

Moving data automatically can make an outage worse, so the service is careful:

- A shard is repaired only if it has lacked owners for some time (15 minutes).
- There is one repair plan at a time, with a limited number of shards. Like any plan, it can be paused, aborted and
  undone.
- If more than a third of the nodes are down, nothing is repaired. The cause is probably a lost rack or network, not a
  lost disk, and an operator should decide.

The leader measures the time since when a shard has lacked owners. A new leader starts from the beginning, which only
delays a repair.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from etcdmeta.commands.plan import StartPlan
from etcdmeta.model.names import pluralize
from etcdmeta.model.plans import ACTIVE_PLAN_STATES, PlanKind
from etcdmeta.placement import plan_repair
from etcdmeta.services.base import ClusterService, PassContext, ServiceNote
from etcdmeta.store.command_methods import proposal_command

log = logging.getLogger(__name__)

DEFAULT_DELAY_SECONDS = 900.0
MAX_SHARDS_PER_PLAN = 100


class RepairService(ClusterService):
    """``interval`` and ``delay`` are in seconds. A shard is repaired if it has lacked owners for ``delay``.

    ``monotonic`` is for tests.
    """

    name = "repair"

    def __init__(
        self,
        *,
        interval: float = 60.0,
        delay: float = DEFAULT_DELAY_SECONDS,
        max_shards: int = MAX_SHARDS_PER_PLAN,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self.interval = interval
        self._delay = delay
        self._max_shards = max_shards
        self._monotonic = monotonic
        self._first_seen: dict[int, float] = {}
        """When this leader first saw that a shard lacks owners, by ``monotonic``."""
        self._lock_revision = 0

    def run(self, context: PassContext) -> str:
        if context.waits_for_release():
            self._first_seen = {}
            return ""
        lock_revision = context.require_fence().create_revision
        if lock_revision != self._lock_revision:
            self._first_seen, self._lock_revision = {}, lock_revision  # another process was the leader in between
        snapshot, now = context.store.latest(), self._monotonic()
        self._first_seen = {
            move.shard_id: self._first_seen.get(move.shard_id, now) for move in plan_repair(snapshot).moves
        }
        due = sorted(shard_id for shard_id, since in self._first_seen.items() if now - since >= self._delay)
        if not due or any(p.kind == PlanKind.REPAIR and p.state in ACTIVE_PLAN_STATES for p in snapshot.plans()):
            return ""
        liveness = [snapshot.is_live(node.id) for node in snapshot.nodes()]  # None if a node never reported it
        down, nodes = liveness.count(False), len(liveness)
        if 3 * down > nodes:
            text = (
                f"{down} of {nodes} nodes are down, which is too many for an automatic repair; `etcdmeta node list` "
                "shows them, and `etcdmeta shard repair` starts a repair if they will not come back"
            )
            live = set(snapshot.tables.liveness)
            context.notes.append(
                ServiceNote(text, len(due), lambda: set(context.store.latest().tables.liveness) != live)
            )
            log.warning("%s", text)
            return ""
        due = due[: self._max_shards]
        draft = plan_repair(snapshot, shards=due)
        if not draft.moves:
            return ""
        create = proposal_command(draft, context.store.actor, reason="lost owners (automatic repair)")
        plan_id = int(context.store.execute(create, fence=context.require_fence()).result["plan_id"])
        for notice in context.store.execute(StartPlan(plan_id=plan_id), fence=context.require_fence()).notices:
            log.warning("plan %d: %s", plan_id, notice)
        moves, shards = pluralize(len(draft.moves), "move"), pluralize(len(due), "shard")
        return f"started plan {plan_id}: {moves} to repair {shards}"
