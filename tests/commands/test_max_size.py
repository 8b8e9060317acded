"""Retention by size: which groups exceed a max size, each doubt that keeps them, and what the warnings say."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.commands.cluster import SetReadOnly
from etcdmeta.commands.damage import ReportDamage
from etcdmeta.commands.group import CreateShardGroup, DeleteShardGroup
from etcdmeta.commands.group_maintenance import MAX_EXPIRED_PER_STEP, PruneShardGroups, TruncateShardGroups
from etcdmeta.commands.hold import HoldCluster
from etcdmeta.commands.leftovers import ReportLeftovers
from etcdmeta.commands.max_size import ExpireBySize
from etcdmeta.commands.max_size_notices import warn_of_max_sizes
from etcdmeta.commands.policy import AlterPolicy, CreatePolicy
from etcdmeta.commands.shard import FailOwner
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.errors import ClusterHeld, RecordUnreadable
from etcdmeta.model.damage import DELETED_FOR_SIZE
from etcdmeta.model.durations import DAY, HOUR, MINUTE, WEEK, Duration
from etcdmeta.model.entities import DiskUsage, Liveness
from etcdmeta.model.expiry import count_overdue_groups
from etcdmeta.model.health import ShardStatusBuilder
from etcdmeta.model.max_size import measure_usage
from etcdmeta.model.timeline import Timeline
from etcdmeta.model.times import MAX_TIME
from etcdmeta.records import keys
from etcdmeta.records.transaction import Put
from etcdmeta.report.hold_notices import describe_release
from etcdmeta.report.max_size import describe_new_max_size, describe_usage, needs_consent
from etcdmeta.report.shard_advice import advise_on_shard
from tests.commands.conftest import MONDAY, SimulatedCluster
from tests.commands.test_shard_size import report, span

LIMIT = 1000


def make_cluster(*sizes, replicas=2, max_size=LIMIT):
    """Has a daily group of one shard for each size, oldest first. The last is of the present. None is unreported."""
    cluster = SimulatedCluster()
    cluster.add_nodes(replicas)
    cluster.add_database(replicas=replicas, group_duration="1d")
    for day, size in enumerate(sizes):
        cluster.now = MONDAY + day * DAY
        add_group(cluster, MONDAY + day * DAY, size)
    cluster.alter_policy(max_size=max_size)
    cluster.now = MONDAY + (len(sizes) - 1) * DAY + HOUR
    return cluster


def add_group(cluster, at, size):
    group = cluster.add_group(at)
    for owner in range(len(group.shards[0].owners)) if size is not None else ():
        report(cluster, group, size, owner=owner)
    return group


def make_command(cluster, **fields):
    return ExpireBySize(now=cluster.now, database="metrics", policy="autogen", **fields)


def expire(cluster, **fields):
    """Returns the ids of the deleted groups. Those of `make_cluster` count from 1."""
    steps = cluster.run_all_steps(make_command(cluster, **fields))
    return [group_id for step in steps for group_id in step.result["group_ids"]]


def warn(cluster):
    return warn_of_max_sizes(cluster.snapshot, cluster.now)


def alter(cluster, **settings):
    return cluster.run(AlterPolicy(database="metrics", name="autogen", **settings)).notices


# --- Which groups are deleted


@pytest.mark.parametrize(
    ("sizes", "deleted"),
    [
        ((250, 250, 250, 250), []),
        ((250, 250, 250, 251), [1]),
        ((100, 100, 400, 400, 200), [1, 2]),
        ((0, None, 400, 400, 400), [1, 2, 3]),
        ((None, None, 400, 400), []),
        ((500, 500, 500, 500), [1, 2]),
        ((500, 500, 500, 501), []),
    ],
    ids=["fits", "a byte more", "several", "empty and unknown", "unknown is 0", "twice", "above twice"],
)
def test_the_oldest_groups_are_deleted_until_the_policy_fits(sizes, deleted):
    assert expire(make_cluster(*sizes)) == deleted


def test_the_record_and_the_summary_say_why_a_group_was_deleted():
    cluster = make_cluster(300, 400, 400)
    assert cluster.run(make_command(cluster)).summary == (
        "metrics.autogen has 1.1 KiB, above its max size of 1000 B: marked shard group 1 as deleted (300 B, until "
        "2026-11-24T00:00:00Z)"
    )
    group = cluster.snapshot.group(1)
    assert (group.deleted_at, group.exceeded_max_size) == (cluster.now, LIMIT)


def test_many_groups_take_several_steps():
    count = MAX_EXPIRED_PER_STEP + 5
    assert expire(make_cluster(*[1] * count, 500, 500, replicas=1)) == list(range(1, count + 1))


def test_without_a_max_size_nothing_is_deleted():
    cluster = make_cluster(400, 400, 400, max_size=0)
    outcome = cluster.run(make_command(cluster, force=True))
    assert (outcome.changed, outcome.summary) == (False, "metrics.autogen has no max size")


@given(st.lists(st.none() | st.integers(0, 1500), min_size=1, max_size=6))
def test_even_a_confirmed_deletion_keeps_the_newest_points_and_no_more_than_it_must(sizes):
    deleted = expire(make_cluster(*sizes, replicas=1), force=True)
    assert deleted == list(range(1, len(deleted) + 1))
    kept = [size for size in sizes[len(deleted) :] if size]
    assert sum(min(size, LIMIT // 2) for size in kept) <= LIMIT
    if deleted:
        assert len(kept) >= 2
        assert sum(kept) + sizes[len(deleted) - 1] > LIMIT


# --- Doubts about the sizes


def test_a_shard_counts_with_its_smallest_known_copy_that_serves():
    cluster = make_cluster(300, 300, 300)
    newest = cluster.snapshot.group(3)
    report(cluster, newest, 900, owner=0)
    assert expire(cluster.copy()) == []
    assert cluster.snapshot.policy_size("metrics").one_copy.bytes == 1500
    assert "uses 900 B of its max size of 1000 B" in describe_usage(cluster.snapshot.policy("metrics"), cluster.now)
    cluster.run(FailOwner(shard_id=newest.shards[0].id, node_id=newest.shards[0].owners[1].node_id, reason="disk"))
    assert expire(cluster) == [1]


@pytest.mark.parametrize(("sizes", "shown"), [((300, None), "≥300 B"), ((None, None), "?"), ((0, 0), "0 B")])
def test_an_unknown_size_is_not_shown_as_0(sizes, shown):
    cluster = make_cluster(*sizes)
    usage = describe_usage(cluster.snapshot.policy("metrics"), cluster.now)
    assert usage == f"uses {shown} of its max size of 1000 B, back to 2026-11-23"


@pytest.mark.parametrize("count", [3, 4, 20])
def test_a_thousand_times_the_sizes_delete_nothing_until_an_operator_confirms_it(count):
    cluster = make_cluster(*[1000 * 900 // count] * count, replicas=1)
    assert expire(cluster) == []
    (warning,) = warn(cluster)
    assert "deletes nothing above twice the max size" in warning
    assert "`etcdmeta group delete --expired metrics.autogen`" in warning
    assert expire(cluster, force=True) == list(range(1, count - 1))


def test_a_confirmation_deletes_only_the_groups_that_it_has_shown_and_that_are_still_in_excess():
    cluster = make_cluster(500, 500, 500, 500, 500)
    assert expire(cluster, force=True, group_ids=(1, 2, 4)) == [1, 2]


# --- Settled sizes, and the disks


def report_again(cluster, node_id, settled=None, disk=None):
    """Repeats a node's sizes. ``settled`` is by shard id, and ``disk`` is what its files take."""
    sizes, epoch = cluster.snapshot.copy_sizes(node_id), cluster.snapshot.position.epoch
    cluster.run(*ReportSizes.split(node_id, epoch, [0], sizes, settled=settled, found_bytes=disk, most_bytes=disk))


