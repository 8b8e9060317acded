"""`RowTransfer`: copies what a node lacks of a shard, for moves, to catch up, and to pull."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import aclosing, suppress

from etcdmeta.copies.copy_kinds import MERGE_ATTEMPT, CopyRules
from etcdmeta.copies.copying import CopyJob, ShardTransfer
from etcdmeta.copies.shard_transfer import find_job_rules, take_over_headway
from etcdmeta.copies.sharing import ShareJob, ShareResult
from etcdmeta.dataplane.streams import WORKING
from etcdmeta.dataplane.wire.source_errors import blaming_source, is_link_failure
from etcdmeta.errors import NodeBusy, ShardDamaged
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.files_after_restore_rules import find_owner
from etcdmeta.model.size_record import ShardSize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.node.data.pages import count_text_bytes
from etcdmeta.node.data.windows import ALL_TIMES
from etcdmeta.node.owner.deletions import TombstonesFirst
from etcdmeta.node.owner.row_gate import TicketUse
from etcdmeta.node.repair.copy_reports import CopyReports
from etcdmeta.node.repair.fetching import RowFetch
from etcdmeta.node.repair.file_fetching import FileFetch
from etcdmeta.node.repair.healing import RowHealing
from etcdmeta.node.repair.resumption import Resumption, Resumptions
from etcdmeta.node.repair.sharing import RowSharing
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.storage.tombstone_file import TombstoneFile
from etcdmeta.node.times import NodeTimes
from etcdmeta.node.wire.peers import Peers
from etcdmeta.replication import Destination
from etcdmeta.store import MetaStore


class RowTransfer(ShardTransfer):
    """Does the work of the node's jobs on its shards, with files and rows that travel between nodes.

    ``has_missed_a_start`` and ``find_untrusted_files`` are those of the node's gate.
    """

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        shards: LocalShards,
        peers: Peers,
        times: NodeTimes,
        has_missed_a_start: Callable[[Snapshot], bool] = lambda _: False,
        find_untrusted_files: Callable[[ShardOwner, int], str] = lambda _owner, _shard_id: "",
    ) -> None:
        self._store = store
        self._times = times
        self._has_missed_a_start = has_missed_a_start
        self._find_untrusted_files = find_untrusted_files
        self._node_id = node_id
        self._shards = shards
        self._peers = peers
        self._resumptions = Resumptions()
        self._healing = RowHealing(store, node_id, shards, peers, times)

    @property
    def can_delete_points(self) -> bool:
        return not self._shards.deletions.find_missing_method()

    @property
    def can_measure_shards(self) -> bool:
        return self._shards.can_measure

    async def measure_shards(self) -> Mapping[int, int | ShardSize | None]:
        return await self._shards.sizes.measure_all()

    async def drop(self, shard_id: int) -> None:
        await self._shards.drop(shard_id)

    async def shards(self) -> list[int]:
        return await self._shards.list_ids()

    async def check_files(self, shard_ids: Collection[int]) -> None:
        await self._shards.check_files(shard_ids)

    async def salvage(self, shard_id: int) -> None:
        # This looks at their file, which no scan of the rows does. Another fault may have been reported.
        await self._shards.deletions.list_tombstones(shard_id, may_be_damaged=True)
        await self._note_lost_tombstones(shard_id)
        await self._healing.remove_damage(shard_id)

    async def _note_lost_tombstones(self, shard_id: int) -> None:
        """For a last copy, before the salvage ends the damage. Any other gets its tombstones before it serves."""
        owner = find_owner(self._store.latest(), self._node_id, shard_id)
        if owner is not None and owner.serves:
            is_untrusted = bool(self._find_untrusted_files(owner, shard_id))
            await self._shards.deletions.change_awaited(
                shard_id, lambda file: owner.holders if is_untrusted or file.damage else file.awaited
            )

    async def give_tombstones(self, shard_id: int, owner: Destination) -> None:
        """Sends the readable ones. Damaged leftover files do that before their owner stops waiting for them."""
        if tombstones := await self._shards.deletions.list_tombstones(shard_id, may_be_damaged=True):
            await self._peers.deletions.add_tombstones(owner, tombstones, greatest=self._shards.versions.find(shard_id))

    async def share(self, job: ShareJob) -> ShareResult:
        result = await RowSharing(self._store.latest(), self._shards, self._peers, job, self._times).run()
        # A former owner is about to delete its files, and its disk may be too full for an erasure.
        if find_owner(self._store.latest(), self._node_id, job.shard_id) is not None:
            with suppress(ShardDamaged):  # The caller learns of that from the gate.
                async for _ in self._shards.deletions.await_erasure(job.shard_id):
                    await job.report(0)
        if not result.withheld:
            await self._healing.note_verified(job.shard_id)
        return result

    async def copy(self, job: CopyJob) -> None:
        try:
            with self._shards.calls.receiving_copy(job.shard.id):
                await self._copy_all(job)
        except Exception as error:
            take_over_headway(job).has_lost_link = is_link_failure(error)
            raise

    async def _copy_all(self, job: CopyJob) -> None:
        """Fetches what this node lacks. It asks for tombstones only if the source has shown that it knows them."""
        rules = find_job_rules(job, self._node_id)
        reports = CopyReports(self._store, self._shards, job, rules)
        resumption = self._resumptions.begin_try(job)
        files = FileFetch(self._shards, self._peers, job, rules, self._times, reports, resumption)
        if not self._may_trust_digests(rules):
            await self._shards.digests.forget(job.shard.id)
        if job.attempt == MERGE_ATTEMPT:  # The node serves each row at once, and the source may never finish.
            await self._copy_greatest_version(job)
        try:
            await self._copy_rows(job, rules, files, reports, resumption, has_tombstones=False)
        except TombstonesFirst:
            await self._copy_tombstones(job, reports)
            await self._copy_rows(job, rules, files, reports, resumption, has_tombstones=True)
        # A deletion that has failed meanwhile may have hidden rows at the source without reaching this node.
        knows_deletions = self._peers.known[job.source.node_id].knows_deletions
        await self._take_over_awaited(job, await self._copy_tombstones(job, reports) if knows_deletions else ())
        await self._copy_greatest_version(job)
        await files.take_over_digests()

    async def _copy_greatest_version(self, job: CopyJob) -> None:
        """Asks again while the source is busy with writes from before the copy."""
        source = Destination(job.source.node_id, job.source.host, job.ticket)
        greatest, refusals = None, 0
        while greatest is None:
            try:
                with blaming_source(unless=NodeBusy):
                    greatest = await self._peers.versions.ask(source, TicketUse.EXPORT)
            except NodeBusy:
                refusals += 1
                await asyncio.sleep(self._times.choose_busy_pause(refusals))
        await self._shards.versions.take_over(job.shard.id, greatest.version)

    async def _take_over_awaited(self, job: CopyJob, awaited_by_source: Collection[int]) -> None:
        """A copy lacks what its source lacks. A pull only adds the tombstones of one node."""

        def choose(file: TombstoneFile) -> set[int]:
            awaited = file.awaited if job.attempt == MERGE_ATTEMPT else awaited_by_source
            return set(awaited) - {job.source.node_id, self._node_id}

        await self._shards.deletions.change_awaited(job.shard.id, choose)

    def _may_trust_digests(self, rules: CopyRules) -> bool:
        """They prove nothing about a disk that may be an older image."""
        return rules.trusts_digests and not self._has_missed_a_start(self._store.latest())

    async def _copy_tombstones(self, job: CopyJob, reports: CopyReports) -> Collection[int]:
        """Returns the ids of the nodes whose tombstones the source awaits."""
        source = Destination(job.source.node_id, job.source.host, job.ticket)
        with blaming_source(unless=TombstonesFirst):
            tombstones, awaited = await self._peers.deletions.list_with_gaps(source, TicketUse.EXPORT)
        if tombstones:
            await self._copy_greatest_version(job)  # A write that they refuse must learn how to get above them.
            await self._shards.deletions.add(job.shard.id, tombstones)
        if tombstones or reports.file_bytes:  # A file may have rows that only this node knows to be deleted.
            async for _ in self._shards.deletions.await_erasure(job.shard.id):
                await reports.report_waiting()
        return awaited

    async def _copy_rows(
        self,
        job: CopyJob,
        rules: CopyRules,
        files: FileFetch,
        reports: CopyReports,
        resumption: Resumption,
        *,
        has_tombstones: bool,
    ) -> None:
        """Stores the rows that differ. As far as possible, they come in whole files."""
        merge = self._shards.merge_healing if rules.makes_room else self._shards.merge_copied
        now = self._store.internal.clock.now()
        fetch = RowFetch(
            self._shards, self._peers, job, rules, self._times, resumption, now=now, has_tombstones=has_tombstones
        )
        ranges = await fetch.compare_saved_digests() if self._may_trust_digests(rules) else [ALL_TIMES]
        if rules.takes_whole_files:
            ranges = await files.fetch(ranges, has_tombstones=has_tombstones)
        async with aclosing(fetch.pages(ranges)) as pages:
            async for rows in pages:
                if rows is not WORKING:
                    # The rows are added to the shard, because routers already write to it.
                    await merge(job.shard.id, rows)
                    reports.note_rows(count_text_bytes(rows))
                await reports.report_rows(fetch.progress.fraction)
