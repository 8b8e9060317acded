"""`restore` and `cluster recover` on a real etcd, while the agents keep running."""

from __future__ import annotations

import pytest

from etcdmeta.backup.create import write_backup
from etcdmeta.backup.restore import restore_backup
from etcdmeta.model.epochs import ID_MARGIN
from tests.backup.disaster import Disaster, wait_until
from tests.backup.sample_cluster import DAY, NOW, visible_lists


@pytest.fixture
def site(etcd_cluster_factory, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Disaster(etcd_cluster_factory(1), tmp_path) as site:
        store = site.start_agent(1).store
        store.create_database("metrics")
        store.create_user("ann", "secret")
        yield site


@pytest.mark.long
def test_a_backup_is_restored_under_the_running_agents_and_later_nodes_return(site):
    store = site.agents[1].store
    site.cli("backup", "night.backup")
    site.start_agent(2)
    site.start_agent(3)
    lost = store.create_shard_group("metrics", "autogen", at=NOW)
    site.stop_agent(3)
    generation = store.read_consistent().generation
    site.lose_etcd()
    assert "etcdmeta help recovery" in site.cli("health", code=11).out
    assert "etcd has lost the cluster" in site.cli("db", "list", code=None).messages
    for line in (
        "db create x",
        "db create x --dry-run",
        "cluster read-only on",
        "cluster init",
        "node join a:1",
        "backup b",
    ):
        refusal = site.cli(*line.split(), code=4).messages
        assert ("help recovery" in refusal, "cluster init" in refusal) == (True, False), line
    site.stop_agent(1)
    (incident,) = site.incident_files(1)

    restored = site.cli("restore", "night.backup", "--yes", "--id-margin", "7")

    assert f"the agents have generation {generation}" in restored.messages
    assert "joined after the backup: n2, n3" in restored.messages
    assert site.agents[2].store.snapshot().generation > generation, "the command waits for the agents"
    assert site.start_agent(3).node_id == 3
    store = site.start_agent(1).store
    site.wait_for_agents()
    snapshot = store.read_consistent()
    assert snapshot.generation > generation
    assert {node.id: node.labels["zone"] for node in snapshot.nodes()} == {1: "z1", 2: "z2", 3: "z3"}
    assert store.create_shard_group("metrics", "autogen", at=NOW + 7 * DAY).shards[0].id == lost.shards[-1].id + 8
    assert site.incident_files(1) == [incident]
    wait_until(lambda: site.incident_files(3))  # it slept through all of it

    # The operator regrets the restore.
    recover = ("cluster", "recover", incident, "--choose", incident, "--yes")
    assert "a healthy cluster is not replaced" in site.cli(*recover, code=4).messages
    site.cli("cluster", "read-only", "on", "--yes")
    site.cli(*recover)
    site.wait_for_agents()
    assert list(store.snapshot().tables.groups.keys()) == [lost.id]
    store.create_database("writable")
    assert len(site.incident_files(1)) == 2


@pytest.mark.long
def test_a_running_node_joins_again_after_a_restore_by_the_library(site, tmp_path):
    store = site.agents[1].store
    backup = write_backup(store, tmp_path / "night.backup", now=NOW)
    identity_hash = site.start_agent(2).store.snapshot().node(2).identity_hash
    site.lose_etcd()
    assert restore_backup(store.strategy, store.keyspace, backup, source="b", actor="test", now=NOW).added_nodes == (2,)
    site.wait_for_agents()
    node = store.read_consistent().node(2)
    assert (node.identity_hash, node.labels["zone"]) == (identity_hash, "z2")


def test_nodes_are_live_with_their_settings_when_a_recovery_ends_although_no_renewal_was_due(site):
    second = site.start_agent(2, ttl=3600, weight=2).store
    second.set_node_weight(2, 3)
    second.alter_policy("metrics", "autogen", shards_per_group=6)
    site.agents[1].store.read_consistent()
    site.etcd.wipe()
    assert "not following" not in site.cli("cluster", "recover", "--agent", site.agents[1].address, "--yes").messages
    with site.open_store() as store:
        assert [store.snapshot().is_live(number) for number in (1, 2)] == [True, True]
    snapshot = second.read_consistent()
    node = snapshot.node(2)
    assert (node.weight, node.agent_weight, snapshot.policy("metrics").shards_per_group) == (3, 2, 6)


@pytest.mark.long
def test_the_agents_bring_back_what_a_snapshot_of_etcd_lacks(site, tmp_path):
    store = site.agents[1].store
    site.start_agent(2)
    site.start_agent(3)
    site.stop_agent(3)
    site.etcd.snapshot(tmp_path / "etcd.db")
    assert "a healthy cluster is not replaced" in site.cli("cluster", "recover", "--yes", code=4).messages
    lost = store.create_shard_group("metrics", "autogen", at=NOW)
    store.create_user("bob", "secret")
    before = store.snapshot()
    site.lose_etcd(tmp_path / "etcd.db")
    wait_until(lambda: store.latest().cluster.announced_restore)

    assert "etcd was restored" in site.cli("health", code=11).out
    planned = site.cli("cluster", "recover", "--dry-run", "-o", "json")

    assert [(item["nodeId"], item["verdict"]) for item in planned.items] == [
        ("1", "chosen"),
        ("2", "newest"),
        (None, "older"),
        ("3", "no answer"),
    ]
    assert planned.items[0]["generation"] == before.generation
    assert "picture.cache" in planned.messages, "the way to the metadata of the agent that does not answer"
    assert planned.json["summary"]["needPassword"] == ["ann", "bob"]
    assert "add --yes" in site.cli("cluster", "recover", code=2).messages
    assert not list(tmp_path.glob("*.backup"))

    summary = site.cli("cluster", "recover", "--old-passwords", "--yes", "-o", "json").json["summary"]

    assert summary["needPassword"] == ["bob"]
    site.cli("backup", "--verify", summary["saved"])
    site.wait_for_agents()
    assert visible_lists(store.snapshot()) == visible_lists(before)
    assert store.verify_password("ann", "secret")
    assert not store.verify_password("bob", "secret")
    assert store.create_shard_group("metrics", "autogen", at=NOW + 7 * DAY).id > lost.id + ID_MARGIN
    assert len(site.incident_files(1)) == 1
    site.cli("cluster", "recover", *site.incident_files(1), "--yes", code=4)
