"""The disk with the shards goes away under a running node. A rename of the folder stands in for the unmount."""

import shutil
from contextlib import closing

import pytest

from etcdmeta import errors
from etcdmeta.agent import StorageProblemKind
from etcdmeta.agent.disk_monitor import DISK_REPORT_VARIABLE
from etcdmeta.reference.storage import Storage
from etcdmeta.replication.gate_damage import KnownDamage
from etcdmeta.replication.gate_file import Floor, GateFile
from tests.damage.checked_shards import CheckedShard
from tests.damage.reference_node import ReferenceNode
from tests.rigs.nodes import NodeRig
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until

FLOOR = Floor(cluster_id=7, node_id=1, epoch=1, generation=5)


@pytest.fixture
def cluster(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=patient_times(look=0.05)) as cluster:
        yield cluster


class Disk:
    """The disk with the shards of a `ReferenceNode`."""

    def __init__(self, node):
        self.mount_point = node.gate_file.parent
        self._away = self.mount_point.with_name("away")

    def unmount(self):
        self.mount_point.rename(self._away)
        self.mount_point.mkdir()

    def mount(self):
        shutil.rmtree(self.mount_point)
        self._away.rename(self.mount_point)

    def read_mount_point(self):
        return {path: path.is_file() and path.read_bytes() for path in self.mount_point.rglob("*")}


@pytest.mark.parametrize("other_files", [(), ("gate", "gate.lock")], ids=["empty mount point", "another disk"])
def test_the_gate_writes_its_file_only_to_the_disk_with_which_it_has_started(tmp_path, other_files):
    """Otherwise the next start would find an intact file, and take the wrong disk for the node's own."""
    folder, away, other = tmp_path / "shards", tmp_path / "away", tmp_path / "other"
    folder.mkdir()
    with closing(GateFile(folder / "gate")) as file:
        file.write(FLOOR)
        folder.rename(away)
        folder.mkdir()
        for name in other_files:
            (folder / name).write_text("foreign")

        with pytest.raises(errors.ConfigurationInvalid, match="not the disk"):
            file.write(FLOOR, starts=2)
        assert {path.name: path.read_text() for path in folder.iterdir()} == dict.fromkeys(other_files, "foreign")

        folder.rename(other)
        away.rename(folder)
        file.write(FLOOR._replace(generation=6))
        assert file.read().generation == 6


def test_the_gate_does_not_change_the_list_of_damaged_shards_on_another_disk(tmp_path):
    folder = tmp_path / "shards"
    folder.mkdir()
    with closing(GateFile(folder / "gate")) as file:
        damage = KnownDamage(file.path, file.find_disk_problem)
        damage.add(1, "own", is_partial=False)
        folder.rename(tmp_path / "away")
        folder.mkdir()
        KnownDamage(file.path).add(1, "foreign", is_partial=False)

        damage.remove(1)
        damage.add(2, "own", is_partial=False)
        assert KnownDamage(file.path).reasons() == {1: "foreign"}
        assert damage.reasons() == {2: "own"}


@pytest.mark.long
def test_an_only_copy_is_neither_served_nor_verified_until_its_disk_is_back(cluster, monkeypatch):
    monkeypatch.setenv(DISK_REPORT_VARIABLE, "on")
    node = ReferenceNode(cluster)
    cluster.wait_for(lambda now: now.disk_usage(node.id))
    shard, unwritten = CheckedShard(cluster, "metrics"), CheckedShard(cluster, "new")
    shard.write(node, range(30))
    disk = Disk(node)
    disk.unmount()

    for each in (unwritten, shard):
        with pytest.raises(errors.NotAcknowledged, match="disk is missing"):
            each.write(node, [30], timeout=0.5)
        with pytest.raises(errors.ShardUnavailable, match="disk is missing"):
            each.read(node)
    verification = cluster.run(f"shard verify {shard.id}")
    assert (verification.code != 0, "disk is missing" in verification.text) == (True, True), verification.text
    cluster.wait_for(lambda now: now.storage_problem(node.id))
    for screen in ("health", "shard status", f"node show {node.id}", f"shard explain {shard.id}"):
        text = cluster.run(screen).text
        assert ("disk missing" in text, "Mount its disk again" in text) == (True, True), text
    assert (cluster.run("health").code, cluster.run("shard status").code) == (11, 11)
    assert cluster.store.read_consistent().disk_usage(node.id) is None
    assert disk.read_mount_point() == {}

    disk.mount()
    cluster.wait_for(lambda now: not now.storage_problem(node.id))
    shard.write(node, [30])
    shard.check_reads()
    cluster.do("shard verify")
    cluster.do("health")


