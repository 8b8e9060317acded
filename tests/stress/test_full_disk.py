"""A node whose disk is full to the last block still starts, answers, gives its shards away and deletes them."""

import os
import re
import shutil
import sqlite3
import threading
from contextlib import ExitStack, closing, contextmanager
from itertools import pairwise

import pytest

from etcdmeta import errors
from etcdmeta.commands.damage import CountStart
from etcdmeta.dataplane.storage.full_disk import LOOKS_WITH_ROOM, FullDiskCheck
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.demo.shard_files import find_shard
from etcdmeta.demo.writer import ask_node
from etcdmeta.model.entities import StorageProblemKind
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.reference.storage import Storage
from etcdmeta.replication import Gate
from etcdmeta.replication.gate_file import Floor, GateFile
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import NOW, TIMEOUT, NodeRig, make_points, times
from tests.rigs.times import patient_times
from tests.rigs.waiting import wait_until
from tests.sizes import soak
from tests.stress.full_disks import SimulatedDisk, small_disk

FULL = StorageProblemKind.FULL
FLOOR = Floor(cluster_id=1, node_id=2, epoch=3, generation=4)
FILE_OF_DB753F9 = (
    b'{"format": "etcdmeta gate 1", "cluster_id": 1, "node_id": 2, "epoch": 3, "generation": 4}\n'
    b"d000a6cc8e39859b366a1faaf22610ddb6da4ef9b371fcb3cd27f80627986384\n"
)


@pytest.fixture
def disk(tmp_path, monkeypatch):
    return SimulatedDisk(tmp_path, monkeypatch)


# --- The gate's file


def read_floor(path):
    with closing(GateFile(path)) as file:
        return file.read()


@pytest.mark.parametrize("lacks", ["blocks", "inodes"])
def test_floor_rises_without_space_and_a_crash_leaves_the_old_or_the_new_one(disk, lacks, tmp_path, monkeypatch):
    path, synced, sync = tmp_path / "gate", [], os.fsync
    path.write_bytes(FILE_OF_DB753F9)

    def note_sync(descriptor):
        sync(descriptor)
        synced.append(path.read_bytes())

    monkeypatch.setattr(os, "fsync", note_sync)
    floor = FLOOR
    for generation, starts in [(5, None), (10**6, None), (2**63, 1), (2**63 + 1, 2)]:
        before, floor, synced[:] = floor, floor._replace(generation=generation), [path.read_bytes()]
        with closing(GateFile(path)) as file:
            disk.lacks = lacks
            file.write(floor, starts)
        disk.lacks, states = None, synced.copy()
        assert states[-1] == path.read_bytes() != states[0]
        assert len(states[-1]) <= 512
        # A power failure may combine the contents at one sync with the size at the previous one.
        for older, newer in pairwise(states):
            for content in (newer[: len(older)], newer):
                path.write_bytes(content)
                assert read_floor(path) in (before, floor)
        assert read_floor(path) == floor


def test_full_disk_does_not_bring_back_a_missing_gate_file(disk, tmp_path):
    with closing(GateFile(tmp_path / "gate")) as file:
        disk.lacks = "blocks"
        with pytest.raises(errors.ConfigurationInvalid, match="No space left"):
            file.write(FLOOR)
    assert not (tmp_path / "gate").exists()


def test_older_disk_stays_suspect_until_its_damage_is_recorded(disk, meta_store, tmp_path):
    node_id = meta_store.add_node("127.0.0.1:1").id
    with Gate(meta_store, node_id, tmp_path / "gate", shard_exists=lambda _: False) as gate:
        meta_store.execute(CountStart(node_id=node_id, starts=gate.count_start(meta_store.snapshot()) + 1))
        snapshot, disk.lacks = meta_store.snapshot(), "inodes"
        gate.report_damage(7, "the disk is older")
        with pytest.raises(errors.ConfigurationInvalid, match="No space left"):
            gate.count_start(snapshot)
        assert gate.has_missed_a_start(snapshot)
        disk.lacks = None
        gate.count_start(snapshot)
    with Gate(meta_store, node_id, tmp_path / "gate", shard_exists=lambda _: False) as gate:
        assert gate.damaged_shards() == {7: "the disk is older"}


def test_shard_that_cannot_be_created_is_empty_only_on_a_full_disk(disk, tmp_path):
    checked = CheckedShard(ShardCatalog(MemoryStorage(tmp_path), lambda *_: None), 1)
    checked.storage.fail("create", sqlite3.OperationalError("unable to open database file"))
    with pytest.raises(sqlite3.OperationalError):
        checked.scan(FIRST_KEY, NOW, 10)
    disk.lacks = "inodes"
    assert not checked.scan(FIRST_KEY, NOW, 10)
    checked.storage.rows[2] = {}  # files of an older release, which may have rows
    with pytest.raises(sqlite3.OperationalError):
        CheckedShard(checked.catalog, 2).scan(FIRST_KEY, NOW, 10)


# --- Noticing it


class Reports(list):
    def report_storage_problem(self, _kind, detail=""):
        self.append(detail)

    def clear_storage_problem(self, _kind):
        self.append("room")


