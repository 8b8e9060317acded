"""Placement on disks that fill."""

import pytest

from etcdmeta.model.durations import DAY, MINUTE
from etcdmeta.model.plans import MovePlan
from etcdmeta.placement import find_reliefs, find_underused_nodes, plan_decommission, plan_rebalance
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_moves
from etcdmeta.records.transaction import Put
from tests.placement.disks import NOON, Cluster
from tests.sizes import soak


@pytest.mark.parametrize(
    ("used", "zones", "replicas", "copies"),
    [
        ([850, 100, None], "", 1, [1, 1, 1]),
        ([851, 100, None], "", 1, [0, 1, 1]),
        ([880, 860, 100], "", 2, [0, 1, 1]),  # the emptier one of the two
        ([880, 860, 870], "", 1, [1, 1, 1]),
        ([910, 860, 870], "", 1, [0, 1, 1]),
        ([910, 920, 930], "", 1, [1, 1, 1]),
        ([100, 100, 860, 870], "aabb", 2, [1, 1, 1, 1]),  # the spread over the zones counts more …
        ([100, 100, 910, 920], "aabb", 2, [1, 1, 0, 0]),  # … up to the high watermark
    ],
)
def test_new_groups_avoid_nodes_above_a_watermark(used, zones, replicas, copies):
    cluster = Cluster([1] * len(used), replicas=replicas, zones=zones)
    for node, amount in enumerate(used, 1):
        if amount is not None:
            cluster.report_disk(node, amount)
    cluster.add_days([0])
    assert cluster.copies_on(0) == copies


