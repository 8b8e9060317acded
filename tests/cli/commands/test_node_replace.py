"""`node replace` and `node remove` of nodes that own shards. The copies are simulated."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from etcdmeta.embedded import Cluster
from tests.cli.conftest import Cli
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd
from tests.cli.small_cluster import SmallCluster, simulated_copies, small_cluster
from tests.sizes import soak

pytestmark = mostly_in_process


@pytest.fixture
def cluster(etcd_cli: Cli, etcd_cluster: Cluster, etcd_prefix: str) -> Iterator[SmallCluster]:
    with small_cluster(etcd_cli, etcd_cluster, etcd_prefix) as cluster:
        yield cluster


# --- replace


@on_real_etcd
def test_replace_moves_all_shards_and_removes_the_old_node(cluster: SmallCluster) -> None:
    had = cluster.owned(1)
    asked = cluster.cli("node", "replace", "db-1:1", "db-5:1")
    assert (asked.code, asked.out) == (2, "")
    wanted = f"this removes node 1 (db-1:1) for good, after {len(had)} shards are moved to node 5 (db-5:1)"
    assert wanted in asked.err
    assert cluster.cli("node", "replace", "1", "5", terminal=True, stdin="n\n").code == 130
    assert (cluster.plans(), cluster.state(1)) == ([], "joined")
    with simulated_copies(cluster):
        result = cluster.cli("node", "replace", "1", "5", "--yes", "--reason", "disk lost")
    assert result.code == 0, result.err
    assert (cluster.state(1), cluster.owned(5)) == ("removed", had)
    (plan,) = cluster.plans()
    assert (plan.kind, plan.state, plan.reason, plan.replacement) == ("replace", "done", "disk lost", 5)
    cluster.check_owners()
    again = cluster.cli("node", "replace", "1", "5", "--yes")
    assert (again.code, "node 1 (db-1:1) is already removed; nothing changed" in again.out) == (0, True)


@pytest.mark.soak
def test_shards_that_the_new_node_owns_already_move_to_other_nodes(cluster: SmallCluster) -> None:
    shared = cluster.owned(1) & cluster.owned(2)
    asked = cluster.cli("node", "replace", "1", "2")
    assert (asked.code, bool(shared)) == (2, True)
    with simulated_copies(cluster):
        result = cluster.cli("node", "replace", "1", "2", "--yes", "-o", "json")
    assert (result.code, result.json["kind"], result.items[0]["state"]) == (0, "MovePlanList", "done")
    cluster.check_owners()


@pytest.mark.soak
def test_a_dead_node_is_replaced_by_copies_from_other_owners(cluster: SmallCluster) -> None:
    """All its owners have failed, as after the loss of a disk."""
    for shard_id in cluster.owned(1):
        cluster.store.fail_owner(shard_id, 1, "disk lost")
    with simulated_copies(cluster):
        result = cluster.cli("node", "replace", "1", "5", "--yes")
    assert result.code == 0, result.err
    assert cluster.state(1) == "removed"
    cluster.check_owners()


def test_refused_if_no_shard_can_be_copied(cluster: SmallCluster) -> None:
    for shard_id in cluster.owned(1):
        for node_id in cluster.owners(shard_id):
            cluster.store.fail_owner(shard_id, node_id, "power", force=True)
    result = cluster.cli("node", "replace", "1", "5", "--yes")
    assert (result.code, result.out) == (4, "")
    assert "no live node has a complete copy" in result.err
    assert "--allow-last" in result.err
    assert (cluster.plans(), cluster.state(1)) == ([], "joined")


def test_the_question_names_shards_that_cannot_move(cluster: SmallCluster) -> None:
    lost = min(cluster.owned(1))
    for node_id in cluster.owners(lost):
        cluster.store.fail_owner(lost, node_id, "power", force=True)
    asked = cluster.cli("node", "replace", "1", "5")
    assert f"1 shard cannot be moved: shard {lost}: no live node has a complete copy" in asked.err
    assert "node 1 is removed when it owns no shards any more" in asked.err
    result = cluster.cli("node", "replace", "1", "5", "--yes", "--detach")
    assert result.code == 8
    assert cluster.state(1) == "removing"


@pytest.mark.soak
def test_detach_only_starts_the_plan_and_the_same_command_continues_it(cluster: SmallCluster) -> None:
    result = cluster.cli("node", "replace", "1", "5", "--yes", "--detach", "-o", "json")
    assert (result.code, result.items[0]["state"], cluster.state(1)) == (0, "running", "removing")
    planned = cluster.cli("node", "replace", "1", "5", "--dry-run", "-o", "json")
    assert (planned.code, planned.items[0]["id"]) == (0, result.items[0]["id"])
    with simulated_copies(cluster):
        again = cluster.cli("node", "replace", "1", "5")
    assert again.code == 0, again.err
    assert "is already doing this" in again.err
    assert (cluster.state(1), len(cluster.plans())) == ("removed", 1)


@pytest.mark.parametrize(
    "verb", [("replace", "1", "5"), soak(("remove", "1")), soak(("drain", "1"))], ids=lambda verb: str(verb[0])
)
def test_a_dry_run_changes_nothing(cluster: SmallCluster, verb: tuple[str, ...]) -> None:
    before = cluster.revision()
    result = cluster.cli("node", *verb, "--dry-run", "-o", "json")
    assert (result.code, result.json["kind"], result.items[0]["subjects"]) == (0, "MovePlanList", ["1"])
    assert "dry run: nothing was written" in cluster.cli("node", *verb, "--dry-run").err
    assert (cluster.revision(), cluster.plans()) == (before, [])


def test_errors(cluster: SmallCluster) -> None:
    cluster.store.drain_node(5)
    wrong = [(("1", "5"), 4), (("1", "1"), 2), (("9", "5"), 3), (("1", "9"), 3), (("1",), 2)]
    for arguments, code in wrong:
        result = cluster.cli("node", "replace", *arguments, "--yes")
        assert (result.code, result.out) == (code, ""), arguments
    assert cluster.plans() == []


# --- remove


@on_real_etcd
def test_remove_moves_the_shards_first(cluster: SmallCluster) -> None:
    had = cluster.owned(1)
    asked = cluster.cli("node", "remove", "1")
    assert asked.code == 2
    wanted = f"this removes node 1 (db-1:1) for good, after {len(had)} shards are moved to other nodes"
    assert wanted in asked.err
    with simulated_copies(cluster):
        result = cluster.cli("node", "remove", "1", "--yes", "--reason", "sold")
    assert result.code == 0, result.err
    assert (cluster.state(1), cluster.plans()[0].reason) == ("removed", "sold")
    cluster.check_owners()
    assert "nothing changed" in cluster.cli("node", "remove", "1", "--yes").out


def test_a_node_without_shards_is_removed_without_a_plan(cluster: SmallCluster) -> None:
    result = cluster.cli("node", "remove", "5", "--yes")
    assert (result.code, cluster.plans(), cluster.state(5)) == (0, [], "removed")


@pytest.mark.soak
def test_a_removal_can_be_cancelled_and_repeated(cluster: SmallCluster) -> None:
    assert cluster.cli("node", "remove", "1", "--yes", "--detach").code == 0
    assert cluster.state(1) == "removing"
    assert cluster.cli("node", "undrain", "1").code == 4
    assert cluster.cli("node", "undrain", "1", "--abort", "--yes").code == 0
    assert cluster.state(1) == "joined"
    with simulated_copies(cluster):
        assert cluster.cli("plan", "abort", "1").code == 0, "wait until the abort is complete"
        assert cluster.cli("node", "remove", "1", "--yes").code == 0
    assert [plan.state for plan in cluster.plans()] == ["aborted", "done"]
    assert cluster.state(1) == "removed"
    cluster.check_owners()


def test_a_node_whose_shards_cannot_move_is_not_removed(cluster: SmallCluster) -> None:
    lost = min(cluster.owned(1))
    for node_id in cluster.owners(lost):
        cluster.store.fail_owner(lost, node_id, "power", force=True)
    result = cluster.cli("node", "remove", "1", "--yes")
    assert (result.code, result.out) == (4, "")
    assert (
        f"node 1 (db-1:1) cannot be removed: 1 shard cannot be moved: shard {lost}: no live node has a complete copy"
        in result.err
    )
    assert (cluster.plans(), cluster.state(1)) == ([], "joined")
