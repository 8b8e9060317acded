"""A node has its storage compact in the background, in steps that let writes pass."""

import asyncio
import queue

import pytest

from etcdmeta.dataplane.storage.turns import Purpose, Turns
from etcdmeta.node import Selection
from etcdmeta.reference.parquet import ParquetStorage
from tests.rigs.nodes import NOW, NodeRig, make_points, times
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until


class Endless(ParquetStorage):
    """Always has more to do, and notes each step. ``failures`` are raised first."""

    def __init__(self, folder):
        super().__init__(folder)
        self.steps = queue.Queue()
        self.failures = []

    def take_compaction_step(self, shard_id):
        if self.failures:
            raise self.failures.pop()
        self.steps.put(shard_id)
        return True

    def wait_for_steps(self, *shard_ids):
        missing, self.steps = set(shard_ids), queue.Queue()
        while missing:
            missing.discard(self.steps.get(timeout=TIMEOUT))


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=patient_times(file_search=0.05)) as rig:
        yield rig


def test_endless_work_and_failures_hold_up_neither_writes_nor_other_shards(rig):
    (node,) = rig.start_nodes(1, storage=Endless)
    node.storage.failures.append(OSError("the disk has hiccups"))
    first, second = (rig.create_shard(replicas=1, points=1) for _ in range(2))
    node.storage.wait_for_steps(first.id, second.id)
    node.write(first.database, make_points(3), timeout=TIMEOUT)
    assert times(node.read(first.database)) == times(make_points(3))

    node.stop(TIMEOUT)
    node = rig.make_successor(node, storage=Endless)
    node.start()
    node.storage.wait_for_steps(second.id)  # It has had no write since the start.
    node.write(first.database, make_points(1), timeout=TIMEOUT)
    node.storage.wait_for_steps(first.id, second.id)


def test_a_shard_whose_size_is_not_settled_need_not_wait_for_its_turn(rig, monkeypatch):
    class Waiting(Endless):
        def take_compaction_step(self, shard_id):
            return not super().take_compaction_step(shard_id)

        def is_size_settled(self, _shard_id):
            return False

    monkeypatch.setattr("etcdmeta.node.storage.compactions._IDLE_SHARDS_PER_ROUND", 0)
    (node,) = rig.start_nodes(1, storage=Waiting)
    shard = rig.create_shard(replicas=1, points=1)
    for _ in range(4):
        node.storage.wait_for_steps(shard.id)


def test_a_shard_is_left_alone_while_it_has_deleted_rows(rig):
    class Unerasing(Endless):
        def erase_rows(self, _shard_id, _keys):
            raise OSError("not now")

    (node,) = rig.start_nodes(1, storage=Unerasing)
    deleted, other = (rig.create_shard(replicas=1, points=3) for _ in range(2))
    node.storage.wait_for_steps(deleted.id)
    node.delete(deleted.database, NOW, NOW + 1, selection=Selection("cpu"), timeout=TIMEOUT)
    seen, node.storage.steps = [], queue.Queue()
    wait_until(lambda: seen.append(node.storage.steps.get(timeout=TIMEOUT)) or len(seen) >= 200)
    assert set(seen) == {other.id}


@pytest.mark.parametrize("background_calls", [0, 6])
def test_a_write_waits_for_only_one_read_and_reads_still_get_their_turns(background_calls):
    async def run():
        turns, order = Turns(limit=2), []

        async def call(name, purpose):
            await turns.take(7, purpose, yield_seconds=0)
            await asyncio.sleep(0)
            order.append(name)
            turns.end(7)

        reads = [call(f"r{number}", Purpose.READ) for number in range(3)]
        writes = [call(f"w{number}", Purpose.WRITE) for number in range(4)]
        await asyncio.gather(*reads, *writes, *(call("b", Purpose.BACKGROUND) for _ in range(background_calls)))
        return [name for name in order if name != "b"]

    assert asyncio.run(run()) == ["r0", "w0", "r1", "w1", "r2", "w2", "w3"]
