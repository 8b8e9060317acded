"""What a slow or blocking ``check_write`` costs the writes that share it, in simulated time."""

import asyncio
import math
from types import SimpleNamespace

import pytest

from etcdmeta.errors import PointsRefused, StoreClosed
from etcdmeta.node.asking.write_check import JoinedCheck
from tests.rigs.simulated_time import Clock, simulate
from tests.sizes import soak

WRITES = range(128)


def run_check(find_seconds, *, blocking=(), refused=(), timeout=10):
    """Returns the calls, and for each write the time at which it was stored or has failed."""
    clock, seen = Clock(), SimpleNamespace(calls=[], stored={}, failed={})

    async def check(writes):
        seen.calls.append(tuple(writes))
        async with asyncio.timeout(timeout):
            await asyncio.sleep(math.inf if set(writes) & set(blocking) else find_seconds(writes))
        if set(writes) & set(refused):
            raise PointsRefused("not welcome")

    async def store(writes):
        for write in writes:
            decide(seen.stored, write)

    def decide(times, write):
        assert write not in seen.stored | seen.failed
        times[write] = clock.now

    with simulate(clock) as runner:
        runner.run(JoinedCheck(check, store, lambda write, _: decide(seen.failed, write)).run(WRITES, timeout))
    assert set(seen.failed) == {*blocking, *refused}
    assert set(seen.stored) == set(WRITES) - set(seen.failed)
    assert len(set(seen.calls)) == len(seen.calls)
    return seen


@pytest.mark.parametrize(("seconds", "calls"), [(0.01, 1), (0.15, 3), (1, 3), (2.9, 3), (9, 3 + len(WRITES))])
def test_a_slow_check_is_not_multiplied(seconds, calls):
    seen = run_check(lambda _: seconds)
    assert len(seen.calls) == calls
    assert max(seen.stored.values()) == pytest.approx(seconds)


def test_a_check_that_takes_time_for_each_row_is_not_multiplied():
    assert len(run_check(lambda writes: len(writes) / len(WRITES)).calls) == 3


def test_one_write_that_blocks_is_found_by_halving():
    seen = run_check(lambda _: 0.001, blocking=[77])
    assert len(seen.calls) == 15
    assert max(seen.stored.values()) < 0.8


@pytest.mark.parametrize("blocking", [[0, 127], soak([3, 40]), WRITES[::2], soak(WRITES[1:])])
@pytest.mark.parametrize(("timeout", "delay"), [(1, 0.5), soak(10, 3), (600, 3)])
def test_writes_that_block_in_both_halves_fail_alone(blocking, timeout, delay):
    seen = run_check(lambda _: 0.001, blocking=blocking, timeout=timeout)
    assert len(seen.calls) <= 3 + len(WRITES)
    assert sum(not set(call).isdisjoint(blocking) for call in seen.calls) <= len(blocking) + 4  # Each keeps a thread.
    assert max(seen.stored.values()) < delay + 0.1
    assert max(seen.failed.values()) < delay + timeout + 0.1


@pytest.mark.parametrize("fault", ["blocking", "refused"])
def test_a_slow_check_does_not_take_its_time_for_each_halving(fault):
    seen = run_check(lambda _: 1, **{fault: [77]})
    assert len(seen.calls) < 50
    assert max(seen.stored.values()) < 4.1


@pytest.mark.long
def test_any_mix_fails_only_the_guilty_writes(rng):
    for _ in range(20):
        blocking, refused = (rng.sample(WRITES, rng.choice([0, 1, 5])) for _ in range(2))
        run_check(lambda _: rng.choice([0, 0.1, 1, 3]), blocking=blocking, refused=refused)


def test_an_error_of_storing_is_raised_as_it_is():
    async def store(_):
        raise StoreClosed("the store is closed")

    with simulate(Clock()) as runner, pytest.raises(StoreClosed):
        runner.run(JoinedCheck(lambda _: asyncio.sleep(0), store, pytest.fail).run(WRITES, 10))
