"""Moving by age: which shards are due, where the planner puts them, and that the other planners keep them there."""

from collections import Counter

import pytest

from etcdmeta.model.durations import DAY, HOUR, WEEK, Duration
from etcdmeta.model.entities import StorageProblem
from etcdmeta.model.plans import Move, PlanKind
from etcdmeta.model.shares import find_shares
from etcdmeta.model.tiering import find_due_shards
from etcdmeta.placement import (
    PlanDraft,
    choose_new_targets,
    find_underused_nodes,
    plan_decommission,
    plan_rebalance,
    plan_repair,
    plan_replacement,
    plan_replication,
)
from etcdmeta.placement.misplaced_copies import NO_MATCHING_NODE, NO_ROOM_ON_MATCHING_NODES
from etcdmeta.placement.tiering import NEEDS_REPAIR, OWNER_IS_BUSY, OWNER_IS_EXPECTED_TO_GO, plan_tiering
from tests.commands.conftest import MONDAY
from tests.placement.disks import NOON
from tests.placement.mixed_cluster import TieredCluster
from tests.placement.random_clusters import NOW, RandomCluster
from tests.placement.test_node_selectors import list_moves
from tests.report.snapshots import owner
from tests.sizes import examples

# --- Age


@pytest.mark.parametrize(
    ("truncated_at", "effective_end"),
    [(None, MONDAY + DAY), (NOON, NOON), (MONDAY, MONDAY)],
    ids=["whole", "truncated", "truncated at its start"],
)
def test_a_group_is_old_from_the_moment_at_which_its_effective_end_is_so_long_ago(truncated_at, effective_end):
    cluster = TieredCluster("sh")
    shard = cluster.add_shard(1, day=0, truncated_at=truncated_at)
    cluster.now = effective_end + WEEK - 1
    assert cluster.list_due_shards() == []
    assert plan_rebalance(cluster.snapshot, now=cluster.now).moves == ()
    cluster.now += 1
    assert list_moves(cluster.plan()) == [(shard, 1, 2)]
    assert list_moves(plan_rebalance(cluster.snapshot, now=cluster.now)) == [(shard, 1, 2)]


def test_only_misplaced_shards_of_old_groups_are_due_and_the_oldest_come_first():
    cluster = TieredCluster("sh")
    younger, older = cluster.add_shard(1, day=-20), cluster.add_shard(1, day=-30)
    cluster.add_shard(2, day=-21)
    cluster.add_shard(1, day=-22, deleted_at=MONDAY)
    cluster.add_shard(1, day=-1)
    cluster.add_shard(2, day=-2)  # It is misplaced, but only a rebalance moves a recent shard.
    assert cluster.list_due_shards() == [older, younger]


@pytest.mark.parametrize("missing", [{"move_after": Duration(0)}, {"move_to": {}}], ids=["age", "labels"])
def test_half_a_rule_in_a_stored_record_moves_nothing(missing):
    cluster = TieredCluster("sh")
    cluster.alter_policy(**missing)
    cluster.add_shards([1], [1])
    assert (cluster.list_due_shards(), cluster.rebalance().moves) == ([], ())


@pytest.mark.parametrize(
    ("day", "copies"),
    [(1, [1, 1, 0, 0, 0]), (-7, [1, 1, 0, 0, 0]), (-8, [0, 0, 1, 1, 1])],
    ids=["tomorrow", "only its start is old", "old"],
)
def test_a_new_group_is_divided_among_the_nodes_for_its_age(day, copies):
    cluster = TieredCluster("sshhh")
    cluster.add_days([day])
    assert cluster.copies_on(day) == copies


def test_new_groups_take_turns_among_the_nodes_for_their_age():
    cluster = TieredCluster("sshh", shards=1)
    cluster.add_days([-20, -1, -21, -2, -22, -23])
    assert cluster.loads() == [1, 1, 2, 2]