def fill_disk(cluster, node_id, per_cent):
    disk = DiskUsage(used_bytes=per_cent, free_bytes=100 - per_cent)
    cluster.put(keys.liveness(node_id), Liveness(node_id=node_id, instance=1, since=1, disk=disk))


def make_resent(*sizes, settled):
    cluster = make_cluster(*sizes)
    for node_id in (1, 2):
        report_again(cluster, node_id, dict(enumerate(settled, start=1)))
    return cluster


@pytest.mark.parametrize(("settled", "deleted"), [((200,) * 5, []), ((200, 200, 200, 200, 201), [1])])
def test_only_settled_sizes_delete_groups_or_stop_retention(settled, deleted):
    cluster = make_resent(*[450] * 5, settled=settled)
    usage = describe_usage(cluster.snapshot.policy("metrics"), cluster.now)
    assert "uses 2.2 KiB of its max size of 1000 B (1.2 KiB not settled yet)" in usage
    (warning,) = warn(cluster)
    assert "has 2.2 KiB, above its max size of 1000 B: retention waits for 1.2 KiB to settle" in warning
    assert expire(cluster) == deleted


def test_only_the_full_disk_of_an_owner_does_not_wait_and_the_policy_then_just_fits():
    cluster = make_resent(300, 300, 300, 300, settled=(150,) * 4)
    (stranger,) = cluster.add_nodes(1)
    fill_disk(cluster, stranger, 99)
    fill_disk(cluster, 1, 90)
    assert (warn(cluster), expire(cluster)) == ([], [])
    fill_disk(cluster, 1, 91)
    assert expire(cluster) == [1]


