"""Commands for databases: the rules of InfluxDB 1.x, and the compares and writes of the protocol."""

from __future__ import annotations

import pytest

from etcdmeta.commands.base import Command
from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.commands.node import AddNode
from etcdmeta.commands.policy import CreatePolicy, DropPolicy
from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.commands.subscription import CreateSubscription
from etcdmeta.commands.user import CreateUser, GrantPrivilege
from etcdmeta.errors import (
    DatabaseExists,
    DatabaseNotFound,
    DurationTooLow,
    EtcdMetaError,
    IncompatibleDurations,
    InvalidDuration,
    InvalidInput,
    InvalidName,
    RecordUnreadable,
    ReplicationFactorTooLow,
)
from etcdmeta.model.durations import DAY, WEEK
from etcdmeta.model.states import Privilege, SubscriptionMode
from etcdmeta.records import keys
from etcdmeta.records.transaction import Compare, Delete, DeleteRange, Put

from .conftest import MONDAY, SimulatedCluster

HASH = b"$2a$10$" + b"x" * 53


def puts(plan_writes: tuple[object, ...]) -> set[bytes]:
    return {write.key for write in plan_writes if isinstance(write, Put)}


def test_create_compares_and_writes(cluster: SimulatedCluster) -> None:
    transaction = cluster.run(CreateDatabase(name="a b"))
    d, p = transaction.result["database_id"], transaction.result["policy_id"]
    assert set(transaction.compares) == {
        Compare.absent(b"state/name/db/=a%20b"),
        Compare.empty_range(*keys.database_range(d)),
        Compare.no_new_key(*keys.DROPS_RANGE, cluster.snapshot.revision - 1),
    }
    assert puts(transaction.writes) == {
        b"state/name/db/=a%20b",
        keys.database_info(d),
        keys.policy_info(d, p),
        b"state/db/%016x/name/=autogen" % d,
    }
    assert len(transaction.writes) == 4


def test_default_policy_is_autogen(cluster: SimulatedCluster) -> None:
    cluster.run(CreateDatabase(name="metrics"))
    policy = cluster.snapshot.database("metrics").default_policy
    assert policy is not None
    assert policy.is_default
    assert (policy.name, policy.duration, policy.replicas, policy.group_duration) == ("autogen", 0, 1, WEEK)


def test_create_with_options(cluster: SimulatedCluster) -> None:
    cluster.run(CreateDatabase(name="metrics", policy="month", duration="30d", replicas=2))
    policy = cluster.snapshot.policy("metrics")
    assert (policy.name, policy.duration, policy.replicas, policy.group_duration) == ("month", 30 * DAY, 2, DAY)


SAME_OPTIONS = [
    {},
    {"policy": "month"},
    {"duration": "30d"},
    {"duration": "720h0m0s", "replicas": 2},
    {"group_duration": "1d"},
    {"policy": "month", "duration": "30d", "replicas": 2, "group_duration": "1d"},
    {"group_duration": "0"},  # as if omitted: 30 days have groups of one day
]
OTHER_OPTIONS = [
    {"policy": "autogen"},
    {"duration": "INF"},
    {"duration": "31d"},
    {"replicas": 1},
    {"group_duration": "1h"},
    {"policy": "month", "duration": "30d", "replicas": 3},
]


@pytest.mark.parametrize("options", SAME_OPTIONS)
def test_creating_the_same_database_again_changes_nothing(
    cluster: SimulatedCluster, options: dict[str, object]
) -> None:
    first = cluster.run(CreateDatabase(name="m", policy="month", duration="30d", replicas=2))
    again = cluster.run(CreateDatabase(name="m", **options))
    assert not again.changed
    assert again.result == first.result


@pytest.mark.parametrize("options", OTHER_OPTIONS)
def test_create_with_other_options_is_refused(cluster: SimulatedCluster, options: dict[str, object]) -> None:
    cluster.run(CreateDatabase(name="m", policy="month", duration="30d", replicas=2))
    with pytest.raises(DatabaseExists) as refused:
        cluster.run(CreateDatabase(name="m", **options))
    assert refused.value.value == "m"
    assert refused.value.rule
    assert refused.value.remedy


