"""Commands for single shard groups, and the time ranges of new groups."""

from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from etcdmeta.commands.group import CreateShardGroup, DeleteShardGroup
from etcdmeta.commands.group_maintenance import PruneShardGroups, TruncateShardGroups
from etcdmeta.commands.node import BeginNodeRemoval, UpdateNode
from etcdmeta.commands.shard import BeginCopy
from etcdmeta.errors import (
    DatabaseNotFound,
    GroupNotFound,
    InvalidTime,
    NodesRequired,
    PolicyNotFound,
    RecordUnreadable,
    TransitionRefused,
)
from etcdmeta.model.durations import DAY, HOUR, WEEK, Duration
from etcdmeta.model.entities import ShardGroup
from etcdmeta.model.retention import group_window
from etcdmeta.model.states import NodeState, OwnerStatus
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.records import keys
from etcdmeta.records.transaction import Compare, Delete, Put

MONDAY = 1_795_392_000 * 10**9  # 2026-11-23T00:00:00Z, a Monday


def create(at: int, database: str = "metrics", policy: str = "autogen") -> CreateShardGroup:
    return CreateShardGroup(database=database, policy=policy, at=at)


def put_group(three_nodes, start: int, end: int, truncated_at: int | None = None, group_id: int = 900) -> ShardGroup:
    return three_nodes.put_group(
        ShardGroup(
            id=group_id,
            database_id=1,
            policy_id=1,
            start=start,
            end=end,
            truncated_at=truncated_at,
            shards=({"id": group_id},),
        )
    )


# --- Create


def test_new_group_has_time_range_shards_and_owners(three_nodes) -> None:
    group = three_nodes.add_group(MONDAY + 3 * DAY)
    assert (group.start, group.end) == (MONDAY, MONDAY + WEEK)
    (shard,) = group.shards
    assert [owner.status for owner in shard.owners] == [OwnerStatus.ACTIVE] * 2
    assert [owner.since for owner in shard.owners] == [three_nodes.now] * 2


def test_first_owner_depends_on_the_generation(three_nodes) -> None:
    first = three_nodes.snapshot.generation % 3
    group = three_nodes.add_group(MONDAY)
    assert [o.node_id for o in group.shards[0].owners] == [first + 1, (first + 1) % 3 + 1]


def test_create_compares_and_writes(three_nodes) -> None:
    snapshot = three_nodes.snapshot
    transaction = three_nodes.prepare(create(MONDAY + 1))
    policy, nodes = snapshot.policy("metrics"), snapshot.nodes()
    (put,) = transaction.writes
    group_id = transaction.result["group_id"]
    assert isinstance(put, Put)
    assert put.key == keys.group(1, 1, MONDAY, group_id)
    owners = {c.key for c in transaction.compares if c.key.startswith(b"state/node/")}
    assert set(transaction.compares) == {
        Compare.mod_revision(keys.policy_info(1, 1), policy.mod_revision),
        Compare.unchanged_range(*keys.groups_starting_between(1, 1, MONDAY, MONDAY + WEEK), snapshot.revision),
        *(Compare.mod_revision(keys.node(n.id), n.mod_revision) for n in nodes if keys.node(n.id) in owners),
    }
    assert len(owners) == 2


def test_create_in_the_default_policy_compares_the_database(three_nodes) -> None:
    transaction = three_nodes.prepare(create(MONDAY, policy=""))
    database = three_nodes.snapshot.database("metrics")
    assert Compare.mod_revision(keys.database_info(1), database.mod_revision) in transaction.compares


def test_more_than_32_owners_are_compared_as_one_range(cluster) -> None:
    cluster.add_nodes(33)
    cluster.add_database(replicas=1)
    transaction = cluster.prepare(create(MONDAY))
    assert Compare.unchanged_range(*keys.NODES_RANGE, cluster.snapshot.revision) in transaction.compares
    assert len(transaction.compares) == 3


