"""`LocalShards`: what a node does with its storage, in calls that are short enough to let writes pass between them."""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import NamedTuple

import pyarrow as pa

from etcdmeta import clock
from etcdmeta.durable_files import sync_folder
from etcdmeta.errors import EtcdMetaError, ShardDamaged, ShardUnavailable
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.data.batches import (
    NO_ROWS,
    TRUE,
    Batch,
    count_until,
    drop_unused_names,
    last_key,
    replace_column,
    time_range,
)
from etcdmeta.node.data.column_digests import RANGES_FOR_COPY, RangeMatcher, describe_page
from etcdmeta.node.data.digests import Comparison, RowDigest
from etcdmeta.node.data.pages import COLUMN_FACTOR, split_batch
from etcdmeta.node.data.rows import FIRST_KEY, RowKey, key_before
from etcdmeta.node.data.selection import EVERYTHING, Selection
from etcdmeta.node.storage.base import AnyStorage, ColumnStorage
from etcdmeta.node.storage.calls import StorageCalls
from etcdmeta.node.storage.checked import CheckedStorage
from etcdmeta.node.storage.deletions import LocalDeletions
from etcdmeta.node.storage.erasure import Erasure
from etcdmeta.node.storage.full_disk import ProblemReports
from etcdmeta.node.storage.hangs import LONG_CALL_SECONDS, Call
from etcdmeta.node.storage.intact_rows import BlockingPages, IntactRows
from etcdmeta.node.storage.query_calls import QueryCalls
from etcdmeta.node.storage.room import require_room
from etcdmeta.node.storage.salvage import Steps, has_valid_rows, salvage
from etcdmeta.node.storage.scan_end import ScanEnd
from etcdmeta.node.storage.sizes import LocalSizes
from etcdmeta.node.storage.slices import RangeSlices
from etcdmeta.node.storage.turns import Purpose
from etcdmeta.node.times import DEFAULT_TIMES, NodeTimes

PAGE_ROWS = 2000
_SHARDS_PER_SECOND = 1000
"""With many shards, a listing may take longer, and the search for vanished files pauses for longer."""
_SLOWEST_BYTES_PER_SECOND = 1_000_000
"""A merge of large values gets the extra time that they would need at this speed."""


class _ScanStep(NamedTuple):
    """The selected rows up to the key ``reached``."""

    rows: Batch
    reached: RowKey


