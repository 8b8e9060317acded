"""`DeletionPeers`: the part of `Peers` that sends the requests for deletions."""

from __future__ import annotations

from collections.abc import Sequence

from etcdmeta.dataplane.wire.client import (
    OnProgress,
    as_remote_errors,
    await_own_result,
    await_result,
    ignore_progress,
    relay,
)
from etcdmeta.dataplane.wire.encoding import receive_page
from etcdmeta.errors import PointsRefused, ShardUnavailable
from etcdmeta.node.data.batches import Batch
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.data.stamps import Stamp
from etcdmeta.node.data.streams import Answering
from etcdmeta.node.data.tombstone_set import TombstoneSet
from etcdmeta.node.data.tombstones import Tombstone, decode_tombstones, encode_tombstones
from etcdmeta.node.owner.deletions import Inventory, ListedTombstones
from etcdmeta.node.owner.row_gate import TicketUse
from etcdmeta.node.owner.shards import GuardedShards
from etcdmeta.node.wire import encoding, questions
from etcdmeta.node.wire.client import NodeClient
from etcdmeta.replication import Destination, remote_error
from etcdmeta.threads import run_in_thread


class RowsDeleted(PointsRefused):
    """An owner has refused rows because its ``tombstones`` cover some. The sender must send the others again."""

    tombstones: TombstoneSet
    shift = 0
    """What the sender had added to the automatic versions."""


class DeletionPeers:
    """Sends the requests for deletions. The methods raise what `remote_error` returns, and `DeletionsUnknown`."""

    def __init__(self, node_id: int, own: GuardedShards, client: NodeClient) -> None:
        self._node_id = node_id
        self._own = own
        self._client = client

    async def take_inventory(self, node: Destination) -> Inventory:
        if node.node_id == self._node_id:
            with as_remote_errors():
                return await self._own.deletions.take_inventory(node.ticket)
        async with self._client.request("GET", node, encoding.INVENTORY_PATH) as response:
            try:
                return Inventory.model_validate_json(await response.read(), strict=True)
            except ValueError:
                raise ShardUnavailable(f"{node.host} sent an invalid list of shards") from None

    def measure_extent(self, owner: Destination, selection: Selection, start: int, end: int) -> Answering:
        if owner.node_id == self._node_id:
            return relay(self._own.measure_extent(owner.ticket, start, end, selection), remote_error)
        body = questions.encode_selection(selection)
        return self._client.ask(owner, encoding.EXTENT_PATH, f"&start={start}&end={end}", body)

    async def add_tombstones(
        self,
        to: Destination,
        tombstones: Sequence[Tombstone],
        on_progress: OnProgress | None = None,
        *,
        greatest: int = 0,
        more_follow: bool = False,
    ) -> None:
        """See `Peers.write`, and `Stamp` for ``greatest``. With ``more_follow``, the owner defers the erasure."""
        if to.node_id == self._node_id:
            with as_remote_errors():
                reports = self._own.store_tombstones(to.ticket, tombstones, greatest, more_follow=more_follow)
                await await_own_result(reports, on_progress or ignore_progress)
            return
        path, body = encoding.ADD_TOMBSTONES_PATH, encode_tombstones(tombstones)
        query = f"&{encoding.MORE_FOLLOW}=1" if more_follow else ""
        headers = encoding.encode_stamp(Stamp(greatest))
        async with self._client.request(
            "POST", to, path, query=query, headers=headers, body=body, on_progress=on_progress
        ) as response:
            await await_result(to, response, on_progress or ignore_progress)

    async def list_tombstones(self, owner: Destination, use: TicketUse) -> list[Tombstone]:
        return (await self.list_with_gaps(owner, use)).tombstones

    async def list_with_gaps(self, owner: Destination, use: TicketUse) -> ListedTombstones:
        if owner.node_id == self._node_id:
            with as_remote_errors():
                return await self._own.deletions.list_with_gaps(owner.ticket, use)
        async with self._client.request("GET", owner, encoding.LIST_TOMBSTONES_PATH, query=f"&use={use}") as response:
            page = await receive_page(response.content)
        try:
            awaited = frozenset(map(int, filter(None, response.headers.get(encoding.AWAITED_HEADER, "").split(","))))
            return ListedTombstones(await run_in_thread(decode_tombstones, page), awaited)
        except ValueError:
            raise ShardUnavailable(f"{owner.host} sent invalid tombstones") from None

    def await_erasure(self, owner: Destination) -> Answering:
        if owner.node_id == self._node_id:
            return relay(self._own.deletions.await_erasure(owner.ticket), remote_error)
        return self._client.ask(owner, encoding.ERASURE_PATH)

    async def require_not_deleted(self, owner: Destination, refused: Batch) -> None:
        """Raises `RowsDeleted` if tombstones explain a refusal. The wire has no reason of its own for that."""
        if not self._client.known[owner.node_id].knows_deletions:
            return
        tombstones = await run_in_thread(TombstoneSet, await self.list_tombstones(owner, TicketUse.WRITE))
        covered = await run_in_thread(tombstones.find_covered, refused)
        if covered.true_count:
            error = RowsDeleted(f"a deletion covers rows of shard {owner.ticket.shard_id}")
            error.tombstones = tombstones
            raise error
