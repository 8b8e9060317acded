"""Which state a recovery restores, what it refuses, and that it can be interrupted anywhere."""

from __future__ import annotations

import itertools
import time

import pytest

from etcdmeta.backup import restore as restore_module
from etcdmeta.backup.create import write_backup
from etcdmeta.backup.recover import plan_recovery, recover_cluster
from etcdmeta.backup.restore import restore_backup
from etcdmeta.backup.sources import RecoverySource, ask_agents, read_source
from etcdmeta.commands.cluster import SetReadOnly
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.commands.restore import AnnounceRestore
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.errors import (
    InvalidInput,
    NodeExists,
    NodeIdentityRefused,
    NotFound,
    OutcomeUnknown,
    PrefixNotEmpty,
    Refused,
)
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_id_counter
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Delete, Put, Transaction
from etcdmeta.store import MetaStore, new_operation_id
from etcdmeta.store.cache_file import save_snapshot
from etcdmeta.store.command_methods import join_command
from etcdmeta.store.ledger import encode_void_by_id
from etcdmeta.testing import local_store
from etcdmeta.testing.stores import serve_agent
from tests.backup.sample_cluster import fill_cluster, read_records, visible_lists
from tests.importing.crashing_strategy import CrashingStrategy, CrashPoint, ProcessKilled
from tests.sizes import soak

KEYSPACE = Keyspace("default")


def cache_of(store, path):
    save_snapshot(path, store.cluster_name, store.snapshot(), age=0)
    return read_source(path, store.cluster_name)


def backup_of(store, path):
    write_backup(store, path, now=time.time_ns())
    return read_source(path, store.cluster_name)


def recover(strategy, sources, directory, keyspace=KEYSPACE, **options):
    plan = plan_recovery(strategy, keyspace, sources, **options)
    return recover_cluster(strategy, keyspace, plan, save_to=directory, actor="test", now=time.time_ns())


def open_store(etcd):
    return local_store(LocalStrategy(etcd), init=False)


def verdicts(plan):
    return [str(verdict) for _, verdict in plan.sources]


def write(strategy, *writes):
    strategy.transact(Transaction((), writes), deadline=time.monotonic() + 30)


@pytest.fixture(scope="module")
def lost(tmp_path_factory):
    """A backup, and two later caches. After the backup, one password was changed and one user created anew."""
    directory = tmp_path_factory.mktemp("lost")
    with local_store() as store:
        fill_cluster(store)
        backup = backup_of(store, directory / "backup")
        store.set_password("zoe", "changed")
        store.drop_user("ann")
        older = cache_of(store, directory / "older")
        store.create_user("ann", "another ann")
        return backup, older, cache_of(store, directory / "newest"), backup_of(store, directory / "last backup")


def test_the_newest_state_is_restored_with_the_history_of_the_backup(lost, tmp_path):
    backup, older, newest, _ = lost
    for sources in itertools.permutations((backup, older, newest)):
        plan = plan_recovery(LocalStrategy(LocalCluster()), KEYSPACE, sources)
        assert (plan.chosen, sorted(verdicts(plan))) == (newest, ["chosen", "older", "older"])
    etcd = LocalCluster()
    assert recover(LocalStrategy(etcd), sources, tmp_path).saved is None
    with open_store(etcd) as store:
        assert visible_lists(store.snapshot()) == visible_lists(newest.state.snapshot)
        assert store.snapshot().generation == newest.generation + 1
        assert len(list(store.history(limit=None))) == backup.generation + 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("given", "old_passwords", "need_password", "password"),
    [
        ((2,), True, ["zoe", 'O\'Hara "q"', "ann"], None),
        ((0,), False, ["zoe", "ann", 'O\'Hara "q"'], None),
        ((0,), True, [], "password of zoe"),
        soak((0, 2), False, ["zoe", 'O\'Hara "q"', "ann"], None),
        ((0, 2), True, ["ann"], "password of zoe"),
        soak((0, 2, 3), False, [], "changed"),
        ((0, 2, 3), True, [], "changed"),
    ],
)
def test_passwords(lost, tmp_path, given, old_passwords, need_password, password):
    etcd, sources = LocalCluster(), [lost[index] for index in given]
    plan = plan_recovery(LocalStrategy(etcd), KEYSPACE, sources, old_passwords=old_passwords)
    assert plan.need_password == need_password
    assert "$2a$" not in repr(plan)
    recover(LocalStrategy(etcd), sources, tmp_path, old_passwords=old_passwords)
    with open_store(etcd) as store:
        assert store.verify_password("zoe", password or "password of zoe") is bool(password)