class LocalShards:
    """Belongs to one event loop. Its methods raise only `ShardUnavailable` and `PointsRefused`.

    ``on_damage`` gets the id of each shard that turns out to be damaged, and the reason. ``on_failure`` is called for
    any other error of the storage. Both run in a thread. ``reports`` learns whether the storage hangs. For
    ``require_disk`` and ``on_duration``, see `StorageCalls`.
    """

    def __init__(
        self,
        storage: AnyStorage,
        on_damage: Callable[[int, str], None],
        *,
        reports: ProblemReports | None = None,
        on_failure: Callable[[], None] = lambda: None,
        require_disk: Callable[[], None] = lambda: None,
        times: NodeTimes = DEFAULT_TIMES,
        on_duration: Callable[[str, float], None] = lambda _method, _seconds: None,
    ) -> None:
        self._times = times
        self._checked = CheckedStorage(storage, on_damage)
        self._calls = StorageCalls(reports, on_failure, times, require_disk, on_duration)
        self.queries = QueryCalls(storage, self._calls, times)
        self.deletions = LocalDeletions(self._checked, self._calls, self._make_erasure, times)
        self.sizes = LocalSizes(self._checked, require_disk, times)
        self._newest_times: dict[int, int] = {}
        """By shard id, the greatest time of a row that this process has stored."""
        self._stored_at: dict[int, float] = {}
        self._last_stored_at = -math.inf
        self._salvages: dict[int, Steps] = {}
        """Those that run or were interrupted. They have open files, so only a thread of the storage may close them."""

    def close(self) -> None:
        """All methods fail from now on, also those that are waiting. Calls of the storage that are running continue."""
        self._calls.close()
        self.queries.close()
        self.deletions.close()
        self.sizes.close()

    def join(self) -> None:
        """Blocks until no call of the storage is running. Any thread may call this after `close`."""
        self._calls.join()
        self.sizes.join()

    def has_columns(self, shard_id: int) -> bool:
        """Whether the storage keeps the shard as columns, as far as that is known without a call."""
        return self._checked.has_columns(shard_id)

    def _count_page_rows(self, shard_id: int) -> int:
        """Blocks, and needs the shard's turn."""
        return PAGE_ROWS * self._checked.form(shard_id).page_factor

    def _make_erasure(self, shard_id: int) -> Erasure:
        return Erasure(self._checked, shard_id, partial(self.make_scan_end, shard_id), self._count_page_rows(shard_id))

    # --- Storing

    async def merge(self, shard_id: int, rows: Batch) -> None:
        """The rows count as checked from now on. Returns when they are durable. Refuses all if one is deleted."""

        def merge() -> None:
            if (refusal := self._checked.tombstones(shard_id).all.find_refusal(rows)) is not None:
                raise refusal
            self._store(shard_id, replace_column(rows, "checked", pa.repeat(TRUE, len(rows))))

        if rows:
            await self._calls.run(_make_merge_call(shard_id, rows, Purpose.WRITE), merge)

    async def merge_copied(self, shard_id: int, rows: Batch) -> None:
        """A row that had no checksum at its source stays unchecked: it may have changed there."""

        def merge(page: Batch) -> None:
            if kept := self._checked.tombstones(shard_id).all.remove_covered(page):
                self._store(shard_id, kept)

        as_rows = not self.has_columns(shard_id)
        # The source may have sent a larger page than this storage takes at once.
        for page in split_batch(rows, as_rows=as_rows, limit=PAGE_ROWS * (1 if as_rows else COLUMN_FACTOR)):
            call = _make_merge_call(shard_id, page, Purpose.BACKGROUND)
            await self._calls.run(call, partial(merge, page))

    async def merge_healing(self, shard_id: int, rows: Batch) -> None:
        """`merge_copied` for a copy that was damaged. Raises `NoRoom` before it fills the disk."""

        def make_room() -> None:
            with self._checked.freeing_space(shard_id):
                require_room(self._checked.storage.folder)

        if rows:
            await self._calls.run(Call("merge", shard_id, Purpose.BACKGROUND, LONG_CALL_SECONDS), make_room)
            await self.merge_copied(shard_id, rows)

    def stored_at(self, shard_id: int) -> float:
        """When this process last stored rows in the shard, by `clock.monotonic`. Minus infinity if it never did."""
        return self._stored_at.get(shard_id, -math.inf)

    def _store(self, shard_id: int, rows: Batch) -> None:
        self._checked.merge(shard_id, rows)
        _, newest = time_range(rows)
        self._newest_times[shard_id] = max(newest, self._find_newest_time(shard_id))
        self._stored_at[shard_id] = self._last_stored_at = clock.monotonic()

    def _find_newest_time(self, shard_id: int) -> int:
        return self._newest_times.get(shard_id, MIN_TIME)

    # --- Reading

    def pages(
        self, shard_id: int, start: int, end: int, purpose: Purpose = Purpose.READ, selection: Selection = EVERYTHING
    ) -> AsyncGenerator[Batch, None]:
        """The rows of a time range, in the order of their keys. Writes continue between the pages.

        A page is empty if all its rows are deleted, or none is selected.
        """
        return self._scan(
            Call("scan", shard_id, purpose), key_before(start), self.make_scan_end(shard_id, end), selection
        )

    async def pages_between(self, shard_id: int, after: RowKey, last: RowKey | None) -> AsyncGenerator[Batch, None]:
        """Like `pages` in the background, for the rows with ``after < key <= last``. None is the end of the shard."""
        end = self.make_scan_end(shard_id, MAX_TIME if last is None else min(last.time + 1, MAX_TIME))
        async with aclosing(self._scan(_make_background_scan(shard_id), after, end)) as pages:
            async for page in pages:
                if last is None or not page or last_key(page) < last:
                    yield page
                    continue
                if rows := page[: count_until(page, last)]:
                    yield rows
                return

    async def _scan(
        self, call: Call, start: RowKey, end: ScanEnd, selection: Selection = EVERYTHING
    ) -> AsyncGenerator[Batch, None]:
        shard_id = end.shard_id

        def read_page(after: RowKey) -> _ScanStep | None:
            tombstones = self._checked.require_tombstones(shard_id)
            if after != start:
                end.narrow()
            found = self._checked.scan_selected(shard_id, after, end.time, self._count_page_rows(shard_id), selection)
            if isinstance(found, RowKey):
                return _ScanStep(NO_ROWS, found)
            if found:
                return _ScanStep(tombstones.hide_deleted(_keep_selected(found, selection)), last_key(found))
            if after == start:
                self._checked.check_not_emptied(shard_id)
            return None

        after = start
        while step := await self._calls.run(call, partial(read_page, after)):
            after = step.reached
            yield step.rows

    def open_intact_rows(self, shard_id: int) -> IntactRows:
        """Read them with `valid_pages`, `skipped_pages` and `intact_pages`."""
        count_page_rows = partial(self._count_page_rows, shard_id)
        return IntactRows(self._checked, shard_id, count_page_rows, self.make_scan_end(shard_id))

    async def valid_pages(self, intact: IntactRows) -> AsyncGenerator[Batch, None]:
        """See `IntactRows.scan`."""
        call, read_page = _make_background_scan(intact.shard_id), partial(next, intact.scan(), None)
        is_empty = True
        while rows := await self._calls.run(call, read_page):
            is_empty = False
            yield rows
        if is_empty:
            with suppress(ShardDamaged):
                await self._calls.run(call, partial(self._checked.check_not_emptied, intact.shard_id))

    async def skipped_pages(self, intact: IntactRows) -> AsyncGenerator[Batch, None]:
        """See `IntactRows.read_skipped`. The scans of an intact copy have skipped nothing."""
        if self._checked.has_failed(intact.shard_id):
            async with aclosing(self._recover(intact.shard_id, intact.read_skipped())) as pages:
                async for rows in pages:
                    yield rows

    def intact_pages(self, intact: IntactRows) -> AsyncGenerator[Batch, None]:
        """See `IntactRows.read_all`."""
        return self._recover(intact.shard_id, intact.read_all())

    async def _recover(self, shard_id: int, pages: BlockingPages) -> AsyncGenerator[Batch, None]:
        call = _make_healing_call(shard_id)
        try:
            while (rows := await self._calls.run(call, partial(next, pages, None))) is not None:
                yield rows
        finally:
            with suppress(ShardUnavailable):  # The storage may have a file open.
                await self._calls.run(call, pages.close)

    def make_scan_end(self, shard_id: int, end: int = MAX_TIME) -> ScanEnd:
        return ScanEnd(self._checked, shard_id, end, partial(self._find_newest_time, shard_id))

    async def narrow(self, end: ScanEnd) -> None:
        """See `ScanEnd.narrow`."""
        if end.may_narrow:
            await self._calls.run(_make_background_scan(end.shard_id), end.narrow)

    # --- Around a query

    async def may_query_files(self, shard_id: int) -> bool:
        """See `CheckedStorage.may_query_files`."""
        return await self._calls.run(_make_query_check(shard_id), partial(self._checked.may_query_files, shard_id))

    async def probe(self, shard_id: int) -> None:
        """Returns unless the disk is missing, or a call for the shard hangs."""
        await self._calls.run(_make_query_check(shard_id), lambda: None)

    async def confirm_query(self, shard_id: int, failure: EtcdMetaError | None = None) -> None:
        """See `CheckedStorage.confirm_query`."""
        await self._calls.run(
            Call("scan", shard_id, Purpose.READ), partial(self._checked.confirm_query, shard_id, failure)
        )

    # --- Comparing

    async def digest(
        self, shard_id: int, after: RowKey, counts: Sequence[int], *, checks_rows: bool
    ) -> list[RowDigest]:
        """See `CheckedStorage.digest`. Creates the shard if it has never had rows."""
        digests: list[RowDigest] = []
        slices = RangeSlices(len(counts), self._times.slice)
        for part in slices:
            start = digests[-1].last if digests else after
            digest = partial(self._checked.digest, shard_id, start, counts[part], checks_rows=checks_rows)
            digests += await self._calls.run(_make_background_scan(shard_id), slices.timed(digest))
            if sum(each.rows for each in digests) < sum(counts[: part.stop]):  # the end of the shard
                break
        return digests

    async def describe_columns(self, shard_id: int, after: RowKey) -> Comparison:
        """The digests of one page, or ``to_end`` if there is none. Creates the shard if it has never had rows."""

        def describe() -> Comparison:
            self._checked.open(shard_id)
            page = self._checked.scan(shard_id, after, MAX_TIME, self._count_page_rows(shard_id))
            return describe_page(after, page, RANGES_FOR_COPY, as_columns=True)._replace(to_end=not page)

        return await self._calls.run(_make_background_scan(shard_id), describe)

    async def find_differences(self, shard_id: int, comparison: Comparison, *, checks_rows: bool) -> list[int]:
        """See `CheckedStorage.find_differences`. Ranges for which no time is left count as different."""
        deadline = clock.monotonic() + self._times.comparison
        if comparison.as_columns:
            differing = await self._compare_columns(shard_id, comparison, deadline)
        else:
            differing = await self._compare_rows(shard_id, comparison, deadline, checks_rows=checks_rows)
        return [*differing, len(comparison.digests)] if comparison.to_end else differing

    async def _compare_columns(self, shard_id: int, comparison: Comparison, deadline: float) -> list[int]:
        matcher, call = RangeMatcher(comparison), _make_background_scan(shard_id)

        def compare_page() -> None:
            end = min(comparison.digests[-1].last.time + 1, MAX_TIME)
            matcher.add(self._checked.scan(shard_id, matcher.after, end, self._count_page_rows(shard_id)))

        while not matcher.is_done and clock.monotonic() < deadline:
            await self._calls.run(call, compare_page)
            call = call._replace(is_continued=True)
        return [index for index in range(len(comparison.digests)) if index not in matcher.equal]

    async def _compare_rows(
        self, shard_id: int, comparison: Comparison, deadline: float, *, checks_rows: bool
    ) -> list[int]:
        differing: list[int] = []
        slices = RangeSlices(len(comparison.digests), self._times.slice)
        for part in slices:
            ranges = Comparison(comparison.start_of(part.start), comparison.digests[part])
            find = partial(self._checked.find_differences, shard_id, ranges, checks_rows=checks_rows)
            call = _make_background_scan(shard_id)._replace(is_continued=part.start > 0)
            differing += [part.start + index for index in await self._calls.run(call, slices.timed(find))]
            if clock.monotonic() >= deadline:
                differing += range(part.stop, len(comparison.digests))
                break
        return differing

    # --- Judging a copy that was reported as damaged

    async def is_sound(self, shard_id: int) -> bool:
        """Reads the whole shard, unless this process has found damage in it."""
        if self._checked.has_failed(shard_id):
            return False
        async with aclosing(self.valid_pages(self.open_intact_rows(shard_id))) as pages:
            async for _ in pages:
                if self._checked.has_failed(shard_id):
                    break
        return not self._checked.has_failed(shard_id)

    async def has_saved_rows(self, shard_id: int) -> bool:
        """Whether an interrupted salvage has the valid rows of the shard in its file."""
        return await self._calls.run(_make_healing_call(shard_id), partial(self._checked.rescued.has, shard_id))

    async def has_valid_rows(self, shard_id: int) -> bool:
        return await self._calls.run(_make_healing_call(shard_id), partial(has_valid_rows, self._checked, shard_id))

    # --- Removing. The gate must keep all requests away from the shard, except for `drop_set_aside`.

    async def discard(self, shard_id: int) -> None:
        """Removes a damaged shard without saving any row."""

        def discard() -> None:
            self._end_salvage(shard_id)
            self._checked.discard(shard_id)

        await self._calls.run(_make_healing_call(shard_id), discard)

    async def drop_set_aside(self, shard_id: int) -> None:
        """Deletes the damaged files of a shard that has healed, unless it is damaged again."""

        def drop_set_aside() -> None:
            if not self._checked.has_failed(shard_id):
                self._checked.drop_set_aside(shard_id)

        await self._calls.run(Call("drop", shard_id, Purpose.BACKGROUND, LONG_CALL_SECONDS), drop_set_aside)

    async def salvage(self, shard_id: int) -> None:
        """Removes the damaged parts of a shard. Raises `NoRoom` before it fills the disk."""

        def begin() -> None:
            self._end_salvage(shard_id)
            self._salvages[shard_id] = salvage(self._checked, shard_id, self._count_page_rows(shard_id))

        def continue_salvage() -> bool:
            has_more = False
            try:
                has_more = next(self._salvages[shard_id], True) is None
            finally:
                if not has_more:
                    del self._salvages[shard_id]
            return has_more

        call = _make_healing_call(shard_id)
        await self._calls.run(call, begin)
        while await self._calls.run(call, continue_salvage):
            pass

    def _end_salvage(self, shard_id: int) -> None:
        if (steps := self._salvages.pop(shard_id, None)) is not None:
            with suppress(OSError):  # it only closes and deletes a file that is no longer needed
                steps.close()

    async def drop(self, shard_id: int) -> None:
        def drop() -> None:
            self._end_salvage(shard_id)
            self._checked.drop(shard_id)
            self._newest_times.pop(shard_id, None)
            self._stored_at.pop(shard_id, None)

        await self._calls.run(Call("drop", shard_id, Purpose.BACKGROUND, LONG_CALL_SECONDS, ends_at_hang=True), drop)

    # --- The files as a whole

    async def list_ids(self) -> list[int]:
        return sorted(await self._list(self._checked.list_ids))

    async def measure(self, shard_id: int) -> int | None:
        """See `LocalSizes.measure`."""
        return await self.sizes.measure(shard_id)

    async def watch_files(self) -> None:
        """Looks at each shard once, and then for files that vanish, so that damage shows before a request finds it.

        These calls also show that the storage hangs while nobody uses it. Runs until it is cancelled.
        """
        await self._check_all(self._checked.find_unopened, self._checked.check)
        while True:
            looked_at = clock.monotonic()
            self.deletions.resume_erasures()
            await self._check_all(self._checked.find_vanished, self._checked.check)
            if isinstance(self._checked.storage, ColumnStorage):
                await self._check_all(self._checked.take_next_recorded, self._checked.check_each_file)
            await asyncio.sleep(max(self._times.file_search, self._estimate_listing_seconds()))
            if self._last_stored_at < looked_at:
                with suppress(ShardUnavailable):
                    await self._calls.run(Call("fsync", None, Purpose.READ), self._touch_folder)

    async def check_files(self, shard_ids: Iterable[int]) -> None:
        """Looks whether these shards are still there. Damage is reported, and raises no error."""
        unopened = await self._list(self._checked.find_unopened)

        def check(shard_id: int) -> None:
            self._check(shard_id, self._checked.check)
            # A shard that an older release has written is not recorded if its files were damaged before the upgrade.
            if shard_id in unopened and shard_id not in self._salvages:
                self._checked.scan(shard_id, FIRST_KEY, MAX_TIME, 1)

        for shard_id in shard_ids:
            with suppress(ShardDamaged):
                await self._calls.run(Call("scan", shard_id, Purpose.READ, ends_at_hang=True), partial(check, shard_id))

    def _touch_folder(self) -> None:
        """A listing comes from the memory of the kernel, so it works on a disk that takes no more writes."""
        with suppress(OSError):  # only a hang matters here
            os.utime(self._checked.storage.folder)
            sync_folder(self._checked.storage.folder)

    async def _check_all(self, find: Callable[[], set[int]], check: Callable[[int], None]) -> None:
        """Errors are in the log, and damage is reported."""
        with suppress(ShardUnavailable):
            for shard_id in sorted(await self._list(find), reverse=True):
                call = Call("scan", shard_id, Purpose.BACKGROUND, ends_at_hang=True)
                with suppress(ShardUnavailable):
                    await self._calls.run(call, partial(self._check, shard_id, check))

    def _check(self, shard_id: int, check: Callable[[int], None]) -> None:
        if shard_id not in self._salvages:  # between two steps of a salvage, the files are incomplete
            check(shard_id)

    async def _list(self, find: Callable[[], set[int]]) -> set[int]:
        return await self._calls.run(Call("shards", None, Purpose.READ, self._estimate_listing_seconds()), find)

    def _estimate_listing_seconds(self) -> float:
        return self._checked.count_opened() / _SHARDS_PER_SECOND


def _keep_selected(page: Batch, selection: Selection) -> Batch:
    rows = selection.filter(page)
    return page if len(rows) == len(page) else drop_unused_names(rows)


def _make_query_check(shard_id: int) -> Call:
    """It does not count as a scan, because these quick calls would make a slow scan look like a hang."""
    return Call("stat", shard_id, Purpose.READ)


def _make_merge_call(shard_id: int, rows: Batch, purpose: Purpose) -> Call:
    return Call("merge", shard_id, purpose, extra_seconds=rows.nbytes // _SLOWEST_BYTES_PER_SECOND)


def _make_healing_call(shard_id: int) -> Call:
    return Call("salvage", shard_id, Purpose.BACKGROUND, LONG_CALL_SECONDS)


def _make_background_scan(shard_id: int) -> Call:
    return Call("scan", shard_id, Purpose.BACKGROUND)
