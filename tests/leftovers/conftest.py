"""Fixtures for clusters whose nodes have files of shards that they no longer own."""

import pytest

from tests.cli.conftest import cli, environ, etcd_cli
from tests.leftovers.steps import leftovers_rig
from tests.store.worlds import etcd_world

__all__ = ["cli", "environ", "etcd_cli", "site"]


@pytest.fixture
def site(etcd_cluster, etcd_prefix, etcd_cli, tmp_path):
    with leftovers_rig(etcd_world(etcd_cluster, etcd_prefix), tmp_path, etcd_cli) as site:
        yield site
