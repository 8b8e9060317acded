"""`JoinedMerges`: stores the writes that wait for the same shard with one call of the storage."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from etcdmeta.dataplane.storage.calls import StorageCalls, outlast
from etcdmeta.dataplane.storage.hangs import Call
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.errors import EtcdMetaError
from etcdmeta.hang_timer import HangTimer
from etcdmeta.node.bisection import Bisection
from etcdmeta.node.data.batches import NO_ROWS, Batch
from etcdmeta.node.data.pages import PageBudget

_SLOWEST_BYTES_PER_SECOND = 1_000_000
"""A merge of large values gets the extra time that they would need at this speed."""


@dataclass(slots=True, eq=False)
class _Write:
    """``call``: the latest one that has got its rows."""

    rows: Batch
    result: asyncio.Future[None] = field(default_factory=asyncio.Future)
    call: HangTimer[None] | None = None


@dataclass(slots=True, eq=False)
class _Page:
    """The writes of one call. ``share``: how much of a page they fill; it is measured only once another one comes."""

    writes: list[_Write]
    share: float | None = None

    def try_to_add(self, write: _Write, budget: PageBudget) -> bool:
        if self.share is None:
            self.share = sum(budget.measure(own.rows) for own in self.writes)
        share = self.share + budget.measure(write.rows)
        if share > 1:
            return False
        self.writes.append(write)
        self.share = share
        return True


class JoinedMerges:
    """Belongs to one event loop. No write waits for others to come: a call takes those that are there at its turn.

    ``store`` gets the id of a shard and the rows of some writes, in a thread. ``find_budget`` returns the size of a
    shard's pages.
    """

    def __init__(
        self,
        calls: StorageCalls,
        store: Callable[[int, Sequence[Batch]], None],
        find_budget: Callable[[int], PageBudget],
    ) -> None:
        self._calls = calls
        self._store = store
        self._find_budget = find_budget
        self._open: dict[int, _Page] = {}
        """By shard id, the newest page that still waits for its turn."""
        self._tasks: set[asyncio.Task[None]] = set()
        """Keeps references to them, as asyncio requires."""

    async def merge(self, shard_id: int, rows: Batch) -> None:
        """Returns or raises what `StorageCalls.run` would for these rows alone, and is cancelled in the same way."""
        write = _Write(rows)
        page = self._open.get(shard_id)
        if page is None or not page.try_to_add(write, self._find_budget(shard_id)):
            self._open[shard_id] = self._begin(shard_id, write)
        try:
            await write.result
        except asyncio.CancelledError:
            write.rows = NO_ROWS  # Its page may wait for long, and nothing counts these bytes any more.
            if write.call is not None:
                await outlast(write.call)
            raise

    def _begin(self, shard_id: int, write: _Write) -> _Page:
        page = _Page([write])
        task = asyncio.create_task(self._run(shard_id, page))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return page

    async def _run(self, shard_id: int, page: _Page) -> None:
        search = Bisection(await self._try_to_store(shard_id, page), has_failed=True)
        for halves in search:
            tries = [self._try_to_store(shard_id, _Page(list(half))) for half in halves]
            for failed in await asyncio.gather(*tries):
                search.split(failed)

    async def _try_to_store(self, shard_id: int, page: _Page) -> list[_Write]:
        """Returns the writes that have failed together. All others get their results."""
        turn = Call("merge", shard_id, Purpose.WRITE)
        try:
            await self._calls.take_turn(turn)
        except EtcdMetaError as refusal:
            _end(page.writes, refusal)
            return []
        finally:
            if self._open.get(shard_id) is page:
                del self._open[shard_id]
        if writes := [write for write in page.writes if not write.result.done()]:
            return await self._store_in_turn(shard_id, writes)
        self._calls.end_turn(turn)
        return []

    async def _store_in_turn(self, shard_id: int, writes: list[_Write]) -> list[_Write]:
        try:
            await self._call(shard_id, writes)
        except Exception as error:  # noqa: BLE001 - the callers raise it
            if len(writes) > 1:
                # The rows of any one write may be the cause. An error for the others would get this owner marked.
                return writes
            _end(writes, error)
        else:
            _end(writes, None)
        return []

    async def _call(self, shard_id: int, writes: Sequence[_Write]) -> None:
        batches = [write.rows for write in writes]
        call = make_merge_call(shard_id, batches, Purpose.WRITE)
        timer = self._calls.start(call, partial(self._store, shard_id, batches))
        for write in writes:
            write.call = timer
        await self._calls.finish(call, timer)


def make_merge_call(shard_id: int, batches: Sequence[Batch], purpose: Purpose) -> Call:
    size = sum(rows.nbytes for rows in batches)
    return Call("merge", shard_id, purpose, extra_seconds=size // _SLOWEST_BYTES_PER_SECOND)


def _end(writes: Sequence[_Write], error: Exception | None) -> None:
    for write in writes:
        if write.result.done():  # Its sender has left.
            continue
        if error is None:
            write.result.set_result(None)
        else:
            write.result.set_exception(error)
