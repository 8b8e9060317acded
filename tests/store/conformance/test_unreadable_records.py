"""Records that this version cannot decode or does not know: they are kept, and other commands still work."""

from __future__ import annotations

import pytest

from etcdmeta import errors
from etcdmeta.commands.cluster import SetReadOnly
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.model.states import OwnerStatus
from etcdmeta.records import keys
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import Put
from etcdmeta.store import MetaStore, new_operation_id
from tests.store.conftest import runs_on
from tests.store.worlds import HOUR, NOW, TIMEOUT, World, create_nodes, new_deadline, wait_for_revision, wait_until

INVALID_VALUE = b"\xff\xff not protobuf"


@runs_on("etcd")
def test_unreadable_group_affects_only_commands_that_depend_on_it(world: World) -> None:
    store = world.open()
    create_nodes(store)
    store.create_database("metrics", group_duration="1h", duration="30d")
    store.create_database("other", group_duration="1h", duration="30d")
    group = store.create_shard_group("metrics", "", at=NOW)
    shard = group.shards[0].id
    key = keys.group(group.database_id, group.policy_id, group.start, group.id)
    good = world.value(key)
    snapshot = wait_for_revision(store, world.put_record(key, INVALID_VALUE))
    assert list(snapshot.unreadable) == [key]
    late = world.open()
    assert list(late.snapshot().unreadable) == [key], "a new store quarantines it, too"
    records, ledger = world.records(), len(world.ledger())
    for each in (store, late):
        with pytest.raises(errors.RecordUnreadable) as caught:
            each.create_shard_group("metrics", "", at=NOW)
        assert caught.value.remedy is not None
        with pytest.raises((errors.RecordUnreadable, errors.GroupNotFound)):
            each.delete_shard_group(group.id)
        with pytest.raises((errors.RecordUnreadable, errors.ShardNotFound)):
            each.begin_copy(shard, 1, 2)
    assert (world.records(), len(world.ledger())) == (records, ledger)
    for each in (store, late):
        with pytest.raises(errors.RecordUnreadable):
            each.remove_node(1)  # the group may contain the node, so the removal begins but cannot finish
    assert not any(entry.command == "finish node removal" for entry in store.history())
    # Other commands still work.
    store.create_shard_group("metrics", "", at=NOW + 48 * HOUR)
    store.create_shard_group("other", "", at=NOW)
    store.create_continuous_query("metrics", "q", "select 1")
    assert world.value(key) == INVALID_VALUE
    # After a repair the group can be used again.
    assert good is not None
    wait_for_revision(late, world.put_record(key, good))
    assert late.snapshot().unreadable == {}
    assert late.create_shard_group("metrics", "", at=NOW).id == group.id


@runs_on("local")
def test_unreadable_name_does_not_count_as_free(world: World) -> None:
    store = world.open()
    store.init_cluster()
    store.create_database("metrics")
    key = keys.database_name("metrics")
    wait_for_revision(store, world.put_record(key, INVALID_VALUE))
    for refused in (
        lambda: store.create_database("metrics"),
        lambda: store.drop_database("metrics"),
        lambda: store.create_continuous_query("metrics", "q", "select 1"),
    ):
        with pytest.raises((errors.RecordUnreadable, errors.DatabaseNotFound)):
            refused()
    with pytest.raises(errors.RecordUnreadable):
        store.create_database("metrics")
    assert world.value(key) == INVALID_VALUE
    store.create_database("another")


@runs_on("local")
def test_unreadable_database_does_not_count_as_missing(world: World) -> None:
    store = world.open()
    store.init_cluster()
    database = store.create_database("metrics")
    wait_for_revision(store, world.put_record(keys.database_info(database.id), INVALID_VALUE))
    for refused in (
        lambda: store.create_database("metrics"),
        lambda: store.create_continuous_query("metrics", "q", "select 1"),
    ):
        with pytest.raises(errors.RecordUnreadable):
            refused()
    store.create_database("another")


@runs_on("etcd")
def test_unknown_fields_survive_an_update(world: World) -> None:
    store = world.open()
    create_nodes(store)
    store.create_database("metrics", replicas=2)
    group = store.create_shard_group("metrics", "", at=NOW)
    shard = group.shards[0]
    key = keys.group(group.database_id, group.policy_id, group.start, group.id)
    later = pb.ShardGroup.FromString(world.value(key) or b"")
    later.shards[0].owners[0].status = "resting"
    unknown = b"\xfa\x7f\x05later"  # field 2047, five bytes
    wait_for_revision(store, world.put_record(key, later.SerializeToString() + unknown))
    owner = store.snapshot().shard(shard.id).owners[0]
    assert owner.status == "resting"
    assert not owner.serves
    with pytest.raises(errors.TransitionRefused):
        store.set_owner_status(shard.id, owner.node_id, OwnerStatus.ACTIVE)
    free = next(n for n in (1, 2, 3) if shard.owner(n) is None)
    store.begin_copy(shard.id, shard.owners[1].node_id, free)
    written = world.value(key) or b""
    assert b"later" in written
    assert pb.ShardGroup.FromString(written).shards[0].owners[0].status == "resting"
    assert store.snapshot().shard(shard.id).owners[0].status == "resting"


