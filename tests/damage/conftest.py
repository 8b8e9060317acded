import logging

import pytest

from etcdmeta.node.data.pages import PAGE_ROWS
from tests.rigs.nodes import NodeRig
from tests.rigs.times import patient_times


@pytest.fixture(scope="module", autouse=True)
def _restore_log_level():
    """Each command restores the level that it has found, so two that overlap may leave theirs to later tests."""
    logger = logging.getLogger("etcdmeta")
    level = logger.level
    yield
    logger.setLevel(level)


@pytest.fixture
def cluster(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    monkeypatch.setattr("os.fsync", lambda _: None)  # No fault here loses the page cache.
    # No write waits at an owner here, so a verification need not allow it a whole timeout to arrive.
    node_times = patient_times(settle=3.0)
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, page_rows=PAGE_ROWS, times=node_times) as cluster:
        yield cluster
