"""Commands for many shard groups: precreate, truncate and prune."""

from contextlib import nullcontext
from itertools import pairwise

import pytest

from etcdmeta.commands import group_maintenance
from etcdmeta.commands.group import CreateShardGroup, DeleteShardGroup
from etcdmeta.commands.group_maintenance import PrecreateShardGroups, PruneShardGroups, TruncateShardGroups
from etcdmeta.commands.node import SetNodeKind, UpdateNode
from etcdmeta.errors import DatabaseNotFound, InvalidInput, InvalidTime, NodesRequired, PolicyNotFound, Refused
from etcdmeta.model.durations import DAY, HOUR, WEEK
from etcdmeta.model.entities import ShardGroup
from etcdmeta.model.states import NodeState
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.records import keys
from etcdmeta.records.transaction import Compare, Delete, Put

MONDAY = 1_795_392_000 * 10**9  # 2026-11-23T00:00:00Z, a Monday; the present time of the cluster


def days(*spans: tuple[int, int]) -> list[tuple[int, int]]:
    return [(MONDAY + start * DAY, MONDAY + end * DAY) for start, end in spans]


# --- Precreate


def test_precreate_creates_the_next_group_once(three_nodes) -> None:
    three_nodes.add_group(MONDAY)
    transaction = three_nodes.run(PrecreateShardGroups(until=MONDAY + WEEK + 1))
    assert three_nodes.live_time_ranges() == days((0, 7), (7, 14))
    assert (len(transaction.result["group_ids"]), transaction.more) == (1, False)
    again = three_nodes.run(PrecreateShardGroups(until=MONDAY + WEEK + 1))
    assert (again.changed, again.result) == (False, {"group_ids": []})


def test_precreate_ignores_groups_that_end_later(three_nodes) -> None:
    three_nodes.add_group(MONDAY)
    assert not three_nodes.run(PrecreateShardGroups(until=MONDAY + WEEK)).changed


def test_precreate_continues_until_the_time_is_covered(three_nodes) -> None:
    three_nodes.add_group(MONDAY)
    transactions = three_nodes.run_all_steps(PrecreateShardGroups(until=MONDAY + 30 * DAY))
    assert [transaction.more for transaction in transactions] == [True, True, True, False]
    assert three_nodes.live_time_ranges() == days((0, 7), (7, 14), (14, 21), (21, 28), (28, 35))


def test_precreate_creates_no_first_group(three_nodes) -> None:
    assert not three_nodes.run(PrecreateShardGroups(until=MONDAY + 30 * DAY)).changed


def test_precreate_creates_no_group_that_ends_in_the_past(three_nodes) -> None:
    three_nodes.add_group(MONDAY - 50 * WEEK)
    assert not three_nodes.run(PrecreateShardGroups(until=MONDAY + DAY)).changed
    three_nodes.add_group(MONDAY - 1)  # its successor contains the present time
    assert three_nodes.run(PrecreateShardGroups(until=MONDAY + DAY)).changed
    assert three_nodes.snapshot.policy("metrics").group_at(MONDAY) is not None


def test_precreate_creates_no_group_whose_window_has_ended(three_nodes) -> None:
    three_nodes.put_group(ShardGroup(id=900, database_id=1, policy_id=1, start=MONDAY - 10 * DAY, end=MONDAY - 5 * DAY))
    assert not three_nodes.run(PrecreateShardGroups(until=MONDAY + DAY)).changed


def test_precreate_ignores_deleted_groups(three_nodes) -> None:
    group = three_nodes.add_group(MONDAY)
    three_nodes.run(DeleteShardGroup(group_id=group.id))
    assert not three_nodes.run(PrecreateShardGroups(until=MONDAY + 2 * WEEK)).changed


def test_precreated_group_ends_where_the_next_group_starts(three_nodes) -> None:
    three_nodes.add_group(MONDAY)
    three_nodes.put_group(
        ShardGroup(id=900, database_id=1, policy_id=1, start=MONDAY + 10 * DAY, end=MONDAY + 14 * DAY)
    )
    three_nodes.run(PrecreateShardGroups(until=MONDAY + 8 * DAY))
    assert three_nodes.live_time_ranges() == days((0, 7), (7, 10), (10, 14))


