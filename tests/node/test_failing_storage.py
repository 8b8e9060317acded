"""A storage that fails every write on a good disk, and a disk that fails under an idle node, for both kinds of node."""

import errno
from contextlib import contextmanager
from pathlib import Path

import pytest

from etcdmeta.agent.storage_problems import StorageProblems
from etcdmeta.clock import replace_clock
from etcdmeta.dataplane.storage import full_disk
from etcdmeta.dataplane.storage.failing_writes import FailingWritesCheck
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.errors import NotAcknowledged, PointsRefused
from etcdmeta.model.entities import StorageProblemKind
from tests.node.test_problems import repeating, wait_for_screen
from tests.rigs.nodes import NOW, NodeRig, make_points
from tests.rigs.simulated_time import Clock
from tests.rigs.times import patient_times, without_patience
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.shard_server import rig as servers
from tests.stress.full_disks import SimulatedDisk

# --- The rule, with the default times


class Scene:
    def __init__(self, clock):
        self._clock = clock
        self.problems = StorageProblems()
        self.report_storage_problem, self.clear_storage_problem = self.problems.report, self.problems.clear
        self.check = FailingWritesCheck(self, DataPlaneTimes())

    def run(self, seconds, failing=()):
        """Returns a letter for each second: F while it is reported. Each second, these shards fail a write."""
        letters = ""
        for _ in range(seconds):
            self._clock.now += 1
            for shard_id in failing:
                self.check.note_failure(shard_id, "KeyError")
            self.check.look(self.problems.current())
            letters += "F" if any(problem.kind == "fails" for problem in self.problems.current()) else " "
        return letters


@pytest.fixture
def scene():
    with replace_clock(clock := Clock()):
        yield Scene(clock)


def test_a_short_fault_is_not_reported_even_if_no_write_follows(scene):
    assert "F" not in scene.run(5, failing=[1, 2]) + scene.run(3600) + scene.run(5, failing=[1, 2])


def test_the_report_ends_without_a_write_and_one_failure_brings_it_back(scene):
    assert scene.run(6, failing=[1]) + scene.run(60) == " " * 5 + "F" * 30 + " " * 31
    assert scene.run(1, failing=[1]) == "F"


def test_the_pauses_grow_and_each_ends_in_a_trial_although_writes_keep_failing(scene):
    letters = scene.run(3600, failing=[1]).strip()
    pauses = [len(pause) for pause in letters.split()][:-1]
    assert pauses[0] == 30
    assert all(150 <= pause <= 300 for pause in pauses[4:])
    assert {len(trial) for trial in letters.split("F") if trial} == {5}


def test_one_success_ends_the_report_and_clears_the_storage_of_the_faults_of_other_shards(scene):
    assert scene.run(6, failing=[1]).endswith("F")
    scene.check.note_success(2)
    assert "F" not in scene.run(600, failing=[1])
    assert scene.run(6, failing=[1, 2]).endswith(" F")
    scene.check.note_success(1)
    assert scene.run(6, failing=[1]).endswith(" F")


@pytest.mark.parametrize("kind", [StorageProblemKind.FULL, StorageProblemKind.UNWRITABLE, StorageProblemKind.MISSING])
def test_a_problem_of_the_disk_explains_the_failures(scene, kind):
    assert scene.run(6, failing=[1]).endswith("F")
    scene.problems.report(kind, "")
    assert "F" not in scene.run(60, failing=[1])
    scene.problems.clear(kind)
    assert "F" not in scene.run(5, failing=[1])


# --- Whole nodes

QUICK = {"look": 0.02, "check": 0.02, "first_retry": 0.02, "longest_retry": 0.1, "failing_writes": 0.1}
UNTIL_CHANGED = {"first_trial_pause": 4 * TIMEOUT, "longest_trial_pause": 4 * TIMEOUT}


class Rows:
    """What the tests need of `DatabaseNode`s."""

    METHODS = ("create", "merge", "scan")

    def __init__(self, *place):
        self.rig = NodeRig(*place)

    def start(self, count, **times):
        return self.rig.start_nodes(count, times=patient_times(**QUICK | times))

    def write(self, node, shard, number, timeout=TIMEOUT):
        node.write(shard.database, make_points(1, first=number), timeout=timeout)

    def count(self, node, shard):
        return len(list(node.read(shard.database)))


class Entries:
    """The same for `ShardServer`s."""

    METHODS = ("create", "store", "merge")

    def __init__(self, *place):
        self.rig = servers.ServerRig(*place)

    def start(self, count, **times):
        return self.rig.start_servers(count, times=servers.make_times(**QUICK | times))

    def write(self, node, shard, number, timeout=TIMEOUT):
        servers.write(node, shard, b"x", first=number, timeout=timeout)

    def count(self, node, shard):
        return len(servers.query(node, shard))


@pytest.fixture(params=[Rows, pytest.param(Entries, marks=pytest.mark.long)])
def site(request, etcd_cluster, etcd_prefix, tmp_path):
    site = request.param(etcd_cluster.endpoints, etcd_prefix, tmp_path)
    with site.rig:
        yield site


@contextmanager
def failing(nodes, methods, error=KeyError):
    def fail(*_):
        raise error("a secret")

    for node in nodes:
        node.storage.before.update(dict.fromkeys(methods, fail))
    yield
    for node in nodes:
        node.storage.before.clear()


def list_kinds(snapshot):
    return {node: [each.kind for each in found] for node, found in snapshot.all_storage_problems().items()}


