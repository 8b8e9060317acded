"""The lengths of new groups in a policy with a shard size, and what the setting says."""

from itertools import pairwise

import pytest

from etcdmeta.commands.group import CreateShardGroup, DeleteShardGroup
from etcdmeta.commands.group_maintenance import PrecreateShardGroups
from etcdmeta.commands.policy import AlterPolicy, CreatePolicy
from etcdmeta.commands.shard import FailOwner
from etcdmeta.commands.shard_size_notices import warn_of_shard_sizes
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.model.durations import DAY, HOUR, MINUTE, SECOND, WEEK, Duration
from etcdmeta.model.retention import group_window
from etcdmeta.model.snapshot import Snapshot
from tests.commands.conftest import MONDAY, SimulatedCluster

MIB = 2**20
SIZE = 1008 * MIB
"""It can be divided by the hours of a week."""
NOON = MONDAY + 2 * DAY + 12 * HOUR
"""Of Wednesday."""


def report(cluster, group, size, *, shard=0, owner=0):
    """One owner of one shard reports a size."""
    shard = group.shards[shard]
    node_id = shard.owners[owner].node_id
    sizes = cluster.snapshot.copy_sizes(node_id) | {shard.id: size}
    for command in ReportSizes.split(node_id, cluster.snapshot.position.epoch, [0], sizes):
        cluster.run(command)


