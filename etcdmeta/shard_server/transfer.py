"""`EntryTransfer`: copies, heals, measures and deletes the shards of an engine, for the node's jobs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import aclosing, contextmanager
from functools import partial

from etcdmeta.copies.headway import Headway
from etcdmeta.copies.shard_transfer import CopyJob, ShardTransfer, find_job_rules, take_over_headway
from etcdmeta.dataplane.storage.hangs import LONG_CALL_SECONDS, Call
from etcdmeta.dataplane.storage.merges import make_merge_call
from etcdmeta.dataplane.storage.sizes import LocalSizes
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.dataplane.wire.source_errors import blaming_source, is_link_failure
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.size_record import ShardSize
from etcdmeta.replication import Destination
from etcdmeta.shard_server.checked_engine import CheckedEngine
from etcdmeta.shard_server.engine_calls import EngineCalls
from etcdmeta.shard_server.wire import EntryPeers
from etcdmeta.store import MetaStore


class EntryTransfer(ShardTransfer):
    """A copy fetches the whole shard, and merges it into what the node has."""

    def __init__(
        self, store: MetaStore, node_id: int, engine: CheckedEngine, calls: EngineCalls, peers: EntryPeers
    ) -> None:
        self._store = store
        self._node_id = node_id
        self._engine = engine
        self._calls = calls
        self._peers = peers

    async def copy(self, job: CopyJob) -> None:
        with self._calls.receiving_copy(job.shard.id):
            await self._copy(job)

    async def _copy(self, job: CopyJob) -> None:
        shard_id, source = job.shard.id, Destination(job.source.node_id, job.source.host, job.ticket)
        headway = take_over_headway(job)
        create = partial(self._engine.create_if_missing, shard_id)
        await self._calls.run(Call("create", shard_id, Purpose.BACKGROUND), create)
        reports = _Reports(self._store, self._calls.sizes, job, self._node_id)
        async with aclosing(self._peers.export(source)) as parts:
            while True:
                with blaming_source(), _noting_cut(headway, reports.received_bytes):
                    part = await anext(parts, None)
                if part is None:
                    return
                call = make_merge_call("merge", shard_id, len(part), Purpose.BACKGROUND)
                await self._calls.run(call, partial(self._engine.merge, shard_id, part))
                await reports.report_part(len(part))

    async def salvage(self, shard_id: int) -> None:
        call = Call("salvage", shard_id, Purpose.BACKGROUND, LONG_CALL_SECONDS)
        await self._calls.run(call, partial(self._engine.salvage, shard_id))

    async def drop(self, shard_id: int) -> None:
        call = Call("drop", shard_id, Purpose.BACKGROUND, LONG_CALL_SECONDS, ends_at_hang=True)
        await self._calls.run(call, partial(self._engine.drop, shard_id))

    async def shards(self) -> set[int]:
        return await self._calls.run(Call("shards", None, Purpose.READ), self._engine.list_ids)

    async def measure_shards(self) -> Mapping[int, int | ShardSize | None]:
        return await self._calls.sizes.measure_all()


@contextmanager
def _noting_cut(headway: Headway, received_bytes: int) -> Iterator[None]:
    """Only a try whose connection fails can count as progress.

    Live writes make an export longer. One that fails at a bad entry would otherwise seem to come further each time.
    """
    try:
        yield
    except EtcdMetaError as error:
        if received_bytes and is_link_failure(error):
            headway.reach("bytes", received_bytes)
        raise


class _Reports:
    """Says how far a copy is. Each report may pause the copy, or cancel it.

    Only the bytes on this disk can be compared with the source's size, because an export may have any format. An owner
    that has most of those already reports what it has received instead.
    """

    def __init__(self, store: MetaStore, sizes: LocalSizes, job: CopyJob, node_id: int) -> None:
        self._has_most = find_job_rules(job, node_id).has_most
        self._store = store
        self._sizes = sizes
        self._job = job
        self.received_bytes = 0
        self._stored_bytes: int | None = None

    async def report_part(self, size: int) -> None:
        job = self._job
        self.received_bytes += size
        if self._has_most:
            await job.report(self.received_bytes, None)
            return
        before, stored = self._stored_bytes, await self._sizes.measure(job.shard.id)
        self._stored_bytes = stored
        if stored is None or stored == before:
            # An earlier attempt may have brought this part. With unchanged bytes, the copy would seem stalled.
            await job.report(None, None)
            return
        expected = self._store.latest().copy_size(job.shard.id, job.source.node_id)
        is_plausible = expected is not None and stored <= expected
        await job.report(stored, expected if is_plausible else None)
