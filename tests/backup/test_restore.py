"""A backup is restored exactly, and completely or not at all, even if the restore is interrupted."""

from __future__ import annotations

import itertools
import time
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from etcdmeta import admin
from etcdmeta.backup import restore as restore_module
from etcdmeta.backup.create import compare_with_backup, write_backup
from etcdmeta.backup.file import Backup
from etcdmeta.backup.restore import RestoreResult, abort_restore, read_unfinished_restore, restore_backup
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.errors import Fenced, NotFound, PrefixNotEmpty, Refused
from etcdmeta.model.epochs import ID_KINDS, ID_MARGIN
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_id_counter
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.pb.records_pb2 import IdCounter
from etcdmeta.store import MetaStore
from etcdmeta.testing import local_store
from tests.backup.sample_cluster import NOW, fill_cluster, read_records, read_store_records, visible_lists
from tests.importing.crashing_strategy import CrashingStrategy, CrashPoint, ProcessKilled
from tests.sizes import soak

if TYPE_CHECKING:
    from collections.abc import Iterator

    from etcdmeta.records.transaction import Transaction, TxnResult

TARGET = Keyspace("restored")
WRITTEN_BY_RESTORE = {keys.CLUSTER, keys.GENERATION}


@pytest.fixture(scope="module")
def source() -> Iterator[MetaStore]:
    with local_store() as store:
        fill_cluster(store)
        yield store


@pytest.fixture(scope="module")
def backup(source: MetaStore, tmp_path_factory: pytest.TempPathFactory) -> Backup:
    return write_backup(source, tmp_path_factory.mktemp("backups") / "b", now=NOW)


