"""`LocalDigests`: the saved digests of this node's shards, for its event loop."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from etcdmeta.dataplane.storage.calls import StorageCalls
from etcdmeta.dataplane.storage.hangs import Call
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.errors import ShardDamaged
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.batches import last_key
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.node.data.windows import WindowDigests, Windows
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.digest_scan import DigestScan


class LocalDigests:
    """The methods raise only `ShardUnavailable`. ``saved`` blocks, and is for threads."""

    def __init__(self, catalog: ShardCatalog, calls: StorageCalls) -> None:
        self.saved = catalog.digests
        self._catalog = catalog
        self._calls = calls

    async def list_all(self, shard_id: int) -> WindowDigests | None:
        """Returns the shard's digests, or None if it has none. It first looks whether the files are still there.

        The turn makes this wait for a write that has left the gate, and is still inside the storage.
        """
        shard = CheckedShard(self._catalog, shard_id)

        def list_all() -> WindowDigests | None:
            if not self._catalog.recorded.has(shard_id):
                self.saved.forget(shard_id)
                return None
            shard.check()
            if (damage := shard.known.files.damage) is not None:
                raise ShardDamaged(damage, value=shard_id)
            known = self.saved.find(shard_id)
            return None if known is None else known.list_all()

        if self.saved.find(shard_id) is None:
            return None
        return await self._calls.run(Call("scan", shard_id, Purpose.BACKGROUND), list_all)

    async def forget(self, shard_id: int) -> None:
        """For a copy whose rows may not be those from which its digests were made."""
        if self.saved.find(shard_id) is not None:
            await self._calls.run(Call("fsync", shard_id, Purpose.BACKGROUND), partial(self.saved.forget, shard_id))

    # --- Making digests

    def make_scan(self, shard_id: int, windows: Windows, now: int, quiet: float) -> DigestScan:
        return DigestScan(CheckedShard(self._catalog, shard_id), windows, now, quiet)

    async def run_step(self, shard_id: int, step: Callable[[], bool]) -> bool:
        """Runs a step of a `DigestScan`."""
        return await self._calls.run(_make_scan_call(shard_id), step)

    async def write_file(self) -> None:
        """See `SavedDigests.write_if_needed`."""
        if self.saved.needs_writing:
            call = Call("fsync", None, Purpose.BACKGROUND, ends_at_hang=True)
            await self._calls.run(call, self.saved.write_if_needed)

    async def measure_rows(self, shard_id: int, limit: int) -> int:
        """Returns the bytes that the shard's rows take in memory. It stops reading at ``limit`` bytes."""
        shard = CheckedShard(self._catalog, shard_id)

        def measure() -> int:
            size, after = 0, FIRST_KEY
            while size < limit and self._catalog.recorded.has(shard_id) and (page := shard.scan(after, MAX_TIME)):
                size, after = size + page.nbytes, last_key(page)
            return size

        def take_step() -> bool:
            return self._catalog.recorded.has(shard_id) and shard.take_step_before_scan(FIRST_KEY, MAX_TIME)

        return await self._calls.run_after_steps(_make_scan_call(shard_id), take_step, measure)


def _make_scan_call(shard_id: int) -> Call:
    return Call("scan", shard_id, Purpose.BACKGROUND, ends_at_hang=True)
