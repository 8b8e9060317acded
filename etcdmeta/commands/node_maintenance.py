"""Commands for the maintenance period of a node, in which it may be down without a repair or an alert."""

from __future__ import annotations

from typing import ClassVar

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    check_reason,
    unchanged,
)
from etcdmeta.commands.node import get_unremoved_node
from etcdmeta.errors import InvalidDuration
from etcdmeta.model.durations import DAY, SECOND, Duration
from etcdmeta.model.times import format_time
from etcdmeta.records import keys

MAX_MAINTENANCE = 7 * DAY
"""A forgotten period must end, because the node's shards have one copy less, and nobody is told."""


class StartMaintenance(Command):
    """Starts a maintenance period that ends after ``duration``. If one is running, this sets its new end.

    Compares: ``mod(node/N)``.
    Writes: ``node/N``.
    Result: ``node_id``, ``until``.
    Errors: `NodeNotFound`, `InvalidDuration`, `InvalidInput` (reason).
    """

    NAME: ClassVar[str] = "start maintenance"

    node_id: int
    duration: Duration
    reason: str = ""

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        if not SECOND <= self.duration <= MAX_MAINTENANCE:
            longer = f"start it again before it ends, or move the shards away: `etcdmeta node drain {self.node_id}`"
            raise InvalidDuration(
                f"invalid maintenance period: {self.duration}",
                value=str(self.duration),
                rule="a maintenance period lasts from 1s to 7d",
                remedy="write it as 30m or 2h" if self.duration < SECOND else longer,
            )
        node = get_unremoved_node(context.snapshot, self.node_id)
        reason = check_reason(self.reason) or (node.maintenance_reason if node.is_in_maintenance(context.now) else "")
        until = -(-(context.now + self.duration) // SECOND) * SECOND
        builder = TransactionBuilder()
        builder.update(keys.node(node.id), node, maintenance_until=until, maintenance_reason=reason)
        summary = f"node {node.id} ({node.host}) is in maintenance until {format_time(until)}"
        return builder.build(f"{summary}: {reason}" if reason else summary, {"node_id": node.id, "until": until})


class EndMaintenance(Command):
    """Ends a maintenance period before it expires. Without one, nothing changes.

    Compares: ``mod(node/N)``.
    Writes: ``node/N``.
    Result: ``node_id``.
    Errors: `NodeNotFound`.
    """

    NAME: ClassVar[str] = "end maintenance"

    node_id: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        node = get_unremoved_node(context.snapshot, self.node_id)
        if not node.maintenance_until:  # an expired period is cleared too: by other clocks it may still run
            return unchanged(f"node {node.id} ({node.host}) is not in maintenance", {"node_id": node.id})
        builder = TransactionBuilder().update(keys.node(node.id), node, maintenance_until=0, maintenance_reason="")
        return builder.build(f"the maintenance of node {node.id} ({node.host}) has ended", {"node_id": node.id})
