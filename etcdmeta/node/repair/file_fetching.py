"""`FileFetch`: gets whole files from the source of a copy, for the times of which this node has little or nothing."""

from __future__ import annotations

import asyncio
import itertools
import logging
import zlib
from collections.abc import Sequence
from contextlib import AsyncExitStack, aclosing, suppress

from etcdmeta.copies.copy_failure import SourceFailed
from etcdmeta.copies.copy_kinds import CopyRules
from etcdmeta.copies.copying import CopyJob
from etcdmeta.dataplane.wire.source_errors import blaming_source
from etcdmeta.errors import EtcdMetaError, NodeBusy, PointsRefused
from etcdmeta.model.names import format_size
from etcdmeta.node.data.file_choice import BegunFile, FileRequest
from etcdmeta.node.data.whole_files import OfferedDigest, WholeFiles, remove_name
from etcdmeta.node.data.windows import TimeRange, Windows
from etcdmeta.node.owner.deletions import TombstonesFirst
from etcdmeta.node.owner.whole_files import ExportedFiles
from etcdmeta.node.repair.copy_reports import CopyReports
from etcdmeta.node.repair.resumption import Resumption
from etcdmeta.node.repair.row_headway import RowHeadway
from etcdmeta.node.storage.file_export import ExportEnd, SentFile
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.times import NodeTimes
from etcdmeta.node.wire.peers import Peers
from etcdmeta.replication import Destination
from etcdmeta.threads import run_in_thread

log = logging.getLogger("etcdmeta.node")


class FileFetch:
    """Serves one `CopyJob`."""

    def __init__(
        self,
        shards: LocalShards,
        peers: Peers,
        job: CopyJob,
        rules: CopyRules,
        times: NodeTimes,
        reports: CopyReports,
        resumption: Resumption,
    ) -> None:
        self._shards = shards
        self._peers = peers
        self._times = times
        self._reports = reports
        self._headway = RowHeadway(job)
        self._resumption = resumption
        self._begun = resumption.cut_file
        """What an earlier try has got of a file."""
        self._shard_id = job.shard.id
        self._source = Destination(job.source.node_id, job.source.host, job.ticket)
        self._windows = Windows.of_group(job.group.start, job.group.end)
        self._rules = rules
        self._offered_digests: Sequence[OfferedDigest] = ()

    async def fetch(self, ranges: list[TimeRange], *, has_tombstones: bool) -> list[TimeRange]:
        """Returns those of the times whose rows must still be compared. Also raises `TombstonesFirst`."""
        present = await self._shards.files.list_present(self._shard_id) if ranges else None
        if present is None:
            return ranges
        needed = frozenset(index for times in ranges for index in self._windows.find_overlapping(times))
        unnamed = present._replace(files=list(map(remove_name, present.files)))
        request = FileRequest(unnamed, self._windows, needed, knows_gaps=True)
        if self._begun is not None:
            request = request._replace(begun=await run_in_thread(_describe_beginning, self._begun))
        if self._rules.checks_own_copy and not self._resumption.has_checked_own_files:
            await self._check_own_files(present)
            self._resumption.has_checked_own_files = True
        with self._shards.files.receiving(self._shard_id):
            end = await self._receive(self._ask(request, has_tombstones=has_tombstones), request)
        if end is None:
            return ranges
        self._resumption.cut_file = None
        self._offered_digests = end.digests
        self._reports.note_files(size=0, bytes_to_come=0, row_bytes=end.row_bytes)
        if self._reports.file_bytes:
            log.info("shard %d has got %s in whole files", self._shard_id, format_size(self._resumption.file_bytes))
        if end.left and not self._rules.has_most:
            size = format_size(end.row_bytes)
            log.info("comparing the rows of %s of shard %d, which this node has in other files", size, self._shard_id)
        return self._windows.join_neighbours(sorted(end.left))

    async def take_over_digests(self) -> None:
        """Call it when the deleted rows are erased."""
        await self._shards.files.take_over_digests(self._shard_id, self._windows, self._offered_digests)
        await self._shards.digests.write_file()

    async def _check_own_files(self, present: WholeFiles) -> None:
        if present.files:
            await self._reports.report_rows(fraction=None)  # The screens show these bytes during the check.
        for file in present.files:
            await self._shards.files.check(self._shard_id, file)
            await self._reports.report_waiting()

    async def _ask(self, request: FileRequest, *, has_tombstones: bool) -> ExportedFiles:
        """Asks again while the source is busy with writes from before the copy."""
        for refusals in itertools.count(1):
            with blaming_source(unless=TombstonesFirst), suppress(NodeBusy):
                parts = self._peers.files.export(self._source, request, has_tombstones=has_tombstones)
                async with aclosing(parts):
                    async for part in parts:
                        yield part
                return
            await asyncio.sleep(self._times.choose_busy_pause(refusals))

    async def _receive(self, parts: ExportedFiles, request: FileRequest) -> ExportEnd | None:
        end = None
        reporting = asyncio.ensure_future(self._keep_reporting())
        async with AsyncExitStack() as stack:
            stack.callback(reporting.cancel)
            await stack.enter_async_context(aclosing(parts))
            async for part in parts:
                if isinstance(part, SentFile):
                    await self._take(part, request)
                elif isinstance(part, ExportEnd):
                    end = part
                else:
                    await self._reports.report_waiting()
        return end

    async def _keep_reporting(self) -> None:
        """Only some reports are stored. If the source stalls, the screens must still show what has come since."""
        earlier_bytes = self._reports.file_bytes
        with suppress(EtcdMetaError):  # The copy gets the same error from its own next report.
            while True:
                await asyncio.sleep(self._times.check)
                if self._reports.file_bytes > earlier_bytes:
                    await self._reports.report_files()

    async def _take(self, sent: SentFile, request: FileRequest) -> None:
        if sent.skipped and self._begun is not None:
            sent = sent._replace(content=self._begun.content + sent.content, skipped=0)
        if not sent.is_cut:
            await self._adopt(sent, request)
        elif self._resumption.has_room_for_cut_file:
            self._resumption.cut_file = sent
            self._headway.note_files(sent.bytes_to_come + sent.file.size, begun_bytes=len(sent.content))

    async def _adopt(self, sent: SentFile, request: FileRequest) -> None:
        try:
            await self._shards.files.adopt(self._shard_id, sent, request, makes_room=self._rules.makes_room)
        except PointsRefused as error:
            raise SourceFailed(f"{self._source.host} sent a file that cannot be adopted: {error.message}") from error
        self._resumption.file_bytes += sent.file.size
        self._headway.note_files(sent.bytes_to_come)
        self._reports.note_files(sent.file.size, sent.bytes_to_come, sent.row_bytes)
        await self._reports.report_files()


def _describe_beginning(cut: SentFile) -> BegunFile:
    return BegunFile(cut.file, len(cut.content), zlib.crc32(cut.content))
