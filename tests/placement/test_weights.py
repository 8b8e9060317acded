"""Weights, a policy's number of shards, and the levelling of hot copies."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from etcdmeta.model.shares import MAX_SHARDS_PER_GROUP, find_shares, shares_of_a_shard
from etcdmeta.placement import find_underused_nodes, plan_decommission, plan_rebalance, plan_repair
from etcdmeta.placement.new_groups import choose_group_owners
from tests.placement.disks import NOON, Cluster
from tests.sizes import examples, soak

MIXED = [1, 1, 1.5, 2, 2, 3, 4, 4]
WEIGHTS = st.sampled_from([0.5, 1, 1, 1.5, 2, 4, 10])


@pytest.mark.parametrize(
    ("weights", "zones", "replicas", "shares"),
    [
        ([1, 1, 2, 4], "abcd", 1, [1 / 8, 1 / 8, 1 / 4, 1 / 2]),
        ([1, 1, 2, 40], "abcd", 2, [1 / 4, 1 / 4, 1 / 2, 1]),  # a node has only one copy of a shard
        ([4, 4, 1, 3], "aabb", 2, [1 / 2, 1 / 2, 1 / 4, 3 / 4]),  # and so has a zone
        ([9, 9, 1], "aab", 3, [1, 1, 1]),
        ([1, 2], "ab", 5, [1, 1]),
        ([5, 5, 5, 1, 1], "aaabb", 3, [2 / 3, 2 / 3, 2 / 3, 1 / 2, 1 / 2]),
    ],
)
def test_shares_follow_the_weights_as_far_as_zones_and_replicas_allow(weights, zones, replicas, shares):
    found = shares_of_a_shard(dict(enumerate(weights)), dict(enumerate(zones)), replicas)
    assert list(found.values()) == pytest.approx(shares)


@pytest.mark.long
@pytest.mark.parametrize(
    ("weights", "replicas", "zones"),
    [soak([1, 1, 2, 4], 1, ""), soak(MIXED, 2, ""), (MIXED, 2, "abcabcab"), soak([1, 3, 7], 1, "")],
)
def test_each_node_has_its_share_after_90_groups_and_a_rebalance_has_nothing_to_do(weights, replicas, zones):
    cluster = Cluster(weights, replicas=replicas, zones=zones, gate=True)
    cluster.add_days(range(-88, 2))
    total = sum(cluster.loads())
    assert cluster.loads() == pytest.approx([total * weight / sum(weights) for weight in weights], rel=0.05)
    assert plan_rebalance(cluster.snapshot, now=NOON).moves == ()


@settings(deadline=None)
@given(
    st.lists(st.tuples(WEIGHTS, st.sampled_from(["a", "b", "c", None]), st.integers(0, 50)), min_size=1, max_size=12),
    st.integers(1, 5),
    st.integers(1, 20),
)
def test_a_group_gives_each_node_its_share_and_spreads_each_shard(nodes, replicas, shards):
    weights = {node: weight for node, (weight, _, _) in enumerate(nodes, 1)}
    zones = {node: zone or node for node, (_, zone, _) in enumerate(nodes, 1)}
    load = {node: owners for node, (_, _, owners) in enumerate(nodes, 1)}
    group = choose_group_owners(zones, replicas, 3, load, weights, shards)
    assert len(group) == shards
    for owners in group:
        assert len(set(owners)) == len(owners) == min(replicas, len(nodes))
        per_zone = Counter(zones[node] for node in owners)
        assert all(per_zone[zones[node]] + 1 >= max(per_zone.values()) for node in zones if node not in owners)
    owned = Counter(node for owners in group for node in owners)
    for node, share in shares_of_a_shard(weights, zones, replicas).items():
        assert abs(owned[node] - share * shards) < 1


def test_a_policy_with_three_shards_leaves_none_of_three_nodes_idle():
    cluster = Cluster([1, 1, 1], replicas=2, shards=3)
    cluster.add_days([0])
    assert cluster.copies_on(0) == [2, 2, 2]


@pytest.mark.parametrize(
    ("weights", "wanted", "shards"),
    [([2, 2, 2], 0, 3), ([1, 1, 2, 4], 0, 8), ([1, 1.01], 0, 2), ([0.01, 10_000], 0, 8), ([1, 4], 1, 1)],
)
def test_number_of_shards(weights, wanted, shards):
    (group,) = Cluster(weights, shards=wanted).add_days([0])
    assert len(group.shards) == shards


@pytest.mark.long
@pytest.mark.parametrize("weight", [0, soak(-1), float("nan"), soak(float("inf"))])
def test_values_that_another_program_has_stored_do_not_stop_new_groups(weight):
    (group,) = Cluster([1, weight], shards=2**32 - 1).add_days([0])
    assert len(group.shards) == MAX_SHARDS_PER_GROUP


@pytest.mark.long
@pytest.mark.parametrize("replicas", [soak(1), 2])
def test_a_rebalance_follows_weights_that_were_set_later(replicas):
    cluster = Cluster([1] * 8, replicas=replicas)
    cluster.add_days(range(-40, 0))
    for node, weight in enumerate(MIXED, 1):
        cluster.change_node(node, weight=weight)
    draft = plan_rebalance(cluster.snapshot, now=NOON)
    cluster.carry_out(draft)
    assert cluster.loads() == pytest.approx(list(find_shares(cluster.snapshot).values()), abs=3)
    needed = sum(max(0, draft.after[node] - draft.before[node]) for node in draft.after)
    assert len(draft.moves) <= 1.1 * needed
    assert plan_rebalance(cluster.snapshot, now=NOON).moves == ()


@pytest.mark.long
@pytest.mark.parametrize("planner", [soak("drain"), "repair"])
def test_the_shards_of_a_lost_node_go_to_the_others_by_weight(planner):
    cluster = Cluster(MIXED, replicas=2)
    cluster.add_days(range(-30, 0))
    if planner == "drain":
        draft = plan_decommission(cluster.snapshot, [8])
    else:
        cluster.change_node(8, reports_liveness=True)
        draft = plan_repair(cluster.snapshot)
    cluster.carry_out(draft)
    total, weights = sum(cluster.loads()), [*MIXED[:-1], 0]
    assert cluster.loads() == pytest.approx([total * weight / sum(weights) for weight in weights], rel=0.05)


def grow_from_3_to_6_nodes(*, gate):
    cluster = Cluster([1] * 3, replicas=2, shards=6, gate=gate)
    cluster.add_days(range(-6, 2))
    for _ in range(3):
        cluster.add_node()
    return cluster


def test_hot_copies_stay_on_nodes_without_the_gate():
    cluster = grow_from_3_to_6_nodes(gate=False)
    cluster.carry_out(plan_rebalance(cluster.snapshot, now=NOON))
    assert cluster.copies_on(0) == [4, 4, 4, 0, 0, 0]
    assert cluster.loads() == [16] * 6


def test_hot_and_precreated_copies_are_levelled_between_nodes_that_use_the_gate():
    cluster = grow_from_3_to_6_nodes(gate=True)
    cluster.carry_out(plan_rebalance(cluster.snapshot, now=NOON))
    assert cluster.copies_on(0) == cluster.copies_on(1) == [2] * 6
    assert cluster.loads() == [16] * 6


def test_a_node_without_the_gate_gets_no_hot_copy():
    cluster = grow_from_3_to_6_nodes(gate=True)
    cluster.change_node(6, uses_gate=False)
    cluster.carry_out(plan_rebalance(cluster.snapshot, now=NOON))
    assert sorted(cluster.copies_on(0)[:5]) == [2, 2, 2, 3, 3]


@pytest.mark.long
@settings(deadline=None, max_examples=examples(40))
@given(
    st.lists(st.tuples(WEIGHTS, st.sampled_from(["", "a", "b"]), st.booleans()), min_size=3, max_size=6),
    st.integers(1, 3),
    st.integers(0, 6),
    st.integers(0, 3),
)
def test_a_second_rebalance_has_nothing_to_do(nodes, replicas, shards, cold_days):
    cluster = Cluster([1, 1], replicas=replicas, shards=shards, gate=True)
    cluster.add_days(range(-cold_days, 2))
    for weight, zone, gate in nodes:
        cluster.change_node(cluster.add_node(weight, zone), uses_gate=gate)
    cluster.carry_out(plan_rebalance(cluster.snapshot, now=NOON))
    assert plan_rebalance(cluster.snapshot, now=NOON).moves == ()


def test_a_node_with_far_less_than_its_share_is_named_until_a_rebalance():
    cluster = Cluster([1, 1, 4])
    cluster.add_days(range(-4, 0))
    assert find_underused_nodes(cluster.snapshot, NOON) == ()
    cluster.add_node(2)
    assert find_underused_nodes(cluster.snapshot, NOON) == ((4, 0, 6),)
    cluster.report_disk(4, 860)
    assert find_underused_nodes(cluster.snapshot, NOON) == ()
    cluster.report_disk(4, 0)
    cluster.carry_out(plan_rebalance(cluster.snapshot, now=NOON))
    assert find_underused_nodes(cluster.snapshot, NOON) == ()
