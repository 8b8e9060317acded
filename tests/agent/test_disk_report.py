"""An agent's report of how full its database's disk is."""

import asyncio
import errno
import os
import threading
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from etcdmeta.agent import Agent, AgentConfig, disk_space
from etcdmeta.agent.disk_monitor import SETTLE_SECONDS, DiskMonitor, WatchedDisk, is_disk_report_on, read_disk
from etcdmeta.agent.disk_space import FolderWalk, read_space
from etcdmeta.agent.disk_watch import DiskWatch
from etcdmeta.agent.times import AgentTimes
from etcdmeta.commands.leftovers import ReportLeftovers
from etcdmeta.dataplane.storage.full_disk import FullDiskCheck
from etcdmeta.model.leftover_files_record import LeftoverBatch, Leftovers
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.node import DatabaseNode
from tests.agent.disks import BLOCK, SIZE, Disk
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import NodeRig
from tests.rigs.times import patient_times
from tests.rigs.waiting import wait_until
from tests.sizes import soak

TIMEOUT = 60.0


class Scene:
    """A monitor without a watch, on a clock of its own. ``published`` has each result that would cost a write."""

    def __init__(self, disk, store, *, has_all_shards=True):
        self.now, self.published, self.store = 0.0, [], store
        self.node_id = store.add_node("db-1:8088").id
        watched = WatchedDisk(disk.folder, has_all_shards)
        self.monitor = DiskMonitor(watched, self.node_id, store.latest, self._note, lambda: self.now)

    def _note(self):
        self.published.append(self.monitor.usage())

    def look(self, after=100.0):
        self.now += after
        self.monitor.look()
        return self.monitor.usage()

    def list_leftovers(self, *shard_ids):
        """Returns the revision of the list."""
        snapshot = self.store.latest()
        old = snapshot.leftovers(self.node_id)
        record = old or Leftovers(node_id=self.node_id, epoch=snapshot.cluster.epoch)
        batches = (LeftoverBatch(shards=shard_ids),)
        self.store.execute(ReportLeftovers.of(record.model_copy(update={"batches": batches})))
        return self.store.latest().leftovers(self.node_id).mod_revision


@pytest.fixture
def disk(tmp_path, monkeypatch):
    return Disk(tmp_path / "shards", monkeypatch)


@pytest.fixture
def scene(disk, meta_store):
    return Scene(disk, meta_store)


@pytest.fixture
def reporting(monkeypatch):
    monkeypatch.setenv("ETCDMETA_DISK_REPORT", "on")


# --- What is worth a write


