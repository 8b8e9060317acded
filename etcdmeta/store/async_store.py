"""`AsyncMetaStore`: a `MetaStore` for asyncio programs.

Most methods are those of `MetaStore` (`etcdmeta.store.async_methods`). Those that need etcd run in threads of the
store. Waiting for changes needs no thread, so cancelling the task ends it at once.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import islice, takewhile
from typing import TypeVar

from etcdmeta.cache.changes import Change, Lagged
from etcdmeta.cache.ownership import OwnershipChange
from etcdmeta.callbacks import refuse_awaitable
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.seconds import check_optional_seconds
from etcdmeta.store.async_methods import AsyncMethods
from etcdmeta.store.commit_requests import MAX_BATCH_REQUESTS
from etcdmeta.store.listeners import ListenerStream, deadline_after, seconds_until
from etcdmeta.store.metastore import MetaStore
from etcdmeta.threads import Threads, run_in_thread

T = TypeVar("T")

_CHANGES_PER_THREAD_CALL = 100


class AsyncMetaStore(AsyncMethods):
    """The metadata of one cluster, for asyncio: ``async with AsyncMetaStore.open(…) as store``.

    Up to 32 calls run at a time; the ``timeout`` of another one begins when it gets its turn. Consistent reads do not
    count. If a task is cancelled while it awaits a command, only the waiting ends: the command may still be committed.
    To be able to ask, pass an ``operation_id`` to `execute`.
    """

    def __init__(self, store: MetaStore) -> None:
        """Use a store that is open already, such as that of an agent in this process."""
        self.sync = store
        """The same store with blocking methods, for example for `etcdmeta.copies.copying.Copying`."""
        self._threads = Threads("async", MAX_BATCH_REQUESTS)
        self._read_threads = Threads("async-read", MAX_BATCH_REQUESTS)
        """Apart from the others, so that a crowd of readers does not hold up commands."""

    @staticmethod
    def _wrap(store: MetaStore) -> AsyncMetaStore:
        """For `open`. It does not use a subclass, whose constructor may take other arguments."""
        return AsyncMetaStore(store)

    async def close(self) -> None:
        """Close the store. Calls that wait end with `StoreClosed` or `OutcomeUnknown`, and `changes` ends."""

        def close_and_join() -> None:
            self.sync.close()
            for threads in (self._threads, self._read_threads):
                threads.close()
                threads.join()

        async def wait_until_closed() -> None:
            closed = Threads("close").submit(close_and_join)
            try:
                await asyncio.wrap_future(closed)
            except asyncio.CancelledError:
                # The loop is ending. The process may end next, so the cache file must be saved first.
                await asyncio.wrap_future(closed)
                raise

        await asyncio.shield(wait_until_closed())

    def changes(self, since: Snapshot | None = None, *, timeout: float | None = None) -> AsyncIterator[Change | Lagged]:
        """Like `MetaStore.changes`, for ``async for``. It also ends when its task is cancelled."""
        check_optional_seconds(timeout)
        stream = self.sync.changes(since)  # subscribes now, not at the first iteration

        async def take() -> list[Change | Lagged]:
            return _take_ready(stream, 1)

        return _follow(stream, take, timeout)

    def follow_shards(self, node_id: int, *, timeout: float | None = None) -> AsyncIterator[OwnershipChange]:
        """Like `MetaStore.follow_shards`, for ``async for``. It also ends when its task is cancelled."""
        check_optional_seconds(timeout)
        stream = self.sync.follow_shards(node_id)
        # In a thread, because the first comparison reads all shard groups.
        return _follow(stream, partial(run_in_thread, _take_ready, stream, _CHANGES_PER_THREAD_CALL), timeout)

    async def wait_for(self, predicate: Callable[[Snapshot], T], timeout: float | None = None) -> T:
        """Like `MetaStore.wait_for`. The predicate runs on the event loop."""
        deadline, published = self.sync.internal.deadline(timeout), _Wakeup()
        with self.sync.changes() as stream:
            stream.on_publication = published.set
            if not self.sync.internal.has_snapshot:
                await self._read_threads.run(lambda: self.sync.wait_for(lambda _: True, seconds_until(deadline)))
            while not (value := refuse_awaitable("predicate", predicate(self.latest()))):
                if not await published.wait(seconds_until(deadline)):
                    return self.sync.wait_for(predicate, timeout=0)
        return value

    async def read_consistent(self, timeout: float | None = None) -> Snapshot:
        """Like `MetaStore.read_consistent`. Any number of tasks and threads share one read from etcd."""
        finish = self.sync.internal.begin_consistent_read(timeout)
        return await self._read_threads.run(finish)


def _take_ready(stream: ListenerStream[T], limit: int) -> list[T]:
    return list(islice(iter(stream.poll, None), limit))


async def _follow(
    stream: ListenerStream[T], take: Callable[[], Awaitable[list[T]]], timeout: float | None
) -> AsyncIterator[T]:
    """``take`` returns some of the items that the stream has already."""
    published = _Wakeup()
    stream.on_publication = published.set
    patience = math.inf if timeout is None else timeout
    deadline = deadline_after(patience)
    with stream:
        while not stream.closed:
            if items := await take():
                for item in takewhile(lambda _: not stream.closed, items):
                    yield item
                    await asyncio.sleep(0)  # lets other tasks run while thousands of changes are waiting
                deadline = deadline_after(patience)
            elif not await published.wait(seconds_until(deadline)):
                return


class _Wakeup:
    """Lets another thread wake a task of the running loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._event = asyncio.Event()

    def set(self) -> None:
        with suppress(RuntimeError):  # the loop is closed, so nobody waits
            self._loop.call_soon_threadsafe(self._event.set)

    async def wait(self, seconds: float | None) -> bool:
        """Returns False if `set` is not called in time."""
        try:
            async with asyncio.timeout(seconds):
                await self._event.wait()
        except TimeoutError:
            return False
        self._event.clear()
        return True
