"""`PointWriter`: gives points their versions, and passes them to the router in batches."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.errors import (
    ConcurrentDeletion,
    EtcdMetaError,
    InvalidInput,
    NodeBusy,
    NotAcknowledged,
    NotFound,
    PointsRefused,
    Unavailable,
    WaitTimedOut,
)
from etcdmeta.model.snapshot import PolicyView
from etcdmeta.node.asking.pieces import Piece, read_pieces
from etcdmeta.node.asking.routed_rows import RoutedRows, split_parts
from etcdmeta.node.asking.versions import Versions
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.points import PointSource, open_points
from etcdmeta.node.data.rows import AnyPoint
from etcdmeta.node.data.tombstone_set import TombstoneSet
from etcdmeta.node.wire.deletion_peers import RowsDeleted
from etcdmeta.replication import AsyncRouter
from etcdmeta.replication.groups import GROUPS_PER_COMMIT, find_retention_start
from etcdmeta.replication.sends import check_positive
from etcdmeta.replication.write import MAX_ETCD_CALLS
from etcdmeta.store import MetaStore
from etcdmeta.threads import Threads, run_in_thread

MAX_NEW_GROUPS = MAX_ETCD_CALLS * GROUPS_PER_COMMIT
"""Of one write. Times in a wrong unit must not fill etcd."""
_BATCH_THREADS = 2
"""One large call must not hold up the small ones. More would only take the interpreter lock from the storage."""


class WriteOptions(NamedTuple):
    """See `DatabaseNode.write`."""

    database: str
    policy: str
    min_copies: int
    timeout: float


class _Outcome:
    """What has become of the points of one write, by their positions."""

    def __init__(self) -> None:
        self.read_points = 0
        self.new_groups = 0
        self.has_stored_rows = False
        self.stopped_by: EtcdMetaError | None = None
        """Why no further batch is sent."""
        self.expiry: PointsRefused | None = None
        """The router's refusal of expired points. It has asked etcd before that, so the cache can judge the others."""
        self.failures: list[tuple[Sequence[int], EtcdMetaError]] = []
        self._failed_in_piece: set[int] = set()
        """The fields of a point can be in several batches, but it fails only once."""

    def begin(self, piece: Piece) -> None:
        self.read_points = piece.end
        self._failed_in_piece.clear()

    def add_failure(self, batches: Iterable[pa.RecordBatch], cause: EtcdMetaError) -> None:
        positions = set[int]().union(*(rows["position"].unique().to_pylist() for rows in batches))
        if new := positions - self._failed_in_piece:
            self._failed_in_piece |= new
            self.failures.append((array("q", sorted(new)), cause))

    def count_acknowledged(self, piece: Piece) -> int:
        """Returns how many points of the piece are safe. Call this before the next piece begins."""
        return piece.end - piece.start - len(self._failed_in_piece)

    def make_error(self, total: int) -> NotAcknowledged:
        failures = sorted(self.failures, key=_first_position)
        if self.stopped_by is not None and self.read_points < total:
            failures.append((range(self.read_points, total), self.stopped_by))
        error = NotAcknowledged.from_failures(failures, total)
        _, error.__cause__ = failures[0]
        if self.has_stored_rows and isinstance(self.stopped_by, NodeBusy | WaitTimedOut):
            error.remedy = (
                "write them again in a second; if that fails too, split the write by time into parts that each have "
                "fewer points and a shorter span, and see `etcdmeta help stress`"
            )
        return error


def _first_position(failure: tuple[Sequence[int], EtcdMetaError]) -> int:
    positions, _ = failure
    return positions[0]