def test_create_again_after_the_default_policy_was_dropped(cluster: SimulatedCluster) -> None:
    cluster.run(CreateDatabase(name="m"))
    cluster.run(DropPolicy(database="m", name="autogen"))
    assert cluster.run(CreateDatabase(name="m")).result["policy_id"] == 0
    with pytest.raises(DatabaseExists, match="no default policy"):
        cluster.run(CreateDatabase(name="m", replicas=1))


INVALID_FIELDS = [
    ({"name": ""}, InvalidName),
    ({"name": "."}, InvalidName),
    ({"name": ".."}, InvalidName),
    ({"name": "a/b"}, InvalidName),
    ({"name": "a\\b"}, InvalidName),
    ({"name": "a\0b"}, InvalidName),
    ({"name": "\udcff"}, InvalidName),
    ({"name": "x" * 256}, InvalidName),
    ({"name": "\u202eabc"}, InvalidName),
    ({"name": 5}, InvalidInput),
    ({"name": "m", "nonsense": 1}, InvalidInput),
    ({}, InvalidInput),
    ({"name": "m", "policy": ""}, InvalidName),
    ({"name": "m", "policy": "a/b"}, InvalidName),
    ({"name": "m", "replicas": 0}, ReplicationFactorTooLow),
    ({"name": "m", "replicas": -1}, ReplicationFactorTooLow),
    ({"name": "m", "replicas": 2**32}, InvalidInput),
    ({"name": "m", "duration": "59m"}, DurationTooLow),
    ({"name": "m", "duration": "6d", "group_duration": "1w"}, IncompatibleDurations),
    ({"name": "m", "duration": "soon"}, InvalidDuration),
    ({"name": "m", "duration": -1}, InvalidDuration),
    ({"name": "m", "duration": 2**63}, InvalidDuration),
    ({"name": "m", "duration": "300000w"}, InvalidDuration),
]


@pytest.mark.parametrize(("fields", "error"), INVALID_FIELDS)
def test_create_refuses_invalid_input(
    cluster: SimulatedCluster, fields: dict[str, object], error: type[EtcdMetaError]
) -> None:
    with pytest.raises(error) as refused:
        cluster.run(CreateDatabase(**fields))
    assert str(refused.value).isprintable()
    assert refused.value.rule
    assert not cluster.kvs


@pytest.mark.parametrize("name", ["x" * 255, "é" * 127, "...", "a b", "%=", "データ", "شبكة", "📈", '"'])
def test_names_may_contain_any_printable_character(cluster: SimulatedCluster, name: str) -> None:
    cluster.run(CreateDatabase(name=name))
    assert [database.name for database in cluster.snapshot.databases()] == [name]
    assert cluster.snapshot.database(name).name_revision > 0
    cluster.run(DropDatabase(name=name))
    assert cluster.kvs.keys() == {keys.GENERATION}


def test_databases_are_listed_in_order_of_creation(cluster: SimulatedCluster) -> None:
    for name in ("z", "a", "m"):
        cluster.run(CreateDatabase(name=name))
    assert [database.name for database in cluster.snapshot.databases()] == ["z", "a", "m"]


def test_drop_compares_and_writes(cluster: SimulatedCluster) -> None:
    d = cluster.run(CreateDatabase(name="m")).result["database_id"]
    cluster.run(CreatePolicy(database="m", name="week", duration="7d", replicas=1))
    database = cluster.snapshot.database("m")
    transaction = cluster.prepare(DropDatabase(name="m"))
    assert set(transaction.compares) == {
        Compare.mod_revision(keys.database_name("m"), database.name_revision),
        Compare.create_revision(keys.database_info(d), database.create_revision),
    }
    assert set(transaction.writes) == {
        Delete(keys.database_name("m")),
        DeleteRange(*keys.database_range(d)),
        DeleteRange(*keys.progress_range(d)),
    }
    assert transaction.result == {"database_id": d}


