"""Copies send whole files, and verifications check their bytes. The tests count which rows the nodes still decode."""

import asyncio
import json
import shutil
import threading
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

import pyarrow as pa
import pytest

from etcdmeta import admin
from etcdmeta.commands.replication import MarkMissedWrites
from etcdmeta.demo.shard_files import read_parquet_values
from etcdmeta.errors import ShardDamaged, ShardUnavailable
from etcdmeta.node import ColumnStorage, DataPoint, Row, Selection, WholeFile, WholeFiles
from etcdmeta.node.data.batches import from_rows, to_rows
from etcdmeta.node.data.whole_files import CheckedWindow
from etcdmeta.node.data.windows import Windows
from etcdmeta.node.repair import file_comparison
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.deletions import LocalDeletions
from etcdmeta.node.storage.file_listing import list_valid_files
from etcdmeta.node.storage.whole_files import LocalFiles
from etcdmeta.node.storage.window_check import WindowCheck
from etcdmeta.node.wire import file_encoding
from etcdmeta.node.wire.server import NodeServer
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from tests.rigs.digests import MIN_SHARD_BYTES, QUIET_SECONDS, count_saved_windows, wait_for_digests
from tests.rigs.nodes import HOUR, NOW, TIMEOUT, NodeRig
from tests.rigs.times import patient_times
from tests.rigs.waiting import wait_until
from tests.rigs.whole_files import make_patches

HOURS = 6
"""Each has one file, in a window of its own."""
POINTS_PER_HOUR = 4
ALL_HOURS = set(range(HOURS))
NEVER = 10**6


def make_points(hour, offsets=range(POINTS_PER_HOUR), value="1"):
    return [DataPoint(NOW + hour * HOUR + offset, "cpu", {"host": "a"}, {"load": value}) for offset in offsets]


class Files(ParquetStorage):
    """Each write stays a file of its own. A query answers with the times in the files."""

    file_bytes = 100

    def take_compaction_step(self, _shard_id):
        return False

    def answer_query(self, query):
        with self.open_rows(query, ["time"]) as batches:
            return pa.Table.from_batches(batches, pa.schema({"time": pa.int64()}))


class Scene:
    """A shard with so many ``replicas``, and a further node for copies. Nothing is verified in the background."""

    def __init__(self, rig, replicas, storage=Files, target_storage=Files):
        self.rig = rig
        self.owners = rig.start_nodes(replicas, storage=storage, verify_every=None)
        self.source = self.owners[0]
        self.shard = rig.create_shard(replicas)
        (self.target,) = rig.start_nodes(1, storage=target_storage, verify_every=None)
        for hour in range(HOURS):
            self.write(make_points(hour))

    def write(self, points):
        self.source.write(self.shard.database, points, timeout=TIMEOUT)

    def stop_and_mark(self, node):
        """A write that has to mark the node is stored twice, in two files."""
        node.stop(TIMEOUT)
        marks = ((self.shard.id, 0, self.source.node_id),)
        self.rig.store.execute(MarkMissedWrites(node_id=node.node_id, marks=marks, reason="stopped"))
        self.source.store.read_consistent()

    def delete(self, hour, points=1):
        start = NOW + hour * HOUR
        return self.source.delete(self.shard.database, start, start + points, selection=Selection(), timeout=TIMEOUT)

    def begin_copy(self):
        self.rig.store.begin_copy(self.shard.id, self.source.node_id, self.target.node_id)

    def copy(self):
        self.begin_copy()
        self.shard.wait_until_all_serve()

    def verify(self, **options):
        result = admin.verify_shards(self.rig.store, [self.shard.id], timeout=TIMEOUT, **options)
        assert result.is_complete, result
        return result

    def folder(self, node):
        return node.storage.shard_path(self.shard.id)

    def files(self, node):
        return sorted(self.folder(node).glob("*.parquet"))

    def values(self, node):
        return read_parquet_values(self.folder(node))

    def change_a_byte(self, node, hour):
        path = self.files(node)[hour]
        path.write_bytes(path.read_bytes().replace(b"cpu", b"cpv", 1))

    def wait_until_healed(self):
        self.rig.wait_for(lambda now: now.shard(self.shard.id).last_attempt > 0)
        self.shard.wait_until_all_serve()

    def find_failure(self):
        self.rig.wait_for(lambda now: now.shard(self.shard.id).owner(self.target.node_id).status == "failed")
        return self.shard.record().owner(self.target.node_id)


