"""`CopyReports`: says how far a copy is, which gets whole files first and then compares rows."""

from __future__ import annotations

from etcdmeta.copies.copy_kinds import CopyRules
from etcdmeta.copies.copying import CopyJob
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.store import MetaStore

_ROW_COST = 40
"""To compare the rows of a file takes about so many times as long as to send the file."""


class CopyReports:
    """Each report may pause the copy, or cancel it.

    Only the bytes on this disk can be compared with the source's size, which is that of compressed files. An owner that
    `CopyRules.has_most` of those already reports what it has received instead.
    """

    def __init__(self, store: MetaStore, shards: LocalShards, job: CopyJob, rules: CopyRules) -> None:
        self.file_bytes = 0
        self._store = store
        self._shards = shards
        self._job = job
        self._has_most = rules.has_most
        self._text_bytes = 0
        self._knows_files = False
        self._bytes_to_come = self._row_bytes = 0
        self._earlier_bytes: int | None = None
        """The bytes on this disk, apart from the received files. To measure them for each file would take long."""

    def note_files(self, size: int, bytes_to_come: int, row_bytes: int) -> None:
        """See `SentFile`."""
        self.file_bytes += size
        self._knows_files = True
        self._bytes_to_come, self._row_bytes = bytes_to_come, row_bytes

    def note_rows(self, text_bytes: int) -> None:
        self._text_bytes += text_bytes
        self._earlier_bytes = None

    async def report_files(self) -> None:
        done = await self._count_done()
        if self._row_bytes:
            await self._job.report(done, None, fraction=self._weigh(compared=0.0))
        else:
            await self._job.report(done, done + self._bytes_to_come)

    async def report_rows(self, fraction: float | None) -> None:
        """``fraction``: how much of the comparison is done."""
        if self._knows_files:
            await self._job.report(await self._count_done(), None, fraction=self._weigh(fraction))
            return
        stored = await self._measure()
        if stored is None:
            await self._job.report(self._text_bytes, None, fraction=fraction)
            return
        expected = self._store.latest().copy_size(self._job.shard.id, self._job.source.node_id)
        is_plausible = expected is not None and stored <= expected
        await self._job.report(stored, expected if is_plausible else None)

    async def report_waiting(self) -> None:
        """For work whose length is unknown, such as an erasure. With unchanged bytes, the copy would seem stalled."""
        await self._job.report(None, None)

    def _weigh(self, compared: float | None) -> float | None:
        row_work = _ROW_COST * self._row_bytes
        if compared is None or not row_work:
            return None
        return (self.file_bytes + compared * row_work) / (self.file_bytes + self._bytes_to_come + row_work)

    async def _count_done(self) -> int:
        if self._earlier_bytes is None:
            stored = await self._measure()
            self._earlier_bytes = self._text_bytes if stored is None else stored - self.file_bytes
        return self._earlier_bytes + self.file_bytes

    async def _measure(self) -> int | None:
        return None if self._has_most else await self._shards.measure(self._job.shard.id)
