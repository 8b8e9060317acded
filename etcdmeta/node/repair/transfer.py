"""`RowTransfer`: copies what a node lacks of a shard, for moves, to catch up, and to merge after a restore."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import AsyncGenerator, Collection, Mapping
from contextlib import aclosing, suppress

from etcdmeta.copies.copying import CopyJob, ShardTransfer
from etcdmeta.copies.sharing import ShareJob, ShareResult
from etcdmeta.errors import NodeBusy, ShardDamaged
from etcdmeta.model.files_after_restore_rules import find_owner
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.digests import RANGE_ROWS, Comparison
from etcdmeta.node.data.pages import count_text_bytes
from etcdmeta.node.data.rows import FIRST_KEY, RowKey, key_before
from etcdmeta.node.data.streams import WORKING, OwnerPages
from etcdmeta.node.owner.deletions import TicketUse, TombstonesFirst
from etcdmeta.node.repair.healing import RowHealing
from etcdmeta.node.repair.sharing import RowSharing
from etcdmeta.node.repair.source_errors import blaming_source
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.times import NodeTimes
from etcdmeta.node.wire.client import CannotCompare
from etcdmeta.node.wire.peers import Peers
from etcdmeta.replication import Destination
from etcdmeta.store import MetaStore

_RANGES_PER_REQUEST = 64


class RowTransfer(ShardTransfer):
    """Does the work of the node's jobs on its shards, with rows that travel between nodes."""

    def __init__(self, store: MetaStore, node_id: int, shards: LocalShards, peers: Peers, times: NodeTimes) -> None:
        self._store = store
        self._times = times
        self._node_id = node_id
        self._shards = shards
        self._peers = peers
        self._healing = RowHealing(store, node_id, shards, peers, times)

    @property
    def can_delete_points(self) -> bool:
        return not self._shards.deletions.find_missing_method()

    @property
    def can_measure_shards(self) -> bool:
        return self._shards.sizes.can_measure

    async def measure_shards(self) -> Mapping[int, int | None]:
        return await self._shards.sizes.measure_all()

    async def drop(self, shard_id: int) -> None:
        await self._shards.drop(shard_id)

    async def shards(self) -> list[int]:
        return await self._shards.list_ids()

    async def check_files(self, shard_ids: Collection[int]) -> None:
        await self._shards.check_files(shard_ids)

    async def salvage(self, shard_id: int) -> None:
        await self._healing.remove_damage(shard_id)

    async def share(self, job: ShareJob) -> ShareResult:
        result = await RowSharing(self._shards, self._peers, job, self._times).run()
        # A former owner is about to delete its files, and its disk may be too full for an erasure.
        if find_owner(self._store.latest(), self._node_id, job.shard_id) is not None:
            with suppress(ShardDamaged):  # The caller learns of that from the gate.
                async for _ in self._shards.deletions.await_erasure(job.shard_id):
                    await job.report(0)
        if not result.withheld:
            await self._healing.note_verified(job.shard_id)
        return result

    async def copy(self, job: CopyJob) -> None:
        """Fetches what this node lacks. It asks for tombstones only if the source has shown that it knows them."""
        source = Destination(job.source.node_id, job.source.host, job.ticket)
        try:
            done = await self._copy_rows(job, self._fetch(job, source, has_tombstones=False))
        except TombstonesFirst:
            await self._copy_tombstones(job, source, 0)
            done = await self._copy_rows(job, self._fetch(job, source, has_tombstones=True))
        # A deletion that has failed meanwhile may have hidden rows at the source without reaching this node.
        if self._peers.known[source.node_id].knows_deletions:
            await self._copy_tombstones(job, source, done)

    async def _copy_tombstones(self, job: CopyJob, source: Destination, done: int) -> None:
        with blaming_source():
            tombstones = await self._peers.deletions.list_tombstones(source, TicketUse.EXPORT)
        if tombstones:
            await self._shards.deletions.add(job.shard.id, tombstones)
            async for _ in self._shards.deletions.await_erasure(job.shard.id):
                await self._report(job, done)

    async def _copy_rows(self, job: CopyJob, pages: OwnerPages) -> int:
        """Stores the pages, and returns their bytes."""
        owner = job.shard.owner(self._node_id)
        is_healing = owner is not None and bool(owner.damage)
        merge = self._shards.merge_healing if is_healing else self._shards.merge_copied
        done = 0
        async with aclosing(pages):
            async for rows in pages:
                if rows is not WORKING:
                    # The rows are added to the shard, because routers already write to it.
                    await merge(job.shard.id, rows)
                    done += count_text_bytes(rows)
                await self._report(job, done)
        return done

    async def _report(self, job: CopyJob, text_bytes: int) -> None:
        """Reports the progress of a copy.

        Only the bytes on this disk can be compared with the source's size, which is that of compressed files.
        An owner that catches up has most of those already. So it reports what it has received, without a total.
        """
        owner = job.shard.owner(self._node_id)
        has_most = owner is None or owner.serves or (owner.is_catching_up and owner.has_served and not owner.damage)
        stored = None if has_most else await self._shards.measure(job.shard.id)
        if stored is None:
            await job.report(text_bytes, None)
            return
        expected = self._store.latest().copy_size(job.shard.id, job.source.node_id)
        is_plausible = expected is not None and stored <= expected
        await job.report(stored, expected if is_plausible else None)

    async def _fetch(self, job: CopyJob, source: Destination, *, has_tombstones: bool) -> OwnerPages:
        """Yields the rows of the ranges in which the source differs, and `WORKING` after each comparison."""
        try:
            async with aclosing(self._plan_comparisons(job)) as comparisons:
                async for comparison in comparisons:
                    pages = self._fetch_differences(source, comparison, has_tombstones=has_tombstones)
                    async with aclosing(pages):
                        async for rows in pages:
                            yield rows
                    yield WORKING
        except CannotCompare:
            with blaming_source():
                async with aclosing(self._peers.export(source)) as pages:
                    async for rows in pages:
                        yield rows

    async def _fetch_differences(
        self, source: Destination, comparison: Comparison, *, has_tombstones: bool
    ) -> OwnerPages:
        """Yields the rows that differ. It asks again while the source is busy with writes from before the copy."""
        for refusals in itertools.count(1):
            with blaming_source(), suppress(NodeBusy):
                export = self._peers.export_differences(source, comparison, has_tombstones=has_tombstones)
                async with export as differences:
                    async for rows in differences.pages:
                        yield rows
                return
            await asyncio.sleep(self._times.choose_busy_pause(refusals))

    async def _plan_comparisons(self, job: CopyJob) -> AsyncGenerator[Comparison, None]:
        """Yields comparisons that together cover all keys.

        Writes may append rows faster than they are compared. So as soon as the shard grows, the keys behind its
        present end are compared, while there are few. That leaves a fixed amount of work.
        """
        end = self._shards.make_scan_end(job.shard.id)
        async with aclosing(self._describe_own_rows(job)) as comparisons:
            async for comparison in comparisons:
                if comparison.to_end:
                    for part in self._with_end_first(job, comparison):
                        yield part
                    return
                yield comparison
                if end.time == MAX_TIME:
                    await self._shards.narrow(end)
                    if end.time < MAX_TIME:
                        yield Comparison(key_before(end.time), (), to_end=True)
                if comparison.digests[-1].last.time >= end.time:
                    return

    def _with_end_first(self, job: CopyJob, last: Comparison) -> list[Comparison]:
        """Splits the last comparison, so that the keys behind its ranges come first.

        Otherwise the source would also send all rows that are written while it sends those ranges.
        """
        may_grow = self._shards.stored_at(job.shard.id) > -math.inf
        if not (may_grow and last.digests):
            return [last]
        return [Comparison(last.digests[-1].last, (), to_end=True), last._replace(to_end=False)]

    async def _describe_own_rows(self, job: CopyJob) -> AsyncGenerator[Comparison, None]:
        """Yields the digests of all own rows. Each comparison is computed while the source works on the last one."""
        upcoming = asyncio.ensure_future(self._describe_part(job, FIRST_KEY))
        try:
            while not (comparison := await upcoming).to_end:
                after, stored_at = comparison.digests[-1].last, self._shards.stored_at(job.shard.id)
                upcoming = asyncio.ensure_future(self._describe_part(job, after))
                yield comparison
                if (await upcoming).to_end and self._shards.stored_at(job.shard.id) != stored_at:
                    # The shard may have grown meanwhile, and the source would send all new rows again.
                    upcoming = asyncio.ensure_future(self._describe_part(job, after))
            yield comparison
        finally:
            upcoming.cancel()
            await asyncio.gather(upcoming, return_exceptions=True)

    async def _describe_part(self, job: CopyJob, after: RowKey) -> Comparison:
        if self._shards.has_columns(job.shard.id) and self._peers.known[job.source.node_id].knows_columns:
            return await self._shards.describe_columns(job.shard.id, after)
        # A new owner may replace the source, so it must not rely on old files that nobody has checked. An owner that
        # catches up only returns to what it was, and is verified like any other.
        owner = job.shard.owner(self._node_id)
        is_returning = owner is not None and owner.is_catching_up and owner.has_served
        counts = [RANGE_ROWS] * _RANGES_PER_REQUEST
        digests = await self._shards.digest(job.shard.id, after, counts, checks_rows=not is_returning)
        return Comparison(after, digests, to_end=len(digests) < _RANGES_PER_REQUEST)