@pytest.mark.parametrize(
    ("lacks", "detail"),
    [("blocks", "no space left"), ("inodes", "no inodes left"), ("quota", "no space left on device")],
)
def test_full_disk_is_reported_once_and_ends_when_room_lasts(disk, lacks, detail, tmp_path):
    watch = FullDiskCheck(tmp_path, reports := Reports())

    def look(times, lacking):
        disk.lacks = lacking
        for _ in range(times):
            watch.look()

    watch.note_failure()
    look(1, None)
    assert reports == []
    watch.note_failure()
    for _ in range(3):
        look(LOOKS_WITH_ROOM, lacks)
        look(LOOKS_WITH_ROOM - 1, None)
    assert reports == [detail]
    look(1, None)
    assert reports == [detail, "room"]
    assert list(tmp_path.iterdir()) == []


# --- Nodes


@pytest.mark.long
@pytest.mark.parametrize("lacks", ["blocks", soak("inodes")])
def test_full_node_restarts_gives_its_shards_away_and_deletes_them(
    lacks, etcd_cluster, etcd_prefix, tmp_path, monkeypatch
):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=patient_times(look=0.02)) as site:
        store, (first,) = site.store, site.start_nodes(1)
        moved, empty, dropped = site.create_shard(1, points=25), site.create_shard(1), site.create_shard(1, points=5)
        (target,) = site.start_nodes(1)
        store.wait_for(lambda now: now.verification(first.node_id))
        disk = SimulatedDisk(first.storage.folder.parent, monkeypatch)
        first.storage.before |= {"create": disk.refuse_data, "merge": disk.refuse_data}
        disk.lacks = lacks
        store.wait_for(lambda now: now.storage_problem(first.node_id, FULL))

        first.stop(TIMEOUT)
        starts = store.read_consistent().verification(first.node_id).starts
        first.storage.before["create"] = lambda shard_id: shard_id in first.storage.rows or disk.refuse_data(shard_id)
        full = site.make_successor(first, grace=0)
        full.start()
        store.wait_for(lambda now: now.verification(full.node_id).starts > starts)
        assert list(target.read(empty.database)) == []
        for shard in (moved, empty):
            shard.move(full, target)
        store.drop_database(dropped.database)
        wait_until(lambda: not full.storage.rows, lambda: f"it keeps the shards {list(full.storage.rows)}")
        assert times(target.read(moved.database)) == times(make_points(25))

        assert store.read_consistent().storage_problem(full.node_id, FULL)
        disk.lacks = None
        store.wait_for(lambda now: not now.storage_problem(full.node_id))


@contextmanager
def taking_all_room(disk):
    """Another writer, which takes what is freed."""
    is_done = threading.Event()

    def keep_filling():
        while not is_done.wait(0.001):
            disk.fill()

    disk.fill()
    thread = threading.Thread(target=keep_filling, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize("sqlite_database", ["later", soak("moved")])
def test_reference_node_on_a_real_full_disk(sqlite_database, etcd_cluster, etcd_prefix, tmp_path):
    with ExitStack() as stack:
        cluster = stack.enter_context(NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path))
        disk = stack.enter_context(small_disk(tmp_path / "db-1"))
        full, target = stack.enter_context(reference_nodes(2, tmp_path))
        options = ["--endpoints", ",".join(cluster.endpoints), "--cluster", cluster.name]

        def start_on_small_disk():
            disk.launch(full, *options)
            full.wait_until_ready()

        def write(database, first=0):
            lines = "\n".join(f"cpu load={number} {NOW + number}" for number in range(first, first + 500))
            return ask_node(full.host, f"/write?db={database}", lines, timeout=TIMEOUT)

        def delete_files(database):
            cluster.do("cluster delete-files --yes")
            name = str(shard_ids[database])
            wait_until(
                lambda: not any(path.name.partition(".")[0] == name for path in disk.view.glob("shards/*")),
                full.last_output,
            )

        start_on_small_disk()
        shard_ids = {}
        for database in ("moved", "empty", "dropped", "later"):
            cluster.store.create_database(database, replicas=1)
            shard_ids[database] = cluster.store.create_shard_group(database, "", NOW).shards[0].id
            if database == sqlite_database:  # as after an upgrade
                Storage(tmp_path / "older").create(shard_ids[database])
                shutil.copy(find_shard(tmp_path / "older", shard_ids[database]), disk.view / "shards")
            assert database == "empty" or write(database).is_success
        points = ask_node(full.host, "/read?db=moved", timeout=TIMEOUT)
        assert points.is_success
        target.start(*options)

        with taking_all_room(disk):
            assert not write("moved", first=500).is_success
            cluster.wait_for(lambda now: now.storage_problem(full.id, FULL))
            assert re.search(f"n{full.id}.*disk.* full", cluster.run("health").text)
            assert ask_node(target.host, "/read?db=empty", timeout=TIMEOUT).is_success
            cluster.do("db drop dropped --yes")
            delete_files("dropped")

            full.stop()
            start_on_small_disk()
            cluster.do(f"group delete {cluster.store.snapshot().group_of_shard(shard_ids['later']).id} --yes")
            delete_files("later")
            cluster.do(f"node drain {full.id} --yes --wait")
            delete_files("moved")
            assert ask_node(target.host, "/read?db=moved", timeout=TIMEOUT) == points
            assert cluster.store.read_consistent().storage_problem(full.id, FULL)
        disk.empty()
        cluster.wait_for(lambda now: not now.storage_problem(full.id))
