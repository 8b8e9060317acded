"""The methods that `AsyncMetaStore` takes from `MetaStore`, with their signatures and docstrings.

Editors and type checkers cannot follow that, so they read ``async_methods.pyi``. ``scripts/gen-async-stub`` writes it.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

from etcdmeta.store.metastore import MetaStore
from etcdmeta.threads import Threads


def _immediate(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(self: AsyncMethods, /, *args: Any, **kwargs: Any) -> Any:
        return method(self.sync, *args, **kwargs)

    return call


def _awaited(method: Callable[..., Any]) -> Callable[..., Coroutine[Any, Any, Any]]:
    @functools.wraps(method)
    async def call(self: AsyncMethods, /, *args: Any, **kwargs: Any) -> Any:
        self.sync.freshness()  # raises `StoreClosed` and `ForkedProcess`: in both cases there are no threads
        return await self._threads.run(method, self.sync, *args, **kwargs)

    return call


def _opening(open_store: Callable[..., MetaStore]) -> Callable[..., AbstractAsyncContextManager[Any]]:
    @asynccontextmanager
    @functools.wraps(open_store.__func__)
    async def call(cls: type[Any], /, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        thread = Threads("open")
        opened = thread.submit(open_store, *args, **kwargs)
        thread.close()
        try:
            store = cls._wrap(await asyncio.wrap_future(opened))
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


class AsyncMethods:
    """Base class of `AsyncMetaStore`."""

    sync: MetaStore
    _threads: Threads
    _wrap: Callable[[MetaStore], Any]

    open = classmethod(_opening(MetaStore.open))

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