def test_a_new_group_for_an_old_time_gets_enough_copies_with_too_few_cheap_nodes():
    cluster = TieredCluster("ssh", replicas=2, shards=1)
    cluster.add_days([-20])
    assert cluster.copies_on(-20) == [1, 0, 1]


# --- Groups that expire soon


@pytest.mark.parametrize(("group_duration", "least_stay"), [(HOUR, HOUR), (DAY, DAY), (WEEK, DAY)])
def test_a_group_stays_in_its_last_day_or_its_last_shard_duration(group_duration, least_stay):
    cluster = TieredCluster("sh")
    cluster.alter_policy(duration=Duration(30 * DAY), group_duration=Duration(group_duration))
    shard = cluster.add_shard(1, day=-1)
    expiry = MONDAY + 30 * DAY
    for cluster.now, due in ((expiry - least_stay - 1, [shard]), (expiry - least_stay + 1, []), (expiry + DAY, [])):
        assert cluster.list_due_shards() == due


def test_a_truncated_group_moves_as_long_as_retention_keeps_it_for_its_original_end():
    cluster = TieredCluster("sh")
    cluster.alter_policy(duration=Duration(30 * DAY))
    shard = cluster.add_shard(1, day=-1, truncated_at=MONDAY - DAY + HOUR)
    cluster.now = MONDAY + 29 * DAY - HOUR
    assert cluster.list_due_shards() == [shard]


@pytest.mark.parametrize(
    ("max_size", "moving"),
    [(1150, 3), (1149, 2), (1050, 2), (1049, 1), (525, 0), (524, 3)],
    ids=["room for a day", "one byte less", "full", "above", "twice its size", "implausible"],
)
def test_groups_stay_that_the_max_size_will_delete_within_a_day(max_size, moving):
    """The policy gets 100 bytes a day, and has 1,050. Three of its groups are old."""
    cluster = TieredCluster("sh")
    cluster.alter_policy(max_size=max_size)
    *past, today = (cluster.add_shard(1, day=day) for day in range(-10, 1))
    cluster.report_sizes(dict.fromkeys(past, 100) | {today: 50})
    assert cluster.list_due_shards() == past[3 - moving : 3]


# --- The planner


def test_old_copies_are_spread_over_the_matching_nodes_by_weight():
    cluster = TieredCluster("shh", weights=[1, 1, 3])
    cluster.add_shards(*[[1]] * 8)
    draft = cluster.plan()
    cluster.carry_out(draft)
    assert (draft.kind, cluster.loads(), cluster.list_due_shards()) == (PlanKind.TIERING, [0, 2, 6], [])


@pytest.mark.parametrize(("used", "moved"), [(650, [10, 20]), (651, [10]), (750, [10]), (751, [])])
def test_a_target_is_filled_up_to_the_low_watermark_with_the_oldest_shards(used, moved):
    cluster = TieredCluster("sh")
    cluster.add_shards([1], [1])
    cluster.report_sizes({10: 100, 20: 100})
    cluster.report_disk(1, 200)
    cluster.report_disk(2, used, database=0)
    draft = cluster.plan()
    assert [move.shard_id for move in draft.moves] == moved
    assert dict(draft.left_out) == {shard: NO_ROOM_ON_MATCHING_NODES for shard in (10, 20) if shard not in moved}


def test_a_shard_that_does_not_fit_neither_holds_up_the_others_nor_counts_for_the_limit():
    cluster = TieredCluster("sh")
    cluster.add_shards([1], [1], [1], [1])
    cluster.report_sizes({10: 500, 20: 10, 30: 10, 40: 10})
    cluster.report_disk(2, 500, database=0)
    assert list_moves(cluster.plan(max_shards=2)) == [(20, 1, 2), (30, 1, 2)]