def test_precreate_for_one_database_or_all(cluster) -> None:
    cluster.add_nodes(1)
    for name in ("a", "b"):
        cluster.add_database(name, group_duration="1d")
        cluster.add_group(MONDAY, name)
    assert len(cluster.run(PrecreateShardGroups(until=MONDAY + DAY + 1, database="a")).result["group_ids"]) == 1
    assert len(cluster.run(PrecreateShardGroups(until=MONDAY + DAY + 1)).result["group_ids"]) == 1
    assert [len(list(d.policies()[0].groups())) for d in cluster.snapshot.databases()] == [2, 2]


def test_precreated_groups_are_spread_over_the_nodes(cluster) -> None:
    cluster.add_nodes(4)
    for n in range(4):
        cluster.add_database(f"d{n}", replicas=3, group_duration="1d")
        cluster.add_group(MONDAY, f"d{n}")
    cluster.run(PrecreateShardGroups(until=MONDAY + DAY + 1))
    counts = cluster.snapshot.owner_counts().values()
    assert max(counts) - min(counts) <= 1


@pytest.mark.long
def test_precreate_needs_several_steps_for_many_policies(cluster) -> None:
    cluster.add_nodes(35)
    for n in range(group_maintenance.MAX_PRECREATED_PER_STEP + 2):
        cluster.add_database(f"d{n}", replicas=35)
        cluster.add_group(MONDAY, f"d{n}")
    transactions = cluster.run_all_steps(PrecreateShardGroups(until=MONDAY + WEEK + 1))
    assert [len(transaction.result["group_ids"]) for transaction in transactions] == [
        group_maintenance.MAX_PRECREATED_PER_STEP,
        2,
    ]


def test_stale_precreate_does_not_commit(three_nodes) -> None:
    three_nodes.add_group(MONDAY)
    transaction = three_nodes.prepare(PrecreateShardGroups(until=MONDAY + WEEK + 1))
    three_nodes.add_group(MONDAY + WEEK)
    assert not three_nodes.commit(transaction)
    assert not three_nodes.prepare(PrecreateShardGroups(until=MONDAY + WEEK + 1)).changed


def test_precreate_skips_a_policy_with_an_unreadable_group(three_nodes) -> None:
    three_nodes.add_group(MONDAY)
    three_nodes.write([Put(keys.group(1, 1, MONDAY + WEEK, 77), b"\xff")])
    transaction = three_nodes.run(PrecreateShardGroups(until=MONDAY + WEEK + 1))
    assert not transaction.changed
    assert "metrics.autogen" in transaction.notices[0]


@pytest.mark.parametrize(
    ("until", "database", "error"),
    [
        (MONDAY + 367 * DAY, None, InvalidTime),
        (MAX_TIME + 1, None, InvalidTime),
        (MONDAY, "nope", DatabaseNotFound),
    ],
)
def test_precreate_refuses_invalid_input(three_nodes, until, database, error) -> None:
    with pytest.raises(error):
        three_nodes.prepare(PrecreateShardGroups(until=until, database=database))


def test_precreate_only_needs_nodes_if_a_group_is_due(cluster) -> None:
    cluster.add_nodes(1)
    cluster.add_database()
    cluster.add_group(MONDAY)
    cluster.run(UpdateNode(node_id=1, state=NodeState.DRAINING))
    assert not cluster.run(PrecreateShardGroups(until=MONDAY + DAY)).changed
    with pytest.raises(NodesRequired):
        cluster.prepare(PrecreateShardGroups(until=MONDAY + 8 * DAY))


# --- Truncate. Times are in days, and groups are truncated at 0.


@pytest.mark.parametrize(
    ("start", "end", "truncated", "deleted", "after"),
    [
        pytest.param(-7, -1, None, False, None, id="ends before: unchanged"),
        pytest.param(-7, 0, None, False, None, id="ends at that time: unchanged"),
        pytest.param(-3, 4, None, True, None, id="deleted: unchanged"),
        pytest.param(-3, 4, -1, False, -1, id="truncated earlier: unchanged"),
        pytest.param(-3, 4, 0, False, 0, id="already truncated there: unchanged"),
        pytest.param(-3, 4, 2, False, 0, id="truncated later"),
        pytest.param(-3, 4, None, False, 0, id="contains the time"),
        pytest.param(0, 7, None, False, 0, id="starts at that time"),
        pytest.param(7, 14, None, False, 7, id="in the future: truncated at its start"),
        pytest.param(7, 14, 9, False, 7, id="in the future and truncated later: truncated at its start"),
    ],
)
def test_truncate(three_nodes, start, end, truncated, deleted, after) -> None:
    group = three_nodes.put_group(
        ShardGroup(
            id=900,
            database_id=1,
            policy_id=1,
            start=MONDAY + start * DAY,
            end=MONDAY + end * DAY,
            truncated_at=None if truncated is None else MONDAY + truncated * DAY,
            deleted_at=1 if deleted else None,
        )
    )
    transaction = three_nodes.run(TruncateShardGroups(at=MONDAY, force=True))
    expected = None if after is None else MONDAY + after * DAY
    changed = three_nodes.snapshot.group(900)
    assert (changed.truncated_at, changed.start, changed.end) == (expected, group.start, group.end)
    assert transaction.changed == (group.truncated_at != expected)
    assert transaction.result["group_ids"] == ([900] if transaction.changed else [])


