"""Runs blocking work in threads. A test can replace them.

Use `run_in_thread`, unless the work needs a limit or must be awaited at a shutdown. Then give it `Threads` of its own.

The package does not use Python's executors, or ``asyncio.to_thread``, which needs one. Executors refuse work once the
main thread has returned, although the program may go on in other threads. The interpreter also waits at exit for their
threads, so a disk or a peer that hangs would keep the process alive. The threads here are daemons.
"""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, ParamSpec, Self, TypeVar

from etcdmeta.green_threads import make_queue

if TYPE_CHECKING:
    import asyncio

P = ParamSpec("P")
T = TypeVar("T")

Call = Callable[[], None]
"""Does some work, and passes its result or error to whoever waits for it."""

_IDLE_SECONDS = 0.5


class Threads:
    """Runs calls in up to ``limit`` threads, which start when they are needed. Any thread may use it.

    An idle thread ends by itself, so `close` is optional, and the work gets the context variables of its caller. With
    ``are_kept``, a thread and its variables stay until `close`, because users' code may keep a connection in them.

    A ``with`` block ends with `shut_down`.
    """

    def __init__(self, name: str, limit: float = math.inf, *, are_kept: bool = False) -> None:
        self.name = f"etcdmeta-{name}"
        self._limit = limit
        self._are_kept = are_kept
        self._lock = threading.Lock()
        self._threads: set[threading.Thread] = set()
        self._calls: SimpleQueue[Call | None] = make_queue()
        self._unfinished: set[Future[Any]] = set()
        self._is_closed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.shut_down()

    def submit(self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Begins the work. It can be cancelled only while it waits for a thread.

        Raises RuntimeError after `close`, and if the process cannot start a thread.
        """
        future: Future[T] = Future()
        future.add_done_callback(self._unfinished.discard)
        call: Call = partial(_run, future, partial(work, *args, **kwargs))
        if not self._are_kept:
            call = partial(copy_context().run, call)
        replacement = _replacement
        with self._lock:
            if self._is_closed:
                raise RuntimeError(f"the threads {self.name} are closed")
            has_free_thread = len(self._unfinished) < self._limit
            if replacement is None and has_free_thread and len(self._threads) <= len(self._unfinished):
                self._start_thread()
            if has_free_thread:
                future.set_running_or_notify_cancel()
            self._unfinished.add(future)
            if replacement is None:
                self._calls.put(call)
        if replacement is not None:
            replacement(self, call)
        return future

    def run(self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[T]:
        """Begins the work like `submit`, for the running event loop. Cancelling the result does not interrupt it.

        If the work raises `StopIteration` or a ``CancelledError``, the result has a RuntimeError with that cause.
        """
        import asyncio  # noqa: PLC0415 - a store without an event loop need not pay for this import

        def run_for_loop() -> T:
            try:
                return work(*args, **kwargs)
            except (StopIteration, CancelledError, asyncio.CancelledError) as error:
                # asyncio would take these for signals: the caller would wait for ever, succeed, or seem cancelled.
                raise RuntimeError(f"a function in a thread has raised {type(error).__name__}") from error

        return asyncio.wrap_future(self.submit(run_for_loop))

    def map(self, work: Callable[..., T], *arguments: Iterable[Any]) -> list[T]:
        """Like the built-in ``map``, but the calls run at the same time. Raises the first error in their order."""
        futures = [self.submit(work, *values) for values in zip(*arguments, strict=True)]
        return [future.result() for future in futures]

    def close(self) -> None:
        """Refuses further work. The threads end when they have done what was submitted."""
        with self._lock:
            self._is_closed = True
            for _ in self._threads:
                self._calls.put(None)

    def cancel_waiting(self) -> None:
        """Cancels the work that has no thread yet."""
        for future in self._unfinished.copy():
            future.cancel()

    def join(self) -> None:
        """Blocks until the threads have ended. Call `close` first."""
        for thread in self._threads.copy():
            thread.join()

    def shut_down(self) -> None:
        """Refuses further work, cancels the work that has no thread yet, and blocks until the threads have ended."""
        self.close()
        self.cancel_waiting()
        self.join()

    def _start_thread(self) -> None:
        thread = threading.Thread(target=self._serve, name=self.name, daemon=True)
        thread.start()
        self._threads.add(thread)

    def _serve(self) -> None:
        while call := self._wait_for_call():
            call()
            del call  # An idle thread must not keep rows in memory.

    def _wait_for_call(self) -> Call | None:
        """Returns None if the calling thread is no longer needed."""
        while True:
            try:
                return self._calls.get(timeout=None if self._are_kept else _IDLE_SECONDS)
            except Empty:
                with self._lock:
                    if len(self._threads) > len(self._unfinished):
                        self._threads.remove(threading.current_thread())
                        return None


def _run(future: Future[T], work: Callable[[], T]) -> None:
    if future.running() or future.set_running_or_notify_cancel():
        try:
            future.set_result(work())
        except BaseException as error:  # noqa: BLE001 - raised again in the caller
            future.set_exception(error)
            # The error refers to this frame. In a cycle, the work's arguments would stay until a garbage collection.
            del future


_shared: Threads | None = None
"""The threads of `run_in_thread`. They are created at the first use, because gevent may patch after the import."""
_replacement: Callable[[Threads, Call], None] | None = None


async def run_in_thread(work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Runs blocking work in threads that the process shares. They have no limit, so no work waits for another."""
    global _shared
    if _shared is None:
        _shared = Threads("background")
    return await _shared.run(work, *args, **kwargs)


@contextmanager
def replace_threads(replacement: Callable[[Threads, Call], None]) -> Iterator[None]:
    """Passes the calls of all `Threads` to a function during the block. That decides where and when they run."""
    global _replacement
    previous, _replacement = _replacement, replacement
    try:
        yield
    finally:
        _replacement = previous


def _forget_threads_of_parent() -> None:
    global _shared
    _shared = None


os.register_at_fork(after_in_child=_forget_threads_of_parent)
