"""Shards that are created on a node after the plan that drains it was created, and before it starts."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from etcdmeta.embedded import Cluster
from tests.cli.conftest import Cli, timing_out
from tests.cli.etcd_choice import mostly_in_process
from tests.cli.small_cluster import HOUR, SmallCluster, simulated_copies, small_cluster

pytestmark = mostly_in_process


@pytest.fixture
def cluster(cli: Cli, etcd_cluster: Cluster, etcd_prefix: str) -> Iterator[SmallCluster]:
    with small_cluster(cli, etcd_cluster, etcd_prefix) as small:

        def call(*arguments: str) -> object:
            return cli(*arguments, env=small.environ)

        yield SmallCluster(call, small.store, small.environ, small.shards)  # type: ignore[arg-type]


def create_more_shards(cluster: SmallCluster) -> None:
    """Create enough shards for each node to get at least one."""
    for hour in range(100, 103):
        group = cluster.store.create_shard_group("metrics", "autogen", hour * HOUR)
        cluster.shards.extend(shard.id for shard in group.shards)


@pytest.mark.long
def test_new_shards_are_moved_before_the_nodes_are_removed(cluster: SmallCluster) -> None:
    assert cluster.cli("plan", "decommission", "1", "2", "--remove", "--reason", "old").code == 0
    before = cluster.owned(1) | cluster.owned(2)
    create_more_shards(cluster)
    assert (cluster.owned(1) | cluster.owned(2)) - before, "new shards on these nodes are what this test is about"
    with simulated_copies(cluster):
        result = cluster.cli("plan", "apply", "1", "--yes")
    assert result.code == 0, result.err
    assert "plan 2 moves" in result.err
    assert [(plan.state, plan.reason) for plan in cluster.plans()] == [("done", "old")] * 2
    assert (cluster.state(1), cluster.state(2)) == ("removed", "removed")
    cluster.check_owners()


@pytest.mark.soak
def test_apply_creates_the_follow_up_plan_if_the_plan_was_started_by_the_library(cluster: SmallCluster) -> None:
    assert cluster.cli("plan", "decommission", "1", "--remove").code == 0
    create_more_shards(cluster)
    new = cluster.owned(1) - {move.shard_id for move in cluster.store.snapshot().plan_moves(1)}
    assert new
    cluster.store.start_plan(1)
    with simulated_copies(cluster):
        result = cluster.cli("plan", "apply", "1", "--yes", "-o", "json")
        assert result.code == 0, result.err
        assert f"plan 2 moves {len(new)} shard" in result.err
    assert [plan.state for plan in cluster.plans()] == ["done", "done"]
    assert cluster.state(1) == "removed"
    cluster.check_owners()


def test_a_second_apply_creates_no_second_follow_up_plan(cluster: SmallCluster) -> None:
    assert cluster.cli("plan", "decommission", "1").code == 0
    create_more_shards(cluster)
    for _ in range(2):
        assert cluster.cli("plan", "apply", "1", "--yes", "--detach").code == 0
    assert [plan.id for plan in cluster.plans()] == [1, 2]
    with simulated_copies(cluster):
        assert cluster.cli("plan", "apply", "1", "--yes").code == 0
        assert cluster.cli("plan", "apply", "2", "--yes").code == 0
    assert cluster.owned(1) == set()
    assert cluster.state(1) == "draining"
    cluster.check_owners()


@pytest.mark.soak
def test_shards_that_cannot_move_are_reported(cluster: SmallCluster) -> None:
    lost = min(cluster.owned(1))
    for node_id in cluster.owners(lost):
        cluster.store.fail_owner(lost, node_id, "power", force=True)
    with simulated_copies(cluster):
        result = cluster.cli("plan", "decommission", "1", "--apply", "--yes")
    assert result.code == 0, result.err
    assert f"node 1 still owns 1 shard: {lost} (no live node has a complete copy)" in result.err
    assert f"see `etcdmeta shard explain {lost}`" in result.err
    with simulated_copies(cluster), timing_out(after="cannot end"):
        result = cluster.cli("plan", "decommission", "1", "--remove", "--apply", "--yes", "--timeout", "1m")
    assert result.code == 124
    assert "plan 2: cannot end: node 1 still owns 1" in result.err
    assert "cannot end: node 1 still owns 1" in cluster.cli("plan", "show", "2").out
    suggested = re.findall("`etcdmeta ([^`]+)`", cluster.cli("plan", "show", "2", "-o", "json").items[0]["note"])
    assert suggested == [f"shard explain {lost}", f"shard remove-owner {lost} 1"]
    for command in suggested:
        assert cluster.cli(*command.split(), *(["--yes"] if "remove" in command else [])).code == 0
    with simulated_copies(cluster):
        assert cluster.cli("plan", "apply", "2", "--yes").code == 0
    assert cluster.state(1) == "removed"
