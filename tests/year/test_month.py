"""A month of a policy with a shard size and a max size. See "The simulated month" in tests/README.md."""

import math
from contextlib import closing
from itertools import pairwise
from statistics import mean

import pytest

from etcdmeta.errors import PointsRefused
from etcdmeta.model.durations import SECOND
from etcdmeta.model.expiry import count_overdue_groups
from etcdmeta.model.group_lengths import MAX_EXTRA_GROUPS
from etcdmeta.replication.groups import GROUPS_PER_COMMIT
from tests.year.cluster import DAY, HOUR, MINUTE, Machine
from tests.year.written_cluster import DATABASE, SERIES, LimitedCluster, Point, WrittenCluster, find_rule_warnings

pytestmark = pytest.mark.long

SIZE = 2**30
STEADY = SIZE / DAY
"""In bytes a second: a shard would be full in a day."""
MAX_SIZE = 50 * SIZE
"""The month reaches it on its 18th day."""
YEAR_BYTES = 365 * 24 * SERIES * round(STEADY * HOUR)
STARTS = [11 * HOUR, *(step * (13 * HOUR + 7 * MINUTE) for step in range(13))]
"""The simulation's clock begins on a Wednesday. These move the start, and all changes, through the week."""


class TooLarge(AssertionError):
    """A group that was created after the jump has exceeded its limit."""


def list_starts(*hidden):
    """``hidden``: the starts with which the reports hardly show the jump when the next group is planned."""
    mark = pytest.mark.xfail(raises=TooLarge, reason="the group after the jump was planned without seeing it")
    return [pytest.param(start, marks=[mark] * (start in hidden)) for start in STARTS]


def check_limit(size, limit):
    if size > 1.25 * limit:
        raise TooLarge(f"{size / limit:.2f} times the limit")


def steady(_seconds):
    return STEADY


def daily_rhythm(seconds):
    """From a fifth of the steady load at night, to 1.8 times as much at noon."""
    return STEADY * (1 - 0.8 * math.cos(2 * math.pi * seconds / DAY))


def tenfold(seconds):
    return 10 * daily_rhythm(seconds)


def pause(_seconds):
    return 0


def office_hours(seconds):
    return 10 * STEADY if 8 * HOUR <= seconds % DAY < 18 * HOUR else 0


def open_cluster(start_seconds=0, **settings):
    return closing(WrittenCluster([Machine()] * 2, start_seconds, shard_size=SIZE, **settings))


def open_limited_cluster(start_seconds, **settings):
    """To search for warnings at every step would almost double the cost, so only the cases that start at 0 do that.

    Retention runs at every sixth step, so every 25th step still meets each time between two passes.
    """
    warning_steps = 25 if start_seconds else 1
    return closing(LimitedCluster([Machine()] * 2, start_seconds, warning_steps=warning_steps, **settings))


def backfill_a_year(cluster, end):
    """One write with a point for each hour. The year had the steady load. Returns the number of new groups."""
    before = cluster.policy.group_count()
    times = range(end - 365 * DAY * SECOND, end, HOUR * SECOND)
    cluster.write([Point(time, series, round(STEADY * HOUR)) for time in times for series in range(SERIES)])
    return cluster.policy.group_count() - before


def describe_extremes(cluster):
    return f"{cluster.least:.3f} to {cluster.most:.3f} of the max size, {len(cluster.deleted)} groups deleted"


