"""The decisions of `advise_on_shard` and `advise_on_shards` that the common troubles do not reach."""

from __future__ import annotations

import re

import pytest

from etcdmeta.model.moves import PlannedMove
from etcdmeta.model.plans import Move, PlanState
from etcdmeta.records import keys
from etcdmeta.report.advice import CHECK_ETCD, Advice
from etcdmeta.report.shard_advice import advise_on_shard
from etcdmeta.report.shard_status import ShardFilter, evaluate_shards
from etcdmeta.report.status_advice import advise_on_shards
from tests.report.plan_snapshots import node_record, plan_record, put_plan
from tests.report.snapshots import DAY, NOW, SNAPSHOT_INFO, ClusterBuilder, owner
from tests.report.test_shard_advice import BY_HAND, build_cluster, copying, plan, suggest
from tests.report.test_storage_problems import FULL, HANGS, report


def view_of(cluster, **options):
    return evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(deleted=True), now=NOW, **options)


def advise_on_one(view, *plans):
    (status,) = view.statuses
    return advise_on_shard(view.snapshot, status, plans, NOW)


def suggest_for_all(cluster, **options):
    view = view_of(cluster)
    advice = advise_on_shards(view.snapshot, view.statuses, NOW, **options)
    return tuple(step.command.removeprefix("etcdmeta ") or BY_HAND for step in advice)


def two_nodes(*owners, live, replicas=2):
    """``live``: whether node 1 and node 2 are up."""
    cluster = ClusterBuilder()
    for node_id, is_live in enumerate(live, 1):
        cluster.node(node_id, live=is_live)
    cluster.policy("db", "p", replicas=replicas)
    cluster.group(1, ("db", "p"), "2026-11-23", {1: owners})
    return cluster


# --- Both


def test_old_data_gets_no_advice_about_shards():
    view = view_of(build_cluster(owner(1), owner(2), down=2), max_age=0)
    assert advise_on_one(view) == advise_on_shards(view.snapshot, view.statuses, NOW) == [CHECK_ETCD]


def test_a_deleted_shard_needs_nothing():
    cluster = build_cluster(down=3)
    owners = [owner(1), copying(1, NOW - DAY), owner(3), owner(4, "failed")]
    cluster.group(1, ("db", "p"), "2026-11-23", {1: owners}, deleted_at=NOW)
    assert advise_on_one(view_of(cluster)) == []
    assert suggest_for_all(cluster) == ()


def test_too_few_nodes_for_the_replicas():
    cluster = two_nodes(owner(1), owner(2), live=(True, True), replicas=3)
    lower = (BY_HAND, "rp alter db.p --replicas 2")
    assert suggest(cluster) == lower
    assert suggest_for_all(cluster) == (*lower, "shard explain 1")


# --- One shard


def test_an_aborting_plan_is_completed():
    view = view_of(build_cluster(owner(1), owner(2)))
    aborting = PlannedMove(plan(PlanState.ABORTING), Move(1, 1, 3))
    assert advise_on_one(view, aborting) == [Advice("etcdmeta plan abort 3", "completes the abort")]


def test_a_shard_without_owners_needs_a_live_node():
    (advice,) = advise_on_one(view_of(two_nodes(live=(False, False))))
    assert advice.remark.startswith("No live node takes shards")


def test_the_timeline_is_left_if_the_only_owner_is_gone():
    assert suggest(build_cluster(owner(1), gone=1)) == ("shard timeline 1",)


def test_an_unknown_status_needs_a_newer_version():
    (advice,) = advise_on_one(view_of(build_cluster(owner(1), owner(2, "of a later release"))))
    assert advice.remark.startswith("Use the newer version")


@pytest.mark.parametrize(("is_live", "step"), [(False, "start its agent"), (True, "Free space there")])
def test_the_only_node_that_could_take_a_copy_is_named(is_live, step):
    cluster = two_nodes(owner(1), live=(True, is_live))
    if is_live:
        report(cluster, FULL, 2)
    first, second = advise_on_one(view_of(cluster))
    assert step in first.remark
    assert second.command == "etcdmeta node show 2"


# --- Many shards


def test_a_stalled_copy_is_cancelled():
    assert suggest_for_all(build_cluster(owner(1), copying(1, NOW - DAY))) == ("shard cancel 1 2", "shard explain 1")


def test_a_healthy_shard_with_a_failed_owner_is_explained():
    assert suggest_for_all(build_cluster(owner(1), owner(2), owner(3, "failed"))) == ("shard explain 1",)


def test_owners_in_one_zone_are_rebalanced():
    cluster = build_cluster(owner(1), owner(2))
    for node_id, zone in enumerate("aabb", 1):
        cluster.put(keys.node(node_id), node_record(node_id, f"h{node_id}:8088", zone))
    assert suggest_for_all(cluster) == ("plan rebalance",)


def test_a_paused_plan_is_named_only_beside_other_advice_for_the_whole_cluster():
    healthy, degraded = build_cluster(owner(1), owner(2)), build_cluster(owner(1))
    for cluster in (healthy, degraded):
        put_plan(cluster, plan_record(id=2, state=PlanState.DONE), [Move(1, 2, 3)])
        put_plan(cluster, plan_record(id=3, state=PlanState.PAUSED), [Move(1, 1, 4)])
    assert suggest_for_all(degraded) == ("shard explain 1", "plan apply 3")
    assert suggest_for_all(degraded, filtered=True) == ("shard explain 1",)
    assert suggest_for_all(healthy) == ()


# --- Which node comes first

ONE_MARKED = [owner(1, "failed", catch_up_attempt=0), owner(2)]


def owned_by(*node_ids):
    return [owner(node_id) for node_id in node_ids]


@pytest.mark.parametrize(
    ("shards", "down", "hanging", "order"),
    [
        pytest.param([*[owned_by(1, 2)] * 4, ONE_MARKED], {1, 2}, (), [2, 1], id="marked"),
        pytest.param([ONE_MARKED], {1, 2}, (), [2, 1], id="one shard"),
        pytest.param([[owner(1, damage="torn"), owner(2)]], {1, 2}, (), [2, 1], id="damaged"),
        pytest.param([*[owned_by(1, 2)] * 3, owned_by(3)], {1, 2, 3}, (), [1, 3, 2], id="what it adds"),
        pytest.param([*[owned_by(1, 4)] * 3, owned_by(2)], {1, 2}, (), [2, 1], id="unavailable before degraded"),
        pytest.param([ONE_MARKED], {1}, (2,), [2, 1], id="impaired before down"),
        pytest.param([ONE_MARKED], (), (1, 2), [2, 1], id="both impaired"),
    ],
)
def test_the_node_that_brings_back_most_is_named_first(shards, down, hanging, order):
    cluster = ClusterBuilder()
    for node_id in range(1, 5):
        cluster.node(node_id, live=node_id not in down)
    for node_id in hanging:
        report(cluster, HANGS, node_id)
    cluster.policy("db", "p", replicas=2)
    cluster.group(1, ("db", "p"), "2026-11-23", dict(enumerate(shards, 1)))
    view = view_of(cluster)

    def named(advice):
        return [int(found[1]) for step in advice if (found := re.search(r"n(\d) \(h", step.remark))]

    assert named(advise_on_shards(view.snapshot, view.statuses, NOW)) == order
    assert named(advise_on_shards(view.snapshot, view.statuses, NOW, max_nodes=1))[0] == order[0]
    if len(shards) == 1:
        assert named(advise_on_one(view)) == order
