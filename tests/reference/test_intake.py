"""Writes wait for their turn in bounded memory, and neither a hanging shard nor a stalled upload stops the others."""

import asyncio
import gc
import io
import weakref
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from etcdmeta.errors import NodeBusy, Unavailable
from etcdmeta.node.asking import intake, lane
from etcdmeta.reference.bodies import receive_body
from tests.rigs.simulated_time import TickingClock, simulate

TIMEOUT = 30
MEGABYTE = 1_000_000


class Writes:
    """Each write hangs in its turn until `disk_answers` is set."""

    def __init__(self):
        self.disk_answers = asyncio.Event()
        self.turns = asyncio.Queue()
        self._intake = intake.Intake()

    def start(self, names, size, has_left=lambda: False, database=""):
        async def run(name):
            with self._intake.admit(1, size, database) as write:
                await write.wait_for_turn(has_left)
                self.turns.put_nowait(name)
                await self.disk_answers.wait()

        return [asyncio.create_task(run(name)) for name in names]

    async def expect_turns(self, names):
        assert "".join([await self.turns.get() for _ in names]) == names
        assert self.turns.empty()


@pytest.fixture
def run_scenario(monkeypatch):
    """In real time, a stall lets the timer of one request wake it before another that got its turn earlier."""

    def run(scenario, stuck_seconds=0.01, max_wait=TIMEOUT):
        monkeypatch.setattr(lane, "STUCK_SECONDS", stuck_seconds)
        monkeypatch.setattr(intake, "MAX_WAIT_SECONDS", max_wait)
        with simulate(TickingClock()) as runner:
            runner.run(asyncio.wait_for(scenario(Writes()), TIMEOUT))

    return run


def test_large_writes_wait_in_order_while_smaller_ones_pass(run_scenario):
    async def scenario(writes):
        writes.start("AB", 25 * MEGABYTE)
        writes.start("abcdef", MEGABYTE)
        writes.start("s" * 50, 10)
        await writes.expect_turns("Aabcd" + "s" * 50)
        writes.disk_answers.set()
        await writes.expect_turns("Bef")

    run_scenario(scenario, stuck_seconds=TIMEOUT)


def test_databases_get_their_turns_one_after_the_other(run_scenario):
    async def scenario(writes):
        writes.start("abcd", 20 * MEGABYTE, database="flooded")
        writes.start("X", 5 * MEGABYTE, database="other")
        await writes.expect_turns("a")
        writes.disk_answers.set()
        await writes.expect_turns("bXcd")

    run_scenario(scenario, stuck_seconds=TIMEOUT)


def test_a_shard_that_hangs_does_not_stop_the_writes_to_others(run_scenario):
    async def scenario(writes):
        writes.start("abcdefghijk", MEGABYTE)
        await writes.expect_turns("abcdefghijk")

    run_scenario(scenario)


def test_stuck_writes_are_bounded_and_the_end_of_a_burst_is_refused(run_scenario):
    async def scenario(writes):
        *_, last = writes.start("abcdefg", 10 * MEGABYTE)
        with pytest.raises(NodeBusy, match="has waited"):
            await last
        await writes.expect_turns("ab")
        writes.disk_answers.set()
        await writes.expect_turns("cdef")

    run_scenario(scenario, max_wait=0)


def test_a_write_whose_client_has_left_gives_up_its_place(run_scenario):
    async def scenario(writes):
        writes.start("a", 25 * MEGABYTE)
        (gone,) = writes.start("b", 25 * MEGABYTE, has_left=lambda: True)
        writes.start("c", 25 * MEGABYTE)
        with pytest.raises(Unavailable, match="disconnected"):
            await gone
        writes.disk_answers.set()
        await writes.expect_turns("ac")

    run_scenario(scenario)


def receive(queue, *chunks):
    content = SimpleNamespace(read=AsyncMock(side_effect=[*chunks, b""]), is_eof=lambda: False)
    request = SimpleNamespace(headers={}, content=content)
    with queue.admit(1, 0) as write:
        return asyncio.run(receive_body(request, write))


def test_a_client_may_pause_unless_room_is_short():
    queue = intake.Intake()
    with queue.admit(1, intake.MAX_BYTES // 2), pytest.raises(Unavailable, match="stalled"):
        receive(queue, b"m v=", TimeoutError, b"1")
    assert receive(queue, b"m v=", TimeoutError, b"1") == b"m v=1"


def test_arriving_bodies_are_bounded_but_small_ones_pass():
    queue, chunk = intake.Intake(), bytes(MEGABYTE)
    with queue.admit(1, intake.MAX_BYTES - MEGABYTE):
        with pytest.raises(NodeBusy):
            receive(queue, chunk, chunk)
        assert receive(queue, chunk) == chunk
        with queue.admit(1, 2 * intake.MAX_BYTES):
            assert receive(queue, b"m v=1") == b"m v=1"


def test_a_refusal_does_not_keep_its_request_until_the_garbage_collector_runs():
    queue, bodies = intake.Intake(), weakref.WeakSet()

    def handle():
        body = io.BytesIO()
        bodies.add(body)
        with queue.admit(1, MEGABYTE):
            pytest.fail("it was admitted")

    gc.disable()
    try:
        with queue.admit(1, intake.MAX_BYTES), suppress(NodeBusy):
            handle()
        assert not bodies
    finally:
        gc.enable()
