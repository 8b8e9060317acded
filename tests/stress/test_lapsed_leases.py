"""All nodes are cut off from etcd for longer than their leases, and return one after the other."""

from unittest.mock import Mock

import pytest

from etcdmeta.model.durations import SECOND
from etcdmeta.model.returning import RETURN_TIME, find_returning_nodes
from etcdmeta.services.base import ClusterService
from etcdmeta.services.runner import ServiceRunner
from tests.rigs.nodes import HOUR, NOW, TIMEOUT, NodeRig, make_points, times
from tests.store.worlds import wait_until

DAY = 24 * HOUR


class Outage:
    """Four nodes, each with a link of its own to etcd. The store of the site is not affected."""

    def __init__(self, site, proxy_factory):
        self.site = site
        self._links = {}
        for _ in range(4):
            link = proxy_factory(site.endpoints[0])
            node = site.make_node(config={"endpoints": (link.address,), "sync": False, "ttl": 1.0}, verify_every=None)
            self._links[node] = link
        list(site.background.map(lambda node: node.start(), site.nodes))

    def begin(self):
        """Returns when all leases have lapsed."""
        for node in self.site.nodes:
            node.store.read_consistent()
        for link in self._links.values():
            link.cut()
        self.site.store.wait_for(lambda now: not now.tables.liveness)

    def end_for(self, *nodes):
        """Returns when these nodes see each other as live."""
        for node in nodes:
            self._links[node].heal()
        for node in nodes:
            wait_until(lambda node=node: node.fence() is not None, "the node has its lease again")
        for store in (self.site.store, *(node.store for node in nodes)):
            store.internal.read_with_liveness()

    def commands(self):
        return {entry.command for entry in self.site.store.history(limit=None)}


class Census(ClusterService):
    """Notes how many nodes are live in each pass."""

    name, interval = "census", 3600.0

    def __init__(self):
        self.live_nodes = []

    def run(self, context):
        self.live_nodes.append(len(context.store.latest().tables.liveness))
        return ""


@pytest.fixture
def outage(etcd_cluster, etcd_prefix, tmp_path, proxy_factory):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as site:
        yield Outage(site, proxy_factory)


@pytest.fixture
def patient(monkeypatch):
    """A busy machine must not end the time in which nodes are expected back."""
    monkeypatch.setattr("etcdmeta.model.returning.RETURN_TIME", int(2 * TIMEOUT) * SECOND)


@pytest.mark.long
def test_nobody_is_marked_and_nothing_is_copied(outage, patient):
    site = outage.site
    shard = site.create_shard(replicas=2, points=1)
    owners_before = shard.record().owners
    first = shard.owners[0]
    outage.begin()
    for number, node in enumerate(site.nodes, 1):
        node.write(shard.database, make_points(1, first=number), timeout=TIMEOUT)

    outage.end_for(first)
    assert first.store.snapshot().is_live(shard.owners[1].node_id) is False
    first.write(shard.database, make_points(1, first=5), timeout=TIMEOUT)
    rows = times(first.read(shard.database))
    new_group = first.store.create_shard_group(shard.database, "", NOW + 30 * DAY)
    outage.end_for(*site.nodes)

    assert shard.record().owners == owners_before
    assert outage.commands().isdisjoint({"mark missed writes", "begin catch-up"})
    assert [rows, *(owner.storage.times(shard.id) for owner in shard.owners)] == [times(make_points(6))] * 3
    assert len({owner.node_id for shard in new_group.shards for owner in shard.owners}) == 4


@pytest.mark.long
def test_running_copy_keeps_its_source(outage, patient):
    shard = outage.site.create_shard(replicas=2, points=3)
    (source, other), target = shard.owners, shard.others[0]
    with target.storage.hold("merge") as is_copying:
        attempt = outage.site.store.begin_copy(shard.id, source.node_id, target.node_id).last_attempt
        assert is_copying.wait(TIMEOUT)
        outage.begin()
        outage.end_for(other, target)
        outage.end_for(*outage.site.nodes)
    shard.wait_until_all_serve()

    assert shard.record().last_attempt == attempt


@pytest.mark.long
def test_services_wait_for_the_other_nodes(outage, patient, monkeypatch):
    site, first = outage.site, outage.site.nodes[0]
    census = Census()
    runner = ServiceRunner(first.store, [census], node_id=first.node_id)
    checks = Mock(wraps=find_returning_nodes)
    monkeypatch.setattr("etcdmeta.services.runner.find_returning_nodes", checks)
    outage.begin()
    outage.end_for(first)
    runner.start()
    try:
        wait_until(lambda: checks.call_count > 1 or runner.status()[0].passes, "the service waits, or has run")
        outage.end_for(*site.nodes)
        wait_until(lambda: runner.status()[0].passes, "the service has made a pass")
    finally:
        runner.stop()

    assert census.live_nodes == [4]


@pytest.mark.long
def test_node_that_stays_away_counts_as_down_in_the_end(outage):
    first, *others = outage.site.nodes
    outage.begin()
    outage.end_for(first)
    snapshot = outage.site.store.snapshot()
    returned_at = snapshot.liveness(first.node_id).since

    assert find_returning_nodes(snapshot, returned_at) == {node.node_id for node in others}
    assert find_returning_nodes(snapshot, returned_at + RETURN_TIME) == set()
