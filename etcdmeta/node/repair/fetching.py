"""`RowFetch`: compares this node's rows with those of a copy's source, and fetches the ranges that differ."""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import NamedTuple

from etcdmeta.copies.copy_kinds import CopyRules
from etcdmeta.copies.copying import CopyJob
from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.dataplane.wire.source_errors import blaming_source, is_link_failure
from etcdmeta.errors import NodeBusy
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.batches import NO_ROWS, Batch, time_range
from etcdmeta.node.data.column_digests import RANGES_FOR_COPY, describe_page
from etcdmeta.node.data.digests import RANGE_ROWS, Comparison
from etcdmeta.node.data.rows import RowKey, key_before
from etcdmeta.node.data.streams import OwnerPages
from etcdmeta.node.data.windows import ALL_TIMES, TimeRange, WindowDigests
from etcdmeta.node.owner.deletions import TombstonesFirst
from etcdmeta.node.repair.resumption import Resumption
from etcdmeta.node.repair.row_headway import RowHeadway
from etcdmeta.node.repair.time_progress import TimeProgress
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.times import NodeTimes
from etcdmeta.node.wire.client import CannotCompare, PathUnknown
from etcdmeta.node.wire.peers import Peers
from etcdmeta.replication import Destination
from etcdmeta.threads import run_in_thread

log = logging.getLogger("etcdmeta.node")

_RANGES_PER_REQUEST = 64
_STEPS_BEFORE_ESTIMATE = 16
"""Comparisons and pages. The search for the newest row would be a large part of a shorter catch-up."""
_SEARCH_STEPS = 12


class _Part(NamedTuple):
    """A comparison. If it has one digest for a whole ``page``, a difference needs a second one with smaller ranges."""

    comparison: Comparison
    page: Batch = NO_ROWS


