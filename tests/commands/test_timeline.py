"""Which times a policy takes, how many groups a write can create, and what a truncated group hides."""

from types import SimpleNamespace

import pytest

from etcdmeta.commands.base import CommandContext, ReservedIds
from etcdmeta.commands.group import CreateShardGroup, DeleteShardGroup
from etcdmeta.commands.group_maintenance import PruneShardGroups, TruncateShardGroups, UntruncateShardGroups
from etcdmeta.errors import InvalidInput, InvalidTime, Refused
from etcdmeta.model.durations import DAY, HOUR, MINUTE, WEEK, Duration
from etcdmeta.model.entities import Liveness
from etcdmeta.model.routing import MissingGroup
from etcdmeta.model.successors import list_deleted_successors
from etcdmeta.model.timeline import Timeline
from etcdmeta.model.times import MAX_TIME
from etcdmeta.records import keys
from etcdmeta.replication.groups import create_groups, divide_by_time
from etcdmeta.replication.reads import ShardFinder
from tests.commands.conftest import MONDAY
from tests.commands.test_max_size import make_truncated
from tests.commands.test_shard_size import NOON, SIZE, make_cluster, span


def write(cluster, times):
    """Creates the groups for these points as a router does. Returns the times that are refused."""
    store = SimpleNamespace(
        latest=lambda: cluster.snapshot,
        execute_all=lambda commands, timeout: cluster.commit(cluster.prepare(*commands)),
    )
    create_groups(store, MissingGroup("metrics", "autogen", times[0]), times, cluster.now, lambda: 1)
    points = [SimpleNamespace(time=time) for time in times]
    routed = cluster.snapshot.route_all("metrics", "", points, series=lambda _: 0)
    parts = list(divide_by_time(Timeline(cluster.snapshot.policy("metrics"), cluster.now), routed))
    assert not any(isinstance(route, MissingGroup) for route, _ in parts)
    return sorted(point.time for route, part in parts if isinstance(route, InvalidInput) for point in part)


# --- The age of a point


@pytest.mark.parametrize("shard_size", [0, SIZE])
@pytest.mark.parametrize("has_groups", [False, True])
def test_a_point_is_judged_by_its_time_whatever_group_exists(shard_size, has_groups):
    cluster = make_cluster(duration=Duration(WEEK), shard_size=shard_size)
    oldest = cluster.now - WEEK
    times = [oldest - 2 * WEEK, oldest - 1, oldest, cluster.now]
    for time in times if has_groups else ():
        cluster.add_group(time)
    assert write(cluster, times) == times[:2]


def test_a_node_whose_clock_is_ahead_refuses_by_the_clocks_of_the_others():
    cluster = make_cluster(duration=Duration(WEEK))
    now = cluster.now
    for node_id in (1, 2):
        cluster.put(keys.liveness(node_id), Liveness(node_id=node_id, instance=1, since=1, clock=now))
    cluster.now += 9 * WEEK
    oldest = now + MINUTE - WEEK
    assert write(cluster, [oldest - 1, oldest, now]) == [oldest - 1]


# --- The number of groups

LIMIT, PER_COMMIT = 20, 4


@pytest.fixture
def _low_limits(monkeypatch):
    """The simulated month meets the real ones."""
    for module in ("group_lengths", "timeline"):
        monkeypatch.setattr(f"etcdmeta.model.{module}.MAX_EXTRA_GROUPS", LIMIT)
    monkeypatch.setattr("etcdmeta.replication.groups.GROUPS_PER_COMMIT", PER_COMMIT)


@pytest.mark.usefixtures("_low_limits")
def test_far_ahead_the_limit_refuses_only_points_that_need_a_new_group():
    cluster = make_cluster()
    times = [NOON + days * DAY for days in range(2, 2 * LIMIT)]
    refused = write(cluster, times)
    assert refused == times[cluster.snapshot.policy("metrics").group_count() :]
    assert LIMIT <= len(times) - len(refused) < LIMIT + PER_COMMIT
    near, far = cluster.now + DAY + HOUR, times[LIMIT] + 5 * HOUR
    assert write(cluster, [NOON - DAY, cluster.now, near, far, times[LIMIT - 1] + MINUTE]) == [far]
    with pytest.raises(InvalidTime, match="none follows 20 groups that are over a day ahead"):
        raise Timeline(cluster.snapshot.policy("metrics"), cluster.now).find_refusal(far)
    cluster.alter_policy(shard_size=0)
    assert write(cluster, [far, refused[0]]) == []


