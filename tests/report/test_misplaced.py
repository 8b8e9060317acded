"""What the screens advise and warn of if a policy has a node selector."""

import pytest

from etcdmeta.commands.node_selector_notices import warn_of_node_selectors
from etcdmeta.model.durations import DAY, HOUR, Duration
from etcdmeta.model.entities import ShardOwner
from etcdmeta.placement import plan_decommission
from etcdmeta.report.listing import SnapshotInfo
from etcdmeta.report.node_advice import advise_on_lost_node
from etcdmeta.report.plan_review import review_plan
from etcdmeta.report.plan_view import describe_draft
from etcdmeta.report.shard_explain import ShardHistory, explain_shard
from etcdmeta.report.shard_status import ShardFilter, evaluate_shards
from tests.placement.disks import NOON
from tests.placement.mixed_cluster import MixedCluster, TieredCluster


def evaluate(cluster):
    return evaluate_shards(cluster.snapshot, SnapshotInfo.of(cluster.snapshot, 0), ShardFilter(), now=NOON)


def list_commands(cluster):
    return [step.command for step in evaluate(cluster).advise()]


def explain(cluster):
    return explain_shard(evaluate(cluster).statuses[0], ShardHistory(()), cluster.snapshot, [], NOON)


def stop(cluster, node):
    cluster.change_node(node, reports_liveness=True, joined_at=0, down_since=1)


def test_a_rebalance_is_advised_if_only_older_shards_have_a_place():
    cluster = MixedCluster("ssh", replicas=2)
    cluster.add_shards([2, 3], [1, 3])
    for node, used in {1: 100, 2: 800, 3: 100}.items():
        cluster.report_disk(node, used, database=0)
    assert [move.shard_id for move in cluster.rebalance().moves] == [10]
    assert list_commands(cluster) == ["etcdmeta plan rebalance"]
    cluster.carry_out(cluster.rebalance())
    assert list_commands(cluster) == ["etcdmeta shard explain 20"]
    assert "label a matching node with room" in explain(cluster).advice[0].remark


def test_no_rebalance_is_advised_to_a_node_whose_copies_keep_failing():
    cluster = MixedCluster("sh")
    cluster.add_shards([2])
    cluster.change_node(1, copies_failed_at=NOON)
    assert list_commands(cluster) == ["etcdmeta shard explain 10"]
    assert "n1 (copies to it have failed" in explain(cluster).why[-1]


def test_explain_says_that_a_rebalance_leaves_a_copy_on_a_draining_node():
    cluster = MixedCluster("sh")
    cluster.add_shards([ShardOwner(node_id=2)])
    cluster.change_node(2, state="draining")
    explanation = explain(cluster)
    assert "not draining" in explanation.why[-2]
    assert explanation.next == ["etcdmeta node drain 2", "etcdmeta node undrain 2"]


@pytest.mark.parametrize(("disks", "command"), [("sssh", "node remove 1"), ("ssshs", "node replace 1 5")])
def test_an_empty_node_is_a_spare_only_if_it_matches(disks, command):
    cluster = MixedCluster(disks, replicas=2)
    cluster.add_shards([1, 2], [1, 3])
    stop(cluster, 1)
    commands = [step.command for step in advise_on_lost_node(cluster.snapshot, cluster.snapshot.node(1), NOON)]
    assert f"etcdmeta {command}" in commands
    assert "etcdmeta node replace 1 4" not in commands


def test_while_the_matching_node_of_another_zone_is_down_health_warns_and_no_rebalance_is_advised():
    cluster = MixedCluster("sssh", replicas=2, zones="aabb")
    cluster.add_shards([1, 2])
    assert (list_commands(cluster), warn_of_node_selectors(cluster.snapshot)) == (["etcdmeta plan rebalance"], [])
    stop(cluster, 3)
    assert list_commands(cluster) == ["", "etcdmeta node show 3"]
    (warning,) = warn_of_node_selectors(cluster.snapshot)
    assert warning.startswith("all live nodes that match disk=ssd are in zone a")


