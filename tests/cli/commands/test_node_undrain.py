"""`node undrain`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from etcdmeta.embedded import Cluster
from etcdmeta.model.states import NodeState
from etcdmeta.placement import plan_decommission
from etcdmeta.store import MetaStore
from tests.cli.conftest import Cli
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd
from tests.cli.stored_keys import read_keys

pytestmark = mostly_in_process

HOUR = 3600 * 10**9


@dataclass(frozen=True)
class DrainedCluster:
    """Four nodes that own two shards of metrics, with two owners each."""

    cli: Cli
    store: MetaStore

    def states(self) -> list[str]:
        return [str(node.state) for node in self.store.read_consistent().nodes(include_removed=True)]

    def propose_drain(self, *node_ids: int, start: bool = True) -> int:
        """Store a plan that moves all shards off the nodes; returns its id."""
        plan = self.store.propose(plan_decommission(self.store.snapshot(), node_ids))
        if start:
            self.store.start_plan(plan.id)
        return plan.id


@pytest.fixture
def cluster(etcd_cli: Cli, etcd_cluster: Cluster, etcd_prefix: str) -> Iterator[DrainedCluster]:
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix) as store:
        for host in ("a:1", "b:1", "c:1", "d:1"):
            store.add_node(host)
        store.create_database("metrics", replicas=2, group_duration="1h")
        for hour in range(2):
            store.create_shard_group("metrics", "autogen", hour * HOUR)
        yield DrainedCluster(etcd_cli, store)


@on_real_etcd
def test_nodes_take_shards_again(cluster: DrainedCluster) -> None:
    cluster.store.drain_node(1)
    cluster.store.drain_node("b:1")
    result = cluster.cli("node", "undrain", "a:1", "n2", "3", "--reason", "new disks")
    assert (result.code, result.err) == (0, "")
    assert "node 1 (a:1) gets new shards again; it was draining: new disks (generation " in result.lines[0]
    assert result.lines[2].startswith("node 3 (c:1) is already joined; nothing changed")
    assert cluster.states() == ["joined"] * 4


def test_json_has_the_new_record(cluster: DrainedCluster) -> None:
    cluster.store.drain_node(1)
    result = cluster.cli("node", "undrain", "1", "-o", "json")
    assert (result.json["kind"], result.items[0]["state"]) == ("NodeList", "joined")


def test_a_removal_that_has_begun_is_cancelled(cluster: DrainedCluster) -> None:
    from etcdmeta.commands.node import BeginNodeRemoval

    cluster.store.execute(BeginNodeRemoval(node_id=1))
    assert "it was being removed" in cluster.cli("node", "undrain", "1").out
    assert cluster.states()[0] == NodeState.JOINED


def test_refused_while_a_plan_drains_the_node(cluster: DrainedCluster) -> None:
    plan = cluster.propose_drain(1, 2)
    cluster.store.drain_node(3)
    result = cluster.cli("node", "undrain", "3", "1")
    assert (result.code, result.out) == (4, "")
    assert f"plan {plan} (drain) is running and moves everything away from node 1" in result.messages
    assert "etcdmeta node undrain 1 --abort" in result.messages
    assert cluster.states() == ["draining", "draining", "draining", "joined"], "no node was undrained"


def test_abort_option_aborts_the_plan(cluster: DrainedCluster) -> None:
    plan = cluster.propose_drain(1, 2)
    undrain = ("node", "undrain", "1", "--abort", "--reason", "it works again")
    asked = cluster.cli(*undrain)
    assert (asked.code, "add --yes" in asked.messages) == (2, True)
    total = cluster.store.snapshot().plan(plan).moves
    text = f"this aborts plan {plan} (drain of nodes 1, 2): 0 of {total} moves done"
    declined = cluster.cli(*undrain, terminal=True, stdin="n\n")
    assert (declined.code, text in declined.err) == (130, True)
    assert cluster.store.read_consistent().plan(plan).state == "running"
    result = cluster.cli(*undrain, "--yes")
    assert result.code == 0
    assert f"plan {plan} (drain) is aborting; it was running: it works again" in result.out
    assert f"`etcdmeta plan show {plan}`" in result.messages
    assert ("nothing changed" in result.out, result.out.count("takes new shards again")) == (False, 2)
    assert cluster.store.read_consistent().plan(plan).state == "aborting"
    assert cluster.states() == ["joined"] * 4


def test_the_question_counts_the_copies_to_cancel(cluster: DrainedCluster) -> None:
    plan = cluster.propose_drain(1)
    move = cluster.store.snapshot().plan_moves(plan)[0]
    source = next(o.node_id for o in cluster.store.snapshot().shard(move.shard_id).owners)
    cluster.store.begin_copy(move.shard_id, source, move.to_node)
    asked = cluster.cli("node", "undrain", "1", "--abort", terminal=True, stdin="n\n")
    assert "1 copy will be cancelled" in asked.messages


def test_a_proposed_plan_is_not_aborted(cluster: DrainedCluster) -> None:
    plan = cluster.propose_drain(1, start=False)
    cluster.store.drain_node(1)
    assert cluster.cli("node", "undrain", "1", "--abort").code == 0, "nothing needs confirmation"
    assert cluster.store.read_consistent().plan(plan).state == "proposed"


def test_a_dry_run_changes_nothing(cluster: DrainedCluster) -> None:
    plan = cluster.propose_drain(1)
    cluster.store.drain_node(2)
    before = read_keys(cluster.store)
    assert cluster.cli("node", "undrain", "1", "--dry-run").code == 4
    result = cluster.cli("node", "undrain", "1", "2", "--abort", "--dry-run", "-o", "json")
    assert f"without --dry-run this aborts plan {plan}" in result.err
    assert [item["command"] for item in result.items] == ["abort plan", "undrain node"]
    assert result.items[0]["result"]["plan_id"] == plan
    assert read_keys(cluster.store) == before


def test_errors(cluster: DrainedCluster) -> None:
    assert cluster.cli("node", "undrain", "9").code == 3
    assert cluster.cli("node", "undrain").code == 2
    cluster.store.add_node("e:1")
    cluster.store.remove_node(5)
    assert cluster.cli("node", "undrain", "5").code == 3