def test_a_new_max_size_shows_what_goes_when_the_sizes_settle():
    cluster = make_resent(400, 400, 400, 400, settled=(400, 400, 0, 0))
    cluster.alter_policy(max_size=0)
    policy = cluster.snapshot.policy("metrics")
    question = describe_new_max_size(policy, measure_usage(policy, cluster.now, LIMIT))
    assert "no shard group of metrics.autogen is deleted now" in question
    assert "if that part stays, retention deletes 2 shard groups for it later (800 B, 2026-11-23" in question


def test_a_raise_and_a_release_name_the_deletions_of_now_and_of_later():
    """No disk confirms the sizes. They add up to 2,500, of which 1,500 are settled."""
    cluster = make_resent(*[250] * 10, settled=[150] * 10)
    assert any("will delete 4 shard groups for a max size" in risk for risk in describe_release(cluster.snapshot))
    cluster.alter_policy(max_size=500)
    raises = [needs_consent(cluster.snapshot.policy("metrics"), size, cluster.now) for size in (700, 1000, 2000, 2500)]
    assert raises == [False, True, True, False]


def test_a_copy_that_has_not_settled_yet_does_not_differ_in_size():
    cluster = make_cluster(300, 300, 300)
    for group in cluster.snapshot.groups():
        report(cluster, group, 900, owner=[owner.node_id for owner in group.shards[0].owners].index(1))
    report_again(cluster, 1, dict.fromkeys((1, 2, 3), 300))
    assert warn(cluster) == []


def test_a_doubt_about_one_node_makes_no_shard_larger():
    cluster = make_cluster(400, 400, 400)
    report_again(cluster, 1, {1: 0}, disk=1)
    assert expire(cluster) == []


@pytest.mark.parametrize(
    ("disks", "deleted", "doubted"),
    [
        ((2100, 2100), [1, 2, 3, 4], ""),
        ((2000, 9000), [1, 2, 3, 4], ""),
        ((1999, 9000), [], "n1"),
        ((2100, None), [], "n2"),
    ],
)
def test_above_twice_the_max_size_the_disks_must_confirm_the_sum(disks, deleted, doubted):
    cluster = make_cluster(*[300] * 7)
    for node_id, disk in enumerate(disks, start=1):
        report_again(cluster, node_id, disk=disk)
    assert expire(cluster) == deleted
    assert [f"no disk confirms the sizes of {doubted} (" in warning for warning in warn(cluster)] == [True] * bool(
        doubted
    )


