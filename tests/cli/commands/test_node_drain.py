"""`node drain`. The copies are simulated."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from etcdmeta.embedded import Cluster
from etcdmeta.store import MetaStore
from tests.cli.conftest import Cli
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd
from tests.cli.small_cluster import HOUR, SmallCluster, simulated_copies, small_cluster

pytestmark = mostly_in_process


@pytest.fixture
def cluster(etcd_cli: Cli, etcd_cluster: Cluster, etcd_prefix: str) -> Iterator[SmallCluster]:
    with small_cluster(etcd_cli, etcd_cluster, etcd_prefix) as cluster:
        yield cluster


@on_real_etcd
def test_all_shards_move_to_other_nodes(cluster: SmallCluster) -> None:
    moved = cluster.owned(1)
    with simulated_copies(cluster):
        result = cluster.cli("node", "drain", "--yes", "db-1:1", "--reason", "new disks")
    assert result.code == 0, result.err
    (plan,) = cluster.plans()
    assert (plan.kind, plan.state, plan.reason, plan.subjects) == ("decommission", "done", "new disks", (1,))
    assert plan.moves == len(moved)
    assert f"plan {plan.id} (drain) is done" in result.lines[-2]
    assert result.lines[-1] == "node 1 (db-1:1) owns no shards any more"
    assert (cluster.state(1), cluster.owned(1)) == ("draining", set())
    cluster.check_owners()


@pytest.mark.soak
def test_several_nodes_are_drained_by_one_plan(cluster: SmallCluster) -> None:
    with simulated_copies(cluster):
        result = cluster.cli("node", "drain", "--yes", "1", "n2", "1", "-o", "json")
    assert result.code == 0, result.err
    assert (result.json["kind"], result.items[0]["state"], result.items[0]["subjects"]) == (
        "MovePlanList",
        "done",
        ["1", "2"],
    )
    assert cluster.owned(1) == cluster.owned(2) == set()
    cluster.check_owners()


def test_a_node_without_shards_needs_no_plan(cluster: SmallCluster) -> None:
    result = cluster.cli("node", "drain", "5", "--reason", "sold")
    assert (result.code, cluster.plans(), cluster.state(5)) == (0, [], "draining")
    assert "node 5 (db-5:1) is draining and gets no new shards: sold (generation " in result.out
    again = cluster.cli("node", "drain", "5", "-o", "json")
    assert (again.code, again.json["kind"]) == (0, "NodeList")
    assert [operation["changed"] for operation in again.json["summary"]["operations"]] == [False]


def test_detach_only_starts_the_plan_and_the_same_command_continues_it(cluster: SmallCluster) -> None:
    result = cluster.cli("node", "drain", "--yes", "1", "--detach")
    assert result.code == 0
    (plan,) = cluster.plans()
    assert (plan.state, cluster.state(1)) == ("running", "draining")
    assert f"etcdmeta plan apply {plan.id}" in result.err
    assert f"Plan:    {plan.id} (drain, running) moves all shards off this node" in cluster.cli("node", "show", "1").out
    with simulated_copies(cluster):
        again = cluster.cli("node", "drain", "1")
    assert again.code == 0, again.err
    assert f"plan {plan.id}, which is running, is already doing this" in again.err
    assert [each.id for each in cluster.plans()] == [plan.id]
    assert cluster.owned(1) == set()
    done = cluster.cli("node", "drain", "1")
    assert (done.code, "already draining; nothing changed" in done.out) == (0, True)


@pytest.mark.long
def test_shards_created_before_the_plan_starts_are_moved_too(
    cluster: SmallCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A shard group is created between the creation of the plan and its start."""
    start = MetaStore.start_plan
    late: list[int] = []

    def create_first(store: MetaStore, plan_id: int, **more: float | None) -> object:
        if not late:
            group = cluster.store.create_shard_group("metrics", "autogen", 100 * HOUR)
            late.extend(shard.id for shard in group.shards if shard.owner(1) is not None)
        return start(store, plan_id, **more)  # type: ignore[arg-type]

    monkeypatch.setattr(MetaStore, "start_plan", create_first)
    with simulated_copies(cluster):
        result = cluster.cli(
            "node", "drain", "--yes", "1", "2", "3"
        )  # three of six nodes, so that the new group gets owners on them
    assert result.code == 0, result.err
    assert late or cluster.owned(1) == set()
    assert "that were created meanwhile" in result.err
    assert cluster.owned(1) == cluster.owned(2) == cluster.owned(3) == set()
    assert [plan.state for plan in cluster.plans()] == ["done", "done"]