def with_full_node(*, replicas=1, others=(300, 300), gate=False, days=range(-23, 0)):
    """Node 1 is at 92 %, with 23 shards of 40 bytes. The others have disks that are three times as large."""
    cluster = Cluster([1, 1, 1], replicas=replicas, shards=3 // replicas, gate=gate)
    cluster.add_days(days)
    cluster.report_disk(1, 920)
    for node, used in enumerate(others, 2):
        cluster.report_disk(node, 3 * used, total=3000, database=920)
    return cluster


def moved_from(draft, node):
    return [move.shard_id for move in draft.moves if move.from_node == node]


def store_plan(cluster, draft, state):
    plan = MovePlan(id=1, kind=draft.kind, state=state, changed_at=NOON, moves=len(draft.moves), pages=1)
    cluster.write([Put(keys.plan_moves(1, 0), encode_moves(draft.moves))])
    cluster.put(keys.plan(1), plan)


def test_a_rebalance_relieves_a_node_to_the_low_watermark_and_later_ones_leave_it_alone():
    cluster = with_full_node()
    draft = plan_rebalance(cluster.snapshot, now=NOON)
    moved = moved_from(draft, 1)
    assert len(moved) == len(draft.moves) == 2
    (relief,) = find_reliefs(cluster.snapshot, NOON)
    assert (relief.node_id, relief.moves, relief.leftover_shards, relief.is_enough) == (1, 2, 0, True)

    def assert_settled(now=NOON):
        assert plan_rebalance(cluster.snapshot, now=now).moves == ()

    store_plan(cluster, draft, "running")
    assert_settled()
    assert [(relief.active_plan, relief.moves) for relief in find_reliefs(cluster.snapshot, NOON)] == [(1, 0)]
    cluster.carry_out(draft)
    assert_settled()
    store_plan(cluster, draft, "done")
    assert_settled(NOON + DAY // 2)  # the node has not listed the files
    cluster.list_leftovers(1, moved)
    cluster.report_disk(1, 920)
    assert_settled(NOON + 10 * MINUTE)
    assert [(relief.leftover_shards, relief.moves) for relief in find_reliefs(cluster.snapshot, NOON)] == [(2, 0)]
    cluster.list_leftovers(1, [])
    assert_settled()  # its report is older than the deletion
    cluster.report_disk(1, 840)
    assert_settled()
    assert find_reliefs(cluster.snapshot, NOON) == ()


def test_a_further_plan_follows_if_the_deletion_has_not_freed_enough():
    cluster = with_full_node()
    draft = plan_rebalance(cluster.snapshot, now=NOON)
    cluster.carry_out(draft)
    store_plan(cluster, draft, "done")
    cluster.list_leftovers(1, [])
    cluster.report_disk(1, 910)
    assert len(moved_from(plan_rebalance(cluster.snapshot, now=NOON), 1)) == 2


@pytest.mark.parametrize(
    ("others", "replicas", "moves", "is_enough"),
    [((860, 860), 1, 1, True), soak((895, 895), 1, 0, False), ((300, 300), 3, 0, False)],
    ids=["little room", "no room", "every node has every shard"],
)
def test_relief_never_takes_another_node_above_the_high_watermark(others, replicas, moves, is_enough):
    cluster = with_full_node(others=others, replicas=replicas)
    assert len(plan_rebalance(cluster.snapshot, now=NOON).moves) == moves
    assert [(relief.moves, relief.is_enough) for relief in find_reliefs(cluster.snapshot, NOON)] == [(moves, is_enough)]


@pytest.mark.parametrize(("gate", "copies"), [(True, 0), (False, 1)])
def test_relief_takes_the_shards_that_still_grow_if_that_is_safe(gate, copies):
    cluster = with_full_node(gate=gate, days=range(-21, 2))
    cluster.carry_out(plan_rebalance(cluster.snapshot, now=NOON))
    assert cluster.copies_on(0)[0] == cluster.copies_on(1)[0] == copies


@pytest.mark.parametrize(("database", "moves"), [(10, 0), (46, 10)])
def test_a_node_is_not_emptied_because_of_other_files(database, moves):
    cluster = with_full_node()
    cluster.report_disk(1, 920, database=database)
    assert len(moved_from(plan_rebalance(cluster.snapshot, now=NOON), 1)) == moves


@pytest.mark.parametrize(("used", "shards"), [(300, 7), (790, 8), soak(890, 8)])
def test_levelling_fills_a_small_disk_beyond_three_quarters_only_from_disks_that_are_as_full(used, shards):
    """Each shard takes a tenth of the small disk."""
    cluster = Cluster([1, 1])
    cluster.add_days(range(-30, 0))
    for node in (1, 2):
        cluster.report_disk(node, used, database=300)
    cluster.report_disk(cluster.add_node(), 0, total=100)
    assert plan_rebalance(cluster.snapshot, now=NOON).after[3] == shards


@pytest.mark.parametrize(("used", "is_refilled"), [soak(830, False), soak(780, False), (745, False), (400, True)])
def test_a_relieved_node_gets_no_shards_back_while_its_disk_is_the_fullest(used, is_refilled):
    """The hot shards that filled it may be far larger than the estimate. Only real room justifies their return."""
    cluster = Cluster([1, 1], shards=6, gate=True)
    cluster.add_days(range(-10, 0))
    cluster.add_node()
    for node in (1, 2):
        cluster.report_disk(node, 700)
    cluster.report_disk(3, 920)
    cluster.add_days([0])
    cluster.report_disk(3, used, database=0)
    assert bool(find_underused_nodes(cluster.snapshot, NOON)) == is_refilled
    cluster.carry_out(plan_rebalance(cluster.snapshot, now=NOON))
    assert (cluster.loads()[2] > 0) == is_refilled


def test_a_nearly_full_node_does_not_keep_shards_from_one_with_room():
    cluster = Cluster([1])
    cluster.add_days(range(-20, 0))
    cluster.report_disk(1, 200)
    cluster.report_disk(cluster.add_node(), 800, database=0)
    cluster.report_disk(cluster.add_node(), 0)
    assert plan_rebalance(cluster.snapshot, now=NOON).after == {1: 10, 2: 0, 3: 10}


@pytest.mark.parametrize(("used", "database"), [(700, 3), (700, None), (800, 3), (800, None)])
def test_other_files_on_a_shared_disk_are_not_taken_for_shards(used, database):
    cluster = Cluster([1, 1])
    cluster.add_days(range(-3, 0))
    cluster.add_node()
    for node in (1, 2, 3):
        cluster.report_disk(node, used, database=database)
    assert [node.node_id for node in find_underused_nodes(cluster.snapshot, NOON)] == [3]
    assert plan_rebalance(cluster.snapshot, now=NOON).after == {1: 2, 2: 2, 3: 2}


def test_a_drain_fills_a_small_disk_only_to_the_low_watermark():
    cluster = Cluster([1, 1, 1])
    cluster.add_days(range(-10, 0))
    cluster.report_disk(1, 100)
    cluster.report_disk(2, 100, total=150)
    cluster.report_disk(3, 100)
    assert plan_decommission(cluster.snapshot, [1]).after == {1: 0, 2: 12, 3: 18}


def test_a_relieved_node_is_not_refilled_if_the_size_of_the_database_is_unknown():
    cluster = Cluster([1, 1])
    cluster.add_days(range(-46, 0))
    for _ in range(2):
        for node, total in ((1, 1000), (2, 4000)):
            cluster.report_disk(node, 20 * cluster.loads()[node - 1], total=total, database=None)
        cluster.carry_out(plan_rebalance(cluster.snapshot, now=NOON))
        assert cluster.loads() == [42, 50]


def test_relief_moves_no_hot_shard_to_a_node_without_the_gate():
    cluster = with_full_node(gate=True, days=range(-21, 1))
    for node in (2, 3):
        cluster.change_node(node, uses_gate=False)
    cluster.carry_out(plan_rebalance(cluster.snapshot, now=NOON))
    assert cluster.copies_on(0) == [1, 1, 1]
    assert cluster.loads()[0] == 20


@pytest.mark.parametrize(("gate", "total", "moves"), [(True, 1000, 0), (True, 4000, 1), (False, 4000, 1)])
def test_the_only_shard_of_a_node_is_as_large_as_its_database(gate, total, moves):
    cluster = Cluster([1], gate=gate)
    cluster.add_days([0])
    cluster.report_disk(1, 920)
    cluster.report_disk(cluster.add_node(), 400, total=total, database=0)
    assert len(plan_rebalance(cluster.snapshot, now=NOON).moves) == moves


def test_a_hot_shard_stays_on_a_node_without_the_gate_if_its_move_would_not_be_enough():
    cluster = Cluster([1, 1])
    cluster.add_days(range(-21, 1))
    cluster.report_disk(1, 950)
    cluster.report_disk(2, 870)
    assert plan_rebalance(cluster.snapshot, now=NOON).moves == ()


def test_a_plan_whose_moves_were_already_made_leaves_no_files():
    cluster = with_full_node()
    draft = plan_rebalance(cluster.snapshot, now=NOON)
    cluster.carry_out(draft)
    cluster.list_leftovers(1, [])
    store_plan(cluster, draft, "done")
    cluster.report_disk(1, 920)
    assert [(relief.leftover_shards, relief.moves) for relief in find_reliefs(cluster.snapshot, NOON)] == [(0, 2)]


def test_shards_of_a_node_that_reports_no_disk_are_as_large_as_the_others():
    cluster = Cluster([1, 1])
    cluster.add_days(range(-20, 0))
    cluster.change_node(2, weight=9)
    cluster.report_disk(2, 700)
    assert plan_rebalance(cluster.snapshot, now=NOON).after == {1: 19, 2: 21}
