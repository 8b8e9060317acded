"""`find_difference` must find a difference between etcd members, and only a real one."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.records.transaction import Put, Transaction
from tests.campaign.member_data import find_difference, read_status
from tests.store.worlds import TIMEOUT, new_deadline

if TYPE_CHECKING:
    from etcdmeta.embedded import Cluster
    from etcdmeta.testing.plugin import ClusterFactory


@pytest.mark.long
def test_members_of_one_cluster_agree(etcd_cluster_factory: ClusterFactory) -> None:
    etcd_cluster = etcd_cluster_factory(3)
    put(etcd_cluster, b"v")
    assert find_difference(etcd_cluster.endpoints, TIMEOUT) == ""


@pytest.mark.long
def test_different_data_are_found(etcd_cluster_factory: ClusterFactory) -> None:
    """Two clusters with one member each, at the same raft index, but with different data."""
    one, other = etcd_cluster_factory(1), etcd_cluster_factory(1)
    put(one, b"v")
    put(other, b"w")
    indexes = {cluster: read_status(cluster.endpoints[0]).index for cluster in (one, other)}
    behind = min(indexes, key=lambda cluster: indexes[cluster])
    for _ in range(abs(indexes[one] - indexes[other])):
        put(behind, b"x")
    difference = find_difference([*one.endpoints, *other.endpoints], TIMEOUT)
    assert one.endpoints[0] in difference
    assert "different data at revision" in difference


def put(cluster: Cluster, value: bytes) -> None:
    strategy = EtcdStrategy(cluster.endpoints)
    try:
        strategy.transact(Transaction((), (Put(b"/agreement/k", value),), ()), deadline=new_deadline())
    finally:
        strategy.close()
