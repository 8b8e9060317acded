"""A month of a policy with all rules, on fast and cheap nodes. See "The simulated month" in tests/README.md."""

import random
from contextlib import closing

import pytest

from etcdmeta.agent.config import DEFAULT_SERVICES, REPAIR_SERVICE
from etcdmeta.commands.plan import MAX_ENDED_PLANS
from etcdmeta.model.durations import SECOND
from etcdmeta.placement.overdue_moves import OVERDUE_AFTER, find_overdue_moves
from tests.year.cluster import DAY, HOUR, MINUTE, Machine
from tests.year.test_month import SIZE, STEADY, daily_rhythm
from tests.year.tiered_cluster import CHEAP, FAST, TieredCluster
from tests.year.written_cluster import REPORT_SECONDS, SERIES, Point, find_rule_warnings

pytestmark = pytest.mark.long

DURATION, MOVE_AFTER = 12 * DAY, 2 * DAY
SHARD_SIZE = 8 * SIZE
"""Smaller shards would give more groups and plans, and cost too much time."""
MAX_SIZE = 130 * SIZE
"""The month reaches it in its fourth week."""
GROWTH_SECONDS = 24 * DAY
"""The load grows tenfold in this time, and then stays."""
MACHINES = [Machine(75 * SIZE, labels=FAST), Machine(160 * SIZE, labels=CHEAP)] * 3
FAST_NODE, CHEAP_NODE, OTHER_FAST_NODE, OTHER_CHEAP_NODE = 1, 2, 3, 4
"""The first two take turns as the leader."""
GAP = range(7 * DAY, 9 * DAY)
"""The history has no points of these ages."""
WITH_REPAIR = (*DEFAULT_SERVICES, REPAIR_SERVICE)
COARSE = HOUR
"""The seconds of a quiet step in CI."""


@pytest.fixture(autouse=True)
def _same_retries(monkeypatch):
    monkeypatch.setattr("etcdmeta.copies.catching_up.random", random.Random(1))
    monkeypatch.setattr("etcdmeta.copies.retries.random", random.Random(1))


class Month:
    """Lets the days pass on a cluster that has a history on its fast nodes. It gives no command of an operator."""

    def __init__(self, start, services, quiet_step):
        self.cluster = TieredCluster(
            MACHINES,
            start,
            services=services,
            quiet_step=quiet_step,
            late_ages=(MOVE_AFTER + 20 * MINUTE,),  # Such points often go to a shard that is moving.
            duration=DURATION * SECOND,
            shard_size=SHARD_SIZE,
            max_size=MAX_SIZE,
        )
        self._start, self._first_time = start, self.cluster.now()
        self.write_past(age for age in range(HOUR, DURATION + 1, HOUR) if age not in GAP)

    def close(self):
        self.cluster.close()

    def load(self, seconds):
        return daily_rhythm(seconds) * 10 ** min(1, (seconds - self._start) / GROWTH_SECONDS)

    def write_past(self, ages):
        """Writes an hour of the first load for each age, which counts from the start. Returns the ids of the shards."""
        times = [self._first_time - age * SECOND for age in ages]
        size = round(STEADY * HOUR)
        return self.cluster.write([Point(time, series, size) for time in times for series in range(SERIES)])

    def run(self, seconds):
        self.cluster.run_with_load(seconds, self.load)

    def run_until_day(self, day):
        while (rest := self._start + day * DAY - self.cluster.seconds) > 0:
            self.run(min(rest, DAY))
            self.cluster.check_keys()

    def run_until_moving(self, node):
        deadline = self.cluster.seconds + 2 * DAY
        while not self.cluster.is_moving(node):
            assert self.cluster.seconds < deadline, f"node {node} takes part in no move"
            self.cluster.run_one_step(self.load)

    def fail(self, nodes, seconds):
        for node in nodes:
            self.cluster.stop(node)
        self.run(seconds)
        for node in nodes:
            self.cluster.start(node)

    def fail_during_move(self, node, seconds):
        self.run_until_moving(node)
        self.fail([node], seconds)


def backfill(month):
    """The new groups of an old time must begin on the cheap nodes."""
    cluster = month.cluster
    known = set(cluster.bytes)
    new_shards = month.write_past(GAP[::HOUR]) - known
    assert new_shards
    for shard in map(cluster.store.latest().shard, new_shards):
        assert {owner.node_id for owner in shard.owners} <= cluster.cheap