@pytest.mark.parametrize(
    ("measured", "published"),
    [
        pytest.param([500, 504, 509, 491, 500], [500], id="small changes"),
        pytest.param([500, 506, 511, 517, 500], [500, 511, 500], id="small changes add up"),
        pytest.param([849, 850, 851, 899, 901], [849, 851, 899, 901], id="upwards at once"),
        pytest.param([849, 851] * 100, [849, 851], id="hovers at the low watermark"),
        pytest.param([899, 901] * 100, [899, 901], id="hovers at the high watermark"),
        pytest.param([901, 890], [901, 890], id="far below at once"),
        pytest.param([901, *[899] * int(SETTLE_SECONDS)], [901], id="just below"),
        pytest.param([901, *[899] * int(SETTLE_SECONDS), 898], [901, 898], id="stays just below"),
    ],
)
def test_only_a_change_that_matters_is_published(disk, scene, measured, published):
    for disk.used in measured:
        scene.look(after=1)
    assert [usage.used_bytes // BLOCK for usage in scene.published] == published


def test_a_new_size_is_published_unless_it_only_wavers(disk, scene):
    for disk.size, disk.used in ((1000, 500), (1002, 501), (998, 499), (2000, 1000)):
        scene.look()
    assert [usage.total_bytes // BLOCK for usage in scene.published] == [1000, 2000]


def test_reserved_blocks_are_not_free(disk, scene):
    disk.used, disk.reserved = 855, 50
    assert scene.look().fraction == 0.9
    assert read_space(disk.folder).total_bytes == SIZE * BLOCK


def test_a_filling_disk_costs_one_write_for_each_percent(disk, scene):
    for number in range(100):
        disk.write(str(number), 1)
        scene.look()
    assert 9 <= len(scene.published) <= 11


# --- Unknown


def test_a_missing_directory_is_unknown_with_one_warning(disk, scene, caplog):
    assert scene.look() is not None
    disk.folder.rmdir()
    assert [scene.look(), scene.look()] == [None, None]
    assert caplog.messages == [
        f"the usage of the disk is unknown: cannot measure {disk.folder}: No such file or directory"
    ]
    disk.folder.mkdir()
    assert scene.look().fraction == 0.5
    assert [usage is None for usage in scene.published] == [False, True, False]


def test_a_file_system_without_a_size_is_unknown(disk, scene):
    disk.size = disk.used = 0
    assert scene.look() is None


def test_a_look_that_hangs_is_unknown_until_it_returns_and_is_not_repeated(disk, scene, caplog):
    known, looks, may_return = scene.look(), [], threading.Event()

    def hang():
        looks.append(None)
        may_return.wait(TIMEOUT)

    async def look_twice():
        watch = DiskWatch(AgentTimes(look=0.01, disk_hang=0))
        watch.monitor = scene.monitor
        first, second = (asyncio.create_task(watch.look()) for _ in range(2))
        await asyncio.to_thread(wait_until, lambda: looks and scene.monitor.usage() is None, "the hang is noticed")
        second.cancel()
        may_return.set()
        await first

    disk.before_look = hang
    asyncio.run(look_twice())
    assert (scene.published, len(looks)) == ([known, None, known], 1)
    assert caplog.messages == [f"the usage of the disk is unknown: cannot measure {disk.folder}: a look at it hangs"]


def test_a_measurement_that_hangs_does_not_hold_up_the_check_for_room(disk, scene):
    may_return, returned = threading.Event(), []
    disk.before_look = lambda: returned.append(may_return.wait(TIMEOUT))
    watch = DiskWatch(AgentTimes(look=0.01, disk_hang=TIMEOUT))
    watch.monitor, watch.check_room = scene.monitor, Mock()

    async def watch_for_a_while():
        running = asyncio.create_task(watch.run())
        await asyncio.to_thread(wait_until, lambda: watch.check_room.call_count >= 3, "three checks")
        assert not returned
        running.cancel()
        may_return.set()

    asyncio.run(watch_for_a_while())


def test_the_watch_outlasts_an_unexpected_error_and_logs_it_once(disk, scene, caplog):
    scene.look()
    watch = DiskWatch(AgentTimes(disk_hang=TIMEOUT))
    watch.monitor, disk.before_look = scene.monitor, Mock(side_effect=[KeyError(), KeyError(), None])

    async def look_three_times():
        for _ in range(3):
            await watch.look()

    asyncio.run(look_three_times())
    assert [usage is None for usage in scene.published] == [False, True, False]
    assert caplog.messages.count("looking at the disk has failed, and will be tried again: KeyError") == 1


# --- The database's files


def test_a_walk_counts_each_block_once_and_follows_no_link(disk, tmp_path):
    (disk.folder / "7").mkdir()
    (disk.folder / "lost+found").mkdir()
    size = disk.write("7/data", 8) + disk.write("wal", 4)
    disk.write("lost+found/other", 4)
    disk.write("../outside", 4)
    (disk.folder / "snapshot").hardlink_to(disk.folder / "7/data")
    (disk.folder / "link").symlink_to("..")
    with (disk.folder / "sparse").open("wb") as sparse:
        sparse.truncate(10**9)
    size += sum((disk.folder / name).lstat().st_blocks * 512 for name in ("7", "link", "sparse"))
    walk = FolderWalk(disk.folder)
    while not walk.is_finished:
        walk.step()
    assert walk.total_bytes == size


@pytest.mark.parametrize("has_all_shards", [True, False])
def test_the_files_limit_the_sizes_only_if_no_shard_can_be_elsewhere(disk, has_all_shards):
    size, watched = disk.write("7", 8), WatchedDisk(disk.folder, has_all_shards)
    (disk.folder.parent / "snapshot").hardlink_to(disk.folder / "7")
    assert read_disk(watched, bool) == (size, size if has_all_shards else disk.used * BLOCK)
    assert read_disk(watched, lambda: True) == (None, None)
    (disk.folder / "8").symlink_to("..")
    assert read_disk(watched, bool).most_bytes is None
    assert read_disk(watched._replace(folder=disk.folder / "missing"), bool) == (None, None)


def test_the_size_of_the_files_follows_a_large_change_and_never_exceeds_the_used_space(disk, scene):
    first = disk.write("1", 20)
    assert scene.look().database_bytes == first
    second = disk.write("2", 20)
    assert scene.look().database_bytes == first + second
    disk.used = 10
    assert scene.look().database_bytes == 10 * BLOCK


def test_many_files_take_several_looks_and_are_not_walked_again_without_a_reason(disk, scene, monkeypatch):
    monkeypatch.setattr(disk_space, "_FILES_PER_STEP", 2)
    monkeypatch.setattr(disk_space, "_SECONDS_PER_STEP", TIMEOUT)
    size = sum(disk.write(str(number), 1) for number in range(5))
    assert [scene.look().database_bytes for _ in range(3)] == [None, None, size]
    monkeypatch.setattr(os, "scandir", lambda _: pytest.fail("walked again"))
    disk.used += 100
    assert scene.look(after=0).used_bytes == disk.used * BLOCK  # the walk rests, but the usage does not wait for it
    disk.used -= 100
    assert scene.look(after=100).database_bytes == size


def test_a_disk_is_found_full_in_the_middle_of_a_walk(disk, scene, monkeypatch):
    monkeypatch.setattr(disk_space, "_FILES_PER_STEP", 1)
    for number in range(5):
        disk.write(str(number), 1)
    watch, reports = DiskWatch(AgentTimes(disk_hang=TIMEOUT)), Mock()
    watch.monitor, watch.check_room = scene.monitor, FullDiskCheck(disk.folder, reports).look

    async def look_while_it_fills():
        await watch.look()
        disk.used = disk.size
        await watch.look()

    asyncio.run(look_while_it_fills())
    reports.report_storage_problem.assert_called_once_with("full", "no space left")
    assert (scene.monitor.usage().fraction, scene.monitor.usage().database_bytes) == (1, None)


def test_files_that_cannot_be_read_leave_only_their_size_unknown(scene, monkeypatch, caplog):
    def refuse(path):
        raise PermissionError(errno.EACCES, "Permission denied", path)

    monkeypatch.setattr(os, "scandir", refuse)
    usage = scene.look()
    assert (usage.fraction, usage.database_bytes) == (0.5, None)
    assert "the size of the database's files is unknown" in caplog.text


# --- What the planner waits for


@pytest.mark.parametrize("has_all_shards", [True, False])
def test_a_new_list_of_leftovers_is_answered_only_above_the_high_watermark(disk, meta_store, has_all_shards):
    scene = Scene(disk, meta_store, has_all_shards=has_all_shards)
    disk.used = 890
    scene.look()
    scene.list_leftovers(7)
    scene.look()
    assert len(scene.published) == 1
    disk.used = 905
    scene.look()
    revision = scene.list_leftovers(8)
    size = disk.write("small", 1)
    usage = scene.look(after=0)
    assert (usage.revision, usage.used_bytes) == (revision, 906 * BLOCK)
    assert usage.database_bytes == (size if has_all_shards else None)
    meta_store.create_database("other")
    scene.look()
    assert len(scene.published) == 3


def test_the_revision_is_from_before_the_measurement(disk, scene, monkeypatch):
    monkeypatch.setattr(disk_space, "_FILES_PER_STEP", 2)
    monkeypatch.setattr(disk_space, "_SECONDS_PER_STEP", TIMEOUT)
    disk.used = 950
    for number in range(3):
        disk.write(str(number), 1)
    for _ in range(2):
        scene.look()
    first = scene.list_leftovers(7)
    assert scene.look().revision < first
    second = scene.list_leftovers(8)  # in the middle of the walk
    assert [scene.look().revision for _ in range(3)] == [first, first, second]


def test_a_restore_is_answered_with_a_revision_of_the_new_history(scene, monkeypatch):
    scene.look()
    scene.store.create_database("other")
    position = scene.store.latest().position
    monkeypatch.setattr(Snapshot, "position", position._replace(epoch=position.epoch + 1))
    assert scene.look().revision == position.revision


# --- Agents and nodes


@pytest.mark.parametrize("delegate", [soak(False), True])
def test_an_agent_reports_from_its_first_record_on(etcd_cluster, etcd_prefix, disk, reporting, delegate):
    def start(name, **options):
        folder = disk.folder.parent / name
        config = AgentConfig(folder, f"{name}:8088", "127.0.0.1:0", cluster=etcd_prefix, ttl=3600, **options)
        return stack.enter_context(Agent(config, times=AgentTimes(look=0.02, first_look=TIMEOUT)))

    size = disk.write("1", 20)
    with ExitStack() as stack:
        first = start("db-1", endpoints=etcd_cluster.endpoints, timeout=TIMEOUT)
        source = {"join": (first.address,), "delegate": True} if delegate else {"endpoints": etcd_cluster.endpoints}
        start("db-2", disk=disk.folder, timeout=TIMEOUT, **source)
        first.store.wait_for(lambda snapshot: snapshot.is_live(1) and snapshot.is_live(2), TIMEOUT)
        snapshot = first.store.snapshot()
        assert snapshot.disk_usage(1) is None
        assert (snapshot.disk_usage(2).fraction, snapshot.disk_usage(2).database_bytes) == (0.52, size)
        disk.used = 910  # with this TTL, only an urgent change is written in time
        first.store.wait_for(lambda snapshot: snapshot.disk_usage(2).fraction == 0.91, TIMEOUT)


@pytest.mark.long
@pytest.mark.parametrize(
    ("report", "is_named", "expected"),
    [("on", False, (0.5, None)), ("on", True, (0.5, 0)), soak("off", False, None), ("off", True, None)],
)
def test_a_database_node_reports_by_default(etcd_cluster, etcd_prefix, disk, monkeypatch, report, is_named, expected):
    monkeypatch.setenv("ETCDMETA_DISK_REPORT", report)
    with ExitStack() as stack:
        site = stack.enter_context(NodeRig(etcd_cluster.endpoints, etcd_prefix, disk.folder.parent))
        config = site.make_node(config={"disk": disk.folder if is_named else None, "weight": 2.5}).config
        options = {"times": patient_times(first_look=TIMEOUT)}
        node = stack.enter_context(DatabaseNode(config, MemoryStorage(disk.folder), **options))
        site.store.wait_for(lambda snapshot: snapshot.is_live(node.node_id), TIMEOUT)
        snapshot = site.store.snapshot()
    usage = snapshot.disk_usage(node.node_id)
    assert (usage and (usage.fraction, usage.database_bytes)) == expected
    assert snapshot.node(node.node_id).weight == 2.5


def test_an_invalid_switch_is_ignored_with_a_warning(monkeypatch, caplog):
    monkeypatch.setenv("ETCDMETA_DISK_REPORT", "no")
    assert is_disk_report_on()
    assert "ignoring ETCDMETA_DISK_REPORT='no'" in caplog.text