def test_existing_group_is_returned(three_nodes) -> None:
    group = three_nodes.add_group(MONDAY)
    transaction = three_nodes.run(create(MONDAY + WEEK - 1))
    assert (transaction.changed, transaction.result) == (False, {"group_id": group.id})


def test_two_clients_that_create_the_same_group_get_the_same_id(
    three_nodes,
) -> None:
    before = three_nodes.snapshot
    first, second = three_nodes.prepare(create(MONDAY)), three_nodes.prepare(create(MONDAY + 2 * DAY), at=before)
    assert three_nodes.commit(first)
    assert not three_nodes.commit(second)
    assert three_nodes.prepare(create(MONDAY + 2 * DAY)).result == first.result


def test_creating_groups_for_different_times_does_not_conflict(three_nodes) -> None:
    before = three_nodes.snapshot
    assert three_nodes.commit(three_nodes.prepare(create(MONDAY), at=before))
    assert three_nodes.commit(three_nodes.prepare(create(MONDAY + WEEK), at=before))
    assert three_nodes.commit(three_nodes.prepare(create(MONDAY - 1), at=before))


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda w: w.alter_policy(replicas=1), id="policy"),
        pytest.param(lambda w: w.alter_policy(group_duration=DAY), id="group duration"),
        pytest.param(lambda w: w.run(UpdateNode(node_id=1, state=NodeState.DRAINING)), id="node drains"),
        pytest.param(lambda w: w.run(BeginNodeRemoval(node_id=1)), id="node is removed"),
    ],
)
def test_create_fails_if_policy_or_node_changed(make_cluster, change) -> None:
    cluster = make_cluster()
    cluster.add_nodes(2)
    cluster.add_database(replicas=2)
    transaction = cluster.prepare(create(MONDAY))
    change(cluster)
    assert not cluster.commit(transaction)


@pytest.mark.parametrize("drained", [NodeState.DRAINING, NodeState.REMOVING])
def test_draining_and_removing_nodes_do_not_become_owners(three_nodes, drained: NodeState) -> None:
    three_nodes.run(
        BeginNodeRemoval(node_id=2) if drained is NodeState.REMOVING else UpdateNode(node_id=2, state=drained)
    )
    group = three_nodes.add_group(MONDAY)
    assert {o.node_id for o in group.shards[0].owners} == {1, 3}


def test_least_loaded_node_becomes_the_first_owner(three_nodes) -> None:
    for week in range(4):
        three_nodes.add_group(MONDAY + week * WEEK)
    (new,) = three_nodes.add_nodes(1)
    three_nodes.alter_policy(replicas=3)
    group = three_nodes.add_group(MONDAY + 10 * WEEK)
    assert group.shards[0].owners[0].node_id == new


def test_create_needs_a_joined_node(cluster) -> None:
    cluster.add_nodes(1)
    cluster.add_database()
    cluster.run(UpdateNode(node_id=1, state=NodeState.DRAINING))
    with pytest.raises(NodesRequired, match="node join"):
        cluster.prepare(create(MONDAY))


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (create(MONDAY, database="nope"), DatabaseNotFound),
        (create(MONDAY, policy="nope"), PolicyNotFound),
        (create(MIN_TIME - 1), InvalidTime),
        (create(MAX_TIME + 1), InvalidTime),
        (create(MAX_TIME), InvalidTime),
        (DeleteShardGroup(group_id=99), GroupNotFound),
    ],
)
def test_invalid_commands_are_refused(three_nodes, command, error) -> None:
    with pytest.raises(error):
        three_nodes.prepare(command)


@pytest.mark.parametrize("at", [MIN_TIME, MAX_TIME - 1])
def test_group_at_the_limits_of_time(three_nodes, at: int) -> None:
    group = three_nodes.add_group(at)
    assert MIN_TIME <= group.start <= at < group.end <= MAX_TIME


