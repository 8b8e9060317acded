import pytest

from etcdmeta import admin
from etcdmeta.errors import InvalidInput, NodeUnavailable, PrefixNotEmpty, Refused
from etcdmeta.records.keys import prefix_end
from etcdmeta.records.transaction import DeleteRange
from tests.backup.test_recover import cache_of
from tests.hold.conftest import *  # noqa: F403 - fixtures
from tests.hold.restores import running, wait_kept
from tests.hold.test_kept_files import lose_changes
from tests.hold.test_merge import diverge, gated
from tests.sizes import soak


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


@pytest.mark.long
def test_an_incomplete_merge_is_an_error(site):
    diverge(site)
    with gated(site, 1), pytest.raises(NodeUnavailable, match="the merge is incomplete; n"):
        admin.merge(site.store, patience=0.1)
    with gated(site, 1, 2, 3):
        status = admin.merge(site.store)
    assert status.done == status.total > 0
