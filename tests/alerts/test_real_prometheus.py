"""A real Prometheus discovers the agents of the production guide's cluster, and each trouble gives one alert.

The rules wait only seconds here, so a process that is late can raise any alert for a moment. Therefore the test waits
for the lasting state: one alert fires, and no other is even pending. `test_causes.py` covers the moments in between.
"""

import time

import pytest

from tests.alerts.full_etcd import QUOTA_BYTES, fill_etcd, free_etcd
from tests.alerts.prometheus import run_prometheus
from tests.reference.guide import SECONDS, install_site

JOB, HIDDEN_JOB = "etcdmeta-prod", "etcdmeta-hidden"


@pytest.mark.long
@pytest.mark.soak
def test_each_trouble_gives_one_alert_and_then_none(tmp_path, etcd_cluster_factory):
    with install_site(tmp_path, etcd_cluster_factory, 3, members=2, quota_bytes=QUOTA_BYTES) as site:
        first, second, third = site.machines
        site.start()
        with site.open_store() as store:
            store.create_database("metrics", replicas=2)
            store.create_shard_group("metrics", "autogen", at=time.time_ns())
        closed_port = f"127.0.0.1:{first.database_port}"
        discovery = {JOB: [first.page, second.page], HIDDEN_JOB: [closed_port]}
        with run_prometheus(tmp_path / "prometheus", discovery, speed=20) as prometheus:

            def wait_for(*alerts, given):
                prometheus.wait_for_alerts(JOB, alerts, given=given, seconds=SECONDS)

            all_are_well = f'count(etcdmeta_live == 1) == 3 and count(up{{job="{JOB}"}}) == 3'
            # Alerts that wait for the end of an outage must have had their chance.
            all_are_well += " unless on () job:etcdmeta_interrupted"
            wait_for(given=all_are_well)

            third.node.kill()
            wait_for("EtcdmetaNodeDown", given=f'up{{instance="{third.page}"}} == 0')
            third.start()
            wait_for(given=all_are_well)
            prometheus.wait_for_alerts(HIDDEN_JOB, ["EtcdmetaNoMetrics"], given=all_are_well, seconds=SECONDS)

            site.etcd.kill(1)
            wait_for("EtcdmetaEtcdUnavailable", given="count(etcdmeta_live == 0) == 3")
            site.etcd.restart(1)
            wait_for(given=all_are_well)

            fill_etcd(site.etcd)
            third.node.stop()
            third.start()
            wait_for("EtcdmetaEtcdAlarm", given="etcdmeta_live == 0 and on (job) etcdmeta_node_down")
            free_etcd(site.etcd)
            wait_for(given=all_are_well)
