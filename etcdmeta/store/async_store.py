"""`AsyncMetaStore`: a `MetaStore` for asyncio programs.

Its methods take their signatures and docstrings from `MetaStore`. Those that need etcd run in threads of the store.
Waiting for changes needs no thread, so cancelling the task ends it at once.
"""

from __future__ import annotations

import asyncio
import functools
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from itertools import islice
from typing import Any, Concatenate, ParamSpec, TypeVar

from etcdmeta.cache.changes import Change, Lagged
from etcdmeta.cache.ownership import OwnershipChange
from etcdmeta.callbacks import refuse_awaitable
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.seconds import check_optional_seconds
from etcdmeta.store.commit_requests import MAX_BATCH_REQUESTS
from etcdmeta.store.listeners import ListenerStream, deadline_after, seconds_until
from etcdmeta.store.metastore import MetaStore
from etcdmeta.threads import Threads, run_in_thread

P = ParamSpec("P")
T = TypeVar("T")

_CHANGES_PER_THREAD_CALL = 100


def _immediate(method: Callable[Concatenate[MetaStore, P], T]) -> Callable[Concatenate[AsyncMetaStore, P], T]:
    @functools.wraps(method)
    def call(self: AsyncMetaStore, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(self.sync, *args, **kwargs)

    return call


def _awaited(
    method: Callable[Concatenate[MetaStore, P], T],
) -> Callable[Concatenate[AsyncMetaStore, P], Coroutine[Any, Any, T]]:
    @functools.wraps(method)
    async def call(self: AsyncMetaStore, /, *args: P.args, **kwargs: P.kwargs) -> T:
        self.sync.freshness()  # raises `StoreClosed` and `ForkedProcess`: in both cases there are no threads
        return await self._threads.run(method, self.sync, *args, **kwargs)

    return call


def _opening(open_store: Callable[P, MetaStore]) -> Callable[P, AbstractAsyncContextManager[AsyncMetaStore]]:
    @asynccontextmanager
    @functools.wraps(open_store)
    async def call(*args: P.args, **kwargs: P.kwargs) -> AsyncIterator[AsyncMetaStore]:
        thread = Threads("open")
        opened = thread.submit(open_store, *args, **kwargs)
        thread.close()
        try:
            store = AsyncMetaStore(await asyncio.wrap_future(opened))
        except asyncio.CancelledError:
            opened.add_done_callback(_close_abandoned)
            raise
        try:
            yield store
        finally:
            await store.close()

    return call


def _close_abandoned(opened: Future[MetaStore]) -> None:
    if not opened.cancelled() and opened.exception() is None:
        opened.result().close()


class AsyncMetaStore:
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

    open = staticmethod(_opening(MetaStore.open))

    async def close(self) -> None:
        """Close the store. Calls that wait end with `StoreClosed` or `OutcomeUnknown`, and `changes` ends."""

        def close_and_join() -> None:
            self.sync.close()
            for threads in (self._threads, self._read_threads):
                threads.close()
                threads.join()

        await asyncio.shield(asyncio.get_running_loop().run_in_executor(None, close_and_join))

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

    snapshot = _immediate(MetaStore.snapshot)
    latest = _immediate(MetaStore.latest)
    freshness = _immediate(MetaStore.freshness)
    counters = _immediate(MetaStore.counters)

    wait_live = _awaited(MetaStore.wait_live)
    execute = _awaited(MetaStore.execute)
    execute_all = _awaited(MetaStore.execute_all)
    plan = _awaited(MetaStore.plan)
    outcome = _awaited(MetaStore.outcome)
    verify_password = _awaited(MetaStore.verify_password)
    query = _awaited(MetaStore.query)
    acquire_lease = _awaited(MetaStore.acquire_lease)
    release_lease = _awaited(MetaStore.release_lease)
    history = _awaited(MetaStore.history)
    snapshot_at = _awaited(MetaStore.snapshot_at)
    generation_time = _awaited(MetaStore.generation_time)
    owner_history = _awaited(MetaStore.owner_history)
    members = _awaited(MetaStore.members)
    release_cluster = _awaited(MetaStore.release_cluster)
    release_files = _awaited(MetaStore.release_files)
    set_read_only = _awaited(MetaStore.set_read_only)
    prune_ledger = _awaited(MetaStore.prune_ledger)
    accept_restore = _awaited(MetaStore.accept_restore)

    create_database = _awaited(MetaStore.create_database)
    drop_database = _awaited(MetaStore.drop_database)
    create_policy = _awaited(MetaStore.create_policy)
    alter_policy = _awaited(MetaStore.alter_policy)
    drop_policy = _awaited(MetaStore.drop_policy)
    set_default_policy = _awaited(MetaStore.set_default_policy)
    create_shard_group = _awaited(MetaStore.create_shard_group)
    delete_shard_group = _awaited(MetaStore.delete_shard_group)
    precreate_shard_groups = _awaited(MetaStore.precreate_shard_groups)
    truncate_shard_groups = _awaited(MetaStore.truncate_shard_groups)
    prune_shard_groups = _awaited(MetaStore.prune_shard_groups)
    create_continuous_query = _awaited(MetaStore.create_continuous_query)
    drop_continuous_query = _awaited(MetaStore.drop_continuous_query)
    create_subscription = _awaited(MetaStore.create_subscription)
    drop_subscription = _awaited(MetaStore.drop_subscription)
    set_record = _awaited(MetaStore.set_record)
    update_record = _awaited(MetaStore.update_record)
    delete_record = _awaited(MetaStore.delete_record)
    init_cluster = _awaited(MetaStore.init_cluster)
    add_node = _awaited(MetaStore.add_node)
    join_node = _awaited(MetaStore.join_node)
    update_node = _awaited(MetaStore.update_node)
    label_node = _awaited(MetaStore.label_node)
    set_node_weight = _awaited(MetaStore.set_node_weight)
    drain_node = _awaited(MetaStore.drain_node)
    undrain_node = _awaited(MetaStore.undrain_node)
    remove_node = _awaited(MetaStore.remove_node)
    begin_copy = _awaited(MetaStore.begin_copy)
    finish_copy = _awaited(MetaStore.finish_copy)
    fail_owner = _awaited(MetaStore.fail_owner)
    cancel_copy = _awaited(MetaStore.cancel_copy)
    set_owner_status = _awaited(MetaStore.set_owner_status)
    remove_owner = _awaited(MetaStore.remove_owner)
    propose = _awaited(MetaStore.propose)
    start_plan = _awaited(MetaStore.start_plan)
    pause_plan = _awaited(MetaStore.pause_plan)
    abort_plan = _awaited(MetaStore.abort_plan)
    finish_plan = _awaited(MetaStore.finish_plan)
    create_user = _awaited(MetaStore.create_user)
    set_password = _awaited(MetaStore.set_password)
    set_admin = _awaited(MetaStore.set_admin)
    drop_user = _awaited(MetaStore.drop_user)
    grant = _awaited(MetaStore.grant)
    revoke = _awaited(MetaStore.revoke)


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
                for item in items:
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
