"""The metrics for shards and their owners follow the commits."""

from etcdmeta.agent.metrics import AgentMetrics
from etcdmeta.agent.status import AgentInfo
from etcdmeta.embedded import Cluster
from etcdmeta.store import MetaStore


def test_shards_by_health_and_owners_by_condition(monkeypatch):
    with Cluster(members=1, unsafe_no_fsync=True) as etcd, MetaStore.open(list(etcd.endpoints), timeout=60) as store:
        metrics = AgentMetrics(AgentInfo(version="1.2.3", store=store))

        def scrape():
            found = {family.name: family.samples for family in metrics.collect()}
            assert len(found["etcdmeta_shards"]) == 6, "rules need the zeros, too"
            return [
                {sample.labels[label]: sample.value for sample in found[f"etcdmeta_{name}"] if sample.value}
                for name, label in (("shards", "health"), ("owners", "condition"))
            ]

        store.add_node("db-1:8088")
        node = store.add_node("db-2:8088")
        store.create_database("metrics", replicas=2, group_duration="1h")
        groups = [store.create_shard_group("metrics", "autogen", hour * 3600 * 10**9) for hour in range(3)]
        assert scrape() == [{"ok": 3}, {"active": 6}]
        store.set_owner_status(groups[1].shards[0].id, node.id, "failed", reason="disk full")
        assert scrape() == [{"ok": 2, "degraded": 1}, {"active": 5, "failed": 1}]
        monkeypatch.setattr("etcdmeta.agent.metrics.MAX_CACHE_AGE_SECONDS", -1)
        assert scrape() == [{"unknown": 3}, {"unknown": 6}]