@pytest.mark.parametrize(("disks", "deleted"), [((600, 600), [1]), ((599, 600), [1]), ((599, 599), [])])
def test_sizes_that_far_exceed_the_disk_do_not_count_even_on_a_full_one(disks, deleted):
    cluster = make_cluster(400, 400, 400)
    for node_id, disk in enumerate(disks, start=1):
        report_again(cluster, node_id, disk=disk)
        fill_disk(cluster, node_id, 95)
    found = [warning for warning in warn(cluster) if "n1 reports 1.2 KiB, but has only 599 B on its disk" in warning]
    assert len(found) == (599 in disks)
    assert expire(cluster, force=True) == deleted


def test_the_newest_page_has_the_reading_of_the_disk():
    cluster = make_cluster(400, 400, 400, replicas=1)
    epoch = cluster.snapshot.position.epoch
    cluster.run(*ReportSizes.split(1, epoch, [1], {5000: 1}, found_bytes=1, most_bytes=1))
    assert expire(cluster) == []
    report_again(cluster, 1, disk=1201)
    assert expire(cluster) == [1]


# --- Groups that do not count in full


def test_groups_of_the_future_neither_count_nor_are_deleted():
    cluster = make_cluster(300, 300, 300)
    ahead = [add_group(cluster, cluster.now + years * 365 * DAY, 20) for years in (2, 3, 4)]
    assert warn(cluster) == []
    for group in ahead:
        add_group(cluster, group.start, 5000)
    assert expire(cluster.copy(), force=True) == []
    (warning,) = warn(cluster)
    assert "in the future (shard groups 4, 5, 6)" in warning
    add_group(cluster, cluster.now, 500)
    assert expire(cluster) == [1]


def test_a_large_group_counts_with_half_the_max_size_and_a_warning_names_it():
    cluster = make_cluster(1200, 10)
    assert expire(cluster) == []
    (warning,) = warn(cluster)
    assert "shard group 1 has 1.2 KiB, but a group counts with at most half" in warning
    cluster.now += DAY
    add_group(cluster, cluster.now, 490)
    assert expire(cluster) == []
    add_group(cluster, cluster.now, 491)
    assert expire(cluster) == [1]
    assert warn(cluster) == []


def test_the_newest_group_stays_even_behind_emptied_groups_with_points():
    cluster = make_cluster(300, 300, 300)
    for days in (1, 2):
        add_group(cluster, cluster.now + days * DAY, 500)
    cluster.run_all_steps(TruncateShardGroups(at=MONDAY + 3 * DAY, force=True))
    cluster.now += 3 * DAY
    assert expire(cluster) == [1]
    (warning,) = warn(cluster)
    assert "shard group 5 is among the newest" in warning


def make_truncated(size, *successors):
    """Group 1 was made for Monday, and is truncated at 01:00. Its successors last an hour each."""
    cluster = make_cluster(size, max_size=0)
    cluster.run(TruncateShardGroups(at=MONDAY + HOUR, force=True))
    cluster.alter_policy(group_duration=Duration(HOUR))
    for hour, successor in enumerate(successors, 1):
        cluster.now = MONDAY + hour * HOUR
        add_group(cluster, cluster.now, successor)
    cluster.alter_policy(max_size=LIMIT)
    return cluster


def test_a_truncated_group_goes_by_its_original_end_and_its_successors_by_their_own():
    cluster = make_truncated(400, 300, 300, 300)
    policy = cluster.snapshot.policy("metrics")
    assert "(300 B, 2026-11-23 01:00 – 02:00)" in describe_new_max_size(policy, measure_usage(policy, cluster.now))
    assert expire(cluster) == [2]
    assert [is_refused(cluster, MONDAY + hours * HOUR) for hours in (0, 1, 2)] == [True, True, False]
    cluster.now = MONDAY + DAY
    add_group(cluster, cluster.now, 500)
    assert expire(cluster) == [3, 4]
    cluster.now += HOUR
    add_group(cluster, cluster.now, 500)
    assert expire(cluster) == [1]
    assert [is_refused(cluster, MONDAY + DAY + offset) for offset in (-1, 0)] == [True, False]