def test_the_copies_of_a_running_plan_count_on_the_disk():
    cluster = TieredCluster("sh")
    cluster.add_shards([1], [1])
    cluster.report_sizes({10: 100, 20: 100})
    cluster.report_disk(2, 700, database=0)
    cluster.start(cluster.plan())
    assert dict(cluster.plan().left_out) == {10: "already part of plan 1", 20: NO_ROOM_ON_MATCHING_NODES}


@pytest.mark.parametrize(
    ("disks", "zones", "owners", "result"),
    [
        ("sshhh", "abaab", [1, 2], {3, 5}),
        ("sshhh", "abaab", [2, 4], {4, 5}),
        ("sshh", "abaa", [1, 2], {3, 4}),  # The labels count more than the zones.
        ("ssh", "aba", [1, 2], {2, 3}),
        ("ssh", "abb", [1, 2], {1, 3}),
    ],
)
def test_the_copies_of_a_shard_stay_in_different_zones_if_the_matching_nodes_allow_it(disks, zones, owners, result):
    cluster = TieredCluster(disks, replicas=2, zones=zones)
    cluster.add_shards(owners)
    cluster.carry_out(cluster.plan())
    assert {each.node_id for each in cluster.snapshot.shard(10).owners} == result


@pytest.mark.parametrize(("disks", "moves"), [("sss", 0), ("ssh", 1)])
def test_with_too_few_matching_nodes_the_other_copies_stay(disks, moves):
    cluster = TieredCluster(disks, replicas=2)
    cluster.add_shards([1, 2])
    draft = cluster.plan()
    assert ([move.to_node for move in draft.moves], dict(draft.left_out)) == ([3] * moves, {10: NO_MATCHING_NODE})
    cluster.carry_out(draft)
    assert cluster.plan().moves == ()


def report_unwritable_disk(cluster, node):
    cluster.report_liveness(node, storage_problems=(StorageProblem(kind="unwritable"),))


TROUBLES = {
    "down": TieredCluster.stop,
    "draining": lambda cluster, node: cluster.change_node(node, state="draining"),
    "maintenance": lambda cluster, node: cluster.change_node(node, maintenance_until=NOON + HOUR),
    "failing": lambda cluster, node: cluster.change_node(node, copies_failed_at=NOON),
    "unwritable": report_unwritable_disk,
}


@pytest.mark.parametrize("trouble", TROUBLES)
def test_a_node_in_trouble_gets_no_copy_and_no_fast_node_takes_its_place(trouble):
    cluster = TieredCluster("sshh")
    cluster.add_shards([1], [1])
    TROUBLES[trouble](cluster, 3)
    assert list_moves(cluster.plan()) == [(10, 1, 4), (20, 1, 4)]
    TROUBLES[trouble](cluster, 4)
    draft = cluster.plan()
    assert (draft.moves, dict(draft.left_out)) == ((), {10: NO_MATCHING_NODE, 20: NO_MATCHING_NODE})


@pytest.mark.parametrize("trouble", ["draining", "maintenance"])
def test_a_shard_stays_while_an_operator_works_on_one_of_its_nodes(trouble):
    cluster = TieredCluster("sshh", replicas=2)
    cluster.add_shards([1, 2])
    TROUBLES[trouble](cluster, 1)
    draft = cluster.plan()
    assert ([move.from_node for move in draft.moves], dict(draft.left_out)) == ([], {10: OWNER_IS_EXPECTED_TO_GO})


@pytest.mark.parametrize(
    ("owners", "reason"),
    [
        ([1], NEEDS_REPAIR),
        ([1, 3], NEEDS_REPAIR),
        ([1, owner(2, "failed")], NEEDS_REPAIR),
        ([1, owner(2, "leaving")], NEEDS_REPAIR),
        ([1, owner(2, "copying", source=1)], OWNER_IS_BUSY),
        ([1, 2, owner(4, "leaving")], OWNER_IS_BUSY),
        ([1, owner(2, "failed", catch_up_attempt=0, has_served=True)], OWNER_IS_BUSY),
    ],
    ids=["too few", "down", "failed", "too few stay", "copying", "leaving", "catching up"],
)
def test_a_shard_moves_only_if_it_has_all_its_copies_and_nothing_else_changes_them(owners, reason):
    cluster = TieredCluster("ssshh", replicas=2)
    cluster.add_shards(owners)
    cluster.stop(3)
    draft = cluster.plan()
    assert (draft.moves, dict(draft.left_out)) == ((), {10: reason})