def check_cluster_avoids(rig, broken, partner, words):
    assert "secret" not in wait_for_screen(rig, "health", 10, f"{words}: n{broken.node_id}")
    refusal = rig.run(f"node ok-to-stop {partner.node_id}")
    assert (refusal.code, f"{words} on n{broken.node_id}" in refusal.text) == (4, True)
    rig.wait_for(lambda now: now.impaired_nodes() == [broken.node_id])
    group = rig.store.create_shard_group(rig.create_database(replicas=1), "", NOW)
    assert {shard.owners[0].node_id for shard in group.shards} == {node.node_id for node in rig.nodes} - {
        broken.node_id
    }


def test_the_cluster_avoids_a_failing_storage(site):
    """After one write, only its tries to catch up reach the storage."""
    site.start(3, **UNTIL_CHANGED)
    shard = site.rig.create_shard(replicas=2)
    broken, partner = shard.owners
    with failing([broken], site.METHODS):
        site.write(partner, shard, 0)
        check_cluster_avoids(site.rig, broken, partner, "storage fails")
        assert "KeyError" in site.rig.do(f"node show {broken.node_id}")


@pytest.mark.long
def test_a_trial_takes_it_back_without_a_write(site, caplog):
    site.start(2, first_trial_pause=0.2, longest_trial_pause=1)
    shard = site.rig.create_shard(replicas=2)
    broken, partner = shard.owners
    with failing([broken], site.METHODS):
        site.write(partner, shard, 0)
        wait_until(lambda: caplog.text.count("the storage fails every write") >= 2)
    shard.wait_until_all_serve()
    wait_for_screen(site.rig, "health", 0)
    partner.stop()
    assert site.count(broken, shard) == 1


@pytest.mark.long
@pytest.mark.parametrize("owners", [1, 2])
def test_if_all_owners_fail_alike_the_next_good_write_succeeds(site, owners):
    nodes = site.start(owners, **UNTIL_CHANGED)
    rig, shard = site.rig, site.rig.create_shard(replicas=owners)
    site.write(nodes[0], shard, 0)
    with failing(nodes, ["merge", "store"]):
        with repeating(rig, lambda: site.write(nodes[0], shard, 1, timeout=0.5)):
            rig.wait_for(lambda now: list_kinds(now) == {node.node_id: ["fails"] for node in nodes})
        assert site.count(nodes[0], shard) == 1
        group = rig.store.create_shard_group(rig.create_database(replicas=owners), "", NOW)
        assert len(group.shards[0].owners) == owners
    site.write(nodes[0], shard, 1)
    rig.wait_for(lambda now: not now.impaired_nodes())


@pytest.mark.long
def test_points_that_the_engine_refuses_are_no_failure(site, monkeypatch):
    monkeypatch.setattr(FailingWritesCheck, "note_failure", lambda *failure: failures.append(failure))
    failures, (node,) = [], site.start(1)
    shard = site.rig.create_shard(replicas=1)
    with failing([node], ["merge", "store"], PointsRefused), pytest.raises(NotAcknowledged):
        site.write(node, shard, 0)
    assert failures == []


class Probes:
    """Calls ``before`` for each file that tests this node's disk. The folder's permissions show nothing."""

    def __init__(self, node, monkeypatch):
        self.before = lambda: None
        open_file = full_disk.TemporaryFile

        def open_probe(*, dir, **options):  # noqa: A002
            if Path(dir) == node.storage.folder:
                self.before()
            return open_file(dir=dir, **options)

        monkeypatch.setattr(full_disk, "TemporaryFile", open_probe)


def refuse():
    raise OSError(errno.EROFS, "read-only")


def test_an_idle_node_notices_that_its_disk_refuses_writes(site, monkeypatch):
    site.start(3, disk_probe=0.05)
    broken, partner = site.rig.create_shard(replicas=2).owners
    probes = Probes(broken, monkeypatch)
    probes.before = refuse
    check_cluster_avoids(site.rig, broken, partner, "disk unwritable")
    probes.before = lambda: None
    wait_for_screen(site.rig, "health", 0)


@pytest.mark.long
def test_an_idle_node_reports_a_quota_as_a_full_disk(site, monkeypatch, caplog):
    (node,) = site.start(1, disk_probe=0.05)
    SimulatedDisk(node.storage.folder, monkeypatch).lacks = "quota"
    site.rig.wait_for(lambda now: list_kinds(now) == {node.node_id: ["full"]})
    assert "refuses writes" not in caplog.text


@pytest.mark.long
def test_a_probe_that_hangs_is_reported_and_the_node_stays_live(site, monkeypatch):
    (node,) = site.start(1, disk_probe=0.05)
    released = []
    Probes(node, monkeypatch).before = lambda: wait_until(lambda: released)
    with without_patience(node._times):
        site.rig.wait_for(lambda now: list_kinds(now) == {node.node_id: ["hangs"]} and now.is_live(node.node_id))
    released.append(True)
    site.rig.wait_for(lambda now: not now.impaired_nodes())


@pytest.mark.long
def test_no_probe_is_written_while_the_disk_is_missing(site, monkeypatch):
    (node,) = site.start(1, disk_probe=0.02)
    (node.storage.folder / "gate.lock").unlink()
    site.rig.wait_for(lambda now: list_kinds(now) == {node.node_id: ["missing"]})
    refusals, written = [], []
    monkeypatch.setattr(node._unwritable_disk, "note_failure", lambda: refusals.append(None))
    wait_until(lambda: len(refusals) >= 3)  # A probe that began earlier has ended.
    Probes(node, monkeypatch).before = lambda: written.append(None)
    wait_until(lambda: len(refusals) >= 10)
    assert written == []