@pytest.mark.usefixtures("_low_limits")
def test_a_backfill_gets_whole_slots_for_ten_minutes_once_it_has_reached_the_limit():
    cluster = make_cluster(hourly=SIZE)
    assert write(cluster, range(MONDAY - 6 * WEEK, MONDAY - 2 * WEEK, HOUR)) == []
    lengths = [end - start for start, end in cluster.live_time_ranges()]
    assert lengths[:LIMIT] == [HOUR] * LIMIT
    assert len(lengths) <= LIMIT + PER_COMMIT + 6
    assert span(cluster.add_group(cluster.now)) == (NOON, NOON + HOUR)
    cluster.now += 10 * MINUTE - 1
    assert span(cluster.copy().add_group(MONDAY)) == (MONDAY, NOON)
    cluster.now += 1
    assert span(cluster.add_group(MONDAY)) == (MONDAY, MONDAY + HOUR)


# --- The successors of a truncated group


def list_hidden(cluster, group_id):
    return list_deleted_successors(cluster.snapshot.policy("metrics"), cluster.snapshot.group(group_id))


def prune(cluster):
    return sorted(cluster.run(PruneShardGroups(deleted_before=MAX_TIME)).result["group_ids"])


def test_the_records_of_deleted_successors_stay_as_long_as_the_truncated_group():
    cluster = make_truncated(1, 1, 1)
    later = cluster.add_group(MONDAY + DAY)
    for group_id in (2, later.id):
        cluster.run(DeleteShardGroup(group_id=group_id))
    assert prune(cluster) == [later.id]
    assert list_hidden(cluster, 1) == [(MONDAY + HOUR, MONDAY + 2 * HOUR, 2)]
    cluster.run(DeleteShardGroup(group_id=1))
    assert prune(cluster) == [1, 2]


def test_a_truncation_cannot_be_undone_after_its_successor_was_deleted():
    cluster = make_truncated(1, 1)
    cluster.run(DeleteShardGroup(group_id=2))
    with pytest.raises(Refused, match="shard group 2 covers"):
        cluster.run(UntruncateShardGroups(group_ids=(1,)))


def test_a_group_that_was_deleted_before_the_truncated_one_was_created_hides_nothing():
    cluster = make_cluster(shard_size=0)
    cluster.run(DeleteShardGroup(group_id=cluster.add_group(NOON).id))
    group = cluster.add_group(NOON)
    cluster.run(TruncateShardGroups(at=NOON, force=True))
    assert list_hidden(cluster, group.id) == []
    assert prune(cluster.copy()) == [1]
    assert cluster.run(UntruncateShardGroups(group_ids=(group.id,))).changed


def test_a_successor_is_known_although_its_id_is_lower():
    """A store that has met a conflict reserves blocks of ids, and uses them later."""
    cluster = make_cluster(shard_size=0)
    for at, group_id in ((MONDAY, 9), (NOON, 5)):
        context = CommandContext(cluster.snapshot, NOON, ReservedIds({"group": [group_id], "shard": [group_id]}))
        assert cluster.commit(CreateShardGroup(database="metrics", at=at).prepare(context))
        cluster.run(TruncateShardGroups(at=NOON, force=True, as_of=None if at == MONDAY else 0))
    cluster.run(DeleteShardGroup(group_id=5))
    assert list_hidden(cluster, 9) == [(NOON, MONDAY + WEEK, 5)]


@pytest.mark.parametrize(("hours", "first_shown"), [(0, 1), (2, 2), (9, 3)])
def test_reads_leave_out_the_expired_times_of_a_successor_whose_record_is_gone(hours, first_shown, monkeypatch):
    """Release 0.7.0 has removed these records."""
    cluster = make_truncated(1)
    cluster.add_group(MONDAY + 3 * HOUR)
    cluster.alter_policy(duration=Duration(DAY))
    monkeypatch.setattr("etcdmeta.replication.reads.find_reported_time", lambda _: MONDAY + DAY + hours * HOUR)
    read, _ = ShardFinder(None).find(cluster.snapshot, "metrics", "", MONDAY, MONDAY + DAY)
    assert read.ranges(MONDAY + HOUR, MONDAY + DAY) == [(MONDAY + first_shown * HOUR, MONDAY + DAY)]
