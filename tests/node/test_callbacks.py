"""A program's function whose body has not run never counts as a success, whatever decorator hides its kind."""

import asyncio
from contextlib import closing
from unittest.mock import Mock

import pytest

from etcdmeta.agent.database_check import DatabaseMonitor
from etcdmeta.agent.times import AgentTimes
from etcdmeta.copies.context import JobContext
from etcdmeta.errors import ShardUnavailable
from etcdmeta.node import Row
from etcdmeta.node.data.batches import from_rows
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.reference.parquet import ParquetStorage
from tests.rigs.lazy_functions import LAZY_FUNCTIONS, coroutine, forgets_await
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.simulated_time import Clock, simulate

ROWS = from_rows([Row(1, "cpu", "v", 1, "1")])


@pytest.mark.parametrize("function", LAZY_FUNCTIONS)
@pytest.mark.parametrize("kind", [MemoryStorage, ParquetStorage])
def test_a_merge_is_not_acknowledged(tmp_path, caplog, kind, function):
    storage = kind(tmp_path)
    storage.merge = lambda *_: function()

    async def merge():
        with closing(LocalShards(storage, Mock())) as shards:
            await shards.merge(1, ROWS)

    with simulate(Clock()) as runner, pytest.raises(ShardUnavailable):
        runner.run(merge())
    assert "merge() has returned" in caplog.text


@pytest.mark.parametrize(
    ("kind", "method", "use"),
    [
        (MemoryStorage, "create", lambda shard: CheckedShard(shard.catalog, 2).open()),
        (MemoryStorage, "drop", CheckedShard.drop),
        (MemoryStorage, "drop", CheckedShard.set_aside),
        (MemoryStorage, "set_aside", CheckedShard.set_aside),
        (MemoryStorage, "drop_set_aside", CheckedShard.drop_set_aside),
        (MemoryStorage, "erase_rows", lambda shard: shard.erase(ROWS, ROWS)),
        (ParquetStorage, "erase_rows", lambda shard: shard.erase(ROWS, ROWS)),
        (ParquetStorage, "check_files", CheckedShard.check_each_file),
    ],
)
def test_other_methods_of_a_storage_fail(tmp_path, kind, method, use):
    shard = CheckedShard(ShardCatalog(kind(tmp_path), Mock()), 1)
    shard.merge(ROWS)
    setattr(shard.storage, method, coroutine)
    with pytest.raises(TypeError, match=rf"{method}\(\) has returned"):
        use(shard)


@pytest.mark.parametrize("method", ["drop", "salvage"])
def test_methods_of_a_transfer_fail(meta_store, method):
    context = JobContext(meta_store, 1, Mock(**{method: forgets_await}))
    with pytest.raises(TypeError, match=rf"{method}\(\) has returned"):
        asyncio.run(getattr(context, method)(1))


def test_a_method_may_return_a_task_that_it_has_started(meta_store):
    async def drop(_):
        return asyncio.create_task(asyncio.sleep(0))

    asyncio.run(JobContext(meta_store, 1, Mock(drop=drop)).drop(1))


def find_database_problem(check):
    states = []

    async def check_once():
        monitor = DatabaseMonitor(check, 10, states.append, AgentTimes())
        running = asyncio.create_task(monitor.run())
        await monitor.wait_for_first_check()
        running.cancel()

    with simulate(Clock()) as runner:
        runner.run(check_once())
    return states[-1].problem


@pytest.mark.parametrize("function", LAZY_FUNCTIONS)
def test_a_check_of_the_database_is_run(function):
    assert find_database_problem(Mock(side_effect=function)) == "the check failed with ZeroDivisionError"


def test_a_check_of_the_database_may_return_the_rows_of_a_query():
    assert find_database_problem(lambda: (row for row in [False, 1])) == ""


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt, StopIteration, asyncio.CancelledError])
def test_a_check_of_the_database_fails_with_any_error(error):
    assert find_database_problem(Mock(side_effect=error)) == "the check failed with RuntimeError"


@pytest.mark.parametrize("error", [SystemExit, asyncio.CancelledError])
def test_an_async_check_of_the_database_fails_with_a_signal(error):
    async def check():
        raise error

    assert find_database_problem(check) == f"the check failed with {error.__name__}"
