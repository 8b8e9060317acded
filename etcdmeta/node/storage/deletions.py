"""`LocalDeletions`: stores the tombstones of this node's shards, and has the storage erase the rows that they cover."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from functools import partial

from etcdmeta import clock
from etcdmeta.dataplane.storage.calls import StorageCalls, make_stopping_refusal
from etcdmeta.dataplane.storage.hangs import LONG_CALL_SECONDS, Call
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.errors import EtcdMetaError, ShardUnavailable
from etcdmeta.node.data.tombstones import Tombstone
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.erasure import REPEAT_SECONDS, Erasure, Step
from etcdmeta.node.storage.tombstone_file import TombstoneFile
from etcdmeta.node.times import NodeTimes
from etcdmeta.supervision import Supervisor

_MAX_RUNNING_ERASURES = 2
"""Each may have a file of its shard in memory."""


class LocalDeletions:
    """Stores tombstones, and runs the erasures. Its methods raise only `ShardUnavailable`."""

    def __init__(self, catalog: ShardCatalog, calls: StorageCalls, times: NodeTimes, supervisor: Supervisor) -> None:
        self._catalog = catalog
        self._calls = calls
        self._times = times
        self._supervisor = supervisor
        self._erasures: dict[int, asyncio.Task[None]] = {}
        self._slots = asyncio.Semaphore(_MAX_RUNNING_ERASURES)
        self._progress_at: dict[int, float] = {}
        self._deferred_at: dict[int, float] = {}

    def close(self) -> None:
        for task in self._erasures.values():
            task.cancel()

    def find_missing_method(self) -> str:
        """Names a method for deletions that the storage lacks, or one that has some of its shards as rows."""
        return next(filter(None, (each.missing_for_deletions for each in self._catalog.list_abilities())), "")

    # --- Tombstones

    async def list_tombstones(self, shard_id: int, *, may_be_damaged: bool = False) -> list[Tombstone]:
        """Returns a shard's tombstones. Each export asks, so one that is known to have none waits for no turn."""
        shard = CheckedShard(self._catalog, shard_id)
        known = shard.known.tombstones
        if known is not None and not known.all and not known.damage:
            return []

        def list_tombstones() -> list[Tombstone]:
            file = shard.check_tombstones()
            if not may_be_damaged:
                shard.require_tombstones()
            return list(file.all)

        return await self._calls.run(Call("stat", shard_id, Purpose.READ), list_tombstones)

    async def add(self, shard_id: int, tombstones: Sequence[Tombstone]) -> None:
        """Stores tombstones durably. From then on no answer has their rows, which are erased in the background."""
        if method := self.find_missing_method():
            raise ShardUnavailable(
                f"shard {shard_id} has deleted points, but the storage lacks {method}()",
                value=method,
                remedy="implement it; see `etcdmeta help deleting`",
            )

        shard = CheckedShard(self._catalog, shard_id)

        def add() -> None:
            shard.open()  # Only a shard that the storage lists is ever dropped.
            shard.check_tombstones().add(tombstones)

        if tombstones:
            await self._calls.run(Call("fsync", shard_id, Purpose.WRITE), add)
            if shard_id not in self._deferred_at:
                self._start_erasure(shard_id)

    async def load_tombstones(self, shard_id: int) -> TombstoneFile:
        """Returns the file, only for reading its ``damage`` and ``awaited``. Only the first call takes a turn."""
        shard = CheckedShard(self._catalog, shard_id)
        return shard.known.tombstones or await self._calls.run(Call("stat", shard_id, Purpose.READ), shard.tombstones)

    async def change_awaited(self, shard_id: int, choose: Callable[[TombstoneFile], Iterable[int]]) -> None:
        """Replaces `TombstoneFile.awaited` durably. ``choose`` may be called twice, and must not block."""
        shard = CheckedShard(self._catalog, shard_id)
        known = await self.load_tombstones(shard_id)

        def change() -> None:
            file = shard.tombstones()
            file.set_awaited(choose(file))

        if set(choose(known)) != known.awaited:
            await self._calls.run(Call("fsync", shard_id, Purpose.WRITE), change)

    # --- Erasing

    def defer_erasure(self, shard_id: int) -> None:
        """Lets the next tombstones share one erasure, which begins with `await_erasure` or `resume_erasures`."""
        self._deferred_at[shard_id] = clock.monotonic()

    def resume_erasures(self) -> None:
        """Starts the erasures that a crash, an error or damage has interrupted, or that were deferred a while ago."""
        recent = clock.monotonic() - self._times.file_search
        self._deferred_at = {shard_id: time for shard_id, time in self._deferred_at.items() if time > recent}
        for shard_id in self._catalog.find_unerased():
            if shard_id not in self._deferred_at:
                self._start_erasure(shard_id)

    async def await_erasure(self, shard_id: int) -> AsyncGenerator[Working, None]:
        """Waits until the files have no deleted rows. Raises if that fails, or stands still.

        It does not wait for later tombstones, which may never stop coming. It does wait for the files that a source
        is sending, because that may have read them before its own erasure.
        """
        self._deferred_at.pop(shard_id, None)
        while shard_id in self._catalog.receiving:
            await asyncio.sleep(self._times.keep_alive)
            yield WORKING
        count = len(await self.list_tombstones(shard_id))
        file = self._catalog.peek(shard_id).tombstones
        if file is None or file.has_erased(count):
            return
        task = self._start_erasure(shard_id)
        while True:
            await asyncio.wait([task], timeout=self._times.keep_alive)
            if file.has_erased(count):
                return
            if task.done():
                break
            if self._stands_still(shard_id):
                raise ShardUnavailable("the storage makes no progress in erasing deleted rows", value=shard_id)
            yield WORKING
        if task.cancelled():
            raise make_stopping_refusal()
        task.result()

    async def run_between_erasures(self, shard_id: int, take_step: Callable[[], Awaitable[bool]]) -> bool:
        """Takes a step of work in the background. Such a step returns False at the end, and while rows are not erased.

        After a short erasure, it tries again at once. Otherwise each deletion would cost that work a whole round.
        It is not for the first step, or a round would wait for each of the many shards of one deletion.
        """
        if await take_step():
            return True
        if (erasure := self._erasures.get(shard_id)) is None:
            return False
        await asyncio.wait([erasure], timeout=self._times.check)
        return erasure.done() and await take_step()

    def _start_erasure(self, shard_id: int) -> asyncio.Task[None]:
        if shard_id not in self._erasures:
            task = self._erasures[shard_id] = asyncio.create_task(self._erase_all(shard_id))
            task.add_done_callback(self._take_error)
        return self._erasures[shard_id]

    def _take_error(self, task: asyncio.Task[None]) -> None:
        """`resume_erasures` tries again. Errors of the storage are in the log already."""
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, EtcdMetaError):
            self._supervisor.note_failure("erasing deleted rows", error, retry_in=self._times.file_search)

    async def _erase_all(self, shard_id: int) -> None:
        """Erases until no tombstone is left. Those that arrive during one erasure share the next one."""
        try:
            while (file := self._catalog.peek(shard_id).tombstones) is not None and not file.is_erased:
                if shard_id in self._catalog.receiving:  # Each further file would make the erasure begin again.
                    self._progress_at[shard_id] = clock.monotonic()
                    await asyncio.sleep(REPEAT_SECONDS)
                else:
                    await self._erase(shard_id)
        finally:
            del self._erasures[shard_id]
            self._progress_at.pop(shard_id, None)

    async def _erase(self, shard_id: int) -> None:
        """Runs one `Erasure`. While that waits, it leaves its slot to those of other shards."""
        call = Call("erase_rows", shard_id, Purpose.BACKGROUND, LONG_CALL_SECONDS, ends_at_hang=True)
        self._progress_at.pop(shard_id, None)
        erasure: Erasure | None = None
        while True:
            async with self._slots:
                self._progress_at.setdefault(shard_id, clock.monotonic())
                if erasure is None:
                    erasure = await self._calls.run(call, partial(Erasure, CheckedShard(self._catalog, shard_id)))
                while (step := await self._calls.run(call, erasure.take_step)) is Step.GOES_ON:
                    self._progress_at[shard_id] = clock.monotonic()
            if step is Step.DONE:
                return
            await asyncio.sleep(REPEAT_SECONDS)

    def _stands_still(self, shard_id: int) -> bool:
        """Returns whether an erasure makes no progress. One that waits for a slot gets on while any other does."""
        now = clock.monotonic()
        progress_at = self._progress_at.get(shard_id, max(self._progress_at.values(), default=now))
        return now - progress_at >= self._times.erasure_stall
