"""Both clients, the extra writers and the collectors, on two of the campaign's nodes."""

import time
from contextlib import closing

import pytest

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import reference_nodes
from tests.points_campaign.availability import Availability
from tests.points_campaign.checker import Checker
from tests.points_campaign.clients import DATABASE, NodeClient, RouterClient
from tests.points_campaign.collectors import RETENTION, Collectors
from tests.points_campaign.node import PROGRAM
from tests.points_campaign.writers import Overload, PointLog, log_of_sent

pytestmark = pytest.mark.long


@pytest.fixture
def cluster(etcd_cluster_factory, tmp_path):
    etcd = etcd_cluster_factory(1)
    with reference_nodes(2, tmp_path, program=PROGRAM) as nodes:
        for node in nodes:
            node.start("--endpoints", ",".join(etcd.endpoints), wait=False)
        for node in nodes:
            node.wait_until_ready()
        with MetaStore.open(etcd.endpoints, timeout=60) as store:
            store.create_database(DATABASE, duration=RETENTION, replicas=2)
            yield store, nodes


def test_the_points_of_both_routers_are_checked(cluster, tmp_path):
    store, nodes = cluster
    with closing(RouterClient(store)) as router:
        clients, availability = [NodeClient(nodes[0]), router], Availability()
        overload = Overload(clients, tmp_path, availability, seed=1)
        logs = [writer.log for writer in overload.writers]
        checker = Checker(store, logs, {node.id: node.shards for node in nodes}, availability)

        overload.burst(8, wait=lambda: None)
        assert availability.find_idle_routers(since=0) == []
        checker.check_at_rest(clients)
        assert checker.findings == []

        for log in (logs[-1], log_of_sent(logs[-1])):
            with log.open("a") as file:
                file.write("lost,host=a n=1i 10\n")
        for client in clients:
            checker.check_read(client, timeout=60)
            assert f"through {client.name} lacks 1 acknowledged points" in checker.findings.pop()


def test_each_kind_of_small_write_is_checked(cluster, tmp_path):
    store, nodes = cluster
    log = PointLog(tmp_path / "small.points")
    checker = Checker(store, [log.path], {node.id: node.shards for node in nodes})
    collectors, moment = Collectors(nodes, log, checker.findings, seed=1), time.time_ns()
    assert collectors.find_idle(since=1)
    for collector in collectors.all[:8]:
        with closing(collector.connection):
            collector.leave_within_the_body(moment)
            collector.write_new_keys(moment)
            collector.write_shared_key(moment)
            collector.write_broken_line(moment)
            collector.contest_a_key(moment)
            collector.write_expired_point(moment)
            collector.leave_before_the_answer(moment)
            collector.overwrite_own_line(moment)
    checker.check_at_rest([NodeClient(nodes[0])])
    assert checker.findings + collectors.find_idle(since=1) == []
    assert (collectors.figures["small writes"], collectors.figures["invalid small writes"]) == (8 * 4, 8 * 2)

    # A node must neither be silent about a broken line, nor leave out a valid one beside it.
    with closing(collector.connection) as connection:
        write = connection.write
        connection.write = lambda lines: write(lines.rpartition("\n")[0])
        collector.write_broken_line(time.time_ns())
        connection.write = lambda lines: write(f"#{lines}")
        collector.write_broken_line(time.time_ns())
    assert "has a mistake in line" in checker.findings.pop()
    checker.check_read(NodeClient(nodes[0]), timeout=60)
    assert "lacks 1 " in checker.findings.pop()
