"""Node selectors together with zones, disks, weights, pools and running plans."""

import pytest

from etcdmeta.commands.group_maintenance import PrecreateShardGroups
from etcdmeta.commands.plan import StartPlan
from etcdmeta.model.durations import DAY
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.plans import Move, PlanKind
from etcdmeta.model.shares import find_shares, shares_of_a_shard
from etcdmeta.placement import (
    PlanDraft,
    choose_new_targets,
    find_underused_nodes,
    plan_decommission,
    plan_repair,
    plan_replacement,
    plan_replication,
)
from etcdmeta.placement.misplaced_copies import MISPLACED_OWNER_STAYS, NO_MATCHING_NODE, NO_ROOM_ON_MATCHING_NODES
from etcdmeta.placement.past_reliefs import find_relieved_nodes
from etcdmeta.records import keys
from tests.commands.conftest import MONDAY
from tests.placement.disks import NOON
from tests.placement.mixed_cluster import HDD, SSD, MixedCluster


def list_moves(draft):
    return [(move.shard_id, move.from_node, move.to_node) for move in draft.moves]


# --- New groups


@pytest.mark.parametrize(
    ("disks", "options", "copies"),
    [
        ("sssshh", {"replicas": 2}, [1, 1, 1, 1, 0, 0]),
        ("sshh", {"weights": [1, 3, 8, 8]}, [1, 3, 0, 0]),
        ("sshh", {"shards": 6}, [3, 3, 0, 0]),
        ("sshh", {"replicas": 2, "zones": "aabb"}, [1, 1, 0, 0]),  # the selector counts more than the zones
        ("shhh", {"replicas": 2, "zones": "aaab"}, [1, 0, 0, 1]),
        ("shhh", {"replicas": 2, "shards": 6}, [6, 2, 2, 2]),
        ("hhh", {}, [1, 1, 1]),
    ],
)
def test_a_new_group_is_divided_among_the_matching_nodes(disks, options, copies):
    cluster = MixedCluster(disks, **options)
    cluster.add_days([0])
    assert cluster.copies_on(0) == copies


@pytest.mark.parametrize(
    ("used", "copies"),
    [
        ([880, 100, 100, 100], [1, 1, 0, 0]),
        ([920, 100, 100, 880], [0, 1, 1, 0]),
        ([920, 100, 880, 100], [0, 1, 0, 1]),
        ([930, 100, 920, 920], [1, 1, 0, 0]),
    ],
)
def test_only_a_disk_above_the_high_watermark_sends_new_copies_to_other_nodes(used, copies):
    cluster = MixedCluster("sshh", replicas=2)
    for node, used_bytes in enumerate(used, 1):
        cluster.report_disk(node, used_bytes)
    cluster.add_days([0])
    assert cluster.copies_on(0) == copies


def test_a_matching_node_whose_copies_keep_failing_gets_none():
    cluster = MixedCluster("sshhs", replicas=2)
    cluster.add_shards([1, 3])
    cluster.change_node(2, copies_failed_at=NOON)
    assert list_moves(cluster.rebalance()) == [(10, 3, 5)]
    cluster.change_node(5, labels=HDD)
    cluster.add_days([0])
    assert cluster.copies_on(0)[:2] == [1, 0]


def test_a_group_that_needs_a_node_that_is_down_takes_a_matching_one():
    cluster = MixedCluster("hhs", replicas=2)
    for node in (2, 3):
        cluster.change_node(node, reports_liveness=True, joined_at=0, down_since=1)
    cluster.add_days([0])
    assert cluster.copies_on(0) == [1, 0, 1]


