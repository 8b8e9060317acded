"""`LocalShards`: calls the author's storage from the node's event loop, and checks what it returns."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import suppress
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from etcdmeta.errors import EtcdMetaError, PointsRefused, ShardDamaged, ShardUnavailable
from etcdmeta.node.rows import Row, RowKey, compute_checksum, find_misplaced, key_before
from etcdmeta.node.storage import ShardStorage
from etcdmeta.node.threads import StorageThreads

log = logging.getLogger("etcdmeta.node")

T = TypeVar("T")

PAGE_ROWS = 2000
_MAX_THREADS = 32
_LOG_INTERVAL_SECONDS = 60.0
"""How often the same kind of failure is logged, whichever shards it concerns."""


class LocalShards:
    """Belongs to one event loop. Its methods raise only `ShardUnavailable` and `PointsRefused`."""

    def __init__(self, storage: ShardStorage) -> None:
        self._storage = storage
        self._threads = StorageThreads(_MAX_THREADS)
        self._closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._locks: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()
        self._created: set[int] = set()
        """The shards that this process has seen. If the files of one vanish, it must fail instead of being empty."""
        self._next_log_times: dict[tuple[str, type], float] = {}
        """By the method of the storage and the type of its error."""

    def close(self) -> None:
        """All methods fail from now on, also those that are waiting. Calls of the storage that are running continue."""
        self._closed.set_result(None)
        self._threads.close()

    def join(self) -> None:
        """Blocks until no call of the storage is running. Any thread may call this after `close`."""
        self._threads.join()

    async def create(self, shard_id: int) -> None:
        """Create the shard, also if its files have vanished. This is for a copy, which then brings all its rows."""
        await self._call(shard_id, "create", lambda: self._create(shard_id))

    async def merge(self, shard_id: int, rows: Sequence[Row]) -> None:
        """Returns when the rows are durable."""

        def merge() -> None:
            self._create_at_first_use(shard_id)
            checked = [Row(r.time, r.series, r.field, r.version, r.value, compute_checksum(r)) for r in rows]
            self._storage.merge(shard_id, checked)

        if rows:
            await self._call(shard_id, "merge", merge)

    async def pages(self, shard_id: int, start: int, end: int) -> AsyncGenerator[list[Row], None]:
        """The rows of a time range, in the order of their keys. Writes continue between the pages."""
        after = key_before(start)

        def scan() -> list[Row]:
            self._create_at_first_use(shard_id)
            rows = [Row(*row) for row in self._storage.scan(shard_id, after, end, PAGE_ROWS)]
            _check_page(shard_id, rows, after, end)
            # The wire has no checksums, and a row must look the same whichever owner has answered.
            return [row if row.checksum is None else Row(*row[:-1]) for row in rows]

        while rows := await self._call(shard_id, "scan", scan):
            after = rows[-1].key
            yield rows

    async def drop(self, shard_id: int) -> None:
        def drop() -> None:
            self._created.discard(shard_id)
            self._storage.drop(shard_id)

        await self._call(shard_id, "drop", drop)

    async def list_ids(self) -> list[int]:
        return await self._run("shards", None, lambda: [int(shard_id) for shard_id in self._storage.shards()])

    def _create_at_first_use(self, shard_id: int) -> None:
        if shard_id not in self._created:
            self._create(shard_id)

    def _create(self, shard_id: int) -> None:
        self._storage.create(shard_id)
        self._created.add(shard_id)

    async def _call(self, shard_id: int, method: str, work: Callable[[], T]) -> T:
        async with self._locks.setdefault(shard_id, asyncio.Lock()):
            return await self._run(method, shard_id, work)

    async def _run(self, method: str, shard_id: int | None, work: Callable[[], T]) -> T:
        if self._closed.done():
            raise _stopping()
        call = self._threads.submit(lambda: self._explain_errors(method, shard_id, work))
        result = asyncio.wrap_future(call)
        try:
            await self._wait_unless_closed(result)
        except asyncio.CancelledError:
            call.cancel()
            # A thread cannot be interrupted. Until it ends, the caller must keep the shard's lock and stay in the gate,
            # however often it is cancelled.
            while not (result.done() or self._closed.done()):
                with suppress(asyncio.CancelledError):
                    await self._wait_unless_closed(result)
            raise
        finally:
            result.cancel()  # otherwise asyncio would log an error that nobody has waited for
        if result.cancelled():
            raise _stopping()
        return result.result()

    async def _wait_unless_closed(self, result: asyncio.Future[Any]) -> None:
        await asyncio.wait((result, self._closed), return_when=asyncio.FIRST_COMPLETED)

    def _explain_errors(self, method: str, shard_id: int | None, work: Callable[[], T]) -> T:
        try:
            return work()
        except PointsRefused:
            raise
        except BaseException as error:  # even SystemExit, which would end the event loop without a shutdown
            where = f"{method}()" if shard_id is None else f"{method}() of shard {shard_id}"
            problem = f"the storage failed in {where}: {_describe(error)}"
            if self._is_log_due(method, error):
                log.exception("%s", problem, exc_info=not isinstance(error, EtcdMetaError))
            if isinstance(error, ShardUnavailable):
                raise
            raise ShardUnavailable(problem, remedy="the log of its node has the details") from error

    def _is_log_due(self, method: str, error: BaseException) -> bool:
        """A failing disk must not flood the log."""
        kind, now = (method, type(error)), time.monotonic()
        if now < self._next_log_times.get(kind, now):
            return False
        self._next_log_times[kind] = now + _LOG_INTERVAL_SECONDS
        return True


def _stopping() -> ShardUnavailable:
    return ShardUnavailable("the node is stopping", remedy="use another owner")


def _describe(error: BaseException) -> str:
    """Leaves out foreign texts, which may contain secrets. Clients and all readers of the metadata see the result."""
    if isinstance(error, EtcdMetaError):
        return str(error)
    if isinstance(error, OSError) and isinstance(error.errno, int) and error.errno > 0:
        return os.strerror(error.errno)
    return type(error).__name__


def _check_page(shard_id: int, rows: Sequence[Row], after: RowKey, end: int) -> None:
    for row in rows:
        if row.checksum is not None and row.checksum != compute_checksum(row):
            raise ShardDamaged(
                f"a row of shard {shard_id} at the time {row.time} does not match its checksum",
                value=shard_id,
                rule="a storage returns each row exactly as it got it",
                remedy="check the disk, and that the storage replaces the checksum together with the value",
            )
    # The next page begins after the last row of this one, so a wrong order would skip rows.
    misplaced = find_misplaced(rows, after, end)
    if misplaced is not None:
        raise ShardUnavailable(
            f"scan() returned a row of shard {shard_id} at the time {misplaced.time} out of order",
            value=shard_id,
            rule="it returns each key once, ordered by time, series and field, with key > after and time < end",
            remedy="correct the storage",
        )
