"""`RowTransfer`: copies shards row by row, for moves, to catch up, and to merge after a restore."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import aclosing
from typing import Any, TypeVar

from etcdmeta.node.peers import Peers
from etcdmeta.node.shards import LocalShards
from etcdmeta.replication import Destination
from etcdmeta.services.copying import CopyJob, ShardTransfer

T = TypeVar("T")


class RowTransfer(ShardTransfer):
    """Create it on the node's event loop. `Copying` has another one, so each method passes its work on."""

    def __init__(self, shards: LocalShards, peers: Peers) -> None:
        self._shards = shards
        self._peers = peers
        self._loop = asyncio.get_running_loop()

    async def copy(self, job: CopyJob) -> None:
        await self._on_node_loop(self._copy(job))

    async def drop(self, shard_id: int) -> None:
        await self._on_node_loop(self._shards.drop(shard_id))

    async def shards(self) -> list[int]:
        return await self._on_node_loop(self._shards.list_ids())

    async def _copy(self, job: CopyJob) -> None:
        is_merge = job.attempt == 0
        if not is_merge:  # during a merge the node may serve the shard, so files that have vanished must stay missing
            await self._shards.create(job.shard.id)
        source, done = Destination(job.source.node_id, job.source.host, job.ticket), 0
        async with aclosing(self._peers.export(source)) as pages:
            async for rows in pages:
                # The rows are added to the shard, because routers already write to it.
                await self._shards.merge(job.shard.id, rows)
                done += sum(len(row.series) + len(row.field) + len(row.value) for row in rows)
                await job.report(done, None)

    async def _on_node_loop(self, work: Coroutine[Any, Any, T]) -> T:
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))