def test_an_operation_whose_ledger_entry_is_lost_is_not_committed_again(meta_store, tmp_path):
    kept, lost, joining = (new_operation_id() for _ in range(3))
    meta_store.execute(CreateDatabase(name="kept"), operation_id=kept)
    backup = backup_of(meta_store, tmp_path / "backup")
    meta_store.execute(CreateDatabase(name="dropped"), operation_id=lost)
    meta_store.drop_database("dropped")
    recover(LocalStrategy(etcd := LocalCluster()), [backup, cache_of(meta_store, tmp_path / "cache")], tmp_path)
    write(LocalStrategy(etcd), Put(KEYSPACE.absolute(keys.ledger(lost)), encode_void_by_id(lost)))
    with (
        open_store(etcd) as direct,
        serve_agent(direct) as agent,
        MetaStore.open(f"agent://{agent.address}", timeout=60) as delegating,
    ):
        for store in (direct, delegating):
            assert store.execute(CreateDatabase(name="kept"), operation_id=kept).changed
            with pytest.raises(OutcomeUnknown, match="recovered"):
                store.execute(CreateDatabase(name="dropped"), operation_id=lost)
            with pytest.raises(OutcomeUnknown, match="recovered"):
                store.outcome(lost)
        assert direct.execute(join_command("waited:8088", b"a" * 32, {}), operation_id=joining).changed
        assert [database.name for database in direct.snapshot().databases()] == ["kept"]


def test_an_agent_that_sends_only_its_generation_shows_what_is_lost(lost):
    backup, _, newest, _ = lost
    sources = [backup, RecoverySource("old:8188", generation=newest.generation)]
    plan = plan_recovery(LocalStrategy(LocalCluster()), KEYSPACE, sources)
    assert f"had reached generation {newest.generation}" in plan.warnings[0]
    assert len(plan.need_password) == 3


def test_an_agent_of_another_cluster_is_no_source(meta_store):
    with serve_agent(meta_store) as agent:
        (source,) = ask_agents(meta_store.strategy, Keyspace("other"), [agent.address], timeout=30)
    assert (source.state, source.generation) == (None, None)
    assert "belongs to cluster 'default'" in source.problem


def block_writes(etcd):
    with open_store(etcd) as store:
        store.execute(SetReadOnly(read_only=True))


@pytest.mark.long
@pytest.mark.parametrize("crash_point", [CrashPoint.BEFORE, CrashPoint.ANSWER_LOST])
def test_an_interrupted_recovery_is_repeated(lost, tmp_path, crash_point, monkeypatch):
    """The passwords and the highest ids are only in the cluster that the first attempt deletes."""
    monkeypatch.setattr(restore_module, "TRANSACTION_RECORDS", 30)
    monkeypatch.setattr(restore_module, "_RETRY_INTERVAL", 0.0)
    backup, _, newest, _ = lost
    options = {"choose": newest.name, "old_passwords": True, "id_margin": 10}
    for at in itertools.count():
        etcd = LocalCluster()
        recover(LocalStrategy(etcd), [backup], tmp_path, id_margin=1000, old_passwords=True)
        block_writes(etcd)
        crashing = CrashingStrategy(etcd, at, crash_point)
        try:
            result = recover(crashing, [newest], tmp_path, **options)
        except ProcessKilled:
            result = recover(LocalStrategy(etcd), [newest], tmp_path, **options)
        assert visible_lists(read_source(result.saved, "default").state.snapshot) == visible_lists(
            backup.state.snapshot
        )
        with open_store(etcd) as store:
            assert visible_lists(store.snapshot()) == visible_lists(newest.state.snapshot)
            assert keys.secret(store.snapshot().user("zoe").id) in read_records(store.strategy, KEYSPACE)
            assert store.add_node("new:8088").id == 4 + 1000 + 10 + 1
        if crashing.count <= at:
            break
    assert at > 4


def test_a_recovery_continues_without_the_backup_that_its_first_attempt_saved(lost, tmp_path):
    """The first attempt may have run on another machine."""
    backup, _, newest, _ = lost
    recover(LocalStrategy(etcd := LocalCluster()), [backup], tmp_path)
    block_writes(etcd)
    with pytest.raises(ProcessKilled):
        recover(CrashingStrategy(etcd, 1, CrashPoint.BEFORE), [newest], tmp_path, choose=newest.name)
    (saved,) = tmp_path.glob("*.backup")
    saved.unlink()
    plan = plan_recovery(LocalStrategy(etcd), KEYSPACE, [newest])
    assert verdicts(plan) == ["chosen", "no answer"]
    assert "saved by an interrupted recovery" in plan.sources[1][0].problem


