"""The lengths of new groups in a policy with a shard size, the rollover of full ones, and what the setting says."""

from itertools import pairwise
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.commands.group import CreateShardGroup, DeleteShardGroup
from etcdmeta.commands.group_maintenance import PrecreateShardGroups, TruncateShardGroups
from etcdmeta.commands.node import DrainNode
from etcdmeta.commands.policy import AlterPolicy, CreatePolicy
from etcdmeta.commands.shard import FailOwner
from etcdmeta.commands.shard_size_notices import warn_of_shard_sizes
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.errors import NodesRequired
from etcdmeta.model.durations import DAY, HOUR, MINUTE, SECOND, WEEK, Duration
from etcdmeta.model.retention import group_window, is_expired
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
    """``hourly``: the bytes by which the shard of last week has grown in an hour. None: there is no group."""
    cluster = SimulatedCluster()
    cluster.add_nodes(2)
    cluster.add_database(replicas=2)
    cluster.alter_policy(**{"shard_size": SIZE, **settings})
    if hourly is not None:
        last = cluster.add_group(MONDAY - 1)
        report(cluster, last, hourly * (last.end - last.start) // HOUR)
        cluster.alter_policy()  # The shard is from before the setting, so it is never oversized.
    cluster.now = now
    return cluster


def span(group):
    return group.start, group.effective_end


def precreate(cluster, ahead=30 * MINUTE):
    steps = cluster.run_all_steps(PrecreateShardGroups(until=cluster.now + ahead))
    return [span(cluster.snapshot.group(group_id)) for step in steps for group_id in step.result["group_ids"]]


# --- The length of a new group


@pytest.mark.parametrize(
    ("hourly", "start", "end"),
    [
        (None, MONDAY, MONDAY + WEEK),
        (0, MONDAY, MONDAY + WEEK),
        (2 * MIB, MONDAY, MONDAY + WEEK),
        (4 * MIB, MONDAY, MONDAY + 3 * DAY),
        (20 * MIB, NOON - 12 * HOUR, NOON + 12 * HOUR),
        (41 * MIB, NOON, NOON + 12 * HOUR),
        (43 * MIB, NOON, NOON + 6 * HOUR),
        (300 * MIB, NOON, NOON + HOUR),
        (2**50, NOON, NOON + HOUR),
    ],
)
def test_the_present_gets_the_longest_round_length_that_fills_half_a_shard(hourly, start, end):
    cluster = make_cluster(hourly)
    assert span(cluster.add_group(cluster.now)) == (start, end)


def test_without_a_size_groups_have_whole_windows_again():
    cluster = make_cluster(hourly=SIZE)
    cluster.add_group(cluster.now)
    cluster.run(AlterPolicy(database="metrics", name="autogen", shard_size=0))
    assert precreate(cluster, HOUR) == [(NOON + HOUR, MONDAY + WEEK)]


def test_more_shards_make_longer_groups():
    cluster = make_cluster(hourly=300 * MIB)
    cluster.alter_policy(shards_per_group=4)
    assert span(cluster.add_group(cluster.now)) == (NOON, NOON + 6 * HOUR)


def test_the_largest_copy_that_serves_decides():
    cluster = make_cluster(hourly=2 * MIB, shards_per_group=2)
    (last,) = cluster.snapshot.groups()
    report(cluster, last, 168 * 41 * MIB, shard=1, owner=0)
    report(cluster, last, 168 * 300 * MIB, shard=1, owner=1)
    assert span(cluster.copy().add_group(cluster.now)) == (NOON, NOON + HOUR)
    cluster.run(FailOwner(shard_id=last.shards[1].id, node_id=last.shards[1].owners[1].node_id, reason="disk"))
    assert span(cluster.add_group(cluster.now)) == (NOON, NOON + 12 * HOUR)


def test_a_group_that_has_not_ended_counts_with_the_time_that_has_passed():
    cluster = make_cluster(now=MONDAY + 10 * HOUR)
    report(cluster, cluster.add_group(cluster.now), 10 * 20 * MIB)
    assert precreate(cluster, WEEK - 9 * HOUR) == [(MONDAY + WEEK, MONDAY + WEEK + DAY)]


def test_the_overhead_of_a_new_shard_is_no_growth():
    cluster = make_cluster(now=MONDAY + SECOND)
    report(cluster, cluster.add_group(cluster.now), MIB)
    assert precreate(cluster, WEEK) == [(MONDAY + WEEK, MONDAY + 2 * WEEK)]


def test_a_fast_group_counts_until_it_is_neither_among_the_last_three_nor_of_the_last_day():
    cluster = make_cluster(hourly=2 * MIB, now=MONDAY + 3 * WEEK)
    (first,) = cluster.snapshot.groups()
    for weeks in range(2):
        report(cluster, cluster.add_group(MONDAY + weeks * WEEK), 1)
    report(cluster, first, 168 * SIZE)
    assert span(cluster.copy().add_group(cluster.now)) == (cluster.now, cluster.now + HOUR)
    cluster.add_group(cluster.now - 1)
    assert span(cluster.add_group(cluster.now)) == (cluster.now, cluster.now + WEEK)


@pytest.mark.parametrize(
    ("at", "start", "end"),
    [
        (NOON - 1, MONDAY, NOON),
        (MONDAY - 2 * WEEK, MONDAY - 2 * WEEK, MONDAY - WEEK),
        (NOON + 5 * HOUR, NOON + 5 * HOUR, NOON + 6 * HOUR),
        (NOON + 25 * HOUR - 1, NOON + 24 * HOUR, NOON + 25 * HOUR),
        (NOON + 3 * DAY, NOON + 25 * HOUR, MONDAY + WEEK),
        (MONDAY + WEEK + DAY, MONDAY + WEEK, MONDAY + 2 * WEEK),
    ],
)
def test_only_the_present_and_the_next_day_get_short_groups(at, start, end):
    assert span(make_cluster(hourly=SIZE).add_group(at)) == (start, end)


def test_a_gap_that_has_passed_is_filled_whole():
    cluster = make_cluster(hourly=SIZE)
    cluster.add_group(cluster.now)
    cluster.alter_policy(shard_size=60 * SIZE)  # Now the round range of the present begins at midnight.
    assert span(cluster.add_group(NOON - HOUR)) == (MONDAY, NOON)


def test_a_rest_of_less_than_an_hour_gets_no_group_of_its_own():
    cluster = make_cluster(hourly=SIZE, group_duration=Duration(150 * MINUTE))
    start, end = group_window(NOON, Duration(150 * MINUTE))
    cluster.now = start
    assert span(cluster.add_group(start)) == (start, start + HOUR)
    assert span(cluster.copy().add_group(end - 1)) == (start + HOUR, end)
    assert precreate(cluster, 2 * HOUR) == [(start + HOUR, end)]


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


def test_the_original_end_of_a_truncated_group_does_not_cut_its_successors_short():
    cluster = make_cluster(hourly=41 * MIB, now=NOON + 9 * HOUR + 44 * MINUTE)
    group = cluster.add_group(cluster.now)
    report(cluster, group, 20 * SIZE)
    at = roll_over(cluster, group).end
    assert precreate(cluster, 150 * MINUTE) == [(at, at + HOUR), (at + HOUR, at + 2 * HOUR)]


def test_precreation_decodes_no_group_of_the_past(monkeypatch):
    cluster = make_cluster(hourly=SIZE, now=MONDAY)
    cluster.add_group(MONDAY)
    precreate(cluster, 2 * DAY)
    cluster.now, decoded, decode = MONDAY + 47 * HOUR, [], Snapshot.decode_group
    monkeypatch.setattr(Snapshot, "decode_group", lambda *given: decoded.append(given) or decode(*given))
    assert precreate(cluster) == []
    assert len(decoded) == 1


def test_groups_that_are_precreated_for_days_are_all_short():
    cluster = make_cluster(hourly=41 * MIB)
    cluster.add_group(cluster.now)
    assert [end - start for start, end in precreate(cluster, 3 * DAY)] == [12 * HOUR] * 6


# --- The rollover


def roll_over(cluster, group):
    """Returns the successor, or None."""
    result = cluster.run(RollOverShardGroup(group_id=group.id)).result
    return cluster.snapshot.find_group(result["successor_id"])


def test_a_full_group_ends_at_the_next_minute_and_gets_its_successor_in_the_same_commit():
    cluster = make_cluster(now=MONDAY + 24 * HOUR + 10 * MINUTE + SECOND)
    group, policy = cluster.add_group(cluster.now), cluster.snapshot.policy("metrics")
    assert roll_over(cluster, group) is None
    report(cluster, group, SIZE - 1)
    assert roll_over(cluster, group) is None

    report(cluster, group, SIZE)
    successor, at = roll_over(cluster, group), MONDAY + 24 * HOUR + 11 * MINUTE
    assert cluster.live_time_ranges() == [(MONDAY, at), (at, MONDAY + 36 * HOUR)]
    assert successor.create_revision == cluster.snapshot.group(group.id).mod_revision
    assert cluster.snapshot.policy("metrics").mod_revision == policy.mod_revision
    assert roll_over(cluster, group) is None


def test_a_tiny_size_or_a_wrong_report_makes_no_group_shorter_than_an_hour():
    cluster = make_cluster(now=MONDAY + MINUTE, shard_size=1)
    cluster.add_group(cluster.now)
    for now in range(cluster.now, MONDAY + 5 * HOUR, 10 * MINUTE):
        cluster.now = now
        group = cluster.snapshot.policy("metrics").group_at(cluster.now)
        report(cluster, group, 2**63)
        roll_over(cluster, group)
        precreate(cluster)
    assert cluster.live_time_ranges() == [(MONDAY + hours * HOUR, MONDAY + (hours + 1) * HOUR) for hours in range(6)]


def test_a_successor_lasts_an_hour_even_if_the_next_round_time_is_nearer():
    cluster = make_cluster(now=NOON + 50 * MINUTE, shard_size=1)
    group = cluster.add_group(cluster.now)
    report(cluster, group, SIZE)
    assert span(roll_over(cluster, group)) == (NOON + 51 * MINUTE, NOON + 111 * MINUTE)


def test_a_rollover_leaves_the_precreated_group_alone():
    cluster = make_cluster(hourly=41 * MIB)
    group = cluster.add_group(cluster.now)
    cluster.now = NOON + 11 * HOUR + 40 * MINUTE
    (precreated,) = precreate(cluster)
    report(cluster, group, SIZE)
    roll_over(cluster, group)
    at = cluster.now + MINUTE
    assert cluster.live_time_ranges()[1:] == [(NOON, at), (at, NOON + 12 * HOUR), precreated]


def test_only_the_group_of_the_present_rolls_over():
    cluster = make_cluster(hourly=SIZE)
    (past,) = cluster.snapshot.groups()
    future = cluster.add_group(MONDAY + WEEK)
    report(cluster, future, 2 * SIZE)
    assert (roll_over(cluster, past), roll_over(cluster, future)) == (None, None)
    cluster.now = MONDAY + WEEK + DAY
    assert roll_over(cluster, past) is None
    assert roll_over(cluster, future) is not None


@pytest.mark.parametrize(
    "other",
    [
        AlterPolicy(database="metrics", name="autogen", shard_size=0),
        DeleteShardGroup(group_id=1),
        TruncateShardGroups(at=NOON),
    ],
    ids=lambda command: command.NAME,
)
def test_a_rollover_gives_way_to_an_operator(other):
    cluster = make_cluster()
    group = cluster.add_group(cluster.now)
    report(cluster, group, SIZE)
    rollover = cluster.prepare(RollOverShardGroup(group_id=group.id))
    cluster.run(other)
    assert not cluster.commit(rollover)
    assert roll_over(cluster, group) is None


def test_a_group_that_can_get_no_successor_is_not_truncated():
    cluster = make_cluster()
    group = cluster.add_group(cluster.now)
    report(cluster, group, SIZE)
    for node in cluster.snapshot.nodes():
        cluster.run(DrainNode(node_id=node.id))
    with pytest.raises(NodesRequired):
        roll_over(cluster, group)


# --- Any history

_MINUTES = st.integers(-10 * 24 * 60, 10 * 24 * 60) | st.integers(-180, 180)
_STEPS = st.tuples(st.sampled_from(["wait", "write", "write", "grow", "precreate", "truncate", "delete"]), _MINUTES)


@given(st.sampled_from([90 * MINUTE, DAY, 100 * HOUR, WEEK]), st.lists(_STEPS, min_size=10, max_size=40))
def test_groups_never_overlap_and_a_late_point_is_refused_only_if_its_group_would_be_expired(window, steps):
    cluster = make_cluster(hourly=300 * MIB, group_duration=Duration(window), duration=Duration(window))
    for action, minutes in steps:
        time = cluster.now + minutes * MINUTE
        policy = cluster.snapshot.policy("metrics")
        present = policy.group_at(cluster.now)
        if action == "wait":
            cluster.now += abs(minutes) * MINUTE
        elif action == "write" and policy.group_at(time) is None:
            is_refused = time < find_retention_start(cluster.snapshot, policy, cluster.now)
            group = cluster.add_group(time)
            assert group.contains(time)
            assert group_window(group.start, window) == group_window(group.end - 1, window)
            assert is_refused == is_expired(group.end, policy.duration, cluster.now)
        elif action == "grow" and present:
            report(cluster, present, abs(minutes) * 10 * MIB)
            roll_over(cluster, present)
        elif action == "precreate":
            assert all(end > cluster.now for _, end in precreate(cluster))
        elif action == "truncate":
            cluster.run_all_steps(TruncateShardGroups(at=time))
        elif action == "delete" and (group := policy.group_at(time)):
            cluster.run(DeleteShardGroup(group_id=group.id))
        assert all(end <= start for (_, end), (start, _) in pairwise(cluster.live_time_ranges()))


def test_a_late_point_before_the_oldest_short_group_is_refused():
    cluster = make_cluster(hourly=SIZE, duration=Duration(WEEK))
    cluster.add_group(cluster.now)
    cluster.now += WEEK
    assert find_retention_start(cluster.snapshot, cluster.snapshot.policy("metrics"), cluster.now) == NOON


def test_points_on_both_sides_of_an_emptied_group_lack_different_groups():
    """Otherwise the expired one would decide for both."""
    cluster = make_cluster(hourly=SIZE, duration=Duration(WEEK))
    cluster.add_group(cluster.now)
    precreate(cluster, HOUR)
    cluster.run(TruncateShardGroups(at=NOON + 40 * MINUTE))
    points = [SimpleNamespace(time=time) for time in (NOON + 50 * MINUTE, NOON + 2 * DAY, NOON + 3 * DAY)]
    routed = cluster.snapshot.route_all("metrics", "", points, series=lambda _: 0)
    assert [part for _, part in routed] == [points[:1], points[1:]]


# --- What the setting and `health` say


def alter(cluster, **settings):
    return cluster.run(AlterPolicy(database="metrics", name="autogen", **settings)).notices


@pytest.mark.parametrize(
    ("settings", "forecast"),
    [
        ({"shard_size": 2 * SIZE}, "last 1d, which makes about 365 shards a year"),
        ({"duration": Duration(30 * DAY)}, "last 12h, which makes about 60 shards in 30d"),
        ({"shards_per_group": 6}, "last 3d, which makes about 942 shards a year"),
        (
            {"shards_per_group": 20, "shard_size": 5 * MIB},
            "last 1h, which makes about 175,200 shards a year; a cluster should have at most about 100,000",
        ),
    ],
)
def test_the_setting_says_how_many_shards_it_leads_to(settings, forecast):
    notices = alter(make_cluster(hourly=41 * MIB), **settings)
    assert notices == (f"at its recent growth, new shard groups of metrics.autogen {forecast}",)


def test_a_new_policy_is_told_the_most_shards_that_it_can_get():
    command = CreatePolicy(database="metrics", name="p", duration=Duration(30 * DAY), replicas=1, shard_size=SIZE)
    (notice,) = make_cluster().run(command).notices
    assert "lasts up to 1d; later ones can be as short as 1h, which makes about 1,440 shards in 30d" in notice


def test_a_policy_with_hourly_windows_is_told_that_they_cannot_be_shorter():
    (notice,) = alter(make_cluster(), group_duration=Duration(HOUR))
    assert "already have the least length of 1h, which makes about 8,760 shards a year" in notice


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


def test_oversized_shards_of_a_backfill_are_named_until_they_are_accepted_or_deleted():
    cluster = make_cluster(hourly=MIB)
    groups = [cluster.add_group(MONDAY - weeks * WEEK) for weeks in (10, 11, 12)]
    for group, size in zip(groups, (4 * SIZE, 4 * SIZE + 1, 7 * SIZE), strict=True):
        report(cluster, group, size)
    (warning,) = warn_of_shard_sizes(cluster.snapshot, cluster.now)
    assert warning.startswith("metrics.autogen has 2 shards of up to 6.9 GiB, over 4 times its shard size of 1008 MiB")
    assert "`etcdmeta rp alter metrics.autogen --shard-size 1008MiB`" in warning
    cluster.run(DeleteShardGroup(group_id=groups[2].id))
    (warning,) = warn_of_shard_sizes(cluster.snapshot, cluster.now)
    assert "has 1 shard of up to 3.9 GiB" in warning

    assert "they stay as they are" in alter(cluster, shard_size=SIZE)[0]
    assert warn_of_shard_sizes(cluster.snapshot, cluster.now) == []
    assert not cluster.run(AlterPolicy(database="metrics", name="autogen", shard_size=SIZE)).changed
    report(cluster, cluster.add_group(MONDAY - 13 * WEEK), 5 * SIZE)
    (warning,) = warn_of_shard_sizes(cluster.snapshot, cluster.now)
    assert "has 1 shard of up to 4.9 GiB" in warning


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