def test_truncated_groups_that_have_not_ended_stay_and_leave_half_the_max_size_to_their_successors():
    cluster = make_cluster(480, max_size=0)
    cluster.run(TruncateShardGroups(at=MONDAY + HOUR, force=True))
    add_group(cluster, MONDAY + HOUR, 480)
    cluster.run(TruncateShardGroups(at=MONDAY + 2 * HOUR, force=True))
    cluster.alter_policy(group_duration=Duration(HOUR))
    for hour in range(2, 6):
        cluster.now = MONDAY + hour * HOUR
        add_group(cluster, cluster.now, 200)
    cluster.alter_policy(max_size=LIMIT)
    assert expire(cluster) == [3]


def test_a_truncated_group_outlasts_the_successor_that_ends_with_it():
    """It may have points of that successor's time, which would be within the kept range."""
    cluster = make_truncated(300)
    cluster.alter_policy(max_size=0, group_duration=Duration(DAY))
    add_group(cluster, MONDAY + HOUR, 300)
    cluster.now = MONDAY + DAY
    add_group(cluster, cluster.now, 500)
    cluster.alter_policy(max_size=LIMIT)
    assert expire(cluster) == [2]


# --- Changes during a pass


@pytest.mark.parametrize(
    "other",
    [
        AlterPolicy(database="metrics", name="autogen", max_size=f"{2 * LIMIT}B"),
        AlterPolicy(database="metrics", name="autogen", max_size=0),
        DeleteShardGroup(group_id=2),
    ],
    ids=["raised", "off", "room was made"],
)
def test_a_prepared_deletion_fails_if_its_reason_has_ended(other):
    cluster = make_cluster(400, 400, 400)
    prepared = cluster.prepare(make_command(cluster))
    assert prepared.changed
    cluster.run(other)
    assert not cluster.commit(prepared)
    assert expire(cluster) == []


def test_nothing_is_deleted_during_a_hold_and_the_release_says_what_follows():
    cluster = make_cluster(400, 400, 400)
    cluster.run(HoldCluster(epoch=cluster.snapshot.position.epoch))
    with pytest.raises(ClusterHeld):
        expire(cluster, force=True)
    (warning,) = warn(cluster)
    assert "retention waits, because the cluster is held" in warning
    assert any("will delete 1 shard group for a max size" in risk for risk in describe_release(cluster.snapshot))


def test_a_shard_whose_owners_have_all_deleted_it_for_size_is_advised_to_delete_its_group():
    cluster = make_cluster(1, 1)
    (shard,) = cluster.snapshot.group(1).shards

    def advise():
        builder = ShardStatusBuilder.of(cluster.snapshot, cluster.now)
        (status,) = builder.build("metrics", cluster.snapshot.policy("metrics").record, cluster.snapshot.group(1))
        return [advice.command for advice in advise_on_shard(cluster.snapshot, status, (), cluster.now)]

    for owner in shard.owners:
        assert "etcdmeta group delete 1" not in advise()
        cluster.run(ReportDamage(shard_id=shard.id, node_id=owner.node_id, reason=DELETED_FOR_SIZE))
    assert "etcdmeta group delete 1" in advise()


def test_nothing_is_deleted_while_a_group_of_the_policy_is_unreadable():
    cluster = make_cluster(400, 400, 400)
    cluster.write([Put(keys.group(1, 1, MONDAY - DAY, 99), b"\xff")])
    with pytest.raises(RecordUnreadable):
        expire(cluster)


# --- Late points


def find_refusal(cluster, at):
    return Timeline(cluster.snapshot.policy("metrics"), cluster.now).find_refusal(at)


def is_refused(cluster, at):
    return find_refusal(cluster, at) is not None