def test_an_announced_restore_is_not_recovered_from_sources_that_add_nothing(meta_store, tmp_path):
    meta_store.create_database("metrics")
    cache, epoch = cache_of(meta_store, tmp_path / "cache"), meta_store.snapshot().cluster.epoch
    meta_store.execute(AnnounceRestore(epoch=epoch, lost_epochs=(), generation=9, highest={}))
    plan = plan_recovery(meta_store.strategy, meta_store.keyspace, [cache])
    assert "accept-restore" in plan.refusal.remedy


def test_nothing_is_replaced_without_a_backup_of_it(lost, tmp_path):
    backup, _, newest, _ = lost
    strategy = LocalStrategy(etcd := LocalCluster())
    recover(strategy, [backup], tmp_path)
    block_writes(etcd)
    assert verdicts(plan_recovery(strategy, KEYSPACE, [newest])) == ["given up", "newest"]
    plan = plan_recovery(strategy, KEYSPACE, [newest], choose=newest.name)
    with pytest.raises(InvalidInput, match="cannot write"):
        recover_cluster(strategy, KEYSPACE, plan, save_to=tmp_path / "missing", actor="test", now=1)
    with open_store(etcd) as store:
        store.execute(SetReadOnly(read_only=False))
        store.create_database("meanwhile")
    block_writes(etcd)
    before = read_records(strategy, KEYSPACE)
    with pytest.raises(Refused, match="has changed since"):
        recover_cluster(strategy, KEYSPACE, plan, save_to=tmp_path, actor="test", now=1)
    assert read_records(strategy, KEYSPACE) == before


@pytest.mark.parametrize("deleted", [[keys.CLUSTER], [keys.GENERATION], [keys.CLUSTER, keys.GENERATION]])
def test_the_remains_of_a_cluster_are_replaced(tmp_path, deleted):
    with local_store(LocalStrategy(etcd := LocalCluster())) as store:
        store.create_database("metrics")
        cache = cache_of(store, tmp_path / "cache")
    write(LocalStrategy(etcd), *(Delete(KEYSPACE.absolute(key)) for key in deleted))
    result = recover(LocalStrategy(etcd), [cache], tmp_path)
    assert read_source(result.saved, "default").state.snapshot.database("metrics")
    with open_store(etcd) as store:
        assert store.snapshot().database("metrics")


def test_another_cluster_under_the_same_name_is_replaced_only_by_choice(lost, tmp_path):
    newest = lost[2]
    with local_store(LocalStrategy(etcd := LocalCluster())):
        pass
    with pytest.raises(Refused, match="a healthy cluster"):
        recover(LocalStrategy(etcd), [newest], tmp_path, choose=newest.name)
    block_writes(etcd)
    with pytest.raises(Refused, match="different clusters"):
        recover(LocalStrategy(etcd), [newest], tmp_path)
    assert recover(LocalStrategy(etcd), [newest], tmp_path, choose=newest.name).saved


def test_what_another_cluster_has_lost_says_nothing_about_the_chosen_one(lost, etcd_store):
    _, _, newest, last_backup = lost
    epoch = etcd_store.snapshot().cluster.epoch
    etcd_store.execute(AnnounceRestore(epoch=epoch, lost_epochs=(), generation=newest.generation + 100, highest={}))
    plan = plan_recovery(etcd_store.strategy, etcd_store.keyspace, [newest, last_backup], choose=newest.name)
    assert verdicts(plan) == ["chosen", "newest", "other cluster"]
    assert (plan.warnings, plan.need_password) == ([], [])


