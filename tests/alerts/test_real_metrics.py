"""From a state of a real etcd to its metrics and alerts. The table of troubles has its own tests."""

import time
from dataclasses import replace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from etcdmeta import MetaStore, admin
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.metrics import AgentMetrics
from etcdmeta.agent.status import AgentInfo
from etcdmeta.agent.times import AgentTimes
from etcdmeta.commands.hold import ReportFiles
from etcdmeta.model.durations import DAY, HOUR
from etcdmeta.report import compaction
from tests.agent import certs
from tests.agent.disks import BLOCK, SIZE, Disk
from tests.agent.http_client import ask
from tests.alerts.full_etcd import QUOTA_BYTES, fill_etcd, free_etcd
from tests.alerts.promtool import RULES, RULES_FILE, assert_alerts, scrape
from tests.reference.guide import start_etcd
from tests.sizes import soak
from tests.store.worlds import wait_until


@pytest.fixture(autouse=True)
def _patient_scrapes(monkeypatch):
    monkeypatch.setattr("etcdmeta.agent.etcd_usage.SCRAPE_WAIT_SECONDS", 60)


def values(store):
    return {sample.name.removeprefix("etcdmeta_"): sample.value for sample in scrape(store)}


def troubles(store):
    return {tuple(sample.labels.values()) for sample in scrape(store) if sample.name == "etcdmeta_cluster_trouble"}


def test_a_trouble_without_an_alert_of_its_own(etcd_cluster):
    with MetaStore.open(etcd_cluster.endpoints, cluster="mistyped", timeout=60) as store:
        assert troubles(store) == {("no-cluster", "critical")}
        assert_alerts(store, ["EtcdmetaOtherTrouble"], minutes=6)


def test_series_do_not_grow_with_shards_and_old_data_counts_no_troubles(etcd_store, monkeypatch):
    store = etcd_store
    node = store.add_node("db-1:8088").id
    before = len(scrape(store))
    for number in range(10):
        store.create_database(f"db{number}")
        (shard,) = store.create_shard_group(f"db{number}", "autogen", at=number * DAY).shards
        store.fail_owner(shard.id, node, f"error {number}", force=True)
    assert troubles(store) == {("shards-unavailable", "critical")}
    assert len(scrape(store)) == before + 1
    assert_alerts(store, ["EtcdmetaShardsUnavailable"])
    monkeypatch.setattr("etcdmeta.agent.metrics.MAX_CACHE_AGE_SECONDS", -1)
    assert not {"troubled_shards", "nodes_down", "held", "plans"} & set(values(store))
    assert troubles(store) == {("not-current", "unknown")}


@pytest.mark.long
@pytest.mark.parametrize(
    ("used", "alerts"),
    [soak(850, []), soak(860, ["EtcdmetaDiskFilling"]), (910, ["EtcdmetaDiskNearlyFull"]), soak(None, [])],
)
def test_a_disk_that_fills(etcd_cluster, etcd_store, tmp_path, monkeypatch, used, alerts):
    monkeypatch.setenv("ETCDMETA_DISK_REPORT", "on")
    disk = Disk(tmp_path / "shards", monkeypatch)
    if used is None:
        disk.folder.rmdir()
    disk.used = used
    place = {"endpoints": etcd_cluster.endpoints, "cluster": etcd_store.cluster_name, "metrics_listen": "127.0.0.1:0"}
    config = AgentConfig(tmp_path / "agent", "db-1:8088", "127.0.0.1:0", disk=disk.folder, weight=2, ttl=60, **place)
    with Agent(config, times=AgentTimes(first_look=60)) as agent:
        for store in (etcd_store, agent.store):
            store.wait_for(lambda snapshot: snapshot.is_live(1), 60)
        families = text_string_to_metric_families(ask(agent.metrics_port, "GET /metrics").text)
        own = {s.name: s.value for family in families for s in family.samples if s.labels == {"node": "1"}}
        assert own["etcdmeta_node_weight"] == 2
        sizes = [own.get(f"etcdmeta_disk_{name}_bytes") for name in ("used", "size", "database")]
        assert sizes == ([None] * 3 if used is None else [used * BLOCK, SIZE * BLOCK, 0])
        assert_alerts(etcd_store, alerts, minutes=11)


@pytest.mark.parametrize("with_rules", [False, soak(True)])
def test_overdue_retention_and_read_only(etcd_store, with_rules):
    etcd_store.add_node("db-1:8088")
    etcd_store.create_database("db", duration="1d")
    etcd_store.create_shard_group("db", "autogen", at=time.time_ns() - 9 * HOUR)
    assert values(etcd_store)["overdue_groups"] == 0
    etcd_store.alter_policy("db", "autogen", duration="2h")
    assert values(etcd_store)["overdue_groups"] == 1
    if with_rules:
        assert_alerts(etcd_store, ["EtcdmetaRetentionOverdue"], minutes=61)
    etcd_store.set_read_only(True)
    assert values(etcd_store)["read_only"] == 1
    if with_rules:
        assert_alerts(etcd_store, ["EtcdmetaReadOnly"], minutes=61)