@pytest.mark.soak
@pytest.mark.parametrize("start", STARTS)
def test_a_month(start):
    with open_limited_cluster(start, shard_size=SIZE, max_size=MAX_SIZE) as cluster:
        cluster.run_with_load(10 * DAY, steady)
        steady_peaks = dict(cluster.peaks)
        assert mean(steady_peaks.values()) >= SIZE / 5
        cluster.run_with_load(7 * DAY, daily_rhythm)
        rhythm_mean = mean(size for shard_id, size in cluster.peaks.items() if shard_id not in steady_peaks)
        assert not cluster.deleted
        cluster.note_jump()
        cluster.run_with_load(4 * DAY, tenfold)
        cluster.run_with_load(4 * DAY, pause)
        cluster.run_with_load(2 * DAY, tenfold)
        groups = cluster.list_all_groups()
        assert all(earlier.effective_end == earlier.end == later.start for earlier, later in pairwise(groups))

        # The year would be deleted at once, so the operator must make room for it first.
        began = cluster.deleted[0].start
        with pytest.raises(PointsRefused, match="beyond retention policy"):
            backfill_a_year(cluster, began)
        cluster.store.alter_policy(DATABASE, "autogen", max_size=MAX_SIZE + YEAR_BYTES)
        assert backfill_a_year(cluster, began) <= MAX_EXTRA_GROUPS + GROUPS_PER_COMMIT + 53
        cluster.send_sizes()
        (warning,) = find_rule_warnings(cluster.store.latest(), cluster.now())
        assert "of up to 7.0 GiB, over 2 times its shard size" in warning
        cluster.store.alter_policy(DATABASE, "autogen", shard_size=SIZE)
        cluster.run_with_load(DAY, steady)
        assert cluster.deleted[-1].end < began, "the oldest groups were created last, and must be deleted first"

        at_jump, others = cluster.find_peaks()
        print(
            f"\nmean: {mean(steady_peaks.values()) / SIZE:.2f} of the size when steady, {rhythm_mean / SIZE:.2f} with "
            f"the rhythm\npeak: {at_jump / SIZE:.2f} at the jump, else {others / SIZE:.2f}; "
            f"{describe_extremes(cluster)}"
        )
        assert not find_rule_warnings(cluster.store.latest(), cluster.now())
        check_limit(others, SIZE)


def test_only_the_groups_that_exist_at_a_jump_exceed_the_size():
    with open_limited_cluster(MINUTE, shard_size=SIZE, max_size=MAX_SIZE) as cluster:
        cluster.run_with_load(18 * HOUR, steady)
        cluster.note_jump()
        cluster.run_with_load(18 * HOUR, lambda _seconds: 10 * STEADY)
        at_jump, others = cluster.find_peaks()
        assert others <= 1.25 * SIZE < 2 * SIZE < at_jump <= 5 * SIZE
        (warning,) = find_rule_warnings(cluster.store.latest(), cluster.now())
        assert "as after a jump in the load" in warning


def check_tenths(start, max_size, *phases):
    """``phases``: pairs of seconds and a load. The load jumps after the daily rhythm."""
    with open_limited_cluster(start, max_size=max_size) as cluster:
        for seconds, load in phases:
            cluster.run_with_load(seconds, load)
            if load is steady and not cluster.deleted:
                assert cluster.size / cluster.policy.group_count() >= max_size / 10 / 5, "the groups are too short"
            if load is daily_rhythm:
                cluster.note_jump()
        at_jump, others = (SERIES * peak / max_size for peak in cluster.find_peaks())
        print(f"\ngroups: {at_jump:.3f} of the max size at the jump, else {others:.3f}; {describe_extremes(cluster)}")
        assert cluster.deleted
        check_limit(others, 1 / 10)


def test_without_a_shard_size_a_group_has_a_tenth_of_the_max_size():
    check_tenths(0, 25 * SIZE, (2 * DAY, tenfold))


@pytest.mark.soak
@pytest.mark.parametrize("start", list_starts(0, 377_760))
def test_a_month_without_a_shard_size(start):
    days = [(10, steady), (7, daily_rhythm), (4, tenfold), (4, pause), (2, tenfold), (3, steady)]
    check_tenths(start, MAX_SIZE, *((count * DAY, load) for count, load in days))


@pytest.mark.soak
@pytest.mark.parametrize(
    ("load", "ahead"), [(office_hours, 0), (tenfold, 2 * HOUR)], ids=["quiet nights", "a clock that is ahead"]
)
def test_groups_stay_short(load, ahead):
    with open_cluster() as cluster:
        cluster.run_with_load(DAY, tenfold)
        cluster.run_with_load(3 * DAY, load, ahead)
        assert max(cluster.peaks.values()) <= 1.25 * SIZE


def test_short_groups_expire_one_by_one_and_take_no_late_points():
    with open_cluster(duration="1d", group_duration="1d") as cluster:
        cluster.run_with_load(2 * DAY + 12 * HOUR, tenfold)
        now, policy = cluster.now(), cluster.policy
        assert not cluster.notes
        assert not count_overdue_groups(cluster.store.latest(), now)
        assert now - next(policy.groups()).start <= 26 * HOUR * SECOND

        cluster.write([Point(now - policy.duration, 0, 1)])
        with pytest.raises(PointsRefused):
            cluster.write([Point(now - policy.duration - HOUR * SECOND, 0, 1)])
