"""Where the shards are that take writes: after a rebalance, and while nodes are down."""

import pytest

from etcdmeta.model.durations import HOUR
from etcdmeta.placement import plan_rebalance
from etcdmeta.placement.new_groups import usable_nodes
from tests.commands.conftest import MONDAY, SimulatedCluster


@pytest.mark.parametrize(
    ("hours", "moved"), [(range(-6, 2), {-1, -2, -3, -4, -5, -6}), (range(3), {1, 2})], ids=["cold", "precreated"]
)
@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_rebalance_from_3_to_5_nodes_leaves_hot_shards(replicas, hours, moved):
    cluster = SimulatedCluster()
    cluster.add_nodes(3)
    cluster.add_database(replicas=replicas, group_duration="1h")
    for hour in sorted(hours, key=abs, reverse=True):
        cluster.add_group(MONDAY + hour * HOUR)
    cluster.add_nodes(2)
    draft = plan_rebalance(cluster.snapshot, now=MONDAY)
    assert {(cluster.snapshot.group_of_shard(move.shard_id).start - MONDAY) // HOUR for move in draft.moves} <= moved
    assert max(draft.after.values()) - min(draft.after.values()) <= 1
    if hours[0] < 0:  # the caller need not say what time it is
        starts = [
            cluster.snapshot.group_of_shard(move.shard_id).start for move in plan_rebalance(cluster.snapshot).moves
        ]
        assert max(starts) < MONDAY


def test_rebalance_spreads_hot_shards_if_there_are_no_others():
    cluster = SimulatedCluster()
    cluster.add_nodes(3)
    for name in "abcde":
        cluster.add_database(name)
        cluster.add_group(MONDAY, name)
    cluster.add_nodes(2)
    assert list(plan_rebalance(cluster.snapshot, now=MONDAY).after.values()) == [3] * 5


@pytest.mark.parametrize(
    ("down", "replicas", "usable"),
    [
        ((), 2, [1, 2, 3, 4]),
        ((2,), 1, [1, 3, 4]),
        ((3, 4), 2, [1, 2]),
        ((2, 3, 4), 2, [1, 4]),  # the emptiest node of another zone
        ((2,), 5, [1, 2, 3, 4]),
        ((1, 2, 3, 4), 1, [1, 2, 3, 4]),
    ],
)
def test_usable_nodes(down, replicas, usable):
    assert list(usable_nodes(dict(enumerate("aabb", 1)), down, replicas, {3: 9, 4: 1})) == usable
