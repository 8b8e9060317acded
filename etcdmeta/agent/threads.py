"""Runs blocking work for the agent's event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


async def run_in_daemon_thread(work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Runs blocking work in a new thread, which does not delay the end of the process.

    The interpreter waits at exit for all threads of an executor, even if they hang on a peer that does not answer. An
    agent must end within five seconds.
    """
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()  # from now on, a caller that is cancelled does not cancel the future

    def run() -> None:
        try:
            future.set_result(work(*args, **kwargs))
        except BaseException as error:  # noqa: BLE001 - raised again in the caller
            future.set_exception(error)

    threading.Thread(target=run, name="etcdmeta-background", daemon=True).start()
    return await asyncio.wrap_future(future)
