"""A restore of etcd: the store reports it and refuses writes until `MetaStore.accept_restore`."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.cache.diff import list_records
from etcdmeta.commands.cluster import SetReadOnly
from etcdmeta.commands.group import CreateShardGroup
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.consensus.local.client import LocalWatchStream
from etcdmeta.model.epochs import ID_MARGIN
from etcdmeta.store.listeners import Publication
from etcdmeta.testing.stores import serve_agent
from tests.sizes import soak
from tests.store.worlds import DAY, NOW


@pytest.fixture
def cluster() -> LocalCluster:
    return LocalCluster()


@pytest.fixture
def store(cluster: LocalCluster) -> Iterator[MetaStore]:
    with MetaStore(LocalStrategy(cluster), cluster="prod") as opened:
        opened.wait_live(10)
        opened.add_node("a:1")
        opened.create_database("kept")
        yield opened


IMPATIENT = FollowerConfig(stall_timeout=0.1)
"""Gives up a `LateStream` as soon as a probe has seen a commit that it does not deliver."""


class LateStrategy(LocalStrategy):
    """Its watches do not notice a restore of etcd until `notice` is set, as if the network delayed the news."""

    def __init__(self, cluster: LocalCluster) -> None:
        super().__init__(cluster)
        self.notice = threading.Event()

    def watch(self, start: bytes, end: bytes, *, from_revision: int, endpoint: str) -> Any:
        stream = super().watch(start, end, from_revision=from_revision, endpoint=endpoint)
        return LateStream(stream, self.notice)


class LateStream:
    def __init__(self, stream: LocalWatchStream, notice: threading.Event) -> None:
        self.endpoint = stream.endpoint
        self.cancel = stream.cancel
        self._stream = stream
        self._notice = notice

    def __iter__(self) -> Iterator[Any]:
        try:
            yield from self._stream
        except errors.Unavailable:
            self._notice.wait(30)
            raise


@pytest.fixture
def late(cluster: LocalCluster, store: MetaStore) -> Iterator[MetaStore]:
    """A store that has seen a database which a restore of etcd has then removed, and has not noticed the restore."""
    strategy = LateStrategy(cluster)
    with MetaStore(strategy, cluster="prod", follower=IMPATIENT) as opened:
        opened.wait_live(10)
        backup = cluster.save()
        opened.create_database("lost")
        opened.execute(CreateShardGroup(database="lost", at=NOW))
        cluster.restore(backup)
        yield opened
        strategy.notice.set()


@pytest.mark.parametrize("commits_since", [0, 3], ids=["older generation", "newer generation"])
def test_nothing_is_committed_on_lost_data(
    cluster: LocalCluster, store: MetaStore, late: MetaStore, commits_since: int
) -> None:
    with MetaStore(LocalStrategy(cluster), cluster="prod") as other:  # opened after the restore, so it sees none
        other.wait_live(10)
        for number in range(commits_since):
            other.create_database(f"other{number}")
        before = list_records(other.read_consistent())
        with pytest.raises(errors.ClusterRestored):
            late.execute(CreateShardGroup(database="lost", at=NOW + 90 * DAY))
        assert list_records(other.read_consistent()) == before


@pytest.mark.parametrize("commits_since", [0, soak(1), 2, 3])
def test_a_late_store_does_not_take_the_id_counters_back(
    cluster: LocalCluster, store: MetaStore, late: MetaStore, commits_since: int
) -> None:
    """In one of the cases, the acceptance writes the counters at the revision at which ``late`` last wrote them."""
    with MetaStore(LocalStrategy(cluster), cluster="prod") as other:
        other.wait_live(10)
        for number in range(commits_since):
            other.execute(SetReadOnly(read_only=number % 2 == 0))
        other.accept_restore()
        other.execute(SetReadOnly(read_only=False))
        with pytest.raises(errors.ClusterRestored):
            late.execute(CreateShardGroup(database="lost", at=NOW + 90 * DAY))
        assert other.create_shard_group("kept", "autogen", NOW).shards[0].id > ID_MARGIN


@pytest.mark.parametrize("commits_since", [0, 1, 2, 3])
def test_consistent_read_never_returns_lost_data(
    cluster: LocalCluster, store: MetaStore, late: MetaStore, commits_since: int
) -> None:
    with MetaStore(LocalStrategy(cluster), cluster="prod") as other:
        other.wait_live(10)
        for number in range(commits_since):
            other.create_database(f"other{number}")
    with pytest.raises(errors.ClusterRestored):
        late.read_consistent(30)


@pytest.mark.long
@pytest.mark.parametrize("commits_since", [0, soak(1), 3])
def test_consistent_read_through_an_agent_never_returns_lost_data(
    cluster: LocalCluster, store: MetaStore, commits_since: int
) -> None:
    """The agent has not noticed the restore."""
    strategy = LateStrategy(cluster)
    with (
        MetaStore(strategy, cluster="prod", follower=IMPATIENT) as own,
        serve_agent(own) as agent,
        MetaStore(AgentStrategy(agent.address), cluster="prod") as client,
    ):
        own.wait_live(10)
        client.wait_live(10)
        backup = cluster.save()
        own.create_database("lost")
        client.wait_for(lambda snapshot: snapshot.find_database("lost"), timeout=10)
        cluster.restore(backup)
        with MetaStore(LocalStrategy(cluster), cluster="prod") as other:
            other.wait_live(10)
            for number in range(commits_since):
                other.create_database(f"other{number}")
        with pytest.raises((errors.ClusterRestored, errors.Unavailable)):
            client.read_consistent(30)
        strategy.notice.set()


def test_same_records_can_be_written_again_after_an_accepted_restore(cluster: LocalCluster, store: MetaStore) -> None:
    lose_three_databases(cluster, store)
    store.accept_restore()
    for number in range(3):
        store.create_database(f"lost{number}")


def lose_three_databases(cluster: LocalCluster, store: MetaStore) -> None:
    """Create three databases, then restore etcd to the state before."""
    backup = cluster.save()
    for number in range(3):
        store.create_database(f"lost{number}")
    cluster.restore(backup)
    store.wait_for(lambda snapshot: snapshot.find_database("lost0") is None, timeout=10)


def test_restore_refuses_writes_and_shows_the_restored_data(cluster: LocalCluster, store: MetaStore) -> None:
    before = store.snapshot()
    lose_three_databases(cluster, store)
    after = store.snapshot()
    assert before.position.epoch != after.position.epoch
    assert [database.name for database in after.databases()] == ["kept"]
    assert isinstance(store.freshness().problem, errors.ClusterRestored)
    with pytest.raises(errors.ClusterRestored, match="accept-restore"):
        store.create_database("more")
    assert store.snapshot().find_database("more") is None


def test_ids_and_generations_continue_above_the_lost_ones(cluster: LocalCluster, store: MetaStore) -> None:
    lost_generation, lost_id = 5, 4
    lose_three_databases(cluster, store)
    outcome = store.accept_restore()
    assert outcome.generation is not None
    assert outcome.generation > lost_generation
    assert store.create_database("more").id > lost_id
    assert not isinstance(store.freshness().problem, errors.ClusterRestored)
    store.wait_live(10)  # The watch that the restore has ended may be noticed only now.
    assert store.freshness().problem is None


def test_new_store_accepts_a_restore_with_given_margins(cluster: LocalCluster, store: MetaStore) -> None:
    lose_three_databases(cluster, store)
    with MetaStore(LocalStrategy(cluster), cluster="prod") as late:
        late.wait_live(10)
        outcome = late.accept_restore(id_margin=1000, generation=700)
        assert outcome.generation == 701
        assert late.create_database("more").id > 1000
    # The first store sees the new epoch in the cluster record, and allows writes again.
    store.wait_for(lambda snapshot: snapshot.find_database("more") is not None, timeout=10)
    store.create_database("again")


def test_waiting_for_a_revision_starts_again_after_a_restore(cluster: LocalCluster, store: MetaStore) -> None:
    """After a restore, etcd uses the same revisions again. Waiting for one must not end because of the lost commits."""
    waiters = store._cache.waiters
    before, new = threading.Lock(), threading.Lock()
    seen: list[bool] = []

    def on_publication(publication: Publication) -> None:
        if publication.snapshot.restores:
            assert store.snapshot() is publication.snapshot
            revision = publication.snapshot.revision + 1
            seen.append(waiters.wait(revision, deadline=0.0))
            new.acquire()
            waiters.release_at(revision, new)

    end = store.internal.tap(on_publication)
    before.acquire()
    waiters.release_at(1_000_000, before)
    lose_three_databases(cluster, store)
    assert before.acquire(timeout=10), "a thread that waited before the restore is woken"
    end()
    assert seen == [False]
    assert new.locked(), "a thread that waits for a new revision is not woken too early"
    store.accept_restore()
    assert new.acquire(timeout=10)


def test_first_epoch_does_not_end_the_waiting() -> None:
    """If several clients initialise a cluster, one may wait for its commit before its cache has the first one."""
    with MetaStore(LocalStrategy(), cluster="prod") as store:
        store.wait_live(10)
        due = threading.Lock()
        due.acquire()
        store._cache.waiters.release_at(store.snapshot().revision + 20, due)
        store.init_cluster()
        assert due.locked()
        for number in range(20):
            store.create_database(f"db{number}")
        assert due.acquire(timeout=10)


def test_accepting_a_restore_changes_the_epoch_in_the_cluster_record(cluster: LocalCluster, store: MetaStore) -> None:
    lose_three_databases(cluster, store)
    prepared = store.plan(store.internal.acceptance().command)
    assert {write.key for write in prepared.writes if hasattr(write, "key")} >= {b"state/cluster", b"ids/database"}
    before = store.snapshot().cluster
    store.accept_restore()
    after = store.snapshot().cluster
    assert before is not None
    assert after is not None
    assert before.epoch != after.epoch
    assert before.cluster_id == after.cluster_id


def test_read_only_cluster_refuses_all_writers(cluster: LocalCluster, store: MetaStore) -> None:
    store.set_read_only(True)
    with MetaStore(LocalStrategy(cluster), cluster="prod") as other:
        other.wait_live(10)
        seen = list_records(other.snapshot())
        with pytest.raises(errors.ReadOnly):
            other.create_database("more")
        assert list_records(other.read_consistent()) == seen
        assert not store.set_read_only(True).changed
        store.set_read_only(False)
        other.wait_for(lambda snapshot: snapshot.cluster is not None and not snapshot.cluster.read_only, timeout=10)
        other.create_database("more")


def test_consistent_read_of_an_emptied_etcd_is_refused(cluster: LocalCluster, store: MetaStore) -> None:
    cluster.restore(LocalCluster().save())
    with pytest.raises(errors.ClusterDestroyed):
        store.read_consistent()
    assert store.snapshot().find_database("kept") is not None


def test_each_restore_of_one_backup_has_positions_of_its_own(cluster: LocalCluster, store: MetaStore) -> None:
    backup, epochs = cluster.save(), set()
    for _ in range(2):
        store.create_database("lost")
        cluster.restore(backup)
        store.wait_for(lambda snapshot: snapshot.find_database("lost") is None, timeout=10)
        epochs.add(store.snapshot().position.epoch)
        store.accept_restore()
    assert len(epochs) == 2


def test_a_consistent_read_names_the_revisions_of_a_restore_in_words(late: MetaStore) -> None:
    with pytest.raises(errors.ClusterRestored) as refusal:
        late.read_consistent()
    assert re.search(
        r": etcd's last commit is at revision \d+, but it had another one at revision \d+$", refusal.value.message
    )