def test_creating_an_expired_group_gives_a_notice(cluster) -> None:
    cluster.add_nodes(1)
    cluster.add_database(duration="30d", group_duration="1d")
    transaction = cluster.run(create(MONDAY - 60 * DAY))
    assert "retention" in transaction.notices[0]


# --- Neighbours: groups that already cover a part of the window. Times are in days.


@pytest.mark.parametrize(
    ("neighbours", "at", "span"),
    [
        # a longer group from an earlier group duration covers the beginning of the window
        ([(-3, 2, None)], 4, (2, 7)),
        # another one covers its end
        ([(5, 12, None)], 4, (0, 5)),
        # both
        ([(-3, 2, None), (5, 12, None)], 4, (2, 5)),
        # a truncated group covers the time before its truncation
        ([(0, 7, 3)], 4, (3, 7)),
        ([(-3, 6, 1)], 4, (1, 7)),
        # a group that was truncated at its start covers nothing, but the new group ends before it
        ([(0, 7, 0)], 4, (0, 7)),
        ([(5, 12, 5)], 4, (0, 5)),
        ([(5, 12, 5)], 6, (5, 7)),
        # groups next to the window
        ([(-7, 0, None), (7, 14, None)], 4, (0, 7)),
        # several groups
        ([(0, 1, None), (1, 2, None), (5, 6, None), (6, 7, None)], 3, (2, 5)),
    ],
)
def test_new_group_does_not_overlap_with_its_neighbours(three_nodes, neighbours, at, span) -> None:
    for number, (start, end, truncated) in enumerate(neighbours):
        cut = None if truncated is None else MONDAY + truncated * DAY
        put_group(three_nodes, MONDAY + start * DAY, MONDAY + end * DAY, cut, 900 + number)
    group = three_nodes.add_group(MONDAY + at * DAY)
    assert (group.start, group.end) == (MONDAY + span[0] * DAY, MONDAY + span[1] * DAY)
    assert three_nodes.snapshot.policy("metrics").group_id_at(MONDAY + at * DAY) == group.id


def test_deleted_group_leaves_its_time_free(three_nodes) -> None:
    first = three_nodes.add_group(MONDAY)
    three_nodes.run(DeleteShardGroup(group_id=first.id))
    second = three_nodes.add_group(MONDAY)
    assert (second.start, second.end) == (first.start, first.end)
    assert second.id != first.id


def test_compared_range_includes_a_truncated_group_that_starts_before_the_window(three_nodes) -> None:
    left = put_group(three_nodes, MONDAY - 3 * DAY, MONDAY + 5 * DAY, MONDAY - DAY)
    transaction = three_nodes.prepare(create(MONDAY + DAY))
    (range_compare,) = [c for c in transaction.compares if c.range_end is not None]
    assert range_compare.covers(keys.group(1, 1, left.start, left.id))


def test_compared_range_begins_at_the_window(three_nodes) -> None:
    """Two clients create a group at the free beginning of the same window."""
    put_group(three_nodes, MONDAY + 3 * DAY, MONDAY + 7 * DAY)
    before = three_nodes.snapshot
    first, second = three_nodes.prepare(create(MONDAY)), three_nodes.prepare(create(MONDAY + DAY), at=before)
    assert three_nodes.commit(first)
    assert not three_nodes.commit(second)


def test_unreadable_group_only_prevents_new_groups_near_it(three_nodes) -> None:
    three_nodes.write([Put(keys.group(1, 1, MONDAY - DAY, 5), b"\xff")])
    with pytest.raises(RecordUnreadable):
        three_nodes.prepare(create(MONDAY))
    three_nodes.add_group(MONDAY + 2 * WEEK)


# --- Concurrent commands

