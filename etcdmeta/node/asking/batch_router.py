"""`BatchRouter`: the router of a node, whose writes its intake has admitted."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from operator import attrgetter
from typing import NamedTuple
from weakref import WeakValueDictionary

from etcdmeta.model.entities import ShardGroup
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.timeline import Timeline
from etcdmeta.node.asking.routed_rows import RoutedRows, split_parts
from etcdmeta.replication import AsyncRouter, Destination, ShardRead
from etcdmeta.replication.sends import DEFAULT_SENDS_PER_NODE, SendMonitor
from etcdmeta.replication.write import Write
from etcdmeta.store.async_store import AsyncMetaStore

_SENDS_PER_SHARD = DEFAULT_SENDS_PER_NODE
_SENDS_PER_NODE = 4 * _SENDS_PER_SHARD
"""Each needs a connection. A shard that hangs, or one that is flooded, leaves most of them to the others."""


class WriteOptions(NamedTuple):
    """See `DatabaseNode.write`."""

    database: str
    policy: str
    min_copies: int | None
    timeout: float


class BatchRouter(AsyncRouter[RoutedRows]):
    """Sends batches to their owners, with a limit of sends for each shard. It leaves refusals to the intake."""

    def __init__(
        self,
        store: AsyncMetaStore,
        send: Callable[[Destination, list[RoutedRows]], Awaitable[None]],
        local_node: int,
        send_timeout: float,
    ) -> None:
        super().__init__(store, send, local_node=local_node, send_timeout=send_timeout, sends_per_node=_SENDS_PER_NODE)
        self._monitor = SendMonitor(send_timeout, refuses_writes=False)
        self._slots_of_shards = WeakValueDictionary[tuple[int, int], asyncio.Semaphore]()
        """By the ids of the owner and the shard, while a send has one or waits for one."""

    async def read_snapshot(self, *, consistent: bool) -> Snapshot:
        return await self._store.read_consistent() if consistent else self._store.snapshot()

    def shards_of_groups(
        self, snapshot: Snapshot, groups: Iterable[ShardGroup], series: Iterable[str] | None, consistent: bool
    ) -> list[ShardRead]:
        """Like `shards_between`, for groups of this snapshot."""
        return self._shard_finder.find_in_groups(snapshot, groups, series, consistent)

    async def write_parts(
        self,
        parts: list[RoutedRows],
        options: WriteOptions,
        *,
        split: Callable[[Timeline, list[RoutedRows]], list[RoutedRows]] = split_parts,
        is_patient: bool = True,
    ) -> None:
        """Like `write`. For ``is_patient``, see `Write`."""
        write = Write(
            self._store.sync,
            self._monitor,
            options.database,
            options.policy,
            parts,
            options.min_copies,
            options.timeout,
            series=attrgetter("series_hash"),
            split=split,
            is_patient=is_patient,
        )
        await self._run_rounds(write)

    @asynccontextmanager
    async def _take_slot(self, to: Destination) -> AsyncIterator[None]:
        of_shard = self._slots_of_shards.setdefault(
            (to.node_id, to.ticket.shard_id), asyncio.Semaphore(_SENDS_PER_SHARD)
        )
        async with of_shard, super()._take_slot(to):
            yield
