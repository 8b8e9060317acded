"""Old and regular deletions cost neither digests nor the work in the background. The tests count that work."""

import asyncio
import shutil
from contextlib import closing
from unittest.mock import Mock, patch

import pytest

from etcdmeta.node import Row, Selection
from etcdmeta.node.data.batches import from_rows, to_rows
from etcdmeta.node.data.file_choice import FileRequest
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.node.data.tombstones import make_tombstone
from etcdmeta.node.data.whole_files import remove_name
from etcdmeta.node.data.windows import ALL_TIMES, Windows
from etcdmeta.node.repair.digest_saving import DigestSaver
from etcdmeta.node.storage import compactions
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.erasure import Erasure, Step
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.storage.window_check import WindowCheck
from tests.node.test_late_points import begin, catch_up_on  # noqa: F401 - a fixture
from tests.node.test_whole_files import HOURS, Files, make_points, start  # noqa: F401 - a fixture
from tests.reference.test_parquet import no_fsync  # noqa: F401 - a fixture
from tests.rigs.digests import count_saved_windows
from tests.rigs.nodes import HOUR, NOW, TIMEOUT
from tests.rigs.times import patient_times

SHARD = 7
WINDOWS = Windows(start=0, width=10, total=3)


def make_row(time, version=5, series="cpu"):
    return Row(time, series, "load", version, "1")


def open_shard(folder, *files):
    """Each list of rows becomes a file."""
    shard = CheckedShard(ShardCatalog(Files(folder), print), SHARD)
    for rows in files:
        shard.merge(from_rows(rows))
    return shard


def delete(shard, measurement="cpu", version=3):
    shard.tombstones().add([make_tombstone(Selection(measurement), *ALL_TIMES, version)])
    finish_erasures(shard)


def finish_erasures(shard, erasure=None):
    while not shard.tombstones().is_erased:
        erasure = erasure or Erasure(shard)
        while erasure.take_step() is not Step.DONE:
            pass
        erasure = None


def adopt(shard, source):
    request = FileRequest(shard.list_whole_files(), WINDOWS, needed=frozenset(range(WINDOWS.total)))
    for file in source.list_whole_files().files:
        shard.adopt_whole_file(remove_name(file), source.read_whole_file(file), request.find_times(file))


def list_stored(shard):
    """Returns the times and versions of all rows in the files, also of overwritten ones."""
    return sorted((row.time, row.version) for rows in shard.storage.recover(SHARD) for row in to_rows(rows))


# --- An old deletion


