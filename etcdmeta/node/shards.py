"""`LocalShards`: calls the author's storage from the node's event loop, one call for a shard at a time."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from etcdmeta.errors import EtcdMetaError, PointsRefused, ShardDamaged, ShardUnavailable
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.checked_storage import CheckedStorage
from etcdmeta.node.digests import Comparison, RowDigest
from etcdmeta.node.rows import FIRST_KEY, Row, RowKey, compute_checksum, key_before
from etcdmeta.node.salvage import read_valid_page, salvage
from etcdmeta.node.storage import ShardStorage
from etcdmeta.node.threads import StorageThreads

log = logging.getLogger("etcdmeta.node")

T = TypeVar("T")

PAGE_ROWS = 2000
_MAX_THREADS = 32
_LOG_INTERVAL_SECONDS = 60.0
"""How often the same kind of failure is logged, whichever shards it concerns."""
_MIN_LOOK_SECONDS = 10.0
_SHARDS_PER_SECOND = 1000
"""With many shards, the search for vanished files pauses for longer, because it lists them all."""


class LocalShards:
    """Belongs to one event loop. Its methods raise only `ShardUnavailable` and `PointsRefused`.

    ``on_damage`` gets the id of each shard that turns out to be damaged, and the reason. It runs in a thread.
    """

    def __init__(self, storage: ShardStorage, on_damage: Callable[[int, str], None]) -> None:
        self._checked = CheckedStorage(storage, on_damage)
        self._threads = StorageThreads(_MAX_THREADS)
        self._closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._locks: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()
        self._next_log_times: dict[tuple[str, type], float] = {}
        """By the method of the storage and the type of its error."""

    def close(self) -> None:
        """All methods fail from now on, also those that are waiting. Calls of the storage that are running continue."""
        self._closed.set_result(None)
        self._threads.close()

    def join(self) -> None:
        """Blocks until no call of the storage is running. Any thread may call this after `close`."""
        self._threads.join()

    async def merge(self, shard_id: int, rows: Sequence[Row]) -> None:
        """Gives the rows their checksums. Returns when they are durable."""

        def merge() -> None:
            checked = [Row(r.time, r.series, r.field, r.version, r.value, compute_checksum(r)) for r in rows]
            self._checked.merge(shard_id, checked)

        if rows:
            await self._call(shard_id, "merge", merge)

    async def merge_copied(self, shard_id: int, rows: Sequence[Row]) -> None:
        """The rows keep the checksums of their source. One that has none gets none: it may have changed there."""
        if rows:
            await self._call(shard_id, "merge", partial(self._checked.merge, shard_id, rows))

    def pages(self, shard_id: int, start: int, end: int) -> AsyncGenerator[list[Row], None]:
        """The rows of a time range, in the order of their keys. Writes continue between the pages."""
        return self._scan(shard_id, key_before(start), end)

    async def pages_between(self, shard_id: int, after: RowKey, last: RowKey | None) -> AsyncGenerator[list[Row], None]:
        """Like `pages`, for the rows with ``after < key <= last``. None stands for the end of the shard."""
        end = MAX_TIME if last is None else min(last.time + 1, MAX_TIME)
        async with aclosing(self._scan(shard_id, after, end)) as pages:
            async for page in pages:
                if last is None or page[-1].key < last:
                    yield page
                    continue
                if rows := [row for row in page if row.key <= last]:
                    yield rows
                return

    async def _scan(self, shard_id: int, start: RowKey, end: int) -> AsyncGenerator[list[Row], None]:
        after = start
        while rows := await self._call(shard_id, "scan", partial(self._checked.scan, shard_id, after, end, PAGE_ROWS)):
            after = rows[-1].key
            yield rows
        if after == start:
            await self._call(shard_id, "scan", partial(self._checked.check_not_emptied, shard_id))

    async def valid_pages(self, shard_id: int) -> AsyncGenerator[list[Row], None]:
        """All rows of a shard that can be read and are intact. Damage is reported, and raises no error."""
        read_page, after = partial(read_valid_page, self._checked, shard_id, limit=PAGE_ROWS), FIRST_KEY
        while rows := await self._call(shard_id, "scan", partial(read_page, after)):
            after = rows[-1].key
            yield rows
        if after == FIRST_KEY:
            with suppress(ShardDamaged):
                await self._call(shard_id, "scan", partial(self._checked.check_not_emptied, shard_id))

    async def digest(
        self, shard_id: int, after: RowKey, counts: Sequence[int], *, checks_rows: bool
    ) -> list[RowDigest]:
        """See `CheckedStorage.digest`. Creates the shard if it has never had rows."""
        digest = partial(self._checked.digest, shard_id, after, counts, checks_rows=checks_rows)
        return await self._call(shard_id, "scan", digest)

    async def find_differences(self, shard_id: int, comparison: Comparison, *, checks_rows: bool) -> list[int]:
        """See `CheckedStorage.find_differences`."""
        find = partial(self._checked.find_differences, shard_id, comparison, checks_rows=checks_rows)
        return await self._call(shard_id, "scan", find)

    async def salvage(self, shard_id: int, *, keeps_unchecked_rows: bool) -> None:
        """Removes the damaged parts of a shard."""
        steps = salvage(self._checked, shard_id, PAGE_ROWS, keeps_unchecked_rows=keeps_unchecked_rows)
        async with self._lock(shard_id):
            while await self._run("salvage", shard_id, partial(next, steps, True)) is None:
                pass

    async def drop(self, shard_id: int) -> None:
        await self._call(shard_id, "drop", partial(self._checked.drop, shard_id))

    async def list_ids(self) -> list[int]:
        return sorted(await self._run("shards", None, self._checked.list_ids))

    async def watch_files(self) -> None:
        """Looks at each shard once, and then for files that vanish, so that damage shows before a request finds it.

        Runs until it is cancelled.
        """
        await self._check_all(self._checked.find_unopened)
        while True:
            await self._check_all(self._checked.find_vanished)
            await asyncio.sleep(max(_MIN_LOOK_SECONDS, self._checked.count_opened() / _SHARDS_PER_SECOND))

    async def _check_all(self, find: Callable[[], set[int]]) -> None:
        """Errors are in the log, and damage is reported."""
        with suppress(ShardUnavailable):
            for shard_id in sorted(await self._run("shards", None, find), reverse=True):
                with suppress(ShardUnavailable):
                    await self._call(shard_id, "scan", partial(self._checked.check, shard_id))

    def _lock(self, shard_id: int) -> asyncio.Lock:
        return self._locks.setdefault(shard_id, asyncio.Lock())

    async def _call(self, shard_id: int, method: str, work: Callable[[], T]) -> T:
        async with self._lock(shard_id):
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
        except ShardDamaged as error:  # the gate has logged it
            message = f"shard {shard_id} is damaged: {error.message}"
            remedy = f"`etcdmeta shard explain {shard_id}` shows how it heals"
            raise ShardDamaged(message, value=shard_id, remedy=remedy) from error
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
