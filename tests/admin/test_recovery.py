import pytest

from etcdmeta import admin
from etcdmeta.errors import ClusterDestroyed, InvalidInput, PrefixNotEmpty, Refused
from etcdmeta.records.keys import prefix_end
from etcdmeta.records.transaction import DeleteRange, Transaction
from etcdmeta.testing import LocalCluster, LocalStrategy, local_store
from tests.backup.test_recover import cache_of
from tests.hold.conftest import *  # noqa: F403 - fixtures
from tests.hold.restores import running, wait_kept
from tests.hold.test_kept_files import lose_changes
from tests.sizes import soak
from tests.store.worlds import wait_until


@pytest.mark.parametrize("recovers", [soak(False), True], ids=["restore", "recover"])
def test_from_the_backup_to_the_release(site, tmp_path, recovers):
    backup, cache = str(tmp_path / "backup"), tmp_path / "cache"
    admin.backup(site.store, backup)
    site.store.create_database("later")
    cache_of(site.store, cache)
    for error, call in [
        (Refused, lambda: admin.backup(site.store, backup)),
        (InvalidInput, lambda: admin.prepare_restore(site.store, cache)),
        (PrefixNotEmpty, lambda: admin.prepare_restore(site.store, backup)),
        (Refused, lambda: admin.prepare_recovery(site.store, backup).run(tmp_path)),
    ]:
        with pytest.raises(error):
            call()
    site.store.close()
    prefix = site.world.keyspace.prefix
    site.world.commit(DeleteRange(prefix, prefix_end(prefix)))

    store = site.world.open()
    if recovers:
        recovery = admin.prepare_recovery(store, backup, cache)
        assert f"from {cache}" in recovery.review()[0]
        recovery.run(tmp_path)
    else:
        admin.prepare_restore(store, backup).run()
    release = admin.prepare_release(store)
    assert [db.name for db in store.snapshot().databases()] == ["d", "later"][: 1 + recovers]
    assert store.snapshot().is_held
    release.run()
    assert not store.snapshot().is_held


@pytest.mark.parametrize("is_begun", [True, False])
def test_a_store_warns_of_deleted_records_unless_its_own_recovery_deletes_them(tmp_path, caplog, is_begun):
    cluster = LocalCluster()

    def wait_for_deletion(*_):
        wait_until(lambda: isinstance(store.freshness().problem, ClusterDestroyed), "the store has seen the deletion")

    with local_store(LocalStrategy(cluster)) as store:
        store.create_database("d")
        store.set_read_only(True)
        saved = cluster.save()
        store.set_read_only(False)
        store.create_database("lost")
        cache_of(store, tmp_path / "cache")
    cluster.restore(saved)
    with local_store(LocalStrategy(cluster), init=False) as store:
        recovery = admin.prepare_recovery(store, tmp_path / "cache")
        caplog.clear()
        if is_begun:
            recovery.run(tmp_path, on_progress=wait_for_deletion)
            wait_until(lambda: store.latest().find_database("lost"), "the store follows the recovered cluster")
        else:
            with pytest.raises(InvalidInput):
                recovery.run(tmp_path / "cache" / "not a directory")
        assert [record.message for record in caplog.records if record.levelname == "WARNING"] == []

        prefix = store.keyspace.prefix
        deletion = Transaction((), (DeleteRange(prefix, prefix_end(prefix)),))
        store.strategy.transact(deletion, deadline=store.internal.deadline(60))
        wait_until(lambda: "was deleted from etcd" in caplog.text, "the store warns of another deletion")


@pytest.mark.long
def test_kept_files_are_given_up(site):
    created = lose_changes(site)
    admin.prepare_release(site.store).run()
    with running(site, 2) as disk:
        wait_kept(site, 2, 1, created)
        assert {item.node: item.kept for item in admin.kept_files(site.store)} == {1: None, 2: [1, created], 3: None}
        assert admin.prepare_file_release(site.store, shards=[]).run() == []
        change = admin.prepare_file_release(site.store, "n2:1", shards=[created])
        assert "only copy of points of 1 shard" in change.review()[0]
        change.run()
        assert disk.settled() == {1}
