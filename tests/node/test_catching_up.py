"""An owner that has missed writes reads only the windows that may differ, and shows how far it is."""

import asyncio
import json
import logging
import re
import shutil
import threading
from contextlib import ExitStack
from dataclasses import replace
from unittest.mock import Mock, patch

import pytest

from etcdmeta import admin
from etcdmeta.model.start_counts import find_start_count
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node import DataPoint, Selection
from etcdmeta.node.data.batches import to_rows
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.node.data.windows import EMPTY_DIGEST, WindowDigests, Windows
from etcdmeta.node.repair import digest_saving
from etcdmeta.node.storage import rests
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.digest_file import DIGEST_FILE_NAME
from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.node.wire.peers import Peers
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from tests.rigs.digests import MIN_SHARD_BYTES, QUIET_SECONDS, count_saved_windows, wait_for_digests
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import HOUR, NOW, TIMEOUT, NodeRig
from tests.rigs.times import patient_times
from tests.rigs.waiting import wait_until

HOURS = 12
POINTS_PER_HOUR = 30
"""Those of one hour are in one window."""
NEVER = 10**6


def make_points(hours, offsets=range(POINTS_PER_HOUR), value="1"):
    times = [NOW + hour * HOUR + offset for hour in hours for offset in offsets]
    return [DataPoint(time, "cpu", {"host": "a"}, {"load": value}) for time in times]


