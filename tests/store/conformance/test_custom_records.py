"""Custom records: conditions, updates, batches, fences and limits."""

import asyncio
from functools import partial
from unittest.mock import Mock

import pytest
from pydantic import BaseModel, create_model

from etcdmeta import AsyncMetaStore, CustomRecord, errors, new_operation_id
from etcdmeta.commands.custom_record import DeleteRecord, SetRecord
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.model import custom_records
from etcdmeta.records import keys
from etcdmeta.records.pb import records_pb2 as pb
from tests.store.conftest import runs_on
from tests.store.invariants import check_cache, check_ledger
from tests.store.worlds import TIMEOUT, run_concurrently, wait_for_revision


class Counter(BaseModel):
    count: int = 0


class OpenCounter(Counter, extra="allow"):
    pass


class NewerCounter(Counter):
    new: int = 0


class Listener(BaseModel):
    port: int


class Server(BaseModel):
    listeners: list[Listener]


def add_one(counter):
    return Counter(count=counter.count + 1)


@pytest.fixture
def store(world):
    store = world.open()
    store.init_cluster()
    store.create_database("metrics")
    return store


def values(store, database=""):
    return {record.name: record.value for record in store.read_consistent().records(database)}


@runs_on("etcd")
def test_records_reach_other_stores_and_go_with_their_database(world, store):
    other = world.open()
    exact = {"id": 2**63 + 1, "ratio": 1.0, "text": "hidden é"}
    with other.changes(timeout=TIMEOUT) as changes:
        store.set_record("a/b", exact)
        written = store.set_record("a/b", Counter(count=3), database="metrics")
        first, second = next(changes), next(changes)
    assert (first.kind, first.action, first.where, first.is_hidden) == ("custom record", "created", "a/b", False)
    assert repr(first.after.value) == repr(exact)
    assert (second.where, second.after.version) == ("metrics a/b", written.version)
    assert other.snapshot().record("a/b", "metrics").parse(Counter).count == 3
    assert store.history()[-1].summary == "created custom record 'a/b' of database 'metrics'"
    assert "hidden" not in repr((world.ledger(), first.after))
    check_cache(world, other)

    store.drop_database("metrics")
    with pytest.raises(errors.DatabaseNotFound):
        store.set_record("a/b", 1, database="metrics")
    store.create_database("metrics")
    assert (values(other), values(other, "metrics")) == ({"a/b": exact}, {})
    store.delete_record("a/b")
    with pytest.raises(errors.RecordNotFound):
        other.delete_record("a/b")
    assert not [key for key, *_ in world.records() if b"/custom/" in key]


@runs_on("etcd", "agent")
def test_of_two_changes_of_one_version_exactly_one_wins(world, store):
    stores, version = [store, world.open()], 0
    for _ in range(3):
        results = run_concurrently(partial(each.set_record, "r", "same", if_version=version) for each in stores * 2)
        (winner,) = (result for result in results if isinstance(result, CustomRecord))
        refusals = [result.value for result in results if isinstance(result, errors.RecordChanged)]
        assert refusals == [winner.version] * 3
        assert winner.version > version
        version = winner.version


@runs_on("etcd")
def test_a_version_does_not_come_again_after_a_deletion(store):
    old = store.set_record("r", 1).version
    store.delete_record("r", if_version=old)
    with pytest.raises(errors.RecordChanged, match="does not exist"):
        store.set_record("r", Counter(), if_version=old)
    store.set_record("r", 1)
    with pytest.raises(errors.RecordChanged):
        store.delete_record("r", if_version=old)


@pytest.mark.long
@runs_on("etcd")
def test_concurrent_updates_lose_nothing(world, store):
    async def update_in_tasks():
        other = AsyncMetaStore(world.open())
        await asyncio.gather(*(other.update_record("r", add_one, default=Counter()) for _ in range(4)))
        await other.close()

    in_thread = partial(store.update_record, "r", add_one, default=Counter())
    run_concurrently([lambda: asyncio.run(update_in_tasks()), *[in_thread] * 4])
    assert values(store) == {"r": {"count": 8}}
    check_ledger(world)


@runs_on("etcd")
def test_an_update_that_fails_or_changes_nothing_commits_nothing(world, store):
    record = store.set_record("r", {"count": 1})
    generation = world.generation()
    assert store.update_record("r", lambda same: same, model=Counter).version == record.version
    for name, change, error in (
        ("missing", add_one, errors.RecordNotFound),
        ("r", lambda _: None, errors.InvalidInput),
        ("r", lambda _: {"count": 2}, errors.InvalidInput),
        ("r", lambda counter: counter.model_copy(update={"count": "many"}), errors.InvalidInput),
        ("r", lambda _: 1 / 0, ZeroDivisionError),
    ):
        with pytest.raises(error):
            store.update_record(name, change, model=Counter)
    assert world.generation() == generation
    assert store.update_record("r", lambda _: {"count": True}).text == '{"count":true}'


