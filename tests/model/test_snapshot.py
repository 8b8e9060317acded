"""`Snapshot`: look-ups by name, id and time, privileges, and records that are invisible or unreadable."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from etcdmeta.errors import (
    DatabaseNotFound,
    GroupNotFound,
    NodeNotFound,
    PolicyNotFound,
    QueryNotFound,
    RecordUnreadable,
    ShardNotFound,
    SubscriptionNotFound,
    UserNotFound,
)
from etcdmeta.model.entities import (
    ClusterRecord,
    ContinuousQuery,
    CopyProgress,
    Liveness,
    Node,
    ShardOwner,
    Subscription,
)
from etcdmeta.model.snapshot import Position, Snapshot
from etcdmeta.model.states import NodeState, Privilege, SubscriptionMode
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_name_ref
from tests.model.snapshots import INVALID_VALUE, SnapshotBuilder, apply_events, make_group
from tests.sizes import each_value_once


@pytest.fixture
def builder() -> SnapshotBuilder:
    """Database ``metrics`` with the policies ``autogen`` (default, five groups) and ``week``, and an empty ``logs``."""
    builder = SnapshotBuilder()
    builder.database(1, "metrics", default=1)
    builder.policy(1, 1, "autogen", replicas=2)
    builder.policy(1, 2, "week")
    builder.database(2, "logs")
    builder.group(make_group(1, -20, -10, 1, 2))
    builder.group(make_group(2, -10, 0, 1, 2, deleted_at=77))
    builder.group(make_group(3, 0, 10, 1, 3, truncated_at=4))
    builder.group(make_group(4, 4, 10, 2, 3, shards=3))
    builder.group(make_group(5, 20, 30, 3))
    return builder


def ids(found: object) -> list[int]:
    return [each.id for each in found]  # type: ignore[attr-defined]


# --- Position


def test_empty_snapshot() -> None:
    snapshot = SnapshotBuilder().build()
    assert snapshot.cluster is None
    assert (snapshot.generation, snapshot.revision) == (0, 1)
    assert snapshot.position == Position(0, 1)
    assert snapshot.databases() == snapshot.nodes() == snapshot.users() == ()
    assert list(snapshot.groups()) == []
    assert snapshot.owner_counts() == {}


def test_generation() -> None:
    builder = SnapshotBuilder()
    builder.put(keys.CLUSTER, ClusterRecord(cluster_id=7, epoch=9, generation_base=100))
    assert builder.build().generation == 100
    for nonce in (b"\x09aaaaaaaa", b"\x09bbbbbbbb"):
        builder.put(keys.GENERATION, nonce)
    snapshot = builder.build()
    assert snapshot.generation == 102
    assert snapshot.position == Position(9, builder.revision)
    record = snapshot.generation_record
    assert record is not None
    assert (record.version, record.create_revision, record.mod_revision) == (2, 3, 4)
    assert "generation 102" in repr(snapshot)


def test_restore_changes_the_epoch() -> None:
    builder = SnapshotBuilder()
    builder.put(keys.CLUSTER, ClusterRecord(cluster_id=7, epoch=2**64 - 1))
    snapshot = builder.build()
    restored = Snapshot(snapshot.tables, snapshot.revision, snapshot.decoder, restores=1)
    assert restored.position == Position(0, snapshot.revision)  # epochs have 64 bits
    assert restored.with_tables(snapshot.tables, 99).position == Position(0, 99)


# --- Databases and policies


def test_databases_and_policies(builder: SnapshotBuilder) -> None:
    snapshot = builder.build()
    metrics = snapshot.database("metrics")
    assert (metrics.id, metrics.name) == (1, "metrics")
    assert snapshot.database_by_id(1).name == "metrics"
    assert metrics.policy("week").id == 2
    assert metrics.policy_by_id(2).name == "week"
    assert snapshot.policy("metrics", "week").database.name == "metrics"
    default = snapshot.policy("metrics")
    assert (default.name, default.is_default, default.replicas) == ("autogen", True, 2)
    assert default.duration.influxql() == "30d"
    assert default.group_duration.influxql() == "1h"
    assert not metrics.policy("week").is_default
    assert (metrics.create_revision, metrics.mod_revision, metrics.name_revision) == (2, 2, 3)
    assert (default.create_revision, default.mod_revision, default.name_revision) == (4, 4, 5)
    assert snapshot.find_database("none") is None
    assert metrics.find_policy("none") is None


MISSING: dict[str, tuple[type[Exception], Callable[[Snapshot], object]]] = {
    "database": (DatabaseNotFound, lambda s: s.database("none")),
    "database in upper case": (DatabaseNotFound, lambda s: s.database("METRICS")),
    "database by id": (DatabaseNotFound, lambda s: s.database_by_id(99)),
    "policy": (PolicyNotFound, lambda s: s.policy("metrics", "none")),
    "policy of a missing database": (DatabaseNotFound, lambda s: s.policy("none", "autogen")),
    "default policy of a database without one": (PolicyNotFound, lambda s: s.policy("logs")),
    "policy by id": (PolicyNotFound, lambda s: s.database("metrics").policy_by_id(99)),
    "group": (GroupNotFound, lambda s: s.group(99)),
    "shard": (ShardNotFound, lambda s: s.shard(99)),
    "node": (NodeNotFound, lambda s: s.node(99)),
    "node by text": (NodeNotFound, lambda s: s.node("n99")),
    "node by a number beyond 64 bits": (NodeNotFound, lambda s: s.node(str(2**70))),
    "node by other digits": (NodeNotFound, lambda s: s.node("²")),
    "user": (UserNotFound, lambda s: s.user("none")),
    "query": (QueryNotFound, lambda s: s.database("metrics").query("none")),
    "subscription": (SubscriptionNotFound, lambda s: s.policy("metrics").subscription("none")),
}


@pytest.mark.parametrize("case", MISSING)
def test_not_found(builder: SnapshotBuilder, case: str) -> None:
    error, look_up = MISSING[case]
    with pytest.raises(error):
        look_up(builder.build())


def test_lists_are_in_order_of_creation() -> None:
    """They are sorted by create revision, then by id."""
    builder = SnapshotBuilder()
    builder.database(9, "first")
    builder.database(3, "second")
    builder.policy(9, 8, "b")
    builder.policy(9, 5, "a")
    builder.database(9, "first", default=8)  # a change does not affect the order
    for number, name in ((7, "z"), (6, "y")):
        builder.user(number, name)
    for name in ("q2", "q1"):
        builder.put(keys.query(9, name), ContinuousQuery(database_id=9, name=name, query="select 1"))
        destination = Subscription(
            database_id=9, policy_id=8, name=name, mode=SubscriptionMode.ANY, destinations=("udp://h:1",)
        )
        builder.put(keys.subscription(9, 8, name), destination)
    snapshot = builder.build()
    assert [d.name for d in snapshot.databases()] == ["first", "second"]
    assert [p.name for p in snapshot.database("first").policies()] == ["b", "a"]
    assert [u.name for u in snapshot.users()] == ["z", "y"]
    assert [q.name for q in snapshot.database("first").queries()] == ["q2", "q1"]
    assert [s.name for s in snapshot.policy("first", "b").subscriptions()] == ["q2", "q1"]
    assert snapshot.database("first").query("q1").query == "select 1"
    assert snapshot.policy("first", "b").subscription("q2").destinations == ("udp://h:1",)


# --- Shard groups


@pytest.mark.parametrize(
    ("time", "expected"),
    [
        (-21, None),  # before the first group
        (-20, 1),  # the start is inclusive
        (-11, 1),
        (-10, None),  # the end is exclusive, and the next group is deleted
        (-1, None),
        (0, 3),
        (3, 3),
        (4, 4),  # group 3 is truncated there, so group 4 accepts the points
        (9, 4),
        (10, None),  # a gap
        (19, None),
        (20, 5),
        (30, None),
    ],
)
def test_group_at(builder: SnapshotBuilder, time: int, expected: int | None) -> None:
    policy = builder.build().policy("metrics")
    found = policy.group_at(time)
    assert (None if found is None else found.id) == expected
    assert policy.group_id_at(time) == expected
    holding = [g.id for g in policy.groups(include_deleted=True) if g.contains(time)]
    assert holding == ([] if expected is None else [expected])


def test_groups_of_a_policy(builder: SnapshotBuilder) -> None:
    policy = builder.build().policy("metrics")
    assert ids(policy.groups()) == [1, 3, 4, 5]
    assert ids(policy.groups(include_deleted=True)) == [1, 2, 3, 4, 5]
    assert ids(policy.deleted_groups()) == [2]
    assert ids(builder.build().groups()) == [1, 3, 4, 5]
    assert ids(builder.build().policy("metrics", "week").groups(include_deleted=True)) == []


@pytest.mark.parametrize(
    ("low", "high", "expected"),
    [
        (-100, 100, [1, 3, 4, 5]),
        (-100, -21, []),
        (-100, -20, [1]),  # the high end is inclusive
        (-10, -10, []),  # an end is exclusive; the group there is deleted
        (3, 3, [3]),
        (6, 6, [3, 4]),  # the truncated group counts with its original span
        (10, 19, []),
        (25, 1000, [5]),
    ],
)
def test_groups_between(builder: SnapshotBuilder, low: int, high: int, expected: list[int]) -> None:
    policy = builder.build().policy("metrics")
    assert ids(policy.groups_between(low, high)) == expected
    assert [g.id for g in policy.groups() if g.start <= high and g.end > low] == expected


def test_group_truncated_at_its_start(builder: SnapshotBuilder) -> None:
    builder.group(make_group(6, 40, 50, 1, truncated_at=40))
    policy = builder.build().policy("metrics")
    assert policy.group_at(40) is None
    assert ids(policy.groups()) == [1, 3, 4, 5, 6]
    assert ids(policy.groups_between(45, 45)) == [6]


def test_groups_at_the_limits_of_time() -> None:
    low, high = -9223372036854775806, 9223372036854775806
    builder = SnapshotBuilder()
    builder.database(1, "metrics", default=1)
    builder.policy(1, 1, "autogen")
    builder.group(make_group(1, low, low + 10, 1))
    builder.group(make_group(2, high - 10, high, 1))
    policy = builder.build().policy("metrics")
    assert policy.group_id_at(low) == 1
    assert policy.group_id_at(high - 1) == 2
    assert policy.group_id_at(high) is None
    assert ids(policy.groups_between(low, high)) == [1, 2]


def test_shard_for_a_point(builder: SnapshotBuilder) -> None:
    found = builder.build().policy("metrics").group_at(5)
    assert found is not None
    assert [found.shard_for(h).id for h in (0, 1, 2, 3, 2**64 - 1)] == [40, 41, 42, 40, 40]


def test_groups_and_shards_by_id(builder: SnapshotBuilder) -> None:
    snapshot = builder.build()
    assert snapshot.group(4).start == 4
    assert snapshot.group(2).is_deleted, "deleted groups are found until they are removed"
    assert snapshot.shard(42).id == 42
    assert snapshot.group_of_shard(42).id == 4
    assert snapshot.find_group(99) is None


# --- Nodes and owners


def add_nodes(builder: SnapshotBuilder) -> SnapshotBuilder:
    """Node 1 is live, 2 is down, 3 never reported its liveness, 4 was removed."""
    builder.node(Node(id=1, host="a:1", reports_liveness=True))
    builder.node(Node(id=2, host="b:1", reports_liveness=True))
    builder.node(Node(id=3, host="n1:1", labels={"zone": "c"}))
    builder.put(keys.node(4), Node(id=4, host="a:1", state=NodeState.REMOVED))
    builder.put(keys.liveness(1), Liveness(node_id=1, instance=5, since=9, host="a:1"))
    return builder


def test_nodes(builder: SnapshotBuilder) -> None:
    snapshot = add_nodes(builder).build()
    assert ids(snapshot.nodes()) == [1, 2, 3]
    assert ids(snapshot.nodes(include_removed=True)) == [1, 2, 3, 4]
    assert [snapshot.node(which).id for which in (3, "3", "n3", "n1:1")] == [3] * 4
    assert snapshot.node("a:1").id == 1, "the address belongs to node 1 now, not to the removed node 4"
    assert snapshot.node(4).state is NodeState.REMOVED
    assert not snapshot.node(4).takes_shards
    assert snapshot.host_name_revision("a:1") == snapshot.tables.host_names["a:1"][1]
    assert snapshot.host_name_revision("none:1") == 0


def test_liveness(builder: SnapshotBuilder) -> None:
    snapshot = add_nodes(builder).build()
    assert [snapshot.is_live(n) for n in (1, 2, 3)] == [True, False, None]
    assert snapshot.is_live(99) is False, "there is no such node"
    builder.put(keys.liveness(4), Liveness(node_id=4, instance=6, since=9, host="a:1"))
    assert builder.build().is_live(4) is False, "a removed node is not live, even if it reports"
    found = snapshot.liveness(1)
    assert found is not None
    assert (found.instance, found.since) == (5, 9)
    assert snapshot.liveness(2) is None


@pytest.mark.parametrize("status", ["active", "copying", "leaving", "failed", "resting"])
def test_serving_owners(builder: SnapshotBuilder, status: str) -> None:
    add_nodes(builder)
    builder.group(make_group(7, 50, 60, *(ShardOwner(node_id=n, status=status) for n in (1, 2, 3))))
    snapshot = builder.build()
    shard = snapshot.shard(70)
    serves = status in {"active", "leaving"}
    assert [o.node_id for o in shard.serving_owners()] == ([1, 2, 3] if serves else [])
    # Node 2 is down. Node 3 never reported, so only the status counts.
    assert [o.node_id for o in shard.serving_owners(snapshot)] == ([1, 3] if serves else [])


def test_shards_of(builder: SnapshotBuilder) -> None:
    snapshot = builder.build()
    assert [(g.id, s.id, o.node_id) for g, s, o in snapshot.shards_of(3)] == [
        (3, 30, 3),
        (4, 40, 3),
        (4, 41, 3),
        (4, 42, 3),
        (5, 50, 3),
    ]
    assert {s.id for _, s, _ in snapshot.shards_of(1)} == {10, 30}, "without deleted groups"
    assert list(snapshot.shards_of(99)) == []


def test_owner_counts(builder: SnapshotBuilder) -> None:
    snapshot = builder.build()
    assert snapshot.cached_owner_counts is None
    assert snapshot.owner_counts() == {1: 2, 2: 4, 3: 5}
    marked, _ = apply_events(
        snapshot, builder.put(keys.group(1, 1, 4, 4), make_group(4, 4, 10, 2, 3, shards=3, deleted_at=1))
    )
    assert marked.cached_owner_counts is not None
    assert dict(marked.owner_counts()) == {1: 2, 2: 1, 3: 2} == dict(builder.build().owner_counts())
    assert snapshot.owner_counts() == {1: 2, 2: 4, 3: 5}, "the older snapshot is unchanged"


@pytest.mark.parametrize("key", [keys.policy_info(1, 1), keys.database_info(1)])
def test_owners_count_only_while_their_policy_exists(builder: SnapshotBuilder, key: bytes) -> None:
    snapshot, value = builder.build(), builder.kvs[key].value
    assert snapshot.owner_counts_by_policy() == {(1, 1): {1: 2, 2: 4, 3: 5}}
    dropped, _ = apply_events(snapshot, builder.delete(key))
    assert dropped.cached_owner_counts == {} == builder.build().owner_counts()
    assert dropped.owner_counts_by_policy() == {}
    back, _ = apply_events(dropped, builder.put(key, value))
    assert back.cached_owner_counts == {1: 2, 2: 4, 3: 5}


def test_progress(builder: SnapshotBuilder) -> None:
    record = CopyProgress(database_id=1, policy_id=1, shard_id=40, node_id=3, attempt=2, bytes_done=7)
    builder.put(keys.progress(1, 1, 40, 3), record)
    found = builder.build().progress(40, 3)
    assert found is not None
    assert (found.attempt, found.bytes_done, found.bytes_total) == (2, 7, None)
    assert builder.build().progress(40, 2) is None


# --- Users


PRIVILEGES = [
    ("root", True, None, {Privilege.READ: True, Privilege.WRITE: True, Privilege.ALL: True}),
    ("reader", False, Privilege.READ, {Privilege.READ: True, Privilege.WRITE: False, Privilege.ALL: False}),
    ("writer", False, Privilege.WRITE, {Privilege.READ: False, Privilege.WRITE: True, Privilege.ALL: False}),
    ("all", False, Privilege.ALL, {Privilege.READ: True, Privilege.WRITE: True, Privilege.ALL: True}),
    ("none", False, Privilege.NONE, {Privilege.READ: False, Privilege.WRITE: False, Privilege.ALL: False}),
    ("no grant", False, None, {Privilege.READ: False, Privilege.WRITE: False, Privilege.ALL: False}),
    ("unknown privilege", False, "owner", {Privilege.READ: False, Privilege.WRITE: False, Privilege.ALL: False}),
]


@pytest.mark.parametrize(
    ("name", "admin", "granted", "expected"), PRIVILEGES, ids=lambda v: v if isinstance(v, str) else ""
)
def test_allows(
    builder: SnapshotBuilder, name: str, admin: bool, granted: Privilege | str | None, expected: dict[Privilege, bool]
) -> None:
    builder.user(5, name, admin=admin)
    if granted is not None:
        builder.grant(1, 5, granted)
    snapshot = builder.build()
    assert {p: snapshot.allows(name, p, "metrics") for p in expected} == expected
    user = snapshot.user(name)
    assert {p: snapshot.allows(user, p, "metrics") for p in expected} == expected
    assert [snapshot.allows(name, p, "logs") for p in expected] == [admin] * 3
    assert [snapshot.allows(name, p, "not there") for p in expected] == [admin] * 3
    assert snapshot.privileges(user) == ({} if granted is None else {"metrics": granted})
    assert not snapshot.allows("nobody", Privilege.READ, "metrics")


def test_grants_of_a_dropped_user_have_no_effect(builder: SnapshotBuilder) -> None:
    builder.user(5, "alice")
    builder.grant(1, 5, Privilege.ALL)
    before = builder.build()
    alice = before.user("alice")
    builder.delete(keys.user(5))
    builder.delete(keys.user_name("alice"))
    builder.user(6, "alice")  # another user with the same name
    snapshot = builder.build()
    assert not snapshot.allows(alice, Privilege.READ, "metrics")
    assert not snapshot.allows("alice", Privilege.READ, "metrics")
    assert snapshot.database("metrics").grants() == ()
    assert snapshot.database("metrics").grant(5) is None
    assert snapshot.privileges(alice) == {}
    assert before.allows(alice, Privilege.READ, "metrics"), "the older snapshot is unchanged"


# --- Invisible and unreadable records


def test_records_without_a_parent_are_invisible(builder: SnapshotBuilder) -> None:
    """Invariant I2 (schemas/README.md): a record was written below a parent that had just been deleted."""
    builder.delete(keys.policy_info(1, 1))
    snapshot = builder.build()
    metrics = snapshot.database("metrics")
    assert [p.name for p in metrics.policies()] == ["week"]
    assert metrics.default_policy is None
    assert metrics.find_policy("autogen") is None
    assert snapshot.find_group(4) is None
    assert list(snapshot.groups(include_deleted=True)) == list(snapshot.shards_of(3)) == []
    with pytest.raises(GroupNotFound):
        snapshot.group(4)
    with pytest.raises(ShardNotFound):
        snapshot.shard(40)

    builder.policy(1, 1, "autogen")
    builder.delete(keys.database_info(1))
    snapshot = builder.build()
    assert [d.name for d in snapshot.databases()] == ["logs"]
    with pytest.raises(DatabaseNotFound):
        snapshot.database("metrics")
    assert snapshot.find_group(4) is None
    assert list(snapshot.groups()) == []


UNREADABLE: dict[str, tuple[bytes, Callable[[Snapshot], object]]] = {
    "database name": (keys.database_name("metrics"), lambda s: s.database("metrics")),
    "database": (keys.database_info(1), lambda s: s.database("metrics")),
    "database by id": (keys.database_info(1), lambda s: s.database_by_id(1)),
    "database of a policy": (keys.database_info(1), lambda s: s.policy("metrics")),
    "policy name": (keys.policy_name(1, "week"), lambda s: s.policy("metrics", "week")),
    "policy": (keys.policy_info(1, 2), lambda s: s.policy("metrics", "week")),
    "default policy": (keys.policy_info(1, 1), lambda s: s.policy("metrics")),
    "user name": (keys.user_name("alice"), lambda s: s.user("alice")),
    "user": (keys.user(5), lambda s: s.user("alice")),
    "rights of a user": (keys.user(5), lambda s: s.allows("alice", Privilege.READ, "metrics")),
    "rights on a database": (keys.database_info(1), lambda s: s.allows("alice", Privilege.READ, "metrics")),
    "host name": (keys.host_name("a:1"), lambda s: s.node("a:1")),
    "node by host": (keys.node(1), lambda s: s.node("a:1")),
    "node by id": (keys.node(1), lambda s: s.node(1)),
    "node by text": (keys.node(1), lambda s: s.node("n1")),
    "query": (keys.query(1, "q"), lambda s: s.database("metrics").query("q")),
    "subscription": (keys.subscription(1, 1, "s"), lambda s: s.policy("metrics").subscription("s")),
}


@pytest.mark.parametrize(("case", "arrival"), each_value_once(tuple(UNREADABLE), ("listed", "watched")))
def test_unreadable_record_is_not_missing(builder: SnapshotBuilder, case: str, arrival: str) -> None:
    key, look_up = UNREADABLE[case]
    builder.user(5, "alice")
    add_nodes(builder)
    builder.put(keys.query(1, "q"), ContinuousQuery(database_id=1, name="q", query="select 1"))
    builder.put(
        keys.subscription(1, 1, "s"),
        Subscription(database_id=1, policy_id=1, name="s", mode="ANY", destinations=()),
    )
    valid_value = builder.kvs[key].value
    healthy = builder.build()
    look_up(healthy)
    event = builder.put(key, INVALID_VALUE)
    snapshot = builder.build() if arrival == "listed" else apply_events(healthy, event)[0]
    with pytest.raises(RecordUnreadable) as caught:
        look_up(snapshot)
    assert caught.value.value == key.decode()
    assert caught.value.rule
    assert caught.value.remedy
    assert list(snapshot.unreadable) == [key]
    repaired, _ = apply_events(snapshot, builder.put(key, valid_value))
    look_up(repaired)
    assert repaired.unreadable == {}


def test_other_records_stay_readable(builder: SnapshotBuilder) -> None:
    builder.put(keys.database_name("other"), INVALID_VALUE)
    snapshot = builder.build()
    assert snapshot.database("metrics").id == 1
    assert snapshot.find_database("none") is None
    with pytest.raises(DatabaseNotFound):
        snapshot.database("none")


def test_name_without_a_record(builder: SnapshotBuilder) -> None:
    builder.put(keys.database_name("ghost"), encode_name_ref(99))
    with pytest.raises(DatabaseNotFound):
        builder.build().database("ghost")