def test_a_policy_without_a_selector_uses_all_nodes_and_a_rebalance_agrees():
    cluster = MixedCluster("sshh", shards=1)
    cluster.add_database("logs", group_duration="1d")
    cluster.alter_policy("logs", shards_per_group=1)
    for database in ("metrics", "logs"):
        cluster.add_group(MONDAY, database)
    cluster.run_all_steps(PrecreateShardGroups(until=MONDAY + 8 * DAY - 1))
    assert cluster.loads() == [6, 6, 2, 2]
    assert list(find_shares(cluster.snapshot).values()) == pytest.approx([6, 6, 2, 2])
    assert cluster.rebalance().moves == ()


# --- Shares


def test_other_nodes_share_the_missing_copies_outside_the_zones_of_the_matching_ones():
    shares = shares_of_a_shard({1: 1, 2: 9, 3: 1, 4: 3}, {1: "a", 2: "a", 3: "b", 4: "b"}, 2, frozenset({2, 3, 4}))
    assert shares == pytest.approx({1: 1, 2: 0, 3: 0.25, 4: 0.75})


def test_only_a_matching_node_can_be_underused():
    cluster = MixedCluster("sshh")
    cluster.add_shards(*[[1]] * 8)
    assert find_underused_nodes(cluster.snapshot, NOON) == ((2, 0, 4),)


@pytest.mark.parametrize(("disks", "down"), [("sh", ()), ("shh", (1,))])
def test_no_node_is_underused_for_copies_that_levelling_would_not_give_it(disks, down):
    cluster = MixedCluster(disks, replicas=len(disks) - 1)
    cluster.add_shards(*[[*down, 2]] * 8)
    for node in down:
        cluster.change_node(node, reports_liveness=True)
    assert find_underused_nodes(cluster.snapshot, NOON) == ()


# --- Rebalance


@pytest.mark.parametrize(("zones", "leaving"), [("bccab", 5), ("bccba", 4)])
def test_the_only_place_goes_to_the_copy_in_its_zone(zones, leaving):
    cluster = MixedCluster("shhhh", replicas=2, zones=zones)
    cluster.add_shards([4, 5])
    draft = cluster.rebalance()
    assert list_moves(draft) == [(10, leaving, 1)]
    assert draft.left_out == ((10, NO_MATCHING_NODE),)


def test_the_zones_take_no_copy_off_the_matching_nodes():
    cluster = MixedCluster("sshh", replicas=2, zones="aabb")
    cluster.add_shards([1, 2], [1, 3])
    assert list_moves(cluster.rebalance()) == [(20, 3, 2)]


@pytest.mark.parametrize("disks", ["shs", "shh"])
def test_the_misplaced_copy_is_the_one_that_leaves_a_shared_zone(disks):
    cluster = MixedCluster(disks, replicas=2, zones="aab")
    cluster.add_shards([1, 2])
    for node, used in {1: 100, 2: 100, 3: 800}.items():
        cluster.report_disk(node, used, database=0)
    assert list_moves(cluster.rebalance()) == [(10, 2, 3)]


def test_a_selector_that_no_node_matches_does_not_scatter_the_shards():
    cluster = MixedCluster("sh", selector={"disk": "sdd"})
    cluster.add_shards(*[[1]] * 8)
    assert cluster.rebalance().moves == ()
    assert find_underused_nodes(cluster.snapshot, NOON) == ()


def test_the_hot_copy_gets_the_room_before_a_backfilled_one():
    cluster = MixedCluster("sh", selector=HDD, shards=1, gate=True)
    hot, _ = cluster.add_days([0, -1])
    cluster.alter_policy(node_selector=SSD)
    cluster.report_disk(1, 640)
    cluster.report_disk(2, 150)
    assert list_moves(cluster.rebalance()) == [(hot.shards[0].id, 2, 1)]


def test_the_newest_misplaced_copies_get_the_room_and_the_others_stay_where_they_are():
    cluster = MixedCluster("shh")
    cluster.add_shards(*[[2]] * 5)
    cluster.report_disk(1, 500)
    cluster.report_disk(2, 500)
    draft = cluster.rebalance()
    assert list_moves(draft) == [(40, 2, 1), (50, 2, 1)]
    assert dict(draft.left_out) == dict.fromkeys([10, 20, 30], NO_ROOM_ON_MATCHING_NODES)