@runs_on("local")
def test_an_update_that_always_loses_ends(store, monkeypatch):
    seconds_left = iter([3, 2, 1, 0])
    monkeypatch.setattr("etcdmeta.store.record_retries.seconds_until", lambda _: next(seconds_left))

    def overtaken(_):
        store.execute(SetRecord.of("r", "faster"))
        return "slower"

    with pytest.raises(errors.ConflictPersists):
        store.update_record("r", overtaken, default=0)
    assert values(store) == {"r": "faster"}


@runs_on("etcd")
def test_values_of_a_newer_program_stop_nothing_and_keep_their_fields(world, store):
    store.set_record("r", {"count": 1, "new": 7})
    updated = store.update_record("r", lambda old: old.model_copy(update={"count": 2}), model=OpenCounter)
    assert updated.value == {"count": 2, "new": 7}

    later_field = b"\xf8\x07\x01"
    for text in (b'{"count": "hidden"}', b"\xff hidden"):
        stored = pb.CustomRecord(text=text, version=2**52).SerializeToString() + later_field
        wait_for_revision(store, world.put_record(keys.custom(0, "r"), stored))
        with pytest.raises(errors.RecordUnreadable) as caught:
            store.update_record("r", add_one, model=Counter)
        assert "hidden" not in str(caught.value)
        with pytest.raises(errors.RecordUnreadable, match="plain JSON"):
            store.set_record("r", Counter())
        assert store.set_record("r", 1).version == 2**52 + 1
        assert world.value(keys.custom(0, "r")).endswith(later_field)

    snapshot = wait_for_revision(store, world.put_record(keys.custom(0, "r"), b"\xff\xff"))
    with pytest.raises(errors.RecordUnreadable):
        snapshot.find_record("r")
    assert store.set_record("other", 1).value == 1


@runs_on("etcd", "agent")
def test_no_way_to_store_a_model_drops_a_field_that_it_lacks(world, store):
    old = store.set_record("r", {"count": 1, "new": 7})
    edited = old.parse(Counter)
    edited.count = 2
    generation, command = world.generation(), SetRecord.of("r", edited)
    for change in (
        partial(store.set_record, "r", edited),
        partial(store.set_record, "r", edited, if_version=old.version),
        partial(store.set_record, "r", OpenCounter(count=2)),
        partial(store.update_record, "r", add_one, model=Counter),
        partial(store.update_record, "r", lambda _: edited),
        partial(store.update_record, "r", lambda _: OpenCounter(count=2), model=OpenCounter),
        partial(store.update_record, "r", lambda _: NewerCounter(), model=Counter),
        partial(store.plan, command),
        partial(store.execute, command),
        partial(store.execute_all, [SetRecord.of("other", 1), command]),
        lambda: asyncio.run(set_in_task(world, "r", edited)),
    ):
        with pytest.raises(errors.RecordUnreadable, match="'new'") as caught:
            change()
        assert 'extra="allow"' in f"{caught.value.rule} {caught.value.remedy}"
    assert store.update_record("r", lambda same: same, model=Counter).version == old.version
    assert world.generation() == generation

    store.set_record("r", edited.model_dump(mode="json"))
    assert store.set_record("r", Counter(count=3)).value == values(store)["r"] == {"count": 3}


async def set_in_task(world, name, value):
    store = AsyncMetaStore(world.open())
    try:
        await store.set_record(name, value)
    finally:
        await store.close()


@runs_on("etcd")
def test_a_new_item_inherits_nothing_from_a_removed_one(store):
    def replace(server):
        server.listeners = [Listener(port=80)]
        return server

    class OpenServer(Server):
        listeners: list[create_model("OpenListener", __base__=Listener, __cls_kwargs__={"extra": "allow"})]

    stored = {"listeners": [{"port": 22, "admin": True}]}
    store.set_record("r", stored)
    with pytest.raises(errors.RecordUnreadable, match=r"'listeners\[0\].admin'"):
        store.update_record("r", replace, model=Server)
    assert values(store) == {"r": stored}
    replaced = store.update_record("r", lambda _: OpenServer(listeners=[{"port": 80}]), model=OpenServer)
    assert replaced.value == {"listeners": [{"port": 80}]}


