"""The service ``precreation``: creates shard groups shortly before they are needed.

Without it, the first point of each new time span would have to wait for its shard group. As in InfluxDB, a pass every
10 minutes creates the groups that start within the next 30 minutes.
"""

from __future__ import annotations

from etcdmeta.commands.base import Command
from etcdmeta.commands.group_maintenance import PrecreateShardGroups
from etcdmeta.model.durations import MINUTE
from etcdmeta.model.names import pluralize
from etcdmeta.services.base import ClusterService, PassContext

PRECREATION_PERIOD = 30 * MINUTE


class PrecreationService(ClusterService):
    """``interval`` is in seconds. Groups are created if they start within ``period`` nanoseconds."""

    name = "precreation"

    def __init__(self, *, interval: float = 600.0, period: int = PRECREATION_PERIOD) -> None:
        self.interval = interval
        self._period = period

    def run(self, context: PassContext) -> str:
        created = 0
        command: Command = PrecreateShardGroups(until=context.now() + self._period)
        while not context.stopping.is_set():
            outcome = context.store.execute(command, fence=context.require_fence())
            created += len(outcome.result["group_ids"])
            if not outcome.more:
                break
            command = command.next_step(outcome.result)
        return f"created {pluralize(created, 'shard group')} in advance" if created else ""
