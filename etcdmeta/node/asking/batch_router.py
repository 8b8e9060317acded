"""`BatchRouter`: the router of a node, whose writes its intake has admitted. It gives them their versions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AbstractContextManager, asynccontextmanager
from contextvars import ContextVar
from functools import partial
from operator import attrgetter
from typing import NamedTuple
from weakref import WeakValueDictionary

from etcdmeta import clock
from etcdmeta.dataplane.asking.parallel import run_all
from etcdmeta.errors import EtcdMetaError, NotAcknowledged
from etcdmeta.model.entities import ShardGroup
from etcdmeta.model.routing import Route
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.timeline import Timeline
from etcdmeta.node.asking.routed_rows import RoutedRows, split_parts
from etcdmeta.node.asking.stamping import ShardClocks, Stamping
from etcdmeta.node.asking.version_search import VersionSearch
from etcdmeta.node.data.stamps import GreatestVersion
from etcdmeta.node.owner.row_gate import TicketUse
from etcdmeta.node.wire.deletion_peers import RowsDeleted
from etcdmeta.node.wire.peers import Peers
from etcdmeta.replication import AsyncRouter, Destination, ShardRead
from etcdmeta.replication.sends import DEFAULT_SENDS_PER_NODE, SendMonitor
from etcdmeta.replication.write import Write
from etcdmeta.store.async_store import AsyncMetaStore
from etcdmeta.threads import run_in_thread

_SENDS_PER_SHARD = DEFAULT_SENDS_PER_NODE
_SENDS_PER_NODE = 4 * _SENDS_PER_SHARD
"""Each needs a connection. A shard that hangs, or one that is flooded, leaves most of them to the others."""
_SHORTEST_TIMEOUT = 1e-6
"""`Write` takes only a positive one."""
_STAMPING: ContextVar[Stamping] = ContextVar("stamping")
"""That of the try which has started the current send."""

_Failure = tuple[Sequence[RoutedRows], EtcdMetaError]


class WriteOptions(NamedTuple):
    """See `DatabaseNode.write`."""

    database: str
    policy: str
    min_copies: int | None
    timeout: float

    def until(self, deadline: float) -> WriteOptions:
        return self._replace(timeout=max(deadline - clock.monotonic(), _SHORTEST_TIMEOUT))


class BatchRouter(AsyncRouter[RoutedRows]):
    """Sends batches to their owners, with a limit of sends for each shard. It leaves refusals to the intake.

    ``now``: the clock for versions. ``waiting_for`` gets the id of an owner, and is entered for each send.
    """

    def __init__(
        self,
        store: AsyncMetaStore,
        peers: Peers,
        local_node: int,
        send_timeout: float,
        now: Callable[[], int],
        waiting_for: Callable[[int], AbstractContextManager[None]],
    ) -> None:
        super().__init__(
            store, self._send_parts, local_node=local_node, send_timeout=send_timeout, sends_per_node=_SENDS_PER_NODE
        )
        self._peers = peers
        self._waiting_for = waiting_for
        self._clocks = ShardClocks(now)
        self._search = VersionSearch(store.sync, peers.versions, send_timeout)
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
        """Like `write`, for rows of one `Piece`. For ``is_patient``, see `Write`.

        Rows whose automatic versions turn out to be too low go to all their owners again, with greater ones.
        """
        deadline, total = clock.monotonic() + options.timeout, len(parts)
        failures: list[_Failure] = []
        stamping = Stamping(self._clocks)
        while parts:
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
            parts = await self._try(write, stamping, failures)
            options, stamping = options.until(deadline), stamping.follow()
        if failures:
            raise NotAcknowledged.from_failures(failures, total) from failures[0][1]

    async def _try(self, write: Write[RoutedRows], stamping: Stamping, failures: list[_Failure]) -> list[RoutedRows]:
        """Adds to the ``failures``, and returns the parts that need greater versions."""
        too_low: list[RoutedRows] = []

        async def judge(route: Route, parts: list[RoutedRows]) -> None:
            try:
                if await self._are_too_low(route, parts, stamping):
                    too_low.extend(parts)
            except EtcdMetaError as error:
                failures.append((parts, error))

        _STAMPING.set(stamping)
        try:
            await self._run_rounds(write)
        except NotAcknowledged as error:
            for parts, cause in error.failures:
                if isinstance(cause, RowsDeleted) and await run_in_thread(_could_pass, parts, cause):
                    too_low.extend(parts)
                else:
                    failures.append((parts, cause))
        await run_all(judge(route, parts) for route, parts in write.list_stored())
        return too_low

    async def _are_too_low(self, route: Route, parts: list[RoutedRows], stamping: Stamping) -> bool:
        """Whether an earlier write may have greater versions than these stored rows. The next try is above those."""
        shard_id = route.shard.id
        if not any(part.has_automatic for part in parts):
            return False
        stamp = stamping.shards[shard_id]
        greatest = await self._search.find_in_truncated(route.group, parts)
        if shard_id not in stamping.checked_before:
            greatest = max(greatest, await self._search.find_in_shard(shard_id, stamp.answers))
            stamping.checked.add(shard_id)
        self._clocks.learn(shard_id, GreatestVersion(greatest))
        return greatest >= stamp.first

    async def _send_parts(self, to: Destination, parts: list[RoutedRows]) -> None:
        shard_id, on_progress = to.ticket.shard_id, partial(self.note_progress, to)
        rows, stamped = _STAMPING.get().stamp_rows(shard_id, parts)
        with self._waiting_for(to.node_id):
            if stamped is None:
                await self._peers.write(to, rows, on_progress)
                return
            try:
                answer = await self._peers.write(to, rows, on_progress, stamped.stamp)
            except RowsDeleted as refusal:
                self._clocks.learn(shard_id, await self._peers.versions.ask(to, TicketUse.WRITE))
                refusal.next_version = self._clocks.stamp(shard_id, 1).greatest
                raise
        self._clocks.learn(shard_id, answer)
        stamped.note_answer(to.node_id, answer)

    @asynccontextmanager
    async def _take_slot(self, to: Destination) -> AsyncIterator[None]:
        of_shard = self._slots_of_shards.setdefault(
            (to.node_id, to.ticket.shard_id), asyncio.Semaphore(_SENDS_PER_SHARD)
        )
        async with of_shard, super()._take_slot(to):
            yield


def _could_pass(parts: Sequence[RoutedRows], refusal: RowsDeleted) -> bool:
    """Whether no tombstone would cover any of the rows with new automatic versions."""
    return all(part.has_automatic and not refusal.find_covered(part.rows).true_count for part in parts)
