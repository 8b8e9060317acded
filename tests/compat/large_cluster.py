"""The releases work with what the agents of a large cluster report. ``scripts/compat`` runs this file."""

import pytest

from etcdmeta import MetaStore
from etcdmeta.model.durations import DAY, SECOND
from etcdmeta.model.liveness_reports import MAX_UPDATE_INTERVAL_SECONDS
from tests.agent.test_liveness import NOW
from tests.agent.test_liveness_reports import Heartbeats
from tests.compat.versions import FIRST, NEWEST, RELEASES, SECONDS
from tests.sizes import soak

NODES = 24


@pytest.mark.parametrize("release", [each if each in (FIRST, NEWEST) else soak(each) for each in RELEASES])
def test_retention_goes_by_the_clocks_of_the_witnesses(old, new):
    """The nodes' time is years before that of the machine, so neither no clock nor old clocks give this result."""
    with MetaStore.open(new.endpoints, cluster=new.cluster, timeout=SECONDS) as store:
        for number in range(NODES):
            store.add_node(f"db-{number}:8088")
        store.create_database("d", duration="1d", group_duration="1h")
        expired, current = (store.create_shard_group("d", "", NOW + days * DAY).id for days in (0, 10))
        heartbeats = Heartbeats(store, NODES)
        for seconds in (MAX_UPDATE_INTERVAL_SECONDS, 10 * DAY // SECOND):
            heartbeats.clock.seconds += seconds
            heartbeats.run(8)
        assert len(heartbeats.clocks()) == 5

        old.run("node list", "group delete --expired --yes")
        groups = store.read_consistent().groups(include_deleted=True)
        assert {group.id: group.is_deleted for group in groups} == {expired: True, current: False}
