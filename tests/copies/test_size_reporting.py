"""What a node reports about its sizes, and when it stays quiet. On real etcd, through an agent."""

import logging
from dataclasses import replace
from types import SimpleNamespace

import pytest

from etcdmeta import MetaStore
from etcdmeta.agent.authorization import CertificateAuthorizer, Rules
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.commands.cluster import SetReadOnly
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.copies.size_reporting import SizeReporting
from etcdmeta.model.counted_sizes import check_disk
from etcdmeta.model.size_record import MAX_NUMBER, DiskReading, ShardSize
from etcdmeta.testing.stores import serve_agent
from tests.agent.certs import Authority, write
from tests.copies.test_refused_commands import rig
from tests.rigs.parts import PartsRig
from tests.rigs.times import quick_size_times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.store.worlds import World, etcd_world

__all__ = ["rig"]


class Disk:
    """Makes a node of the rig measure, and starts it."""

    def __init__(self, node, sizes):
        self.node, self.sizes, self.looks = node, sizes, 0
        node.measure_shards = self.measure
        node.start(times=quick_size_times())

    async def measure(self):
        self.looks += 1
        return dict(self.sizes)

    def wait_for_looks(self):
        enough = self.looks + 3
        wait_until(lambda: self.looks >= enough)

    def wait_for_report(self, expected):
        wait_until(lambda: self.node.store.latest().copy_sizes(self.node.id) == expected)


@pytest.fixture
def node(rig, monkeypatch):
    """It owns the shards 1 to 3, and node 2 owns none."""
    return make_measuring_node(rig, monkeypatch)


def make_measuring_node(rig, monkeypatch):
    node = rig.populate(nodes=2, shards=3).nodes[1]
    monkeypatch.setattr(type(node), "can_measure_shards", True)
    return node


def count_reports(rig):
    return len(rig.store.history(commands=[ReportSizes.NAME]))


def test_an_idle_node_commits_nothing_even_after_a_restart(rig, node):
    disk = Disk(node, {1: 100, 2: None, 900: 7, MAX_NUMBER + 1: 7})
    disk.wait_for_report({1: 100, 3: 0, 900: 7})
    disk.wait_for_looks()
    node.stop()
    Disk(node, disk.sizes).wait_for_looks()
    assert count_reports(rig) == 1


def test_a_size_that_settles_is_reported_although_it_is_the_same(node):
    def wait_for_settled(expected):
        wait_until(lambda: [node.store.latest().reported_copy(i, 1).settled_bytes for i in (1, 2)] == expected)

    disk = Disk(node, {1: ShardSize(100, is_settled=False), 2: 50})
    disk.wait_for_report({1: 100, 2: 50, 3: 0})
    wait_for_settled([0, 0])
    disk.sizes[1] = ShardSize(100, is_settled=True)
    wait_for_settled([100, 0])
    node.stop()
    node.start(times=replace(quick_size_times(), lasting_growth=0.1))
    wait_for_settled([100, 50])


def test_a_reading_of_the_disk_that_refutes_the_sizes_is_repeated(rig, node, monkeypatch):
    """It may have come before the file system counted the blocks."""
    readings = [DiskReading(10, 10)]
    monkeypatch.setattr(node.store.internal, "find_agent", lambda _: SimpleNamespace(fence=None))
    monkeypatch.setattr(node.store.internal, "read_disk", lambda _: readings[-1])
    disk = Disk(node, {1: ShardSize(100, is_settled=True)})
    disk.wait_for_report({1: 100, 2: 0, 3: 0})
    disk.wait_for_looks()
    assert (check_disk(node.store.latest(), 1).is_believed, count_reports(rig)) == (False, 1)
    readings.append(DiskReading(100, 100))
    wait_until(lambda: not check_disk(node.store.latest(), 1).unconfirmed_bytes)


@pytest.mark.long
def test_a_start_corrects_the_sizes_of_a_lost_disk_and_of_another_storage(node):
    many = {MAX_NUMBER - number: MAX_NUMBER for number in range(20_000)} | {1: 10, 2: 20, 3: 30}
    disk = Disk(node, many)
    disk.wait_for_report(many)
    node.stop()
    Disk(node, {}).wait_for_report({1: 0, 2: 0, 3: 0})
    node.stop()
    node.can_measure_shards = False
    node.start()
    disk.wait_for_report({})


