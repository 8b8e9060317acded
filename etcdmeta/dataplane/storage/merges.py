"""`JoinedMerges`: stores the writes that wait for the same shard with one call of the storage."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Generic, TypeVar

from etcdmeta.dataplane.bisection import Bisection
from etcdmeta.dataplane.storage.calls import StorageCalls
from etcdmeta.dataplane.storage.hangs import Call
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.errors import EtcdMetaError
from etcdmeta.hang_timer import HangTimer

Items = TypeVar("Items")
"""The data of one write."""

_SLOWEST_BYTES_PER_SECOND = 1_000_000
"""A merge of large values gets the extra time that they would need at this speed."""


@dataclass(slots=True, eq=False)
class _Write(Generic[Items]):
    """``items``: None once its sender has left. ``call``: the latest one that has got them."""

    items: Items | None
    result: asyncio.Future[None] = field(default_factory=asyncio.Future)
    call: HangTimer[None] | None = None


@dataclass(slots=True, eq=False)
class _Page(Generic[Items]):
    """The writes of one call. ``share``: how much of a page they fill; it is measured only once another one comes."""

    writes: list[_Write[Items]]
    share: float | None = None

    def try_to_add(self, write: _Write[Items], measure: Callable[[Items], float]) -> bool:
        if self.share is None:
            self.share = sum(map(measure, _list_items(self.writes)))
        share = self.share + sum(map(measure, _list_items([write])))
        if share > 1:
            return False
        self.writes.append(write)
        self.share = share
        return True


class JoinedMerges(Generic[Items]):
    """Belongs to one event loop. No write waits for others to come: a call takes those that are there at its turn.

    - ``store`` gets the id of a shard and the items of some writes, in a thread. ``method`` is its name in the log.
    - ``measure`` returns which part of one call for a shard the items fill. A whole call is 1.
    """

    def __init__(
        self,
        calls: StorageCalls,
        method: str,
        store: Callable[[int, Sequence[Items]], None],
        measure: Callable[[int, Items], float],
        count_bytes: Callable[[Items], int],
    ) -> None:
        self._calls = calls
        self._method = method
        self._store = store
        self._measure = measure
        self._count_bytes = count_bytes
        self._open: dict[int, _Page[Items]] = {}
        """By shard id, the newest page that still waits for its turn."""
        self._tasks: set[asyncio.Task[None]] = set()
        """Keeps references to them, as asyncio requires."""

    async def merge(self, shard_id: int, items: Items) -> None:
        """Returns or raises what `StorageCalls.run` would for these items alone, and is cancelled in the same way."""
        write = _Write(items)
        page = self._open.get(shard_id)
        if page is None or not page.try_to_add(write, partial(self._measure, shard_id)):
            self._open[shard_id] = self._begin(shard_id, write)
        try:
            await write.result
        except asyncio.CancelledError:
            write.items = None  # Its page may wait for long, and nothing counts these bytes any more.
            if write.call is not None:
                await self._calls.outlast(write.call)
            raise

    def _begin(self, shard_id: int, write: _Write[Items]) -> _Page[Items]:
        page = _Page([write])
        task = asyncio.create_task(self._run(shard_id, page))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return page

    async def _run(self, shard_id: int, page: _Page[Items]) -> None:
        search = Bisection(await self._try_to_store(shard_id, page), has_failed=True)
        for halves in search:
            tries = [self._try_to_store(shard_id, _Page(list(half))) for half in halves]
            for failed in await asyncio.gather(*tries):
                search.split(failed)

    async def _try_to_store(self, shard_id: int, page: _Page[Items]) -> list[_Write[Items]]:
        """Returns the writes that have failed together. All others get their results."""
        turn = Call(self._method, shard_id, Purpose.WRITE)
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

    async def _store_in_turn(self, shard_id: int, writes: list[_Write[Items]]) -> list[_Write[Items]]:
        try:
            await self._call(shard_id, writes)
        except Exception as error:  # noqa: BLE001 - the callers raise it
            if len(writes) > 1:
                # The items of any one write may be the cause. An error for the others would get this owner marked.
                return writes
            _end(writes, error)
        else:
            _end(writes, None)
        return []

    async def _call(self, shard_id: int, writes: Sequence[_Write[Items]]) -> None:
        batches = _list_items(writes)
        call = make_merge_call(self._method, shard_id, sum(map(self._count_bytes, batches)), Purpose.WRITE)
        timer = self._calls.start(call, partial(self._store, shard_id, batches))
        for write in writes:
            write.call = timer
        await self._calls.finish(call, timer)


def make_merge_call(method: str, shard_id: int, size: int, purpose: Purpose) -> Call:
    """Makes a call that stores ``size`` bytes."""
    return Call(method, shard_id, purpose, extra_seconds=size // _SLOWEST_BYTES_PER_SECOND, stores=True)


def _list_items(writes: Sequence[_Write[Items]]) -> list[Items]:
    return [write.items for write in writes if write.items is not None]


def _end(writes: Sequence[_Write[Items]], error: Exception | None) -> None:
    for write in writes:
        if write.result.done():  # Its sender has left.
            continue
        if error is None:
            write.result.set_result(None)
        else:
            write.result.set_exception(error)
