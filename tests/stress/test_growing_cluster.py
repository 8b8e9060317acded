"""A cluster goes from three to six nodes while points keep arriving."""

import itertools
import threading
from contextlib import contextmanager

import pytest

from etcdmeta import admin
from etcdmeta.node import DataPoint
from etcdmeta.placement import plan_rebalance
from tests.rigs.nodes import HOUR, NOW, TIMEOUT, NodeRig

SERIES = 12


class Writer:
    """Sends a point of each series to each database, through all nodes in turn."""

    def __init__(self, site, databases):
        self.acknowledged = {database: set() for database in databases}
        self._site = site
        self._batches = itertools.count()

    def write(self, start=NOW):
        """Returns the time of the points."""
        batch = next(self._batches)
        points = [DataPoint(start + batch, "cpu", {"host": str(host)}, {"load": "1"}) for host in range(SERIES)]
        for database, acknowledged in self.acknowledged.items():
            self._site.nodes[batch % len(self._site.nodes)].write(database, points, timeout=TIMEOUT)
            acknowledged.update((point.time, f"cpu,host={point.tags['host']}") for point in points)
        return start + batch

    @contextmanager
    def running(self):
        is_done = threading.Event()

        def keep_writing():
            while not is_done.wait(0.01):
                self.write()

        writing = self._site.background.submit(keep_writing)
        try:
            yield
        finally:
            is_done.set()
            writing.result(TIMEOUT)


@pytest.mark.parametrize(
    ("databases", "options"),
    [
        pytest.param(1, {"shards_per_group": 3}, id="three shards in a group", marks=pytest.mark.soak),
        pytest.param(3, {}, id="three databases with one shard each", marks=[pytest.mark.long, pytest.mark.soak]),
    ],
)
def test_new_nodes_take_writes_after_the_rebalance(databases, options, etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as site:
        store = site.store
        site.start_nodes(3)
        writer = Writer(site, [site.create_database(2, group_duration="1h", **options) for _ in range(databases)])
        for age in (3, 2, 1, 0):  # the cold shards alone would be enough to level the numbers
            writer.write(NOW - age * HOUR)
        site.start_nodes(3)

        with writer.running():
            plan = store.propose(plan_rebalance(store.read_consistent(), now=NOW))
            admin.run_plan(store, plan.id, timeout=TIMEOUT)
        for node in site.nodes:
            node.store.read_consistent()
        last = writer.write()

        snapshot, nodes = store.read_consistent(), {node.node_id: node for node in site.nodes}
        hot = [shard for database in writer.acknowledged for shard in snapshot.policy(database).group_at(NOW).shards]
        receivers = [node_id for shard in hot for node_id in nodes if last in nodes[node_id].storage.times(shard.id)]
        assert sorted(receivers) == sorted(nodes), "each node should have one of the six hot copies"
        assert set(snapshot.owner_counts().values()) == {4}
        assert not plan_rebalance(snapshot, now=NOW).moves

        for database, acknowledged in writer.acknowledged.items():
            assert {(row.time, row.series) for row in site.nodes[-1].read(database)} == acknowledged
        for shard in (shard for group in snapshot.groups() for shard in group.shards):
            first, second = (nodes[owner.node_id].storage.rows[shard.id] for owner in shard.owners)
            assert first == second
