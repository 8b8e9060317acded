"""Commands for retention policies: the rules of InfluxDB 1.x, and the compares and writes of the protocol."""

from __future__ import annotations

import pytest

from etcdmeta.commands.base import Command
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.commands.group import CreateShardGroup
from etcdmeta.commands.policy import AlterPolicy, CreatePolicy, DropPolicy, SetDefaultPolicy
from etcdmeta.commands.subscription import CreateSubscription
from etcdmeta.errors import (
    DatabaseNotFound,
    DurationTooLow,
    EtcdMetaError,
    IncompatibleDurations,
    InvalidInput,
    InvalidName,
    PolicyExists,
    PolicyNotFound,
    RecordUnreadable,
    ReplicationFactorTooLow,
)
from etcdmeta.model.durations import DAY, HOUR, WEEK, Duration
from etcdmeta.model.states import SubscriptionMode
from etcdmeta.records import keys
from etcdmeta.records.transaction import Compare, Delete, DeleteRange, Put

from .conftest import MONDAY, SimulatedCluster


@pytest.fixture
def cluster(cluster: SimulatedCluster) -> SimulatedCluster:
    """A cluster with a node and the database ``m``, which has the policies ``autogen`` (default) and ``week``."""
    cluster.add_nodes(1)
    cluster.run(CreateDatabase(name="m"))
    cluster.run(CreatePolicy(database="m", name="week", duration="7d", replicas=2))
    return cluster


def put_keys(writes: tuple[object, ...]) -> set[bytes]:
    return {write.key for write in writes if isinstance(write, Put)}


def settings(cluster: SimulatedCluster, name: str) -> tuple[Duration, int, Duration]:
    policy = cluster.snapshot.policy("m", name)
    return policy.duration, policy.replicas, policy.group_duration


# --- Create


@pytest.mark.parametrize("default", [False, True])
def test_create_compares_and_writes(cluster: SimulatedCluster, default: bool) -> None:
    database = cluster.snapshot.database("m")
    transaction = cluster.run(CreatePolicy(database="m", name="day", duration="1d", replicas=1, default=default))
    d, p = database.id, transaction.result["policy_id"]
    info = keys.database_info(d)
    assert set(transaction.compares) == {
        Compare.absent(keys.policy_name(d, "day")),
        Compare.no_new_key(*keys.DROPS_RANGE, cluster.snapshot.revision - 1),
        Compare.mod_revision(info, database.mod_revision)
        if default
        else Compare.create_revision(info, database.create_revision),
    }
    written = {keys.policy_name(d, "day"), keys.policy_info(d, p)} | ({info} if default else set())
    assert put_keys(transaction.writes) == written
    assert len(transaction.writes) == len(written)
    assert cluster.snapshot.policy("m", "day").is_default is default
    assert cluster.snapshot.policy("m", "week").is_default is False


@pytest.mark.parametrize(
    ("duration", "given", "kept"),
    [("INF", None, WEEK), ("180d", None, WEEK), ("2d", None, DAY), ("1h", None, HOUR), ("1d", "1ns", HOUR)],
)
def test_group_duration_follows_from_the_duration(
    cluster: SimulatedCluster, duration: str, given: str | None, kept: Duration
) -> None:
    cluster.run(CreatePolicy(database="m", name="p", duration=duration, replicas=1, group_duration=given))
    assert settings(cluster, "p")[2] == kept


@pytest.mark.parametrize("fields", [{}, {"group_duration": "1d"}, {"group_duration": "0"}, {"default": False}])
def test_creating_the_same_policy_again_changes_nothing(cluster: SimulatedCluster, fields: dict[str, object]) -> None:
    again = cluster.run(CreatePolicy(database="m", name="week", duration="7d", replicas=2, **fields))
    assert not again.changed
    assert again.result["policy_id"] == cluster.snapshot.policy("m", "week").id


@pytest.mark.parametrize(
    "fields",
    [{"duration": "8d"}, {"duration": "INF"}, {"replicas": 1}, {"group_duration": "1h"}, {"default": True}],
)
def test_create_with_other_settings_is_refused(cluster: SimulatedCluster, fields: dict[str, object]) -> None:
    with pytest.raises(PolicyExists) as refused:
        cluster.run(CreatePolicy(**{"database": "m", "name": "week", "duration": "7d", "replicas": 2, **fields}))
    assert refused.value.rule
    assert refused.value.remedy