@pytest.mark.long
def test_restore_hold_and_kept_files(etcd_cluster_factory, tmp_path):
    etcd = etcd_cluster_factory(1)
    with MetaStore.open(etcd.endpoints, timeout=60, reconnect_delay=0.1) as store:
        store.add_node("db-1:8088")
        etcd.snapshot(tmp_path / "etcd.db")
        store.create_database("lost")
        etcd.restore(tmp_path / "etcd.db")
        store.wait_for(lambda snapshot: snapshot.has_unaccepted_restore)
        assert "epoch_generation" not in values(store)
        assert_alerts(store, ["EtcdmetaClusterRestored"])
        store.accept_restore()
        store.wait_live()
        assert values(store)["kept_files_unknown_nodes"] == 1
        store.execute(ReportFiles(node_id=1, epoch=store.latest().cluster.epoch, shards=(7,), kept=(7,)))
        assert values(store)["kept_files"] == 1
        assert_alerts(store, ["EtcdmetaClusterHeld"], minutes=61)


@pytest.mark.long
def test_a_user_that_is_not_root_sees_the_alarm_begin_and_end(etcd_cluster_factory, tmp_path, monkeypatch):
    monkeypatch.setattr("etcdmeta.agent.etcd_usage.STATUS_INTERVAL_SECONDS", 0)
    secured = start_etcd(tmp_path, etcd_cluster_factory, quota_bytes=QUOTA_BYTES)
    with secured.open_store() as store:
        metrics = AgentMetrics(AgentInfo(store=store))

        def read(name):
            return metrics.registry.get_sample_value(f"etcdmeta_etcd_{name}")

        wait_until(lambda: read("alarms") == 0, "the agent has asked etcd")
        assert 0 < read("size_bytes") < QUOTA_BYTES
        fill_etcd(secured.etcd)
        wait_until(lambda: read("alarms") == 1, "the agent sees the alarm")
        assert ("etcd-alarm", "critical") in troubles(store)
        free_etcd(secured.etcd)
        wait_until(lambda: read("alarms") == 0, "the agent sees its end")


@pytest.mark.long
def test_etcd_that_is_not_compacted(etcd_cluster_factory, monkeypatch):
    guide = (RULES_FILE.parents[1] / "etcdmeta" / "docs" / "production.md").read_text()
    assert all(compaction.COMPACTION_FLAGS in text for text in (guide, RULES))
    etcd = etcd_cluster_factory(1, extra_args=compaction.COMPACTION_FLAGS.split())
    monkeypatch.setattr(compaction, "FIRST_COMPACTION_BY", 10)
    monkeypatch.setattr(compaction, "MAX_REVISIONS", 20)
    with MetaStore.open(etcd.endpoints, timeout=60) as store:
        store.add_node("db-1:8088")

        def warning_after(commits):
            for _ in range(commits):
                store.label_node(1, {"at": str(store.latest().revision)})
            return "".join(text for text in admin.health(store, timeout=60).reasons if "auto-compaction" in text)

        assert not warning_after(1)
        assert "never compacted" in warning_after(10)
        found, revision = values(store), store.latest().revision
        assert (found["etcd_oldest_revision"], found["etcd_kept_revisions"], found["etcd_alarms"]) == (1, revision, 0)
        assert found["etcd_size_bytes"] > 0
        etcd.compact(revision)
        assert not warning_after(19)
        assert "keeps 21 revisions" in warning_after(1)
        assert values(store)["etcd_oldest_revision"] == revision


@pytest.mark.long
def test_expiry_is_that_of_the_certificate_in_use(etcd_cluster, etcd_store, tmp_path):
    authority = certs.Authority()
    tls = certs.write(tmp_path / "served", authority.server(expired=True), authority.pem)
    tls = replace(tls, user_ca=tmp_path / "user-ca.pem")
    tls.user_ca.write_bytes(certs.Authority().pem)
    client = certs.write(tmp_path / "client", authority.client(), None)
    config = AgentConfig(
        endpoints=(f"http://{etcd_cluster.endpoints[0]}",),
        cluster=etcd_store.cluster_name,
        listen="127.0.0.1:0",
        metrics_listen="127.0.0.1:0",
        tls=tls,
        cert=str(client.cert),
        key=str(client.key),
    )
    with Agent(config) as agent:

        def days_left():
            families = text_string_to_metric_families(ask(agent.metrics_port, "GET /metrics").text)
            (samples,) = (family.samples for family in families if "certificate" in family.name)
            return {s.labels["setting"]: min(99, round((s.value - time.time()) / 86400)) for s in samples}

        assert days_left() == {"tls-cert": -1, "tls-client-ca": 99, "tls-user-ca": 99, "cert": 90}
        renewed = authority.server()
        certs.replace(tls.cert, renewed.cert)
        assert days_left()["tls-cert"] == -1, "the key does not fit yet"
        certs.replace(tls.key, renewed.key)
        assert days_left()["tls-cert"] == 90
