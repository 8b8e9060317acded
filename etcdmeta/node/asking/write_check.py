"""`WriteChecker`: calls the program's ``check_write``, which may block, for one write or for joined ones."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from weakref import WeakSet

import pyarrow as pa

from etcdmeta.callbacks import run_callback, run_without_exit
from etcdmeta.dataplane.bisection import Bisection
from etcdmeta.errors import EtcdMetaError, NotFound, WaitTimedOut
from etcdmeta.node.asking.batch_router import WriteOptions
from etcdmeta.node.asking.check_threads import CheckThreads
from etcdmeta.store import MetaStore

PATIENCE_SECONDS = 0.1
"""How long joined writes wait for their common check, before their halves are checked beside it."""
MAX_SEARCH_SECONDS = 3.0
"""After this time, each undecided write is checked alone. Only that tells a slow check from several that block."""

_ERRORS_OF_CHECKS: WeakSet[BaseException] = WeakSet()


def comes_from_check(error: BaseException) -> bool:
    """Whether the program's check has raised this error of etcdmeta, whose text can therefore be anything."""
    return error in _ERRORS_OF_CHECKS


class WriteChecker:
    """``check`` gets a database and rows."""

    def __init__(self, store: MetaStore, check: Callable[[str, pa.RecordBatch], None], threads: CheckThreads) -> None:
        self._store = store
        self._check = check
        self._threads = threads

    async def check(self, make_rows: Callable[[], pa.RecordBatch], options: WriteOptions) -> None:
        """Raises what the check raises, `NotFound`, `Unavailable` and `WaitTimedOut`. ``make_rows`` may block."""
        limit = asyncio.timeout(options.timeout)
        try:
            async with limit:
                await self._threads.run(self._find_database_id(options), partial(self._call, make_rows, options))
        except TimeoutError:
            if limit.expired():
                raise _make_timeout_error(options.timeout) from None
            raise

    def _find_database_id(self, options: WriteOptions) -> int:
        """Unknown names share the id 0. Otherwise a client could get further threads with each new name."""
        try:
            return self._store.latest().database(options.database).id
        except EtcdMetaError:
            return 0

    def _call(self, make_rows: Callable[[], pa.RecordBatch], options: WriteOptions) -> None:
        if rows := make_rows():
            self._require_policy(options)
            try:
                run_without_exit(run_callback, "check_write", self._check, options.database, rows)
            except EtcdMetaError as error:
                _ERRORS_OF_CHECKS.add(error)
                raise

    def _require_policy(self, options: WriteOptions) -> None:
        """Brings a new database into the cache. Clients would discard their points if the check did not find it."""
        try:
            self._store.latest().policy(options.database, options.policy)
        except NotFound:
            self._store.read_consistent(timeout=options.timeout).policy(options.database, options.policy)


class JoinedCheck:
    """Finds out by halving which of the joined writes pass. It knows them by their consecutive indexes.

    Each write goes either to ``store``, or to ``fail`` with the error of a check that has seen only its rows. A slow
    call continues beside those for its halves, and the first one that passes a write decides.
    """

    def __init__(
        self,
        check: Callable[[Sequence[int]], Awaitable[None]],
        store: Callable[[list[int]], Coroutine[None, None, None]],
        fail: Callable[[int, Exception], None],
    ) -> None:
        self._check = check
        self._store = store
        self._fail = fail
        self._decided: set[int] = set()
        self._checked_alone: set[int] = set()
        self._tasks = asyncio.TaskGroup()

    async def run(self, writes: range, timeout: float) -> None:
        """Call this once. The search takes at most half of the writes' ``timeout``. Raises what ``store`` raises."""
        try:
            async with self._tasks:
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(MAX_SEARCH_SECONDS, timeout / 2)):
                        await self._search(writes)
                for index in sorted(set(writes) - self._decided - self._checked_alone):
                    self._begin_check([index])
        except ExceptionGroup as group:
            error = group.exceptions[0]
            raise error from error.__cause__

    async def _search(self, writes: range) -> None:
        search = Bisection(writes)
        for parts in search:
            calls = [self._begin_check(part) for part in parts]
            if len(calls) > 1:
                # While all halves are slow, nothing points to one write, and more calls would only add to the load.
                await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.wait(calls, timeout=PATIENCE_SECONDS)
            for part in parts:
                if not self._decided.issuperset(part):
                    search.split(part)

    def _begin_check(self, writes: Sequence[int]) -> asyncio.Task[None]:
        if len(writes) == 1:
            self._checked_alone.update(writes)
        return self._tasks.create_task(self._check_together(writes))

    async def _check_together(self, writes: Sequence[int]) -> None:
        try:
            await self._check(writes)
        except Exception as error:  # noqa: BLE001 - the write that causes it raises it
            if len(writes) == 1 and self._take_undecided(writes):
                self._fail(writes[0], error)
        else:
            if passed := self._take_undecided(writes):
                self._tasks.create_task(self._store(passed))

    def _take_undecided(self, writes: Sequence[int]) -> list[int]:
        undecided = [index for index in writes if index not in self._decided]
        self._decided.update(undecided)
        return undecided


def _make_timeout_error(timeout: float) -> WaitTimedOut:
    return WaitTimedOut(
        f"the node's check of the write has not ended within {timeout:g} s",
        value=timeout,
        rule="points are stored only after check_write has returned",
        remedy="write them again; the check may be waiting for etcd, so see `etcdmeta health`",
    )
