"""Both clients and the extra writers, on two of the campaign's nodes."""

from contextlib import closing

import pytest

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import reference_nodes
from tests.points_campaign.availability import Availability
from tests.points_campaign.checker import Checker
from tests.points_campaign.clients import DATABASE, NodeClient, RouterClient
from tests.points_campaign.node import PROGRAM
from tests.points_campaign.writers import Overload, log_of_sent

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
            store.create_database(DATABASE, replicas=2)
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