def test_late_points_for_a_deleted_time_are_refused_until_the_max_size_is_raised():
    cluster = make_cluster(100, 400, 400, 400)
    assert not is_refused(cluster, MONDAY - DAY)
    revision, boundary = cluster.snapshot.policy("metrics").mod_revision, MONDAY + 2 * DAY
    assert expire(cluster) == [1, 2]
    assert cluster.snapshot.policy("metrics").mod_revision == revision
    assert [is_refused(cluster, at) for at in (MONDAY - DAY, boundary - 1, boundary)] == [True, True, False]
    assert "max size of 1000 B keeps no points before 2026-11-25" in str(find_refusal(cluster, MONDAY))
    (notice,) = cluster.prepare(CreateShardGroup(database="metrics", at=MONDAY)).notices
    assert "retention will delete the group" in notice

    for max_size, refuses in ((LIMIT - 1, True), (LIMIT + 1, False), (0, False)):
        alter(cluster, max_size=max_size and f"{max_size}B")
        assert is_refused(cluster, MONDAY) == refuses


def test_a_raise_does_not_bring_back_the_boundary_of_an_earlier_max_size():
    cluster = make_cluster(300, 300, 300, 300)
    assert expire(cluster) == [1]
    alter(cluster, max_size="800B")
    assert expire(cluster) == [2]
    alter(cluster, max_size="801B")
    assert not is_refused(cluster, MONDAY)


def test_the_boundary_outlasts_the_pruning_and_a_group_of_an_older_writer():
    cluster = make_cluster(100, 400, 400, 400)
    expire(cluster)
    cluster.now += HOUR
    before_boundary = add_group(cluster, MONDAY - DAY, 400)
    assert expire(cluster) == [before_boundary.id]
    prune = PruneShardGroups(deleted_before=MAX_TIME)
    assert cluster.run(prune).result["group_ids"] == [before_boundary.id, 1]
    assert is_refused(cluster, MONDAY + DAY)
    alter(cluster, max_size=0)
    assert cluster.run(prune).result["group_ids"] == [2]


def test_a_gap_after_the_deleted_time_gets_no_group_that_could_reach_back_into_it():
    cluster = make_cluster(400, None, 400, 400)
    cluster.run(DeleteShardGroup(group_id=2))
    assert expire(cluster) == [1]
    assert [is_refused(cluster, MONDAY + 2 * DAY + offset) for offset in (-1, 0)] == [True, False]


def test_the_present_is_not_refused_after_a_deletion_by_clocks_that_were_ahead():
    cluster = make_cluster(400, 400, 400, 400)
    assert expire(cluster) == [1, 2]
    cluster.now = MONDAY + HOUR
    assert not is_refused(cluster, cluster.now)


def test_a_group_that_an_operator_has_deleted_sets_no_boundary():
    cluster = make_cluster(400, 400, 400)
    cluster.run(DeleteShardGroup(group_id=1))
    assert not is_refused(cluster, MONDAY)


# --- The length of new groups


@pytest.mark.parametrize(("shard_size", "hours"), [(0, 6), (2400, 12)])
def test_without_a_shard_size_a_group_is_planned_for_half_of_a_tenth_of_the_max_size(shard_size, hours):
    cluster = make_cluster(24 * 100, 24 * 100, max_size=12_000)
    cluster.alter_policy(shard_size=shard_size)
    cluster.now = MONDAY + 2 * DAY
    assert span(cluster.add_group(cluster.now)) == (cluster.now, cluster.now + hours * HOUR)


# --- Notices and warnings


@pytest.mark.parametrize(("duration", "is_told"), [(2 * WEEK, True), (0, True), (DAY, False)])
def test_a_longer_duration_is_told_that_the_max_size_still_deletes(duration, is_told):
    cluster = make_cluster(1)
    cluster.alter_policy(duration=Duration(WEEK))
    notices = alter(cluster, duration=Duration(duration))
    assert ["still deletes" in notice and "--max-size off`" in notice for notice in notices] == [True] * is_told


def test_a_shard_size_that_is_too_large_for_the_max_size_is_named_at_once():
    def is_named(notices):
        return any("too large for its max size" in notice and "--shard-size off`" in notice for notice in notices)

    cluster = make_cluster(1)
    assert not is_named(alter(cluster, shard_size="100B"))
    assert is_named(alter(cluster, shards_per_group=2))
    assert not is_named(alter(cluster, max_size="2000B"))
    assert is_named(alter(cluster, shard_size="101B"))
    assert is_named(alter(cluster, max_size="2001B"))
    sizes = {"max_size": "2MiB", "shard_size": "1GiB"}
    assert is_named(cluster.run(CreatePolicy(database="metrics", name="p", duration=Duration(0), **sizes)).notices)