def test_a_dry_run_changes_nothing(cluster: SmallCluster) -> None:
    before = cluster.revision()
    result = cluster.cli("node", "drain", "1", "--dry-run", "-o", "json")
    assert (result.code, result.json["kind"], result.items[0]["id"]) == (0, "MovePlanList", None)
    assert {move["fromNode"] for move in result.items[0]["moveList"]} == {"1"}
    assert cluster.cli("node", "drain", "5", "--dry-run", "-o", "json").items[0]["command"] == "drain node"
    assert (cluster.revision(), cluster.plans()) == (before, [])


def test_draining_the_last_node_that_takes_shards_needs_confirmation(cluster: SmallCluster) -> None:
    for node_id in (2, 3, 4, 5, 6):
        cluster.store.drain_node(node_id)
    asked = cluster.cli("node", "drain", "1")
    assert (asked.code, "no shard group can be created" in asked.err) == (2, True)
    assert cluster.state(1) == "joined"
    result = cluster.cli("node", "drain", "1", "--yes")
    assert result.code == 8, "no other node can take the shards"
    assert "no other node can take over from node 1" in result.err
    assert all(way_out in result.err for way_out in ("add or start a node", "replicas", "node undrain 1"))
    assert (cluster.state(1), cluster.plans()) == ("draining", [])
    cluster.check_owners()


@pytest.mark.long
def test_shards_that_cannot_move_are_reported(cluster: SmallCluster) -> None:
    lost = min(cluster.owned(1))
    for node_id in cluster.owners(lost):
        cluster.store.fail_owner(lost, node_id, "power", force=True)
    with simulated_copies(cluster):
        result = cluster.cli("node", "drain", "--yes", "1")
    assert result.code == 8
    assert f"shard {lost}: no live node has a complete copy" in result.out
    assert f"node 1 still owns 1 shard: {lost} (no live node has a complete copy)" in result.err
    assert f"see `etcdmeta shard explain {lost}`" in result.err
    assert (cluster.owned(1), cluster.plans()[0].state) == ({lost}, "done")


def test_errors(cluster: SmallCluster) -> None:
    from etcdmeta.commands.node import BeginNodeRemoval

    assert cluster.cli("node", "drain").code == 2
    assert cluster.cli("node", "drain", "9").code == 3
    assert cluster.cli("node", "drain", "1", "--apply", "--detach").code == 2
    cluster.store.remove_node(6)
    assert cluster.cli("node", "drain", "1", "6").code == 3
    cluster.store.execute(BeginNodeRemoval(node_id=5))
    refused = cluster.cli("node", "drain", "1", "5")
    assert (refused.code, "node 5: its state is removing" in refused.err) == (4, True)
    assert (cluster.plans(), cluster.state(1)) == ([], "joined")


def test_a_plan_that_cannot_start_is_not_left_behind(cluster: SmallCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another plan starts just before, and adds an owner on the same node as this one."""
    from etcdmeta.model.plans import Move, PlanKind
    from etcdmeta.placement import PlanDraft

    start = MetaStore.start_plan

    def start_second(store: MetaStore, plan_id: int, **more: float | None) -> object:
        move = store.snapshot().plan_moves(plan_id)[0]
        draft = PlanDraft(PlanKind.REPLICATION, (Move(move.shard_id, 0, move.to_node),))
        start(cluster.store, cluster.store.propose(draft).id)
        return start(store, plan_id, **more)  # type: ignore[arg-type]

    monkeypatch.setattr(MetaStore, "start_plan", start_second)
    result = cluster.cli("node", "drain", "--yes", "1")
    assert (result.code, "plan 2 (replication) is running and moves shard" in result.err) == (4, True)
    assert [(plan.state, plan.note) for plan in cluster.plans()] == [
        ("aborted", "it could not start"),
        ("running", ""),
    ]
    assert cluster.state(1) == "joined"
