"""`GuardedShards`: what a node does for routers and for the targets of copies, on this node or on others."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from etcdmeta import clock
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.dataplane.streams import WORKING
from etcdmeta.dataplane.write_queue import Reports, WriteQueue
from etcdmeta.errors import NodeBusy, ShardUnavailable, WaitTimedOut
from etcdmeta.node.data.batches import Batch, join_batches
from etcdmeta.node.data.digests import Comparison, find_runs
from etcdmeta.node.data.pages import PAGE_BYTES, PageBudget
from etcdmeta.node.data.queries import Question
from etcdmeta.node.data.selection import EVERYTHING, Selection
from etcdmeta.node.data.stamps import Stamp
from etcdmeta.node.data.streams import Answering, OwnerPages
from etcdmeta.node.data.tombstones import Tombstone
from etcdmeta.node.data.windows import WindowDigests
from etcdmeta.node.owner.deletions import GuardedDeletions
from etcdmeta.node.owner.extent import measure_extent
from etcdmeta.node.owner.row_gate import RowGate, TicketUse
from etcdmeta.node.owner.versions import GuardedVersions
from etcdmeta.node.owner.whole_files import GuardedFiles
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.times import DEFAULT_TIMES, NodeTimes
from etcdmeta.replication import Admission, Ticket
from etcdmeta.replication.tickets import PULL_ANY_TOKEN


class Differences(NamedTuple):
    """The answer to a `Comparison`: the indexes of the ``ranges`` that differ, and the owner's rows in them."""

    ranges: list[int]
    pages: OwnerPages


@dataclass(slots=True)
class StampedRows:
    """The rows of one write. They have no stamp if none has an automatic version, or their sender knows no stamps."""

    rows: Batch
    stamp: Stamp | None

    def __len__(self) -> int:
        return len(self.rows)


