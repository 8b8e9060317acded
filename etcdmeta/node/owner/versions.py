"""`GuardedVersions`: what a node tells others about the greatest versions of its shards."""

from __future__ import annotations

from etcdmeta.errors import StaleRoute
from etcdmeta.node.data.batches import Batch, time_range
from etcdmeta.node.data.stamps import GreatestVersion, Stamp
from etcdmeta.node.owner.row_gate import RowGate, TicketUse, enter_gate
from etcdmeta.node.storage.greatest_versions import GreatestVersions
from etcdmeta.replication import Ticket


class GuardedVersions:
    """Belongs to the node's event loop."""

    def __init__(self, gate: RowGate, versions: GreatestVersions) -> None:
        self._gate = gate
        self._versions = versions

    def answer_write(self, ticket: Ticket, stamp: Stamp) -> GreatestVersion | None:
        """Leaves out the writes that have ended since this one got its versions. None unless it is a new write."""
        if stamp.moment is None:
            return None
        return self._answer(ticket, self._versions.find_at(ticket.shard_id, stamp.moment, stamp.sequence))

    async def answer_question(self, ticket: Ticket, use: TicketUse, stamp: Stamp | None) -> GreatestVersion:
        """With the ``stamp`` of a new write, it answers as for that. Raises the errors of `enter_gate`.

        With only the ticket of a write, the answer about a truncated group is final for the times that were cut off.
        """
        async with enter_gate(self._gate, ticket, use) as shard_id:
            if stamp is not None and (answer := self.answer_write(ticket, stamp)) is not None:
                return answer
            answer = self._answer(ticket, self._versions.find(shard_id))
        if use is TicketUse.WRITE and self._gate.find_truncation(ticket) is not None:
            await self._gate.keep_present_metadata()
        return answer

    def _answer(self, ticket: Ticket, version: int) -> GreatestVersion:
        return GreatestVersion(version, self._versions.find_time(ticket.shard_id), self._gate.is_complete(ticket))

    def require_uncut(self, ticket: Ticket, rows: Batch) -> None:
        """Raises `StaleRoute` for new rows that belong to a successor. This shard does not know the versions there."""
        cut = self._gate.find_truncation(ticket)
        if cut is not None and rows and time_range(rows)[1] >= cut:
            raise StaleRoute(
                f"the group of shard {ticket.shard_id} was truncated before the time of these points",
                value=str(ticket),
                remedy="try again with current metadata",
            )
