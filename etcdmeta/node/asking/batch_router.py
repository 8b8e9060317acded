"""`BatchRouter`: the router of a node, whose writes its intake has admitted. It checks their versions."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AbstractContextManager, asynccontextmanager
from contextvars import ContextVar
from functools import partial
from operator import attrgetter
from typing import NamedTuple
from weakref import WeakValueDictionary

from etcdmeta import clock
from etcdmeta.dataplane.asking.parallel import run_all
from etcdmeta.errors import EtcdMetaError, NotAcknowledged, PointsRefused, ShardUnavailable
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.entities import ShardGroup
from etcdmeta.model.routing import Route
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.timeline import Timeline
from etcdmeta.node.asking.routed_rows import RoutedRows, join_parts, split_parts
from etcdmeta.node.asking.version_search import VersionSearch
from etcdmeta.node.asking.versions import Reservation, ShardStamp, ShardTimes, WriteVersions
from etcdmeta.node.owner.row_gate import TicketUse
from etcdmeta.node.wire.deletion_peers import RowsDeleted
from etcdmeta.node.wire.peers import Peers
from etcdmeta.replication import AsyncRouter, Destination, ShardRead
from etcdmeta.replication.sends import DEFAULT_SENDS_PER_NODE, SendMonitor
from etcdmeta.replication.write import Write
from etcdmeta.store.async_store import AsyncMetaStore

_SENDS_PER_SHARD = DEFAULT_SENDS_PER_NODE
_SENDS_PER_NODE = 4 * _SENDS_PER_SHARD
"""Each needs a connection. A shard that hangs, or one that is flooded, leaves most of them to the others."""
_SHORTEST_TIMEOUT = 1e-6
"""`Write` takes only a positive one."""

_Failure = tuple[Sequence[RoutedRows], EtcdMetaError]


class WriteOptions(NamedTuple):
    """See `DatabaseNode.write`."""

    database: str
    policy: str
    min_copies: int | None
    timeout: float

    def until(self, deadline: float) -> WriteOptions:
        return self._replace(timeout=max(deadline - clock.monotonic(), _SHORTEST_TIMEOUT))


class _DeletedBefore(PointsRefused):
    """Tombstones cover rows whose versions are too low anyway. The next try has greater ones."""


class _Try(NamedTuple):
    """One try of a batch. ``stamps``: by the id of the shard, for those that have got automatic versions."""

    versions: WriteVersions
    stamps: dict[int, ShardStamp]
    deadline: float


_TRY: ContextVar[_Try] = ContextVar("try")
"""The one that has started the current send."""


class BatchRouter(AsyncRouter[RoutedRows]):
    """Sends batches to their owners, with a limit of sends for each shard. It leaves refusals to the intake.

    ``waiting_for`` gets the id of an owner, and is entered for each send.
    """

    def __init__(
        self,
        store: AsyncMetaStore,
        peers: Peers,
        local_node: int,
        send_timeout: float,
        waiting_for: Callable[[int], AbstractContextManager[None]],
    ) -> None:
        super().__init__(
            store, self._send_parts, local_node=local_node, send_timeout=send_timeout, sends_per_node=_SENDS_PER_NODE
        )
        self._peers = peers
        self._waiting_for = waiting_for
        self._times = ShardTimes()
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

    def begin_versions(self, reservation: Reservation) -> WriteVersions:
        """Returns what all batches of one write share."""
        return WriteVersions(reservation, self._times)

    async def write_parts(
        self,
        parts: list[RoutedRows],
        options: WriteOptions,
        versions: WriteVersions,
        *,
        split: Callable[[Timeline, list[RoutedRows]], list[RoutedRows]] = split_parts,
        is_patient: bool = True,
    ) -> None:
        """Like `write`. For ``is_patient``, see `Write`.

        Rows whose automatic versions turn out to be too low go to all their owners again, with greater ones.
        """
        deadline, total = clock.monotonic() + options.timeout, len(parts)
        failures: list[_Failure] = []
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
            parts = await self._try(write, _Try(versions, {}, deadline), failures)
            options = options.until(deadline)
        if failures:
            raise NotAcknowledged.from_failures(failures, total) from failures[0][1]

    async def _try(self, write: Write[RoutedRows], this_try: _Try, failures: list[_Failure]) -> list[RoutedRows]:
        """Adds to the ``failures``, and returns the parts that need greater versions."""
        too_low: list[RoutedRows] = []
        _TRY.set(this_try)
        try:
            await self._run_rounds(write)
        except NotAcknowledged as error:
            for parts, cause in error.failures:
                if isinstance(cause, _DeletedBefore):
                    too_low.extend(parts)
                else:
                    failures.append((parts, cause))
        for route, parts in write.list_stored():  # Hardly any has to wait, and a task for each would cost much.
            try:
                if await self._are_too_low(route, parts, this_try):
                    too_low.extend(parts)
            except EtcdMetaError as error:
                failures.append((parts, error))
        return too_low

    async def _are_too_low(self, route: Route, parts: list[RoutedRows], this_try: _Try) -> bool:
        """Whether an earlier write may have greater versions than these stored rows. The next try is above those."""
        if not any(part.has_automatic for part in parts):
            return False
        shard_id, tries = route.shard.id, 0
        while True:
            try:
                greatest = await self._find_greatest(route, parts, this_try)
            except ShardUnavailable:
                tries += 1
                pause = backoff_delay(tries, random.random(), first=0.05, maximum=0.5)
                # A last try without time would only find all nodes silent.
                if clock.monotonic() + 2 * pause >= this_try.deadline:
                    raise
                await asyncio.sleep(pause)
                continue
            if greatest < this_try.stamps[shard_id].first:
                return False
            this_try.versions.raise_above(shard_id, greatest)
            return True

    async def _find_greatest(self, route: Route, parts: list[RoutedRows], this_try: _Try) -> int:
        """Returns the version that the rows must exceed."""
        (versions, stamps, deadline), shard_id, search = this_try, route.shard.id, self._search
        if shard_id not in versions.found:
            answers = await search.confirm_answers(stamps[shard_id], deadline)
            versions.found[shard_id] = await search.find_in_shard(shard_id, answers, deadline)
        if not (truncated := search.list_truncated(route.group, parts)):
            return versions.found[shard_id]
        of_truncated = await run_all(search.find_in_truncated(other, deadline) for other in truncated)
        # An earlier route may have left these rows on an owner of a truncated shard, where they would hide later ones.
        return max([versions.found[shard_id], *of_truncated, *map(versions.find_below, truncated)])

    async def _send_parts(self, to: Destination, parts: list[RoutedRows]) -> None:
        with self._waiting_for(to.node_id):
            if any(part.has_automatic for part in parts):
                await self._send_stamped(to, parts)
            else:
                await self._peers.write(to, join_parts(parts), partial(self.note_progress, to))

    async def _send_stamped(self, to: Destination, parts: list[RoutedRows]) -> None:
        (versions, stamps, _), shard_id = _TRY.get(), to.ticket.shard_id
        if (stamped := stamps.get(shard_id)) is None:
            stamped = stamps[shard_id] = versions.stamp(shard_id)
        rows = join_parts(parts, stamped.shift)
        try:
            answer = await self._peers.write(to, rows, partial(self.note_progress, to), stamped.stamp)
        except RowsDeleted as refusal:
            refusal.shift = stamped.shift
            greatest = versions.found.get(shard_id)
            if greatest is None:
                greatest = (await self._peers.versions.ask(to, TicketUse.WRITE, stamped.stamp)).version
            if greatest < stamped.first:
                raise
            versions.raise_above(shard_id, greatest)
            raise _DeletedBefore(refusal.message) from refusal
        self._times.learn(shard_id, answer)
        stamped.note_answer(to, answer)

    @asynccontextmanager
    async def _take_slot(self, to: Destination) -> AsyncIterator[None]:
        of_shard = self._slots_of_shards.setdefault(
            (to.node_id, to.ticket.shard_id), asyncio.Semaphore(_SENDS_PER_SHARD)
        )
        async with of_shard, super()._take_slot(to):
            yield