def test_creating_the_default_policy_again_changes_nothing(cluster: SimulatedCluster) -> None:
    assert not cluster.run(CreatePolicy(database="m", name="autogen", duration="INF", default=True)).changed


INVALID_FIELDS = [
    ({"name": ""}, InvalidName),
    ({"name": ".."}, InvalidName),
    ({"name": "a/b"}, InvalidName),
    ({"name": "x" * 256}, InvalidName),
    ({"name": "\udcff"}, InvalidName),
    ({"replicas": 0}, ReplicationFactorTooLow),
    ({"replicas": 2**32}, InvalidInput),
    ({"replicas": "many"}, InvalidInput),
    ({"duration": "1m"}, DurationTooLow),
    ({"duration": "1d", "group_duration": "2d"}, IncompatibleDurations),
    ({"database": "nothing"}, DatabaseNotFound),
    ({"database": ""}, DatabaseNotFound),
]


@pytest.mark.parametrize(("fields", "error"), INVALID_FIELDS)
def test_create_refuses_invalid_input(
    cluster: SimulatedCluster, fields: dict[str, object], error: type[EtcdMetaError]
) -> None:
    before = dict(cluster.kvs)
    with pytest.raises(error) as refused:
        cluster.run(CreatePolicy(**{"database": "m", "name": "p", "duration": "7d", "replicas": 1, **fields}))
    assert str(refused.value).isprintable()
    assert cluster.kvs == before


def test_policies_are_listed_in_order_of_creation(cluster: SimulatedCluster) -> None:
    cluster.run(CreatePolicy(database="m", name="a", duration="7d", replicas=2))
    cluster.run(AlterPolicy(database="m", name="autogen", new_name="zzz"))
    assert [policy.name for policy in cluster.snapshot.database("m").policies()] == ["zzz", "week", "a"]


# --- Alter


@pytest.mark.parametrize(
    ("fields", "kept"),
    [
        ({"duration": "30d"}, (30 * DAY, 2, DAY)),
        ({"duration": "INF"}, (0, 2, DAY)),  # the group duration does not change
        ({"replicas": 3}, (WEEK, 3, DAY)),
        ({"group_duration": "1h"}, (WEEK, 2, HOUR)),
        ({"group_duration": "1m"}, (WEEK, 2, HOUR)),
        ({"group_duration": "0", "duration": "1d"}, (DAY, 2, HOUR)),  # the default for the new duration
        ({"duration": "1h", "group_duration": "1h", "replicas": 1}, (HOUR, 1, HOUR)),
    ],
)
def test_alter(cluster: SimulatedCluster, fields: dict[str, object], kept: tuple[int, int, int]) -> None:
    policy = cluster.snapshot.policy("m", "week")
    transaction = cluster.run(AlterPolicy(database="m", name="week", **fields))
    key = keys.policy_info(policy.database.id, policy.id)
    assert transaction.compares == (Compare.mod_revision(key, policy.mod_revision),)
    assert put_keys(transaction.writes) == {key}
    assert settings(cluster, "week") == kept


@pytest.mark.parametrize(
    "fields",
    [{}, {"new_name": "week"}, {"duration": "7d"}, {"duration": "7d", "replicas": 2, "group_duration": "1d"}],
)
def test_alter_without_a_change(cluster: SimulatedCluster, fields: dict[str, object]) -> None:
    assert not cluster.run(AlterPolicy(database="m", name="week", **fields)).changed


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"name": "nothing"}, PolicyNotFound),
        ({"name": ""}, PolicyNotFound),
        ({"database": "nothing"}, DatabaseNotFound),
        ({"new_name": "autogen"}, PolicyExists),
        ({"new_name": ""}, InvalidName),
        ({"new_name": "a/b"}, InvalidName),
        ({"duration": "1m"}, DurationTooLow),
        ({"duration": "1h"}, IncompatibleDurations),
        ({"group_duration": "8d"}, IncompatibleDurations),
        ({"replicas": 0}, ReplicationFactorTooLow),
    ],
)
def test_alter_refuses_invalid_input(
    cluster: SimulatedCluster, fields: dict[str, object], error: type[EtcdMetaError]
) -> None:
    before = dict(cluster.kvs)
    with pytest.raises(error):
        cluster.run(AlterPolicy(**{"database": "m", "name": "week", **fields}))
    assert cluster.kvs == before


