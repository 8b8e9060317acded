"""`EntryTransfer`: copies and deletes the shards of an engine, for the node's jobs."""

from __future__ import annotations

from contextlib import aclosing
from functools import partial

from etcdmeta.copies.shard_transfer import CopyJob, ShardTransfer
from etcdmeta.dataplane.storage.hangs import LONG_CALL_SECONDS, Call
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.replication import Destination
from etcdmeta.shard_server.engine import Engine
from etcdmeta.shard_server.engine_calls import EngineCalls
from etcdmeta.shard_server.wire import EntryPeers


class EntryTransfer(ShardTransfer):
    """A copy fetches the whole shard, and merges it into what the node has."""

    def __init__(self, engine: Engine, calls: EngineCalls, peers: EntryPeers) -> None:
        self._engine = engine
        self._calls = calls
        self._peers = peers

    async def copy(self, job: CopyJob) -> None:
        source = Destination(job.source.node_id, job.source.host, job.ticket)
        call, copied_bytes = Call("merge", job.shard.id, Purpose.BACKGROUND), 0
        async with aclosing(self._peers.export(source)) as parts:
            async for part in parts:
                await self._calls.run(call, partial(self._engine.merge, job.shard.id, part))
                copied_bytes += len(part)
                await job.report(copied_bytes, None)

    async def drop(self, shard_id: int) -> None:
        call = Call("drop", shard_id, Purpose.BACKGROUND, LONG_CALL_SECONDS, ends_at_hang=True)
        await self._calls.run(call, partial(self._engine.drop, shard_id))

    async def shards(self) -> list[int]:
        return await self._calls.run(Call("shards", None, Purpose.READ), lambda: list(self._engine.shards()))
