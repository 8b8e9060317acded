"""`LocalShards`: calls the author's storage from the node's event loop, and checks what it returns."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar
from weakref import WeakValueDictionary

from etcdmeta.errors import EtcdMetaError, PointsRefused, ShardDamaged, ShardUnavailable
from etcdmeta.node.rows import Row, RowKey, compute_checksum, find_misplaced, key_before
from etcdmeta.node.storage import ShardStorage

log = logging.getLogger("etcdmeta.node")

T = TypeVar("T")

PAGE_ROWS = 2000
_MAX_THREADS = 32


class LocalShards:
    """Belongs to one event loop. Its methods raise only `ShardUnavailable` and `PointsRefused`."""

    def __init__(self, storage: ShardStorage) -> None:
        self._storage = storage
        self._threads = ThreadPoolExecutor(_MAX_THREADS, thread_name_prefix="etcdmeta-storage")
        self._locks: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()
        self._created: set[int] = set()
        """The shards that this process has seen. If the files of one vanish, it must fail instead of being empty."""
        self._last_problem = ""

    def close(self) -> None:
        """Calls of the storage that are running continue."""
        self._threads.shutdown(wait=False)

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
            return rows

        while rows := await self._call(shard_id, "scan", scan):
            after = rows[-1].key
            yield rows

    async def drop(self, shard_id: int) -> None:
        def drop() -> None:
            self._created.discard(shard_id)
            self._storage.drop(shard_id)

        await self._call(shard_id, "drop", drop)

    async def list_ids(self) -> list[int]:
        return await self._run("shards()", lambda: [int(shard_id) for shard_id in self._storage.shards()])

    def _create_at_first_use(self, shard_id: int) -> None:
        if shard_id not in self._created:
            self._create(shard_id)

    def _create(self, shard_id: int) -> None:
        self._storage.create(shard_id)
        self._created.add(shard_id)

    async def _call(self, shard_id: int, method: str, work: Callable[[], T]) -> T:
        async with self._locks.setdefault(shard_id, asyncio.Lock()):
            return await self._run(f"{method}() of shard {shard_id}", work)

    async def _run(self, what: str, work: Callable[[], T]) -> T:
        submitted = self._threads.submit(self._explain_errors, what, work)
        result = asyncio.wrap_future(submitted)
        try:
            return await asyncio.shield(result)
        except asyncio.CancelledError:
            # A thread cannot be interrupted. Until it ends, the caller must keep the shard's lock and stay in the gate.
            if not submitted.cancel():
                await asyncio.shield(asyncio.gather(result, return_exceptions=True))
            raise

    def _explain_errors(self, what: str, work: Callable[[], T]) -> T:
        try:
            return work()
        except PointsRefused:
            raise
        except Exception as error:  # the author's code may raise anything
            problem = f"the storage failed in {what}: {_describe(error)}"
            if problem != self._last_problem:  # a failing disk must not flood the log
                self._last_problem = problem
                log.exception("%s", problem, exc_info=not isinstance(error, EtcdMetaError))
            if isinstance(error, ShardUnavailable):
                raise
            raise ShardUnavailable(problem, remedy="the log of its node has the details") from error


def _describe(error: Exception) -> str:
    """Leaves out foreign texts, which may contain secrets. Clients and all readers of the metadata see the result."""
    if isinstance(error, EtcdMetaError):
        return str(error)
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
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