def test_a_small_copy_still_moves_after_a_larger_one_found_no_room():
    """The hot shard comes first, and has half of its size. The precreated one is empty."""
    cluster = MixedCluster("sh", selector=HDD, shards=1)
    _, precreated = cluster.add_days([0, 1])
    cluster.alter_policy(node_selector=SSD)
    cluster.report_disk(1, 700)
    cluster.report_disk(2, 100)
    assert list_moves(cluster.rebalance()) == [(precreated.shards[0].id, 2, 1)]


def test_a_full_matching_node_does_not_hide_one_with_room():
    cluster = MixedCluster("ssh")
    cluster.add_shards([2], [3])
    for node, used in {1: 800, 2: 10, 3: 10}.items():
        cluster.report_disk(node, used)
    assert list_moves(cluster.rebalance()) == [(20, 3, 2)]


def test_a_misplaced_copy_on_a_draining_node_is_left_to_the_drain():
    cluster = MixedCluster("sh")
    cluster.add_shards([2])
    cluster.change_node(2, state="draining")
    draft = cluster.rebalance()
    assert (draft.moves, draft.left_out) == ((), ((10, MISPLACED_OWNER_STAYS),))


def test_the_copies_for_which_too_few_nodes_match_are_levelled_among_the_others():
    cluster = MixedCluster("shh", replicas=2)
    cluster.add_shards(*[[1, 2]] * 6)
    assert cluster.rebalance().after == {1: 6, 2: 3, 3: 3}


def test_the_hot_copies_are_levelled_among_the_matching_nodes():
    cluster = MixedCluster("shh", shards=4, gate=True)
    cluster.add_days([0])
    cluster.change_node(2, labels=SSD)
    cluster.carry_out(cluster.rebalance())
    assert cluster.copies_on(0) == [2, 2, 0]


@pytest.mark.parametrize(("second_disk", "target"), [(100, 2), (950, 3)])
def test_a_full_disk_is_relieved_to_other_nodes_only_if_no_matching_one_has_room(second_disk, target):
    cluster = MixedCluster("ssh")
    cluster.add_shards(*[[1]] * 10)
    for node, used in {1: 930, 2: second_disk, 3: 0}.items():
        cluster.report_disk(node, used)
    assert {move.to_node for move in cluster.rebalance().moves} == {target}


@pytest.mark.parametrize(("selector", "relieved"), [(SSD, {1}), (HDD, set())])
def test_a_relief_is_not_remembered_for_shards_that_would_be_misplaced_on_the_node(selector, relieved):
    cluster = MixedCluster("sh", selector=selector)
    cluster.add_shards(*[[1]] * 10)
    cluster.report_disk(1, 930)
    draft = cluster.rebalance()
    plan_id = cluster.store(draft)
    cluster.put(keys.plan(plan_id), cluster.snapshot.plan(plan_id).model_copy(update={"state": "done"}))
    cluster.carry_out(draft)
    cluster.report_disk(1, 300)
    assert find_relieved_nodes(cluster.snapshot, NOON) == relieved
    assert cluster.rebalance().moves == ()


# --- Other plans


@pytest.mark.parametrize(("used", "target"), [(870, 2), (920, 3)])
def test_a_drain_passes_over_a_matching_node_only_above_the_high_watermark(used, target):
    cluster = MixedCluster("ssh")
    cluster.add_shards([1])
    cluster.report_disk(2, used, database=0)
    assert list_moves(plan_decommission(cluster.snapshot, [1])) == [(10, 1, target)]


def test_of_two_full_nodes_a_drain_takes_the_matching_one():
    cluster = MixedCluster("shs")
    cluster.add_shards([1])
    for node in (2, 3):
        cluster.report_disk(node, 920, database=0)
    assert list_moves(plan_decommission(cluster.snapshot, [1])) == [(10, 1, 3)]


