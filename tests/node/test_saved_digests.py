"""The digests of windows on one node: how they are made, and that none outlives a change of its rows."""

import errno
import hashlib
import os
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta import errors
from etcdmeta.agent.datadir import DataDirectory
from etcdmeta.model.durations import DAY, SECOND
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import Row, Selection
from etcdmeta.node.data import windows as windows_module
from etcdmeta.node.data.batches import from_rows
from etcdmeta.node.data.column_digests import hash_columns
from etcdmeta.node.data.rows import compute_checksum
from etcdmeta.node.data.tombstones import make_tombstone
from etcdmeta.node.data.windows import ALL_TIMES, EMPTY_DIGEST, TimeRange, WindowDigests, WindowHasher, Windows
from etcdmeta.node.repair.time_progress import TimeProgress
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.digest_file import DIGEST_FILE_NAME, DigestFile
from etcdmeta.node.storage.digest_scan import DigestScan
from etcdmeta.node.storage.erasure import Erasure, Step
from etcdmeta.node.storage.salvage import salvage
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.waiting import TIMEOUT

WINDOWS = Windows(start=0, width=100, total=8)
TIMES = (*range(100, 105), *range(200, 225), 500)
"""In the windows 1, 2 and 5. The second of them has several pages."""


def make_rows(*times, value="9"):
    rows = [Row(time, f"m{time % 3}", "v", 1, value) for time in times]
    return [row._replace(checksum=compute_checksum(row)) for row in rows]


def hash_pages(*pages):
    hasher = WindowHasher()
    for rows in pages:
        hasher.add(from_rows(rows))
    return hasher.finish()


# --- Windows and digests


def test_the_digest_of_a_window_never_changes(monkeypatch):
    assert windows_module._PIECE_BYTES == 4_000_000
    monkeypatch.setattr(windows_module, "_PIECE_BYTES", 8)
    rows = make_rows(1, 2, 3, 4, 5)  # Each has texts of four bytes.
    pieces = b"".join(bytes.fromhex(hash_columns(from_rows(piece))) for piece in (rows[:2], rows[2:4], rows[4:]))
    assert hash_pages(rows) == hashlib.sha256(pieces).digest()[:16]
    assert hash_pages() == EMPTY_DIGEST == bytes.fromhex("e3b0c44298fc1c149afbf4c8996fb924")
    assert Windows.of_group(DAY, 8 * DAY) == (DAY, 295_312_500_000, 2048)


