"""`WriteChecker`: calls the program's ``check_write``, which may block, for one write or for joined ones."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pyarrow as pa

from etcdmeta.errors import NotFound, WaitTimedOut
from etcdmeta.node.asking.batch_router import WriteOptions
from etcdmeta.node.asking.parallel import run_all
from etcdmeta.store import MetaStore
from etcdmeta.threads import Threads

PATIENCE_SECONDS = 0.1
"""How long joined writes wait for their common check, before their halves are checked beside it."""
_MAX_THREADS = 1000
"""A check must not wait for those that block. The limit only keeps checks that never return from piling up."""


class WriteChecker:
    """``check`` gets a database and rows."""

    def __init__(self, store: MetaStore, check: Callable[[str, pa.RecordBatch], None]) -> None:
        self._store = store
        self._check = check
        self._threads = Threads("checks", _MAX_THREADS)

    async def check(self, make_rows: Callable[[], pa.RecordBatch], options: WriteOptions) -> None:
        """Raises what the check raises, `NotFound`, the errors of etcd, and `WaitTimedOut`. ``make_rows`` may block."""
        call = self._threads.run(self._call, make_rows, options)
        try:
            await asyncio.wait([call], timeout=options.timeout)
            if not call.done():
                raise _make_timeout_error(options.timeout)
            call.result()
        finally:
            call.cancel()

    def _call(self, make_rows: Callable[[], pa.RecordBatch], options: WriteOptions) -> None:
        if rows := make_rows():
            self._require_policy(options)
            self._check(options.database, rows)

    def _require_policy(self, options: WriteOptions) -> None:
        """Brings a new database into the cache. Clients would discard their points if the check did not find it."""
        try:
            self._store.latest().policy(options.database, options.policy)
        except NotFound:
            self._store.read_consistent(timeout=options.timeout).policy(options.database, options.policy)


class JoinedCheck:
    """Finds out by halving which of the joined writes pass. It knows them by their indexes.

    Each write goes either to ``store``, or to ``fail`` with the error of a check that has seen only its rows.
    """

    def __init__(
        self,
        check: Callable[[range], Awaitable[None]],
        store: Callable[[list[int]], Awaitable[None]],
        fail: Callable[[int, Exception], None],
    ) -> None:
        self._check = check
        self._store = store
        self._fail = fail
        self._decided: set[int] = set()

    async def run(self, writes: range) -> None:
        has_ended = asyncio.Future[None]()
        await run_all([self._check_together(writes, has_ended), self._check_halves(writes, has_ended)])

    async def _check_together(self, writes: range, has_ended: asyncio.Future[None]) -> None:
        try:
            await self._check(writes)
        except Exception as error:  # noqa: BLE001 - the write that causes it raises it
            if len(writes) == 1 and self._take_undecided(writes):
                self._fail(writes.start, error)
            return
        finally:
            has_ended.set_result(None)
        if passed := self._take_undecided(writes):
            await self._store(passed)

    async def _check_halves(self, writes: range, has_ended: asyncio.Future[None]) -> None:
        """Does not wait for the end of a slow check, or its timeout would pass once for each halving."""
        await asyncio.wait([has_ended], timeout=PATIENCE_SECONDS)
        if len(writes) > 1 and not self._decided.issuperset(writes):
            middle = len(writes) // 2
            await run_all([self.run(writes[:middle]), self.run(writes[middle:])])

    def _take_undecided(self, writes: range) -> list[int]:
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
