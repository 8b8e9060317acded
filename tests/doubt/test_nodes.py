"""Processes that return from a recent image of their disk. No time of the rule is changed, and no operator helps."""

from functools import partial
from urllib.parse import urlencode

import pytest

from etcdmeta import MetaStore, admin
from etcdmeta.agent.datadir import CACHE_FILE
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.demo.writer import ask_node
from etcdmeta.store.cache_file import changes_file_of, parse_cache_file
from tests.benchmarks.processes import pid_of
from tests.compat.test_rolling_upgrade import PATIENT_NODE
from tests.doubt.images import first_answer, take_image
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.shard_server.log_store.clients import START, WEEK, make_row, tolerating_outages
from tests.shard_server.log_store.cluster import LogStore

pytestmark = pytest.mark.long

WEEKS = 4
"""The verification after a start would heal the newest ones."""


def test_a_shard_server_gives_no_short_answer_and_a_drain_keeps_all_entries(etcd_cluster_factory, tmp_path):
    """With mutual TLS and etcd's password."""

    def search(node):
        with tolerating_outages():
            return node.search(START, START + WEEK)

    rows = [make_row(0, number) for number in range(210)]
    with LogStore(etcd_cluster_factory, tmp_path) as cluster:
        cluster.start(nodes=3, replicas=2)
        (shard,) = cluster.store.create_shard_group("logs", "", START).shards
        victim, other = cluster.owners(shard.id)
        other.write(rows[:110])
        put_back = take_image(victim.process.pid, victim.shards.parent)
        other.write(rows[110:])
        victim.kill()
        put_back()
        assert victim.read_files(shard.id) == set(rows[:110])

        victim.start()
        assert first_answer(partial(search, victim)) == set(rows)
        admin.drain(cluster.store, other.id, timeout=TIMEOUT)
        assert other not in cluster.owners(shard.id)
        assert [node.read_files(shard.id) for node in cluster.owners(shard.id)] == [set(rows)] * 2


def make_lines(host, count):
    times = (START + week * WEEK + number for week in range(WEEKS) for number in range(count))
    return [f"cpu,host={host} load=1i {time}" for time in times]


def count_cached_groups(node):
    """A start without etcd knows only these."""
    path = node.folder / "agent" / CACHE_FILE
    parsed = path.exists() and parse_cache_file(path.read_bytes(), changes_file_of(path))
    return len(list(parsed.cached.snapshot.groups())) if parsed else 0


class TwoOwners:
    """Reference nodes that both own four weekly shards. ``put_back`` gives the ``victim`` an image of its disk.

    That lacks 20 of the 80 ``lines``, and has 20 that were deleted.
    """

    def __init__(self, etcd, store, nodes):
        self.etcd, self.nodes = etcd, nodes
        self.victim, other = nodes
        for node in nodes:
            node.start("--endpoints", etcd.endpoints[0], wait=False)
        for node in nodes:
            node.wait_until_ready()
        store.wait_for(lambda now: all(now.is_live(node.id) for node in nodes))
        store.create_database("d", replicas=2, shards_per_group=1)
        early, late = make_lines("early", 15), make_lines("late", 5)
        self.lines = sorted(early + late)

        def post(path, lines=()):
            answer = ask_node(other.host, path, "\n".join(lines), timeout=TIMEOUT)
            assert answer.is_success, answer
            assert "error" not in answer.text

        post("/write?db=d", early + make_lines("deleted", 5))
        wait_until(lambda: all(count_cached_groups(node) >= WEEKS for node in nodes))
        self.put_back = take_image(pid_of(self.victim), self.victim.folder)
        post("/write?db=d", late)
        post("/query?" + urlencode({"db": "d", "q": "DELETE FROM cpu WHERE host = 'deleted'"}))

    def check_first_reads(self, path):
        def read(node):
            answer = ask_node(node.host, path, timeout=TIMEOUT)
            assert answer.status in (200, 503), answer
            return sorted(answer.text.splitlines()) if answer.is_success else None

        for node in self.nodes:
            assert first_answer(partial(read, node)) == self.lines


@pytest.fixture
def owners(etcd_cluster_factory, tmp_path):
    etcd = etcd_cluster_factory(1)
    with (
        reference_nodes(2, tmp_path, program=[PATIENT_NODE]) as nodes,
        MetaStore.open(etcd.endpoints, timeout=TIMEOUT) as store,
    ):
        yield TwoOwners(etcd, store, nodes)


@pytest.mark.parametrize("ending", ["kill", "stop"])
def test_a_reference_node_gives_no_short_read_and_no_deleted_point(owners, ending):
    getattr(owners.victim, ending)()
    owners.put_back()
    owners.victim.start()
    owners.check_first_reads("/read?db=d")


def test_after_a_power_cut_the_nodes_pull_from_each_other_without_etcd(owners):
    owners.etcd.kill(0)
    for node in owners.nodes:
        node.kill()
    owners.put_back()
    for node in owners.nodes:
        node.start(wait=False)
    for node in owners.nodes:
        node.wait_until_ready()
    owners.check_first_reads("/read?db=d&consistent=false")
