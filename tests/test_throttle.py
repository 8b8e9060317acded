"""`Throttle`, which all repeated work uses to limit its share of the time."""

import pytest

from etcdmeta.throttle import Throttle


@pytest.mark.parametrize(("worked", "rest"), [(0, 1), (2, 8), (100, 30)])
def test_a_rest_is_a_multiple_of_the_work_within_its_limits(worked, rest):
    now = 0
    throttle = Throttle(4, shortest=1, longest=30, clock=lambda: now)
    assert not throttle.is_resting

    now += 1000
    throttle.begin_work()
    now += worked
    assert throttle.end_work() == rest

    now += rest - 0.5
    assert throttle.is_resting
    now += 0.5
    assert not throttle.is_resting
