import logging
from unittest.mock import patch

import pytest

from etcdmeta.node.storage.shards import PAGE_ROWS
from tests.rigs.nodes import NodeRig


@pytest.fixture(scope="module", autouse=True)
def _no_busy_owners():
    """No write waits at an owner here, so a verification need not allow it a whole timeout to arrive."""
    with patch("etcdmeta.node.sharing.SETTLE_SECONDS", 3.0):
        yield


@pytest.fixture(scope="module", autouse=True)
def _restore_log_level():
    """Each command restores the level that it has found, so two that overlap may leave theirs to later tests."""
    logger = logging.getLogger("etcdmeta")
    level = logger.level
    yield
    logger.setLevel(level)


@pytest.fixture
def cluster(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, page_rows=PAGE_ROWS) as cluster:
        yield cluster