class GuardedShards:
    """Writes, reads, queries and exports the shards of this node, always inside its gate.

    A stream is inside the gate only while it reads a page, so no receiver can hold up a deletion or a salvage. After
    one of these, the stream raises `StaleRoute`.

    The methods raise the errors of `Admission` and of `LocalShards`.
    """

    def __init__(self, gate: RowGate, shards: LocalShards, times: NodeTimes = DEFAULT_TIMES) -> None:
        self.node_id = gate.node_id
        self._gate = gate
        self._shards = shards
        self._keep_alive = times.keep_alive
        self.writes = WriteQueue(gate.node_id, self._write_stamped, times.send_timeout, self._split_write)
        """The writes of routers go through this."""
        self.admit_rows: Callable[[Ticket], AbstractAsyncContextManager[int]] = gate.admit
        """The node replaces it by `MissingTombstones.admit_rows`, which needs the other nodes."""
        self.deletions = GuardedDeletions(gate, shards)
        self.versions = GuardedVersions(gate, shards.versions)
        self.files = GuardedFiles(gate, shards, times)

    def has_columns(self, ticket: Ticket) -> bool:
        return self._shards.has_columns(ticket.shard_id)

    def _split_write(self, ticket: Ticket, write: StampedRows) -> Iterable[StampedRows]:
        # A router sends a full batch of columns until it learns that this shard keeps rows.
        if not write.rows or self.has_columns(ticket):
            return [write]
        return (StampedRows(rows, write.stamp) for rows in PageBudget.AS_ROWS.split(write.rows))

    async def _write_stamped(self, ticket: Ticket, write: StampedRows) -> None:
        await self.write(ticket, write.rows, write.stamp)

    async def write(self, ticket: Ticket, rows: Batch, stamp: Stamp | None = None) -> None:
        async with self.admit_rows(ticket) as shard_id:
            # Nothing is awaited between this check and the counting, so an answer about a truncated group is final.
            if stamp is not None and stamp.moment is not None:
                self.versions.require_uncut(ticket, rows)
            await self._shards.merge(shard_id, rows, stamp)

    def store_tombstones(
        self, ticket: Ticket, tombstones: Sequence[Tombstone], greatest: int = 0, *, more_follow: bool = False
    ) -> Reports:
        if more_follow:
            self._shards.deletions.defer_erasure(ticket.shard_id)
        return self.writes.follow(partial(self.deletions.add_tombstones, ticket, tombstones, greatest))

    def read(self, ticket: Ticket, start: int, end: int, selection: Selection = EVERYTHING) -> OwnerPages:
        return self._scan(self._gate.read, ticket, start, end, Purpose.READ, selection)

    def measure_extent(self, ticket: Ticket, start: int, end: int, selection: Selection) -> Answering:
        list_tombstones = partial(self.deletions.list_tombstones, ticket, TicketUse.READ)
        return measure_extent(self.read(ticket, start, end, selection), list_tombstones)

    async def query(self, ticket: Ticket, question: Question) -> Answering:
        """Lets the storage answer outside of the gate. That counts only if the shard is still the same afterwards."""
        shards = self._shards
        async with self._gate.read(ticket) as shard_id:
            may_query_files = await shards.may_query_files(shard_id, question)
            resume = self._gate.prepare_resume(ticket)

        def read() -> OwnerPages:
            pages = shards.pages(shard_id, question.start, question.end, selection=question.selection)
            return _read_inside_gate(pages, resume, self._keep_alive)

        async def confirm(failure: ShardUnavailable | None) -> None:
            async with resume():
                if may_query_files:
                    await shards.confirm_query(shard_id, failure)

        try:
            async with aclosing(shards.queries.answer(question, read, shard_id if may_query_files else None)) as steps:
                while (answer := await anext(steps)) is WORKING:
                    async with resume():
                        await shards.probe(shard_id)
                    yield WORKING
        except ShardUnavailable as failure:
            await confirm(failure)
            raise
        await confirm(None)
        yield answer

    def export(self, ticket: Ticket, start: int, end: int) -> OwnerPages:
        return self._scan(self._gate.export, ticket, start, end, Purpose.BACKGROUND)

    def read_differences(self, ticket: Ticket, comparison: Comparison) -> AbstractAsyncContextManager[Differences]:
        """Compares for a verification. The asker may delete its rows then, so equal digests must be of intact rows."""
        return self._compare(self._gate.read, ticket, comparison, checks_rows=True)

    @asynccontextmanager
    async def export_differences(self, ticket: Ticket, comparison: Comparison) -> AsyncIterator[Differences]:
        """Compares for a copy, which checks only the rows that are sent. Raises `NodeBusy` while older writes wait."""
        try:
            async with self._compare(self._gate.export, ticket, comparison, checks_rows=False) as differences:
                yield differences
        except WaitTimedOut as error:
            raise NodeBusy(error.message, value=ticket.shard_id, remedy=error.remedy) from error

    async def export_digests(self, ticket: Ticket) -> WindowDigests | None:
        """Lists the saved digests inside an export, so they cover all older writes. Raises `NodeBusy` until then."""
        try:
            async with self._gate.export(ticket) as shard_id:
                return await self._shards.digests.list_all(shard_id)
        except WaitTimedOut as error:
            raise NodeBusy(error.message, value=ticket.shard_id, remedy=error.remedy) from error

    @asynccontextmanager
    async def _compare(
        self, ask_gate: Callable[[Ticket], Admission], ticket: Ticket, comparison: Comparison, *, checks_rows: bool
    ) -> AsyncIterator[Differences]:
        """Compares digests inside the gate. So an equal one proves as much as the rows of an export would."""
        async with ask_gate(ticket) as shard_id:
            await self._spare_holder(ticket)
            ranges = await self._shards.find_differences(shard_id, comparison, checks_rows=checks_rows)
            resume = self._gate.prepare_resume(ticket)
        wanted = ranges if comparison.wants_rows else []
        async with aclosing(_read_inside_gate(self._scan_ranges(shard_id, comparison, wanted), resume)) as pages:
            yield Differences(ranges, pages)

    async def _spare_holder(self, ticket: Ticket) -> None:
        """A pull also asks former owners that have deleted their files. They must not get new ones."""
        if ticket.token == PULL_ANY_TOKEN:
            await self._shards.leave_uncreated(ticket.shard_id)

    async def _scan_ranges(self, shard_id: int, comparison: Comparison, ranges: Sequence[int]) -> OwnerPages:
        for run in find_runs(ranges):
            after, last = comparison.start_of(run[0]), comparison.end_of(run[-1])
            async with aclosing(self._shards.pages_between(shard_id, after, last)) as pages:
                async for page in pages:
                    yield page

    async def _scan(
        self,
        ask_gate: Callable[[Ticket], Admission],
        ticket: Ticket,
        start: int,
        end: int,
        purpose: Purpose,
        selection: Selection = EVERYTHING,
    ) -> OwnerPages:
        async with ask_gate(ticket) as shard_id:
            await self._spare_holder(ticket)
            resume = self._gate.prepare_resume(ticket)
        unguarded = self._shards.pages(shard_id, start, end, purpose, selection)
        join_seconds = 0.0 if selection == EVERYTHING else self._keep_alive
        async with aclosing(_read_inside_gate(unguarded, resume, join_seconds)) as pages:
            async for page in pages:
                yield page


async def _read_inside_gate(
    pages: OwnerPages, resume: Callable[[], Admission], join_seconds: float = 0.0
) -> OwnerPages:
    """Enters the gate for each page, and for the end. Otherwise an emptied shard would look like a complete answer.

    It joins small pages for up to ``join_seconds``, because each has its own schema and names on the wire.
    """
    joined: list[Batch] = []
    size, began = 0, clock.monotonic()
    async with aclosing(pages):
        while True:
            async with resume():
                page = await anext(pages, None)
            if page is None:
                break
            if page is not WORKING:
                joined.append(page)
                size += page.nbytes
            if size >= PAGE_BYTES or clock.monotonic() - began >= join_seconds:
                yield join_batches(joined) or WORKING
                joined, size, began = [], 0, clock.monotonic()
    if joined:
        yield join_batches(joined)
