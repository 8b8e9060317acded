"""`JobService`: runs a builder's function like a service of the cluster.

A service trusts its own code: a typed error tells the runner what has happened, and any other one ends the service. A
job can raise anything, also errors of another store. So this module finds out by itself what a failure means.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import threading
import time
import traceback
from collections.abc import Awaitable, Callable

from etcdmeta.callbacks import require_has_run
from etcdmeta.errors import EtcdMetaError, Fenced, Unavailable
from etcdmeta.services.base import ClusterService, PassContext
from etcdmeta.services.election import is_still_held
from etcdmeta.services.failures import is_etcd_well, points_to_etcd
from etcdmeta.store import Fence

log = logging.getLogger(__name__)

_MAX_TEXT_LENGTH = 200
_REPEAT_TRACEBACK_SECONDS = 600.0
_LOSS_CHECK_SECONDS = 0.1

PrepareRun = Callable[[Fence, threading.Event], Callable[[], object]]
"""Gets the fence of a run and its signal to stop. Takes the run's version, and returns the call of the function."""


class JobService(ClusterService):
    """One job.

    - ``find_obstacle``: see `ClusterService.find_obstacle`.
    - ``takeover_wait``: seconds between an election and the first run. No former holder's clock may be further ahead.
    - ``patience``: a run is overdue after so many seconds, or after the interval if that is longer.
    """

    is_job = True

    def __init__(
        self,
        name: str,
        interval: float,
        prepare_run: PrepareRun,
        *,
        find_obstacle: Callable[[], str],
        takeover_wait: float,
        patience: float,
    ) -> None:
        self.name = name
        self.interval = interval
        self._prepare_run = prepare_run
        self._find_obstacle = find_obstacle
        self._takeover_wait = takeover_wait
        self._patience = max(patience, interval)
        self._last_fence: Fence | None = None
        self._overdue_at = math.inf
        self._logged_at: dict[str, float] = {}
        """When a traceback was last logged, by the name of the exception's class."""

    def find_obstacle(self) -> str:
        return self._find_obstacle()

    def is_overdue(self) -> bool:
        return time.monotonic() > self._overdue_at

    def run(self, context: PassContext) -> str:
        fence = context.require_fence()
        stopping = _Stopping(lambda: context.stopping.is_set() or context.find_fence() != fence)
        if fence != self._last_fence:
            if stopping.wait(self._takeover_wait):
                raise self._make_loss()
            self._last_fence = fence
            context.store.read_consistent()
        if self.find_obstacle():  # The runner has asked before the snapshot was proven to be current.
            raise self._make_loss()
        # The version comes first. If etcd still has the lock afterwards, the version is older than the election of any
        # successor, wherever this process is paused. The lease's time would not do: it can stand still with a machine.
        call = self._prepare_run(fence, stopping)
        if stopping.is_set() or not is_still_held(context.store, fence):
            raise self._make_loss()
        self._overdue_at = time.monotonic() + self._patience
        try:
            return _call_to_end(call)
        except BaseException as error:  # noqa: BLE001 - also SystemExit, which would end the thread silently
            self._log_traceback(error)
            raise self._explain(error, context, fence, stopping) from None
        finally:
            self._overdue_at = math.inf

    def _log_traceback(self, error: BaseException) -> None:
        now, kind = time.monotonic(), type(error).__qualname__
        if now - self._logged_at.get(kind, -math.inf) >= _REPEAT_TRACEBACK_SECONDS:
            self._logged_at[kind] = now
            log.error("a run of the job %s has failed", self.name, exc_info=error)

    def _explain(
        self, error: BaseException, context: PassContext, fence: Fence, stopping: threading.Event
    ) -> EtcdMetaError:
        """Returns the error for the runner: the lock is lost, etcd is in trouble, or the job itself has failed."""
        if stopping.is_set():
            return self._make_loss()
        if isinstance(error, Fenced) and not is_still_held(context.store, fence):
            return self._make_loss()
        if isinstance(error, EtcdMetaError) and points_to_etcd(error) and not is_etcd_well(context.store):
            return Unavailable(_describe(error))
        return EtcdMetaError(_describe(error))

    def _make_loss(self) -> Fenced:
        return Fenced(f"this node no longer holds the job {self.name}")


class _Stopping(threading.Event):
    """An event that also sets itself. No thread could do that in time when a paused process continues."""

    def __init__(self, is_due: Callable[[], bool]) -> None:
        super().__init__()
        self._is_due = is_due

    def is_set(self) -> bool:
        if self._is_due():
            self.set()
        return super().is_set()

    def wait(self, timeout: float | None = None) -> bool:
        end = math.inf if timeout is None else time.monotonic() + timeout
        while not self.is_set() and (left := end - time.monotonic()) > 0:
            super().wait(min(left, _LOSS_CHECK_SECONDS))
        return self.is_set()


def _call_to_end(call: Callable[[], object]) -> str:
    """Returns the text for the screens. Other results are not shown, because they may be records or points."""
    result = call()
    if inspect.isawaitable(result):
        result = asyncio.run(_await(result))
    require_has_run("function", result)
    return _make_line(result) if isinstance(result, str) else ""


async def _await(result: Awaitable[object]) -> object:
    return await result


def _describe(error: BaseException) -> str:
    # Unlike str(error), the module traceback copes with an exception that cannot be printed.
    message = error.message if isinstance(error, EtcdMetaError) else traceback.TracebackException.from_exception(error)
    return _make_line(f"{type(error).__name__}: {message}".removesuffix(": "))


def _make_line(text: str) -> str:
    """The start of the first line. It has no control characters, and no surrogates, which protobuf would refuse."""
    line = text.strip().partition("\n")[0]
    if len(line) > _MAX_TEXT_LENGTH:
        line = line[:_MAX_TEXT_LENGTH] + "…"
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in line)
