"""Processes of reference nodes, one of which has a wrong clock."""

import json
import time
from contextlib import contextmanager

import pytest

from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.model.durations import DAY, HOUR
from etcdmeta.page.documents import read_state
from etcdmeta.records import keys
from tests.alerts import promtool
from tests.reference.test_node import request
from tests.rigs.nodes import NodeRig
from tests.rigs.waiting import wait_until
from tests.rigs.wall_clock import PROGRAM, set_clock_error

pytestmark = pytest.mark.long


class Site:
    def __init__(self, rig, nodes):
        self.rig, self.nodes = rig, nodes
        self.now = time.time_ns()

    def start(self, *nodes):
        for node in nodes:
            node.start("--endpoints", ",".join(self.rig.endpoints), "--cluster", self.rig.name, wait=False)
        for node in nodes:
            node.wait_until_ready()

    def create_database(self):
        """It keeps points for two hours, and has no shard group yet."""
        return self.rig.create_database(2, duration=2 * HOUR)

    def write(self, node, database, line):
        assert request(f"{node.host}/write?db={database}", line.encode()) == (204, "")

    def check_later_write_wins(self, database, series, first, second):
        self.write(first, database, f"{series} v=2i {self.now}")
        self.write(second, database, f"{series} v=1i {self.now}")
        assert f"{series} v=1i {self.now}\n" in request(f"{first.host}/read?db={database}")[1]

    def end_lease(self, etcd_cluster, node):
        """So that the test need not wait until that of a killed process expires."""
        etcd_cluster.etcdctl("del", self.rig.store.keyspace.absolute(keys.liveness(node.id)).decode())

    def wait_for_clock_warnings(self, expected):
        def find_warnings():
            answer = self.rig.run("health -o json")
            return [text for text in json.loads(answer.text)["summary"]["reasons"] if "clock" in text]

        wait_until(lambda: find_warnings() == expected, find_warnings)


@contextmanager
def open_site(etcd_cluster, name, folder, count):
    with NodeRig(etcd_cluster.endpoints, name, folder) as rig, reference_nodes(count, folder, program=PROGRAM) as nodes:
        yield Site(rig, nodes)


@pytest.fixture(scope="module")
def site(etcd_cluster, tmp_path_factory):
    with open_site(etcd_cluster, "wrong-clock", tmp_path_factory.mktemp("clocks"), 3) as site:
        site.start(*site.nodes)
        yield site


@pytest.mark.xdist_group("wrong-clock")
@pytest.mark.parametrize(("error", "words"), [(DAY, "24 h ahead"), (-DAY, "24 h behind")], ids=["ahead", "behind"])
def test_a_jump_decides_neither_versions_nor_retention(site, error, words):
    right, _, wrong = site.nodes
    database = site.create_database()
    set_clock_error(wrong.folder, error)
    try:
        site.check_later_write_wins(database, "during", wrong, right)
        site.check_later_write_wins(database, "reverse", right, wrong)
        site.write(wrong, database, "untimed v=1i")
        text = request(f"{right.host}/read?db={database}")[1]
        assert site.now < int(text.partition("untimed v=1i ")[2]) < time.time_ns()
        assert request(f"{wrong.host}/write?db={database}", b"old v=1i %d" % (site.now - 9 * HOUR))[0] == 400

        name = f"n{wrong.id}"
        warning = f"the clock of {name} is {words}, so {name} uses the time of the other nodes: synchronise it"
        site.wait_for_clock_warnings([warning])
        site.rig.store.internal.read_with_liveness()
        assert warning in json.loads(read_state(site.rig.store, {})["summary"].body)["summary"]["cause"]
        samples = [sample for sample in promtool.scrape(site.rig.store, 1) if "clock" in sample.name]
        assert [(sample.labels["node"], round(sample.value)) for sample in samples] == [(str(wrong.id), error / 1e9)]
        assert [site.rig.run(command).code for command in ("health", "check --any-version")] == [10, 1]
    finally:
        set_clock_error(wrong.folder, 0)
    site.check_later_write_wins(database, "after", wrong, right)
    site.wait_for_clock_warnings([])


@pytest.mark.xdist_group("wrong-clock")
def test_a_clock_that_is_wrong_at_the_start_decides_nothing(site):
    right, _, wrong = site.nodes
    wrong.stop()
    set_clock_error(wrong.folder, DAY)
    try:
        wrong.start()
        database = site.create_database()
        site.check_later_write_wins(database, "first", wrong, right)
        site.wait_for_clock_warnings(
            [f"the clock of n{wrong.id} is 24 h ahead, so n{wrong.id} uses the time of the other nodes: synchronise it"]
        )
        site.write(wrong, database, "untimed v=1i")
        text = request(f"{right.host}/read?db={database}")[1]
        assert abs(int(text.partition("untimed v=1i ")[2]) - time.time_ns()) < HOUR
    finally:
        set_clock_error(wrong.folder, 0)


@pytest.mark.xdist_group("wrong-clock")
def test_a_wrong_clock_is_checked_before_the_node_serves_after_a_crash(site, etcd_cluster):
    *_, wrong = site.nodes
    wrong.stop()
    wrong.start("--endpoints", ",".join(site.rig.endpoints), "--cluster", site.rig.name, "--ttl", "120s")
    wrong.kill()
    set_clock_error(wrong.folder, DAY)
    try:
        wrong.start(wait=False)
        wait_until(lambda: "is not live yet" in wrong.output(), wrong.output)
        site.end_lease(etcd_cluster, wrong)
        wrong.wait_until_ready()
        assert "differs from other nodes" in wrong.output().partition("ready: serving")[0]
    finally:
        set_clock_error(wrong.folder, 0)


def test_two_nodes_warn_and_keep_writing(etcd_cluster, etcd_prefix, tmp_path):
    with open_site(etcd_cluster, etcd_prefix, tmp_path, 2) as site:
        right, wrong = site.nodes
        set_clock_error(wrong.folder, DAY)
        site.start(right, wrong)
        database = site.create_database()
        site.check_later_write_wins(database, "during", wrong, right)
        site.wait_for_clock_warnings([f"the clock of n{wrong.id} is 24 h ahead of n{right.id}: synchronise them"])
        set_clock_error(wrong.folder, 0)
        site.wait_for_clock_warnings([])
        site.check_later_write_wins(database, "during", wrong, right)


def test_the_later_write_wins_after_a_lone_node_was_killed_and_its_clock_set_back(etcd_cluster, etcd_prefix, tmp_path):
    with open_site(etcd_cluster, etcd_prefix, tmp_path, 1) as site:
        (node,) = site.nodes
        set_clock_error(node.folder, DAY)
        site.start(node)
        database = site.rig.create_database(1)
        site.write(node, database, f"cpu v=2i {site.now}")
        node.kill()
        site.end_lease(etcd_cluster, node)
        set_clock_error(node.folder, 0)
        node.start()
        site.write(node, database, f"cpu v=1i {site.now}")
        assert request(f"{node.host}/read?db={database}") == (200, f"cpu v=1i {site.now}\n")
