"""Fixtures for clusters whose nodes have files of shards that they no longer own."""

import pytest

from tests.cli.conftest import cli, environ, etcd_cli
from tests.leftovers.disks import Site
from tests.store.worlds import etcd_world

__all__ = ["cli", "environ", "etcd_cli", "site"]


@pytest.fixture
def site(etcd_cluster, etcd_prefix, etcd_cli, tmp_path):
    site = Site(etcd_world(etcd_cluster, etcd_prefix), etcd_cli, tmp_path)
    yield site
    site.close()