def test_invalid_stored_duration_does_not_prevent_other_changes(cluster: SimulatedCluster) -> None:
    policy = cluster.snapshot.policy("m", "week").record
    cluster.put_policy(policy.model_copy(update={"duration": Duration(5)}))
    cluster.run(AlterPolicy(database="m", name="week", replicas=1))
    assert settings(cluster, "week") == (5, 1, DAY)


def test_rename_compares_and_writes(cluster: SimulatedCluster) -> None:
    policy = cluster.snapshot.policy("m", "week")
    d = policy.database.id
    old, new = keys.policy_name(d, "week"), keys.policy_name(d, "seven days")
    transaction = cluster.run(AlterPolicy(database="m", name="week", new_name="seven days"))
    assert set(transaction.compares) == {
        Compare.mod_revision(keys.policy_info(d, policy.id), policy.mod_revision),
        Compare.mod_revision(old, policy.name_revision),
        Compare.absent(new),
        Compare.no_new_key(*keys.DROPS_RANGE, cluster.snapshot.revision - 1),
    }
    assert Delete(old) in transaction.writes
    assert put_keys(transaction.writes) == {new, keys.policy_info(d, policy.id)}
    assert cluster.snapshot.policy("m", "seven days").id == policy.id
    with pytest.raises(PolicyNotFound):
        cluster.snapshot.policy("m", "week")


def test_renamed_default_policy_stays_the_default_and_keeps_its_groups(cluster: SimulatedCluster) -> None:
    group = cluster.add_group(MONDAY, "m")
    cluster.run(AlterPolicy(database="m", name="autogen", new_name="forever", duration="8d"))
    policy = cluster.snapshot.policy("m")
    assert policy.name == "forever"
    found = policy.group_at(MONDAY)
    assert found is not None
    assert found.id == group.id


def test_name_is_free_after_a_rename(cluster: SimulatedCluster) -> None:
    cluster.run(AlterPolicy(database="m", name="week", new_name="old"))
    made = cluster.run(CreatePolicy(database="m", name="week", duration="7d", replicas=2))
    assert made.changed
    assert cluster.snapshot.policy("m", "old").id != made.result["policy_id"]


def test_alter_all_settings_at_once(cluster: SimulatedCluster) -> None:
    cluster.run(AlterPolicy(database="m", name="week", new_name="w", duration="14d", replicas=1, default=True))
    assert settings(cluster, "w") == (2 * WEEK, 1, DAY)
    assert cluster.snapshot.policy("m").name == "w"


# --- Set the default


@pytest.mark.parametrize(
    "command",
    [SetDefaultPolicy(database="m", name="week"), AlterPolicy(database="m", name="week", default=True)],
    ids=lambda command: command.NAME,
)
def test_set_default_compares_and_writes(cluster: SimulatedCluster, command: Command) -> None:
    policy = cluster.snapshot.policy("m", "week")
    d = policy.database.id
    transaction = cluster.run(command)
    assert set(transaction.compares) == {
        Compare.mod_revision(keys.database_info(d), policy.database.mod_revision),
        Compare.no_new_key(*keys.DROPS_RANGE, cluster.snapshot.revision - 1),
        Compare.mod_revision(keys.policy_info(d, policy.id), policy.mod_revision),
    }
    assert put_keys(transaction.writes) == {keys.database_info(d)}
    assert cluster.snapshot.policy("m").name == "week"
    assert not cluster.run(command).changed


def test_set_default_refuses_a_missing_policy(cluster: SimulatedCluster) -> None:
    with pytest.raises(PolicyNotFound):
        cluster.run(SetDefaultPolicy(database="m", name="nothing"))


# --- Drop


@pytest.mark.parametrize("name", ["week", "autogen"])
def test_drop_compares_and_writes(cluster: SimulatedCluster, name: str) -> None:
    cluster.add_group(MONDAY, "m", name)
    policy = cluster.snapshot.policy("m", name)
    d, info = policy.database.id, keys.database_info(policy.database.id)
    transaction = cluster.run(DropPolicy(database="m", name=name))
    assert set(transaction.compares) == {
        Compare.mod_revision(keys.policy_name(d, name), policy.name_revision),
        Compare.create_revision(keys.policy_info(d, policy.id), policy.create_revision),
        Compare.mod_revision(info, policy.database.mod_revision),
        Compare.unchanged_range(*keys.NODES_RANGE, cluster.snapshot.revision - 1),
    }
    assert {
        Delete(keys.policy_name(d, name)),
        DeleteRange(*keys.policy_range(d, policy.id)),
        DeleteRange(*keys.progress_range(d, policy.id)),
    } <= set(transaction.writes)
    assert put_keys(transaction.writes) == ({info} if name == "autogen" else set())
    assert list(cluster.snapshot.groups()) == []
    assert not [key for key in cluster.kvs if b"/rp/%016x" % policy.id in key]


