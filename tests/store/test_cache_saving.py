"""When the cache file is written, and the changes file that continues a large one."""

import hashlib
import itertools
import json
import shutil

import pytest

from etcdmeta import MetaStore
from etcdmeta.backup.sources import read_source
from etcdmeta.cache.diff import list_records
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.errors import InvalidInput
from etcdmeta.records import keys
from etcdmeta.records.codec import SCHEMA_VERSION
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.store import cache_file, cache_saver
from etcdmeta.store.cache_file import changes_file_of, load_snapshot, parse_cache_file
from etcdmeta.store.ledger import encode_generation
from tests.store.worlds import HOUR, new_deadline, require_schema, wait_until


@pytest.fixture
def path(tmp_path):
    return tmp_path / "picture.cache"


@pytest.fixture
def store(path, monkeypatch):
    monkeypatch.setattr(cache_saver, "SAVE_INTERVAL_SECONDS", 3600.0)
    monkeypatch.setattr(cache_saver, "_MAX_PAUSE_SECONDS", 0.001)
    with MetaStore(LocalStrategy(LocalCluster()), cluster="prod", cache_file=path) as store:
        store.wait_live(10)
        yield store


@pytest.fixture
def large(monkeypatch):
    """Every cache file counts as large."""
    monkeypatch.setattr(cache_saver, "SMALL_FILE_BYTES", 0)
    monkeypatch.setattr(cache_saver, "MAX_CHANGES_RATIO", 1000)


def create_group(store, path, hour):
    """Returns when the files have exactly the records of the store."""
    if store.snapshot().cluster is None:
        store.add_node("n1:1")
        # The first save is always whole. If it came after the group, the changes file would have no records.
        wait_until(path.exists, "the first snapshot is saved")
        store.create_database("d", group_duration="1h")
    store.create_shard_group("d", "autogen", hour * HOUR)
    expected = store.snapshot()

    def is_saved():
        parsed = parse_cache_file(path.read_bytes(), changes_file_of(path)) if path.exists() else None
        return parsed is not None and not parsed.warning and parsed.cached.snapshot.revision == expected.revision

    wait_until(is_saved, "the group is saved")
    saved = load_snapshot(path, "prod").snapshot
    assert (list_records(saved), saved.generation) == (list_records(expected), expected.generation)


def test_the_first_snapshot_and_each_new_group_are_saved_at_once(store, path):
    store.add_node("n1:1")
    wait_until(path.exists, "the first snapshot is saved")
    store.create_database("d", group_duration="1h")
    for hour in range(3):
        create_group(store, path, hour)
    assert not changes_file_of(path).exists(), "a small file is complete by itself"


def test_the_first_admin_is_saved_at_once(store, path):
    """Otherwise a node that crashes, and starts without etcd, would ask for no login."""
    create_group(store, path, 0)
    store.create_user("ann", "pw")
    wait_until(lambda: load_snapshot(path, "prod").snapshot.find_user("ann"), "the user is saved")
    store.set_admin("ann", True)
    wait_until(lambda: load_snapshot(path, "prod").snapshot.user("ann").admin, "the admin is saved")


def test_a_large_file_is_continued_by_its_changes(large, store, path):
    create_group(store, path, 0)
    base = path.read_bytes()
    store.create_database("dropped")
    store.create_shard_group("dropped", "autogen", 0)
    create_group(store, path, 1)
    store.drop_database("dropped")
    store.add_node("n2:1")
    store.begin_copy(1, 1, 2)
    writes = {keys.node(2): b"\xff not a node", b"state/later/1": b"x", keys.GENERATION: encode_generation(1, [])}
    puts = tuple(Put(store.keyspace.absolute(key), value) for key, value in writes.items())
    store.fail_owner(1, 2, "disk full", attempt=1)
    store.strategy.transact(Transaction((), puts), deadline=new_deadline())
    store.read_consistent()
    store.create_database("last")
    expected = list_records(store.snapshot())
    wait_until(lambda: list_records(load_snapshot(path, "prod").snapshot) == expected, "the changes are saved")
    assert path.read_bytes() == base

    store.close()
    assert not changes_file_of(path).exists()
    assert list_records(load_snapshot(path, "prod").snapshot) == expected
    line, _, body = path.read_bytes().partition(b"\n")
    assert json.loads(line)["sha256"] == hashlib.sha256(body).hexdigest(), "0.7.0 checks this"


@pytest.mark.parametrize(("limit", "value"), [("MAX_CHANGED_RECORDS", 1), ("MAX_CHANGES_RATIO", 0)])
def test_many_changes_are_saved_as_a_whole_file(large, store, path, monkeypatch, limit, value):
    create_group(store, path, 0)
    create_group(store, path, 1)
    base = path.read_bytes()
    monkeypatch.setattr(cache_saver, limit, value)
    create_group(store, path, 2)
    assert path.read_bytes() != base


def test_the_regular_save_appends_only_what_is_new(large, store, path, monkeypatch):
    monkeypatch.setattr(cache_saver, "SAVE_INTERVAL_SECONDS", 0.01)
    create_group(store, path, 0)
    base, changes = path.read_bytes(), changes_file_of(path)
    inode, bodies = changes.stat().st_ino, []
    for number in range(5):
        key = store.keyspace.absolute(b"state/live/unknown-%d" % number)
        put = store.strategy.transact(Transaction((), (Put(key, bytes(1000)),)), deadline=new_deadline())
        wait_until(lambda put=put: load_snapshot(path, "prod").snapshot.revision == put.header.revision, "it is saved")
        bodies.append(changes.read_bytes().partition(b"\n")[2])
    assert (path.read_bytes(), changes.stat().st_ino) == (base, inode)
    for before, after in itertools.pairwise(bodies):
        assert after.startswith(before)
        assert len(after) - len(before) < 1100
    header = json.loads(changes.read_bytes().partition(b"\n")[0])
    assert header["sha256"] == hashlib.sha256(bodies[-1]).hexdigest(), "0.7.0 checks this"


