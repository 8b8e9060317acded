"""The store in an asyncio program, and stopping `MetaStore.changes` from outside."""

from __future__ import annotations

import asyncio
import inspect
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from etcdmeta import AsyncMetaStore, Change, MetaStore, errors
from etcdmeta.embedded import Cluster
from tests.store.worlds import TIMEOUT, running_threads, wait_until


def test_every_method_has_an_asynchronous_form() -> None:
    methods = {name for name, _ in inspect.getmembers(MetaStore, inspect.isroutine) if not name.startswith("_")}
    assert methods - set(dir(AsyncMetaStore)) == {"batch", "follow_history"}


def test_commands_and_changes(etcd_cluster: Cluster, etcd_prefix: str) -> None:
    async def main() -> None:
        async with AsyncMetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, timeout=TIMEOUT) as store:
            await store.init_cluster()
            changes, names = store.changes(), {f"db{number}" for number in range(40)}
            waiting = asyncio.create_task(store.wait_for(lambda snapshot: len(snapshot.databases()) == 40))
            await asyncio.gather(waiting, *map(store.create_database, names))
            assert {database.name for database in store.snapshot().databases()} == names
            while names:
                change = await anext(changes)
                assert isinstance(change, Change)
                names.discard(change.where)
            with pytest.raises(errors.DatabaseNotFound):
                await store.drop_database("other")
            with pytest.raises(errors.WaitTimedOut):
                await store.wait_for(lambda snapshot: False, timeout=0.01)
            assert [change async for change in store.changes(timeout=0.01)] == []
        with pytest.raises(errors.StoreClosed):
            await store.create_database("late")

    before = running_threads()
    asyncio.run(main())
    wait_until(lambda: running_threads() <= before, "no thread is left")


def test_following_ends_with_its_task_or_with_the_store(etcd_store: MetaStore) -> None:
    async def main() -> None:
        store, received = AsyncMetaStore(etcd_store), asyncio.Barrier(3)

        async def follow() -> None:
            async for _ in store.changes(start):
                await received.wait()

        await store.add_node("a:1")
        start = store.snapshot()
        cancelled, closed = asyncio.create_task(follow()), asyncio.create_task(follow())
        await store.add_node("b:1")
        await received.wait()
        await store.read_consistent()  # meanwhile both tasks begin to wait for the next change
        cancelled.cancel()
        await asyncio.wait([cancelled])
        assert not closed.done()
        await store.close()
        await closed

    asyncio.run(asyncio.wait_for(main(), TIMEOUT))


@pytest.mark.long
def test_opening_does_not_block_the_loop_and_can_be_cancelled() -> None:
    async def main(silent: socket.socket) -> None:
        async def use() -> None:
            async with AsyncMetaStore.open(f"127.0.0.1:{silent.getsockname()[1]}", timeout=3):
                pytest.fail("there is no etcd")

        opening = asyncio.create_task(use())
        connection, _ = await asyncio.get_running_loop().sock_accept(silent)
        connection.close()
        assert opening.cancel()

    before = running_threads()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.setblocking(False)
        asyncio.run(main(silent))
    wait_until(lambda: running_threads() <= before, "no thread is left")


def test_a_cancelled_close_ends_before_the_loop_does(meta_store: MetaStore, monkeypatch) -> None:
    """Otherwise the process could end before the cache file is saved."""
    loop_is_ending, close = threading.Event(), meta_store.close

    def close_late() -> None:
        loop_is_ending.wait(TIMEOUT)
        close()

    async def note_end() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            loop_is_ending.set()

    async def main() -> None:
        tasks = [asyncio.create_task(AsyncMetaStore(meta_store).close()), asyncio.create_task(note_end())]
        await asyncio.wait(tasks, timeout=0)

    with monkeypatch.context() as patch:
        patch.setattr(meta_store, "close", close_late)
        asyncio.run(main())
    with pytest.raises(errors.StoreClosed):
        meta_store.snapshot()


def test_another_thread_stops_changes(etcd_store: MetaStore) -> None:
    with ThreadPoolExecutor(1) as pool, etcd_store.changes() as changes:
        received: list[object] = []
        reading = pool.submit(received.extend, changes)
        etcd_store.add_node("a:1")
        wait_until(lambda: received, "the thread reads")
        changes.close()
        reading.result(TIMEOUT)


def test_an_async_predicate_is_not_taken_for_true(meta_store):
    async def never(_):
        return False

    with pytest.raises(TypeError, match="without async"):
        meta_store.wait_for(never)
    with pytest.raises(TypeError, match="without async"):
        asyncio.run(AsyncMetaStore(meta_store).wait_for(never))


def test_a_subclass_with_another_constructor_can_open_a_store():
    class Named(AsyncMetaStore):
        def __init__(self, store, name):
            super().__init__(store)

    async def main():
        async with Named.open("local://") as store:
            assert (await store.add_node("a:1")).id == 1

    asyncio.run(main())