def describe(cluster):
    figures = cluster.figures
    return (
        f"\nfullest disks: fast {figures.fullest_fast:.0%}, cheap {figures.fullest_cheap:.0%}; "
        f"plans: {dict(figures.plans)}; moves: {dict(figures.moves)}; "
        f"longest move without a failure: {figures.longest_move / MINUTE:.0f} minutes\n"
        f"one copy on the fast nodes: at most {figures.fast_bytes / SIZE:.1f} GiB, "
        f"{figures.calm_fast_bytes / SIZE:.1f} without a failure, {figures.formula_bytes / SIZE:.1f} by the formula; "
        f"without a failure, {min(figures.of_formula):.2f} to {max(figures.of_formula):.2f} of the formula\n"
        f"at most {figures.most_other_keys} keys apart from groups and ledger; {dict(cluster.counts)}"
    )


def list_other_cases():
    """They begin at other times of the week, with and without the repair. The first two never take a long step."""
    for number in range(8):
        start = number * (19 * HOUR + 7 * MINUTE)
        services, name = (WITH_REPAIR, "repair") if number % 2 else (DEFAULT_SERVICES, "no repair")
        yield pytest.param(start, services, REPORT_SECONDS if number < 2 else COARSE, id=f"{name}-{number}")


@pytest.mark.soak
@pytest.mark.parametrize(
    ("start", "services", "quiet_step"),
    [pytest.param(11 * HOUR, WITH_REPAIR, COARSE, id="repair"), *list_other_cases()],
)
def test_a_month_with_all_rules(start, services, quiet_step):
    with closing(Month(start, services, quiet_step)) as month:
        cluster = month.cluster
        first_group = next(cluster.policy.groups())
        cluster.set_rule(MOVE_AFTER)

        month.run_until_day(1)
        backfill(month)
        month.run_until_day(5)
        month.fail_during_move(FAST_NODE, 10 * MINUTE)
        month.run_until_day(7)
        month.fail_during_move(CHEAP_NODE, 10 * MINUTE)
        month.run_until_day(9)
        # Only one cheap node is left, so that a second copy can neither move nor be repaired there.
        month.run_until_moving(CHEAP_NODE)
        month.fail([CHEAP_NODE, OTHER_CHEAP_NODE], 3 * HOUR)
        month.run_until_day(14)
        month.fail([FAST_NODE], 5 * MINUTE)
        month.run_until_day(15)
        month.fail_during_move(CHEAP_NODE, 9 * HOUR)
        month.run_until_day(18)
        month.fail([OTHER_CHEAP_NODE], 20 * MINUTE)
        month.fail([OTHER_FAST_NODE], 20 * MINUTE)
        month.run_until_day(28)
        month.fail_during_move(FAST_NODE, 9 * HOUR)
        month.run_until_day(30)

        print(describe(cluster))
        figures, counts, snapshot = cluster.figures, cluster.counts, cluster.store.latest()
        assert figures.plans["tiering"] > 2 * MAX_ENDED_PLANS
        assert bool(figures.plans["repair"]) == (REPAIR_SERVICE in services)
        assert 0 < figures.longest_move < OVERDUE_AFTER / SECOND
        assert 0.75 <= min(figures.of_formula) <= max(figures.of_formula) <= 1
        assert counts["deletions for age"]
        assert counts["deletions for size"]
        assert counts["changes of the leader"] >= 4
        assert counts["failed copies"]
        assert counts["late writes during a move"]
        assert counts["steps with a warning"]
        assert not find_overdue_moves(snapshot, cluster.now())
        assert not (find_rule_warnings(snapshot, cluster.now()))
        # The first group had less than a day left when the rule was set.
        assert cluster.deleted[0].id == first_group.id
        assert {owner.node_id for shard in cluster.deleted[0].shards for owner in shard.owners} <= cluster.fast


def test_groups_that_the_max_size_deletes_soon_do_not_move():
    """The policy keeps the writes of 42 hours, so a group has less than a day left when it becomes old."""
    max_size = round(42 * HOUR * SERIES * 10 * STEADY)
    cluster = TieredCluster(MACHINES, 0, quiet_step=COARSE, late_ages=(), shard_size=SHARD_SIZE, max_size=max_size)
    with closing(cluster):
        cluster.set_rule(DAY)
        cluster.run_with_load(3 * DAY, lambda _seconds: 10 * STEADY)
        assert any(group.deleted_at > group.effective_end + (DAY + HOUR) * SECOND for group in cluster.deleted)
        assert not cluster.figures.plans


@pytest.mark.soak
def test_without_the_rule_the_fast_disks_fill():
    with closing(Month(11 * HOUR, WITH_REPAIR, COARSE)) as month:
        with pytest.raises(AssertionError, match="above the high watermark"):
            month.run_until_day(30)
        cluster = month.cluster
        assert max(cluster.disks, key=lambda node: cluster.disks[node].fraction) in cluster.fast
        assert not cluster.figures.plans
        print(f"\na fast disk is above the high watermark after {(cluster.seconds - 11 * HOUR) / DAY:.1f} days")
