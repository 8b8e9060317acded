"""`ParquetStorage` with damaged files, crashes and a full disk."""

import errno
import itertools
import os
import shutil
import zlib
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from etcdmeta.errors import ShardDamaged, ShardUnavailable
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.batches import from_rows, to_checked_rows
from etcdmeta.node.data.rows import FIRST_KEY, key_before
from etcdmeta.reference.parquet import ParquetStorage, compaction
from etcdmeta.reference.parquet.data_file import COMPACTED
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.storage import Storage
from tests.damage.faults import FAULTS, OLDER_VERSION, change_byte_at, inflict
from tests.reference.test_parquet import (
    SHARD,
    contents,
    data_files,
    listed_files,
    make_storage,
    no_fsync,  # noqa: F401 - a fixture
    read,
    row,
    write,
)
from tests.sizes import soak

ROWS = [row(time) for time in range(8)]
FAULTS_OF_CI = ("deleted", "changed byte", "read errors")
FILE_FAULTS = [fault if fault in FAULTS_OF_CI else soak(fault) for fault in FAULTS if fault != OLDER_VERSION]


@pytest.fixture
def storage(tmp_path):
    """Has a file for each of `ROWS`, and has them in its cache. The next write compacts them."""
    storage = make_storage(tmp_path / "shards")
    for each in ROWS:
        write(storage, [each])
    assert read(storage) == ROWS
    return storage


def list_path(storage):
    return storage.shard_path(SHARD) / "files.list"


def journal_path(storage):
    return storage.shard_path(SHARD) / "files.journal"


def read_listing(storage):
    """Returns the contents of the list and of its journal, by their paths."""
    return {path: path.read_bytes() for path in (list_path(storage), journal_path(storage))}


def put_back_listing(listing):
    for path, content in listing.items():
        path.write_bytes(content)


def recover(storage):
    return sorted({each for batch in storage.recover(SHARD) for each in to_checked_rows(batch)})


def assert_damaged(storage, match=None):
    before = contents(storage.folder)
    storage.create(SHARD)
    with pytest.raises(ShardDamaged, match=match):
        write(storage, [row(99)])
    with pytest.raises(ShardDamaged, match=match):
        read(storage)
    assert contents(storage.folder) == before


def assert_no_garbage(storage):
    names = {path.name for path in storage.shard_path(SHARD).iterdir()}
    listed = ShardFolder(storage.shard_path(SHARD), SHARD).file_list
    assert names == {"files.list", "files.journal", *listed.names, *listed.indexes}


@pytest.mark.parametrize("fault", FILE_FAULTS)
def test_a_damaged_list_costs_no_row(storage, fault, rng):
    inflict(fault, list_path(storage), rng)
    assert_damaged(ParquetStorage(storage.folder), "files.list")
    if fault == "changed byte":  # In a shard that is open, a write looks only at the end of the list.
        with pytest.raises(ShardDamaged, match=r"files\.list"):
            read(storage)
    assert_damaged(storage, "files.list")
    assert recover(storage) == ROWS


@pytest.mark.long
@pytest.mark.parametrize("fault", FILE_FAULTS)
def test_a_damaged_file_costs_only_its_rows(storage, fault, rng):
    path = data_files(storage)[3]
    inflict(fault, path, rng)
    assert_damaged(storage, path.name)
    assert recover(storage) == ROWS[:3] + ROWS[4:]
    restarted = ParquetStorage(storage.folder)
    assert to_checked_rows(restarted.scan(SHARD, FIRST_KEY, MAX_TIME, 100)) == ROWS[:3]
    assert read(restarted, key_before(4)) == ROWS[4:]
    assert_damaged(restarted)

    later = [row(time) for time in range(8, 11)]
    for each in later:  # the damage is reported, so writes and compactions go on
        write(restarted, [each])
    assert read(restarted, key_before(4)) == ROWS[4:] + later
    with pytest.raises(ShardDamaged):
        read(restarted)


@pytest.mark.parametrize("fault", ["deleted", "cut in half"])
def test_the_check_of_files_notices_the_loss_of_any_file(storage, fault, rng):
    storage.check_files(SHARD)
    inflict(fault, data_files(storage)[-1], rng)
    with pytest.raises(ShardDamaged):
        storage.check_files(SHARD)


