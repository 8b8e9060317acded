"""`RowGate`: the gate of a `DatabaseNode`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from enum import StrEnum
from typing import NamedTuple

from etcdmeta.errors import NodeBusy, StoreClosed, WaitTimedOut
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.replication import Gate, Ticket
from etcdmeta.replication.drop_confirmation import NO_SHARD
from etcdmeta.replication.tickets import PULL_ANY_TOKEN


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


class _Facts(NamedTuple):
    """What one snapshot says of a shard. ``owner``: this node, if it serves.

    ``was_beyond_doubt``: the snapshot has no doubt about the copy, and the node had none from a crash.
    """

    owner: ShardOwner | None = None
    truncated_at: int | None = None
    was_beyond_doubt: bool = False


class RowGate(Gate):
    """Leaves the checks of the disk and of lost shards to `StorageCalls` and `CheckedShard`.

    They decide by rows, which also shows an emptied file, and run in the thread that a request needs anyway.
    """

    _facts: tuple[Snapshot, dict[int, _Facts]] | None = None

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
        owner, _, was_beyond_doubt = self._find_facts(snapshot, ticket)
        if owner is None or snapshot.revision < ticket.revision or self.find_untrusted_files(owner, ticket.shard_id):
            return False
        if was_beyond_doubt and not self._doubts.doubts:
            return True
        return self._doubts.find_refusal(snapshot, ticket, is_export=False) is None

    def find_truncation(self, ticket: Ticket) -> int | None:
        """Returns the time at which the shard's group was truncated, if it was."""
        return self._find_facts(self._store.latest(), ticket).truncated_at

    def _find_facts(self, snapshot: Snapshot, ticket: Ticket) -> _Facts:
        """Each write asks, so they are kept until the next snapshot. Call it only on the event loop."""
        if self._facts is None or self._facts[0] is not snapshot:
            self._facts = snapshot, {}
        _, known = self._facts
        if (facts := known.get(ticket.shard_id)) is None:
            group = snapshot.find_group_of_shard(ticket.shard_id)
            if group is None or (shard := group.shard(ticket.shard_id)) is None:
                return _Facts()
            owner = next((each for each in shard.serving_owners() if each.node_id == self.node_id), None)
            # A pull's ticket passes a doubt, so it proves nothing for others.
            has_no_doubts = owner is not None and not self._doubts.doubts and ticket.token != PULL_ANY_TOKEN
            was_beyond_doubt = has_no_doubts and self._doubts.find_refusal(snapshot, ticket, is_export=False) is None
            facts = known[shard.id] = _Facts(owner, group.truncated_at, was_beyond_doubt)
        return facts

    async def keep_present_metadata(self) -> None:
        """Raises the floor, so that the gate never decides by older metadata, even after a restart."""
        async with self.drop(NO_SHARD):
            pass
