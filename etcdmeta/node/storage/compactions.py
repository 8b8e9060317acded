"""`LocalCompactions`: lets the storage compact its shards in the background, one short step at a time."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from etcdmeta import clock
from etcdmeta.dataplane.storage.calls import StorageCalls
from etcdmeta.dataplane.storage.hangs import Call
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.errors import EtcdMetaError
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.deletions import LocalDeletions
from etcdmeta.node.storage.rests import rest_after_step
from etcdmeta.node.times import NodeTimes
from etcdmeta.throttle import Throttle

_IDLE_SHARDS_PER_ROUND = 20
"""So many are asked again although their rows have not changed. They may have lacked room, or have lost an index."""
_PAUSE_SECONDS = 120.0
"""For so long after its last change, a shard whose size is not settled is asked in each round. It may await a pause."""


class _Wait(NamedTuple):
    """With this count of changes, a shard is asked in each round until this time."""

    changes: int
    until: float


class LocalCompactions:
    """Has one call running at a time. Shards take turns, so several may have unfinished work."""

    def __init__(self, catalog: ShardCatalog, calls: StorageCalls, deletions: LocalDeletions, times: NodeTimes) -> None:
        self._catalog = catalog
        self._calls = calls
        self._deletions = deletions
        self._times = times
        self._finished_at: dict[int, int] = {}
        """The shards that had nothing left to do, with their count of changes then, in the order of asking."""
        self._unsettled: dict[int, _Wait] = {}
        self._failed: dict[int, Throttle] = {}
        """An error may come at the end of long work, and again at each try."""

    @property
    def is_wanted(self) -> bool:
        return self._catalog.abilities.compacts

    async def run(self, is_busy: Callable[[], bool]) -> None:
        """Runs until it is cancelled, slowly while the node ``is_busy``. After an error, a later round tries again."""
        is_unfinished = False
        while True:
            if not is_unfinished:
                await asyncio.sleep(self._times.file_search)
            is_unfinished = False
            with suppress(EtcdMetaError):
                is_unfinished = await self._run_round(is_busy)

    async def _run_round(self, is_busy: Callable[[], bool]) -> bool:
        """Returns whether a shard has used up its time.

        Each shard with writes has its own time. All others share one, so that many old shards cannot hold those up.
        """
        due = await self._calls.run(Call("shards", None, Purpose.BACKGROUND, ends_at_hang=True), self._find_due)
        written = [shard_id for shard_id in due if self._catalog.peek(shard_id).merges]
        unwritten = [shard_id for shard_id in due if not self._catalog.peek(shard_id).merges]
        is_unfinished = False
        for sharing in [*([shard_id] for shard_id in written), unwritten]:
            deadline = clock.monotonic() + self._times.file_search
            for shard_id in sharing:
                if await self._compact(shard_id, deadline, is_busy):
                    is_unfinished = True
                    break
        return is_unfinished

    def _find_due(self) -> list[int]:
        """Blocks. Returns the newest shard first."""
        changes = {shard_id: self._catalog.peek(shard_id).changes for shard_id in self._catalog.recorded.list_ids()}
        unchanged = [shard_id for shard_id, count in self._finished_at.items() if changes.get(shard_id) == count]
        # Those that were asked longest ago become due, so that all get their turn.
        self._finished_at = {shard_id: changes[shard_id] for shard_id in unchanged[_IDLE_SHARDS_PER_ROUND:]}
        self._unsettled = {shard_id: wait for shard_id, wait in self._unsettled.items() if shard_id in changes}
        self._failed = {shard_id: rest for shard_id, rest in self._failed.items() if rest.is_resting}
        return sorted(changes.keys() - self._finished_at.keys() - self._failed.keys(), reverse=True)

    async def _compact(self, shard_id: int, deadline: float, is_busy: Callable[[], bool]) -> bool:
        """Returns whether it has stopped at the deadline."""
        shard = CheckedShard(self._catalog, shard_id)
        call = Call("take_compaction_step", shard_id, Purpose.BACKGROUND, ends_at_hang=True)
        take_step = take_plain_step = partial(self._calls.run, call, shard.take_compaction_step)
        changes, first_began = shard.known.changes, clock.monotonic()
        began = first_began
        try:
            while not self._is_in_transfer(shard_id):
                if not await take_step():
                    if not await self._awaits_pause(shard_id, changes):
                        self._finished_at[shard_id] = changes
                    break
                take_step = partial(self._deletions.run_between_erasures, shard_id, take_plain_step)
                await rest_after_step(clock.monotonic() - began, is_busy, self._times)
                began = clock.monotonic()
                if began > deadline:
                    return True
        except EtcdMetaError:
            self._failed[shard_id] = Throttle()
            self._failed[shard_id].rest_after(clock.monotonic() - first_began)
        return False

    async def _awaits_pause(self, shard_id: int, changes: int) -> bool:
        """Whether a storage that has nothing to do now may have work soon, although the shard does not change."""

        def is_unsettled() -> bool:
            with suppress(Exception):  # `LocalSizes` logs that.
                return self._catalog.is_size_settled(shard_id) is False
            return False

        wait = self._unsettled.pop(shard_id, None)
        call = Call("is_size_settled", None, Purpose.BACKGROUND, ends_at_hang=True)
        if not await self._calls.run(call, is_unsettled):
            return False
        if wait is None or wait.changes != changes:
            wait = _Wait(changes, until=clock.monotonic() + _PAUSE_SECONDS)
        self._unsettled[shard_id] = wait
        return clock.monotonic() < wait.until

    def _is_in_transfer(self, shard_id: int) -> bool:
        """Whether a copy may still need the shard's files as they are. It would fetch a compacted file again."""
        last_transfer_at = self._catalog.last_transfer_at
        if clock.monotonic() < last_transfer_at.get(shard_id, -math.inf) + self._times.compaction_after_copy:
            return True
        last_transfer_at.pop(shard_id, None)
        return False