@pytest.mark.parametrize(
    ("have_rows", "named"),
    [([True, True, True], None), ([True, False, True], "n2 may"), ([False, True, False], "n1, n3 may")],
)
def test_truncate_needs_force_unless_all_nodes_have_rows(three_nodes, have_rows, named) -> None:
    three_nodes.add_group(MONDAY)
    for node_id, has_rows in enumerate(have_rows, 1):
        three_nodes.run(SetNodeKind(node_id=node_id, has_rows=has_rows))
    assert not three_nodes.prepare(TruncateShardGroups(at=MONDAY + WEEK)).changed
    with pytest.raises(Refused, match=f"{named} .* twice") if named else nullcontext():
        assert three_nodes.prepare(TruncateShardGroups(at=MONDAY + DAY)).changed


def test_truncate_ignores_removed_nodes_but_needs_one_node(cluster) -> None:
    cluster.add_nodes(2)
    cluster.add_database()
    cluster.add_group(MONDAY)
    cluster.run(SetNodeKind(node_id=2, has_rows=True))

    def remove(node_id):
        cluster.put(keys.node(node_id), cluster.snapshot.node(node_id).model_copy(update={"state": "removed"}))

    remove(1)
    assert cluster.prepare(TruncateShardGroups(at=MONDAY + DAY)).changed
    remove(2)
    with pytest.raises(Refused, match="nodes that join later"):
        cluster.prepare(TruncateShardGroups(at=MONDAY + DAY))


def test_truncate_compares_and_writes_each_group(three_nodes) -> None:
    groups = [three_nodes.add_group(MONDAY), three_nodes.add_group(MONDAY + WEEK)]
    transaction = three_nodes.prepare(TruncateShardGroups(at=MONDAY + DAY, force=True))
    group_keys = [keys.group(1, 1, g.start, g.id) for g in groups]
    assert list(transaction.compares) == [
        Compare.mod_revision(k, g.mod_revision) for k, g in zip(group_keys, groups, strict=True)
    ]
    assert [w.key for w in transaction.writes] == group_keys


def test_new_groups_follow_truncated_groups(three_nodes) -> None:
    three_nodes.add_group(MONDAY)
    three_nodes.add_group(MONDAY + WEEK)
    three_nodes.run(TruncateShardGroups(at=MONDAY + DAY, force=True))
    assert not three_nodes.run(TruncateShardGroups(at=MONDAY + DAY)).changed
    three_nodes.add_group(MONDAY + 3 * DAY)
    three_nodes.add_group(MONDAY + 8 * DAY)
    assert three_nodes.live_time_ranges() == days((0, 1), (1, 7), (7, 14))


@pytest.mark.parametrize(("database", "policy", "changed"), [(None, None, 2), ("a", None, 1), ("a", "autogen", 1)])
def test_truncate_a_database_or_a_policy(cluster, database, policy, changed) -> None:
    cluster.add_nodes(1)
    for name in ("a", "b"):
        cluster.add_database(name)
        cluster.add_group(MONDAY, name)
    transaction = cluster.run(TruncateShardGroups(at=MONDAY + 1, database=database, policy=policy, force=True))
    assert len(transaction.result["group_ids"]) == changed