@pytest.mark.long
def test_writes_to_a_restored_etcd_are_a_fork(etcd_cluster_factory, tmp_path):
    """etcd loses two commits. Then it gets none, fewer, as many or more."""
    etcd = etcd_cluster_factory(1)
    stores = [MetaStore.open(etcd.endpoints, cluster=f"c{count}", timeout=60) for count in range(4)]
    for store in stores:
        store.init_cluster()
    etcd.snapshot(tmp_path / "etcd.db")
    caches = []
    for store in reversed(stores):
        with store:
            store.create_database("a")
            store.create_database("b")
            caches.insert(0, cache_of(store, tmp_path / store.cluster_name))
    etcd.restore(tmp_path / "etcd.db")
    for count, cache in enumerate(caches):
        with MetaStore.open(etcd.endpoints, cluster=f"c{count}", timeout=60) as store:
            for number in range(count):
                store.add_node(f"h{number}:8088")
            store.execute(SetReadOnly(read_only=True))
            plan = plan_recovery(store.strategy, store.keyspace, [cache])
            assert verdicts(plan) == (["forked", "forked"] if count else ["chosen", "older"])
            assert ("--choose" in str(plan.refusal)) is bool(count)
            recover(store.strategy, [cache], tmp_path, store.keyspace, choose=cache.name, id_margin=0)
        with MetaStore.open(etcd.endpoints, cluster=f"c{count}", timeout=60) as store:
            assert [database.name for database in store.snapshot().databases()] == ["a", "b"]
            assert store.add_node("new:8088").id == count + 1


def test_taking_back_a_restore_names_the_shards_that_were_created_since(lost, tmp_path):
    backup, _, newest, _ = lost
    recover(strategy := LocalStrategy(etcd := LocalCluster()), [backup], tmp_path)
    with open_store(etcd) as store:
        store.create_database("since", shards_per_group=1)
        (shard,) = store.create_shard_group("since", "", 0).shards
    block_writes(etcd)

    unchosen = plan_recovery(strategy, KEYSPACE, [newest])
    chosen = plan_recovery(strategy, KEYSPACE, [newest], choose=newest.name)

    assert "--choose" in unchosen.refusal.remedy
    assert f"the chosen source lacks 1 shard that etcd has: {shard.id};" in chosen.warnings[-1]


def test_bad_input_changes_nothing(lost, tmp_path):
    strategy, newest = LocalStrategy(LocalCluster()), lost[2]
    with pytest.raises(Refused, match="no agent and no file"):
        recover(strategy, [RecoverySource("down:8188", problem="no answer")], tmp_path)
    with pytest.raises(NotFound, match="typo"):
        recover(strategy, [newest], tmp_path, choose="typo")
    with pytest.raises(InvalidInput, match="margin"):
        recover(strategy, [newest], tmp_path, id_margin=-1)
    assert read_records(strategy, KEYSPACE) == {}
    for source in (lost[0], newest):
        path = tmp_path / source.name
        with pytest.raises(InvalidInput, match="belongs to cluster 'default'"):
            read_source(path, "other")
        content = path.read_bytes()
        for damaged in (b"", b"[]\n", b"[" * 100_000, content[:-1], content.replace(b"metrics", b"matrics")):
            (tmp_path / "damaged").write_bytes(damaged)
            with pytest.raises(InvalidInput):
                read_source(tmp_path / "damaged", "default")


# --- Restoring a backup while processes run


def test_what_running_processes_write_does_not_prevent_a_restore(meta_store, tmp_path):
    backup = write_backup(meta_store, tmp_path / "backup", now=1)
    strategy, operation = LocalStrategy(etcd := LocalCluster()), new_operation_id()
    lease = strategy.grant_lease(600, deadline=time.monotonic() + 30)
    for keyspace in (KEYSPACE, Keyspace("other")):
        write(
            strategy,
            Put(keyspace.absolute(b"lead/plans"), b"", lease),
            Put(keyspace.absolute(keys.id_counter("node")), encode_id_counter(5)),
            Put(keyspace.absolute(keys.ledger(operation)), encode_void_by_id(operation)),
        )
    with pytest.raises(PrefixNotEmpty, match="backup of another cluster"):
        restore_backup(strategy, Keyspace("other"), backup, source="b", actor="test", now=1)
    restore_backup(strategy, KEYSPACE, backup, source="b", actor="test", now=1)
    with open_store(etcd) as store:
        assert store.add_node("new:8088").id == 100_006


def test_only_an_id_that_the_restore_has_skipped_can_be_claimed(lost, tmp_path):
    recover(LocalStrategy(etcd := LocalCluster()), [lost[0]], tmp_path, id_margin=10)
    with open_store(etcd) as store:

        def join(host, secret, node_id):
            cluster_id = store.snapshot().cluster.cluster_id
            return store.execute(join_command(host, secret * 32, {}, node_id=node_id, cluster_id=cluster_id))

        with pytest.raises(NodeIdentityRefused):
            join("late:8088", b"a", 15)
        with pytest.raises(NodeExists):
            join("h1:8088", b"a", 14)
        assert join("late:8088", b"a", 14).result["node_id"] == 14
        with pytest.raises(NodeIdentityRefused):
            join("late:8088", b"b", 14)
