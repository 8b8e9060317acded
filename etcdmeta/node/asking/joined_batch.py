"""`JoinedBatch`: writes the rows of several small writes together, and gives each the outcome that it would have alone.

Each shard's rows pass the router by themselves, and a write ends with its last row. So it waits for no other shard.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import cached_property, partial
from itertools import chain, repeat

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta import clock
from etcdmeta.dataplane.asking.parallel import run_all
from etcdmeta.dataplane.bisection import Bisection
from etcdmeta.errors import EtcdMetaError, InvalidTime, NotAcknowledged, PointsRefused, ShardUnavailable
from etcdmeta.model.timeline import Timeline
from etcdmeta.node.asking.batch_router import BatchRouter, WriteOptions
from etcdmeta.node.asking.deleted_rows import explain_deletion, find_covered
from etcdmeta.node.asking.outcome import Outcome
from etcdmeta.node.asking.routed_rows import RoutedRows, split_parts
from etcdmeta.node.asking.small_writes import JoinedRows
from etcdmeta.node.asking.write_check import JoinedCheck, WriteChecker
from etcdmeta.node.data.batches import int64, replace_column
from etcdmeta.node.wire.deletion_peers import RowsDeleted
from etcdmeta.threads import Threads

_REFUSALS = (PointsRefused, InvalidTime)


class _Divided(Exception):
    """A part belongs to several shards now, because its group was created or truncated."""

    def __init__(self, parts: list[RoutedRows]) -> None:
        self.parts = parts


class JoinedBatch:
    """Writes one `JoinedRows`. Its methods refer to a write by its index in ``rows.writes``."""

    def __init__(self, rows: JoinedRows, options: WriteOptions, router: BatchRouter, threads: Threads) -> None:
        self._rows = rows
        self._options = options
        self._router = router
        self._versions = router.begin_versions(rows.reservation)
        self._threads = threads
        self._outcomes = [Outcome() for _ in rows.writes]
        self._open_rows = Counter[int]()
        self._latest_deadline = 0.0
        """For rows that are sent again because of those of another write, which must not use up their time."""

    async def write(self, checker: WriteChecker | None) -> None:
        """Sets the outcome of each write, as soon as that is known."""
        for part in self._rows.parts:
            self._open_rows.update(self._count_rows(part))
        for index, write in enumerate(self._rows.writes):
            self._outcomes[index].begin_piece(write.total)
            self._end_rows(index, 0)  # A table of nulls has no rows.
        if checker is None:
            await self._store_parts(self._rows.parts)
        else:
            check = JoinedCheck(partial(self._check, checker), self._store_writes, self._fail_check)
            await check.run(range(len(self._rows.writes)), self._options.timeout)

    # --- The program's check

    async def _check(self, checker: WriteChecker, indexes: Sequence[int]) -> None:
        first, last = indexes[0], indexes[-1]
        start, end = self._rows.starts[first], self._rows.starts[last] + self._rows.writes[last].total
        await checker.check(partial(self._rows.piece.make_rows_to_check, start, end), self._options)

    async def _store_writes(self, indexes: list[int]) -> None:
        has_all = len(indexes) == len(self._rows.writes)
        await self._store_parts(self._rows.parts if has_all else await self._threads.run(self._select_parts, indexes))

    def _select_parts(self, indexes: list[int]) -> list[RoutedRows]:
        selected = [(part, self._select_rows(part, indexes)) for part in self._rows.parts]
        return [part.with_rows(rows) for part, rows in selected if rows]

    def _fail_check(self, index: int, error: Exception) -> None:
        write, outcome = self._rows.writes[index], Outcome()
        if write.outcome.done():  # Its caller has left.
            return
        try:
            outcome.fail_check(write.total, error)
        except Exception as raised:  # noqa: BLE001 - the caller raises it
            write.outcome.set_exception(raised)
        else:
            write.outcome.set_result(outcome)

    # --- Sending

    async def _store_parts(self, parts: list[RoutedRows]) -> None:
        deadline = clock.monotonic() + self._options.timeout
        self._latest_deadline = deadline + self._options.timeout
        await run_all(self._store(part, deadline) for part in parts)

    async def _store(self, part: RoutedRows, deadline: float, *, is_patient: bool = False) -> None:
        """Ends all rows of the part."""
        is_patient = is_patient or not self._is_shared(part)
        cause = await self._try_to_store(part, deadline, is_patient=is_patient)
        if cause is not None:
            await self._handle_failure(part, cause, deadline, was_patient=is_patient)

    async def _handle_failure(
        self, part: RoutedRows, cause: EtcdMetaError, deadline: float, *, was_patient: bool
    ) -> None:
        if isinstance(cause, RowsDeleted):
            await self._leave_out_deleted(part, cause)
        elif isinstance(cause, _REFUSALS) and self._is_shared(part):
            await self._look_for_refused_writes(part)
        elif not was_patient and _may_try_halves(cause, deadline):
            await self._look_for_failing_write(part, deadline)
        else:
            self._fail(part, cause)

    async def _look_for_refused_writes(self, part: RoutedRows) -> None:
        """A refusal does not say which rows it means, so this tries fewer and fewer writes."""
        if self._rows.timeline.find_refusal(part.time):
            # All of them may be expired, but the error of each names its own time.
            singles = map(part.with_rows, self._split_by_write(part).values())
            await run_all(self._store(single, self._latest_deadline) for single in singles)
            return
        search = self._bisect(part)

        async def try_half(writes: Sequence[int]) -> bool:
            half, is_alone = part.with_rows(self._select_rows(part, writes)), len(writes) == 1
            cause = await self._try_to_store(half, self._latest_deadline, is_patient=is_alone)
            if isinstance(cause, _REFUSALS) and not is_alone:
                search.split(writes)
            elif cause is not None:
                await self._handle_failure(half, cause, self._latest_deadline, was_patient=is_alone)
            return cause is None

        # The halves go one after the other, or their owners would join them again.
        for halves in search:
            for first, second in zip(halves[::2], halves[1::2], strict=True):
                has_first_passed = await try_half(first)
                if has_first_passed and len(second) > 1:
                    search.split(second)
                else:
                    await try_half(second)

    async def _look_for_failing_write(self, part: RoutedRows, deadline: float) -> None:
        """Owners have answered with errors. A storage may fail on one value without saying that it refuses it.

        If both halves fail, the cause is taken to be the owners. Trying each write alone would only add to their load.
        """
        search = self._bisect(part)
        for halves in search:
            parts = [part.with_rows(self._select_rows(part, writes)) for writes in halves]
            causes = await run_all(self._try_to_store(half, deadline, is_patient=False) for half in parts)
            if None not in causes:
                await run_all(self._store(half, deadline, is_patient=True) for half in parts)
                return
            for writes, half, cause in zip(halves, parts, causes, strict=True):
                if len(writes) > 1 and _may_try_halves(cause, deadline):
                    search.split(writes)
                elif cause is not None:
                    await self._store(half, deadline)

    async def _try_to_store(self, part: RoutedRows, deadline: float, *, is_patient: bool) -> EtcdMetaError | None:
        """Returns why the rows are not stored, or None if nothing remains to be done for them."""
        options = self._options.until(deadline)
        try:
            await self._router.write_parts([part], options, self._versions, split=_keep_whole, is_patient=is_patient)
        except _Divided as divided:
            await run_all(self._store(each, deadline) for each in divided.parts)
        except NotAcknowledged as error:
            ((_, cause),) = error.failures
            return cause
        else:
            for index, count in self._count_rows(part).items():
                self._outcomes[index].has_stored_rows = True
                self._end_rows(index, count)
        return None

    async def _leave_out_deleted(self, part: RoutedRows, refusal: RowsDeleted) -> None:
        covered = await self._threads.run(find_covered, part.rows, refusal)
        deleted = part.rows.filter(covered)
        if deleted:
            for rows in self._split_by_write(part.with_rows(deleted)).values():
                self._fail(part.with_rows(rows), await self._threads.run(explain_deletion, rows, refusal))
        if others := part.rows.filter(pc.invert(covered)):
            await self._store(part.with_rows(others), self._latest_deadline)

    # --- The outcomes

    def _fail(self, part: RoutedRows, cause: EtcdMetaError) -> None:
        for index, rows in self._split_by_write(part).items():
            own_positions = pc.subtract(rows["position"], int64(self._rows.starts[index]))
            self._outcomes[index].add_failure([replace_column(rows, "position", own_positions)], cause)
            self._end_rows(index, len(rows))

    def _end_rows(self, index: int, count: int) -> None:
        self._open_rows[index] -= count
        outcome = self._rows.writes[index].outcome
        if not self._open_rows[index] and not outcome.done():  # Its caller may have left.
            outcome.set_result(self._outcomes[index])

    # --- The writes of rows

    @cached_property
    def _write_of_point(self) -> pa.Array:
        indexes = (repeat(index, write.total) for index, write in enumerate(self._rows.writes))
        return pa.array(list(chain.from_iterable(indexes)), pa.int64())

    def _find_writes(self, part: RoutedRows) -> pa.Array:
        """For each row, the index of its write."""
        return self._write_of_point.take(part.rows["position"])

    def _count_rows(self, part: RoutedRows) -> dict[int, int]:
        """By the index of each write that has some."""
        indexes, counts = self._find_writes(part).value_counts().flatten()
        return dict(zip(indexes.to_pylist(), counts.to_pylist(), strict=True))

    def _is_shared(self, part: RoutedRows) -> bool:
        return len(self._find_writes(part).unique()) > 1

    def _split_by_write(self, part: RoutedRows) -> dict[int, pa.RecordBatch]:
        ordered = part.rows.take(pc.sort_indices(part.rows["position"]))
        by_write, start = {}, 0
        for index, count in sorted(self._count_rows(part).items()):
            by_write[index] = ordered[start : start + count]
            start += count
        return by_write

    def _select_rows(self, part: RoutedRows, indexes: Sequence[int]) -> pa.RecordBatch:
        return part.rows.filter(pc.is_in(self._find_writes(part), pa.array(indexes, pa.int64())))

    def _bisect(self, failed: RoutedRows) -> Bisection[int]:
        return Bisection(sorted(self._count_rows(failed)), has_failed=True)


def _may_try_halves(cause: EtcdMetaError | None, deadline: float) -> bool:
    return isinstance(cause, ShardUnavailable) and clock.monotonic() < deadline


def _keep_whole(timeline: Timeline, parts: list[RoutedRows]) -> list[RoutedRows]:
    """For the router. It would wait for all the shards of one call."""
    divided = split_parts(timeline, parts)
    if len(divided) > 1:
        raise _Divided(divided)
    return divided
