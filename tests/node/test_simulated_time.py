"""The router, the gate, the owner's side and the jobs run on a replaced clock, with the times of production."""

import asyncio
import threading
from contextlib import closing
from unittest.mock import Mock

import pytest

from etcdmeta import AsyncMetaStore, errors
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.node_jobs import NodeJobs
from etcdmeta.node import Row
from etcdmeta.node.data.batches import from_rows
from etcdmeta.node.owner.row_gate import RowGate
from etcdmeta.node.owner.shards import GuardedShards
from etcdmeta.node.repair.transfer import RowTransfer
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.node.wire.peers import Peers
from etcdmeta.replication import AsyncRouter
from etcdmeta.replication.write import DEFAULT_WRITE_TIMEOUT_SECONDS
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import NOW, make_points
from tests.rigs.simulated_time import Clock, simulate


@pytest.fixture
def gate(meta_store, tmp_path):
    meta_store.add_node("db-1:8088")
    meta_store.create_database("metrics")
    with RowGate(meta_store, 1, tmp_path / "gate") as gate:
        yield gate


async def write_point(store, guarded):
    async def send(to, points):
        await guarded.write(to.ticket, from_rows([Row(point.time, "cpu", "load", 1, "1") for point in points]))

    await AsyncRouter(AsyncMetaStore(store), send).write("metrics", "", make_points(1))


def test_a_write_to_a_disk_that_needs_an_hour_times_out_and_the_hang_is_reported(meta_store, gate, tmp_path):
    clock, reports = Clock(), Mock()

    async def write():
        with closing(LocalShards(MemoryStorage(tmp_path), Mock(), reports=reports)) as shards:
            with pytest.raises(errors.NotAcknowledged):
                await write_point(meta_store, GuardedShards(gate, shards))
            assert clock.now == pytest.approx(DEFAULT_WRITE_TIMEOUT_SECONDS, abs=0.5)
            assert reports.report_storage_problem.called

    with simulate(clock, lambda threads: 3600 if "storage" in threads.name else 0) as runner:
        runner.run(write())


@pytest.mark.long
def test_the_jobs_drop_a_shard_after_its_grace_period_without_a_thread(meta_store, gate, tmp_path):
    clock, storage, drops = Clock(), MemoryStorage(tmp_path), []
    storage.before["drop"] = lambda _: drops.append((clock.now, threading.current_thread()))

    async def write_and_drop():
        with closing(LocalShards(storage, Mock())) as shards:
            guarded = GuardedShards(gate, shards)
            await write_point(meta_store, guarded)
            assert [storage.times(shard_id) for shard_id in storage.rows] == [[NOW]]
            meta_store.drop_database("metrics")
            peers = Peers(1, guarded, None)
            context = JobContext(meta_store, 1, RowTransfer(meta_store, 1, shards, peers, DEFAULT_TIMES), gate=gate)
            jobs = NodeJobs(context, at_once=1, grace=300, look_every=60, verify_every=None)
            asyncio.get_running_loop().call_later(500, jobs.stop)
            await jobs.run()
            await peers.close()

    with simulate(clock) as runner:
        runner.run(write_and_drop())
    ((dropped_at, thread),) = drops
    assert 300 <= dropped_at < 500
    assert thread is threading.current_thread()
