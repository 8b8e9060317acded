"""`PointWriter`: gives points their versions, and passes them to the router in batches."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.dataplane.asking.parallel import run_all
from etcdmeta.dataplane.backlogs import Sender
from etcdmeta.errors import EtcdMetaError, NodeBusy, NotAcknowledged, PointsRefused, Unavailable
from etcdmeta.model.timeline import Timeline
from etcdmeta.node.asking import small_writes
from etcdmeta.node.asking.batch_router import BatchRouter, WriteOptions
from etcdmeta.node.asking.deleted_rows import explain_deletion, find_covered
from etcdmeta.node.asking.join_queue import JoinQueue
from etcdmeta.node.asking.joined_batch import JoinedBatch
from etcdmeta.node.asking.outcome import Outcome
from etcdmeta.node.asking.pieces import Piece, convert_pieces, read_pieces
from etcdmeta.node.asking.reserving import Reserving
from etcdmeta.node.asking.routed_rows import RoutedRows
from etcdmeta.node.asking.small_writes import GivenTable, SmallWrite, join_writes
from etcdmeta.node.asking.versions import Reservation, Versions, WriteVersions
from etcdmeta.node.asking.write_check import WriteChecker
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.points import PointSource, open_points
from etcdmeta.node.data.rows import AnyPoint
from etcdmeta.node.tables.conversion import open_table
from etcdmeta.node.tables.wide import TableLayout
from etcdmeta.node.wire.deletion_peers import RowsDeleted
from etcdmeta.replication.groups import GROUPS_PER_COMMIT
from etcdmeta.replication.sends import check_min_copies, check_positive
from etcdmeta.replication.write import MAX_ETCD_CALLS, MAX_WAIT_SHARE, SPARE_ETCD_RULE
from etcdmeta.store import MetaStore
from etcdmeta.threads import Threads, run_in_thread

MAX_NEW_GROUPS = MAX_ETCD_CALLS * GROUPS_PER_COMMIT
"""Of one write. Times in a wrong unit must not fill etcd."""
_BATCH_THREADS = 2
"""One slow call must not hold up all others. More would only take the interpreter lock from the storage."""


@dataclass(slots=True)
class _LoneWrite:
    """A write that is not joined with others.

    ``is_admitted``: as a whole, so that its batches need not be. ``is_tiny``: see `PointSource`.
    """

    options: WriteOptions
    threads: Threads
    is_admitted: bool = False
    is_tiny: bool = False
    outcome: Outcome = field(default_factory=Outcome)
    versions: WriteVersions = field(init=False)
    """In a stream, those of its latest piece."""

    async def read_piece(self, pieces: Iterator[Piece]) -> Piece | None:
        read: Callable[[], Piece | None] = partial(next, pieces, None)
        return read() if self.is_tiny else await self.threads.run(read)


class PointWriter:
    """Writes the points of this node's callers.

    ``admit``: see `Intake.admit_call`. ``choose_budget`` returns the size of the next batch.
    ``on_acknowledged`` gets the database and a number of points whenever some are safe, also if others fail.
    ``checker``: if the program has a check.
    """

    def __init__(
        self,
        store: MetaStore,
        router: BatchRouter,
        versions: Versions,
        admit: Callable[[Sender, float], AbstractContextManager[None]],
        choose_budget: Callable[[], PageBudget],
        on_acknowledged: Callable[[str, int], None],
        checker: WriteChecker | None,
    ) -> None:
        self._checker = checker
        self._on_acknowledged = on_acknowledged
        self._store = store
        self._router = router
        self._reserving = Reserving(versions)
        self._choose_budget = choose_budget
        self._admit = admit
        self._queue = JoinQueue(self._write_joined)
        self._threads = Threads("batches", _BATCH_THREADS, are_kept=True)
        """They convert the points. The event loop must keep answering other nodes, or they mark this one."""
        self._threads_of_small = Threads("small-writes", _BATCH_THREADS, are_kept=True)
        """A small write must not wait behind a flood of large ones."""

    def close(self) -> None:
        self._threads.close()
        self._threads_of_small.close()

    async def write_points(self, points: Sequence[AnyPoint], options: WriteOptions) -> None:
        """See `DatabaseNode.write`."""
        try:
            await self._write(open_points(points), points, options)
        except NotAcknowledged as error:
            by_cause: dict[EtcdMetaError, list[Any]] = {}
            for positions, cause in error.failures:
                by_cause.setdefault(cause, []).extend(positions)
            error.failures = [([points[at] for at in sorted(failed)], cause) for cause, failed in by_cause.items()]
            raise

    async def write_table(self, table: Any, layout: TableLayout | None, options: WriteOptions) -> None:
        """See `DatabaseNode.write_columns`."""
        await self._write(open_table(table, layout), GivenTable(table, layout), options)

    async def _write(self, source: PointSource, given: Sequence[AnyPoint] | GivenTable, options: WriteOptions) -> None:
        check_positive("timeout", options.timeout)
        check_min_copies(options.min_copies)
        if source.total is None:
            await self._write_stream(source, options)
            return
        if 0 < source.total <= small_writes.MAX_POINTS:
            await self._write_small(source, SmallWrite(given, source.total, options))
            return
        reservation = self._reserving.reserve(options.database, source.total)
        outcome = await self._write_alone(source, reservation, _LoneWrite(options, self._threads))
        if outcome.failures:
            raise outcome.make_error(source.total)

    # --- Small writes

    async def _write_small(self, source: PointSource, write: SmallWrite) -> None:
        options = write.options

        async def write_alone() -> Outcome:
            lone = _LoneWrite(options, self._threads_of_small, is_admitted=True, is_tiny=source.is_tiny())
            self._reserving.reserve_until(write)
            return await self._write_alone(source, write.reservation, lone)

        try:
            admission = self._admit(Sender(options.database, is_small=True), options.timeout * MAX_WAIT_SHARE)
        except NodeBusy as refusal:
            raise NotAcknowledged.from_failures([(range(write.total), refusal)], write.total) from refusal
        with admission, self._reserving.waiting(write):
            outcome = await self._queue.join(write, write_alone)
            self._count_acknowledged(options, outcome)
            if outcome.failures:
                raise outcome.make_error(write.total)

    async def _write_joined(self, writes: Sequence[SmallWrite]) -> None:
        # A write whose caller has left gets no versions.
        if not (writes := [write for write in writes if not write.outcome.done()]):
            return
        self._reserving.reserve_until(writes[-1])
        options = max((write.options for write in writes), key=attrgetter("timeout"))
        threads = self._threads_of_small
        joined = await threads.run(join_writes, writes, self._find_timeline(options), self._choose_budget())
        for write in joined.alone:
            write.leave_alone()
        await run_all(
            JoinedBatch(rows, options, self._router, threads).write(self._checker) for rows in joined.together
        )

    # --- Writes that are alone

    async def _write_alone(self, source: PointSource, reservation: Reservation, write: _LoneWrite) -> Outcome:
        write.versions = self._router.begin_versions(reservation)
        pieces = read_pieces(source) if self._checker is None else await self._check_whole(source, write)
        while piece := await write.read_piece(pieces):
            piece.number_versions(reservation.versions.start + piece.start)
            await self._write_piece(piece, write)
            if write.outcome.stopped_by is not None or piece.end == source.total:
                break
        return write.outcome

    async def _check_whole(self, source: PointSource, write: _LoneWrite) -> Iterator[Piece]:
        """Returns the pieces if all of them pass the program's check, and otherwise none."""
        pieces = read_pieces(source)
        while piece := await write.read_piece(pieces):
            if not await self._passes_check(piece, write):
                return iter(())
            if piece.end - piece.start == source.total:
                return iter([piece])
        return convert_pieces(source)  # To keep all pieces of a large table would take too much memory.

    async def _passes_check(self, piece: Piece, write: _LoneWrite) -> bool:
        if self._checker is None:
            return True
        try:
            await self._checker.check(piece.make_rows_to_check, write.options)
        except EtcdMetaError as error:
            write.outcome.fail_check(piece.end, error)
            return False
        return True

    async def _write_stream(self, source: PointSource, options: WriteOptions) -> None:
        """Writes a stream, which gets versions as its points arrive. It may wait for long, so not in a batch thread."""
        write, pieces = _LoneWrite(options, self._threads), read_pieces(source)
        outcome = write.outcome
        try:
            while outcome.stopped_by is None and (piece := await run_in_thread(next, pieces, None)):
                reservation = self._reserving.reserve(options.database, piece.end - piece.start)
                write.versions = self._router.begin_versions(reservation)
                piece.number_versions(reservation.versions.start)
                if await self._passes_check(piece, write):
                    await self._write_piece(piece, write)
        except PointsRefused as refusal:
            if outcome.failures:
                earlier = outcome.make_error(outcome.read_points)
                refusal.message += f"; before it, {earlier.message}"
                raise refusal from earlier
            if outcome.read_points:
                refusal.message += f"; only the first {outcome.read_points} points of the stream are stored"
            raise
        if outcome.failures:
            error = outcome.make_error(source.count_taken())
            if outcome.stopped_by is not None:
                error.message += f"; the stream was not read beyond its first {source.count_taken()} points"
            raise error

    async def _write_piece(self, piece: Piece, write: _LoneWrite) -> None:
        options, outcome = write.options, write.outcome
        outcome.begin_piece(piece.end)
        while outcome.stopped_by is None:
            timeline = self._find_timeline(options)
            take_batch = partial(piece.take_batch, timeline, self._choose_budget())
            batch = take_batch() if write.is_tiny else await write.threads.run(take_batch)
            await self._write_batch(piece, batch, timeline, write)
            if not piece.unsent:
                break
        if outcome.stopped_by is not None:
            outcome.add_failure(piece.unsent, outcome.stopped_by)
        self._count_acknowledged(options, outcome)

    def _count_acknowledged(self, options: WriteOptions, outcome: Outcome) -> None:
        if points := outcome.take_acknowledged():
            self._on_acknowledged(options.database, points)

    async def _write_batch(
        self, piece: Piece, batch: list[RoutedRows], timeline: Timeline | None, write: _LoneWrite
    ) -> None:
        options, outcome = write.options, write.outcome
        new_groups = 0 if timeline is None else sum(timeline.needs_group(part.time) for part in batch)
        if new_groups and outcome.new_groups >= MAX_NEW_GROUPS:
            outcome.add_failure([part.rows for part in batch], _too_many_groups(outcome.new_groups))
            return
        failed_rows = 0
        try:
            max_wait = options.timeout * MAX_WAIT_SHARE
            with nullcontext() if write.is_admitted else self._admit(Sender(options.database), max_wait):
                await self._router.write_parts(batch, options, write.versions)
        except NodeBusy as refusal:
            outcome.add_failure([part.rows for part in batch], refusal)
            return
        except NotAcknowledged as error:
            failed_rows = sum(len(part.rows) for part in error.points)
            for parts, cause in error.failures:
                if isinstance(cause, RowsDeleted):
                    for part in parts:
                        await self._refuse_deleted(piece, part.rows, cause, write)
                    continue
                outcome.add_failure([part.rows for part in parts], cause)
        if failed_rows < sum(len(part.rows) for part in batch):
            outcome.has_stored_rows = True
            outcome.new_groups += new_groups

    async def _refuse_deleted(
        self, piece: Piece, rows: pa.RecordBatch, refusal: RowsDeleted, write: _LoneWrite
    ) -> None:
        """Fails only the covered rows. The others keep their versions, because new ones could undo a later write."""
        covered = await write.threads.run(find_covered, rows, refusal)
        if others := rows.filter(pc.invert(covered)):
            piece.unsent.appendleft(others)
        if deleted := rows.filter(covered):
            write.outcome.add_failure([deleted], await write.threads.run(explain_deletion, deleted, refusal))

    def _find_timeline(self, options: WriteOptions) -> Timeline | None:
        try:
            policy = self._store.latest().policy(options.database, options.policy)
        except EtcdMetaError:
            return None  # the router asks etcd, and reports the error
        return Timeline(policy, self._store.internal.clock.now())


def _too_many_groups(count: int) -> EtcdMetaError:
    return Unavailable(
        f"the write has created {count:,} shard groups, and needs more",
        value=count,
        rule=SPARE_ETCD_RULE,
        remedy="check the precision of the times; if they are right, write the remaining points again, or split the "
        f"write by time into parts that span at most {MAX_NEW_GROUPS:,} shard groups",
    )
