"""What a node relies on survives a power failure of the simulated disk."""

import errno
import itertools
import math
import os
import threading
from contextlib import suppress
from functools import partial
from unittest.mock import Mock, patch

import pytest

from etcdmeta.agent.datadir import DataDirectory, find_identity
from etcdmeta.node.owner.row_gate import RowGate
from etcdmeta.reference.parquet import ParquetStorage, block_plans, compaction
from etcdmeta.replication.markers import MarkerFolder
from tests.reference.test_parquet import QUIET_SECONDS, SHARD, compact, listed_blocks, make_storage, read, write
from tests.reference.test_parquet_blocks import (
    FILE_BYTES,
    ONE_HOST,
    TIMES_PER_FILE,
    make_fleet,
    of_one_host,
    stage_a_file,
    write_in_files,
)
from tests.reference.test_parquet_erasure import erase, find_secrets, keys_of
from tests.reference.test_parquet_faults import assert_no_garbage, before_file_operations, list_path
from tests.reference.test_parquet_journal import (
    NEW_ROW,
    WRITES,
    check_after_crash,
    prepare_write,
    read_plainly,
)
from tests.reference.test_parquet_queries import select
from tests.rigs.memory_storage import MemoryStorage
from tests.simulation.world.disk import Disk
from tests.simulation.world.scheduler import scheduler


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
    with RowGate(meta_store, 1, disk.folder / "unrenamed") as killed:
        markers.add(6)
    killed.path.rename(path)
    markers.file(7).touch()

    RowGate(meta_store, 1, path).close()
    disk.lose_unsynced(loss=1)
    assert path.exists()
    assert markers.list_ids() == {6, 7}


def test_a_gate_keeps_the_floor_that_a_killed_process_has_written_in_place(disk, meta_store):
    """A gate does that on a full disk."""
    meta_store.add_node("db-1:8088")
    path = disk.folder / "gate"
    RowGate(meta_store, 1, path).close()
    meta_store.create_database("later")
    with RowGate(meta_store, 1, disk.folder / "later") as killed:
        later_floor = killed.path.read_bytes()
    path.write_bytes(later_floor)

    RowGate(meta_store, 1, path).close()
    disk.lose_unsynced(loss=1)
    assert path.read_bytes() == later_floor


def test_a_gate_that_cannot_sync_starts_with_a_warning(disk, meta_store, caplog):
    meta_store.add_node("db-1:8088")
    RowGate(meta_store, 1, disk.folder / "gate").close()
    disk.on_sync = Mock(side_effect=OSError(errno.EIO, "Input/output error"))
    RowGate(meta_store, 1, disk.folder / "gate").close()
    assert "cannot sync the gate's files" in caplog.text


def test_a_storage_that_cannot_sync_its_existing_folder_starts_with_a_warning(disk, caplog):
    MemoryStorage(disk.folder / "shards")
    disk.on_sync = Mock(side_effect=OSError(errno.EIO, "Input/output error"))
    MemoryStorage(disk.folder / "shards")
    assert f"cannot sync {disk.folder}: Input/output error" in caplog.text


# --- The files of the reference storage


def sync_everything(disk):
    """The kernel may do that at any time."""
    for path in (disk.folder, *disk.folder.rglob("*")):
        descriptor = os.open(path, os.O_RDONLY)
        os.fsync(descriptor)
        os.close(descriptor)


def list_power_failures(disk, work):
    """Returns what is left of the disk, for a failure before each file operation of ``work``, and after the last one.

    Each file or folder with unsynced changes loses them alone, and all do so together.
    """
    images = []

    def fail():
        root, lost = disk._find_inode(disk.folder), []
        images.append(disk._find_survivor(root, disk.folder, 1, lost))
        for place in range(len(lost)):
            draws = iter(float(number != place) for number in itertools.count())
            with patch.object(scheduler, "dice", Mock(random=draws.__next__)):
                images.append(disk._find_survivor(root, disk.folder, 1, []))

    with before_file_operations(fail):
        work()
    fail()
    return list({repr(image): image for image in images}.values())


@pytest.mark.long
@pytest.mark.parametrize("kind", WRITES)
def test_a_power_failure_at_any_step_of_a_write_loses_no_row(disk, monkeypatch, kind):
    storage, rows = prepare_write(kind, disk.folder / "shards", monkeypatch)
    during = list_power_failures(disk, lambda: write(storage, [NEW_ROW]))
    afterwards = list_power_failures(disk, lambda: None)
    for image in during:
        disk.put_back(image)
        check_after_crash(storage.folder, [*rows, NEW_ROW] if image in afterwards else rows)
    assert all(image in during for image in afterwards)


class Kill(BaseException):
    """The storage undoes nothing after it."""


@pytest.mark.long
def test_a_power_failure_loses_no_row_while_a_restart_finishes_what_a_kill_has_left(disk, monkeypatch):
    """The journal of the killed process may have a change that is not durable yet."""
    storage, rows = prepare_write("compaction", disk.folder / "shards", monkeypatch)
    before, images, is_written = disk.take_image(), {}, False

    def kill_at(step):
        if next(steps) == step:
            raise Kill

    for step in itertools.count():
        disk.put_back(before)
        steps = itertools.count()
        with suppress(Kill), before_file_operations(partial(kill_at, step), names=["fsync"]):
            write(ParquetStorage(storage.folder), [NEW_ROW])
            is_written = True
        if is_written:
            break
        found = list_power_failures(disk, lambda: ParquetStorage(storage.folder).check_files(SHARD))
        images |= {repr(image): image for image in found}
    assert images
    for image in images.values():
        disk.put_back(image)
        assert read(ParquetStorage(storage.folder)) in (rows, [*rows, NEW_ROW])
        assert read_plainly(storage) in (rows, [*rows, NEW_ROW])


@pytest.mark.long
def test_a_power_failure_at_any_step_of_a_compaction_loses_no_row(disk, monkeypatch):
    monkeypatch.setattr(block_plans, "_FILES_PER_BLOCK", 2)
    monkeypatch.setattr(QUIET_SECONDS, math.inf)
    storage, rows = make_storage(disk.folder / "shards", FILE_BYTES), make_fleet(range(3 * TIMES_PER_FILE))
    write_in_files(storage, rows)
    images = list_power_failures(disk, lambda: compact(storage))
    assert sorted(len(block.files) for block in listed_blocks(storage)) == [1, 2]
    for number, image in enumerate(images):
        disk.put_back(image)
        restarted = make_storage(storage.folder, FILE_BYTES)
        assert read(restarted) == rows
        if list(storage.folder.rglob("*index")):  # Release 0.5.0 must refuse the shard.
            assert list_path(restarted).read_text().startswith("etcdmeta parquet 3\n")
        if number % 3 == 0:
            assert not compact(restarted)
            assert select(restarted, ONE_HOST) == of_one_host(rows)
            assert_no_garbage(restarted)


@pytest.mark.parametrize("is_given_up", [False, True])
def test_an_unfinished_block_does_not_bring_erased_values_back(disk, is_given_up):
    storage = make_storage(disk.folder / "shards", FILE_BYTES)
    write_in_files(storage, make_fleet(range(6 * TIMES_PER_FILE), secret_host=0))
    stage_a_file(storage)
    sync_everything(disk)
    if is_given_up:
        with patch.object(compaction, "read_space", lambda _: Mock(free_bytes=0)):
            assert not compact(storage)
    erase(storage, keys_of([each for each in read(storage) if "secret" in each.series]))
    disk.lose_unsynced(loss=1)
    assert not find_secrets(storage)
