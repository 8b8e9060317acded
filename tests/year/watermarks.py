"""What the simulated operator does about a disk above the high watermark, and what must come of it."""

from etcdmeta.commands.leftovers import DeleteLeftovers
from etcdmeta.model.disks import HIGH_WATERMARK, LOW_WATERMARK
from etcdmeta.model.leftover_files_rules import find_listed_leftovers
from etcdmeta.placement import find_reliefs, plan_rebalance

MAX_ROUNDS = 3
"""The planner only estimates the sizes of shards, so one round of advice may not be enough."""


def follow_advice(cluster):
    """Acts on the facts from which ``health`` makes its advice, until it has none."""
    for _ in range(MAX_ROUNDS):
        reliefs = find_reliefs(cluster.store.latest(), cluster.now())
        if not reliefs:
            return
        assert not any(relief.is_measuring for relief in reliefs), f"the reports are new, but: {reliefs}"
        assert all(relief.moves or relief.leftover_shards for relief in reliefs), f"no advice: {reliefs}"
        if any(relief.moves for relief in reliefs):
            _relieve_by_rebalance(cluster, [relief.node_id for relief in reliefs if relief.moves])
        for relief in reliefs:
            _delete_files(cluster, relief.node_id)
    too_full = {node: disk.fraction for node in cluster.up if (disk := cluster.disks[node]).fraction > HIGH_WATERMARK}
    assert not too_full, f"{MAX_ROUNDS} rounds of advice have not relieved {too_full}"


def _relieve_by_rebalance(cluster, nodes):
    cluster.apply(plan_rebalance(cluster.store.latest(), now=cluster.now()))
    cluster.counts["rebalances for a disk"] += 1
    again = plan_rebalance(cluster.store.latest(), now=cluster.now())
    for node in nodes:
        disk = cluster.disks[node]
        assert disk.fraction > HIGH_WATERMARK, "the files of moved shards should still be there"
        left = disk.used_without_leftovers / disk.size
        assert left > LOW_WATERMARK / 2, f"the rebalance has emptied node {node} to {left:.0%}"
        moves = [move for move in again.moves if move.from_node == node]
        assert left > HIGH_WATERMARK or not moves, f"node {node} keeps {left:.0%}, but a second plan has {moves}"


def _delete_files(cluster, node):
    shard_ids = tuple(find_listed_leftovers(cluster.store.latest(), node))
    cluster.store.execute(DeleteLeftovers(node_id=node, epoch=1, shard_ids=shard_ids))
    cluster.counts["deletions of files"] += 1
    cluster.report()
