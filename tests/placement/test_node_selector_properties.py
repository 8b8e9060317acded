"""What holds for random clusters and node selectors. `RandomCluster` makes the same cluster from each seed."""

import hashlib
from collections import Counter

import pytest

from etcdmeta.commands.group import OwnerChooser
from etcdmeta.errors import InvalidInput
from etcdmeta.model.shares import find_shares
from etcdmeta.placement import (
    choose_new_targets,
    find_underused_nodes,
    plan_decommission,
    plan_rebalance,
    plan_repair,
    plan_replacement,
    plan_replication,
)
from tests.placement.random_clusters import NOW, RandomCluster
from tests.sizes import examples, soak

SEEDS = range(examples(1000, in_ci=50))


def find_free_matching_nodes(cluster, shard):
    return cluster.find_matching(shard.policy_id) & cluster.targets - shard.owners.keys()


def test_a_rebalance_leaves_no_copy_misplaced_that_has_a_place_and_a_second_one_is_empty():
    corrected = staying = 0
    for seed in SEEDS:
        cluster = RandomCluster(seed, troubles=seed % 2)
        copies = {shard_id: len(shard.owners) for shard_id, shard in cluster.shards.items()}
        draft = plan_rebalance(cluster.to_snapshot(), now=NOW)
        for move in draft.moves:
            matching = cluster.find_matching(cluster.shards[move.shard_id].policy_id)
            corrected += move.from_node not in matching and move.to_node in matching
        well_placed = count_well_placed(cluster)
        cluster.carry_out(draft)
        assert count_well_placed(cluster) >= well_placed, seed
        for shard_id, shard in cluster.shards.items():
            assert len(shard.owners) == copies[shard_id], seed
            misplaced = shard.owners.keys() - cluster.find_matching(shard.policy_id)
            if any(shard.owners[node] == "active" for node in misplaced & cluster.targets):
                staying += 1
                assert not find_free_matching_nodes(cluster, shard), seed
                assert shard_id in dict(draft.left_out), seed
        snapshot = cluster.to_snapshot()
        assert plan_rebalance(snapshot, now=NOW).moves == (), seed
        if not seed % 2 and has_all_copies(cluster):  # The shares assume that, and so does the advice to rebalance.
            assert find_underused_nodes(snapshot, NOW) == (), seed
    assert corrected > 100
    assert staying > 100


def has_all_copies(cluster):
    return all(len(shard.owners) == cluster.policies[shard.policy_id].replicas for shard in cluster.shards.values())


def count_well_placed(cluster):
    """By shard id. Counters compare each of their numbers."""
    shards = cluster.shards.items()
    return Counter({key: len(shard.owners.keys() & cluster.find_matching(shard.policy_id)) for key, shard in shards})


