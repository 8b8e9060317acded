"""Faults of etcd and of the connection to it. After each, the cache, the reported changes and etcd must agree."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from etcdmeta import errors
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.cache.state import FollowerState
from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Delete, Put
from etcdmeta.store import MetaStore
from etcdmeta.store.ledger import encode_generation
from tests.faults.conftest import disconnect
from tests.faults.replay import ChangeReplay
from tests.sizes import soak
from tests.store.invariants import check_cache, check_ledger
from tests.store.ownership import OwnershipReplay
from tests.store.worlds import (
    HOUR,
    NOW,
    SHORT_TIMEOUT,
    TIMEOUT,
    World,
    create_nodes,
    wait_for_revision,
    wait_live,
    wait_until,
)

if TYPE_CHECKING:
    from pathlib import Path

    from tests.faults.conftest import FaultyCluster


def write_databases(store: MetaStore, tag: str) -> None:
    """Create, change and drop several databases."""
    for number in range(3):
        name = f"{tag}-{number}"
        store.create_database(name, duration="30d", group_duration="1h")
        store.create_continuous_query(name, "q", "select 1")
        if number == 1:
            store.alter_policy(name, "autogen", new_name="renamed")
        if number == 2:
            store.drop_database(name)


def test_watched_member_is_killed(site: FaultyCluster) -> None:
    writer, follower = site.writer(), site.follower()
    replay = ChangeReplay(follower)
    write_databases(writer, "before")
    victim = site.index_of(follower)
    site.kill(victim)
    write_databases(writer, "without")
    site.cluster.restart(victim)
    write_databases(writer, "after")
    replay.check(site.world, writer)
    assert replay.joined == 0, "the watch continued at the next revision"
    check_ledger(site.world)


@pytest.mark.soak
def test_watched_member_freezes(site: FaultyCluster) -> None:
    writer, follower = site.writer(), site.follower()
    replay = ChangeReplay(follower)
    write_databases(writer, "before")
    victim = site.index_of(follower)
    site.cluster.freeze(victim)
    write_databases(writer, "without")
    wait_until(
        lambda: follower.freshness().endpoint != site.cluster.endpoints[victim], "the store follows another member"
    )
    replay.check(site.world, writer)
    site.cluster.thaw(victim)
    site.cluster.wait_until_serving(victim)
    write_databases(writer, "after")
    replay.check(site.world, writer)
    check_ledger(site.world)


@pytest.mark.long
def test_all_members_restart(site: FaultyCluster) -> None:
    writer, follower = site.writer(), site.follower()
    replay = ChangeReplay(follower)
    write_databases(writer, "before")
    site.kill(0, 1, 2)
    site.repair()
    wait_live(writer)
    wait_live(follower)
    write_databases(writer, "after")
    replay.check(site.world, writer)
    wait_until(lambda: follower.freshness().problem is None, "the store has no problem")
    check_ledger(site.world)


@pytest.mark.long
def test_store_leaves_a_member_without_a_leader(site: FaultyCluster) -> None:
    """Without ``hasleader``, a watch on an isolated member would look the same as an idle cluster."""
    writer, follower = site.writer(), site.follower()
    replay = ChangeReplay(follower)
    write_databases(writer, "before")
    alone = site.index_of(follower)
    others = [index for index in range(3) if index != alone]
    for index in others:
        site.cluster.freeze(index)
    wait_until(lambda: follower.freshness().state is FollowerState.STALE, "the store is stale")
    assert follower.snapshot().database("before-0").name == "before-0", "reads still work"
    with pytest.raises((errors.Unavailable, errors.OutcomeUnknown)):
        writer.execute(CreateContinuousQuery(database="before-0", name="late", query="x"), timeout=1.0)
    for index in others:
        site.cluster.thaw(index)
    site.cluster.wait_until_serving()
    wait_live(writer)
    write_databases(writer, "after")
    replay.check(site.world, writer)
    check_ledger(site.world)


def test_etcd_without_quorum(site: FaultyCluster) -> None:
    store = site.writer()
    site.kill(1, 2)
    wait_until(lambda: store.freshness().state.value == "stale", "the store is stale")
    with pytest.raises(errors.Unavailable) as caught:
        store.create_database("metrics", policy="p", timeout=SHORT_TIMEOUT)
    assert type(caught.value) is errors.Unavailable
    assert caught.value.rule or caught.value.remedy
    with pytest.raises(errors.Unavailable) as caught:
        MetaStore.open(site.cluster.endpoints, cluster=site.world.cluster, timeout=2.0)
    assert caught.value.remedy is not None
    assert store.snapshot().cluster is not None, "reads still work"
    site.repair()
    wait_live(store)
    assert store.read_consistent().find_database("metrics") is None
    assert store.create_database("metrics").name == "metrics"


def test_history_is_compacted_while_a_store_is_disconnected(site: FaultyCluster) -> None:
    writer, follower = site.writer(), site.proxied()
    replay = ChangeReplay(follower)
    write_databases(writer, "before")
    disconnect(follower, site.proxies[0])
    write_databases(writer, "while-away")
    site.world.compact(site.world.revision())
    site.proxies[0].heal()
    write_databases(writer, "after")
    replay.check(site.world, writer)
    assert replay.joined > 0, "the missed changes are the difference of two snapshots"
    assert follower._cache.counters()["compactions"] > 0
    check_ledger(site.world)


@pytest.mark.soak
def test_disconnected_store_resumes_its_watch(site: FaultyCluster) -> None:
    writer, follower = site.writer(), site.proxied()
    replay = ChangeReplay(follower)
    write_databases(writer, "before")
    disconnect(follower, site.proxies[0])
    write_databases(writer, "while-away")
    assert follower.freshness().state is FollowerState.STALE
    site.proxies[0].heal()
    replay.check(site.world, writer)
    assert replay.joined == 0


@pytest.mark.long
def test_delays_do_not_grow_during_a_long_partition(site: FaultyCluster) -> None:
    writer = site.writer()
    proxy = site.proxy_factory(site.cluster.endpoints[0])
    with (
        proxy,
        MetaStore.open(proxy.address, cluster=writer.cluster_name, timeout=TIMEOUT, reconnect_delay=0.01) as store,
    ):
        disconnect(store, proxy)
        writer.create_database("metrics")
        wait_until(lambda: store.counters()["reconnects"] > 100, "the store has tried many times")
        proxy.heal()
        assert store.read_consistent().database("metrics")


MANY_GROUPS = 15_000
"""Number of shard groups. Their removal is 2.6 MB of events."""
CUT_AFTER_BYTES = 1_500_000


@pytest.mark.long
def test_connection_is_cut_within_a_large_revision(site: FaultyCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("etcdmeta.store.listeners.MAX_QUEUED_CHANGES", 4 * MANY_GROUPS)
    site.world.rename(f"{site.world.cluster}-{'x' * 40}")  # longer keys make larger events
    # With the default timeouts, because a busy machine needs seconds for so many events.
    store = site.proxied(follower=FollowerConfig(), timeout=3 * TIMEOUT)
    create_nodes(store, 1)
    store.create_database("large", duration="INF", group_duration="1h")
    write_groups(site.world, store)
    replay = ChangeReplay(store, 3 * TIMEOUT)
    site.proxies[0].cut_after(CUT_AFTER_BYTES)
    store.drop_database("large")
    assert site.proxies[0].seen.cuts > 0
    replay.check(site.world, site.writer())
    assert replay.group_counts == {0}, "the store published a part of the transaction"
    assert store._cache.counters()["reconnects"] > 0


def write_groups(world: World, writer: MetaStore) -> None:
    """Write the records of many shard groups directly, a hundred at a time, which is faster than commands."""
    policy = writer.snapshot().policy("large")
    first = writer.create_shard_group("large", "", at=NOW)
    for begin in range(1, MANY_GROUPS, 100):
        puts = []
        for number in range(begin, min(begin + 100, MANY_GROUPS)):
            start = first.start + number * HOUR
            shard = first.shards[0].model_copy(update={"id": 1 + number})
            fields = {"id": 1 + number, "start": start, "end": start + HOUR, "shards": (shard,), "stored": b""}
            value = encode_record(first.model_copy(update=fields))
            puts.append(Put(keys.group(first.database_id, policy.id, start, 1 + number), value))
        generation = Put(keys.GENERATION, encode_generation(begin, []))
        revision = world.commit(*puts, generation).header.revision
    wait_for_revision(writer, revision)


# --- Writes by other programs.


@pytest.mark.long
def test_foreign_write_is_included_and_counted(site: FaultyCluster) -> None:
    writer, follower = site.writer(), site.follower()
    writer.create_database("metrics")
    wait_for_revision(follower, writer.snapshot().revision)
    site.cluster.etcdctl("put", f"/etcdmeta/{site.world.cluster}/state/oddity", "by hand")
    wait_until(lambda: b"state/oddity" in follower.snapshot().tables.others, "the record is there")
    assert follower._cache.counters()["foreign"] > 0
    # An old value that is written by hand counts as well.
    query = keys.query(writer.snapshot().database("metrics").id, "q")
    writer.create_continuous_query("metrics", "q", "select 1")
    old = site.world.value(query)
    writer.drop_continuous_query("metrics", "q")
    assert old is not None
    revision = site.world.commit(Put(query, old)).header.revision
    wait_for_revision(follower, revision)
    assert follower.snapshot().database("metrics").query("q").query == "select 1"
    wait_for_revision(writer, revision)
    writer.drop_continuous_query("metrics", "q")
    check_cache(site.world, writer)
    check_cache(site.world, follower)


@pytest.mark.long
@pytest.mark.parametrize("key", [keys.CLUSTER, keys.GENERATION], ids=["cluster", "generation"])
def test_cluster_record_or_generation_is_deleted(site: FaultyCluster, key: bytes) -> None:
    writer, follower = site.writer(), site.follower()
    writer.create_database("metrics")
    wait_for_revision(follower, writer.snapshot().revision)
    snapshots = {store: store.snapshot() for store in (writer, follower)}
    site.world.commit(Delete(site.world.keyspace.absolute(key)))
    after = site.world.records()
    for store, snapshot in snapshots.items():
        wait_until(lambda s=store: isinstance(s.freshness().problem, errors.ClusterDestroyed), "the store has noticed")
        wait_until(lambda s=store: s.freshness().state is FollowerState.STALE, "the store is stale")
        assert store.snapshot() is snapshot, "the last snapshot is kept"
        for _ in range(2):
            with pytest.raises(errors.ClusterDestroyed):
                store.create_database("more")
            with pytest.raises(errors.ClusterDestroyed):
                store.add_node("a:1")
    late = MetaStore(site.world.connect(), cluster=site.world.cluster, timeout=TIMEOUT)
    site.world.stores.append(late)
    with pytest.raises(errors.ClusterDestroyed):
        late.wait_live()
    with pytest.raises(errors.ClusterDestroyed):
        late.init_cluster()
    assert site.world.records() == after, "nothing was written"


# --- Restoring a backup.


@pytest.mark.long
@pytest.mark.parametrize("watching", [False, soak(True)], ids=["away", "watching"])
def test_older_backup_is_restored(site: FaultyCluster, tmp_path: Path, watching: bool) -> None:
    writer, follower = site.writer(), site.proxied()
    write_databases(writer, "kept")
    site.cluster.snapshot(tmp_path / "backup")
    write_databases(writer, "lost")
    old = wait_for_revision(follower, writer.snapshot().revision)
    if not watching:
        disconnect(follower, site.proxies[0])
    writer.close()
    site.cluster.restore(tmp_path / "backup")
    if watching:
        wait_until(lambda: isinstance(follower.freshness().problem, errors.ClusterRestored), "the store has noticed")
    # A store that was opened after the restore writes until its revision is higher than that of the first store.
    other = site.follower()
    number = 0
    while other.snapshot().revision <= old.revision + 10:
        other.create_database(f"new-{number}")
        number += 1
    site.proxies[0].heal()
    wait_until(lambda: isinstance(follower.freshness().problem, errors.ClusterRestored), "the store has noticed")
    snapshot = follower.wait_for(lambda now: now if now.find_database("new-0") else None, TIMEOUT)
    assert snapshot.find_database("lost-0") is None
    assert snapshot.position.epoch != old.position.epoch, "the restored data belong to another epoch"
    wait_for_revision(follower, other.snapshot().revision)
    check_cache(site.world, follower)
    records = site.world.records()
    with pytest.raises(errors.ClusterRestored) as caught:
        follower.create_database("more")
    assert caught.value.remedy is not None
    assert site.world.records() == records
    assert follower._cache.snapshot_before_restore() is not None
    other.create_database("goes-on")
    check_ledger(site.world)

    # An operator accepts the restored data.
    highest = max(database.id for snapshot in (old, other.snapshot()) for database in snapshot.databases())
    follower.accept_restore()
    wait_until(lambda: follower.freshness().problem is None, "writes are allowed again")
    assert follower.snapshot().generation > old.generation
    assert follower.create_database("accepted").id > highest, "no id of the lost data is reused"
    wait_for_revision(other, follower.snapshot().revision)
    assert other.create_database("by-the-other").id > highest
    check_cache(site.world, other)
    check_cache(site.world, follower)


@pytest.mark.long
def test_a_node_follows_its_shards_through_an_outage_a_compaction_and_a_restore(site, tmp_path) -> None:
    def move_and_create(hour: int) -> None:
        _, shard, _ = next(writer.snapshot().shards_of(1, "active"))
        writer.finish_copy(shard.id, 2, writer.begin_copy(shard.id, 1, 2).owner(2).attempt)
        writer.remove_owner(shard.id, 1)
        writer.create_shard_group("metrics", "", NOW + hour * HOUR)

    writer, follower = site.writer(), site.proxied()
    create_nodes(writer, 2)
    writer.create_database("metrics", group_duration="1h", shards_per_group=4, replicas=1)
    writer.create_shard_group("metrics", "", NOW)
    replay = OwnershipReplay(follower, 1)
    replay.follow_to(writer.snapshot())
    site.cluster.snapshot(tmp_path / "backup")
    backed_up = writer.snapshot()

    for hour, is_compacted in ((1, False), (2, True)):
        disconnect(follower, site.proxies[0])
        move_and_create(hour)
        if is_compacted:
            site.world.compact(site.world.revision())
        site.proxies[0].heal()
        replay.follow_to(writer.snapshot())
    assert follower.counters()["compactions"] > 0

    writer.close()
    site.cluster.restore(tmp_path / "backup")
    replay.follow_to(backed_up)
    wait_live(follower)
    follower.accept_restore()
    writer = site.writer()
    move_and_create(3)
    replay.follow_to(writer.snapshot())