@pytest.mark.parametrize(
    ("replicas", "owners", "new_copies", "result"),
    [
        (1, [1, 3], 0, {3}),
        (2, [1, 3, 4], 0, {3, 4}),
        (2, [1, 2, 3], 1, {3, 4}),
        (1, [1, 2], 2, {3, 4}),  # Only `plan replication` follows a lower number of copies.
    ],
)
def test_a_surplus_copy_is_removed_only_if_a_matching_one_has_replaced_it(replicas, owners, new_copies, result):
    cluster = TieredCluster("sshh", replicas=replicas)
    cluster.add_shards(owners)
    draft = cluster.plan()
    cluster.carry_out(draft)
    assert sum(bool(move.to_node) for move in draft.moves) == new_copies
    assert {each.node_id for each in cluster.snapshot.shard(10).owners} == result


# --- The other planners


def repair_node(cluster, node, now):
    cluster.stop(node)
    return plan_repair(cluster.snapshot, now=now)


def retarget_moves_to_node(cluster, node, now):
    """Returns a draft with the new targets of a plan that would have given the node a copy of each shard."""
    moves = [Move(shard.id, to_node=node) for group in cluster.snapshot.groups() for shard in group.shards]
    plan_id = cluster.start(PlanDraft(PlanKind.REPLICATION, tuple(moves)))
    cluster.change_node(node, state="draining")
    targets = choose_new_targets(cluster.snapshot, plan_id, now=now)
    return PlanDraft(PlanKind.REPLICATION, tuple(Move(moves[key].shard_id, 0, targets[key]) for key in targets))


PLANNERS = {
    "drain": ([1, 5], lambda cluster, now: plan_decommission(cluster.snapshot, [5], now=now)),
    "repair": ([1, 5], lambda cluster, now: repair_node(cluster, 5, now)),
    "rebalance": ([1, 5], lambda cluster, now: plan_rebalance(cluster.snapshot, now=now)),
    "replication": ([1], lambda cluster, now: plan_replication(cluster.snapshot, now=now)),
    "new targets": ([1], lambda cluster, now: retarget_moves_to_node(cluster, 5, now)),
}
"""The owners of a recent shard, and a planner that gives it another one."""


@pytest.mark.parametrize("time", ["given", "reported"])
@pytest.mark.parametrize("planner", PLANNERS)
def test_each_planner_chooses_a_cheap_node_for_an_old_shard_and_a_fast_one_for_a_recent_shard(planner, time):
    cluster = TieredCluster("sshh", replicas=2)
    cluster.add_node()  # Node 5 has no labels.
    owners, plan = PLANNERS[planner]
    recent = cluster.add_shard(*owners, day=-1)
    old = cluster.add_shard(3, *owners[1:], day=-8)
    # One reported clock is wrong in each direction. All are wrong if the caller gives the time.
    error = 0 if time == "reported" else 100 * DAY
    for node, offset in {1: -100 * DAY, 2: 0, 3: 100 * DAY}.items():
        cluster.report_liveness(node, clock=NOON + offset + error)
    draft = plan(cluster, NOON if time == "given" else None)
    assert {move.shard_id: move.to_node for move in draft.moves} == {recent: 2, old: 4}


def test_a_replacement_that_owns_an_old_shard_already_leaves_it_to_a_cheap_node():
    cluster = TieredCluster("shhh", replicas=2)
    cluster.add_shards([2, 3])
    assert list_moves(plan_replacement(cluster.snapshot, 2, 3, now=NOON)) == [(10, 2, 4)]