class PointWriter:
    """Writes the points of this node's callers. ``choose_budget`` returns the size of the next batch.

    ``on_acknowledged`` gets the number of points whenever some are safe, also in a write that fails for others.
    """

    def __init__(
        self,
        store: MetaStore,
        router: AsyncRouter[RoutedRows],
        versions: Versions,
        choose_budget: Callable[[], PageBudget],
        on_acknowledged: Callable[[str, int], None],
    ) -> None:
        self._on_acknowledged = on_acknowledged
        self._store = store
        self._router = router
        self._versions = versions
        self._choose_budget = choose_budget
        self._threads = Threads("batches", _BATCH_THREADS, are_kept=True)
        """They convert the points. The event loop must keep answering other nodes, or they mark this one."""

    def close(self) -> None:
        self._threads.close()

    async def write_points(self, points: Sequence[AnyPoint], options: WriteOptions) -> None:
        """Writes like `write`, with an error that has the points themselves."""
        try:
            await self.write(open_points(points), options)
        except NotAcknowledged as error:
            by_cause: dict[EtcdMetaError, list[Any]] = {}
            for positions, cause in error.failures:
                by_cause.setdefault(cause, []).extend(positions)
            error.failures = [([points[at] for at in sorted(failed)], cause) for cause, failed in by_cause.items()]
            raise

    async def write(self, source: PointSource, options: WriteOptions) -> None:
        """See `DatabaseNode.write_columns`."""
        check_positive("timeout", options.timeout)
        check_positive("min_copies", options.min_copies)
        if source.total is None:
            await self._write_stream(source, options)
            return
        outcome, pieces = _Outcome(), read_pieces(source)
        version_base = self._versions.reserve(source.total)
        while piece := await self._threads.run(next, pieces, None):
            piece.version_base = version_base
            await self._write_piece(piece, options, outcome)
            if outcome.stopped_by is not None or piece.end == source.total:
                break
        if outcome.failures:
            raise outcome.make_error(source.total)

    async def _write_stream(self, source: PointSource, options: WriteOptions) -> None:
        """Writes a stream, which gets versions as its points arrive. It may wait for long, so not in a batch thread."""
        outcome, pieces = _Outcome(), read_pieces(source)
        try:
            while outcome.stopped_by is None and (piece := await run_in_thread(next, pieces, None)):
                piece.version_base = self._versions.reserve(piece.end - piece.start) - piece.start
                await self._write_piece(piece, options, outcome)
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

    async def _write_piece(self, piece: Piece, options: WriteOptions, outcome: _Outcome) -> None:
        outcome.begin(piece)
        has_removed_expired = False
        while outcome.stopped_by is None:
            if outcome.expiry is not None and not has_removed_expired:
                expired = await self._threads.run(self._take_expired, piece, options)
                outcome.add_failure(expired, outcome.expiry)
                has_removed_expired = True
            policy = self._find_policy(options)
            batch = await self._threads.run(piece.take_batch, policy, self._choose_budget())
            await self._write_batch(piece, batch, policy, options, outcome)
            if not piece.unsent:
                break
        if outcome.stopped_by is not None:
            outcome.add_failure(piece.unsent, outcome.stopped_by)
        self._on_acknowledged(options.database, outcome.count_acknowledged(piece))

    async def _write_batch(
        self, piece: Piece, batch: list[RoutedRows], policy: PolicyView | None, options: WriteOptions, outcome: _Outcome
    ) -> None:
        new_groups = 0 if policy is None else sum(policy.group_id_at(part.time) is None for part in batch)
        if new_groups and outcome.new_groups >= MAX_NEW_GROUPS:
            outcome.stopped_by = _too_many_groups(outcome.new_groups)
            outcome.add_failure([part.rows for part in batch], outcome.stopped_by)
            return
        failed_rows = 0
        try:
            await self._router.write(
                options.database,
                options.policy,
                batch,
                min_copies=options.min_copies,
                timeout=options.timeout,
                series=attrgetter("series_hash"),
                split=split_parts,
            )
        except NotAcknowledged as error:
            failed_rows = sum(len(part.rows) for part in error.points)
            for parts, cause in error.failures:
                if isinstance(cause, RowsDeleted):
                    for part in parts:
                        await self._refuse_deleted(piece, part.rows, cause.tombstones, outcome)
                    continue
                outcome.add_failure([part.rows for part in parts], cause)
                if isinstance(cause, PointsRefused) and self._lack_groups(parts, options):
                    outcome.expiry = cause  # An owner may refuse points too, but only those that have a group.
                if parts and not isinstance(cause, InvalidInput | NotFound):
                    outcome.stopped_by = cause  # each further batch would use up its timeout, too
        if failed_rows < sum(len(part.rows) for part in batch):
            outcome.has_stored_rows = True
            outcome.new_groups += new_groups

    async def _refuse_deleted(
        self, piece: Piece, rows: pa.RecordBatch, tombstones: TombstoneSet, outcome: _Outcome
    ) -> None:
        """Fails only the covered rows. The others keep their versions, because new ones could undo a later write."""
        covered = await self._threads.run(tombstones.find_covered, rows)
        if others := rows.filter(pc.invert(covered)):
            piece.unsent.appendleft(others)
        deleted = rows.filter(covered)
        refusal = await self._threads.run(tombstones.find_refusal, deleted)
        if refusal is None:
            return
        if piece.has_own_versions(deleted):
            outcome.add_failure([deleted], refusal)
            return
        # Clients discard points after `PointsRefused`, but these get other versions when they are written again.
        remedy = "write them again; they are stored once the node's clock has passed that time"
        cause = ConcurrentDeletion(refusal.message, value=refusal.value, rule=refusal.rule, remedy=remedy)
        outcome.add_failure([deleted], cause)

    def _lack_groups(self, parts: Sequence[RoutedRows], options: WriteOptions) -> bool:
        policy = self._find_policy(options)
        return policy is not None and any(policy.group_id_at(part.time) is None for part in parts)

    def _take_expired(self, piece: Piece, options: WriteOptions) -> list[pa.RecordBatch]:
        """Takes the rows out of the piece whose groups would be expired.

        The router would ask etcd again for each batch of them. This blocks.
        """
        try:
            snapshot = self._store.latest()
            policy = snapshot.policy(options.database, options.policy)
        except EtcdMetaError:
            return []  # The router reports it.
        start = find_retention_start(snapshot, policy, self._store.internal.clock.now())
        return piece.take_without_group(policy, start)

    def _find_policy(self, options: WriteOptions) -> PolicyView | None:
        try:
            return self._store.latest().policy(options.database, options.policy)
        except EtcdMetaError:
            return None  # the router asks etcd, and reports the error


def _too_many_groups(count: int) -> EtcdMetaError:
    return Unavailable(
        f"the write has created {count:,} shard groups, and needs more",
        value=count,
        rule="one write must not keep etcd busy",
        remedy="check the precision of the times; if they are right, write the remaining points again, or split the "
        f"write by time into parts that span at most {MAX_NEW_GROUPS:,} shard groups",
    )
