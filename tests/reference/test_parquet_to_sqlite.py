"""The conversion of Parquet shards to SQLite files. `tests/compat` opens the result with the real release."""

import os
from contextlib import closing
from types import SimpleNamespace

import pytest

from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.reference import to_sqlite
from etcdmeta.reference.storage import Storage
from etcdmeta.replication.gate_file import GateFile
from etcdmeta.replication.markers import MarkerFolder
from tests.reference.test_parquet import SHARD, contents, data_files, make_storage, no_fsync, row, write  # noqa: F401
from tests.reference.test_parquet_faults import crash_images

ROWS = [row(1, version=2), row(2, is_checked=False)]


@pytest.fixture
def storage(tmp_path):
    storage = make_storage(tmp_path / "node" / "shards")
    (storage.folder / "gate.lock").touch()
    write(storage, ROWS)
    write(storage, [row(1, value="overwritten")])
    return storage


def convert(folder):
    return to_sqlite.main([str(folder.parent)])


def read_sqlite(folder):
    return Storage(folder).scan(SHARD, FIRST_KEY, MAX_TIME, 100)


def test_it_can_be_killed_at_any_point_and_repeated(storage):
    data_dir = storage.folder.parent
    for image in [data_dir, *crash_images(data_dir, lambda: convert(storage.folder))]:
        folder = image / "shards"
        if Storage(folder).shards():
            assert read_sqlite(folder) == ROWS
        assert convert(folder) == 0
        assert read_sqlite(folder) == ROWS
        assert {path.name for path in folder.iterdir()} == {"7.sqlite", "gate.lock"}


def test_it_keeps_the_rows_that_the_older_release_has_written_meanwhile(storage):
    old = Storage(storage.folder)
    old.create(SHARD)
    old.merge(SHARD, [row(3)])
    assert convert(storage.folder) == 0
    assert read_sqlite(storage.folder) == [*ROWS, row(3)]


def test_a_refusal_changes_nothing(storage, capsys, monkeypatch):
    def assert_refused(text, folder=storage.folder):
        before = contents(storage.folder)
        assert convert(folder) == 1
        assert text in capsys.readouterr().err
        assert contents(storage.folder) == before

    storage.create(1)
    assert_refused("--data-dir", storage.folder / "1" / "shards")
    with closing(GateFile(storage.folder / "gate")):
        assert_refused("is running")
    monkeypatch.setattr(to_sqlite, "read_space", lambda _: SimpleNamespace(free_bytes=1000))
    assert_refused("free some space")
    data_files(storage)[0].unlink()
    assert_refused("shard 7 is damaged")
    MarkerFolder(storage.folder / "gate.salvage").add(SHARD)
    assert_refused("salvage of shard 7")
    MarkerFolder(storage.folder / "gate.tombstones").add(SHARD)
    assert_refused("points were deleted from shard 7")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_root_leaves_the_file_to_the_user_of_the_node(storage):
    os.chown(storage.shard_path(SHARD), 1234, 5678)
    assert convert(storage.folder) == 0
    status = (storage.folder / "7.sqlite").stat()
    assert (status.st_uid, status.st_gid) == (1234, 5678)