@pytest.mark.long
def test_each_changed_byte_is_noticed_and_other_row_groups_are_recovered(tmp_path, rng):
    storage = make_storage(tmp_path)
    ShardFolder(storage.shard_path(SHARD), SHARD).add([from_rows(ROWS)], COMPACTED._replace(group_rows=4))
    recovered = set()
    for path, content in contents(storage.shard_path(SHARD)).items():
        for offset in range(len(content)):
            change_byte_at(path, offset, rng)
            with pytest.raises(ShardDamaged):
                read(storage)
            recovered.add(tuple(recover(storage)))
            with path.open("r+b") as file:
                file.write(content)
    assert recovered == {(), tuple(ROWS[:4]), tuple(ROWS[4:]), tuple(ROWS)}


@pytest.mark.parametrize("earlier_writes", [0, 1], ids=["its files are compacted", "its files exist"])
def test_an_older_list_is_damage(storage, earlier_writes):
    write(storage, ROWS[:earlier_writes])
    older = read_listing(storage)
    write(storage, [row(8)])
    put_back_listing(older)
    assert_damaged(storage, "is older than")
    assert recover(storage) == [*ROWS, row(8)]


def test_a_list_from_before_the_shard_was_dropped_is_damage(storage):
    older = read_listing(storage)
    storage.drop(SHARD)
    storage.create(SHARD)
    write(storage, [row(100)])
    put_back_listing(older)
    with pytest.raises(ShardDamaged, match="is older than"):
        read(storage, key_before(50))


def test_files_of_another_shard_are_damage_and_are_not_recovered(storage):
    storage.create(8)
    write(storage, [row(0, "foreign")], 8)
    shutil.copy(data_files(storage, 8)[0], data_files(storage)[0])
    assert_damaged(storage)
    shutil.copytree(storage.shard_path(8), storage.shard_path(SHARD), dirs_exist_ok=True)
    assert_damaged(storage, "another shard")
    assert recover(storage) == ROWS[1:]


def test_a_write_does_not_bring_back_a_deleted_folder(storage):
    shutil.rmtree(storage.shard_path(SHARD))
    with pytest.raises(ShardDamaged, match="missing"):
        write(storage, ROWS)
    assert storage.shards() == recover(storage) == []


def test_a_shard_of_both_kinds_is_damaged_and_all_rows_are_recovered(storage):
    old = Storage(storage.folder)
    old.create(SHARD)
    old.merge(SHARD, [row(8)])
    assert storage.row_storage(SHARD) is None
    assert_damaged(storage, "both")
    assert recover(storage) == [*ROWS, row(8)]


def test_a_later_format_is_refused_but_is_not_damage(storage):
    body = b"etcdmeta parquet 4\n"
    list_path(storage).write_bytes(body + b"crc32 %08x\n" % zlib.crc32(body))
    with pytest.raises(ShardUnavailable, match="run the release that wrote it") as raised:
        read(storage)
    assert not isinstance(raised.value, ShardDamaged)


# --- Crashes and full disks


@contextmanager
def before_file_operations(action, names=("fsync", "replace", "rename", "unlink", "mkdir", "rmdir")):
    """Calls ``action`` before each of these functions of `os`, except for those that it calls itself."""
    is_acting = False

    def wrap(operation):
        def run(*arguments, **options):
            nonlocal is_acting
            if not is_acting:
                is_acting = True
                try:
                    action()
                finally:
                    is_acting = False
            return operation(*arguments, **options)

        return run

    with pytest.MonkeyPatch.context() as patch:
        for name in names:
            patch.setattr(os, name, wrap(getattr(os, name)))
        yield


def crash_images(folder, work):
    """Copies of the folder, as a kill before each file operation of ``work`` would leave it."""
    images = []
    with before_file_operations(lambda: images.append(Path(shutil.copytree(folder, f"{folder}-{len(images)}")))):
        work()
    assert images
    return images


def no_space(is_failing):
    """Fails those operations that need space for whose number, from 0, ``is_failing`` is true."""
    numbers = itertools.count()

    def fail():
        if is_failing(next(numbers)):
            raise OSError(errno.ENOSPC, "No space left on device")

    return before_file_operations(fail, ("fsync", "replace", "rename", "mkdir"))


@pytest.mark.long
def test_a_crash_in_a_compaction_or_a_write_loses_nothing(storage):
    for image in crash_images(storage.folder, lambda: write(storage, [row(8)])):
        before = contents(image)
        restarted = ParquetStorage(image)
        found = read(restarted)
        assert found in (ROWS, [*ROWS, row(8)])
        assert contents(image) == before
        checked = ParquetStorage(shutil.copytree(image, f"{image}-checked"))
        checked.check_files(SHARD)
        assert [path.name for path in data_files(checked)] == [file.name for file in listed_files(checked)]
        write(restarted, [row(9)])
        assert read(restarted) == [*found, row(9)]
        assert_no_garbage(restarted)


