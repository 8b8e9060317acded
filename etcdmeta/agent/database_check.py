"""Checks whether the database beside an agent works. The heartbeat reports the result.

- The database counts as down until its first check has passed. The agent is ready nevertheless, because a database may
  need its agent in order to start.
- It is down after `FAILURES_UNTIL_DOWN` failed checks in a row, and back after one that passes.
- A check begins every second, or every fifth of the TTL if that is less, and may take half of the TTL. So even a
  database that hangs is down within two TTLs, like a node whose agent has died.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
import ssl
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import aiohttp

from etcdmeta.agent.resolver import Resolver
from etcdmeta.agent.times import AgentTimes
from etcdmeta.callbacks import needs_await, run_without_exit
from etcdmeta.threads import Threads

log = logging.getLogger("etcdmeta.agent")

FAILURES_UNTIL_DOWN = 3
MAX_HANGING_CALLS = 8
"""A thread cannot be cancelled. With so many calls of a function that have not returned, checks fail without a call."""


class DatabaseState(NamedTuple):
    """``problem``: why the database is down, empty if it is not. ``down_since``: nanoseconds since 1970."""

    problem: str = ""
    down_since: int = 0


class DatabaseMonitor:
    """Repeats `AgentConfig.database_check`, and passes each new state to ``report``. Belongs to one event loop."""

    def __init__(
        self, check: str | Callable[[], object], ttl: float, report: Callable[[DatabaseState], None], times: AgentTimes
    ) -> None:
        self._times = times
        self._check = check
        self._interval, self._timeout = min(ttl / 5, times.look), ttl / 2
        self._report = report
        self._free_threads = threading.Semaphore(MAX_HANGING_CALLS)
        self._threads = Threads("database-check")
        self._checked = asyncio.Event()
        self._state = DatabaseState("no answer yet", time.time_ns())

    async def wait_for_first_check(self) -> None:
        """Returns after `AgentTimes.first_look` at the latest."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._checked.wait(), self._times.first_look)

    async def run(self) -> None:
        """Checks until it is cancelled. A further call continues with the last state."""
        failures = FAILURES_UNTIL_DOWN if self._state.problem else 0
        self._report(self._state)
        while True:
            began = time.monotonic()
            problem = await self._find_problem()
            failures = failures + 1 if problem else 0
            if self._state.problem and not problem:
                log.info("the database is up")
                self._set_state(DatabaseState())
            elif failures >= FAILURES_UNTIL_DOWN and problem != self._state.problem:
                log.warning("the database is down, so the node does not serve: %s", problem)
                self._set_state(DatabaseState(problem, self._state.down_since or time.time_ns()))
            self._checked.set()
            await asyncio.sleep(began + self._interval - time.monotonic())

    def _set_state(self, state: DatabaseState) -> None:
        self._state = state
        self._report(state)

    async def _find_problem(self) -> str:
        timeout = asyncio.timeout(self._timeout)
        try:
            async with timeout:
                return await (_get(self._check) if isinstance(self._check, str) else self._call(self._check))
        except (Exception, SystemExit, asyncio.CancelledError) as error:  # The user's function may raise any of these.
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            return f"no answer within {self._timeout:g} s" if timeout.expired() else _describe_error(error)

    async def _call(self, check: Callable[[], object]) -> str:
        def call() -> object:
            try:
                return run_without_exit(check)
            finally:
                self._free_threads.release()

        result: object
        if inspect.iscoroutinefunction(check):  # in a thread, a stop could leave its coroutine unawaited
            result = check()
        elif self._free_threads.acquire(blocking=False):
            result = await self._run_counted(call)
        else:
            return f"{MAX_HANGING_CALLS} checks have not returned"
        if inspect.isawaitable(result):
            result = await result
        while needs_await(result):
            result = await result
        # A generator is run and not refused, because some clients return the rows of a query in this way.
        if isinstance(result, Generator):
            return await self._call(partial(_exhaust, result))
        if isinstance(result, AsyncGenerator):
            async for _ in result:
                await asyncio.sleep(0)  # The timeout must be able to end it.
        return "the check returned False" if result is False else ""

    def _run_counted(self, call: Callable[[], object]) -> Awaitable[object]:
        try:
            return self._threads.run(call)
        except RuntimeError:  # No thread has started, so none will give its place back.
            self._free_threads.release()
            raise


def _exhaust(generator: Generator[object, None, object]) -> object:
    """Runs a generator to its end, and returns its result."""
    try:
        while True:
            next(generator)
    except StopIteration as end:
        return end.value


async def _get(url: str) -> str:
    """Uses a new connection each time: an old one can work although the database accepts no others."""
    connector = aiohttp.TCPConnector(resolver=Resolver())
    async with (
        aiohttp.ClientSession(connector=connector) as session,
        session.get(url, allow_redirects=False) as response,
    ):
        return "" if 200 <= response.status < 300 else f"HTTP status {response.status}"


def _describe_error(error: BaseException) -> str:
    """Leaves out the error's message, which may contain a password. Every reader of the metadata sees the result."""
    if isinstance(error, (ssl.SSLError, aiohttp.ClientSSLError)):
        return "the TLS handshake failed"
    if isinstance(error, OSError) and isinstance(error.errno, int) and error.errno > 0:
        return os.strerror(error.errno).lower()
    return f"the check failed with {type(error).__name__}"
