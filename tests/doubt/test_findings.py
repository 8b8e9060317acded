"""Faults of the rule for copies in doubt that were found with the simulation's images."""

import pytest

from etcdmeta.commands.damage import CountWithoutPush
from tests.doubt.cluster import Cluster
from tests.store.worlds import etcd_world


@pytest.fixture
def cluster(etcd_cluster, etcd_prefix, tmp_path):
    with Cluster(etcd_world(etcd_cluster, etcd_prefix), tmp_path, 2) as cluster:
        yield cluster


def test_an_image_with_a_new_count_has_no_proof_of_the_last_stop(cluster):
    """At a start, the job that counts can be ahead of the one that removes the proof."""
    node = cluster.nodes[1]
    node.stop()
    node.open_gate()
    count = node.gate.count_start(cluster.store.read_consistent())
    cluster.store.execute(CountWithoutPush(node_id=1, count=count))
    cluster.lose(1, "late")
    node.open_gate()
    assert cluster.read(1) is None