@pytest.mark.long
def test_the_disk_of_another_node_is_left_alone_and_the_own_one_catches_up(cluster):
    node, other = ReferenceNode(cluster), ReferenceNode(cluster)
    shard = CheckedShard(cluster, "metrics")
    shard.write(node, range(30))
    disk = Disk(node)
    disk.unmount()
    cluster.wait_for(lambda now: now.storage_problem(node.id))
    first_report = cluster.store.snapshot().storage_problem(node.id)
    temporary = shutil.ignore_patterns(".*")  # The running node may rename these at any moment.
    shutil.copytree(other.gate_file.parent, disk.mount_point, ignore=temporary, dirs_exist_ok=True)
    foreign_files = disk.read_mount_point()

    shard.write(node, range(25, 40))
    shard.check_reads()
    assert disk.read_mount_point() == foreign_files
    cluster.wait_for(lambda now: now.storage_problem(node.id) != first_report)
    assert cluster.store.snapshot().storage_problem(node.id).since == first_report.since
    assert "another disk" in cluster.run(f"node show {node.id}").text

    disk.mount()
    shard.wait_until_complete_on(node, other)


@pytest.mark.long
def test_a_node_does_not_start_on_the_empty_mount_point_although_it_has_missed_writes(cluster):
    node, other = ReferenceNode(cluster), ReferenceNode(cluster)
    shard = CheckedShard(cluster, "metrics")
    shard.write(node, range(30))
    disk = Disk(node)
    disk.unmount()
    shard.write(node, range(30, 40))
    assert not shard.owners()[node.id].serves

    node.stop()
    with pytest.raises(errors.GateFileLost, match="mount the right disk"):
        node.start()
    shard.check_reads()

    disk.mount()
    node.start()
    shard.wait_until_complete_on(node, other)


@pytest.mark.long
@pytest.mark.parametrize("method", ["scan", "merge"])
def test_a_call_during_which_the_disk_goes_has_no_result_and_finds_no_damage(cluster, method):
    """Like some other storages, this one takes a missing shard for an empty one."""

    class Interrupted(Storage):
        is_armed = False

        def scan(self, shard_id, after, end, limit):
            return [] if self._interrupt("scan") else super().scan(shard_id, after, end, limit)

        def merge(self, shard_id, rows):
            if not self._interrupt("merge"):
                super().merge(shard_id, rows)

        def _interrupt(self, called):
            if self.is_armed and called == method and node.gate_file.exists():
                disk.unmount()
            return not node.gate_file.exists()

    node = ReferenceNode(cluster, storage=Interrupted)
    shard, disk = CheckedShard(cluster, "metrics"), Disk(node)
    shard.write(node, range(30))
    node.database.storage.is_armed = True
    with pytest.raises(errors.EtcdMetaError, match="disk is missing"):
        shard.read(node) if method == "scan" else shard.write(node, [30], timeout=0.5)
    assert disk.read_mount_point() == {}

    node.database.storage.is_armed = False
    disk.mount()
    shard.write(node, [30])
    shard.check_reads()
    cluster.do(f"shard verify {shard.id}")


@pytest.mark.long
def test_a_move_keeps_the_old_owner_while_the_new_one_lacks_its_disk(cluster):
    old = ReferenceNode(cluster)
    shard = CheckedShard(cluster, "metrics")
    shard.write(old, range(10))
    new = ReferenceNode(cluster)
    # Only the report: the copy must finish, as if the disk had gone directly afterwards.
    new.database.report_storage_problem(StorageProblemKind.MISSING, "unmounted")
    cluster.wait_for(lambda now: any(problem.prevents_reads for problem in now.storage_problems(new.id)))

    drain = cluster.background.submit(cluster.run, f"node drain {old.id} --yes")
    wait_until(lambda: drain.done() or "cannot use its storage" in shard.explain(), shard.explain)
    assert shard.owners()[old.id].status == "active"

    new.database.clear_storage_problem(StorageProblemKind.MISSING)
    assert drain.result(TIMEOUT).code == 0
    shard.wait_until_complete_on(new)
