"""When a backlog refuses writes, on a simulated clock."""

from collections import deque

import pytest

from etcdmeta import errors
from etcdmeta.replication.backlog import Backlog
from tests.sizes import each_value_once


class Disk:
    """Stores the writes of a backlog in their order."""

    def __init__(self, clock, **options):
        self.clock = clock
        self.backlog = Backlog(**options)
        self.waiting = deque()

    def add(self, count=1):
        self.waiting.extend(self.backlog.add() for _ in range(count))

    def store_one(self, seconds):
        """Returns how long the write has taken."""
        self.clock.now += seconds
        entry = self.waiting.popleft()
        self.backlog.remove(entry, is_finished=True)
        return self.clock.now - entry.since


@pytest.mark.parametrize("first_write_seconds", [0.25, 4.0])
def test_twelve_clients_that_wait_for_a_slow_disk_are_never_refused(simulated_clock, first_write_seconds):
    disk = Disk(simulated_clock)
    disk.add(12)
    for seconds in [first_write_seconds] + [0.25] * 100:
        disk.store_one(seconds)
        assert not disk.backlog.is_full()
        disk.add()


@pytest.mark.long
@pytest.mark.parametrize(("load", "seconds"), each_value_once((2, 4), (0.02, 0.25, 1.0)))
def test_overload_keeps_the_disk_at_work_and_writes_within_their_timeout(simulated_clock, load, seconds):
    disk, latencies = Disk(simulated_clock), []
    while disk.clock.now < 120:
        for _ in range(load):
            if not disk.backlog.is_full():
                disk.add()
        latencies.append(disk.store_one(seconds))
    assert max(latencies[len(latencies) // 2 :]) < 9
    while disk.waiting:
        disk.store_one(seconds)
    assert not disk.backlog.is_full()


def test_two_writes_that_take_very_long_keep_no_others_out(simulated_clock):
    disk = Disk(simulated_clock)
    disk.backlog.add()
    disk.backlog.add()
    for _ in range(20):
        assert not disk.backlog.is_full()
        disk.add()
        disk.store_one(30)


def test_the_hard_limit_holds_until_a_write_ends_in_any_way():
    backlog = Backlog(max_writes=1)
    backlog.require_room(7)
    entry = backlog.add()
    with pytest.raises(errors.NodeBusy, match="node 7 is busy"):
        backlog.require_room(7)
    backlog.remove(entry, is_finished=False)
    assert not backlog.is_full()
