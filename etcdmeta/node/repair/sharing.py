"""`RowSharing`: compares this node's rows of a shard with those of its owners, and sends what they lack."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import Counter
from contextlib import aclosing
from functools import partial, reduce

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta import clock
from etcdmeta.copies.sharing import ShareJob, ShareResult
from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.errors import NodeBusy
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.node.data.batches import FALSE, TRUE, Batch, find_zeroed_keys, key_at, last_key, match_keys, time_range
from etcdmeta.node.data.column_digests import RANGES_FOR_VERIFICATION, describe_page
from etcdmeta.node.data.digests import Comparison
from etcdmeta.node.data.rows import FIRST_KEY, RowKey, key_before
from etcdmeta.node.data.stamps import Stamp
from etcdmeta.node.data.tombstone_set import TombstoneSet
from etcdmeta.node.data.windows import Windows
from etcdmeta.node.owner.row_gate import TicketUse
from etcdmeta.node.repair.file_comparison import compare_files
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.times import NodeTimes
from etcdmeta.node.wire.client import CannotCompare
from etcdmeta.node.wire.deletion_peers import RowsDeleted
from etcdmeta.node.wire.peers import Peers
from etcdmeta.replication import Destination
from etcdmeta.threads import run_in_thread

_MAX_WAITING_PAGES = 20


class _Page:
    """The node's first rows behind a key, and the latest time at which it can have stored any of them.

    ``after`` is None for rows that were recovered from damaged files. Only consecutive rows have digests.
    """

    def __init__(self, after: RowKey | None, rows: Batch, stored_at: float) -> None:
        self.rows = rows
        self.stored_at = stored_at
        self.after = after
        self._comparisons: dict[bool, Comparison] = {}

    async def describe(self, *, as_columns: bool) -> Comparison:
        assert self.after is not None
        if as_columns not in self._comparisons:
            describe = partial(describe_page, self.after, self.rows, RANGES_FOR_VERIFICATION, as_columns=as_columns)
            self._comparisons[as_columns] = await run_in_thread(describe)
        return self._comparisons[as_columns]


class _Lacking:
    """Says for each row of a page whether one owner lacks it. ``conflicts``: it has the version with another value."""

    def __init__(self, page: Batch, suspects: pa.BooleanArray) -> None:
        self._page = page
        self.rows = suspects
        self.conflicts = pa.repeat(FALSE, len(page))

    def remove_known(self, their_page: Batch | Working) -> None:
        """Leaves out the rows that the owner has, or has replaced by newer ones."""
        if their_page is WORKING:
            return
        ours = self._page
        theirs = their_page.select(["version", "value"]).take(match_keys(ours, their_page))
        is_newer = pc.greater(theirs["version"], ours["version"]).fill_null(FALSE)
        is_same_version = pc.equal(theirs["version"], ours["version"]).fill_null(FALSE)
        is_conflict = pc.and_kleene(is_same_version, pc.less(theirs["value"], ours["value"]))
        is_known = pc.or_(is_newer, pc.and_not(is_same_version, is_conflict))
        self.rows = pc.and_not(self.rows, is_known)
        self.conflicts = pc.or_(self.conflicts, is_conflict)

    def remove_deleted(self, tombstones: TombstoneSet) -> None:
        self.rows = pc.and_not(self.rows, tombstones.find_covered(self._page))


class RowSharing:
    """One run for one `ShareJob`. Belongs to the node's event loop."""

    def __init__(self, snapshot: Snapshot, shards: LocalShards, peers: Peers, job: ShareJob, times: NodeTimes) -> None:
        self._snapshot = snapshot
        self._times = times
        self._shards = shards
        self._peers = peers
        self._job = job
        self._intact = shards.open_intact_rows(job.shard_id)
        self.last_key = FIRST_KEY
        """The owners have read and checked their own rows up to this key."""
        self.have_owners_checked_all = False
        self._waiting: list[_Page] = []
        """Pages with rows that an owner lacked. They are compared again, in case the rows were on their way."""
        self._old_nodes: set[int] = set()
        self._tombstones = TombstoneSet()
        """This node's own, and those that it has seen at the owners. Nobody lacks a row that they cover."""
        self._sent: Counter[int] = Counter()
        self._withheld: Counter[int] = Counter()

    async def run(self) -> ShareResult:
        """Compares and sends all rows.

        Raises the errors of `Peers` and `LocalShards`, and of `IntactRows.require_fit_to_give`.

        Other damage of this node's copy is only reported, and the owners get all its intact rows.
        """
        sent_tombstones = await self._share_tombstones()
        while not await self._try_to_share_scanned_rows():
            self.last_key = FIRST_KEY
            self._waiting.clear()
            self._withheld.clear()
            await self._job.report(0)
        if self._job.compare_with:
            async with aclosing(self._shards.skipped_pages(self._intact)) as pages:
                async for rows in pages:
                    await self._share_rows(None, rows)
        await self._repair_waiting_pages()
        return ShareResult(dict(+self._sent), dict(+self._withheld), sent_tombstones)

    async def _try_to_share_scanned_rows(self) -> bool:
        """Returns False if the push must begin again, because a file has arrived."""
        await self._compare_files()
        async with aclosing(self._shards.valid_pages(self._intact)) as pages:
            async for rows in pages:
                await self._share_rows(self._find_key_before(rows), rows)
                self.last_key = last_key(rows)
        return not self._intact.has_ended_early

    async def _compare_files(self) -> None:
        """Leaves only the times to read that whole files cannot vouch for."""
        found = find_live_shard(self._snapshot, self._job.shard_id)
        if found is None:
            return
        group, _ = found
        adoptions = self._intact.shard.known.adoptions
        result = await compare_files(self._shards, self._peers, self._job, Windows.of_group(group.start, group.end))
        # A shard can be empty or tiny at first. Its scan must not go on to decode all files that a running copy brings.
        self._intact.max_adoptions = adoptions if result.lacks_own_files else math.inf
        if result.ranges is not None:
            self._intact.ranges = result.ranges
            self.have_owners_checked_all = True

    def _find_key_before(self, rows: Batch) -> RowKey:
        """Returns a key behind which these are the node's first rows. The times that were skipped lie before it."""
        first_time = key_at(rows, 0).time
        start = max(times.start for times in self._intact.ranges if times.start <= first_time)
        return max(self.last_key, key_before(start))

    async def _share_rows(self, after: RowKey | None, rows: Batch | Working) -> None:
        if rows is WORKING:
            await self._job.report(0)
            return
        if self._job.compare_with:
            await self._share_page(_Page(after, rows, self._shards.stored_at(self._job.shard_id)))
        await self._job.report(len(rows))

    async def _share_tombstones(self) -> dict[int, int]:
        """Returns how many each owner has lacked, by the id of its node. Equal digests say nothing about them."""
        own = await self._shards.deletions.list_tombstones(self._job.shard_id, may_be_damaged=True)
        if not own:
            return {}
        await run_in_thread(self._tombstones.update, own)
        everywhere, counts = set(own), {}
        for owner in self._job.compare_with:
            theirs = await self._peers.deletions.list_tombstones(owner, TicketUse.READ)
            everywhere.intersection_update(theirs)
            if missing := set(own).difference(theirs):
                counts[owner.node_id] = len(missing)
        if lacking := [tombstone for tombstone in own if tombstone not in everywhere]:
            greatest = self._shards.versions.find(self._job.shard_id)
            for owner in self._job.send_to:
                await self._peers.deletions.add_tombstones(owner, lacking, greatest=greatest)
        return counts

    async def _share_page(self, page: _Page) -> None:
        lacking = await self._compare(page)
        if not _any_rows(lacking):
            return
        if self._sent.total() or self._withheld.total():  # the copies are known to differ, so waiting shows nothing new
            await self._repair(page.rows, lacking)
            return
        self._waiting.append(page)
        if len(self._waiting) >= _MAX_WAITING_PAGES:
            await self._repair_waiting_pages()

    async def _repair_waiting_pages(self) -> None:
        waiting, self._waiting = self._waiting, []
        for page in waiting:
            await self._repair(page.rows, await self._compare_when_settled(page))

    async def _compare_when_settled(self, page: _Page) -> dict[int, _Lacking]:
        """Compares again until the owners have the rows, or until no write can still bring them."""
        while True:
            seconds_left = page.stored_at + self._times.settle - clock.monotonic()
            lacking = await self._compare(page)
            if seconds_left <= 0 or not _any_rows(lacking):
                return lacking
            await asyncio.sleep(min(seconds_left, self._times.check))

    async def _repair(self, rows: Batch, lacking: dict[int, _Lacking]) -> None:
        if not _any_rows(lacking):
            return
        if self._job.send_to:
            self._intact.require_fit_to_give()
        if self._intact.has_misplaced_rows:
            return  # A healing must not keep a copy for rows that may be those of another shard.
        # One changed byte in a row without a checksum can make it win, and nothing shows which of two values is right.
        may_spread = rows["checked"]
        if self._job.is_requested:
            is_doubtful = reduce(pc.or_, [each.conflicts for each in lacking.values()], find_zeroed_keys(rows))
            may_spread = pc.or_(may_spread, pc.invert(is_doubtful))
        for node_id, each in lacking.items():
            self._sent[node_id] += pc.and_(each.rows, may_spread).true_count
            self._withheld[node_id] += pc.and_not(each.rows, may_spread).true_count
        is_lacking = reduce(pc.or_, [each.rows for each in lacking.values()])
        to_send = rows.filter(pc.and_(is_lacking, may_spread))
        for part in self._peers.known.choose_write_budget().split(to_send):
            for owner in self._job.send_to:
                await self._send(owner, part)

    async def _send(self, owner: Destination, rows: Batch) -> None:
        """Sends rows, and repeats that while the owner is busy. A job without progress is cancelled in the end."""
        for refusals in itertools.count(1):
            try:
                await self._peers.write(owner, rows, stamp=Stamp(self._shards.versions.find(self._job.shard_id)))
            except RowsDeleted as refusal:
                rows = await run_in_thread(refusal.tombstones.remove_covered, rows)
            except NodeBusy:
                await asyncio.sleep(self._times.choose_busy_pause(refusals))
            else:
                return

    async def _compare(self, page: _Page) -> dict[int, _Lacking]:
        """Returns which rows of the page each owner lacks, by the id of its node."""
        return {owner.node_id: await self._compare_with(owner, page) for owner in self._job.compare_with}

    async def _compare_with(self, owner: Destination, page: _Page) -> _Lacking:
        if page.after is not None and owner.node_id not in self._old_nodes:
            try:
                return await self._compare_digests(owner, page)
            except CannotCompare:
                self._old_nodes.add(owner.node_id)
        return await self._compare_by_reading(owner, page.rows)

    async def _compare_by_reading(self, owner: Destination, rows: Batch) -> _Lacking:
        lacking = _Lacking(rows, pa.repeat(TRUE, len(rows)))
        first_time, last_time = time_range(rows)
        async with aclosing(self._peers.read(owner, first_time, last_time + 1)) as pages:
            async for theirs in pages:
                lacking.remove_known(theirs)
        await self._leave_out_deleted(owner, lacking)
        return lacking

    async def _compare_digests(self, owner: Destination, page: _Page) -> _Lacking:
        comparison = await page.describe(as_columns=self._peers.known[owner.node_id].knows_columns)
        async with self._peers.read_differences(owner, comparison) as differences:
            ranges = enumerate(comparison.digests)
            suspects = [pa.repeat(TRUE if index in differences.ranges else FALSE, each.rows) for index, each in ranges]
            lacking = _Lacking(page.rows, pa.concat_arrays(suspects))
            async for theirs in differences.pages:
                lacking.remove_known(theirs)
        await self._leave_out_deleted(owner, lacking)
        return lacking

    async def _leave_out_deleted(self, owner: Destination, lacking: _Lacking) -> None:
        """Leaves out deleted rows. It fetches the owner's tombstones after its rows, so as to miss no deletion."""
        if lacking.rows.true_count:
            await run_in_thread(lacking.remove_deleted, self._tombstones)
        if lacking.rows.true_count and self._peers.known[owner.node_id].knows_deletions:
            theirs = await self._peers.deletions.list_tombstones(owner, TicketUse.READ)
            await run_in_thread(self._tombstones.update, theirs)
            await run_in_thread(lacking.remove_deleted, self._tombstones)


def _any_rows(lacking: dict[int, _Lacking]) -> bool:
    return any(each.rows.true_count for each in lacking.values())
