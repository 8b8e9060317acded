"""The journal of a shard's list of files: what a small write costs, and what damage, crashes and a full disk do.

A *fold* replaces the list by one that has the changes of the journal. tests/simulation has the power failures.
"""

import errno
import gc
import itertools
import os
import shutil
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest.mock import DEFAULT, patch

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import etcdmeta
from etcdmeta.demo.shard_files import read_listed_files, read_parquet_values
from etcdmeta.durable_files import rewrite_durably, sync_folder
from etcdmeta.errors import ShardDamaged
from etcdmeta.node.data.batches import from_rows
from etcdmeta.node.data.row_arrow import encode_batch
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.parquet.data_file import COMPACTED, encode_file
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.parquet.stored_list import read_list
from tests.damage.faults import change_byte_at, inflict
from tests.damage.shard_faults import put_back_image, take_image
from tests.reference.old_lists import write_old_list
from tests.reference.test_parquet import (
    SHARD,
    SPARE_JOURNAL_BYTES,
    contents,
    data_files,
    listed_blocks,
    listed_files,
    make_storage,
    no_fsync,  # noqa: F401 - a fixture
    read,
    row,
    write,
)
from tests.reference.test_parquet_erasure import erase, keys_of
from tests.reference.test_parquet_faults import (
    assert_no_garbage,
    crash_images,
    journal_path,
    list_path,
    no_space,
    put_back_listing,
    read_listing,
    recover,
)
from tests.reference.test_parquet_queries import COLUMNS, CPU, assert_same_values, count, make_query, select
from tests.sizes import soak

ROWS = [row(time) for time in range(3)]
NEW_ROW = row(20)
LATER_ROW = row(21)
LAST_LINE_BYTES = len("crc32 00000000\n")


def make_shard(folder, rows=ROWS):
    """Each row gets a file. The list has the first one, and the journal the others."""
    storage = make_storage(folder)
    for each in rows:
        write(storage, [each])
    return storage


@pytest.fixture
def storage(tmp_path):
    return make_shard(tmp_path / "shards")


def restart(storage):
    return type(storage)(storage.folder)


def open_folder(storage):
    return ShardFolder(storage.shard_path(SHARD), SHARD)


def read_format(storage):
    return list_path(storage).read_text().partition("\n")[0]


def read_plainly(storage):
    """Returns the rows that a program finds in ``*.parquet``. They must differ only in their times."""
    times = {time for path in data_files(storage) for time in pq.ParquetFile(path).read(["time"])["time"].to_pylist()}
    return [row(time) for time in sorted(times)]


