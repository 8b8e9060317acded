"""`MissingTombstones`: keeps a copy from confirming a write that a returning tombstone would delete.

Rule 9 of "Deletions" in schemas/README.md.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

from etcdmeta import clock
from etcdmeta.copies.transfer_calls import make_holder_destination
from etcdmeta.errors import EtcdMetaError, ShardUnavailable
from etcdmeta.model.damage import has_other_intact_copy
from etcdmeta.model.doubts import find_doubt_after_loss
from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.holders import find_last_loss, list_holders, list_possible_holders
from etcdmeta.model.names import name_nodes
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.node.data.tombstones import Tombstone
from etcdmeta.node.owner.row_gate import RowGate, TicketUse
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.times import NodeTimes
from etcdmeta.node.wire.client import DeletionsUnknown
from etcdmeta.node.wire.peers import Peers
from etcdmeta.replication import Destination, Ticket
from etcdmeta.store import MetaStore

log = logging.getLogger("etcdmeta.node")

_RULE = "a tombstone that returns would delete the new points"


class _Fetch(NamedTuple):
    """A request for the tombstones of a holder. ``doubt`` differs for each later loss or copy."""

    doubt: tuple[int, int, int]
    task: asyncio.Task[None]
    awaited_until: float


class MissingTombstones:
    """Belongs to the node's event loop."""

    def __init__(self, store: MetaStore, gate: RowGate, shards: LocalShards, peers: Peers, times: NodeTimes) -> None:
        self._store = store
        self._gate = gate
        self._deletions = shards.deletions
        self._versions = shards.versions
        self._peers = peers
        self._patience = times.send_timeout / 2  # The router takes a longer silence for a failure.
        self._fetches: dict[int, dict[int, _Fetch]] = {}
        """By the ids of the shard and of the holder."""

    def close(self) -> None:
        for fetches in self._fetches.values():
            for fetch in fetches.values():
                fetch.task.cancel()

    @asynccontextmanager
    async def admit_rows(self, ticket: Ticket) -> AsyncIterator[int]:
        """Like `Gate.admit`, but raises `ShardUnavailable` while the copy lacks tombstones that can return.

        It waits for holders outside of the gate. Their gates wait for their own writes, which may be asking this node.
        """
        async with self._gate.admit(ticket) as shard_id:
            fetches, refusal = await self._judge(ticket, may_fetch=True)
            if not fetches:
                if refusal is not None:
                    raise refusal
                yield shard_id
                return
        timeout = max(fetch.awaited_until for fetch in fetches) - clock.monotonic()
        await asyncio.wait([fetch.task for fetch in fetches], timeout=timeout)
        async with self._gate.admit(ticket) as shard_id:
            _, refusal = await self._judge(ticket, may_fetch=False)
            if refusal is not None:
                raise refusal
            yield shard_id

    async def _judge(self, ticket: Ticket, *, may_fetch: bool) -> tuple[Sequence[_Fetch], ShardUnavailable | None]:
        """Returns the fetches for which a write should wait, and its refusal if they bring nothing."""
        snapshot, shard_id, node_id = self._store.latest(), ticket.shard_id, self._gate.node_id
        shard = snapshot.find_shard(shard_id)
        owner = None if shard is None else shard.owner(node_id)
        # The router sends a write again to an owner that has begun to serve.
        if shard is None or owner is None or not owner.serves:
            return (), None
        if not owner.holders:
            self._forget_fetches(shard_id)
            if has_other_intact_copy(shard, node_id):  # Then the gate refuses a damaged copy.
                return (), None
        if self._deletions.find_missing_method():  # No tombstone can return to a storage that cannot delete.
            return (), None
        file = await self._deletions.load_tombstones(shard_id)
        if cause := file.damage or self._gate.find_untrusted_files(owner, shard_id):
            others = list_possible_holders(snapshot, shard, node_id)
            return (), _refuse_until_repair(shard_id, cause, others) if others else None
        # A damaged holder has sent its tombstones before its report, and is about to push its rows.
        awaited = sorted(file.awaited.intersection(list_holders(snapshot, shard, owner)) - set(shard.damaged_holders))
        fetches = self._start_fetches(snapshot, shard, owner, ticket, awaited) if may_fetch else ()
        return fetches, _refuse_until_return(shard_id, awaited) if awaited else None

    def _forget_fetches(self, shard_id: int) -> None:
        for fetch in self._fetches.pop(shard_id, {}).values():
            fetch.task.cancel()

    def _start_fetches(
        self, snapshot: Snapshot, shard: Shard, owner: ShardOwner, ticket: Ticket, awaited: Sequence[int]
    ) -> list[_Fetch]:
        """Asks each holder that can be asked once, and the ``awaited`` ones until they have answered."""
        doubt = find_doubt_after_loss(snapshot, shard, owner)
        if doubt is None:
            return []
        known, now = self._fetches.setdefault(shard.id, {}), clock.monotonic()
        key = (snapshot.position.epoch, owner.attempt, find_last_loss(shard))
        for holder in doubt.sources:
            fetch = known.get(holder)
            if fetch is None or fetch.doubt != key or (fetch.task.done() and holder in awaited):
                if fetch is not None:
                    fetch.task.cancel()
                fetching = self._fetch(make_holder_destination(snapshot, shard.id, holder), ticket)
                known[holder] = _Fetch(key, asyncio.create_task(fetching), now + self._patience)
        return [fetch for fetch in known.values() if not fetch.task.done() and now < fetch.awaited_until]

    async def _fetch(self, holder: Destination, ticket: Ticket) -> None:
        """The pull brings the tombstones, too, but it may wait for the rows of other holders and other shards."""
        try:
            tombstones = await self._list_tombstones(holder)
            greatest = await self._peers.versions.ask(holder, TicketUse.EXPORT)
            async with self._gate.admit(ticket) as shard_id:
                await self._versions.take_over(shard_id, greatest.version)
                await self._deletions.add(shard_id, tombstones)
                await self._deletions.change_awaited(shard_id, lambda file: file.awaited - {holder.node_id})
        except EtcdMetaError as error:  # The failure of the pull is shown to operators.
            log.debug("node %d gives no tombstones of shard %d: %s", holder.node_id, ticket.shard_id, error.message)

    async def _list_tombstones(self, holder: Destination) -> list[Tombstone]:
        try:
            return await self._peers.deletions.list_tombstones(holder, TicketUse.EXPORT)
        except DeletionsUnknown:
            return []


def _refuse_until_repair(shard_id: int, cause: str, others: Sequence[int]) -> ShardUnavailable:
    return ShardUnavailable(
        f"the copy may lack tombstones that are on {name_nodes(others)}, because {cause}",
        value=shard_id,
        rule=_RULE,
        remedy=f"run `etcdmeta shard repair {shard_id}`",
    )


def _refuse_until_return(shard_id: int, awaited: Sequence[int]) -> ShardUnavailable:
    first = awaited[0]
    return ShardUnavailable(
        f"the copy may lack tombstones that are on {name_nodes(awaited)}",
        value=shard_id,
        rule=_RULE,
        remedy=f"bring node {first} back, or run `etcdmeta node remove {first}` if it is gone for good",
    )
