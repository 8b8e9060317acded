"""`DigestSaver`: saves the digests of this node's shards in the background, so that catching up can skip windows."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

from etcdmeta import clock
from etcdmeta.errors import EtcdMetaError, RecordUnreadable
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.size_record import ShardSize
from etcdmeta.model.states import OwnerStatus
from etcdmeta.node.data.windows import Windows
from etcdmeta.node.storage.rests import rest_after_step
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.times import NodeTimes
from etcdmeta.store import MetaStore
from etcdmeta.threads import run_in_thread

MIN_SHARD_BYTES = 1_000_000
"""All rows of a smaller shard are compared in a moment, and its digests would take much memory for its size."""


class DigestSaver:
    """Works on one shard at a time. ``is_writing``: whether the node has a write. ``now``: the cluster's time."""

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        shards: LocalShards,
        is_writing: Callable[[], bool],
        now: Callable[[], int],
        times: NodeTimes,
    ) -> None:
        self._store = store
        self._node_id = node_id
        self._shards = shards
        self._is_writing = is_writing
        self._now = now
        self._times = times
        self.is_working = False
        self._earlier_bytes: dict[int, int] = {}
        """For a storage that does not know its sizes: what each shard had before this process stored rows in it."""

    async def run(self) -> None:
        """Runs until it is cancelled. Errors of the storage are in the log, and the next round tries again."""
        is_unfinished = False
        while True:
            if not is_unfinished:
                await asyncio.sleep(self._times.quiet_window)
            is_unfinished = False
            self.is_working = True
            try:
                with suppress(EtcdMetaError):
                    is_unfinished = await self._run_round()
            finally:
                self.is_working = False

    async def _run_round(self) -> bool:
        """Returns whether a shard has used up its time.

        Of the shards without writes, only one may do that. Otherwise many old ones would hold up those with writes.
        """
        sizes = await self._shards.sizes.measure_all()
        self._earlier_bytes = {shard_id: size for shard_id, size in self._earlier_bytes.items() if shard_id in sizes}
        is_unfinished = is_cold_unfinished = False
        for shard_id, windows in (await run_in_thread(self._find_shards, sizes)).items():
            is_cold = not self._shards.count_stored_bytes(shard_id)
            if is_cold and is_cold_unfinished:
                continue
            with suppress(EtcdMetaError):
                is_large = sizes[shard_id] is not None or await self._has_many_rows(shard_id)
                if is_large and await self._scan(shard_id, windows):
                    is_unfinished = True
                    is_cold_unfinished |= is_cold
        await self._shards.digests.write_file()
        return is_unfinished

    def _find_shards(self, sizes: Mapping[int, ShardSize | None]) -> dict[int, Windows]:
        """Returns the shards that may need digests, the newest first."""
        found = {}
        for shard_id in sorted(sizes, reverse=True):
            measured, known = sizes[shard_id], self._shards.digests.saved.find(shard_id)
            size = None if measured is None else measured.bytes
            if size is None and known is None:
                size = self._estimate_bytes(shard_id)
            is_small = size is not None and size < MIN_SHARD_BYTES
            is_complete = known is not None and known.is_complete
            if not (is_small or is_complete) and (windows := self._find_windows(shard_id)) is not None:
                found[shard_id] = windows
        return found

    def _find_windows(self, shard_id: int) -> Windows | None:
        """Returns None unless this node serves the shard, and another owner could catch up from it."""
        found = None
        with suppress(RecordUnreadable):  # The store reports it, and it must not hold up the other shards.
            found = find_live_shard(self._store.latest(), shard_id)
        if found is None:
            return None
        group, shard = found
        owner = shard.owner(self._node_id)
        if owner is None or not owner.has_intact_copy or sum(map(_is_lasting, shard.owners)) < 2:
            return None
        return Windows.of_group(group.start, group.end)

    async def _has_many_rows(self, shard_id: int) -> bool:
        """Reads the beginning of the shard once, and from then on counts what is stored."""
        shards = self._shards
        if shards.digests.saved.find(shard_id) is not None:
            return True
        if shard_id not in self._earlier_bytes:
            stored, began = shards.count_stored_bytes(shard_id), clock.monotonic()
            self._earlier_bytes[shard_id] = await shards.digests.measure_rows(shard_id, MIN_SHARD_BYTES) - stored
            await self._rest(clock.monotonic() - began, is_repeated=True)  # Each start does this again.
        return (self._estimate_bytes(shard_id) or 0) >= MIN_SHARD_BYTES

    def _estimate_bytes(self, shard_id: int) -> int | None:
        """None until `_has_many_rows` has read the shard."""
        earlier = self._earlier_bytes.get(shard_id)
        return None if earlier is None else earlier + self._shards.count_stored_bytes(shard_id)

    async def _scan(self, shard_id: int, windows: Windows) -> bool:
        """Returns whether it has stopped early, to give the other shards their turn."""
        digests, quiet = self._shards.digests, self._times.quiet_window
        scan = digests.make_scan(shard_id, windows, self._now(), quiet)
        take_step = partial(digests.run_step, shard_id, scan.take_step)
        deadline = clock.monotonic() + quiet
        began = clock.monotonic()
        has_more = await digests.run_step(shard_id, scan.begin)
        while has_more:
            saved_before = scan.saved_windows
            has_more = await self._shards.deletions.run_between_erasures(shard_id, take_step)
            await self._rest(clock.monotonic() - began, is_repeated=scan.is_repeating)
            began = clock.monotonic()
            # Only at the end of a window, or one that takes longer than this would never get its digest.
            if scan.saved_windows > saved_before and began > deadline:
                return True
        return False

    async def _rest(self, worked_seconds: float, *, is_repeated: bool) -> None:
        """Work that can come again without end gets the long rest. Other work must keep up with the writes."""
        if is_repeated:
            await asyncio.sleep(min(worked_seconds, self._times.hang) * self._times.rest_per_work)
        else:
            await rest_after_step(worked_seconds, self._is_writing, self._times)


def _is_lasting(owner: ShardOwner) -> bool:
    """A shard with one owner has two while it moves. Digests would only slow that down."""
    is_first_copy = owner.status == OwnerStatus.COPYING and not owner.has_served
    return not is_first_copy and owner.status != OwnerStatus.LEAVING