def test_a_repair_uses_a_fast_node_for_an_old_shard_if_no_cheap_one_is_free():
    cluster = TieredCluster("shh", replicas=2)
    cluster.add_shards([2, 3])
    assert list_moves(repair_node(cluster, 3, NOON)) == [(10, 3, 1)]


def test_the_fast_nodes_are_not_underused_because_most_shards_are_old():
    cluster = TieredCluster("sshh")
    cluster.add_shards(*[[3], [4]] * 8)
    cluster.add_shard(1, day=-1)
    cluster.add_shard(2, day=-2)
    assert find_shares(cluster.snapshot, now=NOON) == pytest.approx({1: 1, 2: 1, 3: 8, 4: 8})
    assert (find_underused_nodes(cluster.snapshot, NOON), cluster.rebalance().moves) == ((), ())
    cluster.report_liveness(1, clock=NOON)
    assert find_shares(cluster.snapshot) == pytest.approx({1: 1, 2: 1, 3: 8, 4: 8})


def test_an_empty_cheap_node_is_underused_until_a_rebalance():
    cluster = TieredCluster("sshh")
    cluster.add_shards(*[[3]] * 8)
    assert (find_underused_nodes(cluster.snapshot, NOON), cluster.plan().moves) == (((4, 0, 4),), ())
    cluster.carry_out(cluster.rebalance())
    assert (cluster.loads(), find_underused_nodes(cluster.snapshot, NOON)) == ([0, 0, 4, 4], ())


# --- Random clusters


def plan_all_policies(cluster):
    snapshot = cluster.to_snapshot()
    due = [shard.id for policy in snapshot.policies_with_tiering() for shard in find_due_shards(policy, NOW)]
    return plan_tiering(snapshot, due, NOW)


def count_active(shard):
    return Counter(shard.owners.values())["active"]


@pytest.mark.long
def test_plans_move_only_old_copies_to_matching_nodes_keep_enough_copies_and_end():
    moved = removed = 0
    for seed in range(examples(600)):
        cluster = RandomCluster(seed, troubles=seed % 3, disks=seed % 2)
        cluster.add_tiers(seed)
        before = {shard_id: count_active(shard) for shard_id, shard in cluster.shards.items()}
        while (draft := plan_all_policies(cluster)).moves:
            for move in draft.moves:
                shard = cluster.shards[move.shard_id]
                matching = cluster.find_matching(shard.policy_id, is_old=True)
                assert cluster.is_old(shard), seed
                assert set(shard.owners.values()) == {"active"}, seed
                assert cluster.down.isdisjoint(shard.owners), seed
                assert move.from_node in shard.owners.keys() - matching, seed
                assert move.to_node in {0} | (matching & cluster.targets - shard.owners.keys()), seed
                moved += bool(move.to_node)
                removed += not move.to_node
            cluster.carry_out(draft)
            assert len(cluster.plans) < 10, seed
        for shard_id, shard in cluster.shards.items():
            wanted = cluster.policies[shard.policy_id].replicas
            assert min(wanted, before[shard_id]) <= count_active(shard) <= before[shard_id], seed
    assert moved > 50
    assert removed > 0


@pytest.mark.long
def test_a_rebalance_and_the_moves_by_age_leave_each_other_nothing_to_do():
    corrected = 0
    for seed in range(examples(300)):
        cluster = RandomCluster(seed, troubles=False)
        cluster.add_tiers(seed)
        corrected += len(plan_all_policies(cluster).moves)
        cluster.carry_out(plan_rebalance(cluster.to_snapshot(), now=NOW))
        assert plan_all_policies(cluster).moves == (), seed
        assert plan_rebalance(cluster.to_snapshot(), now=NOW).moves == (), seed
    assert corrected > 50
