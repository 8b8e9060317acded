"""`LocalFiles`: the whole files of this node's shards, for its event loop."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from etcdmeta import clock
from etcdmeta.dataplane.storage.calls import StorageCalls
from etcdmeta.dataplane.storage.hangs import Call
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.node.data.file_choice import FileRequest
from etcdmeta.node.data.whole_files import Fingerprints, OfferedDigest, WholeFile, WholeFiles, count_bytes, is_tiny
from etcdmeta.node.data.windows import Windows
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.file_export import ExportEnd, FileExport, SentFile
from etcdmeta.node.storage.file_listing import list_all_rows_as_files, list_valid_files, list_valid_gaps
from etcdmeta.node.storage.room import require_room
from etcdmeta.node.storage.window_check import WantsDigest, WindowCheck


class LocalFiles:
    """The methods raise only `ShardUnavailable` and `PointsRefused`."""

    def __init__(self, catalog: ShardCatalog, calls: StorageCalls) -> None:
        self._catalog = catalog
        self._calls = calls

    @property
    def may_be_offered(self) -> bool:
        return self._catalog.abilities.lists_files

    def _shard(self, shard_id: int) -> CheckedShard:
        return CheckedShard(self._catalog, shard_id)

    # --- At the source of a copy

    def make_export(self, shard_id: int, request: FileRequest) -> FileExport:
        return FileExport(self._shard(shard_id), request)

    async def continue_export(self, shard_id: int, export: FileExport) -> Sequence[SentFile | ExportEnd]:
        parts = await self._calls.run(Call("read_whole_file", shard_id, Purpose.BACKGROUND), export.take_step)
        if any(isinstance(part, SentFile) for part in parts):
            self._catalog.last_transfer_at[shard_id] = clock.monotonic()
        return parts

    # --- At its target

    async def list_present(self, shard_id: int) -> WholeFiles | None:
        """Returns the shard's files, or None if the storage offers none. It looks whether they are still there."""
        shard = self._shard(shard_id)

        def list_present() -> WholeFiles | None:
            if (listed := list_valid_files(shard)) is not None:
                shard.check_each_file()
                shard.require_tombstones()
            return listed

        return await self._calls.run(_make_listing_call(shard_id), list_present) if self.may_be_offered else None

    async def check(self, shard_id: int, file: WholeFile) -> None:
        call = Call("check_whole_file", shard_id, Purpose.BACKGROUND)
        await self._calls.run(call, partial(self._shard(shard_id).check_whole_file, file))

    async def check_all(self, shard_id: int) -> bool:
        """Returns False if the shard's rows must be read instead."""
        listed = await self.list_present(shard_id)
        if listed is None or is_tiny(count_bytes(listed.files)):
            return False
        for file in listed.files:
            await self.check(shard_id, file)
        return True

    @contextmanager
    def receiving(self, shard_id: int) -> Iterator[None]:
        """See `ShardCatalog.receiving`."""
        self._catalog.receiving.add(shard_id)
        try:
            yield
            self._catalog.last_transfer_at.pop(shard_id, None)
        finally:
            self._catalog.receiving.discard(shard_id)

    async def adopt(self, shard_id: int, sent: SentFile, request: FileRequest, *, makes_room: bool) -> None:
        """With ``makes_room``, it raises `NoRoom` before it fills the disk."""
        shard = self._shard(shard_id)

        def adopt() -> None:
            if makes_room:
                with shard.freeing_space():
                    require_room(shard.storage.folder)
            shard.adopt_whole_file(sent.file, sent.content, request.find_times(sent.file))

        self._catalog.last_transfer_at[shard_id] = clock.monotonic()
        await self._calls.run(Call("adopt_whole_file", shard_id, Purpose.BACKGROUND, stores=True), adopt)

    async def take_over_digests(self, shard_id: int, windows: Windows, offers: Sequence[OfferedDigest]) -> None:
        """Saves those of the windows in which this node has exactly the source's files."""
        shard, saved = self._shard(shard_id), self._catalog.digests

        def take_over() -> None:
            if not shard.is_settled() or (listed := shard.list_whole_files()) is None:
                return
            own = Fingerprints.of(listed, windows, list_valid_gaps(shard))
            if fitting := [offer for offer in offers if own.has(offer.window, offer.fingerprint)]:
                digests = {offer.window: offer.digest for offer in fitting}
                noted = {offer.window: own.narrow[offer.window] for offer in fitting if offer.is_noted}
                saved.save(shard_id, saved.begin(shard_id, windows), digests, noted)

        if offers:
            await self._calls.run(_make_listing_call(shard_id), take_over)

    # --- For a push

    async def begin_check(self, shard_id: int, windows: Windows) -> WindowCheck | None:
        """Returns None if the shard's rows must be compared instead."""
        shard = self._shard(shard_id)

        def begin() -> WindowCheck | None:
            listed = list_all_rows_as_files(shard)
            return None if listed is None else WindowCheck(shard, listed, windows)

        return await self._calls.run(_make_listing_call(shard_id), begin) if self.may_be_offered else None

    async def continue_check(self, shard_id: int, check: WindowCheck, stop: int, wants_digest: WantsDigest) -> int:
        """See `WindowCheck.take_step`."""
        call = Call("scan", shard_id, Purpose.BACKGROUND)
        return await self._calls.run(call, partial(check.take_step, stop, wants_digest))


def _make_listing_call(shard_id: int) -> Call:
    return Call("list_whole_files", shard_id, Purpose.BACKGROUND)
