"""`Fence`: a command is committed only while its sender holds a leader lock or a liveness key."""

from __future__ import annotations

import pytest

from etcdmeta.commands.database import CreateDatabase
from etcdmeta.errors import DatabaseExists, Fenced
from etcdmeta.records import keys
from etcdmeta.records.transaction import Delete, Put
from etcdmeta.store import Fence, MetaStore, new_operation_id
from tests.sizes import each_value_once
from tests.store.conftest import KINDS, runs_on
from tests.store.invariants import check_ledger
from tests.store.worlds import World, new_deadline, run_concurrently

LOCK = keys.leader("tests")


def current_fence(world: World) -> Fence:
    """A fence for the current holder of the lock."""
    kvs = world.raw.read(world.keyspace.absolute(LOCK), deadline=new_deadline()).kvs
    return Fence(LOCK, kvs[0].create_revision, "the lock of the tests")


def create_database(store: MetaStore, name: str, fence: Fence, operation_id: str | None = None) -> None:
    store.execute(CreateDatabase(name=name), fence=fence, operation_id=operation_id)


@runs_on("etcd", "agent")
def test_fenced_command_commits_while_the_lock_is_held(world: World) -> None:
    store = world.open()
    store.init_cluster()
    world.commit(Put(LOCK, b"me"))
    fence = current_fence(world)
    world.commit(Put(LOCK, b"me, and something new"))  # an update keeps the create revision
    create_database(store, "a", fence)
    store.execute_all([CreateDatabase(name="b"), CreateDatabase(name="c")], fence=fence)
    assert [database.name for database in store.snapshot().databases()] == ["a", "b", "c"]
    check_ledger(world)


@pytest.mark.parametrize(("world", "new_holder"), each_value_once(KINDS, ("", "another")), indirect=["world"])
def test_fenced_command_fails_after_the_lock_is_lost(world: World, new_holder: str) -> None:
    store = world.open()
    store.init_cluster()
    world.commit(Put(LOCK, b"me"))
    fence = current_fence(world)
    world.commit(Delete(world.keyspace.absolute(LOCK)))
    if new_holder:
        world.commit(Put(LOCK, b"another"))
    before = world.generation()
    operation_id = new_operation_id()
    with pytest.raises(Fenced, match="the lock of the tests was lost"):
        create_database(store, "a", fence)
    with pytest.raises(Fenced):
        create_database(store, "a", fence, operation_id)
    with pytest.raises(Fenced):
        store.execute_all([CreateDatabase(name="a"), CreateDatabase(name="b")], fence=fence)
    assert world.generation() == before
    assert store.read_consistent().databases() == ()
    check_ledger(world)


@pytest.mark.long
@runs_on("etcd")
def test_fenced_command_does_not_affect_others_in_the_same_group_commit(world: World) -> None:
    """If one request of a group commit fails because of its fence, the others must still be committed."""
    store = world.open()
    store.init_cluster()
    world.commit(Put(LOCK, b"me"))
    fence = current_fence(world)
    world.commit(Delete(world.keyspace.absolute(LOCK)))
    tasks = [lambda n=n: store.create_database(f"free{n}").name for n in range(8)]
    fenced = [lambda n=n: create_database(store, f"fenced{n}", fence) for n in range(8)]
    outcomes = run_concurrently([*tasks, *fenced])
    assert outcomes[:8] == [f"free{n}" for n in range(8)]
    assert all(isinstance(outcome, Fenced) for outcome in outcomes[8:]), outcomes
    check_ledger(world)


@pytest.mark.long
@runs_on("agent")
def test_repeated_fenced_command_is_answered_from_the_ledger(world: World) -> None:
    """This works even if the lock is lost by then."""
    store = world.open()
    store.init_cluster()
    world.commit(Put(LOCK, b"me"))
    fence, operation_id = current_fence(world), new_operation_id()
    create_database(store, "a", fence, operation_id)
    world.commit(Delete(world.keyspace.absolute(LOCK)))
    create_database(store, "a", fence, operation_id)
    with pytest.raises((Fenced, DatabaseExists)):
        store.execute_all([CreateDatabase(name="a"), CreateDatabase(name="b")], fence=fence)
    assert [database.name for database in store.snapshot().databases()] == ["a"]
