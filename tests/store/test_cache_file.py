"""The cache file: starting a store while etcd is unreachable (failure mode F15)."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.cache.diff import list_records
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.store import FollowerState
from etcdmeta.store.cache_file import load_snapshot, save_snapshot
from tests.sizes import soak


def open_store(cluster: LocalCluster, path: Path, *, etcd_away: bool = False) -> MetaStore:
    strategy = LocalStrategy(cluster)
    if etcd_away:
        strategy.disconnect()
    return MetaStore(strategy, cluster="prod", cache_file=path)


@pytest.fixture
def cluster() -> LocalCluster:
    return LocalCluster()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "metadata.cache"


@pytest.fixture
def saved_records(cluster: LocalCluster, path: Path) -> list[tuple[bytes, bytes, int, int]]:
    """The records in the cache file of a store that was closed."""
    with open_store(cluster, path) as store:
        store.wait_live(10)
        for number in range(3):
            store.add_node(f"n{number}:1")
        store.create_database("metrics", duration="30d", replicas=2)
        store.create_shard_group("metrics", "", at=1_795_000_000_000_000_000)
        return list_records(store.snapshot())


def test_store_serves_the_cache_file_while_etcd_is_away(
    cluster: LocalCluster, path: Path, saved_records: list[tuple[bytes, bytes, int, int]]
) -> None:
    with open_store(cluster, path, etcd_away=True) as store:
        store._wait_usable(0.2)
        assert list_records(store.snapshot()) == saved_records
        assert store.snapshot().policy("metrics").group_at(1_795_000_000_000_000_000) is not None
        fresh = store.freshness()
        assert fresh.state is FollowerState.STALE
        assert 0 < fresh.age < 60
        with pytest.raises(errors.Unavailable):
            store.create_database("more")


def test_store_continues_from_the_cache_file(
    cluster: LocalCluster, path: Path, saved_records: list[tuple[bytes, bytes, int, int]]
) -> None:
    with MetaStore(LocalStrategy(cluster), cluster="prod") as other:
        other.wait_live(10)
        other.create_database("meanwhile")
    with open_store(cluster, path, etcd_away=True) as store:  # otherwise it could catch up before the next line
        since = store.snapshot()
        store.strategy.reconnect()
        store.wait_live(10)
        assert store.read_consistent().find_database("meanwhile") is not None
        names = [change.where for change in store.changes(since=since, timeout=0) if change.kind == "database"]
        assert names == ["meanwhile"]


def test_restore_of_etcd_is_noticed_with_the_cache_file(
    cluster: LocalCluster, path: Path, saved_records: list[tuple[bytes, bytes, int, int]]
) -> None:
    with MetaStore(LocalStrategy(cluster), cluster="prod") as other:
        other.wait_live(10)
        backup = cluster.save()
    with open_store(cluster, path) as store:
        store.wait_live(10)
        store.create_database("lost")
    cluster.restore(backup)
    with open_store(cluster, path) as store:
        store.wait_for(lambda snapshot: snapshot.restores, timeout=10)
        assert isinstance(store.freshness().problem, errors.ClusterRestored)
    # The restored data was not saved, so the next start notices the restore as well.
    with open_store(cluster, path) as store:
        store.wait_for(lambda snapshot: snapshot.restores, timeout=10)


def test_cache_file_is_private(path: Path, saved_records: list[tuple[bytes, bytes, int, int]]) -> None:
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert [entry.name for entry in path.parent.iterdir()] == [path.name]


@pytest.mark.parametrize("at", [0, soak(1), soak(40), 200, soak(-1)])
def test_store_starts_with_a_damaged_cache_file(
    cluster: LocalCluster, path: Path, saved_records: list[tuple[bytes, bytes, int, int]], at: int
) -> None:
    damaged = bytearray(path.read_bytes())
    damaged[at] ^= 0xFF
    path.write_bytes(damaged)
    assert load_snapshot(path, "prod") is None
    with open_store(cluster, path) as store:
        store.wait_live(10)
        assert list_records(store.snapshot()) == saved_records


def test_cache_file_of_another_cluster_is_refused(
    path: Path, saved_records: list[tuple[bytes, bytes, int, int]]
) -> None:
    with pytest.raises(errors.ConfigurationInvalid, match="'prod'"):
        load_snapshot(path, "other")


def test_failed_write_keeps_the_old_cache_file(
    cluster: LocalCluster, path: Path, saved_records: list[tuple[bytes, bytes, int, int]]
) -> None:
    cached = load_snapshot(path, "prod")
    assert cached is not None
    with pytest.raises(OSError, match="No such file"):
        save_snapshot(path.parent / "nowhere" / "file", "prod", cached.snapshot, age=0.0)
    again = load_snapshot(path, "prod")
    assert again is not None
    assert list_records(again.snapshot) == saved_records