@pytest.mark.long
@pytest.mark.parametrize("method", ["drop", "set_aside"])
def test_a_crash_leaves_a_whole_shard_or_none(storage, method):
    def replace_shard():
        getattr(storage, method)(SHARD)
        storage.create(SHARD)

    for image in crash_images(storage.folder, replace_shard):
        assert ParquetStorage(image).shards() == ([SHARD] if contents(image) else [])
        restarted = make_storage(image)
        assert read(restarted) in (ROWS, [])
        restarted.drop(SHARD)
        assert contents(image) == {}


OPERATIONS_OF_A_CHANGE = 5


@pytest.mark.parametrize("failing", [n if n % 3 == 2 else soak(n) for n in range(2 * OPERATIONS_OF_A_CHANGE)])
def test_a_failed_compaction_does_not_fail_the_write_and_a_failed_write_can_be_repeated(storage, failing):
    is_stored = False
    with no_space(lambda number: number == failing), suppress(OSError):
        write(storage, [row(8)])
        is_stored = True
    assert is_stored == (failing < OPERATIONS_OF_A_CHANGE)
    if not is_stored:
        write(storage, [row(8)])
    assert read(storage) == [*ROWS, row(8)]
    assert_no_garbage(storage)
    write(storage, [row(9)])
    assert read(storage) == [*ROWS, row(8), row(9)]


def test_on_a_full_disk_failures_leave_nothing_and_shards_are_read_and_dropped(storage):
    before = contents(storage.folder)
    with no_space(lambda number: number > 0):
        with pytest.raises(OSError, match="No space"):
            storage.create(8)
        with pytest.raises(OSError, match="No space"):
            write(storage, [row(8)])
        assert contents(storage.folder) == before
        assert read(storage) == ROWS
        storage.drop(SHARD)
        assert storage.shards() == []


def test_compaction_waits_for_room(storage, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(compaction, "read_space", lambda _: SimpleNamespace(free_bytes=10_000))
        write(storage, [row(8)])
    assert len(data_files(storage)) == 9
    write(storage, [row(9)])
    assert len(data_files(storage)) == 2


@pytest.mark.long
@pytest.mark.parametrize(("files", "rows_each"), [soak(8, 200), (30, 30)], ids=["they fill a file", "they fill a tier"])
def test_small_merges_go_on_while_a_large_one_does_not_fit(tmp_path, monkeypatch, rng, files, rows_each):
    storage = make_storage(tmp_path, 200_000)
    copied = [row(time, value=rng.randbytes(100).hex()) for time in range(files * rows_each)]
    pages = [from_rows(copied[start : start + rows_each]) for start in range(0, len(copied), rows_each)]
    ShardFolder(storage.shard_path(SHARD), SHARD).add(pages, COMPACTED)
    large = set(data_files(storage))
    monkeypatch.setattr(compaction, "read_space", lambda _: SimpleNamespace(free_bytes=60_000))
    written = [row(len(copied) + number) for number in range(28)]
    for each in written:
        write(storage, [each])
    assert large < set(data_files(storage))
    assert len(data_files(storage)) <= files + 10
    assert read(storage) == copied + written


def test_files_that_have_piled_up_are_merged_in_steps_that_fit(tmp_path, monkeypatch):
    storage = make_storage(tmp_path)
    ShardFolder(storage.shard_path(SHARD), SHARD).add([from_rows([row(time)]) for time in range(40)], COMPACTED)
    monkeypatch.setattr(compaction, "read_space", lambda _: SimpleNamespace(free_bytes=60_000))
    for time in range(40, 46):
        write(storage, [row(time)])
    assert len(data_files(storage)) <= 12


def test_two_compactions_do_not_count_on_the_same_room(storage, tmp_path, monkeypatch):
    storage = ParquetStorage(storage.folder)  # After a restart, a compaction must read its files.
    other = ParquetStorage(shutil.copytree(storage.folder, tmp_path / "other"))
    room_for_one = 5 * sum(file.disk_bytes for file in listed_files(storage))
    monkeypatch.setattr(compaction, "read_space", lambda _: SimpleNamespace(free_bytes=room_for_one))
    decode = ShardFolder.read

    def write_meanwhile(folder, file):
        monkeypatch.setattr(ShardFolder, "read", decode)
        write(other, [row(8)])
        return decode(folder, file)

    monkeypatch.setattr(ShardFolder, "read", write_meanwhile)
    write(storage, [row(8)])
    assert (len(data_files(storage)), len(data_files(other))) == (2, 9)
    write(other, [row(9)])
    assert len(data_files(other)) == 2
