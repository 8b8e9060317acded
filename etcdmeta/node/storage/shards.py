"""`LocalShards`: what a node does with its storage, in calls that are short enough to let writes pass between them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import aclosing, nullcontext, suppress
from functools import partial
from operator import attrgetter
from typing import NamedTuple

import pyarrow as pa

from etcdmeta import clock
from etcdmeta.dataplane.storage.calls import StorageCalls
from etcdmeta.dataplane.storage.hangs import LONG_CALL_SECONDS, Call
from etcdmeta.dataplane.storage.merges import JoinedMerges, make_merge_call
from etcdmeta.dataplane.storage.sizes import LocalSizes
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.dataplane.streams import WORKING
from etcdmeta.errors import EtcdMetaError, ShardDamaged, ShardUnavailable
from etcdmeta.model.storage_reports import ProblemReports
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.batches import (
    NO_ROWS,
    TRUE,
    Batch,
    count_until,
    drop_unused_names,
    join_batches,
    last_key,
    replace_column,
)
from etcdmeta.node.data.column_digests import RangeMatcher
from etcdmeta.node.data.digests import Comparison, RowDigest
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.queries import Question
from etcdmeta.node.data.rows import FIRST_KEY, RowKey, key_before
from etcdmeta.node.data.selection import EVERYTHING, Selection
from etcdmeta.node.data.stamps import Stamp
from etcdmeta.node.data.streams import OwnerPages, Pages
from etcdmeta.node.storage import row_digests
from etcdmeta.node.storage.base import AnyStorage, ColumnStorage
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.compactions import LocalCompactions
from etcdmeta.node.storage.deletions import LocalDeletions
from etcdmeta.node.storage.digests import LocalDigests
from etcdmeta.node.storage.greatest_versions import GreatestVersions
from etcdmeta.node.storage.intact_rows import BlockingPages, IntactRows
from etcdmeta.node.storage.query_calls import QueryCalls
from etcdmeta.node.storage.room import require_room
from etcdmeta.node.storage.salvage import has_valid_rows, salvage
from etcdmeta.node.storage.scan_end import ScanEnd
from etcdmeta.node.storage.shard_state import Presence
from etcdmeta.node.storage.slices import RangeSlices
from etcdmeta.node.storage.whole_files import LocalFiles
from etcdmeta.node.times import DEFAULT_TIMES, NodeTimes
from etcdmeta.supervision import Supervisor

_ENDED = object()
_SHARDS_PER_SECOND = 1000
"""With many shards, a listing may take longer, and the look at their files pauses for longer."""


class _ScanStep(NamedTuple):
    """The selected rows up to the key ``reached``."""

    rows: Batch
    reached: RowKey


class LocalShards:
    """The shards of this node, for its event loop. The methods raise only `ShardUnavailable` and `PointsRefused`.

    ``on_damage`` gets the id of each shard that turns out to be damaged, and the reason. ``on_failure`` is called for
    any other error of the storage. Both run in a thread. ``list_reported`` returns the shards that still count as
    damaged. ``reports`` learns whether the storage hangs. For ``require_disk`` and ``on_duration``, see `StorageCalls`.
    """

    def __init__(
        self,
        storage: AnyStorage,
        on_damage: Callable[[int, str], None],
        *,
        list_reported: Callable[[], Iterable[int]] = tuple,
        reports: ProblemReports | None = None,
        on_failure: Callable[[], None] = lambda: None,
        require_disk: Callable[[], None] = lambda: None,
        times: NodeTimes = DEFAULT_TIMES,
        on_duration: Callable[[str, float], None] = lambda _method, _seconds: None,
        supervisor: Supervisor | None = None,
    ) -> None:
        self._times = times
        self._list_reported = list_reported
        self._catalog = ShardCatalog(storage, on_damage)
        self.stored = self._catalog.recorded
        self.calls = self._calls = StorageCalls(reports, on_failure, times, require_disk, on_duration)
        self._merges = JoinedMerges[Batch](
            self._calls, "merge", self._store_written, self._measure_page, attrgetter("nbytes")
        )
        self.versions = GreatestVersions(storage.folder, self._calls)
        self.queries = QueryCalls(storage, self._calls, times)
        self.deletions = LocalDeletions(self._catalog, self._calls, times, supervisor or Supervisor())
        self.digests = LocalDigests(self._catalog, self._calls)
        self.files = LocalFiles(self._catalog, self._calls)
        self.compactions = LocalCompactions(self._catalog, self._calls, self.deletions, times)
        self.sizes = LocalSizes(self._catalog, "shard_bytes", require_disk, times)

    def close(self) -> None:
        """Makes all methods fail from now on, also those that are waiting. Running calls of the storage continue."""
        self._calls.close()
        self.queries.close()
        self.deletions.close()
        self.sizes.close()

    def join(self) -> None:
        """Blocks until no call of the storage is running. Any thread may call this after `close`."""
        self._calls.join()
        self.sizes.join()

    def has_columns(self, shard_id: int) -> bool:
        """Returns whether the storage keeps the shard as columns, as far as that is known without a call."""
        return self._shard(shard_id).has_columns

    def _shard(self, shard_id: int) -> CheckedShard:
        return CheckedShard(self._catalog, shard_id)

    # --- Storing

    async def merge(self, shard_id: int, rows: Batch, stamp: Stamp | None = None) -> None:
        """Stores rows durably, which count as checked from now on. Refuses all if one is deleted."""
        if rows:
            with nullcontext() if stamp is None else self.versions.counting(shard_id, stamp):
                await self._merges.merge(shard_id, rows)

    def _store_written(self, shard_id: int, batches: Sequence[Batch]) -> None:
        shard, rows = self._shard(shard_id), join_batches(batches)
        # This comes before equal keys are reduced, or a deleted row could be acknowledged behind a newer one.
        if (refusal := shard.tombstones().all.find_refusal(rows)) is not None:
            raise refusal
        self.versions.save_bound(shard_id)
        shard.merge(replace_column(rows, "checked", pa.repeat(TRUE, len(rows))))

    def _find_budget(self, shard_id: int) -> PageBudget:
        return PageBudget.AS_COLUMNS if self.has_columns(shard_id) else PageBudget.AS_ROWS

    def _measure_page(self, shard_id: int, rows: Batch) -> float:
        return self._find_budget(shard_id).measure(rows)

    async def merge_copied(self, shard_id: int, rows: Batch) -> None:
        """Stores the rows of a copy. One that had no checksum at its source stays unchecked: it may have changed."""
        shard = self._shard(shard_id)

        def merge(page: Batch) -> None:
            if kept := shard.tombstones().all.remove_covered(page):
                shard.merge(kept)

        budget = self._find_budget(shard_id)
        # The source may have sent a larger page than this storage takes at once.
        for page in budget.split(rows, budget.rows):
            call = make_merge_call("merge", shard_id, page.nbytes, Purpose.BACKGROUND)
            await self._calls.run(call, partial(merge, page))

    async def merge_healing(self, shard_id: int, rows: Batch) -> None:
        """Stores rows like `merge_copied`, in a copy that was damaged. Raises `NoRoom` before it fills the disk."""
        shard = self._shard(shard_id)

        def make_room() -> None:
            with shard.freeing_space():
                require_room(shard.storage.folder)

        await self._calls.run(Call("merge", shard_id, Purpose.BACKGROUND, LONG_CALL_SECONDS), make_room)
        await self.merge_copied(shard_id, rows)

    def stored_at(self, shard_id: int) -> float:
        """Returns when this process last stored rows in the shard. Minus infinity if it never did."""
        return self._catalog.peek(shard_id).stored_at

    def count_stored_bytes(self, shard_id: int) -> int:
        """Returns the memory of all rows that this process has stored in the shard."""
        return self._catalog.peek(shard_id).stored_bytes

    # --- Reading

    def pages(
        self, shard_id: int, start: int, end: int, purpose: Purpose = Purpose.READ, selection: Selection = EVERYTHING
    ) -> OwnerPages:
        """Yields the selected rows of a time range, without deleted ones. Writes continue between the pages."""
        scan_end = self.make_scan_end(shard_id, end)
        return self._scan(Call("scan", shard_id, purpose), key_before(start), scan_end, selection)

    async def pages_between(self, shard_id: int, after: RowKey, last: RowKey | None) -> OwnerPages:
        """Yields the rows with ``after < key <= last`` like `pages`, in the background. None is the shard's end."""
        end = self.make_scan_end(shard_id, MAX_TIME if last is None else min(last.time + 1, MAX_TIME))
        async with aclosing(self._scan(_make_background_scan(shard_id), after, end)) as pages:
            async for page in pages:
                if last is None or page is WORKING or last_key(page) < last:
                    yield page
                    continue
                if rows := page[: count_until(page, last)]:
                    yield rows
                return

    async def _scan(self, call: Call, start: RowKey, end: ScanEnd, selection: Selection = EVERYTHING) -> OwnerPages:
        shard = end.shard

        def read_page(after: RowKey) -> _ScanStep | None:
            tombstones = shard.require_tombstones()
            if after != start:
                end.narrow()
            if shard.take_step_before_scan(after, end.time, selection):
                return _ScanStep(NO_ROWS, after)
            found = shard.scan_selected(after, end.time, selection)
            if isinstance(found, RowKey):
                return _ScanStep(NO_ROWS, found)
            if found:
                return _ScanStep(tombstones.hide_deleted(_keep_selected(found, selection)), last_key(found))
            if after == start:
                shard.check_not_emptied()
            return None

        after = start
        while step := await self._calls.run(call, partial(read_page, after)):
            after = step.reached
            yield step.rows or WORKING

    async def leave_uncreated(self, shard_id: int) -> None:
        """See `CheckedShard.leave_uncreated`."""
        shard = self._shard(shard_id)
        if shard.known.files.presence is Presence.UNOPENED:
            await self._calls.run(_make_background_scan(shard_id), shard.leave_uncreated)

    def open_intact_rows(self, shard_id: int) -> IntactRows:
        """Begins a reading for `valid_pages` and `skipped_pages`."""
        return IntactRows(self._shard(shard_id))

    async def valid_pages(self, intact: IntactRows) -> Pages:
        """See `IntactRows.scan`. No page is empty."""
        call, read_page = _make_background_scan(intact.shard.id), partial(next, intact.scan(), None)
        is_empty = True
        while (rows := await self._calls.run_after_steps(call, intact.take_step_before_scan, read_page)) is not None:
            if rows:
                is_empty = False
                yield rows
        if is_empty:
            with suppress(ShardDamaged):
                await self._calls.run(call, intact.shard.check_not_emptied)

    async def skipped_pages(self, intact: IntactRows) -> OwnerPages:
        """See `IntactRows.read_skipped`. The scans of an intact copy have skipped nothing."""
        if intact.shard.has_failed:
            async with aclosing(self._recover(intact.shard.id, intact.read_skipped())) as pages:
                async for rows in pages:
                    yield rows

    async def _recover(self, shard_id: int, pages: BlockingPages) -> OwnerPages:
        call = _make_healing_call(shard_id)
        try:
            while (rows := await self._calls.run(call, partial(next, pages, None))) is not None:
                yield rows
        finally:
            with suppress(ShardUnavailable):  # The storage may have a file open.
                await self._calls.run(call, pages.close)

    def make_scan_end(self, shard_id: int, end: int = MAX_TIME) -> ScanEnd:
        return ScanEnd(self._shard(shard_id), end)

    async def narrow(self, end: ScanEnd) -> None:
        """See `ScanEnd.narrow`."""
        if end.may_narrow:
            await self._calls.run(_make_background_scan(end.shard.id), end.narrow)

    # --- Around a query

    async def may_query_files(self, shard_id: int, question: Question) -> bool:
        """See `CheckedShard.may_query_files`."""
        check = partial(self._shard(shard_id).may_query_files, question)
        return await self._calls.run(_make_query_check(shard_id), check)

    async def probe(self, shard_id: int) -> None:
        """Returns unless the disk is missing, or a call for the shard hangs."""
        await self._calls.run(_make_query_check(shard_id), lambda: None)

    async def confirm_query(self, shard_id: int, failure: EtcdMetaError | None = None) -> None:
        """See `CheckedShard.confirm_query`."""
        confirm = partial(self._shard(shard_id).confirm_query, failure)
        await self._calls.run(Call("scan", shard_id, Purpose.READ), confirm)

    # --- Comparing

    async def digest(
        self, shard_id: int, after: RowKey, counts: Sequence[int], *, checks_rows: bool, end: int = MAX_TIME
    ) -> list[RowDigest]:
        """See `row_digests.digest_rows`, for the ranges before the time ``end``. Creates a shard that is new."""
        shard = self._shard(shard_id)
        digests: list[RowDigest] = []
        slices = RangeSlices(len(counts), self._times.slice)
        for part in slices:
            start = digests[-1].last if digests else after
            digest = partial(row_digests.digest_rows, shard, start, counts[part], checks_rows=checks_rows)
            digests += await self._calls.run(_make_background_scan(shard_id), slices.timed(digest))
            if sum(each.rows for each in digests) < sum(counts[: part.stop]):  # the end of the shard
                break
            if digests[-1].last.time >= end:
                break
        return [each for each in digests if each.last.time < end]

    async def read_page(self, shard_id: int, after: RowKey, end: int, limit: int | None = None) -> Batch:
        """See `CheckedShard.scan`. Creates the shard if it has never had rows."""
        shard = self._shard(shard_id)

        def read_page() -> Batch:
            shard.open()
            return shard.scan(after, end, limit)

        def take_step() -> bool:
            return limit is None and shard.take_step_before_scan(after, end)

        return await self._calls.run_after_steps(_make_background_scan(shard_id), take_step, read_page)

    async def find_differences(self, shard_id: int, comparison: Comparison, *, checks_rows: bool) -> list[int]:
        """See `row_digests.find_differences`. Ranges for which no time is left count as different."""
        shard = self._shard(shard_id)
        deadline = clock.monotonic() + self._times.comparison
        if comparison.as_columns:
            differing = await self._compare_columns(shard, comparison, deadline)
        else:
            differing = await self._compare_rows(shard, comparison, deadline, checks_rows=checks_rows)
        return [*differing, len(comparison.digests)] if comparison.to_end else differing

    async def _compare_columns(self, shard: CheckedShard, comparison: Comparison, deadline: float) -> list[int]:
        matcher, call = RangeMatcher(comparison), _make_background_scan(shard.id)

        def compare_page() -> None:
            end = min(comparison.digests[-1].last.time + 1, MAX_TIME)
            if not shard.take_step_before_scan(matcher.after, end):
                matcher.add(shard.scan(matcher.after, end))

        while not matcher.is_done and clock.monotonic() < deadline:
            await self._calls.run(call, compare_page)
            call = call._replace(is_continued=True)
        return [index for index in range(len(comparison.digests)) if index not in matcher.equal]

    async def _compare_rows(
        self, shard: CheckedShard, comparison: Comparison, deadline: float, *, checks_rows: bool
    ) -> list[int]:
        differing: list[int] = []
        slices = RangeSlices(len(comparison.digests), self._times.slice)
        for part in slices:
            ranges = Comparison(comparison.start_of(part.start), comparison.digests[part])
            find = partial(row_digests.find_differences, shard, ranges, checks_rows=checks_rows)
            call = _make_background_scan(shard.id)._replace(is_continued=part.start > 0)
            differing += [part.start + index for index in await self._calls.run(call, slices.timed(find))]
            if clock.monotonic() >= deadline:
                differing += range(part.stop, len(comparison.digests))
                break
        return differing

    # --- Judging a copy that was reported as damaged

    async def is_sound(self, shard_id: int) -> bool:
        """Reads the whole shard, unless this process has found damage in it."""
        shard = self._shard(shard_id)
        if shard.has_failed:
            return False
        try:
            if await self.files.check_all(shard_id):
                return not shard.has_failed
        except ShardDamaged:
            return False
        async with aclosing(self.valid_pages(IntactRows(shard))) as pages:
            async for _ in pages:
                if shard.has_failed:
                    break
        return not shard.has_failed

    async def has_saved_rows(self, shard_id: int) -> bool:
        """Returns whether an interrupted salvage has the valid rows of the shard in its file."""
        return await self._calls.run(_make_healing_call(shard_id), partial(self._catalog.rescued.has, shard_id))

    async def has_valid_rows(self, shard_id: int) -> bool:
        return await self._calls.run(_make_healing_call(shard_id), partial(has_valid_rows, self._shard(shard_id)))

    # --- Removing. The gate must keep all requests away from the shard, except for `drop_set_aside`.

    async def discard(self, shard_id: int) -> None:
        """Removes a damaged shard without saving any row."""
        shard = self._shard(shard_id)

        def discard() -> None:
            _end_salvage(shard)
            shard.discard()

        await self._calls.run(_make_healing_call(shard_id), discard)

    async def drop_set_aside(self, shard_id: int) -> None:
        """Deletes the damaged files of a shard that has healed, unless it is damaged again."""
        shard = self._shard(shard_id)

        def drop_set_aside() -> None:
            if not shard.has_failed:
                shard.drop_set_aside()

        await self._calls.run(Call("drop", shard_id, Purpose.BACKGROUND, LONG_CALL_SECONDS), drop_set_aside)

    async def salvage(self, shard_id: int) -> None:
        """Removes the damaged parts of a shard. Raises `NoRoom` before it fills the disk."""
        shard = self._shard(shard_id)
        steps = salvage(shard)

        def begin() -> None:
            _end_salvage(shard)
            shard.state.salvage = steps

        def continue_salvage() -> bool:
            has_more = False
            try:
                has_more = next(steps, _ENDED) is not _ENDED
            finally:
                if not has_more:
                    shard.state.salvage = None
            return has_more

        call = _make_healing_call(shard_id)
        await self._calls.run(call, begin)
        while await self._calls.run(call, continue_salvage):
            pass

    async def drop(self, shard_id: int) -> None:
        shard = self._shard(shard_id)

        def drop() -> None:
            _end_salvage(shard)
            shard.drop()
            self.versions.remove(shard_id)

        await self._calls.run(Call("drop", shard_id, Purpose.BACKGROUND, LONG_CALL_SECONDS, ends_at_hang=True), drop)

    # --- The files as a whole

    async def list_ids(self) -> list[int]:
        return await self._list(self._catalog.list_ids)

    @property
    def can_measure(self) -> bool:
        return self._catalog.abilities.measures

    async def measure(self, shard_id: int) -> int | None:
        """See `LocalSizes.measure`."""
        return await self.sizes.measure(shard_id) if self.can_measure else None

    async def watch_files(self) -> None:
        """Looks at each shard once, and then for single files that vanish. `LostShardSearch` finds whole shards.

        These calls also show that the storage hangs while nobody uses it. Runs until it is cancelled.
        """
        catalog = self._catalog
        await self._check_all(catalog.find_unopened, CheckedShard.check)
        while True:
            self.deletions.resume_erasures()
            await self._report_forgotten_damage()
            if isinstance(catalog.storage, ColumnStorage):
                await self._check_all(catalog.take_next_recorded, CheckedShard.check_each_file)
            await asyncio.sleep(max(self._times.file_search, self._estimate_listing_seconds()))

    async def list_present(self) -> set[int]:
        """See `SearchedShards`."""
        return set(await self._list(self._catalog.find_present))

    async def check(self, shard_id: int) -> None:
        """See `SearchedShards`. Errors are in the log."""
        with suppress(ShardUnavailable):
            await self._check(shard_id, Purpose.BACKGROUND, CheckedShard.check)

    async def check_files(self, shard_ids: Iterable[int]) -> None:
        """Looks whether these shards are still there. Damage is reported, and raises no error."""
        unopened = set(await self._list(self._catalog.find_unopened))

        def check(shard: CheckedShard) -> None:
            shard.check()
            # A shard that an older release has written is not recorded if its files were damaged before the upgrade.
            if shard.id in unopened:
                shard.scan(FIRST_KEY, MAX_TIME, 1)

        for shard_id in shard_ids:
            with suppress(ShardDamaged):
                await self._check(shard_id, Purpose.READ, check)

    async def _report_forgotten_damage(self) -> None:
        """At the end of a healing, the gate also forgets damage that was just found in the new files."""
        for shard_id in self._catalog.find_failed().difference(self._list_reported()):
            with suppress(ShardUnavailable):
                await self._check(shard_id, Purpose.BACKGROUND, CheckedShard.report_again)

    async def _check_all(self, find: Callable[[], set[int]], check: Callable[[CheckedShard], None]) -> None:
        """Checks the shards that ``find`` returns, the newest first. Errors are in the log, and damage is reported."""
        with suppress(ShardUnavailable):
            for shard_id in reversed(await self._list(find)):
                with suppress(ShardUnavailable):
                    await self._check(shard_id, Purpose.BACKGROUND, check)

    async def _check(self, shard_id: int, purpose: Purpose, check: Callable[[CheckedShard], None]) -> None:
        shard = self._shard(shard_id)

        def check_unless_salvaged() -> None:
            if shard.known.salvage is None:  # between two steps of a salvage, the files are incomplete
                check(shard)

        await self._calls.run(Call("scan", shard_id, purpose, ends_at_hang=True), check_unless_salvaged)

    async def _list(self, find: Callable[[], set[int]]) -> list[int]:
        """Returns the ids that ``find`` returns, in their order."""
        call = Call("shards", None, Purpose.READ, self._estimate_listing_seconds())
        return await self._calls.run(call, lambda: sorted(find()))

    def _estimate_listing_seconds(self) -> float:
        return self._catalog.count_used() / _SHARDS_PER_SECOND


def _end_salvage(shard: CheckedShard) -> None:
    steps, shard.state.salvage = shard.state.salvage, None
    if steps is not None:
        with suppress(OSError):  # it only closes and deletes a file that is no longer needed
            steps.close()


def _keep_selected(page: Batch, selection: Selection) -> Batch:
    rows = selection.filter(page)
    return page if len(rows) == len(page) else drop_unused_names(rows)


def _make_query_check(shard_id: int) -> Call:
    """Makes a call that does not count as a scan. These quick ones would make a slow scan look like a hang."""
    return Call("stat", shard_id, Purpose.READ)


def _make_healing_call(shard_id: int) -> Call:
    return Call("salvage", shard_id, Purpose.BACKGROUND, LONG_CALL_SECONDS)


def _make_background_scan(shard_id: int) -> Call:
    return Call("scan", shard_id, Purpose.BACKGROUND)