@runs_on("local")
def test_records_of_unknown_kinds_are_kept(world: World) -> None:
    store = world.open()
    store.init_cluster()
    key = b"state/plan/0000000000000001"
    wait_for_revision(store, world.put_record(key, b"a later kind"))
    store.create_database("metrics")
    assert world.value(key) == b"a later kind"
    assert world.open().snapshot().tables.others.get(key) is not None


def read_cluster_record(world: World) -> pb.Cluster:
    return pb.Cluster.FromString(world.value(keys.CLUSTER) or b"")


@runs_on("etcd")
def test_schema_for_newer_writers_is_read_only(world: World) -> None:
    store = world.open()
    store.init_cluster()
    newer = read_cluster_record(world)
    newer.oldest_writer = 99
    wait_for_revision(store, world.put_record(keys.CLUSTER, newer.SerializeToString()))
    late = world.open()
    records, ledger = world.records(), len(world.ledger())
    for each in (store, late):
        with pytest.raises(errors.SchemaTooNew) as caught:
            each.create_database("metrics")
        assert caught.value.value == 99
        assert caught.value.remedy is not None
        with pytest.raises(errors.SchemaTooNew), each.batch() as batch:
            batch.execute(CreateDatabase(name="metrics"))
    assert (world.records(), len(world.ledger())) == (records, ledger)


def is_too_old(store: MetaStore, agent: str) -> bool:
    try:
        list(store.strategy.list(*store.keyspace.state_range, deadline=new_deadline(), endpoint=agent))
    except errors.SchemaTooNew:
        return True
    return False


@runs_on("agent")
def test_schema_for_newer_readers_stops_the_cache(world: World) -> None:
    store = world.open()
    store.init_cluster()
    before = store.snapshot()
    newer = read_cluster_record(world)
    newer.oldest_reader = newer.oldest_writer = 99
    world.put_record(keys.CLUSTER, newer.SerializeToString())
    wait_until(lambda: isinstance(store.freshness().problem, errors.SchemaTooNew), "the store sees the schema")
    assert store.snapshot() is before, "the last snapshot is kept"
    revision = world.revision()
    with pytest.raises(errors.SchemaTooNew):
        store.create_database("metrics")
    if world.kind == "agent":  # the next store may ask the other one
        wait_until(lambda: all(is_too_old(store, agent) for agent in store.strategy.endpoints), "all agents see it")
    late = MetaStore(world.connect(), cluster=world.cluster, timeout=TIMEOUT)
    world.stores.append(late)
    with pytest.raises(errors.SchemaTooNew) as caught:
        late.wait_live()
    assert caught.value.remedy is not None
    with pytest.raises(errors.SchemaTooNew):
        late.snapshot()
    assert world.revision() == revision


@runs_on("agent")
def test_read_only_cluster_refuses_commands(world: World) -> None:
    store = world.open()
    store.init_cluster()
    flagged = read_cluster_record(world)
    flagged.read_only = True
    # The store may not have seen the flag yet. Then the compare of the cluster record fails.
    world.put_record(keys.CLUSTER, flagged.SerializeToString())
    records = world.records()
    for _ in range(2):
        with pytest.raises(errors.ReadOnly):
            store.create_database("metrics")
    assert world.records() == records
    assert store.set_read_only(False).changed, "only the command that ends it is allowed"
    store.create_database("metrics")
    other = world.open()
    assert other.set_read_only(True).changed
    assert not other.set_read_only(True).changed
    revision = world.revision()
    with pytest.raises(errors.ReadOnly) as caught:
        other.create_database("more")
    assert caught.value.remedy is not None
    assert world.revision() == revision, "no ids were reserved"
    with pytest.raises(errors.ReadOnly):
        store.create_database("more")
    with pytest.raises(errors.ReadOnly):  # `plan` raises the same errors
        store.plan(CreateDatabase(name="more"))
    assert store.plan(SetReadOnly(read_only=False)).writes


@runs_on("etcd")
def test_unreadable_ledger_entry_does_not_hide_others(world: World) -> None:
    store = world.open()
    store.init_cluster()
    operation_id = new_operation_id()
    world.commit(Put(keys.ledger(operation_id), INVALID_VALUE))
    store.create_database("metrics")
    first, unreadable, last = store.history()
    assert [first.command, last.command] == ["init cluster", "create database"]
    assert (unreadable.operation_id, unreadable.command) == (operation_id, "")
    assert "unreadable" in unreadable.summary
    for asked in (
        lambda: store.outcome(operation_id),
        lambda: store.execute(CreateDatabase(name="other"), operation_id=operation_id),
    ):
        with pytest.raises(errors.RecordUnreadable) as caught:
            asked()
        assert caught.value.remedy is not None


@runs_on("etcd")
def test_unreadable_id_counter_hands_out_no_ids(world: World) -> None:
    store = world.open()
    store.init_cluster()
    store.create_database("metrics")
    world.commit(Put(keys.id_counter("database"), INVALID_VALUE))
    for each in (store, world.open()):
        for refused in (lambda s: s.create_database("other"), lambda s: s.plan(CreateDatabase(name="other"))):
            with pytest.raises(errors.RecordUnreadable) as caught:
                refused(each)
            assert caught.value.remedy is not None
        each.create_continuous_query("metrics", "q", "select 1")
    assert world.value(keys.id_counter("database")) == INVALID_VALUE
