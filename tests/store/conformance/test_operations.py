"""Operations with an id from the caller: they are executed once, and every submission gets the same answer."""

from __future__ import annotations

import uuid
from itertools import product

import pytest

from etcdmeta import errors
from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.commands.node import AddNode
from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.store import new_operation_id
from tests.sizes import soak
from tests.store.conftest import KINDS, runs_on
from tests.store.invariants import check_cache, check_ledger
from tests.store.worlds import NOW, World, create_nodes, run_concurrently


@runs_on("etcd", "agent")
def test_repeated_operation_is_executed_once(world: World) -> None:
    store, other = world.open(), world.open()
    store.init_cluster()
    operation_id = new_operation_id()
    first = store.execute(CreateDatabase(name="metrics"), operation_id=operation_id)
    store.drop_database("metrics")
    # The database was dropped, but the repeated operation does not create it again.
    assert other.execute(CreateDatabase(name="metrics"), operation_id=operation_id) == first
    assert store.read_consistent().find_database("metrics") is None
    assert first == store.outcome(operation_id)
    check_ledger(world)


@runs_on("agent")
def test_repeatable_operation_without_changes_is_recorded(world: World) -> None:
    store = world.open()
    store.init_cluster()
    store.create_database("metrics")
    operation_id = new_operation_id()
    first = store.execute(CreateDatabase(name="metrics"), operation_id=operation_id)
    assert not first.changed
    store.drop_database("metrics")
    assert store.execute(CreateDatabase(name="metrics"), operation_id=operation_id) == first
    assert store.snapshot().find_database("metrics") is None
    check_ledger(world)


@runs_on("etcd")
def test_refused_operation_can_be_repeated(world: World) -> None:
    store = world.open()
    store.init_cluster()
    operation_id = new_operation_id()
    query = CreateContinuousQuery(database="metrics", name="q", query="select 1")
    with pytest.raises(errors.DatabaseNotFound):
        store.execute(query, operation_id=operation_id)
    assert store.outcome(operation_id) is None, "no submission so far can be committed any more"
    store.create_database("metrics")
    assert store.execute(query, operation_id=operation_id).changed
    check_ledger(world)


@runs_on("etcd", "agent")
def test_operation_id_belongs_to_one_command(world: World) -> None:
    store = world.open()
    store.init_cluster()
    operation_id = new_operation_id()
    store.execute(CreateDatabase(name="metrics"), operation_id=operation_id)
    revision = world.revision()
    for command in (CreateDatabase(name="other"), DropDatabase(name="metrics")):
        with pytest.raises(errors.OperationIdReused) as caught:
            store.execute(command, operation_id=operation_id)
        assert caught.value.value == operation_id
    assert world.revision() == revision


@runs_on("agent")
def test_repeated_join_may_have_another_cluster_id(world: World) -> None:
    """Cluster id and epoch are random, so a repeated operation has others."""
    store = world.open()
    operation_id = new_operation_id()
    first = store.execute(AddNode(host="a:1", cluster_id=1, epoch=2), operation_id=operation_id)
    assert store.execute(AddNode(host="a:1", cluster_id=3, epoch=4), operation_id=operation_id) == first
    check_cache(world, store)


@runs_on("local")
@pytest.mark.parametrize(
    "text",
    ["", "x", str(uuid.UUID(int=1)), str(uuid.uuid4()), new_operation_id().upper()],
    ids=["empty", "a word", "no version", "version 4", "upper case"],
)
def test_invalid_operation_ids(world: World, text: str) -> None:
    store = world.open()
    store.init_cluster()
    revision = world.revision()
    for call in (
        lambda: store.execute(CreateDatabase(name="metrics"), operation_id=text),
        lambda: store.outcome(text),
    ):
        with pytest.raises(errors.InvalidInput) as caught:
            call()
        assert caught.value.rule is not None
    assert world.revision() == revision


@runs_on("agent")
def test_outcome_of_an_unknown_operation(world: World) -> None:
    store = world.open()
    store.init_cluster()
    operation_id = new_operation_id()
    with pytest.raises(errors.OutcomeUnknown) as caught:
        store.outcome(operation_id)
    assert caught.value.operation_id == operation_id


@pytest.mark.long
@pytest.mark.parametrize(
    ("world", "stores", "there_before"),
    [
        case if case in {("local", 1, True), ("etcd", 2, False), ("agent", 1, False)} else soak(*case)
        for case in product(KINDS, (1, 2), (False, True))
    ],
    indirect=["world"],
)
def test_operation_submitted_concurrently_is_executed_once(world: World, stores: int, there_before: bool) -> None:
    opened = [world.open() for _ in range(stores)]
    opened[0].init_cluster()
    if there_before:
        opened[0].create_database("metrics")
    operation_id = new_operation_id()
    command = CreateDatabase(name="metrics")
    others = [CreateDatabase(name=f"other{number}") for number in range(8)]
    answers = run_concurrently(
        [
            *(lambda n=n: opened[n % stores].execute(command, operation_id=operation_id) for n in range(8)),
            *(lambda n=n: opened[n % stores].execute(others[n]) for n in range(8)),
        ]
    )
    assert not [answer for answer in answers if isinstance(answer, errors.EtcdMetaError)]
    assert len({str(answer) for answer in answers[:8]}) == 1
    check_cache(world, opened[0])
    check_ledger(world)


@runs_on("agent")
def test_history_shows_actors_and_generations(world: World) -> None:
    store = world.open(actor="ann@host")
    create_nodes(store, 1)
    store.create_database("metrics", duration="1d")
    store.create_shard_group("metrics", "", at=NOW)
    other = world.open(actor="ben@host")
    outcome = other.execute(DropDatabase(name="metrics"))
    entries = store.history()
    assert [entry.command for entry in entries] == [
        "add node",
        "create database",
        "create shard group",
        "drop database",
    ]
    # An agent appends its own name.
    assert [entry.actor.partition(" via ")[0] for entry in entries] == ["ann@host"] * 3 + ["ben@host"]
    assert [entry.generation for entry in entries] == [1, 2, 3, 4]
    assert not any(entry.void for entry in entries)
    assert "metrics" in entries[1].summary
    assert "state/name/db/=metrics" in entries[1].touched
    assert store.history(limit=1) == entries[-1:]
    assert store.history(limit=0) == []
    assert store.history(operation_id=outcome.operation_id) == entries[-1:]
    world.compact(world.revision())
    compacted = store.history()
    assert [entry.generation for entry in compacted][-1] == 4
    assert compacted[0].generation is None or world.kind == "agent", "agents remember earlier generations"


@pytest.mark.long
@runs_on("etcd")
def test_concurrent_submissions_of_a_drop_all_succeed(world: World) -> None:
    """When the second submission is prepared, the first one may already have dropped the database."""
    stores = [world.open() for _ in range(2)]
    stores[0].init_cluster()
    for round_ in range(8):
        stores[0].create_database("metrics")
        operation_id = new_operation_id()
        answers = run_concurrently(
            lambda n=n, op=operation_id: stores[n % 2].execute(DropDatabase(name="metrics"), operation_id=op)
            for n in range(6)
        )
        assert not [answer for answer in answers if isinstance(answer, errors.EtcdMetaError)], (round_, answers)
    check_ledger(world)