class TwoOwners:
    """After `restart`, a node makes no further digests, so that each scan is one of a copy."""

    def __init__(self, rig, storages):
        self.rig = rig
        self.nodes = [rig.make_node(storage=storage, verify_every=None) for storage in storages]
        list(rig.background.map(lambda node: node.start(), self.nodes))
        self.shard = rig.create_shard(replicas=2)
        self.write(make_points(range(HOURS)))
        wait_for_digests([node.storage.folder for node in self.nodes], self.shard.id, HOURS)

    @property
    def source(self):
        return self.nodes[0]

    @property
    def target(self):
        return self.nodes[1]

    def write(self, points):
        self.source.write(self.shard.database, points, timeout=TIMEOUT)

    def restart(self, index):
        node = self.nodes[index]
        node.stop(TIMEOUT)
        times = replace(self.rig.times, quiet_window=NEVER)
        self.nodes[index] = self.rig.make_successor(node, verify_every=None, times=times)
        self.nodes[index].start()

    def miss(self, points):
        self.target.stop(TIMEOUT)
        self.write(points)
        assert self.shard.statuses()[self.target.node_id] == "failed"

    def catch_up(self):
        """Starts the target. Returns the hours of which either node has read rows, beyond the first row of all."""
        hours, scan, scan_rows = set(), CheckedShard.scan, CheckedShard.scan_rows

        def record(method, convert):
            def recording(*arguments):
                rows = method(*arguments)
                hours.update((row.time - NOW) // HOUR for row in convert(rows))
                return rows

            return recording

        with (
            patch.object(CheckedShard, "scan", record(scan, to_rows)),
            patch.object(CheckedShard, "scan_rows", record(scan_rows, list)),
        ):
            self.restart(1)
            self.shard.wait_until_all_serve()
        return hours

    def check_equal(self):
        for node in self.nodes:
            node.stop(TIMEOUT)
        assert self.read_copy(self.target) == self.read_copy(self.source)

    def read_copy(self, node):
        shard, rows = CheckedShard(ShardCatalog(node.storage, Mock()), self.shard.id), []
        while page := shard.scan_rows(rows[-1].key if rows else FIRST_KEY, MAX_TIME, 1000):
            rows += page
        return rows


@pytest.fixture
def start_owners(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    monkeypatch.setattr(MIN_SHARD_BYTES, 0)
    monkeypatch.setattr("os.fsync", lambda _: None)
    for module in ("repair.fetching", "data.column_digests"):
        monkeypatch.setattr(f"etcdmeta.node.{module}.RANGE_ROWS", 4)
    times = patient_times(quiet_window=QUIET_SECONDS, settle=0, progress=0)
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=times) as rig:
        yield lambda *storages: TwoOwners(rig, storages or (MemoryStorage, MemoryStorage))


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.parametrize(
    ("source", "target"),
    [(ParquetStorage, ParquetStorage), long(Storage, ParquetStorage), long(ParquetStorage, Storage)],
)
def test_a_catch_up_reads_only_the_windows_with_missed_points(start_owners, caplog, source, target):
    """Both owners restart. The missed points are an overwrite, a late one, one in an empty window, and a new one."""
    owners = start_owners(source, target)
    owners.miss([*make_points([3], [5], "2"), *make_points([7], [99]), *make_points([8, HOURS], [HOUR // 2])])
    owners.restart(0)
    with caplog.at_level(logging.INFO, "etcdmeta.node"):
        assert owners.catch_up() == {3, 7, 8, HOURS}
    assert f"of the 2048 windows of shard {owners.shard.id}" in caplog.text
    owners.check_equal()


@pytest.mark.long
def test_a_missed_deletion_is_caught_up(start_owners):
    owners = start_owners()
    owners.miss(make_points([2], [99]))
    owners.source.delete(owners.shard.database, NOW + HOUR, NOW + HOUR + 9, selection=Selection("cpu"), timeout=TIMEOUT)
    assert 5 not in owners.catch_up()
    owners.check_equal()
    assert len(owners.read_copy(owners.target)) == HOURS * POINTS_PER_HOUR + 1 - 9


def test_only_a_verification_finds_rows_that_have_vanished(start_owners):
    owners = start_owners()
    owners.miss(make_points([HOURS], [0]))
    key, _ = owners.target.storage.rows[owners.shard.id].popitem()
    owners.catch_up()
    assert key not in owners.target.storage.rows[owners.shard.id]
    assert admin.verify_shards(owners.rig.store, [owners.shard.id], timeout=TIMEOUT).differences
    owners.check_equal()


@pytest.mark.long
def test_a_new_owner_does_not_trust_the_digests_of_its_old_files(start_owners):
    owners = start_owners()
    store, shard_id, target = owners.rig.store, owners.shard.id, owners.target
    store.remove_owner(shard_id, target.node_id, force=True, reason="a test")
    target.storage.rows[shard_id].popitem()
    store.begin_copy(shard_id, owners.source.node_id, target.node_id)
    owners.shard.wait_until_all_serve()
    owners.check_equal()


@pytest.mark.long
@pytest.mark.parametrize("is_marked", [False, True])
def test_an_older_image_does_not_trust_its_digests(start_owners, tmp_path, is_marked):
    """The image was taken file by file, so it lacks a row that its digests count."""
    owners = start_owners()
    owners.rig.wait_for(lambda now: now.verification(owners.target.node_id) is not None)
    owners.target.stop(TIMEOUT)
    folder = owners.target.storage.folder.parent
    shutil.copytree(folder, tmp_path / "image")

    def restart_and_count():
        count = find_start_count(owners.rig.store.read_consistent(), owners.target.node_id)
        owners.restart(1)
        owners.rig.wait_for(lambda now: now.verification(owners.target.node_id).starts > count)

    restart_and_count()
    owners.target.stop(TIMEOUT)
    if is_marked:
        owners.miss(make_points([HOURS], [0]))
    shutil.copytree(tmp_path / "image", folder, dirs_exist_ok=True)
    owners.target.storage.rows[owners.shard.id].popitem()
    restart_and_count()
    owners.shard.wait_until_all_serve()
    owners.check_equal()


@pytest.mark.long
def test_an_emptied_file_is_noticed_although_its_windows_are_equal(start_owners, monkeypatch):
    owners = start_owners(ParquetStorage, ParquetStorage)
    owners.write(make_points([20]))
    wait_for_digests([node.storage.folder for node in owners.nodes], owners.shard.id, HOURS + 1)
    owners.miss(make_points([30], [0]))
    max(owners.target.storage.shard_path(owners.shard.id).glob("*.parquet")).write_bytes(b"")
    # The search at the start would find it too, but perhaps only after the node has begun to serve.
    monkeypatch.setattr("etcdmeta.node.storage.shards.LocalShards.watch_files", lambda _: asyncio.sleep(0))
    owners.catch_up()
    owners.check_equal()


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize("answer", ["404", "hangs up", "other windows"])
def test_a_source_without_the_same_windows_is_compared_in_full(start_owners, monkeypatch, answer):
    async def hang_up(_server, request):
        request.transport.abort()
        raise ConnectionResetError

    owners = start_owners()
    owners.miss(make_points([3], [99]))
    if answer == "404":
        monkeypatch.setattr("etcdmeta.node.wire.encoding.EXPORT_DIGESTS_PATH", "/shard/unknown")
    elif answer == "other windows":
        other = WindowDigests(Windows(NOW, 1, 2048), [EMPTY_DIGEST] * 2048)
        monkeypatch.setattr("etcdmeta.node.wire.encoding.decode_digests", lambda _: other)
    else:
        monkeypatch.setattr("etcdmeta.node.wire.server.NodeServer._export_digests", hang_up)
        owners.restart(0)
    with patch.object(Peers, "export_differences", autospec=True, side_effect=Peers.export_differences) as compare:
        owners.catch_up()
    _, _, first_comparison = compare.call_args_list[0].args
    assert first_comparison.after == FIRST_KEY
    owners.check_equal()


@pytest.mark.parametrize("has_digests", [True, False])
def test_shard_status_shows_how_far_a_catch_up_is(start_owners, monkeypatch, has_digests):
    """Without digests, the node must also find out that the rows fill only a small part of the group."""
    monkeypatch.setattr("etcdmeta.node.repair.fetching._STEPS_BEFORE_ESTIMATE", 1)
    monkeypatch.setattr("etcdmeta.node.repair.fetching._RANGES_PER_REQUEST", 8)
    owners = start_owners()
    owners.miss(make_points(range(HOURS), [99]))
    if not has_digests:
        (owners.target.storage.folder / DIGEST_FILE_NAME).unlink()
    owners.restart(0)
    storage, reached, released = owners.source.storage, threading.Event(), threading.Event()

    def scan(shard_id, after, *arguments):
        if NOW + HOURS // 2 * HOUR <= after.time < NOW + (HOURS // 2 + 1) * HOUR:
            reached.set()
            released.wait(TIMEOUT)
        return MemoryStorage.scan(storage, shard_id, after, *arguments)

    storage.scan = scan
    with ExitStack() as stack:
        stack.callback(released.set)
        owners.restart(1)
        assert reached.wait(TIMEOUT)
        screen = owners.rig.run("shard status").text
        (item,) = json.loads(owners.rig.run("shard status -o json").text)["items"]
    (progress,) = [owner["progress"] for owner in item["owners"] if owner["catchingUp"]]
    assert 0.25 < progress["fraction"] < 0.65
    assert progress["secondsLeft"] > 0
    assert re.search(rf"n{owners.target.node_id}:catching-up:\d\d%", screen)
    assert re.search(r"1 copying \(\d\d %, [^,]* left\)", screen)
    owners.shard.wait_until_all_serve()


@pytest.mark.long
@pytest.mark.parametrize("storage", [MemoryStorage, ParquetStorage])
def test_only_large_shards_with_another_owner_get_digests(start_owners, monkeypatch, rng, storage):
    """The storage in memory does not know its sizes."""
    owners = start_owners(storage, storage)
    monkeypatch.setattr(MIN_SHARD_BYTES, 40_000)
    # A node looks at the newest shards first, so it has passed the other two when the first one gets a digest.
    growing, tiny, alone = (owners.rig.create_shard(replicas, points=3) for replicas in (2, 2, 1))
    for shard in (alone, growing):
        points = [point._replace(fields={"load": rng.randbytes(500).hex()}) for point in make_points(range(4))]
        shard.owners[0].write(shard.database, points, timeout=TIMEOUT)
    folders = [node.storage.folder for node in owners.nodes]
    wait_until(lambda: all(count_saved_windows(folder, growing.id) for folder in folders))
    for folder in folders:
        shard_ids = {line.split()[1] for line in (folder / DIGEST_FILE_NAME).read_text().splitlines()[1:]}
        assert shard_ids.isdisjoint({str(alone.id), str(tiny.id)})


@pytest.mark.parametrize(
    ("is_writing", "is_repeated", "share"), [(False, False, 1 / 3), (True, False, 1 / 11), (False, True, 1 / 11)]
)
def test_saving_digests_takes_a_bounded_share_of_the_time(monkeypatch, is_writing, is_repeated, share):
    rested = []

    async def sleep(seconds):
        rested.append(seconds)

    for module in (digest_saving, rests):
        monkeypatch.setattr(module, "asyncio", Mock(sleep=sleep))
        monkeypatch.setattr(module, "clock", Mock(monotonic=lambda: sum(rested)))
    saver = digest_saving.DigestSaver(Mock(), 1, Mock(), lambda: is_writing, Mock(), DEFAULT_TIMES)
    asyncio.run(saver._rest(1.0, is_repeated=is_repeated))
    assert 1 / (1 + sum(rested)) == pytest.approx(share, rel=0.01)