def make_cluster(hourly=None, now=NOON + 20 * MINUTE, **settings):
    """``hourly``: the bytes by which the shards of the last two weeks have grown in an hour. None: there are none."""
    cluster = SimulatedCluster()
    cluster.add_nodes(2)
    cluster.add_database(replicas=2)
    cluster.alter_policy(**settings | {"shard_size": 0, "max_size": 0})
    for weeks in (2, 1) if hourly is not None else ():
        cluster.now = MONDAY - weeks * WEEK
        last = cluster.add_group(cluster.now)
        report(cluster, last, hourly * (last.end - last.start) // HOUR)
    cluster.alter_policy(**{"shard_size": SIZE, **settings})
    cluster.now = now
    return cluster


def span(group):
    return group.start, group.effective_end


def precreate(cluster, ahead=30 * MINUTE):
    steps = cluster.run_all_steps(PrecreateShardGroups(until=cluster.now + ahead))
    return [span(cluster.snapshot.group(group_id)) for step in steps for group_id in step.result["group_ids"]]


def follow(cluster, until, hourly=lambda _time: 0):
    """Writes the present until that time, and returns the hours of its groups. Each is planned 20 minutes ahead."""

    def grow(group, end):
        report(cluster, group, sum(map(hourly, range(group.start, end, 10 * MINUTE))) // 6)

    groups = [cluster.add_group(cluster.now)]
    while (last := groups[-1]).end < until:
        cluster.now = max(cluster.now, last.end - 20 * MINUTE)
        grow(last, cluster.now)
        precreate(cluster, 21 * MINUTE)
        grow(last, last.end)
        groups.append(cluster.snapshot.policy("metrics").group_at(last.end))
        cluster.now = last.end
    return [(group.end - group.start) / HOUR for group in groups]


# --- The groups of the present


@pytest.mark.parametrize("backfill", [(), (NOON - 1,), (NOON - WEEK, NOON - 2 * DAY)])
@pytest.mark.parametrize("settings", [{}, {"shard_size": 0, "max_size": SIZE}], ids=["shard size", "max size"])
def test_the_first_group_lasts_an_hour_also_after_a_backfill(settings, backfill):
    cluster = make_cluster(**settings)
    for time in backfill:
        report(cluster, cluster.add_group(time), 1)
    assert span(cluster.add_group(cluster.now)) == (NOON, NOON + HOUR)


@pytest.mark.parametrize(
    ("hourly", "hours"),
    [
        (0, [1, 2, 4, 8, 16, 26, 51, 84, 84]),
        (20 * MIB, [1, 2, 4, 8, 16, 20, 19, 19, 19] + [24] * 7),
        (80 * MIB, [1, 2, 4] + [6] * 12),
        (SIZE, [1] * 9),
        (2**50, [1] * 9),
    ],
)
def test_each_group_is_at_most_twice_as_long_as_the_last_and_as_short_as_the_growth_demands(hourly, hours):
    assert follow(make_cluster(), NOON + sum(hours) * HOUR, lambda _time: hourly) == hours


@pytest.mark.parametrize("minutes", [60, 90, 150, 3 * 60, 25 * 60, 100 * 60, 7 * 24 * 60, 30 * 24 * 60])
@pytest.mark.parametrize("offset", [0, -1], ids=["from the start of a slot", "from its end"])
def test_a_quiet_policy_reaches_whole_slots_and_keeps_them(minutes, offset):
    slot = Duration(minutes * MINUTE)
    cluster = make_cluster(now=group_window(NOON, slot)[0] + offset, group_duration=slot)
    hours = follow(cluster, cluster.now + 6 * slot)
    assert hours[-3:] == [minutes / 60] * 3
    assert all(later <= 2 * -(-earlier // 1) for earlier, later in pairwise(hours))


@pytest.mark.parametrize(
    ("hourly", "hours"),
    [(0, 108), (2 * MIB, 108), (4 * MIB, 54), (20 * MIB, 22), (41 * MIB, 12), (43 * MIB, 6), (300 * MIB, 1)],
)
def test_the_rest_of_the_slot_is_divided_evenly_into_groups_that_fill_at_most_half_a_shard(hourly, hours):
    cluster = make_cluster(hourly)
    assert span(cluster.add_group(cluster.now)) == (NOON, NOON + hours * HOUR)


@pytest.mark.parametrize(("minutes", "hours"), [(0, 24), (10, 6), (40, 3), (120, 1)])
def test_a_jump_just_before_the_end_of_a_group_shortens_the_next(minutes, hours):
    """``minutes``: for how long the reports show the jump when the next group is planned."""
    jump = MONDAY + 2 * DAY - (20 + minutes) * MINUTE
    cluster = make_cluster(hourly=20 * MIB, now=MONDAY)
    *before, after = follow(cluster, MONDAY + 2 * DAY + 1, lambda time: (200 if time >= jump else 20) * MIB)
    assert (before, after) == ([24, 24], hours)


def test_a_week_with_a_tenth_more_is_no_jump():
    cluster = make_cluster(hourly=MIB // 2, now=MONDAY)
    assert follow(cluster, MONDAY + WEEK + 1, lambda _time: MIB // 2 * 11 // 10) == [168, 168]


def test_a_quiet_weekend_does_not_lengthen_the_groups_of_monday_but_a_quiet_week_does():
    cluster = make_cluster(hourly=80 * MIB, now=MONDAY)
    friday_night = MONDAY + 5 * DAY
    hours = follow(cluster, MONDAY + 3 * WEEK, lambda time: 80 * MIB if time < friday_night else 0)
    assert hours[: 12 * 4] == [6] * 12 * 4
    assert hours[-1] >= 84


def test_without_a_size_groups_have_whole_slots():
    cluster = make_cluster(hourly=SIZE)
    cluster.add_group(cluster.now)
    cluster.run(AlterPolicy(database="metrics", name="autogen", shard_size=0))
    assert precreate(cluster, HOUR) == [(NOON + HOUR, MONDAY + WEEK)]
    for start in (MONDAY - 9 * WEEK, MONDAY + 9 * WEEK):
        assert span(cluster.add_group(start + DAY)) == (start, start + WEEK)


def test_more_shards_make_longer_groups():
    cluster = make_cluster(hourly=300 * MIB)
    cluster.alter_policy(shards_per_group=4)
    assert span(cluster.add_group(cluster.now)) == (NOON, NOON + 6 * HOUR)


def test_the_largest_copy_that_serves_decides():
    cluster = make_cluster(hourly=2 * MIB, shards_per_group=2)
    first, _ = cluster.snapshot.groups()
    report(cluster, first, 168 * 41 * MIB, shard=1, owner=0)
    report(cluster, first, 168 * 300 * MIB, shard=1, owner=1)
    assert span(cluster.copy().add_group(cluster.now)) == (NOON, NOON + HOUR)
    cluster.run(FailOwner(shard_id=first.shards[1].id, node_id=first.shards[1].owners[1].node_id, reason="disk"))
    assert span(cluster.add_group(cluster.now)) == (NOON, NOON + 12 * HOUR)


def test_the_overhead_of_a_new_shard_is_no_growth():
    cluster = make_cluster(hourly=0, now=MONDAY + SECOND)
    report(cluster, cluster.add_group(cluster.now), MIB)
    assert precreate(cluster, WEEK) == [(MONDAY + WEEK, MONDAY + 2 * WEEK)]


# --- Points ahead, and backfills


@pytest.mark.parametrize(
    ("hourly", "at", "start", "end"),
    [
        (None, NOON + 5 * HOUR, NOON + 5 * HOUR, NOON + 6 * HOUR),
        (41 * MIB, NOON + DAY, NOON + DAY, NOON + 36 * HOUR),
        (41 * MIB, NOON + 25 * HOUR, NOON + 25 * HOUR, NOON + 26 * HOUR),
        (0, NOON + 9 * WEEK + 1, NOON + 9 * WEEK, NOON + 9 * WEEK + HOUR),
    ],
)
def test_a_point_ahead_gets_a_group_like_the_present_and_after_a_day_an_hour(hourly, at, start, end):
    assert span(make_cluster(hourly).add_group(at)) == (start, end)


def test_points_ahead_do_not_double_each_other():
    cluster = make_cluster()
    for hours in range(24):
        cluster.add_group(cluster.now + hours * HOUR)
    assert max(end - start for start, end in cluster.live_time_ranges()) == 2 * HOUR


@pytest.mark.parametrize(
    ("hourly", "at", "start", "end"),
    [
        (None, NOON - 3 * WEEK, NOON - 3 * WEEK - 12 * HOUR, NOON - 3 * WEEK + 12 * HOUR),
        (None, NOON - 1, NOON - 12 * HOUR, NOON),
        (MIB, NOON - 3 * WEEK, MONDAY - 3 * WEEK, MONDAY - 2 * WEEK),
        (80 * MIB, NOON - 3 * WEEK, NOON - 3 * WEEK, NOON - 3 * WEEK + 6 * HOUR),
        (SIZE, NOON - 1, NOON - HOUR, NOON),
    ],
)
def test_a_backfill_gets_the_length_of_the_growth_or_else_a_day(hourly, at, start, end):
    assert span(make_cluster(hourly).add_group(at)) == (start, end)


def test_the_first_points_of_a_trial_give_a_backfill_no_more_than_a_day():
    cluster = make_cluster()
    report(cluster, cluster.add_group(cluster.now), 8192)
    assert span(cluster.add_group(MONDAY - WEEK)) == (MONDAY - WEEK, MONDAY - 6 * DAY)


def test_groups_of_unknown_size_do_not_hide_the_growth_of_a_backfill():
    cluster = make_cluster()
    report(cluster, cluster.add_group(MONDAY - 4 * WEEK), SIZE)
    groups = [cluster.add_group(MONDAY - 3 * WEEK + days * DAY) for days in range(5)]
    assert [group.end - group.start for group in groups] == [12 * HOUR] * 5


def test_two_writers_that_choose_different_lengths_cannot_both_commit():
    cluster = make_cluster(hourly=41 * MIB)
    long = cluster.prepare(CreateShardGroup(database="metrics", at=NOON))
    report(cluster, next(cluster.snapshot.groups()), 168 * SIZE)
    short = cluster.prepare(CreateShardGroup(database="metrics", at=NOON + 5 * HOUR))
    for first, second in ((long, short), (short, long)):
        copy = cluster.copy()
        assert (copy.commit(first), copy.commit(second)) == (True, False)


# --- Precreation


def test_precreation_after_an_outage_creates_only_the_group_of_the_present():
    cluster = make_cluster(hourly=SIZE, now=MONDAY)
    cluster.add_group(MONDAY)
    cluster.now = NOON + 20 * MINUTE
    assert precreate(cluster) == [(NOON, NOON + HOUR)]
    assert precreate(cluster) == []


def test_precreation_fills_no_gap_of_the_past():
    cluster = make_cluster(hourly=SIZE, now=MONDAY)
    for now in (MONDAY, MONDAY + DAY, NOON):
        cluster.now = now
        cluster.add_group(cluster.now)
    assert precreate(cluster) == []
    cluster.alter_policy(shard_size=0)
    assert precreate(cluster) == []


def test_precreation_decodes_no_group_of_the_past(monkeypatch):
    cluster = make_cluster(hourly=SIZE, now=MONDAY)
    cluster.add_group(MONDAY)
    precreate(cluster, 2 * DAY)
    cluster.now, decoded, decode = MONDAY + 47 * HOUR, [], Snapshot.decode_group
    monkeypatch.setattr(Snapshot, "decode_group", lambda *given: decoded.append(given) or decode(*given))
    assert precreate(cluster) == []
    assert len(decoded) == 1


def test_precreation_doubles_the_groups_of_a_new_policy():
    cluster = make_cluster()
    cluster.add_group(cluster.now)
    assert [(end - start) // HOUR for start, end in precreate(cluster, DAY)] == [2, 4, 8, 16]


def test_groups_that_are_precreated_for_days_are_all_short():
    cluster = make_cluster(hourly=41 * MIB)
    cluster.add_group(cluster.now)
    assert [end - start for start, end in precreate(cluster, 3 * DAY)] == [12 * HOUR] * 6


# --- What the setting and `health` say


def alter(cluster, **settings):
    return cluster.run(AlterPolicy(database="metrics", name="autogen", **settings)).notices


@pytest.mark.parametrize(
    ("settings", "forecast"),
    [
        ({"shard_size": 2 * SIZE}, "last up to 1d, which makes about 365 shards a year"),
        ({"duration": Duration(30 * DAY)}, "last up to 12h, which makes about 60 shards in 30d"),
        ({"shards_per_group": 6}, "last up to 3d, which makes about 942 shards a year"),
        (
            {"shards_per_group": 20, "shard_size": 5 * MIB},
            "last up to 1h, which makes about 175,200 shards a year; a cluster should have at most about 100,000",
        ),
    ],
)
def test_the_setting_says_how_many_shards_it_leads_to(settings, forecast):
    notices = alter(make_cluster(hourly=41 * MIB), **settings)
    assert notices == (f"at its recent growth, new shard groups of metrics.autogen {forecast}",)


def test_a_new_policy_is_told_the_most_shards_that_it_can_get():
    command = CreatePolicy(database="metrics", name="p", duration=Duration(30 * DAY), replicas=1, shard_size=SIZE)
    (notice,) = make_cluster().run(command).notices
    assert "its shard groups can be as short as 1h, which makes about 1,440 shards in 30d" in notice


def test_nothing_is_said_of_a_size_that_is_off_or_of_a_new_name():
    assert alter(make_cluster(hourly=SIZE), shard_size=0) == alter(make_cluster(hourly=SIZE), new_name="p") == ()


def test_the_advice_for_shards_that_overflow_in_an_hour_ends_the_warning():
    cluster = make_cluster(hourly=SIZE - 1)
    assert warn_of_shard_sizes(cluster.snapshot, cluster.now) == []
    _, notice = alter(cluster, shard_size=400 * MIB)
    assert warn_of_shard_sizes(cluster.snapshot, cluster.now) == [notice]
    assert "size of 400 MiB: they grow by 1008 MiB in 1h" in notice
    assert notice.endswith("`etcdmeta rp alter metrics.autogen --shards-per-group 6`")
    assert len(alter(cluster, shards_per_group=6)) == 1
    assert warn_of_shard_sizes(cluster.snapshot, cluster.now) == []


@pytest.mark.parametrize("size", [1, 50 * MIB])
def test_more_shards_are_not_advised_if_they_would_be_too_many(size):
    cluster = make_cluster(hourly=SIZE, shard_size=size)
    (warning,) = warn_of_shard_sizes(cluster.snapshot, cluster.now)
    assert "choose a larger size" in warning
    assert "--shards-per-group" not in warning


def test_a_size_without_reports_has_a_warning():
    cluster = make_cluster()
    assert warn_of_shard_sizes(cluster.snapshot, cluster.now) == []
    group = cluster.add_group(cluster.now)
    cluster.now += 15 * MINUTE
    assert warn_of_shard_sizes(cluster.snapshot, cluster.now) == [], "the first report may still come"
    cluster.now += 1
    _, notice = alter(cluster, shard_size=2 * SIZE)
    assert "metrics.autogen has no effect, because no node has reported the sizes" in notice
    assert warn_of_shard_sizes(cluster.snapshot, cluster.now) == [notice]
    report(cluster, group, 0)
    assert warn_of_shard_sizes(cluster.snapshot, cluster.now) == []


def test_oversized_shards_are_named_until_they_are_accepted_or_deleted():
    cluster = make_cluster(hourly=MIB)
    groups = [cluster.add_group(MONDAY - weeks * WEEK) for weeks in (10, 11, 12)]
    for group, size in zip(groups, (2 * SIZE, 2 * SIZE + 1, 7 * SIZE), strict=True):
        report(cluster, group, size)
    (warning,) = warn_of_shard_sizes(cluster.snapshot, cluster.now)
    assert warning.startswith("metrics.autogen has 2 shards (4, 5) of up to 6.9 GiB, over 2 times its shard size")
    assert "`etcdmeta rp alter metrics.autogen --shard-size 1008MiB`" in warning
    cluster.run(DeleteShardGroup(group_id=groups[2].id))
    (warning,) = warn_of_shard_sizes(cluster.snapshot, cluster.now)
    assert "has 1 shard (4) of up to 2.0 GiB" in warning

    assert "no screen warns of that" in alter(cluster, shard_size=SIZE)[0]
    assert warn_of_shard_sizes(cluster.snapshot, cluster.now) == []
    assert not cluster.run(AlterPolicy(database="metrics", name="autogen", shard_size=SIZE)).changed
    report(cluster, cluster.add_group(MONDAY - 13 * WEEK), 5 * SIZE)
    (warning,) = warn_of_shard_sizes(cluster.snapshot, cluster.now)
    assert "has 1 shard (6) of up to 4.9 GiB" in warning


@pytest.mark.parametrize("before", [0, 10 * SIZE])
def test_shards_from_before_the_size_was_set_or_lowered_are_not_oversized(before):
    cluster = make_cluster(hourly=SIZE // 20, shard_size=before)
    alter(cluster, shard_size=SIZE)
    assert warn_of_shard_sizes(cluster.snapshot, cluster.now) == []


def test_the_warnings_of_many_policies_are_counted():
    cluster = make_cluster()
    for name in "abcde":
        cluster.run(CreatePolicy(database="metrics", name=name, duration=Duration(0), replicas=1, shard_size=SIZE))
        cluster.add_group(cluster.now, policy=name)
    cluster.now += HOUR
    *named, rest = warn_of_shard_sizes(cluster.snapshot, cluster.now)
    assert (len(named), rest) == (3, "the shard size of 2 other policies cannot be kept either")