INSTANT = st.integers(-20, 40)
GROUP_DURATION = st.sampled_from([HOUR * 12, DAY, 3 * DAY, WEEK])
STEP = st.one_of(
    st.tuples(st.just("create"), INSTANT, st.booleans()),
    st.tuples(st.just("late"), st.integers(0, 5), st.booleans()),
    st.tuples(st.just("truncate"), INSTANT, st.booleans()),
    st.tuples(st.just("delete"), st.integers(0, 5), st.booleans()),
    st.tuples(st.just("prune"), st.just(0), st.booleans()),
    st.tuples(st.just("alter"), GROUP_DURATION, st.booleans()),
)


@pytest.mark.long
@settings(deadline=None)
@given(steps=st.lists(STEP, max_size=25))
def test_live_groups_never_overlap(make_cluster, steps) -> None:
    """Some transactions are committed later than prepared, in any order and after other changes."""
    cluster = make_cluster()
    cluster.add_nodes(2)
    cluster.add_database()
    held = []
    for what, argument, hold in steps:
        cluster.now += 1
        groups = list(cluster.snapshot.policy("metrics").groups())
        if what == "alter":
            cluster.alter_policy(group_duration=Duration(argument))
            continue
        if what == "late":
            if held:
                cluster.commit(held.pop(argument % len(held)))
        elif what != "delete" or groups:
            command = {
                "create": lambda argument=argument: create(MONDAY + argument * DAY),
                "truncate": lambda argument=argument: TruncateShardGroups(at=MONDAY + argument * DAY, force=True),
                "delete": lambda argument=argument, groups=groups: DeleteShardGroup(
                    group_id=groups[argument % len(groups)].id
                ),
                "prune": lambda: PruneShardGroups(deleted_before=cluster.now),
            }[what]()
            transaction = cluster.prepare(command)
            if hold:
                held.append(transaction)
            else:
                cluster.commit(transaction)
        spans = cluster.live_time_ranges()
        assert all(end <= start for (_, end), (start, _) in pairwise(spans)), spans


@settings(deadline=None)
@given(at=st.integers(MIN_TIME, MAX_TIME - 1), group_duration=GROUP_DURATION)
def test_group_without_neighbours_gets_the_whole_window(make_cluster, at: int, group_duration: Duration) -> None:
    cluster = make_cluster()
    cluster.add_nodes(1)
    cluster.add_database()
    cluster.alter_policy(group_duration=group_duration)
    group = cluster.add_group(at)
    assert (group.start, group.end) == group_window(at, group_duration)


# --- Delete


def test_delete_marks_the_group(three_nodes) -> None:
    group = three_nodes.add_group(MONDAY)
    transaction = three_nodes.run(DeleteShardGroup(group_id=group.id))
    key = keys.group(1, 1, group.start, group.id)
    assert transaction.compares == (Compare.mod_revision(key, group.mod_revision),)
    deleted = three_nodes.snapshot.group(group.id)
    assert deleted.deleted_at == three_nodes.now
    assert deleted.shards == group.shards
    assert three_nodes.snapshot.policy("metrics").group_at(MONDAY) is None


def test_deleting_again_keeps_the_time_of_deletion(three_nodes) -> None:
    group = three_nodes.add_group(MONDAY)
    first = three_nodes.run(DeleteShardGroup(group_id=group.id))
    three_nodes.now += 1
    again = three_nodes.run(DeleteShardGroup(group_id=group.id))
    assert not again.changed
    assert again.result == first.result


def test_delete_cancels_copies_in_the_group(three_nodes) -> None:
    group = three_nodes.add_group(MONDAY)
    (shard,) = group.shards
    (target,) = {1, 2, 3} - {o.node_id for o in shard.owners}
    three_nodes.run(BeginCopy(shard_id=shard.id, source=shard.owners[0].node_id, target=target))
    transaction = three_nodes.run(DeleteShardGroup(group_id=group.id))
    assert Delete(keys.progress(1, 1, shard.id, target)) in transaction.writes
    with pytest.raises(TransitionRefused, match="deleted at 2026-11-23"):
        three_nodes.prepare(BeginCopy(shard_id=shard.id, source=shard.owners[1].node_id, target=target))
