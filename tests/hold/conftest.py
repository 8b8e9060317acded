"""Fixtures for clusters on a real etcd that are backed up, emptied and restored."""

import pytest

from tests.cli.conftest import cli, environ, etcd_cli
from tests.hold.restores import restorable_rig
from tests.store.worlds import etcd_world

__all__ = ["cli", "environ", "etcd_cli", "site"]


@pytest.fixture
def site(etcd_cluster, etcd_prefix, etcd_cli, tmp_path):
    with restorable_rig(etcd_world(etcd_cluster, etcd_prefix), tmp_path, etcd_cli) as site:
        yield site
