"""`StorageThreads`: the threads in which the author's storage runs."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any, TypeVar

T = TypeVar("T")

_Call = tuple[Future[Any], Callable[[], Any]]


class StorageThreads:
    """Runs calls in up to ``limit`` threads. Only one thread may submit calls and close it.

    The interpreter waits at exit for the threads of a `ThreadPoolExecutor`. It does not wait for these, so a disk that
    hangs cannot keep the process alive.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._threads: list[threading.Thread] = []
        self._waiting: SimpleQueue[_Call | None] = SimpleQueue()
        self._unfinished: set[Future[Any]] = set()

    def submit(self, work: Callable[[], T]) -> Future[T]:
        """Must not be called after `close`."""
        if len(self._threads) < min(len(self._unfinished) + 1, self._limit):
            thread = threading.Thread(target=self._serve, name="etcdmeta-storage", daemon=True)
            thread.start()
            self._threads.append(thread)
        future: Future[T] = Future()
        self._unfinished.add(future)
        future.add_done_callback(self._unfinished.discard)
        self._waiting.put((future, work))
        return future

    def close(self) -> None:
        """Cancels the calls that have not begun. The threads end when the others have returned."""
        for future in self._unfinished.copy():
            future.cancel()
        for _ in self._threads:
            self._waiting.put(None)

    def join(self) -> None:
        """Blocks until the threads have ended. Any thread may call this after `close`."""
        for thread in self._threads:
            thread.join()

    def _serve(self) -> None:
        while call := self._waiting.get():
            _run(*call)
            del call  # an idle thread must not keep rows in memory


def _run(future: Future[T], work: Callable[[], T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(work())
        except BaseException as error:  # noqa: BLE001 - raised again in the caller
            future.set_exception(error)
