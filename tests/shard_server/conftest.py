import pytest

from tests.shard_server.rig import ServerRig, write


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path):
    with ServerRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        yield rig


@pytest.fixture
def shard(rig):
    """It has two owners and the entry b"first". A third server owns nothing of it."""
    rig.start_servers(3)
    shard = rig.create_shard(replicas=2)
    write(shard.others[0], shard, b"first")
    return shard
