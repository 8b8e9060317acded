"""A rebalance does not undo a relief, although the shards are far larger than any plan can know."""

from collections import Counter

import pytest

from etcdmeta.commands.group import DeleteShardGroup
from etcdmeta.model.durations import DAY
from etcdmeta.placement import find_underused_nodes, plan_decommission, plan_rebalance
from etcdmeta.records import keys
from etcdmeta.store.command_methods import proposal_command
from tests.commands.conftest import MONDAY
from tests.placement.disks import NOON, Cluster
from tests.sizes import each_value_once, soak

SMALL = 1


class UnevenCluster(Cluster):
    """Node 1 has the smallest of three disks. ``sizes``: the bytes of each shard of a group, by its day."""

    def __init__(self, sizes, *, shards=6, large_disk=4000, knows_database=True):
        super().__init__([1, 1, 1], shards=shards, gate=True)
        self.add_days(sorted(sizes))
        self.sizes, self.knows_database = sizes, knows_database
        self.totals, self.other_files = {SMALL: 1000, 2: large_disk, 3: large_disk}, Counter()
        self.report_disks()

    def report_disks(self):
        for node, total in self.totals.items():
            database = sum(self.sizes[(group.start - MONDAY) // DAY] for group, _, _ in self.snapshot.shards_of(node))
            used = database + self.other_files[node]
            self.list_leftovers(node, [])
            self.report_disk(node, used, total=total, database=database if self.knows_database else None)

    def store_rebalance(self, state):
        draft = plan_rebalance(self.snapshot, now=NOON)
        plan_id = self.run(proposal_command(draft, "test")).result["plan_id"]
        self.put(keys.plan(plan_id), self.snapshot.plan(plan_id).model_copy(update={"state": state}))
        return draft

    def rebalance(self):
        """Stores a plan, moves its shards, and deletes the files that they leave. Returns the moves."""
        draft = self.store_rebalance("done")
        self.carry_out(draft)
        self.report_disks()
        return draft.moves

    def percent_used(self):
        return round(100 * self.snapshot.disk_usage(SMALL).fraction)


def small_days(count, size):
    return dict.fromkeys(range(-count - 1, -1), size)


LARGE_HOT_SHARDS = small_days(11, 30) | {0: 145}
LARGE_COLD_SHARDS = small_days(11, 25) | {-1: 200}
TWO_LARGE_GROUPS = small_days(11, 1) | {-1: 232, 0: 232}
TWO_LARGE_COLD_GROUPS = {day - 1: size for day, size in TWO_LARGE_GROUPS.items()}


LARGE_SHARDS = {
    "hot": LARGE_HOT_SHARDS,
    "cold": LARGE_COLD_SHARDS,
    "hot and cold": TWO_LARGE_GROUPS,
    "two cold": TWO_LARGE_COLD_GROUPS,
}


@pytest.mark.parametrize(
    ("kind", "large_disk", "knows_database"), each_value_once(tuple(LARGE_SHARDS), (4000, 1900), (True, False))
)
def test_a_relieved_disk_is_not_filled_again(kind, large_disk, knows_database):
    cluster = UnevenCluster(LARGE_SHARDS[kind], large_disk=large_disk, knows_database=knows_database)
    assert cluster.percent_used() == 95
    cluster.rebalance()
    assert cluster.percent_used() < 70, "the relief should free far more than it has estimated"
    assert cluster.rebalance() == ()


@pytest.mark.long
def test_the_relief_of_another_node_spares_a_relieved_one():
    cluster = UnevenCluster(LARGE_HOT_SHARDS)
    cluster.rebalance()
    cluster.totals[2] = round(cluster.snapshot.disk_usage(2).used_bytes / 0.95)
    cluster.report_disks()
    assert {(move.from_node, move.to_node) for move in cluster.rebalance()} == {(2, 3)}


@pytest.mark.parametrize(("drained", "targets"), [([2], {3}), ([2, 3], {SMALL})])
def test_a_drain_uses_a_relieved_node_only_if_no_other_has_room(drained, targets):
    cluster = UnevenCluster(TWO_LARGE_GROUPS)
    cluster.rebalance()
    assert {move.to_node for move in plan_decommission(cluster.snapshot, drained).moves} == targets


def test_shards_return_to_a_disk_that_was_enlarged():
    cluster = UnevenCluster(LARGE_HOT_SHARDS)
    cluster.rebalance()
    cluster.totals[SMALL] = 1300
    cluster.report_disks()
    cluster.rebalance()
    assert cluster.copies_on(0) == [2, 2, 2]


def test_shards_return_when_the_other_files_are_gone():
    cluster = UnevenCluster(small_days(3, 30) | {0: 100})
    cluster.other_files[SMALL] = 560
    cluster.report_disks()
    cluster.rebalance()
    cluster.rebalance()
    assert cluster.copies_on(0)[0] == 0
    cluster.other_files.clear()
    cluster.report_disks()
    cluster.rebalance()
    assert cluster.loads() == [8, 8, 8]
    assert cluster.copies_on(0) == [2, 2, 2]


@pytest.mark.long
def test_a_relief_is_forgotten_when_the_shards_that_it_moved_are_gone():
    cluster = UnevenCluster(LARGE_COLD_SHARDS)
    for group in {cluster.snapshot.group_of_shard(move.shard_id).id for move in cluster.rebalance()}:
        cluster.run(DeleteShardGroup(group_id=group))
    cluster.change_node(SMALL, weight=2)
    cluster.report_disks()
    assert SMALL in {move.to_node for move in cluster.rebalance()}


@pytest.mark.long
@pytest.mark.parametrize("state", [soak("proposed"), "aborted", "undone"])
def test_a_plan_is_no_relief_while_the_node_owns_its_shards(state):
    cluster = UnevenCluster(LARGE_HOT_SHARDS)
    assert cluster.store_rebalance(state).moves
    cluster.sizes = dict.fromkeys(cluster.sizes, 10)
    cluster.change_node(SMALL, weight=2)
    cluster.report_disks()
    assert SMALL in {move.to_node for move in cluster.rebalance()}


def test_shards_that_left_only_for_a_weight_return_with_the_weight():
    cluster = UnevenCluster({-1: 100, 0: 100})
    for weight, copies in ((0.01, 1), (1, 2)):
        cluster.change_node(SMALL, weight=weight)
        cluster.rebalance()
        assert cluster.copies_on(0)[0] == copies
    assert cluster.loads() == [4, 4, 4]


def test_a_relieved_node_counts_as_underused_only_if_a_rebalance_would_give_it_shards():
    cluster = UnevenCluster({0: 25}, shards=18)
    cluster.other_files[SMALL] = 800
    cluster.report_disks()
    cluster.rebalance()
    cluster.other_files[SMALL] = 620
    cluster.report_disks()
    assert cluster.loads()[0] < 3
    assert find_underused_nodes(cluster.snapshot, NOON) == ()
    assert cluster.rebalance() == ()

    cluster.other_files.clear()
    cluster.report_disks()
    assert [node.node_id for node in find_underused_nodes(cluster.snapshot, NOON)] == [SMALL]
    assert SMALL in {move.to_node for move in cluster.rebalance()}
