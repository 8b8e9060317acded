"""Parts of the rule for copies in doubt whose situation is too rare for the simulation."""

import pytest

from etcdmeta.commands.damage import CountWithoutPush
from etcdmeta.model.doubts import find_report
from etcdmeta.replication.doubts import Doubts
from etcdmeta.replication.gate import find_gate_doubts
from etcdmeta.replication.reads import ShardFinder
from tests.doubt.cluster import Cluster
from tests.store.worlds import etcd_world


@pytest.fixture
def cluster(etcd_cluster, etcd_prefix, tmp_path):
    with Cluster(etcd_world(etcd_cluster, etcd_prefix), tmp_path, 2) as cluster:
        yield cluster


def test_an_image_with_a_new_count_has_no_proof_of_the_last_stop(cluster):
    """At a start, the job that counts can be ahead of the one that removes the proof."""
    node = cluster.nodes[1]
    node.stop()
    node.open_gate()
    count = node.gate.count_start(cluster.store.read_consistent())
    cluster.store.execute(CountWithoutPush(node_id=1, count=count))
    cluster.lose(1, "late")
    node.open_gate()
    assert cluster.read(1) is None


def test_an_answer_names_a_write_that_has_outlasted_its_note(cluster, monkeypatch):
    cluster.age_notes()
    gate = cluster.nodes[2].gate
    monkeypatch.setattr(find_gate_doubts(gate), "is_noted", lambda _shard_id: True)
    with gate.admit(cluster.ticket(2)):
        cluster.kill(1)
        cluster.start_node(1)
        cluster.store.wait_for(lambda now: find_report(now, 2).answered_revision)
        assert find_report(cluster.store.latest(), 2).has_written(cluster.shard)


def test_a_doubt_that_has_ended_by_an_old_cache_returns_if_the_group_has_changed(cluster):
    cluster.nodes[2].stop()
    cluster.create_shard(hours_ago=2)
    old, doubts = cluster.store.read_consistent(), Doubts(1, 0, has_all_shards=True)
    for copy in doubts.list_copies(old):
        doubts.end(copy)
    cluster.store.fail_owner(cluster.shard, 2, "it has missed writes")
    current = cluster.store.read_consistent()
    doubts.list_shards(current)
    assert [copy.shard_id for copy in doubts.list_copies(current)] == [cluster.shard]


def test_a_consistent_read_demands_that_the_gate_knows_of_the_return_of_its_partner(cluster):
    cluster.nodes[1].stop()  # so that it reports nothing after the return
    cluster.kill(2)
    cluster.set_live(2)
    snapshot = cluster.store.read_consistent()
    (read,) = ShardFinder(None).find_in_groups(snapshot, [snapshot.group_of_shard(cluster.shard)], None, True)
    _, _, returned_at = snapshot.tables.liveness[2]
    assert {to.node_id: to.ticket.revision for to in read.owners}[1] >= returned_at
