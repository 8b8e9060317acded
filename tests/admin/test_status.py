import json

import pytest

from etcdmeta import MetaStore, admin
from etcdmeta.errors import NotFound, NotInitialised


def test_a_shard_loses_its_owners(cluster):
    store = cluster.store
    assert admin.health(store, timeout=60).verdict == admin.shard_status(store).summary.verdict == "ok"
    first, second = cluster.owners(2)
    store.fail_owner(2, first, "power cut")
    assert str(admin.health(store, timeout=60)).startswith("degraded: 1 shard with a failed copy")
    report = admin.health(store, timeout=60, lenient=True)
    assert str(report).startswith("ok; warning: not counted: 1 shard with a failed copy")
    store.fail_owner(2, second, "power cut", force=True)
    for lenient in (False, True):
        assert str(admin.health(store, timeout=60, lenient=lenient)).startswith("unavailable: 1 shard unavailable")
    view = admin.shard_status(store, admin.ShardFilter(states=["failed"]))
    assert [(status.shard_id, status.health) for status in view.statuses] == [(2, "unavailable")]
    assert "power cut" in json.dumps(admin.explain_shard(store, 2).to_dict())
    with pytest.raises(NotFound):
        admin.explain_shard(store, 99)


def test_export(cluster):
    cluster.store.create_database("logs")
    for only, names in [((), {"logs", "metrics"}), (("logs",), {"logs"})]:
        assert {db["name"] for db in json.loads(admin.export_document(cluster.store, *only))["databases"]} == names


def test_a_missing_cluster_has_no_healthy_shards(etcd_cluster, etcd_prefix):
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix) as store, pytest.raises(NotInitialised):
        admin.shard_status(store)
