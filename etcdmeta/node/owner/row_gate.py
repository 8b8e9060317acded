"""`RowGate`: the gate of a `DatabaseNode`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from enum import StrEnum

from etcdmeta.errors import NodeBusy, StoreClosed, WaitTimedOut
from etcdmeta.model.entities import ShardOwner
from etcdmeta.replication import Gate, Ticket
from etcdmeta.replication.drop_confirmation import NO_SHARD


class TicketUse(StrEnum):
    """The kind of request for which the asker has made its ticket."""

    WRITE = "write"
    READ = "read"
    EXPORT = "export"


@asynccontextmanager
async def enter_gate(gate: Gate, ticket: Ticket, use: TicketUse) -> AsyncIterator[int]:
    """Admits a small question about a shard. Raises `NodeBusy` if earlier requests keep it waiting."""
    ask_gate = {TicketUse.WRITE: gate.admit, TicketUse.READ: gate.read, TicketUse.EXPORT: gate.export}[use]
    try:
        async with ask_gate(ticket) as shard_id:
            yield shard_id
    except WaitTimedOut as error:
        raise NodeBusy(error.message, value=ticket.shard_id, remedy=error.remedy) from error


class RowGate(Gate):
    """Leaves the checks of the disk and of lost shards to `StorageCalls` and `CheckedShard`.

    They decide by rows, which also shows an emptied file, and run in the thread that a request needs anyway.
    """

    def _make_checks(self, _shard_exists: object) -> None:
        return None

    def find_untrusted_files(self, owner: ShardOwner, shard_id: int) -> str:
        """Returns the reason for damage that the checks of the files cannot see, as that of an older image of the disk.

        Then tombstones may be missing without a trace. Empty if there is no such damage.
        """
        if (damage := self._damage.find(shard_id)) is not None:
            return "" if damage.is_partial else damage.reason
        return "" if owner.damage_accepted else owner.damage  # The gate has lost its list.

    def is_complete(self, ticket: Ticket) -> bool:
        """Whether the node serves the shard, and may take its copy to have had all acknowledged writes.

        Damage that the checks of the files can see does not count, because it leaves the greatest version alone.
        """
        try:
            snapshot = self._store.latest()
        except StoreClosed:  # The program is stopping, and a write may still end.
            return False
        shard = snapshot.find_shard(ticket.shard_id) if snapshot.revision >= ticket.revision else None
        owner = None if shard is None else shard.owner(self.node_id)
        if owner is None or not owner.serves or self.find_untrusted_files(owner, ticket.shard_id):
            return False
        return self._doubts.find_refusal(snapshot, ticket, is_export=False) is None

    def find_truncation(self, shard_id: int) -> int | None:
        """Returns the time at which the shard's group was truncated, if it was."""
        group = self._store.latest().find_group_of_shard(shard_id)
        return None if group is None else group.truncated_at

    async def keep_present_metadata(self) -> None:
        """Raises the floor, so that the gate never decides by older metadata, even after a restart."""
        async with self.drop(NO_SHARD):
            pass
