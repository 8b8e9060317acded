"""Fixtures for clusters on a real etcd that are backed up, emptied and restored."""

from contextlib import ExitStack

import pytest

from tests.cli.conftest import cli, environ, etcd_cli
from tests.doubt.test_restores import RestoredCluster
from tests.hold.restores import restorable_rig
from tests.store.worlds import etcd_world

__all__ = ["cli", "environ", "etcd_cli", "make", "moved", "site"]


@pytest.fixture
def site(etcd_cluster, etcd_prefix, etcd_cli, tmp_path):
    with restorable_rig(etcd_world(etcd_cluster, etcd_prefix), tmp_path, etcd_cli) as site:
        yield site


@pytest.fixture
def make(etcd_cluster, etcd_prefix, etcd_cli, tmp_path):
    """Makes a `RestoredCluster` of so many live nodes with gates, on which commands can be run."""
    with ExitStack() as stack:

        def make_cluster(nodes):
            cluster = stack.enter_context(RestoredCluster(etcd_world(etcd_cluster, etcd_prefix), tmp_path, nodes))
            cluster._cli = etcd_cli
            return cluster

        yield make_cluster


@pytest.fixture
def moved(make):
    """After the backup, the shard has moved from node 1 to node 2."""
    cluster = make(1)
    cluster.add_node()
    cluster.backup = cluster.back_up()
    cluster.move_shard(1, 2)
    return cluster
