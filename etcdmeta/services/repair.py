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

from etcdmeta.model.copy_space import find_rooms
from etcdmeta.model.durations import SECOND
from etcdmeta.model.names import pluralize
from etcdmeta.model.plans import Move, PlanKind
from etcdmeta.model.retargeting import LOST_AFTER
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement import plan_repair
from etcdmeta.placement.automatic_plans import (
    MAX_SHARDS_PER_PLAN,
    describe_outage,
    find_absent_nodes,
    find_earlier_plans,
)
from etcdmeta.placement.layout import NO_ROOM, PlanDraft
from etcdmeta.placement.plan_space import describe_missing_bytes, describe_ways_to_space, find_missing_bytes
from etcdmeta.services.automatic_plans import Delays, start_plan
from etcdmeta.services.base import ClusterService, PassContext, ServiceNote

log = logging.getLogger(__name__)

DEFAULT_DELAY_SECONDS = LOST_AFTER / SECOND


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
        self._max_shards = max_shards
        self._delays = Delays(delay, monotonic)
        """Its things are losses, by shard and node. Shard 0: the node is absent. Node 0: too few owners."""
        self._absent_since: dict[int, int] = {}

    def run(self, context: PassContext) -> str:
        if context.waits_for_release():
            self._delays.clear()
            return ""
        self._delays.begin_pass(context)
        snapshot, now = context.store.latest(), context.clock.now()
        is_due = self._measure_losses(snapshot)
        possible = plan_repair(snapshot, is_due=is_due, now=now, only_what_fits=True)
        if without_room := sum(why == NO_ROOM for _, why in possible.left_out):
            _note_lack_of_space(context, snapshot, plan_repair(snapshot, is_due=is_due, now=now), without_room)
        due = _select_shards(snapshot, possible.moves, now)
        if not due:
            return ""
        if outage := describe_outage(snapshot, now):
            _note_outage(context, snapshot, outage, len(due))
            return ""
        due = due[: self._max_shards]
        draft = plan_repair(snapshot, shards=due, is_due=is_due, now=now, only_what_fits=True)
        if not draft.moves:
            return ""
        plan_id = start_plan(context, draft, "lost owners (automatic repair)")
        moves, shards = pluralize(len(draft.moves), "move"), pluralize(len(due), "shard")
        return f"started plan {plan_id}: {moves} to repair {shards}"

    def _measure_losses(self, snapshot: Snapshot) -> Callable[[int, int], bool]:
        """Returns ``is_due`` for `plan_repair`. Losses that it is not asked about in this pass are forgotten."""
        absent_since = {node.id: since for node in snapshot.nodes() if (since := snapshot.absent_since(node.id))}
        for node_id, _ in absent_since.items() ^ self._absent_since.items():
            self._delays.restart((0, node_id))  # it may have been back between two passes
        self._absent_since = absent_since

        def is_due(shard_id: int, node_id: int) -> bool:
            is_absent = node_id and not snapshot.capabilities(node_id).is_reachable
            return self._delays.is_over((0 if is_absent else shard_id, node_id))

        return is_due


def _note_outage(context: PassContext, snapshot: Snapshot, outage: str, shards: int) -> None:
    text = (
        f"{outage}, which is too many for an automatic repair; `etcdmeta node list` shows them, and "
        "`etcdmeta shard repair` starts a repair if they will not come back"
    )
    absent = find_absent_nodes(snapshot)
    context.notes.append(ServiceNote(text, shards, lambda: find_absent_nodes(context.store.latest()) != absent))
    log.warning("%s", text)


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
    if not moves:
        return []
    earlier = find_earlier_plans(snapshot, PlanKind.REPAIR, now)
    if earlier.awaited is not None:
        return []
    barred_targets = earlier.blocking_nodes if earlier.are_too_many_blocked else set()
    return sorted({move.shard_id for move in moves if move.to_node not in barred_targets})