def test_groups_created_between_two_steps_are_not_truncated(cluster) -> None:
    """They start where the truncated groups end now, and look like groups in the future."""
    cluster.add_nodes(1)
    cluster.add_database(group_duration="1h")
    for hour in range(group_maintenance.MAX_GROUPS_PER_STEP + 5):
        cluster.add_group(MONDAY + hour * HOUR)
    command = TruncateShardGroups(at=MONDAY + 1, force=True)
    first = cluster.run(command)
    assert first.more
    new = cluster.add_group(MONDAY + 2 * HOUR)
    second = cluster.run(command.next_step(first.result))
    assert (len(second.result["group_ids"]), second.more) == (5, False)
    assert cluster.snapshot.group(new.id).truncated_at is None


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (TruncateShardGroups(at=MIN_TIME - 1), InvalidTime),
        (TruncateShardGroups(at=MONDAY, policy="autogen"), InvalidInput),
        (TruncateShardGroups(at=MONDAY, database="nope"), DatabaseNotFound),
        (TruncateShardGroups(at=MONDAY, database="metrics", policy="nope"), PolicyNotFound),
    ],
)
def test_truncate_refuses_invalid_input(three_nodes, command, error) -> None:
    with pytest.raises(error):
        three_nodes.prepare(command)


def test_truncate_skips_unreadable_groups_with_a_notice(three_nodes) -> None:
    three_nodes.add_group(MONDAY)
    three_nodes.write([Put(keys.group(1, 1, MONDAY + WEEK, 77), b"\xff")])
    transaction = three_nodes.run(TruncateShardGroups(at=MONDAY + 1, force=True))
    assert len(transaction.result["group_ids"]) == 1
    assert transaction.notices == ("skipped 1 unreadable shard group of metrics.autogen",)


# --- Prune


def test_prune_deletes_groups_marked_before_a_time(three_nodes) -> None:
    old, young, live = (three_nodes.add_group(MONDAY + week * WEEK) for week in range(3))
    three_nodes.run(DeleteShardGroup(group_id=old.id))
    three_nodes.now += DAY
    three_nodes.run(DeleteShardGroup(group_id=young.id))
    mod = three_nodes.snapshot.group(old.id).mod_revision
    transaction = three_nodes.run(PruneShardGroups(deleted_before=three_nodes.now))
    key = keys.group(1, 1, old.start, old.id)
    assert transaction.compares == (Compare.mod_revision(key, mod),)
    assert transaction.writes == (Delete(key),)
    kept = list(three_nodes.snapshot.policy("metrics").groups(include_deleted=True))
    assert [g.id for g in kept] == [young.id, live.id]
    assert not three_nodes.run(PruneShardGroups(deleted_before=three_nodes.now)).changed


def test_prune_needs_several_steps_for_many_groups(cluster) -> None:
    cluster.add_nodes(1)
    cluster.add_database(group_duration="1h")
    for hour in range(group_maintenance.MAX_GROUPS_PER_STEP + 5):
        group = cluster.add_group(MONDAY + hour * HOUR)
        cluster.run(DeleteShardGroup(group_id=group.id))
    transactions = cluster.run_all_steps(PruneShardGroups(deleted_before=MONDAY + 1))
    assert [len(transaction.result["group_ids"]) for transaction in transactions] == [
        group_maintenance.MAX_GROUPS_PER_STEP,
        5,
    ]
    assert list(cluster.snapshot.policy("metrics").groups(include_deleted=True)) == []


def test_group_prepared_before_a_neighbour_was_pruned_does_not_overlap(three_nodes) -> None:
    """A range compare does not notice deleted keys (I1). Here it does not have to."""
    three_nodes.put_group(ShardGroup(id=900, database_id=1, policy_id=1, start=MONDAY + 3 * DAY, end=MONDAY + 7 * DAY))
    stale = three_nodes.prepare(CreateShardGroup(database="metrics", policy="autogen", at=MONDAY))
    three_nodes.run(DeleteShardGroup(group_id=900))
    three_nodes.run(PruneShardGroups(deleted_before=three_nodes.now + 1))
    three_nodes.commit(stale)
    three_nodes.add_group(MONDAY + 5 * DAY)
    spans = three_nodes.live_time_ranges()
    assert all(end <= start for (_, end), (start, _) in pairwise(spans))


def test_steps_have_a_limited_size(cluster, monkeypatch) -> None:
    monkeypatch.setattr(group_maintenance, "MAX_BYTES_PER_STEP", 100)
    cluster.add_nodes(1)
    cluster.add_database()
    for week in range(3):
        cluster.add_group(MONDAY + week * WEEK)
    transactions = cluster.run_all_steps(TruncateShardGroups(at=MONDAY, force=True))
    assert sum(len(transaction.result["group_ids"]) for transaction in transactions) == 3
    assert len(transactions) > 1
