"""`BatchRouter`: the router of a node, whose writes have already waited in its `JoinQueue`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from operator import attrgetter
from typing import NamedTuple

from etcdmeta.model.snapshot import PolicyView
from etcdmeta.node.asking.routed_rows import RoutedRows, split_parts
from etcdmeta.replication import AsyncRouter, Destination
from etcdmeta.replication.async_router import Slots
from etcdmeta.replication.sends import SendMonitor
from etcdmeta.replication.write import Write
from etcdmeta.store.async_store import AsyncMetaStore


class WriteOptions(NamedTuple):
    """See `DatabaseNode.write`."""

    database: str
    policy: str
    min_copies: int
    timeout: float


class BatchRouter(AsyncRouter[RoutedRows]):
    """Refuses no batch, and lets none wait for another. A shard that hangs would hold up those for all other shards."""

    def __init__(
        self,
        store: AsyncMetaStore,
        send: Callable[[Destination, list[RoutedRows]], Awaitable[None]],
        local_node: int,
        send_timeout: float,
    ) -> None:
        super().__init__(store, send, local_node=local_node, send_timeout=send_timeout)
        self._monitor = SendMonitor(send_timeout, refuses_writes=False)

    async def write_parts(
        self,
        parts: list[RoutedRows],
        options: WriteOptions,
        slots: Slots,
        *,
        split: Callable[[PolicyView, list[RoutedRows]], list[RoutedRows]] = split_parts,
        is_patient: bool = True,
    ) -> None:
        """Like `write`. ``slots`` belong to the batch, and limit its connections. For ``is_patient``, see `Write`."""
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
        await self._run_rounds(write, slots)
