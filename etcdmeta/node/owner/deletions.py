"""`GuardedDeletions`: what a node does for the deletions of this node and of others."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import aclosing
from typing import NamedTuple

import pyarrow as pa

from etcdmeta.dataplane.streams import WORKING
from etcdmeta.errors import ShardUnavailable, StaleRoute
from etcdmeta.model.bounded_json import BoundedModel
from etcdmeta.node.data.streams import Answering
from etcdmeta.node.data.tombstones import Tombstone
from etcdmeta.node.owner.row_gate import TicketUse, enter_gate
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.replication import Gate, Ticket


class Inventory(BoundedModel):
    """What a node says about itself before a deletion.

    ``shards``: those of which a node has files. ``missing_method``: what its storage lacks for deletions.
    """

    shards: list[int]
    missing_method: str = ""


class ListedTombstones(NamedTuple):
    """The tombstones of a copy. ``awaited``: the ids of the nodes that may have others, which that copy has lost."""

    tombstones: list[Tombstone]
    awaited: frozenset[int] = frozenset()


class TombstonesFirst(ShardUnavailable):
    """The asker of an export has not fetched the shard's tombstones."""


class GuardedDeletions:
    """Does this node's part of deletions. The methods raise the errors of `Admission` and of `LocalShards`."""

    def __init__(self, gate: Gate, shards: LocalShards) -> None:
        self._gate = gate
        self._shards = shards

    async def add_tombstones(self, ticket: Ticket, tombstones: Sequence[Tombstone], greatest: int = 0) -> None:
        """Counts ``greatest`` as an automatic version of the shard, and then stores the tombstones."""
        async with self._gate.admit(ticket) as shard_id:
            await self._shards.versions.count(shard_id, greatest)
            await self._shards.deletions.add(shard_id, tombstones)

    async def list_tombstones(self, ticket: Ticket, use: TicketUse) -> list[Tombstone]:
        return (await self.list_with_gaps(ticket, use)).tombstones

    async def list_with_gaps(self, ticket: Ticket, use: TicketUse) -> ListedTombstones:
        deletions = self._shards.deletions
        async with enter_gate(self._gate, ticket, use) as shard_id:
            awaited = (await deletions.load_tombstones(shard_id)).awaited  # first, because it shrinks as they come
            tombstones = await deletions.list_tombstones(shard_id, may_be_damaged=use is TicketUse.WRITE)
            return ListedTombstones(tombstones, awaited)

    async def require_no_tombstones(self, ticket: Ticket) -> None:
        """Refuses an export to an asker that lacks the tombstones. Later ones go to it as they go to this node."""
        if await self.list_tombstones(ticket, TicketUse.EXPORT):
            raise TombstonesFirst(
                f"shard {ticket.shard_id} has deleted points, and the asking node does not know deletions",
                value=ticket.shard_id,
                remedy="that node must fetch the tombstones first; see `etcdmeta help wire`",
            )

    async def await_erasure(self, ticket: Ticket) -> Answering:
        """Answers with an empty table once the rows are erased. It stays outside of the gate, so no healing waits."""
        self._require_own(ticket)
        async with aclosing(self._shards.deletions.await_erasure(ticket.shard_id)) as steps:
            async for _ in steps:
                yield WORKING
        yield pa.table({})

    async def take_inventory(self, ticket: Ticket) -> Inventory:
        self._require_own(ticket)
        return Inventory(
            shards=await self._shards.list_ids(), missing_method=self._shards.deletions.find_missing_method()
        )

    def _require_own(self, ticket: Ticket) -> None:
        if ticket.node_id != self._gate.node_id:
            raise StaleRoute(f"this is node {self._gate.node_id}, not node {ticket.node_id}", value=str(ticket))
