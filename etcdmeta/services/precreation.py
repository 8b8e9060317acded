"""The service ``precreation``: creates shard groups shortly before they are needed.

Without it, the first point of each new time span would have to wait for its shard group. As in InfluxDB, a pass every
10 minutes creates the groups that start within the next 30 minutes.

The same pass ends each group that has reached the shard size of its policy (`etcdmeta.model.group_lengths`).
"""

from __future__ import annotations

from etcdmeta.commands.base import Command
from etcdmeta.commands.group_maintenance import PrecreateShardGroups
from etcdmeta.commands.rollover import RollOverShardGroup
from etcdmeta.errors import NotFound, RecordUnreadable
from etcdmeta.model.durations import MINUTE
from etcdmeta.model.group_lengths import find_rollover
from etcdmeta.model.names import pluralize
from etcdmeta.services.base import ClusterService, PassContext, ServiceNote

PRECREATION_PERIOD = 30 * MINUTE


class PrecreationService(ClusterService):
    """``interval`` is in seconds. Groups are created if they start within ``period`` nanoseconds."""

    name = "precreation"

    def __init__(self, *, interval: float = 600.0, period: int = PRECREATION_PERIOD) -> None:
        self.interval = interval
        self._period = period

    def run(self, context: PassContext) -> str:
        # A successor can end within the period, and then needs one of its own.
        rolled_over = _roll_over_full_groups(context)
        created = self._precreate(context)
        done = [f"truncated {pluralize(rolled_over, 'full shard group')}"] if rolled_over else []
        done += [f"created {pluralize(created, 'shard group')} in advance"] if created else []
        return "; ".join(done)

    def _precreate(self, context: PassContext) -> int:
        """Creates the groups that start within the period, and returns their number."""
        created = 0
        command: Command = PrecreateShardGroups(until=context.now() + self._period)
        while not context.stopping.is_set():
            outcome = context.store.execute(command, fence=context.require_fence())
            created += len(outcome.result["group_ids"])
            if not outcome.more:
                break
            command = command.next_step(outcome.result)
        return created


def _roll_over_full_groups(context: PassContext) -> int:
    """Truncates the full groups, and returns their number. An unreadable record stops only its own policy."""
    rolled_over = 0
    for policy in context.store.latest().policies_with_short_groups():
        # The command goes by this clock, too. The agreed time can be minutes behind, and nothing is deleted here.
        rollover = find_rollover(policy, context.clock.now())
        if rollover is None or context.stopping.is_set():
            continue
        try:
            command = RollOverShardGroup(group_id=rollover.group_id)
            rolled_over += context.store.execute(command, fence=context.require_fence()).changed
        except NotFound:  # The policy was dropped during this pass.
            continue
        except RecordUnreadable as unreadable:
            context.notes.append(ServiceNote(f"the full shard group {rollover.group_id} cannot end: {unreadable}"))
    return rolled_over