@pytest.fixture
def start(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    """Returns a function for a `Scene`. Only with ``saves_digests`` do the nodes decode in the background."""
    monkeypatch.setattr("os.fsync", lambda _: None)
    monkeypatch.setattr(MIN_SHARD_BYTES, 0)
    with ExitStack() as stack:
        for each in make_patches():
            stack.enter_context(each)

        def start(replicas=1, *, saves_digests=False, progress=0, **storages):
            quiet_window = QUIET_SECONDS if saves_digests else NEVER
            # A search for vanished files could come just while a test swaps a folder.
            times = patient_times(quiet_window=quiet_window, settle=0, progress=progress, file_search=NEVER)
            rig = stack.enter_context(NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=times))
            return Scene(rig, replicas, **storages)

        yield start


@contextmanager
def noting_decoded_hours():
    """Yields a set, which gets the hours of the pages that any node scans. Looks at a first row do not count."""
    hours, scan = set(), CheckedShard.scan

    def note(shard, after, end, limit=None):
        rows = scan(shard, after, end, limit)
        if limit != 1:
            hours.update((row.time - NOW) // HOUR for row in to_rows(rows))
        return rows

    with patch.object(CheckedShard, "scan", note):
        yield hours


@contextmanager
def holding(owner, method, *, after_calls):
    """Later calls of this coroutine function wait until the block ends. Yields a function that waits for the first."""
    original, calls = getattr(owner, method), []
    reached, released = threading.Event(), threading.Event()

    async def call(*arguments, **options):
        calls.append(None)
        while len(calls) > after_calls and not released.is_set():
            reached.set()
            await asyncio.sleep(0.01)
        return await original(*arguments, **options)

    with patch.object(owner, method, call):
        try:
            yield lambda: wait_until(reached.is_set, lambda: f"{method} was not called")
        finally:
            released.set()


# --- Copies


def test_a_move_and_its_hand_over_decode_nothing(start):
    scene = start()
    expected = scene.values(scene.source)
    with noting_decoded_hours() as hours:
        scene.shard.move(scene.source, scene.target)
        scene.verify()
        answer = scene.rig.store.read_consistent().verification(scene.target.node_id).answer
        assert answer.compared_rows == HOURS * POINTS_PER_HOUR
        scene.rig.wait_for(lambda _: admin.leftover_files(scene.rig.store)[scene.source.node_id])
        admin.prepare_file_deletion(scene.rig.store).run()
        wait_until(lambda: not scene.folder(scene.source).exists(), lambda: "the files are still there")
    assert hours == set()
    assert scene.values(scene.target) == expected


@pytest.mark.long
def test_a_stalled_copy_shows_its_bytes_and_holds_up_no_change_of_the_source(start):
    scene = start(progress=0.4)
    with holding(LocalFiles, "continue_export", after_calls=2) as wait_for_hold:
        scene.begin_copy()
        wait_for_hold()
        sizes = [path.stat().st_size for path in scene.files(scene.source)]

        def find_progress():
            (item,) = json.loads(scene.rig.run("shard status -o json").text)["items"]
            (progress,) = [owner["progress"] for owner in item["owners"] if owner["status"] == "copying"]
            return progress["bytesTotal"] and progress["bytesTotal"] - progress["bytesDone"]

        wait_until(lambda: find_progress() == sum(sizes[2:]), lambda: f"{find_progress()} bytes are left of {sizes}")
        scene.write(make_points(0, [1], value="2"))
        deletion = scene.rig.background.submit(scene.delete, hour=4)
        wait_until(lambda: len(scene.values(scene.source)) < HOURS * POINTS_PER_HOUR, lambda: "nothing is erased")
    assert not deletion.result(TIMEOUT).remaining
    scene.shard.wait_until_all_serve()
    assert scene.values(scene.target) == scene.values(scene.source)
    assert len(scene.values(scene.target)) == HOURS * POINTS_PER_HOUR - 1


@pytest.mark.long
def test_a_copy_continues_behind_the_files_that_it_has(start):
    scene = start()
    with holding(LocalFiles, "adopt", after_calls=3) as wait_for_hold:
        scene.begin_copy()
        wait_for_hold()
        scene.target.stop(TIMEOUT)
    with noting_decoded_hours() as hours:
        scene.target = scene.rig.make_successor(scene.target, storage=Files, verify_every=None)
        scene.target.start()
        scene.shard.wait_until_all_serve()
    assert hours == set()
    assert len(scene.files(scene.target)) == HOURS
    assert scene.values(scene.target) == scene.values(scene.source)


def test_a_query_before_any_read_finds_no_deleted_row_of_an_adopted_file(start):
    """The source cannot erase. The target is forced to serve before its own erasure has ended."""
    scene = start()
    with patch.object(scene.source.storage, "erase_rows", side_effect=OSError(28, "No space left on device")):
        assert scene.delete(hour=0).remaining
        with holding(LocalFiles, "adopt", after_calls=HOURS - 1) as wait_for_hold:
            scene.begin_copy()
            wait_for_hold()
            assert (NOW, "cpu,host=a", "load") in scene.values(scene.target)
            scene.target.stop(TIMEOUT)
        scene.rig.do(f"shard set-status {scene.shard.id} n{scene.target.node_id} active --force --reason test --yes")
        with holding(LocalDeletions, "_erase", after_calls=0):
            target = scene.rig.make_successor(scene.target, storage=Files, verify_every=None)
            target.start()
            times = target.query(scene.shard.database, b"", timeout=TIMEOUT)["time"].to_pylist()
    assert sorted(times)[:2] == [NOW + 1, NOW + 2]


@pytest.mark.long
def test_a_copy_ends_only_when_the_deleted_rows_of_its_files_are_erased(start):
    scene = start()
    with patch.object(scene.source.storage, "erase_rows", side_effect=OSError(28, "No space left on device")):
        assert scene.delete(hour=0).remaining
        scene.copy()
        assert len(scene.values(scene.target)) == len(scene.values(scene.source)) - 1


@pytest.mark.long
def test_a_move_after_deletions_of_series_decodes_no_other_series(start):
    scene = start()
    for host in "bc":
        scene.write([point._replace(tags={"host": host}) for point in make_points(1) + make_points(4)])
        scene.source.delete(scene.shard.database, selection=Selection(tags={"host": host}), timeout=TIMEOUT)
    with noting_decoded_hours() as hours:
        scene.copy()
    assert hours == set()
    assert scene.values(scene.target) == scene.values(scene.source)


@pytest.mark.long
def test_a_dropped_connection_does_not_turn_a_copy_into_one_of_rows(start):
    async def hang_up_once(server, request):
        requests.append(request)
        if len(requests) > 1:
            return await prepare(server, request)
        request.transport.abort()
        raise ConnectionResetError

    scene, requests, prepare = start(), [], NodeServer._prepare_export
    list(scene.target.read(scene.shard.database))  # The target learns what the source can do.
    with patch.object(NodeServer, "_prepare_export", hang_up_once), noting_decoded_hours() as hours:
        scene.begin_copy()
        scene.find_failure()
        scene.copy()
    assert hours == set()


def test_a_damaged_file_is_not_adopted_and_its_node_is_blamed(start):
    scene = start()
    scene.change_a_byte(scene.source, hour=3)
    scene.begin_copy()
    failed = scene.find_failure()
    assert (failed.blamed_source, failed.damage) == (scene.source.node_id, "")
    scene.rig.wait_for(lambda now: "checksum" in now.shard(scene.shard.id).owner(scene.source.node_id).damage)
    assert {series for _, series, _ in scene.values(scene.target)} == {"cpu,host=a"}


@pytest.mark.long
@pytest.mark.parametrize("place", ["on the way", "before the page's checksum"])
def test_a_file_that_arrives_damaged_is_not_adopted_and_no_copy_counts_as_damaged(start, monkeypatch, place):
    scene = start()
    owner, method = (file_encoding, "encode_exported") if place == "on the way" else (Files, "read_whole_file")
    original = getattr(owner, method)
    monkeypatch.setattr(owner, method, lambda *arguments: original(*arguments).replace(b"cpu", b"cpv", 1))
    scene.begin_copy()
    assert "damaged" in scene.find_failure().reason
    assert [owner.damage for owner in scene.shard.record().owners] == ["", ""]
    assert scene.files(scene.target) == []


def test_a_source_that_is_emptied_during_its_export_reports_damage(start):
    scene = start()
    with holding(LocalFiles, "continue_export", after_calls=2) as wait_for_hold:
        scene.begin_copy()
        wait_for_hold()
        scene.source.storage.drop(scene.shard.id)
        scene.source.storage.create(scene.shard.id)
    scene.rig.wait_for(lambda now: now.shard(scene.shard.id).owner(scene.target.node_id).status != "copying")
    assert scene.shard.statuses()[scene.target.node_id] == "failed"
    scene.rig.wait_for(lambda now: "empty" in now.shard(scene.shard.id).owner(scene.source.node_id).damage)


class Overriding(Files):
    def merge(self, shard_id, rows):
        super().merge(shard_id, rows)


class Declaring(Overriding):
    files_hold_rows = True

    def scan(self, *arguments):
        return super().scan(*arguments)


@pytest.mark.long
def test_a_subclass_that_declares_its_files_sends_them_whole(start):
    scene = start(storage=Declaring, target_storage=Declaring)
    with noting_decoded_hours() as hours:
        scene.copy()
    assert hours == set()
    assert scene.values(scene.target) == scene.values(scene.source)


class OtherFormat(Files):
    def list_whole_files(self, shard_id):
        return super().list_whole_files(shard_id)._replace(format="other")


class WithLog(Files):
    def list_whole_files(self, shard_id):
        listed = super().list_whole_files(shard_id)
        return listed._replace(files=sorted(listed.files, key=lambda file: file.first_time)[:-1])


@pytest.mark.parametrize(
    ("methods", "mistake"),
    [
        ({"check_whole_file": ColumnStorage.check_whole_file}, "lacks check_whole_file"),
        ({"list_whole_files": lambda *_: []}, "a list instead of WholeFiles"),
        ({"list_whole_files": lambda *_: WholeFiles("", [WholeFile("", "text", 1, 0, 0)])}, "bytes as its checksum"),
        ({"list_whole_files": lambda *_: WholeFiles("", [WholeFile("", b"", 1, 1, 0)])}, "after its last_time"),
    ],
)
def test_a_mistake_in_the_methods_is_named(tmp_path, methods, mistake):
    storage = type("Mistaken", (Files,), methods)(tmp_path)
    with pytest.raises(ShardUnavailable, match=mistake):
        list_valid_files(CheckedShard(ShardCatalog(storage, print), 1))


@pytest.mark.long
@pytest.mark.parametrize(
    ("source", "target"), [(Files, Storage), (Overriding, Files), (OtherFormat, Files), (WithLog, Files)]
)
def test_rows_travel_between_storages_that_differ(start, source, target):
    scene = start(storage=source, target_storage=target)
    with patch.object(Files, "adopt_whole_file", side_effect=AssertionError):
        scene.copy()
    assert not scene.verify().differences
    assert len(list(scene.target.read(scene.shard.database))) == HOURS * POINTS_PER_HOUR


@pytest.mark.long
def test_rows_travel_if_the_request_for_files_would_be_refused_as_too_large(start):
    scene = start()
    with (
        patch("etcdmeta.node.wire.file_peers.is_within_limits", return_value=False),
        patch.object(Files, "adopt_whole_file", side_effect=AssertionError),
    ):
        scene.copy()
    assert len(list(scene.target.read(scene.shard.database))) == HOURS * POINTS_PER_HOUR


@pytest.mark.long
def test_a_new_owner_takes_over_the_digests_of_windows_with_exactly_the_sources_files(start):
    scene = start(2, saves_digests=True)
    wait_for_digests([node.storage.folder for node in scene.owners], scene.shard.id, HOURS)
    scene.target.stop(TIMEOUT)
    times = patient_times(quiet_window=NEVER)
    scene.target = scene.rig.make_successor(scene.target, verify_every=None, times=times)
    scene.target.start()
    with holding(LocalFiles, "take_over_digests", after_calls=0) as wait_for_hold:
        scene.begin_copy()
        wait_for_hold()
        scene.write(make_points(2, [99]))
    scene.shard.wait_until_all_serve()
    assert count_saved_windows(scene.target.storage.folder, scene.shard.id) == HOURS - 1


@pytest.mark.long
def test_an_owner_that_returns_gets_files_for_the_times_that_it_has_missed(start):
    scene = start(2, saves_digests=True)
    wait_for_digests([node.storage.folder for node in scene.owners], scene.shard.id, HOURS)
    away = scene.owners[1]
    scene.stop_and_mark(away)
    for hour in range(HOURS, HOURS + 3):
        scene.write(make_points(hour))
    with patch.object(Files, "adopt_whole_file", autospec=True, side_effect=ParquetStorage.adopt_whole_file) as adopt:
        scene.rig.make_successor(away, verify_every=None).start()
        scene.shard.wait_until_all_serve()
    assert adopt.call_count == 3
    assert scene.values(away) == scene.values(scene.source)


# --- Verification and healing


def start_with_other_files(start):
    """The second owner has the same rows, but each file has another checksum."""
    scene = start(2)
    for hour in range(HOURS):
        first, *_ = scene.source.read(scene.shard.database, NOW + hour * HOUR, NOW + hour * HOUR + 1)
        scene.owners[1].storage.merge(scene.shard.id, from_rows([first]))
    return scene


@pytest.mark.long
def test_a_verification_decodes_only_what_has_changed_or_differs(start):
    scene = start_with_other_files(start)
    with noting_decoded_hours() as hours:
        assert not scene.verify().differences
        assert hours == ALL_HOURS
        hours.clear()
        assert not scene.verify().differences
        assert hours == set()

        # An older folder has valid checksums, and a saved digest still counts the row that it lacks.
        node, older = scene.owners[1], scene.rig.folder / "older"
        shutil.copytree(scene.folder(node), older)
        scene.write(make_points(3, [99]))
        assert not scene.verify().differences
        assert hours == {3}
        shutil.rmtree(scene.folder(node))
        older.rename(scene.folder(node))
        assert [(each.node_id, each.sent_rows) for each in scene.verify().differences] == [(node.node_id, 1)]
        assert hours == {3}
    assert scene.values(node) == scene.values(scene.source)


@pytest.mark.long
def test_the_notes_of_digests_outlast_a_restart(start):
    scene = start_with_other_files(start)
    scene.verify()
    for node in scene.owners:
        node.stop(TIMEOUT)
        scene.rig.make_successor(node, storage=Files, verify_every=None).start()
    with noting_decoded_hours() as hours:
        assert not scene.verify().differences
    assert hours == set()


@pytest.mark.long
def test_a_verification_finds_a_changed_byte_and_the_healing_decodes_only_its_file(start):
    scene = start_with_other_files(start)
    scene.verify()
    expected, victim = scene.values(scene.source), scene.owners[1]
    scene.change_a_byte(victim, hour=3)
    with noting_decoded_hours() as hours:
        # The first report comes after the requests to the nodes.
        assert scene.verify(report=lambda _: scene.wait_until_healed()).healed == [scene.shard.id]
    assert hours <= {3, 4}  # The search for the end of the damage finds the first row behind it.
    assert scene.values(victim) == expected


@pytest.mark.long
@pytest.mark.parametrize("early_files", [0, 1], ids=["empty", "tiny"])
def test_a_verification_decodes_no_file_that_a_copy_brings_meanwhile(start, monkeypatch, early_files):
    async def begin_before_the_files_come(files, *arguments):
        check = await begin_check(files, *arguments)
        if check is None:
            has_chosen_rows.set()
            await asyncio.to_thread(scene.shard.wait_until_all_serve)
        return check

    scene, begin_check, has_chosen_rows = start(), LocalFiles.begin_check, threading.Event()
    monkeypatch.setattr(LocalFiles, "begin_check", begin_before_the_files_come)
    bytes_of_two_files = 2 * scene.files(scene.source)[0].stat().st_size
    with patch("etcdmeta.node.data.whole_files.MIN_BYTES", bytes_of_two_files), noting_decoded_hours() as hours:
        with holding(LocalFiles, "adopt", after_calls=early_files) as wait_for_hold:
            scene.begin_copy()
            wait_for_hold()
            verification = scene.rig.background.submit(scene.verify)
            wait_until(has_chosen_rows.is_set, lambda: "the target has not begun its push")
        assert not verification.result(TIMEOUT).differences
    assert hours == set()


@pytest.mark.long
def test_a_push_that_outlasts_the_healing_decodes_no_file_of_the_new_copy(start, monkeypatch):
    async def check_after_the_healing(shards, check, answers, job):
        is_push = bool(job.send_to)  # The healing itself compares, too.
        if is_push and job.send_to[0].node_id == scene.source.node_id:
            await asyncio.to_thread(scene.wait_until_healed)
        return await check_alongside(shards, check, answers, job)

    scene, check_alongside = start(2), file_comparison._check_alongside
    scene.change_a_byte(scene.owners[1], hour=3)
    monkeypatch.setattr(file_comparison, "_check_alongside", check_after_the_healing)
    with noting_decoded_hours() as hours:
        assert scene.verify(report=lambda _: scene.wait_until_healed()).healed == [scene.shard.id]
    assert hours <= {3, 4}


@pytest.mark.long
def test_a_healing_after_a_deletion_keeps_the_damaged_files_aside(start):
    scene = start(2)
    scene.delete(hour=0)
    victim = scene.owners[1]
    scene.files(victim)[3].unlink()
    scene.rig.run(f"node ok-to-stop {scene.source.node_id}")
    scene.wait_until_healed()
    assert scene.values(victim) == scene.values(scene.source)
    assert list(victim.storage.folder.glob("*.damaged/*/*.parquet"))


def test_a_check_that_outlasts_the_healing_finds_no_damage_in_the_new_copy(tmp_path):
    storage, reports = Files(tmp_path), []
    shard = CheckedShard(ShardCatalog(storage, lambda *report: reports.append(report)), 1)
    shard.merge(from_rows([Row(NOW, "cpu", "load", 1, "1")]))
    check = WindowCheck(shard, shard.list_whole_files(), Windows(NOW, HOUR, 2))
    shard.discard()
    check.take_step(2, lambda _: True)
    assert (reports, check.results) == ([], [CheckedWindow()] * 2)


def test_a_check_names_damage_that_another_reader_has_found(tmp_path):
    storage = Files(tmp_path)
    shard = CheckedShard(ShardCatalog(storage, print), 1)
    shard.merge(from_rows([Row(NOW, "cpu", "load", 1, "1")]))
    check = WindowCheck(shard, shard.list_whole_files(), Windows(NOW, HOUR, 2))
    assert check.unexplained_damage is None
    (path,) = storage.shard_path(1).glob("*.parquet")
    path.unlink()
    with pytest.raises(ShardDamaged):
        shard.check_each_file()
    assert check.unexplained_damage == f"its file {path.name} is missing"


@pytest.mark.long
def test_a_hand_over_waits_for_an_owner_with_a_changed_byte(start):
    """Both nodes list the same files."""
    scene = start()
    scene.shard.move(scene.source, scene.target)
    scene.change_a_byte(scene.target, hour=3)
    scene.rig.wait_for(lambda _: admin.leftover_files(scene.rig.store)[scene.source.node_id])
    admin.prepare_file_deletion(scene.rig.store).run()
    scene.rig.wait_for(lambda now: now.shard(scene.shard.id).owner(scene.target.node_id).damage)
    wait_until(lambda: "damaged" in scene.rig.run("cluster files").text, lambda: scene.rig.run("cluster files").text)
    assert len(scene.values(scene.source)) == HOURS * POINTS_PER_HOUR


@pytest.mark.long
def test_a_verification_erases_rows_that_an_older_folder_has_brought_back(start):
    """There is no other owner whose files could differ."""
    scene = start()
    older = shutil.copytree(scene.folder(scene.source), scene.rig.folder / "older")
    scene.delete(hour=2)
    scene.verify()
    shutil.rmtree(scene.folder(scene.source))
    older.rename(scene.folder(scene.source))
    scene.verify()
    assert len(scene.values(scene.source)) == HOURS * POINTS_PER_HOUR - 1