@given(st.lists(st.integers(0, 12), min_size=1, max_size=20), st.sets(st.integers(1, 19)))
def test_a_digest_does_not_depend_on_pages(lengths, cuts):
    rows = [make_rows(time, value="x" * length)[0] for time, length in enumerate(lengths)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(windows_module, "_PIECE_BYTES", 20)
        assert hash_pages(*(rows[start:end] for start, end in pairwise([0, *sorted(cuts), 20]))) == hash_pages(rows)
        assert hash_pages(rows[:-1]) != hash_pages(rows)


ANY_TIME = st.integers(MIN_TIME, MAX_TIME - 1)


@given(ANY_TIME, st.integers(1, 2**64) | st.integers(1, 5000), st.lists(ANY_TIME | st.integers(-9, 5000), max_size=9))
def test_each_time_is_in_one_window(start, duration, times):
    windows = Windows.of_group(start, min(start + duration, MAX_TIME))
    times = [*times, *(min(start + time, MAX_TIME - 1) for time in times if time >= 0)]
    for time in times:
        index = windows.index_at(time)
        assert windows.start_of(index) <= time < windows.start_of(index + 1)
    assert windows.find_indexes(from_rows(make_rows(*times))) == sorted(set(map(windows.index_at, times)))


@pytest.mark.parametrize(
    ("ours", "theirs", "ranges"),
    [
        ("aaaa", "aaaa", []),
        ("aaaa", "abba", [(100, 300)]),
        ("?a0a", "aaa?", [(MIN_TIME, 100), (200, MAX_TIME)]),
        ("a??a", "a?00", [(100, 200)]),
    ],
)
def test_which_times_are_compared(ours, theirs, ranges):
    def parse(text):
        digests = [{"?": None, "0": EMPTY_DIGEST}.get(letter, letter.encode()) for letter in text]
        return WindowDigests(Windows(0, 100, len(text)), digests)

    indexes = parse(ours).find_windows_to_compare(parse(theirs))
    assert parse(ours).windows.join_neighbours(indexes) == ranges


# --- One shard, through restarts


class Note:
    """In place of the gate's."""

    def __init__(self):
        self.found_note = ""
        self.can_write = True

    def keep_note(self, note):
        if not self.can_write:
            raise errors.ConfigurationInvalid("the disk is full")
        self.found_note = note


class Machine:
    def __init__(self, folder):
        self.storage, self.gate = MemoryStorage(folder / "shards"), Note()
        self.file, self.agent_folder = self.storage.folder / DIGEST_FILE_NAME, folder / "agent"
        self.directory = None
        self.restart()

    def stop(self):
        if self.directory is not None:
            self.directory.close()

    def restart(self):
        """Returns the windows with rows that have a digest then."""
        self.stop()
        self.directory = DataDirectory(self.agent_folder, keeps_note=True)
        self.shard = CheckedShard(ShardCatalog(self.storage, Mock()), 1)
        self.saved = self.shard.catalog.digests
        self.saved.open(DigestFile(self.storage.folder, self.gate, self.directory.lock, lambda: None))
        return self.list_digested()

    def write(self, *times, value="9"):
        self.shard.merge(from_rows(make_rows(*times, value=value)))

    def wait_for_syncs(self):
        """The agent's lock syncs its note in a thread, which takes its work in order."""
        self.directory.lock._sync_thread.submit(lambda: None).result(TIMEOUT)

    def scan_in_steps(self, now=-DAY, quiet=0):
        scan = DigestScan(self.shard, WINDOWS, now, quiet)
        has_more = scan.begin()
        while has_more:
            has_more = scan.take_step()
            yield
        self.saved.write_if_needed()

    def scan(self, **options):
        list(self.scan_in_steps(**options))
        return self.list_digested()

    def list_digested(self):
        """Also checks each digest against the rows."""
        known = self.saved.find(1)
        digests = known.list_all().digests if known else ()
        rows = sorted(self.storage.rows.get(1, {}).values())
        for index, digest in enumerate(digests):
            assert digest in (None, hash_pages([row for row in rows if WINDOWS.index_at(row.time) == index])), index
        return [index for index, digest in enumerate(digests) if digest not in (None, EMPTY_DIGEST)]


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.data.pages.PAGE_ROWS", 10)
    monkeypatch.setattr("os.fsync", Mock())
    machine = Machine(tmp_path)
    machine.write(*TIMES)
    assert machine.scan() == [1, 2, 5]
    yield machine
    machine.stop()


def test_digests_survive_restarts_and_are_not_made_again(machine):
    assert machine.restart() == machine.restart() == [1, 2, 5]
    scans = machine.storage.scan = Mock(wraps=machine.storage.scan)
    machine.scan()
    assert all(after.time >= 600 or limit == 1 for (_, after, _, limit), _ in scans.call_args_list)
    assert None not in machine.saved.find(1).list_all().digests


@pytest.mark.parametrize(("times", "kept"), [([203], [1, 5]), ([-7, 333], [1, 2, 5]), ([100, 500, 999], [2])])
def test_a_digest_is_gone_before_its_window_changes(machine, times, kept):
    def crash_inside(shard_id, rows):
        MemoryStorage.merge(machine.storage, shard_id, rows)
        raise SystemExit

    machine.storage.merge = crash_inside
    with pytest.raises(SystemExit):
        machine.write(*times, value="new")
    assert machine.list_digested() == machine.restart() == kept


def test_a_write_into_a_window_without_a_digest_syncs_nothing(machine):
    machine.write(203)
    machine.wait_for_syncs()
    os.fsync.reset_mock()
    machine.write(204, 600, 9999)
    machine.wait_for_syncs()
    assert not os.fsync.called
    assert machine.scan() == [1, 2, 5, 6, 7]


@pytest.mark.parametrize("steps", range(1, 5))
def test_a_write_during_a_scan_is_not_missed(machine, steps):
    machine.write(200, value="a")
    for step, _ in enumerate(machine.scan_in_steps(), 1):
        if step == steps:
            machine.write(200, value="b")
    assert machine.list_digested()
    assert machine.scan() == machine.restart() == [1, 2, 5]


def test_windows_with_recent_writes_and_those_of_the_present_wait(machine):
    machine.write(203)
    assert machine.scan(quiet=3600) == [1, 5]
    assert machine.scan(now=250, quiet=1 / SECOND) == [1, 5]
    assert machine.scan(now=350, quiet=1 / SECOND) == [1, 2, 5]


def test_no_digest_is_made_of_rows_that_are_being_erased(machine):
    machine.shard.tombstones().add([make_tombstone(Selection(), 200, 210, 5)])
    erasure = Erasure(machine.shard)
    while erasure.take_step() is not Step.DONE:
        assert len(machine.storage.rows[1]) == len(TIMES) or machine.scan() == [1, 5]
    assert machine.restart() == [1, 5]
    assert machine.scan() == [1, 2, 5]


def lose_shard_and_record(shard):
    shard.storage.rows.clear()
    shard.catalog.recorded.remove(shard.id)
    shard.catalog.forget(shard.id)
    shard.open()


@pytest.mark.parametrize(
    "replace", [CheckedShard.drop, CheckedShard.discard, lambda shard: list(salvage(shard)), lose_shard_and_record]
)
def test_a_shard_that_is_replaced_has_no_digests(machine, replace):
    scanning = machine.scan_in_steps()
    next(scanning)
    replace(machine.shard)
    shards = set(machine.storage.rows)
    list(scanning)
    assert set(machine.storage.rows) == shards, "the scan has created the shard again"
    assert machine.list_digested() == machine.restart() == []


def test_digests_in_other_windows_are_forgotten(machine):
    machine.saved.begin(1, WINDOWS._replace(width=50))
    machine.write(203, value="new")
    assert machine.restart() == []


def test_each_older_or_cut_file_is_noticed(machine):
    machine.write(203, value="new")
    machine.scan()
    machine.stop()
    content, note, lock = machine.file.read_bytes(), machine.gate.found_note, machine.agent_folder / "lock"
    lock_content, found = lock.read_bytes(), set()
    for length in range(0, len(content) + 20, 7):
        machine.file.write_bytes(content[:length])
        machine.gate.found_note = note
        lock.write_bytes(lock_content)
        found.add(tuple(machine.restart()))
    assert found == {(), (1, 5), (1, 2, 5)}


def test_an_older_file_under_a_running_node_is_noticed(machine):
    older = machine.file.read_bytes()
    machine.write(203, value="new")
    machine.file.write_bytes(older)
    machine.write(*range(300, 500, 100), 500, value="new")
    assert machine.restart() == []


def test_a_file_that_was_not_trusted_once_stays_so(machine):
    content = machine.file.read_bytes()
    machine.file.unlink()
    assert machine.restart() == []
    machine.write(203, value="new")
    machine.file.write_bytes(content)
    assert machine.restart() == []


@pytest.mark.parametrize("trace", ["lock", "gate"])
def test_the_run_of_another_program_is_noticed(machine, trace):
    machine.stop()
    if trace == "lock":
        DataDirectory(machine.agent_folder).close()
    else:
        machine.gate.found_note = ""
    assert machine.restart() == []


def test_a_second_agent_is_told_the_pid_beside_a_note(machine):
    with pytest.raises(errors.NodeAlreadyRunning, match=rf"pid {os.getpid()}\b"):
        DataDirectory(machine.agent_folder)


@pytest.mark.parametrize("can_write_gate", [True, False])
def test_a_full_disk_costs_only_the_file(machine, can_write_gate, monkeypatch):
    def fsync(descriptor):
        if os.path.isfile(descriptor):
            raise OSError(errno.ENOSPC, "full")

    with monkeypatch.context() as full:
        full.setattr("os.fsync", fsync)
        machine.gate.can_write = can_write_gate
        machine.write(203, value="new")
        assert machine.scan() == [1, 2, 5]
        assert not machine.file.exists()
    machine.gate.can_write = True
    assert machine.scan() == machine.restart() == [1, 2, 5]


def test_no_row_changes_while_its_digest_cannot_be_removed(machine, monkeypatch):
    machine.gate.can_write = False
    monkeypatch.setattr("os.fsync", Mock(side_effect=OSError(errno.EIO, "broken")))
    for _ in range(2):
        with pytest.raises(OSError, match="broken"):
            machine.write(203, value="new")
    assert machine.list_digested() == [1, 2, 5]


def test_the_file_does_not_grow_with_late_points(machine, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.storage.digest_file._MIN_GARBAGE_BYTES", 0)
    size = machine.file.stat().st_size
    for number in range(20):
        machine.write(100, value=f"x{number:02}")
        machine.scan()
    assert machine.file.stat().st_size <= 2 * size
    assert machine.restart() == [1, 2, 5]


def test_a_write_does_not_wait_while_the_file_is_replaced(machine, monkeypatch):
    def write_meanwhile(_note):
        ThreadPoolExecutor(1).submit(machine.write, 700).result(TIMEOUT)

    machine.file.unlink()
    machine.write(100, value="new")
    monkeypatch.setattr(machine.directory.lock, "keep_note", Mock(side_effect=write_meanwhile))
    machine.saved.write_if_needed()
    assert not machine.saved.needs_writing


def test_only_a_window_whose_rows_had_a_digest_counts_as_read_again(machine):
    machine.write(203, 300)
    assert machine.saved.find(1).outdated == {2}


# --- Progress


def test_progress_counts_only_the_times_that_may_have_rows():
    tail, middle = TimeRange(900, MAX_TIME), TimeRange(100, 200)
    progress = TimeProgress([middle, tail], possible=TimeRange(0, 10_000))
    progress.begin(tail)
    progress.reach(950)
    assert progress.fraction is None
    progress.expect_last_time(1000)
    assert progress.fraction == 0.25
    progress.reach(1000)
    progress.begin(middle)
    progress.reach(150)
    assert progress.fraction == 0.75
    progress.reach(5000)  # A source need not know the end of a range.
    assert progress.fraction is None

    progress = TimeProgress([ALL_TIMES], possible=TimeRange(0, 10_000))
    progress.begin(ALL_TIMES)
    progress.reach(8000)
    progress.expect_last_time(8400)
    progress.reach(8100)
    assert progress.fraction == 0.25
    progress.reach(9000)  # The source has later rows than this node.
    assert progress.fraction == 0.5
