"""`HangTimer`, with which the storage, the comparisons and the look at the disk notice a hang."""

import asyncio

from etcdmeta.hang_timer import HangTimer


def run(scenario):
    """The scenario gets a timer with a limit of 3 s, and a function that lets seconds pass at once."""
    now = 0.0

    async def jump(seconds):
        nonlocal now
        now += seconds
        for _ in range(3):  # until the timers that are due have run
            await asyncio.sleep(0)

    async def run_with_timer():
        loop = asyncio.get_running_loop()
        loop.time = lambda: now
        await scenario(HangTimer(loop.create_future(), lambda: 3, tick=1), jump)

    asyncio.run(run_with_timer())


async def count_ticks_until_hang(timer, jump):
    """None if the work does not hang."""
    for ticks in range(1, 10):
        await jump(1)
        if timer.hung.done():
            return ticks
    return None


def test_a_frozen_process_counts_as_one_tick():
    async def scenario(timer, jump):
        await jump(1000)
        assert await count_ticks_until_hang(timer, jump) == 2

    run(scenario)


def test_a_pause_is_no_hang_and_begins_the_time_anew():
    async def scenario(timer, jump):
        await jump(1)
        with timer.pause():
            assert await count_ticks_until_hang(timer, jump) is None
        assert await count_ticks_until_hang(timer, jump) == 3

    run(scenario)