class RowFetch:
    """One try of one `CopyJob`. ``now`` is the cluster's time.

    Without ``has_tombstones``, the methods may raise `TombstonesFirst`.
    """

    def __init__(
        self,
        shards: LocalShards,
        peers: Peers,
        job: CopyJob,
        rules: CopyRules,
        times: NodeTimes,
        resumption: Resumption,
        *,
        now: int,
        has_tombstones: bool,
    ) -> None:
        self._shards = shards
        self._peers = peers
        self._times = times
        self._shard_id = job.shard.id
        self._source = Destination(job.source.node_id, job.source.host, job.ticket)
        self._rules = rules
        self._has_tombstones = has_tombstones
        self._headway = RowHeadway(job)
        self._resumption = resumption
        self._has_compared = False
        self._steps = 0
        group = job.group
        self.progress = TimeProgress([], TimeRange(group.start, now if group.start < now < group.end else group.end))

    async def pages(self, ranges: Sequence[TimeRange]) -> OwnerPages:
        """Yields the rows in which the source differs within these times, and `WORKING` after each comparison.

        The caller must store each page before it takes the next one.
        """
        ranges = self._resumption.skip_compared(ranges)
        self.progress = TimeProgress(ranges, self.progress.possible)
        try:
            for times in reversed(ranges):  # The newest one grows while it waits.
                self.progress.begin(times)
                async with aclosing(self._fetch_times(times)) as pages:
                    async for rows in pages:
                        yield rows
                        self._note_stored(rows)
                self._headway.note_complete_from(times.start)
                self._note_compared(times)
        except CannotCompare:
            async with aclosing(self._fetch_all()) as pages:
                async for rows in pages:
                    yield rows
                    self._note_stored(rows)
            self._headway.note_complete_from(ALL_TIMES.start)
        except Exception as error:
            if self._has_compared and is_link_failure(error):
                self._headway.note_cut_comparison()
            raise

    # --- Asking the source

    async def compare_saved_digests(self) -> list[TimeRange]:
        """Returns the times that are left to compare. The log says why, for an operator who waits."""
        ours = await self._shards.digests.list_all(self._shard_id)
        theirs = None if ours is None else await self._ask_for_digests()
        if ours is None or theirs is None or ours.windows != theirs.windows:
            who = "this node" if ours is None else f"node {self._source.node_id}"
            log.info("comparing all windows of shard %d, because %s has no digests for it", self._shard_id, who)
            return [ALL_TIMES]
        indexes = ours.find_windows_to_compare(theirs)
        log.info("comparing %d of the %d windows of shard %d", len(indexes), ours.windows.total, self._shard_id)
        return ours.windows.join_neighbours(indexes)

    async def _ask_for_digests(self) -> WindowDigests | None:
        """Asks again while the source is busy with writes from before the copy."""
        with suppress(PathUnknown):
            for refusals in itertools.count(1):
                with blaming_source(unless=TombstonesFirst), suppress(NodeBusy):
                    return await self._peers.export_digests(self._source, has_tombstones=self._has_tombstones)
                await asyncio.sleep(self._times.choose_busy_pause(refusals))
        return None

    async def _fetch_all(self) -> OwnerPages:
        self.progress = TimeProgress([ALL_TIMES], self.progress.possible)
        self.progress.begin(ALL_TIMES)
        with blaming_source(unless=TombstonesFirst):
            async with aclosing(self._peers.export(self._source)) as pages:
                async for rows in pages:
                    await self._note_rows(rows)
                    yield rows

    async def _fetch_times(self, times: TimeRange) -> OwnerPages:
        compared_until = key_before(times.start)
        async with aclosing(self._plan_comparisons(times)) as parts:
            async for part in parts:
                # One that looks ahead to the end of a growing shard says nothing about the times before it.
                is_in_order = self.progress.has_reached(part.comparison.after.time)
                async with aclosing(self._fetch_differences(part)) as pages:
                    async for rows in pages:
                        if is_in_order:
                            await self._note_rows(rows)
                        yield rows
                if part.comparison.to_end:
                    self._headway.note_complete_from(part.comparison.after.time)
                if part.comparison.digests and part.comparison.after == compared_until:
                    compared_until = part.comparison.digests[-1].last
                    self._note_compared(TimeRange(times.start, compared_until.time))
                if part.comparison.digests:
                    await self._note_time(part.comparison.digests[-1].last.time)
                yield WORKING

    async def _fetch_differences(self, part: _Part) -> OwnerPages:
        """Yields the rows that differ. It asks again while the source is busy with writes from before the copy."""
        comparison = part.comparison
        ask = partial(self._peers.export_differences, self._source, has_tombstones=self._has_tombstones)
        for refusals in itertools.count(1):
            with blaming_source(unless=TombstonesFirst), suppress(NodeBusy):
                if not comparison.wants_rows:
                    async with ask(comparison) as differences:
                        async for rows in differences.pages:  # Only its end shows that the answer is complete.
                            yield rows
                    if not differences.ranges:
                        return
                    comparison = await _describe(comparison.after, part.page, RANGES_FOR_COPY)
                async with ask(comparison) as differences:
                    async for rows in differences.pages:
                        yield rows
                return
            await asyncio.sleep(self._times.choose_busy_pause(refusals))

    # --- Progress

    def _note_compared(self, times: TimeRange) -> None:
        self._resumption.note_compared(times)
        self._has_compared |= times.start < times.end

    def _note_stored(self, rows: Batch | Working) -> None:
        if rows is not WORKING:
            self._headway.note_rows(rows)

    async def _note_rows(self, rows: Batch | Working) -> None:
        if rows is not WORKING:
            _, newest = time_range(rows)
            await self._note_time(newest)

    async def _note_time(self, time: int) -> None:
        self.progress.reach(time)
        self._steps += 1
        has_most = self._rules.has_most or self._shards.files.may_be_offered
        if has_most and self._steps >= _STEPS_BEFORE_ESTIMATE and self.progress.lacks_last_time:
            self.progress.expect_last_time(await self._find_last_time(time))

    async def _find_last_time(self, earliest: int) -> int:
        """Returns a time shortly after this node's newest row. A storage scans only forwards, so this bisects."""
        latest = self.progress.possible.end
        for _ in range(_SEARCH_STEPS):
            middle = (earliest + latest) // 2
            if await self._shards.read_page(self._shard_id, key_before(middle), MAX_TIME, limit=1):
                earliest = middle
            else:
                latest = middle
        return latest

    # --- Describing this node's rows

    async def _plan_comparisons(self, times: TimeRange) -> AsyncGenerator[_Part, None]:
        """Yields comparisons that together cover all keys of these times.

        Writes may append rows faster than they are compared. So as soon as the shard grows, the keys behind its
        present end are compared, while there are few. That leaves a fixed amount of work.
        """
        end = self._shards.make_scan_end(self._shard_id, times.end)
        async with aclosing(self._describe_own_rows(times)) as parts:
            async for part in parts:
                if part.comparison.to_end:
                    for comparison in self._with_end_first(part.comparison):
                        yield _Part(comparison)
                    return
                yield part
                if end.time == times.end:
                    await self._shards.narrow(end)
                    if end.time < times.end:
                        yield _Part(Comparison(key_before(end.time), (), to_end=True, end=times.end))
                if part.comparison.digests[-1].last.time >= end.time:
                    return

    def _with_end_first(self, last: Comparison) -> list[Comparison]:
        """Splits the last comparison, so that the keys behind its ranges come first.

        Otherwise the source would also send all rows that are written while it sends those ranges.
        """
        may_grow = self._shards.stored_at(self._shard_id) > -math.inf
        if not (may_grow and last.digests):
            return [last]
        return [Comparison(last.digests[-1].last, (), to_end=True, end=last.end), last._replace(to_end=False)]

    async def _describe_own_rows(self, times: TimeRange) -> AsyncGenerator[_Part, None]:
        """Yields the digests of the own rows. Each comparison is computed while the source works on the last one."""
        upcoming = asyncio.ensure_future(self._describe_part(key_before(times.start), times.end))
        try:
            while not (part := await upcoming).comparison.to_end:
                after, stored_at = part.comparison.digests[-1].last, self._shards.stored_at(self._shard_id)
                upcoming = asyncio.ensure_future(self._describe_part(after, times.end))
                yield part
                if (await upcoming).comparison.to_end and self._shards.stored_at(self._shard_id) != stored_at:
                    # The shard may have grown meanwhile, and the source would send all new rows again.
                    upcoming = asyncio.ensure_future(self._describe_part(after, times.end))
            yield part
        finally:
            upcoming.cancel()
            await asyncio.gather(upcoming, return_exceptions=True)

    async def _describe_part(self, after: RowKey, end: int) -> _Part:
        if self._shards.has_columns(self._shard_id) and self._peers.known[self._source.node_id].knows_columns:
            return await self._describe_columns(after, end)
        counts = [RANGE_ROWS] * _RANGES_PER_REQUEST
        checks_rows = self._rules.checks_own_copy
        digests = await self._shards.digest(self._shard_id, after, counts, checks_rows=checks_rows, end=end)
        return _Part(Comparison(after, digests, to_end=len(digests) < _RANGES_PER_REQUEST, end=end))

    async def _describe_columns(self, after: RowKey, end: int) -> _Part:
        """Most pages are equal, and one digest for a page costs a fraction of what its small ranges do."""
        page = await self._shards.read_page(self._shard_id, after, end)
        if not page:
            return _Part(Comparison(after, (), to_end=True, as_columns=True, end=end))
        if len(page) <= RANGE_ROWS or not self._peers.known[self._source.node_id].knows_windows:
            return _Part(await _describe(after, page, RANGES_FOR_COPY))
        whole = await _describe(after, page, max_ranges=1)
        return _Part(whole._replace(wants_rows=False), page)


async def _describe(after: RowKey, page: Batch, max_ranges: int) -> Comparison:
    return await run_in_thread(describe_page, after, page, max_ranges, as_columns=True)
