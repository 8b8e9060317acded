import pytest

from tests.cli.small_cluster import small_cluster


@pytest.fixture
def cluster(etcd_cluster, etcd_prefix):
    with small_cluster(None, etcd_cluster, etcd_prefix) as small:
        yield small
