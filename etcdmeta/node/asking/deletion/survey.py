"""`Survey`: what a deletion finds out from the nodes before and after it writes its tombstones."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import aclosing
from typing import NamedTuple

import pyarrow as pa

from etcdmeta.dataplane.streams import WORKING
from etcdmeta.errors import DeletionUnsupported, EtcdMetaError, ShardUnavailable
from etcdmeta.model.deletions import can_delete_points
from etcdmeta.model.entities import Node
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.names import pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.node.asking.deletion.request import DeletionRequest
from etcdmeta.node.data.streams import Answering
from etcdmeta.node.data.tombstones import Tombstone
from etcdmeta.node.owner.extent import Extent, join_series
from etcdmeta.node.owner.row_gate import TicketUse
from etcdmeta.node.times import NodeTimes
from etcdmeta.node.wire.client import DeletionsUnknown
from etcdmeta.node.wire.peers import Peers
from etcdmeta.replication.tickets import Destination, Ticket, find_count_revision, make_destination, require_trusted
from etcdmeta.store.async_store import AsyncMetaStore

_KEEP_ALIVES_OF_DRY_RUN = 10
"""An owner sends these only while it erases. So no slow network or busy machine looks like an unfinished erasure."""
_STILL_ERASING = "it has not finished yet"


class NodeFindings(NamedTuple):
    """``shard_ids``: those of which the node has files; None if that is unknown. ``obstacle``: why it cannot delete."""

    shard_ids: set[int] | None
    obstacle: str = ""


class ShardFindings(NamedTuple):
    """``newer_tombstones``: those of the shard whose versions are greater than the asking node's own.

    A deletion that has failed may have left them on only some owners, where they hide the rows and their versions.

    ``greatest``: the shard's greatest automatic version. It is 0 if no row or tombstone is above the node's own.
    """

    extent: Extent
    newer_tombstones: Collection[Tombstone] = ()
    greatest: int = 0


class Survey:
    """Belongs to one deletion, and to the node's event loop."""

    def __init__(self, store: AsyncMetaStore, peers: Peers, request: DeletionRequest, times: NodeTimes) -> None:
        self._store = store
        self._peers = peers.deletions
        self._versions = peers.versions
        self._request = request
        self._times = times
        self._silent_nodes: set[int] = set()
        """A frozen node must not cost a timeout for each of its shards."""
        self._erasing_nodes: set[int] = set()
        """Likewise, a dry run waits for each node only once."""
        self.counted_on: list[Destination] = []

    # --- The nodes

    async def ask_nodes(self, snapshot: Snapshot) -> dict[int, NodeFindings]:
        """The nodes are asked because their records lag behind a start, and behind the move of a shard."""
        nodes = snapshot.nodes()
        findings = await asyncio.gather(*(self._ask_node(snapshot, node) for node in nodes))
        return {node.id: found for node, found in zip(nodes, findings, strict=True)}

    async def _ask_node(self, snapshot: Snapshot, node: Node) -> NodeFindings:
        cluster = require_trusted(snapshot)
        ticket = Ticket(cluster.cluster_id, cluster.epoch, node.id, shard_id=0, token=0, revision=0)
        try:
            async with asyncio.timeout(self._times.send_timeout):
                inventory = await self._peers.take_inventory(Destination(node.id, node.host, ticket))
        except DeletionsUnknown:
            return NodeFindings(None, "does not know deletions")
        except (EtcdMetaError, TimeoutError):
            self._silent_nodes.add(node.id)
            if can_delete_points(snapshot, node.id):
                return NodeFindings(None)
            return NodeFindings(None, "does not answer, and did not offer deletions at its last start")
        method = inventory.missing_method
        return NodeFindings(set(inventory.shards), f"has a storage without {method}()" if method else "")

    # --- The shards

    async def measure(self, snapshot: Snapshot, shard_id: int, own_version: int) -> ShardFindings:
        """Raises `ShardUnavailable` unless as many serving owners answer as must store the tombstone."""
        while True:
            try:
                return await self._measure_copies(snapshot, shard_id, own_version)
            except ShardUnavailable:
                before, snapshot = snapshot, await self._store.read_consistent(self._request.timeout)
                if find_live_shard(snapshot, shard_id) == find_live_shard(before, shard_id):
                    raise

    async def _measure_copies(self, snapshot: Snapshot, shard_id: int, own_version: int) -> ShardFindings:
        """Each serving owner has all acknowledged points. The others are asked for the writes that have failed."""
        found = find_live_shard(snapshot, shard_id)
        if found is None:
            return ShardFindings(Extent())
        group, shard = found
        needed = self._request.min_copies or shard.min_copies(snapshot.policy_of(group).replicas)
        answers: list[ShardFindings] = []
        problems: list[str] = []

        async def ask(node_id: int) -> None:
            owner = make_destination(snapshot, group, shard, node_id, find_count_revision(snapshot, node_id))
            try:
                answers.append(await self._measure_copy(owner, own_version))
                self.counted_on.append(owner)
            except EtcdMetaError as error:
                problems.append(f"node {node_id}: {error.message}")

        serving = {owner.node_id for owner in shard.serving_owners()}
        silent = serving & self._silent_nodes
        await asyncio.gather(*map(ask, serving - silent))
        if len(answers) < needed:
            await asyncio.gather(*map(ask, silent))
        if len(answers) < needed:
            count = f"{pluralize(len(answers), 'serving owner')} of shard {shard_id} answered"
            raise ShardUnavailable(
                "; ".join([f"nothing is deleted, because {count}", *sorted(problems)]),
                value=shard_id,
                rule=f"this deletion needs {needed} (min_copies)",
                remedy=f"`etcdmeta shard explain {shard_id}` shows what it needs",
            )
        extents = [each.extent for each in answers]
        extent = Extent(
            values=max(each.values for each in extents),
            version=max(each.version for each in extents),
            series=join_series(extents),
        )
        newer_tombstones = {tombstone for each in answers for tombstone in each.newer_tombstones}
        return ShardFindings(extent, newer_tombstones, max(each.greatest for each in answers))

    async def _measure_copy(self, owner: Destination, own_version: int) -> ShardFindings:
        request = self._request
        answering = self._peers.measure_extent(owner, request.selection, request.start, request.end)
        extent = Extent.from_answer(await self._await_answer(owner.node_id, answering))
        if max(extent.version, extent.tombstone_version) <= own_version:
            return ShardFindings(extent)
        has_newer = extent.tombstone_version > own_version
        tombstones = await self._peers.list_tombstones(owner, TicketUse.READ) if has_newer else []
        greatest = await self._versions.ask(owner, TicketUse.READ)
        return ShardFindings(extent, [each for each in tombstones if each.version > own_version], greatest.version)

    async def await_erasure(self, owner: Destination) -> str:
        """Returns why the owner has not confirmed it. Empty if it has. A dry run waits only for a moment."""
        if owner.node_id in self._silent_nodes:
            return "it is silent"
        if owner.node_id in self._erasing_nodes:
            return _STILL_ERASING
        answering = self._peers.await_erasure(owner)
        if self._request.dry_run:
            answering = self._end_early(owner.node_id, answering)
        try:
            await self._await_answer(owner.node_id, answering)
        except EtcdMetaError as error:
            return error.message
        return ""

    async def _end_early(self, node_id: int, answering: Answering) -> Answering:
        async with aclosing(answering):
            for _ in range(_KEEP_ALIVES_OF_DRY_RUN):
                yield await anext(answering)
        self._erasing_nodes.add(node_id)
        raise ShardUnavailable(_STILL_ERASING)

    def note_answer(self, node_id: int) -> None:
        self._silent_nodes.discard(node_id)

    async def _await_answer(self, node_id: int, answering: Answering) -> pa.Table:
        answer = WORKING
        try:
            async with aclosing(answering):
                while answer is WORKING:
                    async with asyncio.timeout(self._times.page_timeout):
                        answer = await anext(answering)
        except TimeoutError:
            self._silent_nodes.add(node_id)
            raise ShardUnavailable("it is silent") from None
        return answer


def require_able_nodes(snapshot: Snapshot, nodes: Mapping[int, NodeFindings]) -> None:
    """Raises `DeletionUnsupported`. Any node may have old files of a shard, or may get the shard later."""
    unable = {node_id: found.obstacle for node_id, found in nodes.items() if found.obstacle}
    if unable:
        reasons = [f"node {node_id} ({snapshot.node(node_id).host}) {why}" for node_id, why in unable.items()]
        raise DeletionUnsupported(
            f"nothing is deleted, because {', and '.join(reasons)}",
            value=list(unable),
            rule="every node of the cluster must be able to delete points",
            remedy="add deletions to the node or its storage, or remove the node; see `etcdmeta help deleting`",
        )
