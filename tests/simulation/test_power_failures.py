"""What a node relies on survives a power failure of the simulated disk."""

import errno
import os
import threading
from unittest.mock import Mock

import pytest

from etcdmeta.agent.datadir import DataDirectory, find_identity
from etcdmeta.replication import Gate
from etcdmeta.replication.markers import MarkerFolder
from tests.rigs.memory_storage import MemoryStorage
from tests.simulation.world.disk import Disk


@pytest.fixture
def disk(tmp_path, monkeypatch):
    disk, real_fsync, own_thread = Disk(tmp_path / "disk"), os.fsync, threading.current_thread()

    def fsync(descriptor):
        """The nodes of other tests' fixtures may still run in this process."""
        sync = disk.fsync if threading.current_thread() is own_thread else real_fsync
        sync(descriptor)

    monkeypatch.setattr(disk, "access", lambda: None)
    monkeypatch.setattr(os, "fsync", fsync)
    return disk


def test_the_disk_keeps_only_what_was_synced(disk):
    markers = MarkerFolder(disk.folder / "markers")
    markers.add(1, "synced")
    markers.add(2)
    markers.file(1).write_text("changed")
    markers.file(2).rename(markers.file(3))
    disk.lose_unsynced(loss=1)
    assert markers.list_ids() == {1, 2}
    assert markers.read(1) == "synced"


def test_a_new_data_directory_keeps_its_identity(disk):
    with DataDirectory(disk.folder / "lib" / "agent") as directory:
        identity = directory.load_or_create_identity()
    disk.lose_unsynced(loss=1)
    assert find_identity(directory.path, None) == identity


@pytest.mark.parametrize("exists", [False, True])
def test_the_folder_of_a_storage_stays(disk, exists):
    if exists:
        (disk.folder / "shards").mkdir()
    storage = MemoryStorage(disk.folder / "shards")
    disk.lose_unsynced(loss=1)
    assert storage.folder.is_dir()


def test_a_marker_stays_in_a_folder_that_another_thread_has_not_synced_yet(disk):
    markers = MarkerFolder(disk.folder / "gate.stored")
    markers.path.mkdir()
    markers.add(7)
    disk.lose_unsynced(loss=1)
    assert markers.list_ids() == {7}


def test_what_a_gate_finds_after_a_kill_stays(disk, meta_store):
    meta_store.add_node("db-1:8088")
    path, markers = disk.folder / "gate", MarkerFolder(disk.folder / "gate.damaged")
    with Gate(meta_store, 1, disk.folder / "unrenamed") as killed:
        markers.add(6)
    killed.path.rename(path)
    markers.file(7).touch()

    Gate(meta_store, 1, path).close()
    disk.lose_unsynced(loss=1)
    assert path.exists()
    assert markers.list_ids() == {6, 7}


def test_a_gate_keeps_the_floor_that_a_killed_process_has_written_in_place(disk, meta_store):
    """A gate does that on a full disk."""
    meta_store.add_node("db-1:8088")
    path = disk.folder / "gate"
    Gate(meta_store, 1, path).close()
    meta_store.create_database("later")
    with Gate(meta_store, 1, disk.folder / "later") as killed:
        later_floor = killed.path.read_bytes()
    path.write_bytes(later_floor)

    Gate(meta_store, 1, path).close()
    disk.lose_unsynced(loss=1)
    assert path.read_bytes() == later_floor


def test_a_gate_that_cannot_sync_starts_with_a_warning(disk, meta_store, caplog):
    meta_store.add_node("db-1:8088")
    Gate(meta_store, 1, disk.folder / "gate").close()
    disk.on_sync = Mock(side_effect=OSError(errno.EIO, "Input/output error"))
    Gate(meta_store, 1, disk.folder / "gate").close()
    assert "cannot sync the gate's files" in caplog.text


def test_a_storage_that_cannot_sync_its_existing_folder_starts_with_a_warning(disk, caplog):
    MemoryStorage(disk.folder / "shards")
    disk.on_sync = Mock(side_effect=OSError(errno.EIO, "Input/output error"))
    MemoryStorage(disk.folder / "shards")
    assert f"cannot sync {disk.folder}: Input/output error" in caplog.text
