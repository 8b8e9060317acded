"""`follow_shards`: a node learns what it owns, and each change of its owner records."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest.mock import Mock

import pytest

from etcdmeta import AsyncMetaStore, MetaStore, OwnershipChange, errors
from etcdmeta.cache import stored_owners
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.records import keys
from etcdmeta.records.codec import parse_group
from etcdmeta.store.importer import run_import
from etcdmeta.testing import local_store
from tests.importing.sample_sources import make_metadata, make_request
from tests.store.conftest import runs_on
from tests.store.ownership import OwnershipReplay
from tests.store.worlds import DAY, NOW, TIMEOUT, create_nodes, wait_until


def create_shard(store, database="metrics"):
    """A new database with one shard, which only node 1 owns. Node 2 is added afterwards."""
    store.add_node("a:1")
    store.create_database(database, replicas=1, shards_per_group=1)
    (shard,) = store.create_shard_group(database, "", NOW).shards
    store.add_node("b:1")
    return shard.id


def read_now(stream):
    return list(iter(stream.poll, None))


@runs_on("etcd", "agent")
def test_both_nodes_see_each_step_of_a_move(world):
    store = world.open()
    shard = create_shard(store)
    source, target = store.follow_shards(1, timeout=0), store.follow_shards(2, timeout=0)

    attempt = store.begin_copy(shard, 1, 2).owner(2).attempt
    store.fail_owner(shard, 2, "disk full", attempt=attempt)
    attempt = store.begin_copy(shard, 1, 2).owner(2).attempt
    store.finish_copy(shard, 2, attempt)
    store.set_owner_status(shard, 1, "leaving")
    store.remove_owner(shard, 1)

    assert [str(change).partition(": ")[2] for change in source] == ["active", "leaving", "no longer owned"]
    changes = list(target)
    assert [str(change).partition(": ")[2] for change in changes] == [
        "copying from a:1",
        "failed",
        "copying from a:1",
        "active",
    ]
    assert [change.before for change in changes] == [None, *(change.after for change in changes[:-1])]
    assert [change.is_current(store.snapshot()) for change in changes] == [False, False, False, True]
    assert {(change.database, change.policy, change.group.contains(NOW)) for change in changes} == {
        ("metrics", "autogen", True)
    }


@pytest.mark.parametrize(
    "remove",
    [
        lambda store: store.drop_database("metrics"),
        lambda store: store.drop_policy("metrics", "autogen"),
        lambda store: store.delete_shard_group(store.snapshot().policy("metrics").group_at(NOW).id),
    ],
    ids=["database", "policy", "group"],
)
def test_a_shard_that_is_deleted_is_no_longer_owned(meta_store, remove):
    shard = create_shard(meta_store)
    stream = meta_store.follow_shards(1)
    remove(meta_store)
    gained, lost = read_now(stream)
    assert (lost.shard.id, lost.database, lost.before, lost.after) == (shard, "metrics", gained.after, None)
    assert (gained.is_current(meta_store.snapshot()), lost.is_current(meta_store.snapshot())) == (False, True)
    assert read_now(meta_store.follow_shards(1)) == []


def test_imported_shards_are_owned_when_their_database_appears(meta_store):
    meta_store.add_node("n1:8088")
    replay, hidden = OwnershipReplay(meta_store, 1), []

    def compare(_done, _total):
        replay.follow_to(meta_store.snapshot())
        hidden.append(len(meta_store.snapshot().tables.groups) > 0 and not replay.owned)

    run_import(meta_store, make_request(make_metadata(groups=200)), report=compare)
    replay.follow_to(meta_store.snapshot())
    assert any(hidden)
    assert len(replay.owned) == 800


def test_a_field_of_a_newer_release_is_no_change(local):
    store = local.open()
    shard = create_shard(store)
    group = store.snapshot().group_of_shard(shard)
    stream = store.follow_shards(1)
    read_now(stream)
    message = parse_group(group.stored)
    message.shards[0].owners[0].MergeFromString(b"\xf8\x07\x01")  # field 127
    key = keys.group(group.database_id, group.policy_id, group.start, group.id)
    revision = local.put_record(key, message.SerializeToString())
    store.wait_for(lambda snapshot: snapshot.revision >= revision)
    assert read_now(stream) == []


def change_at_random(store, rng):
    shards = [shard for group in store.snapshot().groups() for shard in group.shards]
    database, node = rng.choice("ab"), rng.randint(1, 3)
    steps = [
        lambda: store.create_database(database, replicas=2, shards_per_group=rng.choice([1, 12])),
        lambda: store.create_shard_group(database, "", NOW + 7 * DAY * rng.randrange(4)),
    ] * 2
    if shards and (shard := rng.choice(shards)).owners:
        owner = rng.choice(shard.owners)
        steps += [
            lambda: store.begin_copy(shard.id, owner.node_id, node),
            lambda: store.finish_copy(shard.id, owner.node_id, owner.attempt),
            lambda: store.fail_owner(shard.id, owner.node_id, "a test"),
            lambda: store.remove_owner(shard.id, owner.node_id, force=True, reason="a test"),
        ] * 2
        steps += [
            lambda: store.delete_shard_group(store.snapshot().group_of_shard(shard.id).id),
            lambda: store.drop_database(database),
        ]
    with suppress(errors.Refused, errors.NotFound, errors.InvalidInput):
        rng.choice(steps)()


@pytest.mark.parametrize("queue", [1, 10_000])
def test_the_changes_add_up_however_slow_the_reader_is(meta_store, rng, monkeypatch, queue):
    monkeypatch.setattr("etcdmeta.store.ownership_stream.MAX_QUEUED_CHANGES", queue)
    replays = [OwnershipReplay(meta_store, node_id) for node_id in create_nodes(meta_store)]
    meta_store.create_database("a", replicas=2, shards_per_group=12)
    meta_store.create_shard_group("a", "", NOW)
    for _ in range(30):
        for _ in range(rng.randint(1, 10)):
            change_at_random(meta_store, rng)
        for replay in replays:
            replay.follow_to(meta_store.snapshot())


def test_a_reader_that_is_too_slow_gets_one_change_for_several(meta_store, monkeypatch):
    monkeypatch.setattr("etcdmeta.store.ownership_stream.MAX_QUEUED_CHANGES", 1)
    shard = create_shard(meta_store)
    stream = meta_store.follow_shards(2)
    meta_store.finish_copy(shard, 2, meta_store.begin_copy(shard, 1, 2).owner(2).attempt)
    assert [(change.before, change.after.status) for change in read_now(stream)] == [(None, "active")]


@pytest.mark.parametrize(
    ("database", "at", "shards"),
    [("other", NOW, 2), ("metrics", NOW + 70 * DAY, 2), ("metrics", NOW, 1)],
    ids=["another database", "another time", "another group"],
)
def test_a_shard_whose_id_means_other_data_after_a_restore_is_removed_first(database, at, shards):
    """Before anybody has noticed the restore, a writer has given out the same ids again."""
    cluster, other = LocalCluster(), LocalCluster()
    with local_store(LocalStrategy(cluster)) as store:
        store.add_node("a:1")
        other.restore(cluster.save())
        store.create_database("metrics", shards_per_group=2)
        store.create_shard_group("metrics", "", NOW)
        with local_store(LocalStrategy(other)) as branch:
            branch.create_database(database, shards_per_group=shards)
            for week in range(2):
                branch.create_shard_group(database, "", at + 7 * DAY * week)
        stream = store.follow_shards(1)
        read_now(stream)

        cluster.restore(other.save())
        changes = (change for change in iter(lambda: stream.wait(TIMEOUT), None) if change.shard.id == 2)
        removed, added = next(changes), next(changes)
    assert (removed.database, removed.after) == ("metrics", None)
    assert (added.database, added.before) == (database, None)


def test_an_interrupted_comparison_ends_the_stream(meta_store, monkeypatch):
    """Otherwise a reader that goes on would never learn of the remaining shards."""
    create_shard(meta_store)
    stream = meta_store.follow_shards(1)
    monkeypatch.setattr(stored_owners, "parse_group", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        next(stream)
    assert stream.closed


def test_a_change_reads_only_its_own_group(meta_store, monkeypatch):
    shard = create_shard(meta_store)
    for week in range(1, 30):
        meta_store.create_shard_group("metrics", "", NOW + 7 * DAY * week)
    stream, read = meta_store.follow_shards(1), set()
    read_now(stream)

    def note_group(value):
        read.add(parse_group(value).id)
        return parse_group(value)

    monkeypatch.setattr(stored_owners, "parse_group", note_group)
    meta_store.create_user("ann", "secret")
    meta_store.set_owner_status(shard, 1, "leaving")
    (change,) = read_now(stream)
    assert read == {change.group.id}


def test_the_stream_begins_with_the_first_snapshot_of_a_store_that_is_starting():
    connection = LocalStrategy()
    with local_store(LocalStrategy(connection.cluster)) as other:
        shard = create_shard(other)
    connection.disconnect()
    with MetaStore(connection) as store:
        stream = store.follow_shards(1)
        assert stream.poll() is None
        connection.reconnect()
        assert stream.wait(TIMEOUT).shard.id == shard


def test_a_node_that_starts_without_etcd_gets_the_shards_of_its_cache_file(tmp_path):
    connection = LocalStrategy()
    with MetaStore(LocalStrategy(connection.cluster), cache_file=tmp_path / "cache") as store:
        store.wait_live(TIMEOUT)
        shard = create_shard(store)
    connection.disconnect()
    with MetaStore(connection, cache_file=tmp_path / "cache") as store:
        assert [change.shard.id for change in store.follow_shards(1, timeout=0)] == [shard]


def test_closing_the_store_ends_the_iteration(meta_store):
    create_shard(meta_store)
    received = []
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(received.extend, meta_store.follow_shards(1))
        wait_until(lambda: received, "the thread reads")
        meta_store.close()
        reading.result(TIMEOUT)
    with pytest.raises(errors.StoreClosed):
        meta_store.follow_shards(1)


@pytest.mark.parametrize("node_id", [0, -1, "1", "a:1", None, True, 2**64])
def test_an_invalid_node_id_is_refused(meta_store, node_id):
    with pytest.raises(errors.InvalidInput, match="positive integer"):
        meta_store.follow_shards(node_id)


def test_a_change_in_a_large_group_is_a_whole_pydantic_model(meta_store):
    meta_store.add_node("a:1")
    meta_store.create_database("metrics", shards_per_group=100)
    group = meta_store.create_shard_group("metrics", "", NOW)
    meta_store.set_owner_status(group.shards[0].id, 1, "leaving")
    change = next(meta_store.follow_shards(1))
    assert len(json.loads(change.model_dump_json())["group"]["shards"]) == 100
    assert OwnershipChange.model_validate(change.model_dump()).after == change.after


def test_a_task_follows_until_it_is_cancelled_or_the_store_is_closed(etcd_store):
    async def main():
        store, received = AsyncMetaStore(etcd_store), asyncio.Queue()

        async def follow(node_id):
            async for change in store.follow_shards(node_id):
                received.put_nowait(change.after.status)

        cancelled, closed = asyncio.create_task(follow(1)), asyncio.create_task(follow(2))
        assert await received.get() == "active"
        await store.begin_copy(shard, 1, 2)
        assert await received.get() == "copying"
        assert [change.source.host async for change in store.follow_shards(2, timeout=0)] == ["a:1"]
        cancelled.cancel()
        await asyncio.wait([cancelled])
        assert not closed.done()
        await store.close()
        await closed

    shard = create_shard(etcd_store)
    asyncio.run(asyncio.wait_for(main(), TIMEOUT))


def test_a_task_gets_no_change_after_the_store_is_closed(meta_store):
    async def main():
        store = AsyncMetaStore(meta_store)
        changes = store.follow_shards(1)
        await anext(changes)
        await store.close()
        assert [change async for change in changes] == []

    create_shard(meta_store, "first")
    meta_store.create_database("second", shards_per_group=10)
    meta_store.create_shard_group("second", "", NOW)
    asyncio.run(main())


def test_changes_of_other_nodes_do_not_prolong_the_timeout_of_a_task(meta_store):
    async def main():
        store = AsyncMetaStore(meta_store)
        waiting = asyncio.ensure_future(anext(store.follow_shards(2, timeout=0.2), "ended"))
        while not waiting.done():
            for status in ("leaving", "active"):
                await store.set_owner_status(shard, 1, status)
        assert waiting.result() == "ended"

    shard = create_shard(meta_store)
    asyncio.run(asyncio.wait_for(main(), TIMEOUT))


def test_setting_a_copy_to_active_by_hand_names_finish_copy(etcd_store):
    shard = create_shard(etcd_store)
    etcd_store.begin_copy(shard, 1, 2)
    changed = etcd_store.set_owner_status(shard, 2, "active")
    assert len(changed.data_losses) == 1
    assert "finish_copy" in changed.notices[0]
    stored = etcd_store.snapshot().shard(shard)
    assert (stored, stored.notices) == (changed, ())


def test_a_result_has_notices_but_not_as_a_field(etcd_store):
    shard = create_shard(etcd_store)
    begun = etcd_store.begin_copy(shard, 1, 2)
    changed = etcd_store.set_owner_status(shard, 2, "active")
    node, shared = etcd_store.drain_node(2), etcd_store.snapshot().node(1)
    assert (begun.notices, len(changed.notices), shared.notices) == ((), 1, ())
    for result in (begun, changed, node, shared):
        assert type(result)(**dict(result)) == result
