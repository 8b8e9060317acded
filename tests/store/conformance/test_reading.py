"""What a store shows of its own writes and of those of others."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

import pytest

from etcdmeta import errors
from etcdmeta.cache.changes import Change, Lagged
from etcdmeta.cache.state import FollowerState
from etcdmeta.commands.database import CreateDatabase
from tests.store.conftest import runs_on
from tests.store.invariants import check_cache, check_ledger
from tests.store.worlds import NOW, TIMEOUT, World, create_nodes, run_concurrently

if TYPE_CHECKING:
    from collections.abc import Iterable


def describe(changes: Iterable[Change | Lagged]) -> list[tuple[str, str, str]]:
    items = list(changes)
    assert not [item for item in items if isinstance(item, Lagged)]
    return [(item.kind, item.where, item.action) for item in items if isinstance(item, Change)]


@runs_on("etcd", "agent")
def test_writer_reads_its_own_writes(world: World) -> None:
    store = world.open()
    store.init_cluster()
    for number in range(10):
        outcome = store.execute(CreateDatabase(name=f"db{number}"))
        snapshot = store.snapshot()
        assert snapshot.revision >= outcome.revision
        assert snapshot.generation == outcome.generation == number + 2
        assert snapshot.database(f"db{number}").id == outcome.result["database_id"]
    check_cache(world, store)


@runs_on("etcd", "agent")
def test_consistent_read_has_the_commits_of_others(world: World) -> None:
    writer, reader = world.open(), world.open()
    writer.init_cluster()
    for number in range(10):
        outcome = writer.execute(CreateDatabase(name=f"db{number}"))
        snapshot = reader.read_consistent()
        assert snapshot.revision >= outcome.revision
        snapshot.database(f"db{number}")


@runs_on("etcd")
def test_snapshot_never_changes(world: World) -> None:
    store = world.open()
    create_nodes(store)
    store.create_database("metrics")
    old = store.snapshot()
    store.create_shard_group("metrics", "", at=NOW)
    store.drop_database("metrics")
    assert old.database("metrics").name == "metrics"
    assert list(old.groups()) == []
    assert old.revision < store.snapshot().revision


@pytest.mark.long
@runs_on("etcd")
def test_generations_have_no_gaps_with_several_writers(world: World) -> None:
    stores = [world.open() for _ in range(3)]
    stores[0].init_cluster()
    results = run_concurrently(
        lambda store=store, name=f"{index}-{n}": store.execute(CreateDatabase(name=name)).generation
        for index, store in enumerate(stores)
        for n in range(6)
    )
    last = stores[0].read_consistent().generation
    assert set(results) == set(range(2, last + 1))
    check_cache(world, stores[0])
    check_ledger(world)


@runs_on("local")
def test_wait_for_returns_the_value_or_times_out(world: World) -> None:
    writer, reader = world.open(), world.open()
    writer.init_cluster()
    found: list[int] = []
    waiter = threading.Thread(
        target=lambda: found.append(reader.wait_for(lambda snapshot: snapshot.find_database("metrics"), TIMEOUT).id)
    )
    waiter.start()
    made = writer.create_database("metrics")
    waiter.join(TIMEOUT)
    assert found == [made.id]
    with pytest.raises(errors.WaitTimedOut):
        reader.wait_for(lambda snapshot: snapshot.find_database("none"), 0.05)
    with pytest.raises(TimeoutError):
        reader.wait_for(lambda _: False, 0)


@runs_on("etcd")
def test_changes_are_complete_and_in_order(world: World) -> None:
    writer, reader = world.open(), world.open()
    writer.init_cluster()
    since = reader.read_consistent()
    changes = reader.changes(since=since, timeout=TIMEOUT)
    create_nodes(writer, 2)
    writer.create_database("metrics", replicas=2)
    group = writer.create_shard_group("metrics", "", at=NOW)
    writer.create_policy("metrics", "p", duration="1d")
    writer.alter_policy("metrics", "p", new_name="q")
    writer.drop_database("metrics")
    got = [next(changes) for _ in range(10)]
    where = f"metrics.autogen group {group.id}"
    assert describe(got)[:7] == [
        ("node", "n1 n0:1", "created"),
        ("node", "n2 n1:1", "created"),
        ("database", "metrics", "created"),
        ("policy", "metrics.autogen", "created"),
        ("group", where, "created"),
        ("policy", "metrics.p", "created"),
        ("policy", "metrics.q", "changed"),
    ]
    assert sorted(describe(got)[7:]) == [
        ("database", "metrics", "removed"),
        ("group", where, "removed"),
        ("policy", "metrics.autogen", "removed"),
    ]
    revisions = [item.revision for item in got if isinstance(item, Change)]
    assert revisions == sorted(revisions)
    renamed = got[6]
    assert isinstance(renamed, Change)
    assert (renamed.before.name, renamed.after.name) == ("p", "q")  # type: ignore[union-attr]
    assert not any(item.joined for item in got if isinstance(item, Change))


@runs_on("local")
def test_changes_since_an_earlier_snapshot(world: World) -> None:
    store = world.open()
    store.init_cluster()
    first = store.snapshot()
    store.create_database("one")
    second = store.snapshot()
    store.create_database("two")
    assert describe(store.changes(since=first, timeout=0)) == [
        ("database", "one", "created"),
        ("policy", "one.autogen", "created"),
        ("database", "two", "created"),
        ("policy", "two.autogen", "created"),
    ]
    assert describe(store.changes(since=second, timeout=0)) == [
        ("database", "two", "created"),
        ("policy", "two.autogen", "created"),
    ]
    assert describe(store.changes(since=store.snapshot(), timeout=0)) == []
    assert describe(store.changes(timeout=0)) == []


@runs_on("local")
def test_slow_listener_gets_one_lagged_item(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("etcdmeta.store.listeners.MAX_QUEUED_CHANGES", 5)
    store = world.open()
    store.init_cluster()
    changes = store.changes(timeout=0)
    for number in range(6):
        store.create_database(f"db{number}")
    lagged, *rest = list(changes)
    assert isinstance(lagged, Lagged)
    assert rest == []
    assert len(lagged.snapshot.databases()) == 6
    store.create_database("after")
    assert describe(store.changes(since=lagged.snapshot, timeout=0)) == [
        ("database", "after", "created"),
        ("policy", "after.autogen", "created"),
    ]


def test_freshness_of_a_live_store(world: World) -> None:
    store = world.open()
    store.init_cluster()
    freshness = store.freshness()
    assert freshness.state is FollowerState.LIVE
    assert freshness.age < TIMEOUT
    assert freshness.generation == 1
    assert freshness.revision == store.snapshot().revision
    assert freshness.endpoint in store._strategy.endpoints
    assert freshness.problem is None


def test_expired_deadline_raises_a_typed_error(world: World) -> None:
    store = world.open()
    store.init_cluster()
    records = world.records()
    for call in (
        lambda: store.execute(CreateDatabase(name="late"), timeout=0),
        lambda: store.read_consistent(timeout=0),
        lambda: store.plan(CreateDatabase(name="late"), timeout=0),
        lambda: store.history(timeout=0),
    ):
        with pytest.raises((errors.Unavailable, errors.ConflictPersists, errors.WaitTimedOut)):
            call()
    assert world.records() == records
    assert store.create_database("late").name == "late"


@runs_on("etcd")
def test_plan_writes_nothing_and_reserves_no_id(world: World) -> None:
    store = world.open()
    create_nodes(store)
    revision = world.revision()
    prepared = store.plan(CreateDatabase(name="metrics"))
    assert prepared.changed
    assert prepared.writes
    assert prepared.result["database_id"] == 1
    assert store.plan(CreateDatabase(name="metrics")) == prepared
    assert world.revision() == revision
    assert store.create_database("metrics").id == 1
    assert not store.plan(CreateDatabase(name="metrics")).changed
    with pytest.raises(errors.InvalidName):
        store.plan(CreateDatabase(name=""))


@runs_on("etcd")
def test_snapshot_older_than_max_age_is_refused(world: World) -> None:
    store = world.open()
    store.init_cluster()
    strict = world.open(max_age=3600.0)
    assert strict.snapshot().cluster is not None
    strict._max_age = -1.0
    with pytest.raises(errors.TooStale) as caught:
        strict.snapshot()
    assert caught.value.remedy is not None
