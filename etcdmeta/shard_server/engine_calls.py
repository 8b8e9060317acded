"""`EngineCalls`: runs the methods of an engine in threads. A cancelled caller stays until its thread has returned."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from etcdmeta.dataplane.storage.calls import StorageCalls, make_stopping_refusal, make_storage_threads, submit_call
from etcdmeta.dataplane.storage.hangs import Call
from etcdmeta.dataplane.storage.sizes import LocalSizes
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.hang_timer import HangTimer
from etcdmeta.model.storage_reports import ProblemReports
from etcdmeta.shard_server.checked_engine import CheckedEngine

T = TypeVar("T")

MAX_RUNNING_ANSWERS = 12
"""It is more than `MAX_PARALLEL_SHARDS`, so that one query cannot take all threads."""


class EngineCalls(StorageCalls):
    """Adds the calls that take no turn, and so delay no write: answers, and the ``sizes``."""

    def __init__(
        self,
        engine: CheckedEngine,
        reports: ProblemReports,
        on_failure: Callable[[], None],
        times: DataPlaneTimes,
        on_duration: Callable[[str, float], None],
    ) -> None:
        super().__init__(reports, on_failure, times, engine.require_disk, on_duration)
        self._engine = engine
        self.sizes = LocalSizes(engine, "size", engine.require_disk, times)
        self._answer_threads = make_storage_threads(MAX_RUNNING_ANSWERS)
        self._free_answer_threads = asyncio.Semaphore(MAX_RUNNING_ANSWERS)

    def close(self) -> None:
        super().close()
        self.sizes.close()
        self._answer_threads.close()

    def join(self) -> None:
        super().join()
        self.sizes.join()
        self._answer_threads.join()
        self._engine.close_all_exports()

    async def run_answer(self, call: Call, work: Callable[[], T]) -> T:
        """Like `run`, but without a turn, and without a time after which it hangs."""
        async with self._free_answer_threads:
            if self._is_closed:
                raise make_stopping_refusal()
            result = submit_call(self._answer_threads, partial(self._explain_errors, call, work))
            self._running.add(result)
            try:
                await asyncio.wait([result])
            finally:
                await _wait_despite_cancellation(result)
                self._running.discard(result)
                if not result.cancelled():
                    result.exception()  # Otherwise asyncio would log the error of a query that was given up.
        if result.cancelled():
            raise make_stopping_refusal()
        return result.result()

    async def outlast(self, timer: HangTimer[Any]) -> None:
        """Waits even for a call that hangs, so that its request stays in the gate. Only `close` ends that earlier."""
        await _wait_despite_cancellation(timer.work)


async def _wait_despite_cancellation(result: asyncio.Future[Any]) -> None:
    while not result.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait([result])