def test_a_policy_that_waits_for_the_next_pass_has_no_warning_but_one_that_stays_above_has():
    cluster = make_cluster(400, 400, 400, 10)
    assert (warn(cluster), count_overdue_groups(cluster.snapshot, cluster.now)) == ([], 0)
    cluster.now += HOUR
    (warning,) = warn(cluster)
    assert warning.startswith("metrics.autogen has 1.2 KiB, above its max size of 1000 B: retention has not deleted")
    assert count_overdue_groups(cluster.snapshot, cluster.now) == 1


def test_late_points_between_two_passes_have_no_warning():
    cluster = make_cluster(400, 400, 300)
    cluster.now += DAY + 2 * HOUR
    assert (warn(cluster), expire(cluster)) == ([], [1])


def test_a_read_only_cluster_is_named_as_the_cause():
    cluster = make_cluster(400, 400, 400)
    cluster.run(SetReadOnly(read_only=True))
    (warning,) = warn(cluster)
    assert warning.endswith("while the cluster is read-only")


def test_nodes_that_report_no_sizes_are_named_unless_others_report_their_shards():
    cluster = make_cluster(None, None, max_size=0)
    (notice,) = alter(cluster, max_size=f"{LIMIT}B")
    assert "does not count 2 shards, for which n1, n2 report no sizes" in notice
    assert warn(cluster) == [notice]
    for group in cluster.snapshot.groups():
        (shard,) = group.shards
        report(cluster, group, 1, owner=[owner.node_id for owner in shard.owners].index(1))
    cluster.now += DAY
    assert warn(cluster) == []


@pytest.mark.parametrize("earlier_sizes", [(), (1,)])
def test_a_node_that_does_not_report_is_named_after_three_periods(earlier_sizes):
    cluster = make_cluster(*earlier_sizes)
    cluster.alter_policy(shards_per_group=2)
    cluster.now += DAY
    group = cluster.add_group(cluster.now)
    cluster.now += 15 * MINUTE
    assert warn(cluster) == []
    report(cluster, group, 1)
    cluster.now += 1
    (warning,) = warn(cluster)
    assert "does not count 1 shard, for which n1, n2 report no sizes" in warning


@pytest.mark.parametrize(("smaller", "is_warned"), [(0, True), (250, False)])
def test_a_node_that_reports_far_too_little_does_not_end_the_limit_in_silence(smaller, is_warned):
    cluster = make_cluster(400, 400, 400)
    for group in cluster.snapshot.groups():
        report(cluster, group, smaller)
    assert expire(cluster) == []
    assert ["the copies of metrics.autogen differ in size" in warning for warning in warn(cluster)] == [
        True
    ] * is_warned


def test_nodes_that_keep_the_files_are_named():
    cluster = make_cluster(1, replicas=3)
    for node_id, grace in ((1, None), (2, DAY)):
        batch = {"shards": ((99,),), "delete_at": (None,), "problems": ("",)}
        cluster.run(ReportLeftovers(node_id=node_id, epoch=cluster.snapshot.position.epoch, grace=grace, **batch))
    (endless,) = warn(cluster)
    assert "no space on n1, because the grace period is endless" in endless
    assert alter(cluster, max_size=f"{2 * LIMIT}B") == (endless,)
    alter(cluster, max_size=0)
    assert warn(cluster) == []


def test_the_warnings_of_many_policies_are_counted():
    cluster = make_cluster()
    for name in "abcde":
        cluster.run(CreatePolicy(database="metrics", name=name, duration=Duration(0), replicas=1, max_size=f"{LIMIT}B"))
        cluster.add_group(cluster.now, policy=name)
    cluster.now += HOUR
    *named, rest = warn(cluster)
    assert (len(named), rest.partition(";")[0]) == (3, "the max size of 2 other policies is not kept either")
