"""`CheckedTransfer`: a database's transfer, with the checks of its gate around each call."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager, suppress

from etcdmeta.callbacks import await_callback
from etcdmeta.copies.shard_transfer import CopyJob, ShardTransfer
from etcdmeta.copies.sharing import ShareJob, ShareResult
from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.size_record import ShardSize
from etcdmeta.replication.gate_checks import GateChecks
from etcdmeta.replication.stored_shards import FILES_MISSING


class CheckedTransfer(ShardTransfer):
    """Calls a transfer between the checks of its gate. It also implements `SearchedShards`.

    These calls use the files without passing the gate. In an empty mount point, a copy would succeed, and a listing
    would say that all files are gone. Only `drop` and `salvage` run inside the gate, which checks them.
    """

    def __init__(self, node_id: int, transfer: ShardTransfer, checks: GateChecks) -> None:
        self._node_id = node_id
        self._transfer = transfer
        self.stored = checks.stored
        self._checks = checks

    async def copy(self, job: CopyJob) -> None:
        if await self._copy_and_record(job):
            return
        # Either the shard is empty, and a second copy costs nothing, or its new files were just deleted.
        if await self._copy_and_record(job):
            return
        owner = job.shard.owner(self._node_id)
        if owner is not None and owner.damage == FILES_MISSING and not job.shard.data_losses:
            # The source has data, so a database that keeps its files open has stored it in the deleted ones.
            raise ShardUnavailable(
                "the copy has left no files, although the shard had some; salvage must close lost files",
                value=job.shard.id,
                remedy="restart the node, or implement ShardTransfer.salvage; let a copy create even an empty shard",
            )

    async def _copy_and_record(self, job: CopyJob) -> bool:
        """Copies the shard once, and returns whether it exists afterwards."""
        async with self._on_own_disk():
            await self.check(job.shard.id)  # The copy may create lost files anew, without the points of routers.
            await await_callback("copy", self._transfer.copy(job))
            return await self._checks.threads.run(self._checks.record, job.shard.id)

    async def note_progress(self, shard_id: int) -> None:
        """Records a shard as soon as its copy has created it. Otherwise a write could hide the loss of these files."""
        if not self._checks.has_recorded(shard_id):
            await self._checks.threads.run(self._checks.record, shard_id)

    async def share(self, job: ShareJob) -> ShareResult:
        async with self._on_own_disk():
            await self.check(job.shard_id)
            result = await self._transfer.share(job)
            await self.check(job.shard_id)
        return result

    async def check_files(self, shard_ids: Collection[int]) -> None:
        """Looks whether the shards exist, and then lets the database look closer if it can."""

        def check_all() -> None:
            for shard_id in shard_ids:
                self._checks.check(shard_id)

        async with self._on_own_disk():
            await self._checks.threads.run(check_all)
            if getattr(self._transfer, "can_check_files", False) is True:
                await await_callback("check_files", self._transfer.check_files(shard_ids))

    async def shards(self) -> Collection[int]:
        async with self._on_own_disk():
            return list(await self._transfer.shards())

    async def measure_shards(self) -> Mapping[int, int | ShardSize | None]:
        async with self._on_own_disk():
            return await self._transfer.measure_shards()

    async def drop(self, shard_id: int) -> None:
        await await_callback("drop", self._transfer.drop(shard_id))

    async def salvage(self, shard_id: int) -> None:
        if (salvage := getattr(self._transfer, "salvage", None)) is not None:
            await await_callback("salvage", salvage(shard_id))

    @asynccontextmanager
    async def _on_own_disk(self) -> AsyncIterator[None]:
        absences = await self._checks.threads.run(self._checks.disk.begin_use)
        yield
        await self._checks.threads.run(self._checks.disk.end_use, absences)

    # --- For `LostShardSearch`

    async def list_present(self) -> set[int]:
        """Returns the shards that exist. It records them, because they may be older than ``shard_exists``."""
        return await self._checks.threads.run(self._keep_existing, await self.shards())

    def _keep_existing(self, listed: Collection[int]) -> set[int]:
        """Returns the listed shards that exist. A database may list one only for another file, such as a journal."""
        recorded, existing = self.stored.list_ids(), set()
        for shard_id in listed:
            look = self._checks.exists if shard_id in recorded else self._checks.record
            with suppress(ShardUnavailable):  # The search checks a recorded shard again, and logs that error.
                if look(shard_id):
                    existing.add(shard_id)
        return existing

    async def check(self, shard_id: int) -> None:
        await self._checks.threads.run(self._checks.check, shard_id)
