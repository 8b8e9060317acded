"""`Coordinator`: sends the writes and queries of this node's program to the owners of their shards."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import aclosing
from functools import partial
from typing import Any

from etcdmeta.dataplane.asking.failover import Failover
from etcdmeta.dataplane.asking.parallel import map_in_parallel
from etcdmeta.dataplane.asking.slow_owners import SlowOwners
from etcdmeta.dataplane.query_limits import check_answer_size, run_with_deadline
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.dataplane.traffic.load_meter import LoadMeter
from etcdmeta.dataplane.traffic.metrics import RequestMetrics
from etcdmeta.errors import EtcdMetaError, InvalidInput, NotAcknowledged, NotFound
from etcdmeta.replication import AsyncRouter, Destination, ShardRead
from etcdmeta.replication.reads import find_current_owners
from etcdmeta.shard_server.engine import Entry
from etcdmeta.shard_server.entries import get_series
from etcdmeta.shard_server.owner import Question
from etcdmeta.shard_server.wire import EntryPeers
from etcdmeta.store import MetaStore
from etcdmeta.store.async_store import AsyncMetaStore


class Coordinator:
    """Belongs to the node's event loop. `ShardServer` describes the methods."""

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        peers: EntryPeers,
        metrics: RequestMetrics,
        load: LoadMeter,
        times: DataPlaneTimes,
    ) -> None:
        self._peers = peers
        self._metrics = metrics
        self._load = load
        self._times = times
        self._router = AsyncRouter(
            AsyncMetaStore(store), self._send, local_node=node_id, send_timeout=times.send_timeout
        )
        self._slow_owners = SlowOwners(times)

    async def write(
        self, database: str, policy: str, batches: Sequence[list[Entry]], min_copies: int | None, timeout: float
    ) -> None:
        write_batch = partial(self._router.write, min_copies=min_copies, timeout=timeout, series=get_series)
        failures: list[tuple[Sequence[Any], EtcdMetaError]] = []
        stopped_by: EtcdMetaError | None = None
        for batch in batches:
            if stopped_by is not None:
                failures.append((batch, stopped_by))
                continue
            failed = 0
            try:
                await write_batch(database, policy, batch)
            except NotAcknowledged as error:
                failures += error.failures
                failed = sum(len(entries) for entries, _ in error.failures)
                stopped_by = _find_lasting_cause(error)
            if failed < len(batch):
                self._metrics.count_written(database, len(batch) - failed)
        if failures:
            _, first_cause = failures[0]
            raise NotAcknowledged.from_failures(failures, sum(map(len, batches))) from first_cause

    async def _send(self, to: Destination, entries: list[Entry]) -> None:
        with self._load.waiting_for(to.node_id):
            await self._peers.write(to, entries, partial(self._router.note_progress, to))

    async def query(self, database: str, policy: str, question: Question, timeout: float) -> list[bytes]:
        find_shards = partial(self._router.shards_between, database, policy)
        answer_bytes = 0

        async def ask(part: tuple[ShardRead, tuple[int, int]]) -> list[bytes]:
            nonlocal answer_bytes
            shard, (start, end) = part
            ask_owner = partial(self._peers.query, question=Question(start, end, question.request), timeout=timeout)
            find_owners = partial(find_current_owners, shard, start, end, find_shards)
            failover = Failover(shard, ask_owner, find_owners, self._slow_owners, self._times.page_timeout)
            async with aclosing(failover):
                found = await failover.next_page()
            assert found is not None  # An owner's stream brings a list or an error.
            answer_bytes += sum(map(len, found))
            check_answer_size(answer_bytes)
            return found

        async def ask_all() -> list[bytes]:
            shards = await find_shards(question.start, question.end)
            parts = [(shard, times) for shard in shards for times in shard.ranges(question.start, question.end)]
            return [answer for found in await map_in_parallel(ask, parts) for answer in found]

        return await run_with_deadline(ask_all, timeout)


def _find_lasting_cause(error: NotAcknowledged) -> EtcdMetaError | None:
    """Returns a cause that does not lie in the entries. Each further batch would use up its timeout for it, too."""
    return next((cause for _, cause in error.failures if not isinstance(cause, InvalidInput | NotFound)), None)
