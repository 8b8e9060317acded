"""Reads from owners whose leases have lapsed, and reads from the cache while etcd is away."""

import json

import pytest

from etcdmeta import errors
from etcdmeta.commands.damage import ReportDamage
from etcdmeta.reference.front import make_routes
from etcdmeta.replication import AsyncRouter, Router
from tests.rigs.nodes import HOUR, NOW, TIMEOUT, NodeRig, make_points, times
from tests.rigs.times import patient_times

HEADER = "X-May-Be-Incomplete"


@pytest.fixture
def site(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as site:
        yield site


def let_lease_lapse(site, etcd_cluster, node, *readers):
    """The node must be cut off from etcd, or it would get a new lease."""
    prefix = site.store.keyspace.prefix.decode()
    keys = etcd_cluster.etcdctl("get", "--keys-only", "--prefix", f"{prefix}state/live/").split()
    (key,) = (key for key in keys if key.endswith(f"{node.node_id:016x}"))
    etcd_cluster.etcdctl("del", key)
    for store in (site.store, *(reader.store for reader in readers)):
        store.wait_for(lambda snapshot: snapshot.is_live(node.node_id) is False)


def test_owner_whose_lease_has_lapsed_is_asked(site, etcd_cluster, proxy_factory):
    link = proxy_factory(etcd_cluster.endpoints[0])
    (owner,) = site.start_nodes(1, config={"endpoints": (link.address,)})
    shard = site.create_shard(replicas=1, points=3)
    (reader,) = site.start_nodes(1)
    link.cut()
    let_lease_lapse(site, etcd_cluster, owner, reader)
    assert times(reader.read(shard.database)) == times(make_points(3))
    link.heal()


@pytest.mark.long
def test_owners_that_are_down_come_after_live_ones_and_before_damaged_ones(site):
    site.start_nodes(2)
    shard = site.create_shard(replicas=2)
    down, live = shard.owners

    def ask_in_order():
        with Router(site.store, print) as router:
            (found,) = router.shards_between(shard.database, "", NOW, NOW + HOUR)
        return [owner.node_id for owner in found.owners]

    down.stop(TIMEOUT)
    site.store.wait_for(lambda snapshot: snapshot.is_live(down.node_id) is False)
    assert all(ask_in_order() == [live.node_id, down.node_id] for _ in range(20))
    site.store.execute(ReportDamage(shard_id=shard.id, node_id=live.node_id, reason="its file is missing"))
    assert ask_in_order() == [down.node_id, live.node_id]


@pytest.mark.long
def test_client_reads_from_the_cache_while_etcd_is_away(site, etcd_cluster, proxy_factory, monkeypatch):
    link = proxy_factory(etcd_cluster.endpoints[0])
    config = {"endpoints": (link.address,)}
    (owner,) = site.start_nodes(1, config=config)
    shard = site.create_shard(replicas=1, points=1)
    (reader,) = site.start_nodes(1, config=config, routes=make_routes)
    path, line = f"/read?db={shard.database}", f"cpu,host=a load=1 {NOW}\n".encode()
    response, body = reader.request("GET", path)
    assert (body, response.headers.get(HEADER)) == (line, None)
    response, body = reader.request("GET", f"{path}&consistent=1")
    assert (body, response.headers.get(HEADER)) == (line, None)

    link.cut()
    with monkeypatch.context() as patched:
        patched.setitem(AsyncRouter.shards_between.__kwdefaults__, "timeout", 0.1)
        response, body = reader.request("GET", path)
    assert (response.status, "&consistent=false" in json.loads(body)["error"]) == (503, True)
    for chunk_characters in (1000, 1):  # an answer in one piece, and a stream
        monkeypatch.setattr("etcdmeta.reference.front.CHUNK_CHARACTERS", chunk_characters)
        response, body = reader.request("GET", f"{path}&consistent=false")
        assert (response.status, body, response.headers[HEADER]) == (200, line, "true")

    owner.storage.fail("scan", OSError())
    with pytest.raises(errors.ShardUnavailable):  # it does not wait for etcd to name other owners
        site.background.submit(list, reader.read(shard.database, consistent=False)).result(TIMEOUT / 2)
    link.heal()


@pytest.mark.long
def test_node_that_started_without_etcd_reads_from_its_cache_file(site, etcd_cluster, proxy_factory):
    link = proxy_factory(etcd_cluster.endpoints[0])
    (node,) = site.start_nodes(1, config={"endpoints": (link.address,)})
    shard = site.create_shard(replicas=1, points=3)
    node.stop(TIMEOUT)
    link.cut()
    with site.make_successor(node, times=patient_times(attempt=0.2)) as again:
        assert times(again.read(shard.database, consistent=False)) == times(make_points(3))
        link.heal()
