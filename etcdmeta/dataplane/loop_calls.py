"""`LoopCalls`: lets any thread, and any other event loop, run coroutines on the node's event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Coroutine, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

from etcdmeta.errors import EtcdMetaError, InvalidInput, StoreClosed

T = TypeVar("T")


class LoopCalls:
    """Runs coroutines on the loop on which it was created. Each call ends, at the latest with `close`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.current_thread()
        self._lock = threading.Lock()
        self._running: set[Future[Any]] = set()
        self._tasks: set[asyncio.Task[Any]] = set()
        """The calls from the loop itself, which need no way through its thread-safe queue."""
        self._generators: set[AsyncGenerator[Any, None]] = set()
        self._closing: set[asyncio.Task[None]] = set()
        """Keeps references to the tasks that close generators, as asyncio requires."""
        self._is_closed = False

    def call(self, work: Coroutine[Any, Any, T]) -> T:
        """Blocks until the coroutine has ended. Raises its errors, and `StoreClosed`."""
        if threading.current_thread() is self._loop_thread:
            work.close()
            raise InvalidInput(
                "a blocking method of the node was called on its own event loop",
                rule="the loop could not do the work while it is blocked",
                remedy="use write_async, read_async, query_async or delete_async there",
            )
        future = self._submit(work)
        try:
            return future.result()
        except CancelledError:
            raise make_stopping_error() from None
        finally:
            future.cancel()  # for KeyboardInterrupt

    async def call_async(self, work: Coroutine[Any, Any, T]) -> T:
        """Like `call`, for any event loop."""
        is_own_loop = threading.current_thread() is self._loop_thread
        try:
            return await (self._begin(work) if is_own_loop else asyncio.wrap_future(self._submit(work)))
        except asyncio.CancelledError:
            caller = asyncio.current_task()
            if caller is None or caller.cancelling():
                raise
            raise make_stopping_error() from None

    @contextmanager
    def closing(self, generator: AsyncGenerator[Any, None]) -> Iterator[None]:
        """Closes a generator on the node's loop after the block, or with `close` if that comes first.

        Leaving the block never waits and takes no lock, because the garbage collector may cause it.
        """
        self._generators.add(generator)
        try:
            yield
        finally:
            with suppress(RuntimeError):  # the loop has ended
                self._loop.call_soon_threadsafe(self._begin_to_close, generator)

    async def close(self, timeout: float) -> None:
        """Refuses further calls. The running ones have ``timeout`` seconds to end, and are cancelled then."""
        with self._lock:
            self._is_closed = True
            running = list(self._running)
        ends = [*map(asyncio.wrap_future, running), *self._tasks]
        if ends:
            await asyncio.wait([asyncio.gather(*ends, return_exceptions=True)], timeout=timeout)
        for future in running:
            future.cancel()
        for task in self._tasks:
            task.cancel()
        # A read that its caller has paused would keep the gate's file locked, and so prevent the next start.
        for generator in self._generators.copy():
            self._begin_to_close(generator)
        await asyncio.gather(*self._closing)

    def _begin_to_close(self, generator: AsyncGenerator[Any, None]) -> None:
        if generator in self._generators:
            self._generators.remove(generator)
            task = self._loop.create_task(_close_generator(generator))
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    def _begin(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        if self._is_closed:
            work.close()
            raise make_stopping_error()
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _submit(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        with self._lock:
            if self._is_closed:
                work.close()
                raise make_stopping_error()
            future = asyncio.run_coroutine_threadsafe(work, self._loop)
            self._running.add(future)
        future.add_done_callback(self._forget)
        return future

    def _forget(self, future: Future[Any]) -> None:
        with self._lock:
            self._running.discard(future)


async def _close_generator(generator: AsyncGenerator[Any, None]) -> None:
    with suppress(RuntimeError):  # it is still running, in a cancelled call that is about to end it
        await generator.aclose()


def make_stopping_error(cause: EtcdMetaError | None = None) -> StoreClosed:
    """Makes the error for a request to a node that stops. ``cause``: why the node has ended by itself."""
    message = "the node is stopping" if cause is None else f"the node has ended: {cause.message}"
    return StoreClosed(message, remedy="repeat the request at another node")