def test_a_drain_gives_the_matching_nodes_their_parts_of_a_group():
    cluster = MixedCluster("ssshhh", shards=6)
    cluster.add_shards(*[[3]] * 4)
    cluster.add_days([0])
    cluster.carry_out(plan_decommission(cluster.snapshot, [1]))
    assert cluster.copies_on(0) == [0, 3, 3, 0, 0, 0]


def test_a_replacement_is_obeyed():
    cluster = MixedCluster("ssh")
    cluster.add_shards([1])
    assert list_moves(plan_replacement(cluster.snapshot, 1, 3)) == [(10, 1, 3)]


@pytest.mark.parametrize(("disks", "move"), [("shs", (10, 2, 3)), ("sss", (10, 0, 2)), ("shh", (10, 0, 2))])
def test_a_failed_copy_is_made_again_on_its_node_unless_it_is_misplaced_and_has_a_place(disks, move):
    cluster = MixedCluster(disks, replicas=2)
    cluster.add_shards([1, ShardOwner(node_id=2, status="failed")])
    assert list_moves(plan_repair(cluster.snapshot)) == [move]


@pytest.mark.parametrize(("used", "failed_at"), [(930, 0), (100, NOON)])
def test_a_failed_misplaced_copy_goes_to_no_matching_node_that_is_full_or_failing(used, failed_at):
    cluster = MixedCluster("shs", replicas=2)
    cluster.add_shards([1, ShardOwner(node_id=2, status="failed")])
    cluster.change_node(3, copies_failed_at=failed_at)
    cluster.report_disk(3, used, database=0)
    assert list_moves(plan_repair(cluster.snapshot)) == [(10, 0, 2)]


def test_a_failed_misplaced_copy_leaves_the_free_node_to_a_missing_one():
    cluster = MixedCluster("shs", replicas=3)
    cluster.add_shards([1, ShardOwner(node_id=2, status="failed")])
    assert list_moves(plan_repair(cluster.snapshot)) == [(10, 0, 3), (10, 0, 2)]


def test_a_misplaced_copy_is_the_first_surplus_one():
    cluster = MixedCluster("hss", replicas=2, zones="abb")
    cluster.add_shards([1, 2, 3])
    assert list_moves(plan_replication(cluster.snapshot)) == [(10, 1, 0)]


@pytest.mark.parametrize(
    ("disks", "zones", "new_target"),
    [
        ("sshhs", "abcde", 5),
        ("sshhs", "abcda", 5),  # it shares a zone with the other copy
        ("sshhh", "abcde", 0),  # another misplaced copy would be no gain
    ],
)
def test_a_rebalance_whose_target_leaves_takes_another_matching_node_or_none(disks, zones, new_target):
    cluster = MixedCluster(disks, replicas=2, zones=zones)
    cluster.add_shards([1, 3])
    draft = cluster.rebalance()
    assert list_moves(draft) == [(10, 3, 2)]
    plan_id = cluster.store(draft)
    cluster.run(StartPlan(plan_id=plan_id))
    cluster.change_node(2, state="draining")
    assert choose_new_targets(cluster.snapshot, plan_id) == {0: new_target}


@pytest.mark.parametrize("kind", [PlanKind.DECOMMISSION, PlanKind.REPAIR])
def test_a_drain_or_repair_whose_last_matching_target_leaves_takes_another_node(kind):
    """A repair also replaces owners that are live but unreachable, so it may find the old copy intact."""
    cluster = MixedCluster("ssh")
    cluster.add_shards([1])
    subjects = (1,) if kind == PlanKind.DECOMMISSION else ()
    plan_id = cluster.store(PlanDraft(kind, (Move(10, 1, 2),), subjects))
    cluster.run(StartPlan(plan_id=plan_id))
    cluster.change_node(2, state="draining")
    assert choose_new_targets(cluster.snapshot, plan_id) == {0: 3}