def fill(cluster: SimulatedCluster) -> SimulatedCluster:
    cluster.run(AddNode(host="h1:8088", cluster_id=7, epoch=9))
    cluster.run(CreateDatabase(name="m"))
    cluster.run(CreateDatabase(name="other"))
    cluster.add_group(MONDAY, "m")
    cluster.run(CreateContinuousQuery(database="m", name="q", query="SELECT 1"))
    cluster.run(
        CreateSubscription(
            database="m", policy="autogen", name="s", mode=SubscriptionMode.ALL, destinations=("udp://h:1",)
        )
    )
    cluster.run(CreateUser(name="u", password_hash=HASH))
    cluster.run(GrantPrivilege(user="u", database="m", privilege=Privilege.READ))
    return cluster


def test_drop_deletes_everything_in_the_database(cluster: SimulatedCluster) -> None:
    d = fill(cluster).snapshot.database("m").id
    cluster.run(DropDatabase(name="m"))
    assert not [key for key in cluster.kvs if b"/%016x" % d in key and key.startswith(b"state/db")]
    snapshot = cluster.snapshot
    assert [database.name for database in snapshot.databases()] == ["other"]
    assert list(snapshot.groups()) == []
    assert snapshot.privileges(snapshot.user("u")) == {}
    with pytest.raises(DatabaseNotFound):
        cluster.run(DropDatabase(name="m"))


def test_database_created_again_is_empty(cluster: SimulatedCluster) -> None:
    first = fill(cluster).snapshot.database("m").id
    cluster.run(DropDatabase(name="m"))
    second = cluster.run(CreateDatabase(name="m")).result["database_id"]
    assert second != first
    assert not cluster.snapshot.database("m").queries()
    assert not cluster.snapshot.allows("u", Privilege.READ, "m")


COMMANDS_BELOW: list[Command] = [
    CreatePolicy(database="m", name="week", duration="7d", replicas=1),
    CreatePolicy(database="m", name="week", duration="7d", replicas=1, default=True),
    CreateContinuousQuery(database="m", name="q2", query="SELECT 2"),
    CreateSubscription(
        database="m", policy="autogen", name="s2", mode=SubscriptionMode.ALL, destinations=("udp://h:1",)
    ),
    GrantPrivilege(user="u", database="m", privilege=Privilege.WRITE),
    DropPolicy(database="m", name="autogen"),
    DropDatabase(name="m"),
]


@pytest.mark.parametrize("command", COMMANDS_BELOW, ids=lambda command: command.NAME)
def test_nothing_is_written_to_a_dropped_database(cluster: SimulatedCluster, command: Command) -> None:
    stale = fill(cluster).prepare(command)
    cluster.run(DropDatabase(name="m"))
    cluster.run(CreateDatabase(name="m"))
    assert not cluster.commit(stale)


def test_two_clients_cannot_create_the_same_database(cluster: SimulatedCluster) -> None:
    one, two = cluster.prepare(CreateDatabase(name="m")), cluster.prepare(CreateDatabase(name="m"))
    assert cluster.commit(one)
    assert not cluster.commit(two)


@pytest.mark.parametrize("name", ["", "nothing", "a/b", "\0", "\udcff", "x" * 1_000, "📈"])
def test_drop_refuses_a_missing_database(cluster: SimulatedCluster, name: str) -> None:
    with pytest.raises(DatabaseNotFound):
        cluster.run(DropDatabase(name=name))


@pytest.mark.parametrize("key", [keys.database_name("m"), keys.database_info(1)])
@pytest.mark.parametrize("command", [CreateDatabase(name="m"), DropDatabase(name="m")], ids=["create", "drop"])
def test_unreadable_record_does_not_count_as_absent(cluster: SimulatedCluster, key: bytes, command: Command) -> None:
    assert cluster.run(CreateDatabase(name="m")).result["database_id"] == 1
    cluster.write([Put(key, b"\xff\xff"), Put(keys.GENERATION, b"2")])
    with pytest.raises(RecordUnreadable):
        cluster.run(command)