@runs_on("etcd", "agent")
@pytest.mark.parametrize("exists", [True, False])
def test_a_change_between_the_check_and_the_commit_is_checked_too(world, store, monkeypatch, exists):
    other, rivals = world.open(), []
    # Direct stores check in the command, and the others before they submit it.
    owner, name = (store.internal, "submit") if world.kind == "agent" else (store.strategy, "transact")
    send = getattr(owner, name)

    def overtaken(*arguments, **options):
        if rivals:
            other.set_record("r", rivals.pop())
        return send(*arguments, **options)

    if exists:
        store.set_record("r", Counter())
    monkeypatch.setattr(owner, name, overtaken)
    rivals.append({"count": 1, "new": 7})
    with pytest.raises(errors.RecordUnreadable, match="'new'"):
        store.set_record("r", Counter(count=2))
    assert values(store) == {"r": {"count": 1, "new": 7}}

    store.set_record("r", {"count": 3})
    rivals.extend([{"count": 4}, {"count": 5}])
    assert store.set_record("r", Counter(count=6)).value == values(store)["r"] == {"count": 6}
    rivals.append({"count": 7})
    store.execute_all([SetRecord.of("r", Counter(count=8)), SetRecord.of("s", 1, if_version=0)])
    with pytest.raises(errors.RecordChanged, match="'s'"):
        store.execute_all([SetRecord.of("r", Counter()), SetRecord.of("s", 2, if_version=0)])
    assert values(store) == {"r": {"count": 8}, "s": 1}


@runs_on("etcd", "agent")
def test_a_replay_with_a_model_gets_its_outcome_whatever_is_stored_by_then(world, store, monkeypatch):
    new_database = [CreateDatabase(name="new"), SetRecord.of("r", Counter(), database="new")]
    version = store.execute_all(new_database)[1].result["version"]
    command = SetRecord.of("r", Counter(count=1), database="new", if_version=version)
    replay = partial(store.execute, command, operation_id=new_operation_id())
    first = replay()
    store.set_record("r", {"new": 7}, database="new")
    assert replay() == first

    unconditional = partial(store.execute, SetRecord.of("s", Counter()), operation_id=new_operation_id())
    twice = partial(store.execute_all, [SetRecord.of("t", {"new": 7}), SetRecord.of("t", Counter())])
    if world.kind != "agent":
        first = unconditional()
        store.set_record("s", {"new": 7})
        assert unconditional() == first
        with pytest.raises(errors.RecordUnreadable):
            twice()
        return
    for change in (unconditional, twice):
        with pytest.raises(errors.InvalidInput, match="through agents"):
            change()
    monkeypatch.setattr(store, "read_consistent", Mock(side_effect=errors.WaitTimedOut("late")))
    with pytest.raises(errors.OutcomeUnknown):
        replay()
    with pytest.raises(errors.Unavailable):
        store.execute(command)


@pytest.mark.long
@runs_on("etcd", "agent")
def test_records_change_together_once_and_only_under_their_fence(store):
    lease = store.acquire_lease("job", "me")
    command, operation_id = SetRecord.of("old", 1, if_version=0), new_operation_id()
    first, again = (store.execute(command, operation_id=operation_id) for _ in range(2))
    assert first == again
    with pytest.raises(errors.OperationIdReused):
        store.execute(SetRecord.of("old", 2, if_version=0), operation_id=operation_id)

    creations = [SetRecord.of(f"r{number}", number, database="metrics", if_version=0) for number in range(49)]
    with pytest.raises(errors.RecordChanged):
        store.execute_all([*creations, DeleteRecord(name="old", if_version=1)])
    with pytest.raises((errors.CommandTooLarge, errors.InvalidInput)):
        store.execute_all([SetRecord.of(f"r{number}", 1) for number in range(70)])
    store.execute_all([*creations, DeleteRecord(name="old", if_version=first.result["version"])], fence=lease.fence)

    with pytest.raises(errors.InvalidInput, match="fence"):
        store.set_record("r", 1, fence=lease)
    store.release_lease(lease)
    for late in (
        partial(store.set_record, "r0", 0),
        partial(store.update_record, "r0", lambda number: number + 1),
        partial(store.delete_record, "r0"),
    ):
        with pytest.raises(errors.Fenced):
            late(database="metrics", fence=lease.fence)
    assert (values(store), values(store, "metrics")) == ({}, {f"r{number}": number for number in range(49)})


@runs_on("etcd")
def test_a_full_cluster_refuses_only_what_adds_to_it(world, store, monkeypatch):
    store.set_record("a", "x" * 100)
    store.set_record("b", "x" * 100, database="metrics")
    store.set_record("c", 1, database="metrics")
    monkeypatch.setattr(custom_records, "MAX_RECORDS", 2)
    with pytest.raises(errors.TooManyRecords, match="4 custom records"):
        world.open().set_record("d", 1)
    monkeypatch.setattr(custom_records, "MAX_TOTAL_BYTES", 200)
    with pytest.raises(errors.TooManyRecords):
        store.set_record("a", "x" * 101)
    store.set_record("a", "y" * 100)
    store.drop_database("metrics")
    store.set_record("d", 1)
    assert values(store) == {"a": "y" * 100, "d": 1}
