"""`JoinedMerges`: stores the writes that wait for the same shard with one call of the storage."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from etcdmeta.errors import EtcdMetaError
from etcdmeta.hang_timer import HangTimer
from etcdmeta.node.data.batches import Batch
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.storage.calls import StorageCalls, outlast
from etcdmeta.node.storage.hangs import Call
from etcdmeta.node.storage.turns import Purpose

_SLOWEST_BYTES_PER_SECOND = 1_000_000
"""A merge of large values gets the extra time that they would need at this speed."""


@dataclass(slots=True, eq=False)
class _Write:
    """``call``: the latest one that has got its rows."""

    rows: Batch
    result: asyncio.Future[None] = field(default_factory=asyncio.Future)
    call: HangTimer[None] | None = None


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
        self._open: dict[int, list[_Write]] = {}
        """By shard id, the writes of a call that still waits for its turn, and takes further ones."""
        self._tasks: set[asyncio.Task[None]] = set()
        """Keeps references to them, as asyncio requires."""

    async def merge(self, shard_id: int, rows: Batch) -> None:
        """Returns or raises what `StorageCalls.run` would for these rows alone, and is cancelled in the same way."""
        write = _Write(rows)
        self._add(shard_id, [write])
        try:
            await write.result
        except asyncio.CancelledError:
            if write.call is not None:
                await outlast(write.call)
            raise

    def _add(self, shard_id: int, writes: list[_Write]) -> None:
        """Lets the writes join the shard's next call."""
        if shard_id in self._open:
            self._open[shard_id] += writes
        else:
            self._open[shard_id] = writes
            self._begin(shard_id, writes)

    def _begin(self, shard_id: int, writes: list[_Write]) -> None:
        task = asyncio.create_task(self._run(shard_id, writes))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _run(self, shard_id: int, writes: list[_Write]) -> None:
        try:
            page = await self._take_page(shard_id, writes)
        except EtcdMetaError as refusal:
            _end(writes, refusal)
            return
        if not page:
            return
        try:
            await self._call(shard_id, page)
        except Exception as error:  # noqa: BLE001 - the callers raise it
            if len(page) == 1:
                _end(page, error)
                return
            # The rows of any one write may be the cause. An error for the others would get this owner marked.
            middle = len(page) // 2
            self._begin(shard_id, page[:middle])
            self._begin(shard_id, page[middle:])
        else:
            _end(page, None)

    async def _take_page(self, shard_id: int, writes: list[_Write]) -> list[_Write]:
        """Waits for the shard's turn, and returns the writes that fit into one call. Without any, it ends the turn."""
        call = Call("merge", shard_id, Purpose.WRITE)
        try:
            await self._calls.take_turn(call)
        finally:
            if self._open.get(shard_id) is writes:
                del self._open[shard_id]
        waiting = [write for write in writes if not write.result.done()]
        if not waiting:
            self._calls.end_turn(call)
            return []
        count = self._find_budget(shard_id).count_first_batches([write.rows for write in waiting])
        if rest := waiting[count:]:
            self._add(shard_id, rest)
        return waiting[:count]

    async def _call(self, shard_id: int, page: Sequence[_Write]) -> None:
        batches = [write.rows for write in page]
        call = make_merge_call(shard_id, batches, Purpose.WRITE)
        timer = self._calls.start(call, partial(self._store, shard_id, batches))
        for write in page:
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
