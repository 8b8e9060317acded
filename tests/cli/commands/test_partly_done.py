"""A command that leaves out a shard exits with 8, in every format."""

import pytest

from tests.cli.etcd_choice import mostly_in_process
from tests.cli.small_cluster import simulated_copies, small_cluster

pytestmark = mostly_in_process


@pytest.fixture
def cluster(etcd_cli, etcd_cluster, etcd_prefix):
    with small_cluster(etcd_cli, etcd_cluster, etcd_prefix) as cluster, simulated_copies(cluster):
        yield cluster


def lose(cluster, *shards):
    for shard in shards:
        for node in cluster.owners(shard):
            cluster.store.fail_owner(shard, node, "lost", force=True)


def lose_one_shard(cluster):
    lose(cluster, min(cluster.owned(1)))


def lose_all_shards(cluster):
    lose(cluster, *cluster.shards)


def want_more_copies(cluster):
    assert cluster.cli("rp", "alter", "metrics.autogen", "--replicas", "3").code == 0
    lose_one_shard(cluster)


def drain_and_lose_a_moved_shard(cluster):
    moved = min(cluster.owned(1))
    assert cluster.cli("node", "drain", "1", "--yes").code == 0
    lose(cluster, moved)


def drain_and_remove(cluster):
    assert cluster.cli("node", "drain", "1", "--yes").code == cluster.cli("node", "remove", "1", "--yes").code == 0


def propose_a_drain(cluster):
    lose_one_shard(cluster)
    cluster.cli("plan", "decommission", "1")


CASES = [
    (drain_and_lose_a_moved_shard, "plan undo 1 --apply"),
    (drain_and_lose_a_moved_shard, "plan undo 1"),
    (drain_and_remove, "plan undo 1 --apply -o json"),
    (lose_one_shard, "plan rebalance --apply"),
    (lose_one_shard, "plan rebalance --detach -o json"),
    (lose_all_shards, "plan rebalance --apply"),
    (lose_one_shard, "plan decommission 1 --apply"),
    (lose_one_shard, "node drain 1 --detach"),
    (lose_one_shard, "node replace 1 5 --detach"),
    (want_more_copies, "plan replication --apply -o json"),
    (propose_a_drain, "plan apply 1"),
]


@pytest.mark.long
@pytest.mark.parametrize(("prepare", "line"), CASES)
def test_a_shard_that_cannot_be_moved_is_no_success(cluster, prepare, line):
    prepare(cluster)
    assert cluster.cli(*line.split(), "--yes", "--dry-run").code == 0
    result = cluster.cli(*line.split(), "--yes")
    assert result.code == 8, result.out + result.err
    is_said = "cannot be moved" in result.out + result.messages or "still owns" in result.messages
    assert is_said or result.items[0]["leftOut"]
    assert "json" not in line or result.items


@pytest.mark.long
def test_an_undo_that_can_move_nothing_is_not_used_up(cluster):
    drain_and_remove(cluster)
    assert cluster.cli("plan", "undo", "1", "--apply", "--yes").code == 8
    assert cluster.store.read_consistent().plan(1).state == "done"
