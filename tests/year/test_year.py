"""The short form of `scripts/soak year`."""

from contextlib import closing

import pytest

from etcdmeta.model.expiry import expired_groups
from tests.year.cluster import MINUTE, Machine, SimulatedCluster
from tests.year.simulation import check_day, simulate


@pytest.mark.long
def test_each_event_once():
    totals = simulate(days=6, databases=4, seed=1)
    assert all(totals[name] for name in ("rolling restart", "dead node", "full disk", "outage", "failed copies"))
    assert all(totals[name] for name in ("replaced node", "rebalances for a disk", "deletions of files"))
    assert totals["repair plans"] >= 2


@pytest.mark.long
def test_many_short_policies_keep_up():
    with closing(SimulatedCluster([Machine()] * 2)) as cluster:
        for number in range(40):
            cluster.store.create_database(f"db{number}", duration="2h", replicas=2)
        cluster.write_points()
        for _ in range(10):
            cluster.run(30 * MINUTE)
            assert not any(expired_groups(cluster.store.latest(), cluster.now()))
        check_day(cluster)
