"""`MetaStore.batch`: several commands in one transaction."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import pytest

from etcdmeta import errors, new_operation_id
from etcdmeta.commands.custom_record import SetRecord
from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.commands.group import CreateShardGroup, DeleteShardGroup
from etcdmeta.commands.node import AddNode
from etcdmeta.commands.policy import AlterPolicy, CreatePolicy, DropPolicy
from etcdmeta.commands.query import CreateContinuousQuery, DropContinuousQuery
from etcdmeta.commands.user import CreateUser, DropUser, GrantPrivilege
from etcdmeta.model.durations import Duration
from etcdmeta.model.states import Privilege
from etcdmeta.store.operations import derive_operation_ids
from etcdmeta.store.passwords import hash_password
from tests.sizes import each_value_once
from tests.store.conftest import KINDS, runs_on
from tests.store.invariants import check_cache, check_ledger
from tests.store.worlds import DAY, HOUR, NOW, World, create_nodes, run_concurrently

if TYPE_CHECKING:
    from collections.abc import Iterable

    from etcdmeta.commands.base import Command
    from etcdmeta.store import MetaStore
    from etcdmeta.store.metastore import Batch


def query(database: str, name: str) -> Command:
    return CreateContinuousQuery(database=database, name=name, query="select 1")


def commit(store: MetaStore, commands: Iterable[Command]) -> Batch:
    with store.batch() as batch:
        for command in commands:
            batch.execute(command)
    return batch


@runs_on("etcd", "agent")
def test_batch_is_one_generation_and_one_revision(world: World) -> None:
    store, other = world.open(), world.open()
    store.init_cluster()
    with store.batch() as batch:
        batch.execute(CreateDatabase(name="metrics"))
        batch.execute(CreatePolicy(database="metrics", name="p", duration=Duration(DAY), replicas=2))
        batch.execute(query("metrics", "q"))
    assert [outcome.generation for outcome in batch.outcomes] == [2, 2, 2]
    assert len({outcome.revision for outcome in batch.outcomes}) == 1
    assert len({outcome.operation_id for outcome in batch.outcomes}) == 3
    assert store.snapshot().policy("metrics", "p").replicas == 2
    assert [entry.command for entry in store.history()][1:] == [
        "create database",
        "create policy",
        "create continuous query",
    ]
    assert other.read_consistent().database("metrics").query("q").query == "select 1"
    check_cache(world, store)
    check_ledger(world)


@runs_on("etcd")
def test_batch_can_initialise_a_cluster_with_all_its_objects(world: World) -> None:
    store = world.open()
    with store.batch() as batch:
        batch.execute(AddNode(host="a:1", cluster_id=7, epoch=8))
        batch.execute(AddNode(host="b:1", cluster_id=9, epoch=10))
        batch.execute(CreateDatabase(name="metrics", replicas=2))
        batch.execute(CreateShardGroup(database="metrics", at=NOW))
    cluster = store.snapshot().cluster
    assert cluster is not None
    assert (cluster.cluster_id, cluster.epoch, store.snapshot().generation) == (7, 8, 1)
    group = store.snapshot().policy("metrics").group_at(NOW)
    assert group is not None
    assert {owner.node_id for owner in group.shards[0].owners} == {1, 2}
    check_cache(world, store)
    check_ledger(world)


@pytest.mark.parametrize(("world", "refused_at"), each_value_once(KINDS, (0, 1, 2)), indirect=["world"])
def test_one_refusal_cancels_the_batch(world: World, refused_at: int) -> None:
    store = world.open()
    store.init_cluster()
    commands = [CreateDatabase(name="one"), query("one", "q"), CreateDatabase(name="two")]
    commands[refused_at:refused_at] = [DropDatabase(name="none")]
    records, ledger = world.records(), world.ledger()
    with pytest.raises(errors.DatabaseNotFound):
        commit(store, commands)
    assert world.records() == records
    assert world.ledger() == ledger


@runs_on("local")
def test_error_in_the_block_cancels_the_batch(world: World) -> None:
    store = world.open()
    store.init_cluster()
    records = world.records()
    batch = store.batch()

    def fail() -> None:
        with batch:
            batch.execute(CreateDatabase(name="one"))
            raise KeyError

    with pytest.raises(KeyError):
        fail()
    assert world.records() == records
    with pytest.raises(errors.Defect):
        _ = batch.outcomes


@runs_on("local")
def test_batch_can_drop_what_it_created(world: World) -> None:
    store = world.open()
    create_nodes(store)
    before = {record[0] for record in world.records()}
    with store.batch() as batch:
        batch.execute(CreateDatabase(name="metrics"))
        batch.execute(CreateShardGroup(database="metrics", at=NOW))
        batch.execute(query("metrics", "q"))
        batch.execute(DropContinuousQuery(database="metrics", name="q"))
        batch.execute(CreatePolicy(database="metrics", name="p", duration=Duration(DAY), replicas=1))
        batch.execute(DropPolicy(database="metrics", name="p"))
        batch.execute(DropDatabase(name="metrics"))
    assert all(outcome.changed for outcome in batch.outcomes)
    assert {record[0] for record in world.records()} == before
    check_cache(world, store)
    check_ledger(world)


@runs_on("etcd")
def test_batch_can_create_again_what_it_dropped(world: World) -> None:
    store = world.open()
    create_nodes(store)
    store.create_database("metrics", duration="1d")
    store.create_shard_group("metrics", "", at=NOW)
    old = store.snapshot().database("metrics").id
    with store.batch() as batch:
        batch.execute(DropDatabase(name="metrics"))
        batch.execute(CreateDatabase(name="metrics", replicas=2))
        batch.execute(AlterPolicy(database="metrics", name="autogen", new_name="p"))
        batch.execute(CreatePolicy(database="metrics", name="autogen", duration=Duration(DAY), replicas=1))
        batch.execute(CreateUser(name="bob", password_hash=hash_password("x")))
        batch.execute(GrantPrivilege(user="bob", database="metrics", privilege=Privilege.READ))
        batch.execute(DropUser(name="bob"))
        batch.execute(CreateUser(name="bob", password_hash=hash_password("x")))
    database = store.snapshot().database("metrics")
    assert database.id != old
    assert {policy.name: policy.replicas for policy in database.policies()} == {"p": 2, "autogen": 1}
    assert not store.snapshot().allows("bob", Privilege.READ, "metrics")
    assert list(store.snapshot().groups()) == []
    check_cache(world, store)
    check_ledger(world)


@runs_on("local")
def test_groups_of_one_batch_do_not_overlap(world: World) -> None:
    store = world.open()
    create_nodes(store)
    store.create_database("metrics", duration="1d", group_duration="1h")
    with store.batch() as batch:
        first = CreateShardGroup(database="metrics", at=NOW)
        batch.execute(first)
        batch.execute(first)
        batch.execute(CreateShardGroup(database="metrics", at=NOW + HOUR))
    one, again, two = batch.outcomes
    assert one.result == again.result != two.result
    assert (one.changed, again.changed) == (True, False)
    with store.batch() as batch:
        batch.execute(DeleteShardGroup(group_id=one.result["group_id"]))
        batch.execute(first)
    assert batch.outcomes[1].result["group_id"] not in {one.result["group_id"], two.result["group_id"]}
    check_cache(world, store)
    check_ledger(world)


@runs_on("agent")
def test_batch_without_changes_commits_nothing(world: World) -> None:
    store = world.open()
    store.init_cluster()
    revision = world.revision()
    with store.batch() as batch:
        pass
    assert batch.outcomes == ()
    with store.batch() as batch:
        batch.execute(CreateDatabase(name="metrics"))
        batch.execute(CreateDatabase(name="metrics"))
    assert [outcome.changed for outcome in batch.outcomes] == [True, False]
    with store.batch() as batch:
        batch.execute(CreateDatabase(name="metrics"))
    assert [outcome.changed for outcome in batch.outcomes] == [False]
    assert store.snapshot().generation == 2
    assert world.revision() <= revision + 3


@runs_on("etcd")
def test_batch_that_is_too_large_is_refused(world: World) -> None:
    store = world.open()
    store.init_cluster()
    store.create_database("metrics")
    records = world.records()
    with pytest.raises(errors.CommandTooLarge) as caught:
        commit(store, (query("metrics", f"q{number}") for number in range(120)))
    assert caught.value.rule is not None
    large = [CreateContinuousQuery(database="metrics", name=f"q{n}", query="x" * 400_000) for n in range(4)]
    with pytest.raises(errors.CommandTooLarge):
        commit(store, large)
    assert world.records() == records
    commit(store, (query("metrics", f"q{number}") for number in range(40)))
    assert len(store.snapshot().database("metrics").queries()) == 40
    check_cache(world, store)


@pytest.mark.long
@runs_on("local")
def test_refusal_of_many_commands_is_short(world: World) -> None:
    store = world.open()
    store.init_cluster()
    with pytest.raises(errors.CommandTooLarge, match=r"1,?000.*at most") as caught:
        store.execute_all([SetRecord.of(f"r{number}", 1) for number in range(1000)])
    assert len(f"{caught.value} {caught.value.value}") < 300


@pytest.mark.long
@runs_on("etcd", "agent")
def test_repeated_batch_is_executed_once(world: World) -> None:
    store, other = world.open(), world.open()
    store.init_cluster()
    commands = [SetRecord.of(name, 1) for name in "edcba"]
    operation_id = new_operation_id()
    retries = [partial(each.execute_all, commands, operation_id=operation_id) for each in (store, other)]
    first, again = run_concurrently(retries)
    assert first == again
    assert store.outcome(operation_id) == first[0]
    with other.batch(operation_id=operation_id) as batch:
        for command in commands:
            batch.execute(command)
    assert batch.outcomes == first
    assert [entry.result["name"] for entry in store.history()[1:]] == list("edcba")

    extra = SetRecord.of("z", 1)
    for others in ([*commands[:4], extra], [*commands, extra], commands[:2], commands[::-1], [extra]):
        with pytest.raises(errors.OperationIdReused):
            store.execute_all(others, operation_id=operation_id)
    with pytest.raises(errors.InvalidInput):
        store.execute_all(commands, operation_id="1")
    assert world.generation() == 2


@runs_on("etcd")
def test_batch_can_be_repeated_under_the_id_that_the_store_has_chosen(world: World) -> None:
    """`OutcomeUnknown` names only the id of the first command."""
    store = world.open()
    store.init_cluster()
    commands = [SetRecord.of(name, 1) for name in "ab"]
    first = store.execute_all(commands)
    assert store.execute_all(commands, operation_id=first[0].operation_id) == first


@runs_on("etcd")
def test_refused_batch_is_tried_again_under_its_id(world: World) -> None:
    store = world.open()
    store.init_cluster()
    commands, operation_id = [SetRecord.of("a", 1), query("metrics", "q")], new_operation_id()
    with pytest.raises(errors.DatabaseNotFound):
        store.execute_all(commands, operation_id=operation_id)
    assert store.outcome(operation_id) is None
    store.create_database("metrics")
    outcomes = store.execute_all(commands, operation_id=operation_id)
    assert [outcome.changed for outcome in outcomes] == [True, True]


def test_every_release_derives_the_same_ids_for_a_batch() -> None:
    first = "019b76da-a800-7000-8000-000000000000"
    assert derive_operation_ids(first, 2) == [first, "019b76da-a801-7175-a726-50a04314dd91"]
