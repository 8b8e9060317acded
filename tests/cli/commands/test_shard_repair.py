"""`shard repair`. The copies are simulated."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from etcdmeta.embedded import Cluster
from tests.cli.conftest import Cli
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd
from tests.cli.small_cluster import HOUR, SmallCluster, simulated_copies, small_cluster

pytestmark = mostly_in_process


@pytest.fixture
def cluster(etcd_cli: Cli, etcd_cluster: Cluster, etcd_prefix: str) -> Iterator[SmallCluster]:
    with small_cluster(etcd_cli, etcd_cluster, etcd_prefix) as cluster:
        yield cluster


def fail_owners(cluster: SmallCluster, shard_id: int, *, all_owners: bool = False) -> int:
    """Let the first owner of a shard fail, or all owners; returns the node of the first."""
    owners = list(cluster.owners(shard_id))
    for node_id in owners if all_owners else owners[:1]:
        cluster.store.fail_owner(shard_id, node_id, "disk full", force=True)
    return owners[0]


@pytest.mark.long
def test_nothing_to_repair(cluster: SmallCluster) -> None:
    before = cluster.revision()
    result = cluster.cli("shard", "repair")
    assert (result.code, result.lines[0]) == (0, "nothing to repair")
    items = cluster.cli("shard", "repair", "--yes", "1", "-o", "json").items
    assert (len(items), items[0]["moves"], items[0]["id"]) == (1, 0, None)
    assert (cluster.revision(), cluster.plans()) == (before, [])


@pytest.mark.soak
def test_a_failed_copy_is_repeated_on_the_same_node(cluster: SmallCluster) -> None:
    one, other = cluster.shards[:2]
    node_id = fail_owners(cluster, one)
    fail_owners(cluster, other)
    with simulated_copies(cluster):
        result = cluster.cli("shard", "repair", "--yes", str(one), "--reason", "new disk")
    assert result.code == 0, result.err
    (plan,) = cluster.plans()
    assert (plan.kind, plan.state, plan.reason, plan.moves) == ("repair", "done", "new disk", 1)
    assert cluster.owners(one)[node_id] == "active"
    assert "failed" in cluster.owners(other).values(), "only the given shard is repaired"
    with simulated_copies(cluster):
        result = cluster.cli("shard", "repair", "--yes", "-o", "json")
    assert (result.code, result.json["kind"], result.items[0]["state"]) == (0, "MovePlanList", "done")
    cluster.check_owners()


@on_real_etcd
def test_missing_owners_are_replaced(cluster: SmallCluster) -> None:
    shard = cluster.shards[0]
    gone = min(cluster.owners(shard))
    cluster.store.remove_owner(shard, gone, force=True, reason="sold")
    explained = cluster.cli("shard", "explain", str(shard), "-o", "json").items[0]["next"]
    assert explained[0] == f"etcdmeta shard repair {shard}"
    with simulated_copies(cluster):
        result = cluster.cli(*explained[0].split()[1:], "--yes")
    assert result.code == 0, "the suggested command works"
    cluster.check_owners()


def test_a_dry_run_changes_nothing(cluster: SmallCluster) -> None:
    shard = cluster.shards[0]
    node_id = fail_owners(cluster, shard)
    before = cluster.revision()
    result = cluster.cli("shard", "repair", "--dry-run", "-o", "json")
    assert (result.code, result.json["kind"], result.items[0]["id"]) == (0, "MovePlanList", None)
    (move,) = result.items[0]["moveList"]
    assert (move["shardId"], move["fromNode"], move["toNode"]) == (str(shard), None, str(node_id))
    assert "dry run: nothing was written" in cluster.cli("shard", "repair", "--dry-run").err
    assert (cluster.revision(), cluster.plans()) == (before, [])


@pytest.mark.soak
def test_detach_only_starts_the_plan_and_the_same_command_continues_it(cluster: SmallCluster) -> None:
    shard = cluster.shards[0]
    fail_owners(cluster, shard)
    result = cluster.cli("shard", "repair", "--yes", str(shard), "--detach")
    assert (result.code, cluster.plans()[0].state) == (0, "running")
    with simulated_copies(cluster):
        again = cluster.cli("shard", "repair", str(shard))
    assert again.code == 0, again.err
    assert "plan 1, which is running, is already doing this" in again.err
    assert [plan.state for plan in cluster.plans()] == ["done"]
    cluster.check_owners()


def test_refused_if_no_owner_serves_the_shard(cluster: SmallCluster) -> None:
    shard = cluster.shards[0]
    fail_owners(cluster, shard, all_owners=True)
    result = cluster.cli("shard", "repair", "--yes", str(shard))
    assert result.code == 4
    assert f"shard {shard}: no live node has a complete copy" in result.err
    assert f"etcdmeta shard explain {shard}" in result.err
    assert cluster.plans() == []
    planned = cluster.cli("shard", "repair", "--dry-run")
    assert (planned.code, planned.out) == (0, "no shard can be repaired\n")
    assert f"shard {shard}: no live node" in planned.err


def test_repairable_shards_are_repaired_and_others_reported(cluster: SmallCluster) -> None:
    lost, hurt = cluster.shards[:2]
    fail_owners(cluster, lost, all_owners=True)
    fail_owners(cluster, hurt)
    with simulated_copies(cluster):
        result = cluster.cli("shard", "repair", "--yes")
    assert (result.code, f"shard {lost}: no live node" in result.err) == (8, True)
    assert set(cluster.owners(hurt).values()) == {"active"}
    assert cluster.plans()[0].state == "done"


@pytest.mark.soak
def test_refused_while_another_plan_moves_the_shard(cluster: SmallCluster) -> None:
    shard = cluster.shards[0]
    node_id = min(cluster.owners(shard))
    assert cluster.cli("node", "drain", "--yes", str(node_id), "--detach").code == 0
    cluster.store.fail_owner(shard, node_id, "disk full")
    result = cluster.cli("shard", "repair", "--yes", str(shard))
    assert (result.code, "already part of plan 1" in result.err) == (4, True)
    assert len(cluster.plans()) == 1


def test_errors(cluster: SmallCluster) -> None:
    assert cluster.cli("shard", "repair", "99").code == 3
    assert cluster.cli("shard", "repair", "x").code == 2
    assert cluster.cli("shard", "repair", "--apply", "--detach").code == 2


@pytest.mark.long
def test_shards_without_owners_can_go_to_the_node_that_has_their_files(cluster: SmallCluster) -> None:
    groups = [cluster.store.create_shard_group("metrics", "autogen", hour * HOUR) for hour in range(10, 24)]
    shards = [shard for group in groups for shard in group.shards[1:]]  # more than one transaction takes
    for shard in shards:
        for owner in shard.owners:
            cluster.store.remove_owner(shard.id, owner.node_id, force=True, reason="test", allow_last=True)
    before = cluster.revision()
    assert "this gives 28 shards a new, empty owner" in cluster.cli("shard", "repair", "--dry-run").err
    assert (cluster.cli("shard", "repair", "--owner", "5").code, cluster.revision()) == (2, before)
    result = cluster.cli("shard", "repair", "--owner", "5", "--yes", "--detach", "-o", "json")
    assert (result.code, result.items[0]["moves"]) == (0, 28), "a plan makes the second copies"
    assert all(cluster.owners(shard.id) == {5: "active"} for shard in shards)


def test_a_script_without_yes_repairs_all_but_the_shards_without_owners(cluster: SmallCluster) -> None:
    lost, degraded = cluster.store.create_shard_group("metrics", "autogen", 10 * HOUR).shards[:2]
    for shard, owners in ((lost, lost.owners), (degraded, degraded.owners[:1])):
        for owner in owners:
            cluster.store.remove_owner(shard.id, owner.node_id, force=True, reason="test", allow_last=True)
    result = cluster.cli("shard", "repair", "--detach", "-o", "json")
    assert (result.code, result.items[0]["state"], result.items[0]["moves"]) == (8, "running", 1)
    assert "left out 1 shard that would get an owner without a copy; add --yes" in result.err
    assert cluster.owners(lost.id) == {}