def tear_an_append(storage, shard_id=SHARD):
    """Leaves what a crash does in the middle of a write that has no compaction."""
    write(storage, [NEW_ROW], shard_id)
    *_, newest = data_files(storage, shard_id)
    newest.rename(f"{newest}.new")
    journal = storage.shard_path(shard_id) / "files.journal"
    os.truncate(journal, journal.stat().st_size - LAST_LINE_BYTES // 2)
    rewrite_durably(journal)
    sync_folder(journal.parent)


# --- The cost of a write

FILE_BYTES = 30_000


def make_full_shard(folder, files):
    """Half of its files are large and loose, and the others are in blocks of one to three. All times are negative."""
    storage = make_storage(folder, FILE_BYTES)
    batches = [from_rows([row(time, value="x" * (FILE_BYTES // 2))]) for time in range(-files, 0)]
    opened = open_folder(storage)
    for rows, place in zip(batches[: files // 2], itertools.cycle([0, 0, 1, 2])):
        opened.adopt(encode_file(SHARD, rows, COMPACTED), opened.file_list.blocks[-1].files if place else ())
    opened.add(batches[files // 2 :], COMPACTED)
    opened.rewrite_list()
    write(storage, [row(0)])  # The first write of a process looks at everything.
    return storage


@contextmanager
def counting_lines():
    """Yields a list that gets an item for each line of the package that runs. A loop counts once for each turn."""
    lines, earlier = [], sys.gettrace()

    def trace(frame, event, _argument):
        if event == "line":
            lines.append(frame.f_lineno)
        return trace if frame.f_code.co_filename.startswith(etcdmeta.__path__[0]) else None

    sys.settrace(trace)
    try:
        yield lines
    finally:
        sys.settrace(earlier)


@pytest.mark.long
def test_small_writes_and_their_compactions_do_no_work_for_other_files(tmp_path):
    few, many, writes = 8, 208, 16
    lines, journal_bytes = {}, {}
    for files in (few, many):
        storage = make_full_shard(tmp_path / str(files), files)
        listed, before = list_path(storage).read_bytes(), set(listed_files(storage))
        with (
            patch.object(os, "listdir", side_effect=AssertionError),
            patch.object(os, "scandir", side_effect=AssertionError),
            patch.object(Path, "read_bytes", side_effect=AssertionError),
            counting_lines() as counted,
        ):
            for time in range(1, 1 + writes):
                write(storage, [row(time)])
        lines[files], journal_bytes[files] = len(counted), journal_path(storage).stat().st_size
        assert list_path(storage).read_bytes() == listed
        assert len(before.intersection(listed_files(storage))) == files
        assert len(data_files(storage)) < files + writes // 2, "the writes were not compacted"
    assert journal_bytes[many] == journal_bytes[few]
    assert lines[many] - lines[few] < (many - few) * writes / 8, lines


@pytest.mark.long
def test_the_journal_is_folded_seldom_and_stays_bounded(tmp_path):
    storage, rows = make_full_shard(tmp_path, 8), [row(time) for time in range(250)]
    lists, blocks = {list_path(storage).read_bytes()}, listed_blocks(storage)
    for each in rows[1:]:
        write(storage, [each])
        listed, journal = read_listing(storage).values()
        assert len(journal) < len(listed) + 18_000
        lists.add(listed)
    assert len(lists) == 2
    assert_no_garbage(storage)
    restarted = restart(storage)
    assert restarted.list_whole_files(SHARD) == storage.list_whole_files(SHARD)
    assert listed_blocks(restarted) == blocks
    assert read(restarted)[8:] == rows


def test_a_restart_continues_the_journal(storage):
    listed, journal = read_listing(storage).values()
    write(restart(storage), [NEW_ROW])
    assert list_path(storage).read_bytes() == listed
    assert journal_path(storage).read_bytes().startswith(journal)
    assert read(restart(storage)) == [*ROWS, NEW_ROW]


# --- Damage

THOROUGH_CALLS = {
    "scan": read,
    "check": lambda storage: storage.check_files(SHARD),
    "copy": lambda storage: storage.list_whole_files(SHARD),
    "erasure": lambda storage: erase(storage, keys_of(ROWS)),
    "compaction": lambda storage: storage.take_compaction_step(SHARD),
}
QUICK_CALLS = {
    "write": lambda storage: write(storage, [LATER_ROW]),
    "selection": lambda storage: select(storage, CPU),
    "query": count,
}
"""In a shard that is open, these look only at the ends of the list and of the journal."""
CALLS = THOROUGH_CALLS | QUICK_CALLS


def open_storages(storage, calls):
    """Returns a running storage for each call, so that each call is the first one to meet a later fault."""
    running = {call: restart(storage) for call in calls.values()}
    for each in running.values():
        each.check_files(SHARD)
    return running


def assert_noticed(storage, running, match=r"files\.journal"):
    """Each call refuses, also after a restart, and so does a write after it. None changes a file."""
    before = contents(storage.folder)
    for call, opened in running.items():
        for each in (opened, restart(storage)):
            with pytest.raises(ShardDamaged, match=match):
                call(each)
            with pytest.raises(ShardDamaged, match=match):
                write(each, [LATER_ROW])
    assert contents(storage.folder) == before


@pytest.mark.parametrize("fault", ["deleted", "emptied", "block of zeros", "read errors"])
def test_a_lost_journal_is_damage_and_costs_no_row(storage, fault, rng):
    running = open_storages(storage, CALLS)
    inflict(fault, journal_path(storage), rng)
    assert_noticed(storage, running)
    assert recover(storage) == ROWS


@pytest.mark.long
def test_a_journal_that_is_cut_at_any_length_is_damage(storage):
    intact = read_listing(storage)
    for length in range(journal_path(storage).stat().st_size):
        running = open_storages(storage, CALLS)
        os.truncate(journal_path(storage), length)
        assert_noticed(storage, running)
        put_back_listing(intact)


@pytest.mark.long
@pytest.mark.parametrize("find_path", [journal_path, soak(list_path)])
def test_each_changed_byte_is_damage(storage, find_path, rng):
    intact, path = read_listing(storage), find_path(storage)
    size = path.stat().st_size
    for offset in range(size):
        running = open_storages(storage, CALLS if offset >= size - LAST_LINE_BYTES else THOROUGH_CALLS)
        change_byte_at(path, offset, rng)
        assert_noticed(storage, running, path.name)
        put_back_listing(intact)


def test_writes_that_pass_a_changed_byte_hide_no_damage_and_lose_no_row(storage, rng):
    change_byte_at(journal_path(storage), 0, rng)
    later = [row(time) for time in range(3, 12)]
    for each in later:
        write(storage, [each])
    assert select(storage, CPU) == ROWS + later
    assert_noticed(storage, {read: storage})
    assert recover(storage) == ROWS + later


@pytest.mark.parametrize("older_file", [journal_path, list_path])
def test_a_list_and_a_journal_from_both_sides_of_a_fold_are_damage(storage, older_file):
    older = older_file(storage).read_bytes()
    with patch(SPARE_JOURNAL_BYTES, 0):
        write(storage, [NEW_ROW])
    write(storage, [LATER_ROW])
    running = open_storages(storage, CALLS)
    older_file(storage).write_bytes(older)
    assert_noticed(storage, running, "is older than")
    assert recover(storage) == [*ROWS, NEW_ROW, LATER_ROW]


def test_an_older_journal_is_damage_also_if_it_lacks_only_a_compaction(tmp_path):
    """Otherwise a clean-up would take the compacted file, which alone has the rows, for a replaced one."""
    rows = [row(time) for time in range(8)]
    storage = make_shard(tmp_path, rows)
    older, opened = read_listing(storage), open_folder(storage)
    opened.add([from_rows(rows)], COMPACTED, replaced=opened.files)
    running = open_storages(storage, CALLS)
    put_back_listing(older)
    assert_noticed(storage, running, "is older than")
    assert recover(storage) == rows


def test_a_journal_that_has_lost_only_a_removal_names_a_missing_file(storage):
    older = read_listing(storage)
    erase(storage, keys_of(ROWS[1:2]))
    put_back_listing(older)
    for call in CALLS.keys() - {"copy"}:  # A copy notices it when it reads the file.
        with pytest.raises(ShardDamaged, match="00000002"):
            CALLS[call](restart(storage))
    with pytest.raises(ShardDamaged, match="00000002"):
        write(storage, [NEW_ROW])


def test_the_journal_of_another_shard_is_damage(storage):
    storage.create(8)
    for each in [*ROWS, NEW_ROW]:
        write(storage, [each], 8)
    running = open_storages(storage, CALLS)
    shutil.copy(storage.shard_path(8) / "files.journal", journal_path(storage))
    assert_noticed(storage, running)
    assert recover(storage) == ROWS


def test_the_loss_of_an_empty_journal_is_no_damage(tmp_path):
    storage = make_shard(tmp_path, ROWS[:1])
    journal_path(storage).unlink()
    for each in ROWS[1:]:
        write(storage, [each])
    assert read(restart(storage)) == ROWS
    assert_no_garbage(storage)


def read_whole_files(storage):
    return [storage.read_whole_file(SHARD, file) for file in storage.list_whole_files(SHARD).files]


def check_whole_files(storage):
    return [storage.check_whole_file(SHARD, file) for file in storage.list_whole_files(SHARD).files]


FILE_READERS = {name: CALLS[name] for name in ("scan", "check", "selection", "query")}
FILE_READERS |= {"copy": read_whole_files, "verification": check_whole_files}


@pytest.mark.parametrize("call", FILE_READERS.values(), ids=FILE_READERS)
def test_a_write_passes_a_missing_file_but_no_reader_of_that_file_does(storage, call):
    call(storage)  # It may keep the file in memory.
    _, lost, _ = data_files(storage)
    lost.unlink()
    write(storage, [NEW_ROW])
    assert select(storage, CPU, FIRST_KEY, end=1) == ROWS[:1]
    for each in (storage, restart(storage)):
        with pytest.raises(ShardDamaged, match=lost.name):
            call(each)
    assert recover(storage) == [ROWS[0], ROWS[2], NEW_ROW]


def test_a_compaction_leaves_out_a_file_whose_damage_a_read_has_found_since_the_last_write(tmp_path, rng):
    rows = [row(time) for time in range(8)]
    storage = make_shard(tmp_path, rows)
    damaged, *_ = data_files(storage)
    inflict("changed byte", damaged, rng)
    with pytest.raises(ShardDamaged, match=damaged.name):
        read(storage)
    write(storage, [NEW_ROW])
    assert recover(storage) == [*rows[1:], NEW_ROW]


def test_the_files_of_a_query_count_as_unchecked_if_an_empty_image_has_replaced_them(tmp_path):
    storage = make_storage(tmp_path)
    empty = take_image(storage.shard_path(SHARD))
    write(storage, ROWS)
    assert count(storage) == len(ROWS)
    assert storage.has_checked_queried_files(SHARD)
    put_back_image(storage.shard_path(SHARD), empty)
    assert count(storage) == 0
    assert not storage.has_checked_queried_files(SHARD)
    assert read(storage) == []
    assert not storage.has_checked_queried_files(SHARD)


def test_the_first_write_after_a_query_deletes_the_files_that_it_has_kept(tmp_path):
    rows = [row(time) for time in range(8)]
    storage = make_shard(tmp_path, rows)
    with storage.open_rows(make_query(), COLUMNS) as batches:
        for time in (8, 9):
            write(storage, [row(time)])
        assert_same_values(batches, rows)
    assert len(list(storage.shard_path(SHARD).glob("*.old"))) == len(rows)
    write(storage, [NEW_ROW])
    assert_no_garbage(storage)


def test_a_write_deletes_no_replaced_file_if_the_one_that_replaced_it_is_missing(tmp_path):
    rows = [row(time) for time in range(8)]
    storage = make_shard(tmp_path, rows)
    replaced = {path: path.read_bytes() for path in data_files(storage)}
    write(storage, [NEW_ROW])
    compacted, _ = data_files(storage)
    for path, content in replaced.items():  # A crash has undone their deletion.
        path.write_bytes(content)
    restarted = restart(storage)
    assert read(restarted) == [*rows, NEW_ROW]
    compacted.unlink()
    with pytest.raises(ShardDamaged):
        write(restarted, [LATER_ROW])
    assert recover(restarted) == [*rows, NEW_ROW]


def test_a_query_takes_no_empty_journal_for_that_of_an_earlier_list(tmp_path):
    """The query begins while a write compacts, and the list is replaced between its looks at the two files."""
    storage = make_shard(tmp_path, [row(time) for time in range(8)])
    open_folder(storage).rewrite_list()
    storage.check_files(SHARD)
    write(restart(storage), [NEW_ROW])  # Like a write that is still running, it leaves the known list as it is.

    def read_and_replace_list(*arguments):
        patched.undo()
        content = os.pread(*arguments)
        open_folder(storage).rewrite_list()
        return content

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(os, "pread", read_and_replace_list)
        assert count(storage) == 9


# --- The rows that a compaction takes from memory


def test_a_compaction_decodes_no_file_that_was_just_written_and_makes_the_same_file(tmp_path):
    series = ["cpu", "mem", "cpu,host=a"]
    rows = [row(time % 3, series[time % 2], "ab"[time // 4], version=time, value=f"{time}i") for time in range(8)]
    written = from_rows([*rows, row(9, series[-1])])
    storage = make_storage(tmp_path / "running")
    for number in range(len(rows)):
        storage.merge(SHARD, written.slice(number, 1))  # Its dictionaries have unused names.
    restarted = ParquetStorage(shutil.copytree(storage.folder, tmp_path / "restarted"))
    write(restarted, [NEW_ROW])
    with patch.object(ShardFolder, "read", side_effect=AssertionError):
        write(storage, [NEW_ROW])
    assert len(data_files(storage)) == 2
    assert [path.read_bytes() for path in data_files(storage)] == [path.read_bytes() for path in data_files(restarted)]


def test_a_dropped_shard_leaves_no_rows_in_memory(tmp_path):
    gc.collect()  # The garbage of other tests must not hide a difference.
    before = pa.total_allocated_bytes()
    storage = make_shard(tmp_path)
    assert pa.total_allocated_bytes() > before
    storage.drop(SHARD)
    assert pa.total_allocated_bytes() <= before


def test_a_writer_may_reuse_the_memory_of_its_rows(tmp_path):
    """Arrow does not copy the arrays of NumPy, for example."""
    storage, rows = make_storage(tmp_path), [row(time, series=f"cpu{time}") for time in range(9)]
    for each in rows:
        memory = bytearray(encode_batch(from_rows([each])))
        storage.merge(SHARD, pa.ipc.open_stream(pa.py_buffer(memory)).read_next_batch())
        memory[:] = bytes(len(memory))
    assert len(data_files(storage)) == 2
    assert read(storage) == rows


def test_a_compaction_notices_damage_although_it_has_the_rows_in_memory(tmp_path, rng):
    storage = make_shard(tmp_path, [row(time) for time in range(8)])
    damaged, *_ = data_files(storage)
    inflict("changed byte", damaged, rng)
    with pytest.raises(ShardDamaged, match=damaged.name):
        write(storage, [NEW_ROW])


# --- Crashes and full disks

WRITES = ("append", "compaction", "fold", "after a torn append", "in format 1", "in format 2")


def prepare_write(kind, folder, monkeypatch):
    """Returns a storage whose next write is of this kind, and its rows."""
    rows = [row(time) for time in range(8)] if kind == "compaction" else ROWS
    storage = make_shard(folder, rows)
    if kind == "fold":
        monkeypatch.setattr(SPARE_JOURNAL_BYTES, 0)
    elif kind == "after a torn append":
        tear_an_append(storage)
    elif kind.startswith("in format"):
        write_old_list(open_folder(storage), kind.replace("in format", "etcdmeta parquet"))
    return storage, rows


def check_after_crash(folder, acknowledged):
    """The crash has interrupted the write of `NEW_ROW`. Returns the rows that it has left."""
    restarted, before = ParquetStorage(folder), contents(folder)
    found = read(restarted)
    assert found in (acknowledged, [*acknowledged, NEW_ROW])
    assert read_plainly(restarted) in (acknowledged, found)
    assert sorted(read_parquet_values(restarted.shard_path(SHARD))) == [tuple(each.key) for each in found]
    assert contents(folder) == before
    write(restarted, [LATER_ROW])
    assert read(restart(restarted)) == [*found, LATER_ROW]
    assert_no_garbage(restarted)
    return found


@pytest.mark.long
@pytest.mark.parametrize("kind", WRITES)
def test_a_kill_at_any_step_of_a_write_loses_no_row(tmp_path, monkeypatch, kind):
    storage, rows = prepare_write(kind, tmp_path / "shards", monkeypatch)
    listed = list_path(storage).read_bytes()
    images = crash_images(storage.folder, lambda: write(storage, [NEW_ROW]))
    assert (list_path(storage).read_bytes() == listed) == (kind in ("append", "compaction"))
    assert (len(data_files(storage)) < len(rows)) == (kind == "compaction")
    assert {len(check_after_crash(image, rows)) for image in images} == {len(rows), len(rows) + 1}


@pytest.mark.long
@pytest.mark.parametrize(("kind", "stride"), [("append", 9), soak("append", 1), soak("compaction", 1)])
def test_a_torn_append_is_no_damage(tmp_path, monkeypatch, kind, stride):
    """A file system may make the new size durable before the new bytes, which then read as zeros."""
    storage, rows = prepare_write(kind, tmp_path / "shards", monkeypatch)
    start = journal_path(storage).stat().st_size
    images = map(ParquetStorage, crash_images(storage.folder, lambda: write(storage, [NEW_ROW])))
    appended = next(image for image in images if journal_path(image).stat().st_size > start)
    journal = journal_path(appended).read_bytes()
    for length in range(len(journal) - 1, start - 1, -stride):
        for torn in (journal[:length], journal[:length].ljust(len(journal), b"\0")):
            restarted = ParquetStorage(shutil.copytree(appended.folder, tmp_path / "torn"))
            journal_path(restarted).write_bytes(torn)
            assert check_after_crash(restarted.folder, rows) == rows
            shutil.rmtree(restarted.folder)


@pytest.mark.long
@pytest.mark.parametrize("stays_full", [True, soak(False)], ids=["it stays full", "one operation fails"])
@pytest.mark.parametrize("kind", WRITES)
def test_a_write_can_be_repeated_if_the_disk_is_full_at_any_step(tmp_path, monkeypatch, kind, stays_full):
    prepared, rows = prepare_write(kind, tmp_path / "shards", monkeypatch)

    def is_failing(number):
        operations.append(number)
        return number >= failing if stays_full else number == failing

    for failing in itertools.count():
        storage, operations = ParquetStorage(shutil.copytree(prepared.folder, tmp_path / str(failing))), []
        assert read(storage) == rows
        acknowledged = rows
        with suppress(OSError), no_space(is_failing):
            write(storage, [NEW_ROW])
            acknowledged = [*rows, NEW_ROW]
        if failing not in operations:
            break
        assert read_plainly(storage) in (acknowledged, [*rows, NEW_ROW])
        for each in (NEW_ROW, LATER_ROW):
            write(storage, [each])
        assert read(restart(storage)) == [*rows, NEW_ROW, LATER_ROW]
        assert_no_garbage(storage)
    assert failing > 3


def tearing_the_next_append(storage):
    def write_a_part(descriptor, content, write_bytes=os.write):
        if not errors or not os.path.samestat(os.fstat(descriptor), journal_path(storage).stat()):
            return write_bytes(descriptor, content)
        write_bytes(descriptor, content[:10])
        raise errors.pop()

    errors = [OSError(errno.ENOSPC, "No space left on device")]
    return patch.object(os, "write", write_a_part)


def test_a_write_appends_nothing_to_a_torn_compaction_whose_undoing_has_failed_too(tmp_path):
    rows = [row(time) for time in range(8)]
    storage = make_shard(tmp_path, rows)
    results = itertools.chain([OSError(errno.EMFILE, "Too many open files")], itertools.repeat(DEFAULT))
    with tearing_the_next_append(storage), patch.object(os, "listdir", wraps=os.listdir, side_effect=results):
        write(storage, [NEW_ROW])
    assert read(restart(storage)) == [*rows, NEW_ROW]


def test_a_write_can_be_repeated_if_only_a_part_of_its_change_fits(storage):
    with tearing_the_next_append(storage), pytest.raises(OSError, match="No space"):
        write(storage, [NEW_ROW])
    assert_no_garbage(storage)
    for each in (NEW_ROW, LATER_ROW):
        write(storage, [each])
    assert read(restart(storage)) == [*ROWS, NEW_ROW, LATER_ROW]


def test_a_change_is_written_again_if_the_fsync_of_the_journal_has_failed(tmp_path):
    """Linux takes the pages for clean after such a failure, so another fsync succeeds without writing them."""
    rows = [row(time) for time in range(8)]
    storage = make_shard(tmp_path, rows)
    journal, lost = journal_path(storage), set()
    durable_bytes, failures = journal.stat().st_size, [OSError(errno.ENOSPC, "No space left on device")]

    def is_journal(descriptor):
        return os.path.samestat(os.fstat(descriptor), journal.stat())

    def fail_once(descriptor):
        if is_journal(descriptor) and failures:
            lost.update(range(durable_bytes, journal.stat().st_size))
            raise failures.pop()

    def note_write(descriptor, content, write_bytes=os.write):
        size = write_bytes(descriptor, content)
        if is_journal(descriptor):
            end = os.lseek(descriptor, 0, os.SEEK_CUR)
            lost.difference_update(range(end - size, end))
        return size

    with patch.object(os, "fsync", fail_once), patch.object(os, "write", note_write):
        write(storage, [NEW_ROW])
    assert not failures
    journal.write_bytes(bytes(0 if offset in lost else byte for offset, byte in enumerate(journal.read_bytes())))
    assert read(restart(storage)) == [*rows, NEW_ROW]


def test_the_regular_check_tidies_up_after_a_crash_so_that_queries_are_quick_again(storage):
    tear_an_append(storage)
    (storage.shard_path(SHARD) / "files.list.new").touch()
    restarted = restart(storage)
    restarted.check_files(SHARD)
    assert_no_garbage(restarted)
    with patch.object(os, "listdir", side_effect=AssertionError):
        assert count(restarted) == len(ROWS)
    assert restarted.has_checked_queried_files(SHARD)


# --- Lists without a journal


@pytest.mark.parametrize("list_format", ["etcdmeta parquet 1", "etcdmeta parquet 2"])
def test_a_list_without_a_journal_stays_as_it_is_until_the_first_write(storage, list_format):
    write_old_list(open_folder(storage), list_format)
    before, restarted = contents(storage.folder), restart(storage)
    restarted.check_files(SHARD)
    assert read(restarted) == ROWS
    assert (read_format(storage), contents(storage.folder)) == (list_format, before)

    write(restarted, [NEW_ROW])
    assert (read_format(storage), read(restart(storage))) == ("etcdmeta parquet 3", [*ROWS, NEW_ROW])


def test_no_change_goes_to_an_empty_journal_beside_a_list_that_has_none(storage):
    write_old_list(open_folder(storage), "etcdmeta parquet 2")
    journal_path(storage).touch()
    write(restart(storage), [NEW_ROW])
    assert (read_format(storage), read(restart(storage))) == ("etcdmeta parquet 3", [*ROWS, NEW_ROW])


def test_a_list_without_a_journal_can_have_blocks(tmp_path):
    storage = make_full_shard(tmp_path, 8)
    files, blocks = listed_files(storage), listed_blocks(storage)
    write_old_list(open_folder(storage), "etcdmeta parquet 2")
    assert (listed_files(storage), listed_blocks(storage)) == (files, blocks)


# --- The reader of the demo, which shares no code with the storage


def test_the_demo_finds_the_listed_files_of_any_cut_or_changed_journal(tmp_path, rng):
    storage = make_shard(tmp_path, [row(time) for time in range(8)])
    with storage.open_rows(make_query(), COLUMNS):  # It keeps the files that the compaction replaces.
        write(storage, [NEW_ROW])
    folder, journal = storage.shard_path(SHARD), journal_path(storage).read_bytes()
    for path in folder.glob("*.old"):
        path.rename(path.with_suffix(""))

    def compare():
        names = read_listed_files(folder).keys() - {"files.list", "files.journal"}
        assert names == read_list(folder, SHARD).listed.names
        return frozenset(names)

    found = set()
    for length in range(len(journal), 0, -7):
        journal_path(storage).write_bytes(journal[:length])
        found.add(compare())
        change_byte_at(journal_path(storage), rng.randrange(length), rng)
        compare()
    assert len(found) == 1 + journal.count(b"crc32")
