"""An image of the whole disk also has an old cache file, by which a node without etcd cannot notice the image."""

import shutil
from copy import deepcopy
from dataclasses import replace

import pytest

from etcdmeta import errors
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import Selection
from etcdmeta.replication import Router
from tests.rigs.nodes import NodeRig, make_points
from tests.rigs.waiting import wait_until

pytestmark = pytest.mark.long


@pytest.fixture
def proxy(etcd_cluster, proxy_factory):
    return proxy_factory(etcd_cluster.endpoints[0])


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, proxy, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        yield rig


@pytest.fixture
def shard(rig, proxy):
    """A shard with one point. Its owner is the only node, and reaches etcd through the proxy."""
    rig.start_nodes(1, config={"endpoints": (proxy.address,)})
    shard = rig.create_shard(replicas=1, points=1)
    rig.wait_for(lambda snapshot: snapshot.verification(1))
    return shard


def start_from_an_older_image(rig, proxy, shard):
    """Starts the shard's owner without etcd, from an image that lacks a start and a point. Returns that node."""
    (owner,) = shard.owners
    owner.stop()
    disk, rows = owner.storage.folder.parent, deepcopy(owner.storage.rows)
    image = shutil.copytree(disk, rig.folder / "image")

    with rig.make_successor(owner) as later:
        later.write(shard.database, make_points(1, first=1))
        rig.wait_for(lambda snapshot: snapshot.verification(1).starts > 1)
    shutil.rmtree(disk)
    shutil.copytree(image, disk)
    owner.storage.rows = rows
    proxy.close()
    restored = rig.make_successor(owner, times=replace(rig.times, attempt=0.1))
    restored.start()
    return restored


def check_consistent_requests_are_refused(reader, database, reason):
    requests = (
        lambda: list(reader.read(database)),
        lambda: reader.list_series(database),
        lambda: reader.delete(database, selection=Selection("cpu"), dry_run=True),
    )
    for request in requests:
        with pytest.raises(errors.ShardUnavailable, match=reason):
            request()


def test_an_image_without_etcd_answers_only_reads_that_accept_old_data(rig, proxy, shard):
    restored = start_from_an_older_image(rig, proxy, shard)
    # The reader joins only now, so the image does not name its agent, and the owner cannot follow it.
    (reader,) = rig.start_nodes(1)
    restored._gate._timeout = 0.5

    assert len(list(reader.read(shard.database, consistent=False))) == 1
    check_consistent_requests_are_refused(reader, shard.database, "too old|busy")

    with Router(rig.store, send=print) as router:
        (readable,) = router.shards_between(shard.database, "", MIN_TIME, MAX_TIME)
    with pytest.raises(errors.TooStale), restored._gate.read(readable.owners[0].ticket):
        pass


def test_an_image_without_etcd_is_noticed_through_another_agent(rig, proxy, shard):
    (reader,) = rig.start_nodes(1)
    shard.owners[0].store.read_consistent()  # So the image names the reader's agent.
    restored = start_from_an_older_image(rig, proxy, shard)
    wait_until(lambda: restored.store.latest().verification(1).starts > 1, "the owner follows the reader's agent")

    check_consistent_requests_are_refused(reader, shard.database, "older image")
    with pytest.raises(errors.ShardUnavailable, match="older image"):
        list(reader.read(shard.database, consistent=False))