@pytest.mark.long
def test_an_owner_that_adopts_files_after_an_old_deletion_keeps_its_digests_and_erases_only_their_times(request):
    scene = request.getfixturevalue("begin")(2, saves_digests=True)
    scene.source.delete(scene.shard.database, selection=Selection(tags={"host": "a"}), timeout=TIMEOUT)
    for hour in range(HOURS):
        scene.write(make_points(hour))
    with patch.object(Files, "erase_rows", autospec=True, side_effect=Files.erase_rows) as erase_rows:
        away = catch_up_on(scene, make_points(1, [99]) + make_points(HOURS))
    times = [time for _, _, keys in (call.args for call in erase_rows.call_args_list) for time in keys["time"].tolist()]
    assert {(time - NOW) // HOUR for time in times} == {1, HOURS}
    assert count_saved_windows(away.storage.folder, scene.shard.id) == HOURS - 1


def test_an_erasure_drops_only_the_digests_of_windows_that_lose_a_row(tmp_path):
    shard = open_shard(tmp_path, [make_row(5, version=1), make_row(15, version=1)], [make_row(15), make_row(25)])
    saved = shard.catalog.digests
    known = saved.begin(SHARD, WINDOWS)
    saved.save(SHARD, known, dict.fromkeys(range(3), b"d" * 16))
    delete(shard)
    assert [known.find_saved(index) is not None for index in range(3)] == [False, True, True]
    assert list_stored(shard) == [(15, 5), (25, 5)]


def test_adopted_files_lose_their_deleted_rows_and_their_overwritten_ones(tmp_path):
    shard = open_shard(tmp_path / "target", [make_row(15), make_row(25)])
    delete(shard)
    adopt(shard, open_shard(tmp_path / "source", [make_row(5, version=1)], [make_row(25, version=1)]))
    finish_erasures(shard)
    assert list_stored(shard) == [(15, 5), (25, 5)]


def test_a_tombstone_that_comes_beside_an_adoption_is_erased_from_all_times(tmp_path):
    shard = open_shard(tmp_path / "target", [make_row(5), make_row(6, series="mem")])
    delete(shard)
    adopt(shard, open_shard(tmp_path / "source", [make_row(25, version=9)]))
    delete(shard, version=5)
    assert list_stored(shard) == [(6, 5), (25, 9)]


def test_a_read_of_a_newly_deleted_row_does_not_widen_the_search_for_older_tombstones(tmp_path):
    shard = open_shard(tmp_path / "target", [make_row(5, series="mem")], [make_row(15)])
    delete(shard)
    adopt(shard, open_shard(tmp_path / "source", [make_row(25)]))
    shard.tombstones().add([make_tombstone(Selection("mem"), *ALL_TIMES, version=5)])
    assert len(shard.tombstones().hide_deleted(shard.scan(FIRST_KEY, 10))) == 0
    with patch.object(shard.storage, "erase_rows", side_effect=shard.storage.erase_rows) as erase_rows:
        finish_erasures(shard)
    assert {time for call in erase_rows.call_args_list for time in call.args[1]["time"].tolist()} == {5, 25}


def test_rows_that_an_older_folder_has_brought_back_are_erased_beside_an_adoption(tmp_path):
    shard = open_shard(tmp_path / "target", [make_row(5, version=1), make_row(15)])
    older = shutil.copytree(shard.storage.shard_path(SHARD), tmp_path / "older")
    delete(shard)
    shutil.rmtree(shard.storage.shard_path(SHARD))
    older.rename(shard.storage.shard_path(SHARD))
    adopt(shard, open_shard(tmp_path / "source", [make_row(25)]))
    running = Erasure(shard)
    assert len(shard.tombstones().hide_deleted(shard.scan(FIRST_KEY, 10))) == 0
    finish_erasures(shard, running)
    assert list_stored(shard) == [(15, 5), (25, 5)]


# --- Regular deletions


@pytest.fixture
def scanned(monkeypatch):
    """Has the times of the rows that scans have returned. Each page has only one row."""

    def scan_one_row(shard, after, end, _limit=None):
        page = scan(shard, after, end, 1)
        times.extend(page["time"].tolist())
        return page

    times, scan = [], CheckedShard.scan
    monkeypatch.setattr(CheckedShard, "scan", scan_one_row)
    return times


def decode_on(check):
    check.take_step(WINDOWS.total, wants_digest=lambda _: True)


def list_noted(shard, check):
    """Returns the windows that the next verification need not decode."""
    known = shard.catalog.digests.begin(SHARD, WINDOWS)
    return [index for index in range(WINDOWS.total) if known.find_noted(index, check.fingerprints.narrow[index])]


@pytest.mark.usefixtures("scanned")
def test_a_verification_saves_its_digests_between_deletions(tmp_path):
    shard = open_shard(tmp_path, [make_row(5), make_row(6)], [make_row(15)], [make_row(25)])
    check = WindowCheck(shard, shard.list_whole_files(), WINDOWS)
    while not check.is_done:
        decode_on(check)
        delete(shard, "nothing", version=len(shard.tombstones().all))
    assert list_noted(shard, check) == [0, 1, 2]


@pytest.mark.parametrize("has_keys_before_the_scan", [False, True])
def test_a_verification_saves_no_digest_with_a_row_that_has_come_and_gone(tmp_path, scanned, has_keys_before_the_scan):
    shard = open_shard(tmp_path, [make_row(5), make_row(7)], [make_row(15)], [make_row(25)])
    check = WindowCheck(shard, shard.list_whole_files(), WINDOWS)
    shard.merge(from_rows([make_row(6, series="mem")]))
    shard.tombstones().add([make_tombstone(Selection("mem"), *ALL_TIMES, version=5)] * has_keys_before_the_scan)
    erasure = Erasure(shard) if has_keys_before_the_scan else None
    while erasure and not shard.known.erased_pages:
        erasure.take_step()
    scanned.clear()
    while 6 not in scanned:
        decode_on(check)
    finish_erasures(shard, erasure)
    delete(shard, "mem", version=5)
    while not check.is_done:
        decode_on(check)
    assert list_noted(shard, check) == [1, 2]


class Stepping(Files):
    """Its compaction has ten steps."""

    steps = 0

    def take_compaction_step(self, _shard_id):
        self.steps += 1
        return self.steps < 10


async def add_tombstone(shards):
    version = len(await shards.deletions.list_tombstones(SHARD))
    await shards.deletions.add(SHARD, [make_tombstone(Selection("nothing"), *ALL_TIMES, version)])


@pytest.fixture
def shards(tmp_path):
    open_shard(tmp_path, [make_row(5)], [make_row(15)], [make_row(25)])
    with closing(LocalShards(Stepping(tmp_path), Mock(), times=patient_times(check=TIMEOUT))) as shards:
        yield shards


def test_a_compaction_needs_one_round_although_a_deletion_follows_each_step(shards):
    with patch.object(compactions, "rest_after_step", lambda *_: add_tombstone(shards)):
        asyncio.run(shards.compactions._run_round(is_busy=lambda: False))
    assert shards._catalog.storage.steps == 10


@pytest.mark.usefixtures("scanned")
def test_the_digests_need_one_scan_although_a_deletion_follows_each_step(shards):
    saver = DigestSaver(Mock(), 1, shards, lambda: False, lambda: NOW, patient_times(quiet_window=TIMEOUT))
    with patch.object(saver, "_rest", lambda *_, **__: add_tombstone(shards)):
        asyncio.run(saver._scan(SHARD, WINDOWS))
    assert None not in shards.digests.saved.find(SHARD).list_all().digests
