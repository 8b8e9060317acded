"""`StorageCalls`: runs the calls of the author's storage in threads, each in its turn, and explains their errors."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, TypeVar

from etcdmeta import clock
from etcdmeta.dataplane.storage.failing_writes import FailingWritesCheck
from etcdmeta.dataplane.storage.hangs import Call, HangWatch
from etcdmeta.dataplane.storage.turns import Purpose, Turns
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.errors import EtcdMetaError, PointsRefused, ShardDamaged, ShardUnavailable
from etcdmeta.hang_timer import HangTimer
from etcdmeta.model.storage_reports import ProblemReports
from etcdmeta.supervision import describe_error
from etcdmeta.threads import Threads
from etcdmeta.throttle import Throttle

log = logging.getLogger("etcdmeta.node")

T = TypeVar("T")

MAX_THREADS = 32
_LOG_INTERVAL_SECONDS = 60.0
"""How often the same kind of failure is logged, whichever shards it concerns."""


class NoRoom(ShardUnavailable):
    """The node has not called its storage, because the work would fill the disk."""


class StorageCalls:
    """Runs the calls of the storage. ``on_failure`` is called in a thread, for each error that is the node's own.

    ``require_disk`` runs in the thread before and after each call, and raises `ShardUnavailable` to refuse it.
    ``on_duration`` gets the method and the seconds of each call, without the wait for its turn.
    """

    def __init__(
        self,
        reports: ProblemReports | None,
        on_failure: Callable[[], None],
        times: DataPlaneTimes,
        require_disk: Callable[[], None] = lambda: None,
        on_duration: Callable[[str, float], None] = lambda _method, _seconds: None,
    ) -> None:
        self._on_duration = on_duration
        self._require_disk = require_disk
        self._on_failure = on_failure
        self._threads = make_storage_threads(MAX_THREADS)
        self._turns = Turns(MAX_THREADS)
        self._hangs = HangWatch(reports, on_stuck=lambda: self._turns.refuse(self._find_refusal), times=times)
        self.failing_writes = FailingWritesCheck(reports, times)
        self._copy_targets: set[int] = set()
        self._running: set[asyncio.Future[Any]] = set()
        self._is_closed = False
        self._background = Throttle(times.yield_per_work, shortest=times.shortest_yield, longest=times.longest_yield)
        """A background call lets writes go first for as long as the rest after the previous one lasts."""
        self._next_log_times: dict[tuple[str, type], float] = {}
        """By the method of the storage and the type of its error."""

    def close(self) -> None:
        """Makes all calls fail from now on, also those that are waiting. Threads inside the storage continue."""
        self._is_closed = True
        self._turns.refuse(self._find_refusal)
        for result in self._running:
            result.cancel()
        self._threads.close()
        self._threads.cancel_waiting()

    def join(self) -> None:
        """Blocks until no call of the storage is running. Any thread may call this after `close`."""
        self._threads.join()

    async def run(self, call: Call, work: Callable[[], T]) -> T:
        """Runs ``work`` in a thread, when it has the shard's turn.

        Raises only `ShardUnavailable` and `PointsRefused`. Before ``work`` raises `ShardDamaged`, it tells the gate.

        A thread cannot be interrupted, so the shard's turn lasts until the work returns, even if this has raised. Any
        later call for the shard therefore sees its effect, and the caller need not stay in the gate.
        """
        await self.take_turn(call)
        return await self.finish(call, self.start(call, work))

    async def run_after_steps(self, call: Call, take_step: Callable[[], bool], work: Callable[[], T]) -> T:
        """Like `run`, but first gives ``take_step`` turns until it returns False. ``work`` shares the last of them."""
        results: list[T] = []

        def step_or_work() -> None:
            if not take_step():
                results.append(work())

        while not results:
            await self.run(call, step_or_work)
        return results.pop()

    @contextmanager
    def receiving_copy(self, shard_id: int) -> Iterator[None]:
        """Counts each failed call for the shard as a failed write, because a copy may fail before it stores a point."""
        self._copy_targets.add(shard_id)
        try:
            yield
        finally:
            self._copy_targets.discard(shard_id)

    # --- The steps of `run`, for work that is chosen only when its turn has come

    async def take_turn(self, call: Call) -> None:
        """Continue at once with `start` or `end_turn`."""
        self._require_usable(call.shard_id)
        yield_seconds = 0.0 if call.is_continued else self._background.rest_seconds
        await self._turns.take(call.shard_id, call.purpose, yield_seconds)
        if self._is_closed:
            raise make_stopping_refusal()

    def end_turn(self, call: Call) -> None:
        self._turns.end(call.shard_id)

    def start(self, call: Call, work: Callable[[], T]) -> HangTimer[T]:
        try:
            result = submit_call(self._threads, partial(self._explain_errors, call, work))
        except ShardUnavailable:
            self.end_turn(call)
            raise
        self._running.add(result)
        timer = self._hangs.watch(call, result)
        result.add_done_callback(partial(self._on_return, call, clock.monotonic()))
        return timer

    async def finish(self, call: Call, timer: HangTimer[T]) -> T:
        await self._wait_for(call, timer)
        if timer.work.cancelled():
            raise make_stopping_refusal()
        if not timer.work.done():
            raise _hanging(call)
        return timer.work.result()

    async def _wait_for(self, call: Call, timer: HangTimer[Any]) -> None:
        try:
            if call.ends_at_hang:
                await timer.wait()
            else:
                # The call may only be slow, and would be so at each try. Its caller decides how long to wait.
                await asyncio.wait([timer.work])
        except asyncio.CancelledError:
            await self.outlast(timer)
            raise

    async def outlast(self, timer: HangTimer[Any]) -> None:
        """Holds up a cancelled caller until its call has returned or hangs, even if it is cancelled again."""
        while not timer.is_over:
            with suppress(asyncio.CancelledError):
                await timer.wait()

    # --- Refusals and errors

    def _require_usable(self, shard_id: int | None) -> None:
        if (refusal := self._find_refusal(shard_id)) is not None:
            raise refusal

    def _find_refusal(self, shard_id: int | None) -> ShardUnavailable | None:
        """Returns the error for a call that would wait for an unlimited time."""
        stuck = self._hangs.stuck
        if self._is_closed:
            return make_stopping_refusal()
        if shard_id in stuck:
            return _hanging(stuck[shard_id])
        if len(stuck) >= MAX_THREADS:
            return _hanging(next(iter(stuck.values())))
        return None

    def _on_return(self, call: Call, began: float, result: asyncio.Future[Any]) -> None:
        self._running.discard(result)
        if not result.cancelled():
            result.exception()  # otherwise asyncio would log an error that nobody has waited for
        if call.purpose is Purpose.BACKGROUND:
            self._background.rest_after(clock.monotonic() - began)
        self.end_turn(call)

    def _explain_errors(self, call: Call, work: Callable[[], T]) -> T:
        try:
            with self.timing(call.method):
                result = self._run_on_own_disk(work)
        except PointsRefused:
            raise
        except ShardDamaged as error:  # the gate has logged it
            message = f"shard {call.shard_id} is damaged: {error.message}"
            remedy = f"`etcdmeta shard explain {call.shard_id}` shows how it heals"
            raise ShardDamaged(message, value=call.shard_id, remedy=remedy) from error
        except BaseException as error:  # even SystemExit, which would end the event loop without a shutdown
            failure = self.explain_failure(call, error)
            is_write = call.stores or call.shard_id in self._copy_targets
            if call.shard_id is not None and is_write and not isinstance(error, NoRoom):
                self.failing_writes.note_failure(call.shard_id, f"{call}: {describe_error(error)}")
            if isinstance(error, ShardUnavailable):
                raise
            raise failure from error
        if call.shard_id is not None and call.stores:
            self.failing_writes.note_success(call.shard_id)
        return result

    @contextmanager
    def timing(self, method: str) -> Iterator[None]:
        """Reports how long the block takes, also if it fails. Any thread may call this."""
        began = clock.monotonic()
        try:
            yield
        finally:
            self._on_duration(method, clock.monotonic() - began)

    def explain_failure(self, call: Call, error: BaseException) -> ShardUnavailable:
        """Logs an error that is the node's own, and returns what others may see of it. Any thread may call this."""
        self._on_failure()
        cause = str(error) if isinstance(error, EtcdMetaError) else describe_error(error)
        problem = f"the storage failed in {call}: {cause}"
        if self._is_log_due(call.method, error):
            log.error("%s", problem, exc_info=None if isinstance(error, EtcdMetaError) else error)
        return ShardUnavailable(problem, remedy="the log of its node has the details")

    def _run_on_own_disk(self, work: Callable[[], T]) -> T:
        self._require_disk()
        try:
            return work()
        finally:
            # If the disk went away meanwhile, neither a result nor an error says anything about the node's shards.
            self._require_disk()

    def _is_log_due(self, method: str, error: BaseException) -> bool:
        """Returns whether to log this failure. A failing disk must not flood the log."""
        kind, now = (method, type(error)), clock.monotonic()
        if now < self._next_log_times.get(kind, now):
            return False
        self._next_log_times[kind] = now + _LOG_INTERVAL_SECONDS
        return True


def make_storage_threads(limit: int) -> Threads:
    return Threads("storage", limit, are_kept=True)


def submit_call(threads: Threads, work: Callable[[], T]) -> asyncio.Future[T]:
    """Begins a call of the storage. Raises `ShardUnavailable`."""
    try:
        return threads.run(work)
    except RuntimeError as error:
        remedy = "check its limits for processes and memory"
        raise ShardUnavailable("the node cannot start a thread for its storage", remedy=remedy) from error


def make_stopping_refusal() -> ShardUnavailable:
    return ShardUnavailable("the node is stopping", remedy="use another owner")


def _hanging(call: Call) -> ShardUnavailable:
    return ShardUnavailable(
        f"the storage hangs in {call}",
        value=call.shard_id,
        remedy="use another owner, and check the node's disk; the node recovers when the call returns",
    )