@pytest.fixture
def small_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Restores the small backup in many transactions."""
    monkeypatch.setattr(restore_module, "TRANSACTION_RECORDS", 20)
    monkeypatch.setattr(restore_module, "_RETRY_INTERVAL", 0.0)


def restore(strategy: LocalStrategy, backup: Backup) -> RestoreResult:
    return restore_backup(strategy, TARGET, backup, source="b", actor="test", now=NOW, retry_timeout=5.0)


def open_restored(cluster: LocalCluster) -> MetaStore:
    store = MetaStore(LocalStrategy(cluster), cluster=TARGET.cluster, timeout=30)
    try:
        store.wait_live()
    except BaseException:
        store.close()
        raise
    return store


def check_restored(cluster: LocalCluster, source: MetaStore, result: RestoreResult) -> None:
    """Compares every key, the order of every list, the id counters and the generation."""
    with open_restored(cluster) as store:
        old = {
            key: value for key, value in read_store_records(source).items() if not key.startswith(b"state/progress/")
        }
        new = read_store_records(store)
        for key in map(keys.id_counter, ID_KINDS):
            old[key] = encode_id_counter(IdCounter.FromString(old.get(key, b"")).highest + ID_MARGIN)
        added = {keys.ledger(result.operation_id)}
        assert new.keys() == old.keys() | added
        assert {key: value for key, value in new.items() if key not in WRITTEN_BY_RESTORE | added} == {
            key: value for key, value in old.items() if key not in WRITTEN_BY_RESTORE
        }
        before, after = source.snapshot(), store.snapshot()
        assert before.cluster is not None
        assert after.cluster is not None
        assert after.cluster.cluster_id == before.cluster.cluster_id
        assert after.cluster.epoch != before.cluster.epoch
        assert after.generation == before.generation + 1 == result.generation
        assert visible_lists(after) == visible_lists(before)
        old_history = [(entry.operation_id, entry.summary) for entry in source.history(limit=None)]
        *history, last = store.history(limit=None)
        assert [(entry.operation_id, entry.summary) for entry in history] == old_history
        assert (last.command, last.generation) == ("restore backup", result.generation)
        assert store.verify_password("zoe", "password of zoe")
        store.create_database("after")  # new ids continue from the old ones
        assert store.snapshot().database("after").id > max(view.id for view in before.databases())


def test_a_restored_cluster_is_the_same(source: MetaStore, backup: Backup) -> None:
    cluster = LocalCluster()
    result = restore(LocalStrategy(cluster), backup)
    with open_restored(cluster) as store:
        assert not compare_with_backup(store, backup).first_key
        store.drop_database("with space")
        difference = compare_with_backup(store, backup)
        assert len(difference.missing) >= 3
        assert difference.first_key == difference.missing[0]
        assert (difference.changed, difference.added) == ([], [])
    again = LocalCluster()
    check_restored(again, source, restore(LocalStrategy(again), backup))
    assert result.resumed_from == 0


@pytest.mark.long
@pytest.mark.parametrize("crash_point", [soak(CrashPoint.BEFORE), soak(CrashPoint.AFTER), CrashPoint.ANSWER_LOST])
@pytest.mark.usefixtures("small_transactions")
def test_an_interrupted_restore_is_continued(crash_point: CrashPoint, source: MetaStore, backup: Backup) -> None:
    for at in itertools.count():
        cluster = LocalCluster()
        crashing = CrashingStrategy(cluster, at, crash_point)
        if crash_point is CrashPoint.ANSWER_LOST:
            check_restored(cluster, source, restore(crashing, backup))
            if crashing.count <= at:
                break
            continue
        try:
            restore(crashing, backup)
            break
        except ProcessKilled:
            pass
        if keys.CLUSTER in read_records(LocalStrategy(cluster), TARGET):
            continue  # the last transaction was successful
        if any(key.startswith(keys.STATE_PREFIX) for key in read_records(LocalStrategy(cluster), TARGET)):
            with pytest.raises(PrefixNotEmpty, match="a backup is being restored"):
                open_restored(cluster)
        check_restored(cluster, source, restore(LocalStrategy(cluster), backup))
    assert at > 5


@pytest.mark.usefixtures("small_transactions")
def test_an_interrupted_restore_can_be_aborted(backup: Backup) -> None:
    for at in itertools.count():
        cluster = LocalCluster()
        try:
            restore(CrashingStrategy(cluster, at, CrashPoint.AFTER), backup)
            break
        except ProcessKilled:
            pass
        strategy = LocalStrategy(cluster)
        if keys.CLUSTER in read_records(strategy, TARGET):
            with pytest.raises(NotFound, match="there is no unfinished restore"):
                abort_restore(strategy, TARGET)
            break
        assert read_unfinished_restore(strategy, TARGET, float("inf"))[0].done > 0 or at == 0
        strategy.lose_answer()
        abort_restore(strategy, TARGET)
        assert read_records(strategy, TARGET) == {}
        with open_restored(cluster) as store:
            store.init_cluster()
    assert at > 5


@pytest.mark.usefixtures("small_transactions")
def test_a_follower_sees_nothing_until_the_restore_is_complete(source: MetaStore, backup: Backup) -> None:
    cluster = LocalCluster()
    with MetaStore(LocalStrategy(cluster), cluster=TARGET.cluster, timeout=30) as watcher:
        watcher.wait_live()
        published = []
        watcher.internal.tap(lambda publication: published.append(publication.snapshot))

        class CheckingStrategy(LocalStrategy):
            def transact(self, txn: Transaction, *, deadline: float) -> TxnResult:
                assert watcher.latest().cluster is None
                assert not watcher.latest().tables.databases
                return super().transact(txn, deadline=deadline)

        result = restore(CheckingStrategy(cluster), backup)
        complete = watcher.wait_for(lambda snapshot: snapshot.cluster is not None and snapshot)
        assert complete.generation == result.generation
        watcher.read_consistent()  # `wait_for` can see a snapshot before the listeners do
        watcher.wait_live()
        assert watcher.freshness().problem is None
        error_counters = ("distrust", "foreign", "gaps", "alarms", "destroyed", "restores")
        assert not any(watcher.counters()[name] for name in error_counters)
        visible = [snapshot for snapshot in published if snapshot.tables.databases or snapshot.tables.nodes]
        assert visible
        assert {snapshot.generation for snapshot in visible} == {result.generation}
        assert visible_lists(visible[0]) == visible_lists(source.snapshot())


@pytest.mark.usefixtures("small_transactions")
def test_only_one_backup_is_restored_at_a_time(backup: Backup, source: MetaStore, tmp_path: Path) -> None:
    cluster = LocalCluster()
    other = write_backup(source, tmp_path / "other", now=NOW + 1)
    with pytest.raises(ProcessKilled):
        restore(CrashingStrategy(cluster, 3, CrashPoint.AFTER), backup)
    strategy = LocalStrategy(cluster)
    with pytest.raises(Refused, match="there is an unfinished restore of"):
        restore(strategy, other)
    assert restore(strategy, backup).resumed_from > 40
    for path in (backup, other):
        with pytest.raises(PrefixNotEmpty):
            restore(strategy, path)


@pytest.mark.usefixtures("small_transactions")
@pytest.mark.parametrize("is_aborted", [False, True], ids=["continued", "aborted"])
def test_a_restore_stops_if_another_process_has_changed_it(backup: Backup, source: MetaStore, is_aborted: bool) -> None:
    cluster = LocalCluster()

    class PausedStrategy(LocalStrategy):
        count = 0

        def transact(self, txn: Transaction, *, deadline: float) -> TxnResult:
            self.count += 1
            if self.count == 4:
                if is_aborted:
                    abort_restore(LocalStrategy(cluster), TARGET)
                else:
                    with pytest.raises(ProcessKilled):
                        restore(CrashingStrategy(cluster, 2, CrashPoint.AFTER), backup)
            return super().transact(txn, deadline=deadline)

    with pytest.raises(Fenced):
        restore(PausedStrategy(cluster), backup)
    check_restored(cluster, source, restore(LocalStrategy(cluster), backup))


@pytest.mark.long
@pytest.mark.usefixtures("small_transactions")
def test_a_delayed_transaction_has_no_effect(backup: Backup, source: MetaStore) -> None:
    """A transaction is sent again, because there is no answer. Then the first copy arrives."""
    for at in range(1, 5):
        cluster = LocalCluster()
        strategy = LocalStrategy(cluster)
        held = LocalStrategy(cluster)

        class DelayingStrategy(LocalStrategy):
            count = 0

            def transact(
                self, txn: Transaction, *, deadline: float, held: LocalStrategy = held, at: int = at
            ) -> TxnResult:
                self.count += 1
                if self.count == at + 1:
                    held.hold_request()
                    return held.transact(txn, deadline=deadline)
                if self.count == at + 3:
                    assert [result.succeeded for result in held.release()] == [False]
                return super().transact(txn, deadline=deadline)

        check_restored(cluster, source, restore(DelayingStrategy(cluster), backup))
        strategy.close()


def test_a_prefix_with_any_key_is_refused(backup: Backup) -> None:
    for key in (b"lead/retention", b"state/zzz", b"ids/node"):
        cluster = LocalCluster()
        strategy = LocalStrategy(cluster)
        from etcdmeta.records.transaction import Put, Transaction

        strategy.transact(Transaction((), (Put(TARGET.absolute(key), b"x"),)), deadline=float("inf"))
        with pytest.raises(PrefixNotEmpty):
            restore(strategy, backup)
        assert read_records(strategy, TARGET) == {key: b"x"}


def test_lists_keep_their_order_of_creation(tmp_path: Path) -> None:
    """Ids are reserved before they are used, so a database that was created later can have the lower id."""
    from etcdmeta.commands.database import CreateDatabase

    with local_store() as store:
        reserver = store._committer._thread._ids  # type: ignore[attr-defined]
        first = reserver.reserve({"database": 1, "policy": 1}, deadline=time.monotonic() + 9)
        store.create_database("higher id")
        for kind, ids in first.items():
            reserver._counters[kind].reserved[:0] = ids  # used for the next database
        store.execute(CreateDatabase(name="lower id"))
        assert [view.name for view in store.snapshot().databases()] == ["higher id", "lower id"]
        cluster = LocalCluster()
        restore(LocalStrategy(cluster), write_backup(store, tmp_path / "b", now=NOW))
        with open_restored(cluster) as restored:
            assert [view.name for view in restored.snapshot().databases()] == ["higher id", "lower id"]


def test_a_later_node_cannot_return_at_another_spelling_of_a_taken_address(tmp_path) -> None:
    with local_store() as store:
        store.add_node("db-1:8088")
        backup = write_backup(store, tmp_path / "b", now=NOW)
        admin.remove(store, 1)
        store.add_node("DB-1.:8088")
        store.add_node("db-3:8088")
        known = [store.snapshot()]
    strategy = LocalStrategy(LocalCluster())
    assert restore_backup(strategy, TARGET, backup, source="b", actor="test", now=NOW, known=known).added_nodes == (3,)
