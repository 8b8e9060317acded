"""When writes begin, and which are refused, in simulated time."""

import asyncio
import threading
from contextlib import closing
from unittest.mock import Mock

import pytest

from etcdmeta import clock, errors
from etcdmeta.dataplane.backlogs import Backlogs, Sender
from etcdmeta.node import Row
from etcdmeta.node.asking import join_queue
from etcdmeta.node.asking.batch_router import WriteOptions
from etcdmeta.node.asking.outcome import Outcome
from etcdmeta.node.asking.small_writes import SmallWrite
from etcdmeta.node.data.batches import from_rows
from etcdmeta.node.storage.shards import LocalShards
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.simulated_time import Clock, simulate
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT

OPTIONS = WriteOptions("db", "", 1, 10.0)
BATCH_SECONDS = 0.008


class Writers:
    """Each batch takes the same time. ``batches`` has their sizes."""

    def __init__(self, seconds=BATCH_SECONDS):
        self.batches = []
        self.queue = join_queue.JoinQueue(self._write_joined)
        self._seconds = seconds

    async def write(self, options=OPTIONS):
        """Returns the latency."""
        began = clock.monotonic()
        await self.queue.join(SmallWrite([], 1, options), self._write_alone)
        return clock.monotonic() - began

    async def _write_alone(self, size=1):
        self.batches.append(size)
        await asyncio.sleep(self._seconds)
        return Outcome()

    async def _write_joined(self, writes):
        outcome = await self._write_alone(len(writes))
        for write in writes:
            write.outcome.set_result(outcome)


def run(scenario):
    with simulate(Clock()) as runner:
        return runner.run(scenario())


@pytest.mark.parametrize("clients", [1, 2, 50])
def test_clients_that_wait_for_their_answers_share_batches_and_wait_for_nothing_else(clients):
    async def scenario():
        writers = Writers()

        async def keep_writing():
            return [await writers.write() for _ in range(20)]

        latencies = await asyncio.gather(*(keep_writing() for _ in range(clients)))
        assert [max(each[1:19]) for each in latencies] == pytest.approx([BATCH_SECONDS] * clients)
        assert set(writers.batches[1:-1]) == {clients}

    run(scenario)


def test_writes_by_the_clock_are_joined_and_wait_only_shortly():
    async def scenario():
        writers, tasks = Writers(), []
        for _ in range(200):
            tasks.append(asyncio.create_task(writers.write()))
            await asyncio.sleep(0.005)
        assert max(await asyncio.gather(*tasks)) < 0.05
        assert len(writers.batches) < 200 / 3
        await asyncio.sleep(join_queue.MAX_PAUSE_SECONDS)
        assert await writers.write() == pytest.approx(BATCH_SECONDS)

    run(scenario)


@pytest.mark.parametrize("change", [{"database": "other"}, {"policy": "other"}, {"min_copies": 2}, {"timeout": 1.0}])
def test_writes_with_other_options_are_not_joined(change):
    async def scenario():
        writers = Writers()
        await asyncio.gather(*(writers.write(options) for options in (OPTIONS, OPTIONS._replace(**change)) * 4))
        assert writers.batches == [1, 1, 3, 3]

    run(scenario)


def test_writes_with_nearly_the_same_timeout_are_joined():
    async def scenario():
        writers = Writers()
        await asyncio.gather(*(writers.write(OPTIONS._replace(timeout=10 - number / 1000)) for number in range(100)))
        assert writers.batches == [1, 99]

    run(scenario)


# --- Refusals


def find_refusal(require, *arguments):
    try:
        return require(*arguments)
    except errors.NodeBusy as refusal:
        return refusal.message


@pytest.mark.parametrize("is_small", [False, True])
def test_only_the_sender_whose_writes_wait_too_long_is_refused(simulated_clock, is_small):
    backlogs, slow, other = Backlogs(), Sender("slow", is_small), Sender("other", is_small)
    places = [backlogs.add(slow) for _ in range(40)]
    backlogs.add(other)
    for place in places[:10]:
        simulated_clock.now += 0.6
        backlogs.remove(place, is_finished=True)
    assert "31 writes are waiting, 30 of them for the database 'slow'" in find_refusal(backlogs.require_room, slow, 1)
    assert find_refusal(backlogs.require_room, other, 1) is None


def test_a_burst_of_small_writes_is_not_refused_for_the_pace_of_earlier_ones(simulated_clock):
    backlogs, sender = Backlogs(), Sender("db", is_small=True)
    places = [backlogs.add(sender) for _ in range(1000)]
    for place in places[:10]:
        simulated_clock.now += 0.22
        backlogs.remove(place, is_finished=True)
    assert find_refusal(backlogs.require_room, sender, 1) is None


def test_small_writes_for_a_shard_that_hangs_do_not_get_those_for_others_refused(simulated_clock):
    backlogs, sender = Backlogs(), Sender("db", is_small=True)
    for _ in range(1000):
        backlogs.add(sender)
    for _ in range(100):
        assert find_refusal(backlogs.require_room, sender, 1) is None
        place = backlogs.add(sender)
        simulated_clock.now += 0.05
        backlogs.remove(place, is_finished=True)


@pytest.mark.parametrize(
    ("held", "refused"),
    [({"a": 99}, ""), ({"a": 100}, "a"), ({"a": 70, "b": 30}, "a"), ({"a": 60, "b": 50}, "ab"), ({"a": 200}, "abc")],
)
def test_a_shared_limit_refuses_the_senders_with_the_most(held, refused):
    backlogs = Backlogs()
    for name, size in held.items():
        backlogs.count_bytes(Sender(name), size)
    assert "".join(name for name in "abc" if find_refusal(backlogs.require_bytes, Sender(name), 1, 100)) == refused


# --- At the owner


def test_an_owner_joins_what_waits_and_a_sender_that_leaves_stays_until_the_merge_returns(tmp_path):
    storage, calls, turns = MemoryStorage(tmp_path), [], [threading.Event() for _ in range(2)]
    entered = threading.Semaphore(0)
    merge = storage.merge

    def merge_in_turn(shard_id, rows):
        calls.append([row.time for row in rows])
        entered.release()
        turns[min(len(calls), 2) - 1].wait(TIMEOUT)
        if any(row.value == "bad" for row in rows):
            raise errors.PointsRefused("bad")
        merge(shard_id, rows)

    async def scenario(shards):
        def send(time, value="1"):
            return asyncio.create_task(shards.merge(1, from_rows([Row(time, "cpu", "v", 1, value)])))

        first = send(0)
        await asyncio.to_thread(entered.acquire)
        gone_early, gone_late, good, bad = send(1), send(2), send(3), send(4, "bad")
        await shards.list_ids()
        gone_early.cancel()
        await asyncio.wait([gone_early])
        turns[0].set()
        await asyncio.to_thread(entered.acquire)
        gone_late.cancel()
        await shards.list_ids()
        assert not gone_late.done()
        turns[1].set()
        results = await asyncio.gather(first, good, bad, gone_late, return_exceptions=True)
        assert list(map(type, results)) == [type(None), type(None), errors.PointsRefused, asyncio.CancelledError]

    async def run_with_shards():
        with closing(LocalShards(storage, Mock(), times=patient_times())) as shards:
            await asyncio.wait_for(scenario(shards), TIMEOUT)

    storage.merge = merge_in_turn
    asyncio.run(run_with_shards())
    assert calls[:2] == [[0], [2, 3, 4]]
    assert storage.times(1) == [0, 3]