@pytest.mark.long
def test_a_new_copy_is_listed_when_it_is_complete(rig, node):
    node.hangs = True
    attempt = rig.store.begin_copy(1, 1, 2).last_attempt
    disk = Disk(rig.nodes[2], {1: 50, 900: 7})
    disk.wait_for_report({900: 7})
    rig.store.finish_copy(1, 2, attempt)
    disk.wait_for_report({1: 50, 900: 7})
    rig.store.drop_database("d")
    disk.sizes = {}
    disk.wait_for_report({})


@pytest.mark.long
def test_reports_wait_quietly_for_a_read_only_cluster(rig, node, caplog, monkeypatch):
    step, sleeps = SizeReporting.step, []

    async def note_step(job):
        sleeps.append(await step(job))
        return sleeps[-1]

    monkeypatch.setattr(SizeReporting, "step", note_step)
    rig.store.execute(SetReadOnly(read_only=True))
    disk = Disk(node, {1: 100})
    wait_until(lambda: len(sleeps) > 1)
    assert count_reports(rig) == 0
    rig.store.execute(SetReadOnly(read_only=False))
    disk.wait_for_report({1: 100, 2: 0, 3: 0})
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING and "sizes" in record.message]


@pytest.mark.long
def test_after_a_failure_the_last_sizes_stay_and_reports_go_on_in_a_held_cluster(rig, node):
    disk = Disk(node, {1: 100})
    disk.wait_for_report({1: 100, 2: 0, 3: 0})
    disk.sizes = None
    disk.wait_for_looks()
    assert count_reports(rig) == 1
    rig.store.accept_restore()
    disk.sizes = {1: 200}
    disk.wait_for_report({1: 200, 2: 0, 3: 0})


@pytest.mark.long
def test_reports_pass_an_agent_with_mutual_tls(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    authority = Authority()
    server = write(tmp_path / "server", authority.server(), authority.pem)
    client = write(tmp_path / "client", authority.client("db-1.example"), authority.pem)
    files = {"ca": str(client.client_ca), "cert": str(client.cert), "key": str(client.key)}
    authorizer = CertificateAuthorizer(Rules(execute=("db-1.example",), join=("db-1.example",)), server)
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, timeout=TIMEOUT) as store:
        store.init_cluster()
        with serve_agent(store, authorise=authorizer, certificates=ServerCertificates(server)) as agent:
            world = World("etcd", etcd_prefix, lambda: AgentStrategy([agent.address], **files), etcd_cluster.compact)
            with PartsRig(world, tmp_path, gates=True) as rig:
                Disk(make_measuring_node(rig, monkeypatch), {1: 100}).wait_for_report({1: 100, 2: 0, 3: 0})
        (report,) = store.history(commands=[ReportSizes.NAME])
    assert "db-1.example" in report.actor


@pytest.mark.long
def test_nothing_is_reported_until_a_restore_is_accepted(etcd_cluster_factory, tmp_path, monkeypatch):
    etcd, steps, step = etcd_cluster_factory(1), [], SizeReporting.step
    monkeypatch.setattr(SizeReporting, "step", lambda job: steps.append(job) or step(job))

    def wait_for_steps():
        steps.clear()
        wait_until(lambda: len(steps) >= 3)

    with PartsRig(etcd_world(etcd, "restored"), tmp_path, gates=True) as rig:
        node = make_measuring_node(rig, monkeypatch)
        etcd.snapshot(tmp_path / "backup")
        disk = Disk(node, {1: 100})
        disk.wait_for_report({1: 100, 2: 0, 3: 0})
        rig.store.read_consistent()
        etcd.restore(tmp_path / "backup")
        for store in (rig.store, node.store):
            store.wait_for(lambda snapshot: snapshot.has_unaccepted_restore, TIMEOUT)
        wait_for_steps()
        looks = disk.looks
        wait_for_steps()
        assert (count_reports(rig), disk.looks) == (0, looks)
        rig.store.accept_restore()
        disk.wait_for_report({1: 100, 2: 0, 3: 0})