def test_a_crash_while_changes_are_appended_keeps_the_earlier_ones(large, store, path):
    create_group(store, path, 0)
    create_group(store, path, 1)
    changes = changes_file_of(path)
    assert changes.read_bytes().index(b"\n") < 512 - 63, "the header fits into a sector, also with a long name"
    with changes.open("ab") as file:
        file.write(b"half a record")
    assert list_records(load_snapshot(path, "prod").snapshot) == list_records(store.snapshot())
    create_group(store, path, 2)


@pytest.mark.parametrize("damage", [lambda path: path.unlink(), lambda path: path.write_bytes(b"")])
def test_a_file_that_is_damaged_under_a_running_store_is_written_again(large, store, path, damage):
    create_group(store, path, 0)
    damage(path)
    create_group(store, path, 1)


def test_damage_to_the_cache_file_is_noticed_while_its_changes_file_is_written(store, tmp_path, monkeypatch):
    path, replace_file = tmp_path / "other.cache", cache_file.replace_file
    store.init_cluster()

    def replace_and_damage(target, content):
        replace_file(target, content)
        if target == changes_file_of(path):
            path.write_bytes(b"")

    monkeypatch.setattr(cache_file, "replace_file", replace_and_damage)
    assert not cache_file.save_snapshot(path, "prod", store.snapshot(), age=0, changes_above=0).is_untouched()


def test_foreign_bytes_are_noticed_while_changes_are_synced(store, tmp_path, monkeypatch):
    """Later records would follow them, and then no reader could use the changes."""
    path, read_stamp = tmp_path / "other.cache", cache_file._read_stamp
    store.init_cluster()
    written = cache_file.save_snapshot(path, "prod", store.snapshot(), age=0, changes_above=0)
    assert written.is_untouched()

    def damage_and_read_stamp(target):
        with target.open("ab") as file:
            file.write(b"foreign")
        return read_stamp(target)

    with monkeypatch.context() as patch:
        patch.setattr(cache_file, "_read_stamp", damage_and_read_stamp)
        written.changes.append(cache_file.CachedSnapshot(store.snapshot(), 0), {})
    assert not written.is_untouched()


def test_a_recovery_names_the_file_that_it_cannot_use(large, store, path, tmp_path):
    create_group(store, path, 0)
    (tmp_path / "copy").mkdir()
    copy = tmp_path / "copy" / path.name
    changes = changes_file_of(copy)
    shutil.copy(path, copy)
    older = read_source(copy, "prod")
    assert f"{changes} is missing" in older.warning
    assert older.generation < store.snapshot().generation

    shutil.copy(changes_file_of(path), changes)
    for given in (copy, changes):
        source = read_source(given, "prod")
        assert (source.name, source.generation, source.warning) == (str(copy), store.snapshot().generation, "")

    changes.write_bytes(changes.read_bytes()[:-1])
    source = read_source(copy, "prod")
    assert source.generation == older.generation
    assert f"{changes} is damaged" in source.warning

    content = copy.read_bytes()
    for damaged in (b"", content[: len(content) // 2], bytes(len(content))):
        copy.write_bytes(damaged)
        with pytest.raises(InvalidInput, match=f"{copy} is damaged"):
            read_source(copy, "prod")


def test_the_changes_of_another_version_of_the_file_are_not_applied(large, store, path):
    create_group(store, path, 0)
    older = path.read_bytes()
    path.unlink()
    create_group(store, path, 1)
    create_group(store, path, 2)
    path.write_bytes(older)
    source = read_source(path, "prod")
    assert "was written at another time" in source.warning
    assert source.generation < store.snapshot().generation - 1


def test_a_changed_header_is_damage_and_that_of_an_older_release_is_not(store, path):
    create_group(store, path, 0)
    store.close()
    line, _, body = path.read_bytes().partition(b"\n")
    header = json.loads(line)
    for change in ({"cluster": "prof"}, {"revision": header["revision"] + 1}):
        path.write_bytes(json.dumps(header | change).encode() + b"\n" + body)
        assert load_snapshot(path, "prod") is None
    older = {name: header[name] for name in ("format", "cluster", "revision", "provenAt", "bytes", "sha256")}
    path.write_bytes(json.dumps(older).encode() + b"\n" + body)
    assert load_snapshot(path, "prod").snapshot.revision == header["revision"]


def test_the_file_of_an_upgraded_cluster_has_a_format_that_0_7_0_refuses(large, store, path):
    store.add_node("n1:1")
    store.create_database("d", group_duration="1h")
    for version in (2, 1, 2):
        require_schema(store, version)
        create_group(store, path, len(list(store.snapshot().groups())))
        assert json.loads(path.read_bytes().partition(b"\n")[0])["format"] == f"etcdmeta cache {version}"


def test_a_file_with_a_newer_schema_is_not_used(store, path, monkeypatch, caplog):
    create_group(store, path, 0)
    monkeypatch.setattr(cache_file, "SCHEMA_VERSION", SCHEMA_VERSION - 1)
    assert load_snapshot(path, "prod") is None
    assert "needs a newer version of etcdmeta" in caplog.text