def test_database_without_a_default_policy(cluster: SimulatedCluster) -> None:
    transaction = cluster.run(DropPolicy(database="m", name="autogen"))
    assert transaction.notices
    assert cluster.snapshot.database("m").default_policy is None
    with pytest.raises(PolicyNotFound, match="default"):
        cluster.snapshot.policy("m")


def test_drop_refuses_a_missing_policy(cluster: SimulatedCluster) -> None:
    for name in ("nothing", "", "\0", "\udcff", "x" * 1_000):
        with pytest.raises(PolicyNotFound):
            cluster.run(DropPolicy(database="m", name=name))


# --- Concurrent commands

CONFLICTS: list[tuple[Command, Command]] = [
    (CreatePolicy(database="m", name="p", duration="7d", replicas=1),) * 2,
    (
        AlterPolicy(database="m", name="week", new_name="p"),
        CreatePolicy(database="m", name="p", duration="7d", replicas=1),
    ),
    (AlterPolicy(database="m", name="week", new_name="p"), AlterPolicy(database="m", name="autogen", new_name="p")),
    (AlterPolicy(database="m", name="week", new_name="p"), DropPolicy(database="m", name="week")),
    (AlterPolicy(database="m", name="week", replicas=1), AlterPolicy(database="m", name="week", replicas=3)),
    (
        AlterPolicy(database="m", name="week", group_duration="1h"),
        CreateShardGroup(database="m", policy="week", at=MONDAY),
    ),
    (DropPolicy(database="m", name="week"), CreateShardGroup(database="m", policy="week", at=MONDAY)),
    (DropPolicy(database="m", name="week"), SetDefaultPolicy(database="m", name="week")),
    (DropPolicy(database="m", name="week"), AlterPolicy(database="m", name="week", replicas=3)),
    (SetDefaultPolicy(database="m", name="week"), DropPolicy(database="m", name="week")),
    (
        SetDefaultPolicy(database="m", name="week"),
        CreatePolicy(database="m", name="p", duration="7d", replicas=1, default=True),
    ),
    (AlterPolicy(database="m", name="week", new_name="p"), SetDefaultPolicy(database="m", name="week")),
    (
        AlterPolicy(database="m", name="week", new_name="p"),
        CreateSubscription(
            database="m", policy="week", name="s", mode=SubscriptionMode.ANY, destinations=("udp://h:1",)
        ),
    ),
]


@pytest.mark.parametrize(("first", "second"), CONFLICTS, ids=lambda command: command.NAME)
def test_second_command_prepared_before_the_first_does_not_commit(
    cluster: SimulatedCluster, first: Command, second: Command
) -> None:
    stale = cluster.prepare(second)
    cluster.run(first)
    before = dict(cluster.kvs)
    assert not cluster.commit(stale)
    assert cluster.kvs == before


def test_creating_policies_with_different_names_does_not_conflict(cluster: SimulatedCluster) -> None:
    one = cluster.prepare(CreatePolicy(database="m", name="a", duration="7d", replicas=1))
    two = cluster.prepare(CreatePolicy(database="m", name="b", duration="7d", replicas=1))
    assert cluster.commit(one)
    assert cluster.commit(two)


@pytest.mark.parametrize(
    "command",
    [
        CreatePolicy(database="m", name="week", duration="7d", replicas=2),
        AlterPolicy(database="m", name="autogen", new_name="week"),
        AlterPolicy(database="m", name="week", replicas=1),
        DropPolicy(database="m", name="week"),
    ],
    ids=["create", "rename", "alter", "drop"],
)
@pytest.mark.parametrize("which", ["name", "info"])
def test_unreadable_record_does_not_count_as_absent(cluster: SimulatedCluster, which: str, command: Command) -> None:
    policy = cluster.snapshot.policy("m", "week")
    d = policy.database.id
    key = keys.policy_name(d, "week") if which == "name" else keys.policy_info(d, policy.id)
    cluster.write([Put(key, b"\xff\xff"), Put(keys.GENERATION, b"2")])
    with pytest.raises(RecordUnreadable):
        cluster.run(command)
