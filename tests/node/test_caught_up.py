"""``/caught-up``, the probe for rolling restarts."""

import json
import threading
import time

import pytest

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.commands.replication import Mark, MarkMissedWrites, SetGateUse
from etcdmeta.copies.copy_progress import ProgressReporter
from etcdmeta.copies.copy_requests import find_requested_copy
from etcdmeta.errors import Unavailable
from etcdmeta.model.entities import MAX_FAILED_COPIES, StorageProblemKind
from tests.agent.http_client import ask
from tests.rigs.nodes import NOW, NodeRig, make_points, times
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.sizes import soak

HTTP_PORT = {"metrics_listen": "127.0.0.1:0"}


def make_times(**changes):
    return patient_times(**{"look": 0.02, "late_marks": 0.0, "first_retry": 0.02, "check": 0.05} | changes)


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=make_times()) as rig:
        yield rig


def probe(agent):
    """What the agent waits for. None if it is green."""
    answer = ask(agent.metrics_port, "GET /caught-up")
    assert answer.status in (200, 503), answer.text
    waiting_for = json.loads(answer.text)["waitingFor"]
    assert (answer.status == 200) == (waiting_for is None)
    return waiting_for


def wait_for_green(agent):
    wait_until(lambda: probe(agent) is None, lambda: probe(agent))


def wait_for_red(agent, words):
    def is_expected():
        waiting_for = probe(agent)
        assert waiting_for is not None
        return words in waiting_for

    wait_until(is_expected, lambda: probe(agent))


def start_again(rig, node):
    successor = rig.make_successor(node)
    successor.start(TIMEOUT)
    return successor


@pytest.mark.parametrize("restarts", [1, soak(3)])
def test_no_read_is_refused_if_each_node_is_restarted_when_the_last_one_is_green(rig, restarts):
    nodes = rig.start_nodes(3, config=HTTP_PORT)
    database = rig.create_database(2, shards_per_group=3)
    points = []

    def write_and_read(node):
        new = [each._replace(tags={"host": str(each.time)}) for each in make_points(12, first=len(points))]
        node.write(database, new, timeout=TIMEOUT)
        points.extend(new)
        assert sorted(times(node.read(database))) == times(points)

    write_and_read(nodes[0])
    for index, node in enumerate(nodes[:restarts]):
        node.stop()
        write_and_read(nodes[index - 1])
        with node.storage.hold("merge"):
            successor = nodes[index] = start_again(rig, node)
            assert ask(successor.metrics_port, "GET /ready").status == 200
            wait_for_red(successor, "is catching up at 2 shards")
        wait_for_green(successor)
    nodes[restarts % len(nodes)].stop()
    write_and_read(nodes[restarts - 1])


@pytest.mark.long
def test_in_a_start_of_all_nodes_none_waits_for_one_that_is_down(rig):
    first, second = rig.start_nodes(2, config=HTTP_PORT)
    shard = rig.create_shard(2)
    first.stop()
    second.write(shard.database, make_points(1), timeout=TIMEOUT)
    second.stop()
    for node in (first, second):
        wait_for_green(start_again(rig, node))
    shard.wait_until_all_serve()


# --- A separate agent, whose database is played by the test


class Site:
    """Node 1 serves shard 1. Node 2 has an agent, and owns that shard, too."""

    def __init__(self, rig):
        self.rig, self.store = rig, rig.store
        self.store.add_node("db-1:8088")
        with self.start_agent():
            self.store.execute(SetGateUse(node_id=2, uses_gate=True))
            self.store.create_database("db", replicas=2)
            self.store.create_shard_group("db", "", NOW)

    def start_agent(self, database_check=None, **changes):
        rig = self.rig
        settings = {"endpoints": rig.endpoints, "cluster": rig.name, "ttl": TIMEOUT, "timeout": TIMEOUT, **HTTP_PORT}
        settings |= {
            "data_dir": rig.folder / "agent",
            "host": "db-2:8088",
            "listen": "127.0.0.1:0",
            "services": ("none",),
        }
        return Agent(AgentConfig(**settings, database_check=database_check), times=make_times(**changes))

    def mark(self):
        attempt = self.store.read_consistent().shard(1).owner(2).attempt
        self.store.execute(MarkMissedWrites(node_id=2, marks=(Mark(1, attempt, 1),), reason="missed writes"))

    def begin_copy(self):
        self.store.begin_copy(1, 1, 2)
        return self.store.read_consistent().shard(1).owner(2).attempt


@pytest.fixture
def site(rig):
    return Site(rig)


def finish_copy(site, agent):
    site.store.finish_copy(1, 2, site.begin_copy())


def fail_again_and_again(site, agent):
    for _ in range(MAX_FAILED_COPIES):
        wait_for_red(agent, "catching up")
        site.store.fail_owner(1, 2, "broken", attempt=site.begin_copy())


def fill_disk(site, agent):
    site.begin_copy()
    agent.report_storage_problem(StorageProblemKind.FULL)


def lack_space(site, agent):
    site.begin_copy()
    copy = find_requested_copy(site.store.latest(), 2, 1)
    ProgressReporter(site.store, copy, 2, site.store.internal.clock, time.monotonic).write(0, 100, missing_bytes=100)


def stop_all_changes(site, agent):
    site.begin_copy()
    site.store.set_read_only(True)


def lose_source(site, agent):
    site.begin_copy()
    site.store.fail_owner(1, 1, "its disk broke", force=True)


@pytest.mark.long
@pytest.mark.parametrize(
    "event", [finish_copy, fail_again_and_again, soak(fill_disk), lack_space, soak(stop_all_changes), lose_source]
)
def test_a_copy_holds_the_probe_red_only_while_it_can_catch_up(site, event):
    site.mark()
    with site.start_agent() as agent:
        wait_for_red(agent, "n2 is catching up at 1 shard")
        event(site, agent)
        wait_for_green(agent)


@pytest.mark.long
def test_a_copy_without_progress_is_given_up_with_a_warning(site, caplog):
    site.mark()
    with site.start_agent(catch_up_stall=0.0) as agent:
        wait_for_green(agent)
    assert "has not caught up at 1 shard, such as 1, because it makes no progress" in caplog.text


@pytest.mark.long
def test_a_move_to_the_node_does_not_count_and_green_stays_green(site):
    site.store.remove_owner(1, 2, force=True, reason="so that it gets a new copy")
    site.begin_copy()
    site.mark()
    with site.start_agent() as agent:
        wait_for_green(agent)
        finish_copy(site, agent)
        site.mark()
        agent.store.read_consistent()
        assert probe(agent) is None


@pytest.mark.long
def test_it_waits_for_the_database_and_for_late_marks(site):
    is_running = threading.Event()
    with site.start_agent(is_running.is_set, late_marks=4 * TIMEOUT) as agent:
        wait_for_red(agent, "n2 is not live yet")
        is_running.set()
        wait_for_red(agent, "may still report writes that it has missed")
        site.mark()
        wait_for_red(agent, "catching up")


@pytest.mark.long
def test_the_cache_alone_does_not_turn_it_green(site, monkeypatch):
    site.mark()
    with site.start_agent() as agent:
        wait_for_red(agent, "catching up")
        read = agent.store.internal.read_with_liveness

        def fail(timeout=None):
            raise Unavailable("etcd is away")

        monkeypatch.setattr(agent.store.internal, "read_with_liveness", fail)
        finish_copy(site, agent)
        wait_for_red(agent, "etcd is away")
        monkeypatch.setattr(agent.store.internal, "read_with_liveness", read)
        wait_for_green(agent)
