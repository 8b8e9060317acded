"""The service ``repair``: creates new copies of shards that have lost owners. It is off by default.

Moving data automatically can make an outage worse, so the service is careful:

- The copies of a node are replaced only if that node has been down or unreachable for some time (15 minutes). The same
  delay counts for each failed copy, and for each shard with too few owners. Nodes in maintenance keep their copies.
- There is one repair plan at a time, with a limited number of shards. Like any plan, it can be paused, aborted and
  undone. A plan that is blocked does not keep other shards from being repaired.
- It makes only the copies that fit on the disks. The others follow when there is room.
- If more than a third of the nodes are down or unreachable, nothing is repaired. The cause is probably a lost rack or
  network, not a lost disk, and an operator should decide.

The leader measures these times. A new leader starts from the beginning, which only delays a repair.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence

from etcdmeta.commands.plan import StartPlan
from etcdmeta.model.copy_space import find_rooms
from etcdmeta.model.durations import DAY, SECOND
from etcdmeta.model.moves import is_settled
from etcdmeta.model.names import pluralize
from etcdmeta.model.plans import Move, PlanKind
from etcdmeta.model.retargeting import LOST_AFTER
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.unreachable import is_over_a_third
from etcdmeta.placement import plan_repair
from etcdmeta.placement.layout import NO_ROOM, PlanDraft
from etcdmeta.placement.obstacles import find_obstacles
from etcdmeta.placement.plan_space import describe_missing_bytes, describe_ways_to_space, find_missing_bytes
from etcdmeta.services.base import ClusterService, PassContext, ServiceNote
from etcdmeta.store.command_methods import proposal_command

log = logging.getLogger(__name__)

DEFAULT_DELAY_SECONDS = LOST_AFTER / SECOND
MAX_SHARDS_PER_PLAN = 100
MAX_BLOCKED_PLANS = 3
"""With so many, no further shards are sent to the nodes that block them."""


class RepairService(ClusterService):
    """``interval`` and ``delay`` are in seconds. A copy is replaced if it has been lost for ``delay``.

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
        self._first_seen: dict[tuple[int, int], float] = {}
        """When this leader first saw a loss, by shard and node. Shard 0: the node is absent. Node 0: too few owners."""
        self._absent_since: dict[int, int] = {}
        self._lock_revision = 0

    def run(self, context: PassContext) -> str:
        if context.waits_for_release():
            self._first_seen = {}
            return ""
        lock_revision = context.require_fence().create_revision
        if lock_revision != self._lock_revision:
            self._first_seen, self._lock_revision = {}, lock_revision  # another process was the leader in between
        snapshot, now = context.store.latest(), context.clock.now()
        is_due = self._measure_losses(snapshot)
        possible = plan_repair(snapshot, is_due=is_due, now=now, only_what_fits=True)
        if without_room := sum(why == NO_ROOM for _, why in possible.left_out):
            _note_lack_of_space(context, snapshot, plan_repair(snapshot, is_due=is_due, now=now), without_room)
        due = _select_shards(snapshot, possible.moves, now)
        if not due:
            return ""
        if outage := _describe_outage(snapshot, now):
            absent = _find_absent_nodes(snapshot)
            note = ServiceNote(outage, len(due), lambda: _find_absent_nodes(context.store.latest()) != absent)
            context.notes.append(note)
            log.warning("%s", outage)
            return ""
        due = due[: self._max_shards]
        draft = plan_repair(snapshot, shards=due, is_due=is_due, now=now, only_what_fits=True)
        if not draft.moves:
            return ""
        create = proposal_command(draft, context.store.actor, reason="lost owners (automatic repair)")
        plan_id = int(context.store.execute(create, fence=context.require_fence()).result["plan_id"])
        for notice in context.store.execute(StartPlan(plan_id=plan_id), fence=context.require_fence()).notices:
            log.warning("plan %d: %s", plan_id, notice)
        moves, shards = pluralize(len(draft.moves), "move"), pluralize(len(due), "shard")
        return f"started plan {plan_id}: {moves} to repair {shards}"

    def _measure_losses(self, snapshot: Snapshot) -> Callable[[int, int], bool]:
        """Returns ``is_due`` for `plan_repair`. Losses that it is not asked about in this pass are forgotten."""
        now, before, self._first_seen = self._monotonic(), self._first_seen, {}
        absent_since = {node.id: since for node in snapshot.nodes() if (since := snapshot.absent_since(node.id))}
        for node_id, _ in absent_since.items() ^ self._absent_since.items():
            before.pop((0, node_id), None)  # it may have been back between two passes
        self._absent_since = absent_since

        def is_due(shard_id: int, node_id: int) -> bool:
            is_absent = node_id and not snapshot.capabilities(node_id).is_reachable
            key = (0 if is_absent else shard_id), node_id
            return now - self._first_seen.setdefault(key, before.get(key, now)) >= self._delay

        return is_due


def _find_absent_nodes(snapshot: Snapshot) -> set[int]:
    return {node.id for node in snapshot.nodes() if not snapshot.capabilities(node.id).is_reachable}


def _describe_outage(snapshot: Snapshot, now: int) -> str:
    """Says that too many nodes are down or unreachable for a repair. Empty if they are not."""
    absent, owners = _find_absent_nodes(snapshot), snapshot.owner_counts()
    # A dead node that was repaired long ago says nothing about this outage.
    emptied = (node_id for node_id in absent if not owners.get(node_id))
    settled = {node_id for node_id in emptied if 0 < (snapshot.absent_since(node_id) or 0) < now - DAY}
    absent, nodes = absent - settled, len(snapshot.nodes()) - len(settled)
    if not is_over_a_third(len(absent), nodes):
        return ""
    state = (
        "down or unreachable" if any(snapshot.capabilities(node_id).is_unreachable for node_id in absent) else "down"
    )
    return (
        f"{len(absent)} of {nodes} nodes are {state}, which is too many for an automatic repair; `etcdmeta node list` "
        "shows them, and `etcdmeta shard repair` starts a repair if they will not come back"
    )


def _note_lack_of_space(context: PassContext, snapshot: Snapshot, whole: PlanDraft, shards: int) -> None:
    missing, rooms = find_missing_bytes(snapshot, whole.moves, whole.kind), find_rooms(snapshot)
    if not missing:
        return
    text = (
        f"the repair of {pluralize(shards, 'shard')} waits for space: {describe_missing_bytes(missing)}; "
        f"{describe_ways_to_space(snapshot, missing, whole)}"
    )
    context.notes.append(ServiceNote(text, shards, lambda: find_rooms(context.store.latest()) != rooms))


def _select_shards(snapshot: Snapshot, moves: Sequence[Move], now: int) -> list[int]:
    """The shards of these moves, unless an earlier repair can still make progress, or is paused."""
    plans = [plan for plan in snapshot.plans() if plan.kind == PlanKind.REPAIR and plan.is_active] if moves else []
    blocking: set[int] = set()
    for plan in plans:
        obstacles = find_obstacles(snapshot, plan, now)
        left = {move.shard_id for move in snapshot.plan_moves(plan.id) if not is_settled(snapshot, plan, move)}
        if not obstacles or left.difference(*(obstacle.shard_ids for obstacle in obstacles)):
            return []
        blocking.update(obstacle.node_id for obstacle in obstacles if obstacle.node_id)
    return sorted({move.shard_id for move in moves if len(plans) < MAX_BLOCKED_PLANS or move.to_node not in blocking})