@pytest.mark.parametrize(("drained", "warns"), [(3, True), (1, False)])
def test_a_drain_warns_if_it_leaves_the_matching_nodes_in_one_zone(drained, warns):
    cluster = MixedCluster("sssh", replicas=2, zones="aabb", gate=True)
    cluster.add_shards([1, 3])
    _, warnings = review_plan(cluster.snapshot, plan_decommission(cluster.snapshot, [drained]))
    assert any("are in zone a" in warning for warning in warnings) == warns


def test_the_share_of_a_node_that_is_down_goes_only_to_matching_nodes():
    cluster = MixedCluster("ssh")
    cluster.add_shards(*[[1]] * 4)
    cluster.add_database("logs")
    cluster.alter_policy("logs", node_selector={"disk": "hdd"})
    cluster.add_group(NOON, "logs")
    stop(cluster, 2)
    plan = describe_draft(cluster.snapshot, cluster.rebalance())
    assert {node.node_id: node.share for node in plan.balance.nodes} == {1: 4, 3: 1}


# --- Old shards


def test_an_old_shard_is_left_to_the_service_and_a_recent_one_to_a_rebalance():
    cluster = TieredCluster("sh")
    cluster.add_shards([1])
    assert list_commands(cluster) == ["etcdmeta shard explain 10"]
    explanation = explain(cluster)
    assert explanation.next == ["etcdmeta health"]
    for text in ("with disk=hdd for groups older than 1w", "n1 is misplaced", "service tiering", "take a copy: n2."):
        assert text in " ".join(explanation.why)
    cluster.add_shard(2, day=-1)
    assert list_commands(cluster) == ["etcdmeta plan rebalance"]


def test_a_free_node_for_an_old_shard_is_no_reason_to_advise_a_rebalance():
    cluster = TieredCluster("ssh", replicas=2)
    cluster.add_shards([1, 2])
    recent = cluster.add_shard(1, 3, day=-1)
    cluster.report_disk(2, 840, database=0)
    assert list_commands(cluster) == [f"etcdmeta shard explain {recent}"]


@pytest.mark.parametrize(
    ("used", "fields", "places"),
    [
        (750, {}, "can take a copy: n2."),
        (751, {}, "n2 (its disk would be more than 85 % full)"),
        (0, {"maintenance_until": NOON + HOUR}, "n2 (in maintenance)"),
        (0, {"state": "draining"}, "n2 (draining)"),
        (0, {"copies_failed_at": NOON}, "n2 (copies to it have failed"),
    ],
)
def test_explain_agrees_with_the_planner_on_the_nodes_that_can_take_an_old_shard(used, fields, places):
    cluster = TieredCluster("sh")
    cluster.add_shards([1])
    cluster.report_sizes({10: 100})
    cluster.report_disk(2, used, database=0)
    cluster.change_node(2, **fields)
    assert places in explain(cluster).why[-1]
    assert bool(cluster.plan().moves) == ("n2 (" not in places)


def test_explain_says_that_a_group_which_expires_soon_stays():
    cluster = TieredCluster("sh")
    cluster.alter_policy(duration=Duration(10 * DAY))
    cluster.add_shard(1, day=-10)
    explanation = explain(cluster)
    assert explanation.why[-1] == "The group expires soon, so it does not move by itself."
    assert explanation.next == []


@pytest.mark.parametrize(("disks", "command"), [("hhhs", "node remove 1"), ("hhhsh", "node replace 1 5")])
def test_only_a_cheap_node_is_a_spare_for_one_with_old_shards(disks, command):
    cluster = TieredCluster(disks, replicas=2)
    cluster.add_shards([1, 2], [1, 3])
    stop(cluster, 1)
    commands = [step.command for step in advise_on_lost_node(cluster.snapshot, cluster.snapshot.node(1), NOON)]
    assert f"etcdmeta {command}" in commands
    assert "etcdmeta node replace 1 4" not in commands
