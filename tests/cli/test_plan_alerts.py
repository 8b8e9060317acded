"""A plan that is blocked by a trouble with an alert of its own raises no second one."""

import pytest

from tests.alerts.promtool import assert_alerts, scrape
from tests.cli.sites import TIMEOUT, _age_does_not_matter, site  # noqa: F401


@pytest.mark.long
def test_a_plan_that_waits_for_a_dead_node_has_only_the_alert_of_that_node(site):  # noqa: F811
    site.create(nodes=2, replicas=1, services=("downtime",))
    site.run("etcdmeta node drain 1 --detach")
    site.stop(2)
    site.store.wait_for(lambda snapshot: snapshot.node(2).down_since, TIMEOUT)
    samples = {(s.name.removeprefix("etcdmeta_"), *s.labels.values()): s.value for s in scrape(site.store, 35)}
    assert (samples["plans", "blocked"], samples["node_down", "2"]) == (1, 1)
    assert ("node_down", "1") not in samples
    assert_alerts(site.store, ["EtcdmetaNodeDown", "EtcdmetaShardsUnavailable"])
