"""`Supervisor`: the one rule for unexpected errors in background work.

Work that has no caller to take its error is logged, and starts again after a pause. If it keeps failing, the supervisor
lists it, and the agent tells the cluster. The list ends by itself.

Run each long-lived thread through `Supervisor.run`, and each such task through `Supervisor.run_async`. The function
must cope with being called again. A test fails for threads and tasks that a node starts in another way.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Awaitable, Callable
from typing import NamedTuple, TypeVar

from etcdmeta import clock
from etcdmeta.errors import EtcdMetaError, StoreClosed
from etcdmeta.model.backoff import backoff_delay

log = logging.getLogger(__name__)

T = TypeVar("T")

LASTING_FAILURES = 3
"""After so many failures in a row, the work keeps failing."""
CALM_SECONDS = 60.0
"""Work that has run for so long without an error has recovered. Each loop makes a round within this time."""
_FIRST_PAUSE_SECONDS = 0.5
_LONGEST_PAUSE_SECONDS = 10.0


class FailingWork(NamedTuple):
    """``cause`` describes the latest error. ``calm_at``: when the work counts as recovered, by `clock.monotonic`."""

    name: str
    cause: str
    failures: int
    calm_at: float


class Supervisor:
    """Thread-safe. The name of a work says what it does, such as "healing", and is shown to operators."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._failing: dict[str, FailingWork] = {}

    def run(
        self,
        name: str,
        work: Callable[[], None],
        pause: Callable[[float], object],
        *,
        final: type[EtcdMetaError] = StoreClosed,
    ) -> None:
        """Calls ``work`` until it returns, or raises `StoreClosed` or a ``final`` error. These are passed on.

        ``pause`` waits for some seconds, and returns True if the work is no longer wanted, like `threading.Event.wait`.
        """
        while True:
            try:
                work()
            except (StoreClosed, final):
                raise
            except (Exception, SystemExit) as error:  # noqa: BLE001 - SystemExit would end the thread without a word
                failures = self.note_failure(name, error)
            else:
                return
            if pause(_choose_pause(failures)):
                return

    async def run_async(
        self, name: str, work: Callable[[], Awaitable[T]], *, final: type[EtcdMetaError] = StoreClosed
    ) -> T:
        """Like `run`. It also ends if this task is cancelled, but not if only the work raises `CancelledError`."""
        import asyncio  # noqa: PLC0415 - a store without an event loop need not pay for this import

        task = asyncio.current_task()
        assert task is not None
        while True:
            try:
                return await work()
            except (StoreClosed, final):
                raise
            except (Exception, asyncio.CancelledError) as error:
                if task.cancelling():
                    raise
                failures = self.note_failure(name, error)
            await asyncio.sleep(_choose_pause(failures))

    def note_failure(self, name: str, error: BaseException, *, retry_in: float = 0.0) -> int:
        """For work that repeats itself, within ``retry_in`` seconds. Returns the number of its failures in a row."""
        now, cause = clock.monotonic(), describe_error(error)
        with self._lock:
            last = self._failing.get(name)
            if last is not None and last.calm_at <= now:
                last = None
            failures = 1 if last is None else last.failures + 1
            self._failing[name] = FailingWork(name, cause, failures, calm_at=now + retry_in + CALM_SECONDS)
        if last is None or last.cause != cause:
            log.error("%s has failed, and will be tried again: %s", name, cause, exc_info=error)
        return failures

    def note_success(self, name: str) -> None:
        """For work that knows when it has succeeded. It then recovers at once."""
        with self._lock:
            self._failing.pop(name, None)

    def list_failing(self) -> list[FailingWork]:
        """The work that keeps failing."""
        now = clock.monotonic()
        with self._lock:
            return [work for work in self._failing.values() if work.failures >= LASTING_FAILURES and now < work.calm_at]


def find_supervisor(strategy: object) -> Supervisor:
    """A connection has threads before it has a store, so the store takes over its supervisor, if it has one."""
    found = getattr(strategy, "supervisor", None)
    return found if isinstance(found, Supervisor) else Supervisor()


def describe_error(error: BaseException) -> str:
    """Leaves out foreign texts, which may contain secrets. Clients and all readers of the metadata see the result."""
    if isinstance(error, EtcdMetaError):
        return error.message
    if isinstance(error, OSError) and isinstance(error.errno, int) and error.errno > 0:
        return os.strerror(error.errno)
    if isinstance(error, RuntimeError) and error.args == ("can't start new thread",):
        return "the process cannot start a thread"
    return type(error).__name__


def _choose_pause(failures: int) -> float:
    return backoff_delay(failures, 1.0, first=_FIRST_PAUSE_SECONDS, maximum=_LONGEST_PAUSE_SECONDS)