def test_rebalances_end_with_disks_that_are_nearly_full():
    """Each plan frees space for the next one, so several can be needed. But they must not pass shards in a circle."""
    for seed in SEEDS[: len(SEEDS) // 4]:
        cluster, layouts = RandomCluster(seed, troubles=False, disks=True), []
        while (draft := plan_rebalance(cluster.to_snapshot(), now=NOW)).moves:
            cluster.carry_out(draft)
            layouts.append([set(shard.owners) for shard in cluster.shards.values()])
            assert len(layouts) < 20, seed


PLANNERS = {
    "drain": lambda snapshot: plan_decommission(snapshot, [1]),
    "repair": plan_repair,
    "replication": plan_replication,
}


@pytest.mark.parametrize("planner", PLANNERS)
def test_a_plan_makes_as_many_copies_as_without_selectors_and_misplaces_none_that_has_a_place(planner):
    misplaced = 0
    for seed in SEEDS[: len(SEEDS) // 2]:
        cluster, plain = RandomCluster(seed), RandomCluster(seed, selectors=False)
        draft, expected = (PLANNERS[planner](each.to_snapshot()) for each in (cluster, plain))
        assert count_new_copies(draft) == count_new_copies(expected), seed
        former_owners = {shard_id: set(shard.owners) for shard_id, shard in cluster.shards.items()}
        cluster.carry_out(draft)
        for move in draft.moves:
            shard = cluster.shards[move.shard_id]
            if move.to_node and move.to_node not in cluster.find_matching(shard.policy_id):
                misplaced += 1
                free = find_free_matching_nodes(cluster, shard) - former_owners[move.shard_id]
                assert free <= ({1} if planner == "drain" else set()), seed
    assert misplaced > 10


def count_new_copies(draft):
    return Counter(move.shard_id for move in draft.moves if move.to_node)


def test_a_new_group_has_enough_copies_and_as_many_on_matching_nodes_as_possible():
    for seed in SEEDS[: len(SEEDS) // 2]:
        cluster = RandomCluster(seed)
        snapshot = cluster.to_snapshot()
        joined = sum(node.takes_shards for node in cluster.nodes.values())
        for policy in snapshot.database("d").policies() if cluster.targets else ():
            matching = cluster.find_matching(policy.id) & cluster.targets
            for owners in OwnerChooser(snapshot, NOW).choose(policy.record, is_old=False):
                assert len(set(owners)) == min(policy.replicas, joined), seed
                assert len(matching.intersection(owners)) == min(policy.replicas, len(matching)), seed


def test_the_shares_add_up_to_all_copies():
    for seed in SEEDS[: len(SEEDS) // 2]:
        cluster = RandomCluster(seed, troubles=False)
        copies = sum(len(shard.owners) for shard in cluster.shards.values())
        assert sum(find_shares(cluster.to_snapshot()).values()) == pytest.approx(copies), seed


# --- Without selectors


def replace_first_node(cluster):
    try:
        return plan_replacement(cluster.to_snapshot(), 1, 2).moves
    except InvalidInput:
        return ()


def retarget_rebalance(cluster):
    plan_id = cluster.start_without_a_target(plan_rebalance(cluster.to_snapshot(), now=NOW))
    return choose_new_targets(cluster.to_snapshot(), plan_id).items()


def digest_moves(plan, selector):
    """Plans for 40 clusters in which each policy has this selector, and each node the label ``all=yes``."""
    digest = hashlib.sha256()
    for seed in range(40):
        cluster = RandomCluster(seed, selectors=False, troubles=seed % 4, disks=seed % 2)
        cluster.select_all(selector)
        for node in list(cluster.nodes.values()):
            cluster.nodes[node.id] = node.model_copy(update={"labels": {**node.labels, "all": "yes"}})
        digest.update(repr([tuple(move)[:3] for move in plan(cluster)]).encode())
    return digest.hexdigest()[:12]


KNOWN_MOVES = {
    "rebalance": (lambda cluster: plan_rebalance(cluster.to_snapshot(), now=NOW).moves, "09bae650c195"),
    "drain": (lambda cluster: plan_decommission(cluster.to_snapshot(), [1]).moves, "cd6a28eed247"),
    "replacement": (replace_first_node, "66e8b94aa6c4"),
    "repair": (lambda cluster: plan_repair(cluster.to_snapshot()).moves, "de33d1890b1c"),
    "replication": (lambda cluster: plan_replication(cluster.to_snapshot()).moves, "1b9831586f3d"),
    "new targets": (retarget_rebalance, "da87632cd076"),
}
"""The digests are from planners that know no selectors. Only a deliberate change of a planner may change one."""


@pytest.mark.parametrize("selector", [soak({}), {"all": "yes"}], ids=["no selector", "all nodes match"])
@pytest.mark.parametrize("planner", KNOWN_MOVES)
def test_without_unmatched_nodes_each_planner_keeps_its_moves(planner, selector):
    plan, digest = KNOWN_MOVES[planner]
    assert digest_moves(plan, selector) == digest
