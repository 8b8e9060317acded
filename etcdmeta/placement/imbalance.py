"""What a rebalance would help with, for the screens: nodes above the high watermark, and nodes with too few shards."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence, Set
from typing import Final, NamedTuple

from etcdmeta.model.disks import HIGH_WATERMARK, DiskLevel, level_of
from etcdmeta.model.entities import DiskUsage, Node
from etcdmeta.model.node_preferences import NodePreferences, count_owners_by_pool
from etcdmeta.model.shares import find_shares, has_too_many, weight_of
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement.disk_forecast import count_leftover_shards, has_room_for_mean_shard, is_measuring
from etcdmeta.placement.layout import ClusterLayout
from etcdmeta.placement.past_reliefs import find_relieved_nodes
from etcdmeta.placement.rebalance import add_relief

UNDERUSED_PART: Final = 0.5
"""A node with less than this part of its share is underused."""
_MIN_MISSING_SHARDS: Final = 2


class Relief(NamedTuple):
    """What would bring a node back from above the high watermark.

    - ``leftover_shards``: for how many shards it has files that wait for their deletion.
    - ``active_plan``: the id of a plan that is moving shards away from it, or 0.
    - ``moves``: how many shards a rebalance would move away now.
    - ``is_enough``: these three together are expected to bring it to the high watermark or below.
    - ``is_measuring``: its files have changed since it measured, so a rebalance waits for its next report.
    """

    node_id: int
    disk: DiskUsage
    leftover_shards: int
    active_plan: int
    moves: int
    is_enough: bool
    is_measuring: bool


def find_reliefs(snapshot: Snapshot, now: int) -> tuple[Relief, ...]:
    """One for each live node above the high watermark. If there is any, this reads the owners of all shards."""
    disks = {
        node.id: disk
        for node in snapshot.nodes()
        if (disk := snapshot.disk_usage(node.id)) and level_of(disk) is DiskLevel.ABOVE_HIGH
        if snapshot.is_live(node.id)
    }
    if not disks:
        return ()
    layout = ClusterLayout(snapshot, now=now)
    active = layout.active_plans
    plans = {
        change.removed: active.busy_shards[shard_id]
        for shard_id, changes in active.changes.items()
        for change in changes
    }
    needs_moves = {node for node in disks if layout.disks.final_fraction(node) > HIGH_WATERMARK}
    if needs_moves:
        add_relief(layout)
    moves = Counter(move.from_node for move in layout.moves if move.from_node in needs_moves)
    leftovers = count_leftover_shards(snapshot, disks, now)
    return tuple(
        Relief(
            node_id=node,
            disk=disk,
            leftover_shards=leftovers[node],
            active_plan=plans.get(node, 0),
            moves=moves[node],
            is_enough=layout.disks.final_fraction(node) <= HIGH_WATERMARK,
            is_measuring=is_measuring(snapshot, node),
        )
        for node, disk in disks.items()
    )


class UnderusedNode(NamedTuple):
    """``share``: how many shards the node should own."""

    node_id: int
    owners: int
    share: float


def find_underused_nodes(snapshot: Snapshot, now: int) -> tuple[UnderusedNode, ...]:
    """The nodes that have far less than their share, and that a rebalance can give shards. This reads no shard.

    There are none while a plan is active, because it changes the numbers. A node in maintenance at ``now`` is left out.
    """
    if any(plan.is_active for plan in snapshot.plans()):
        return ()
    owners, shares = snapshot.owner_counts(), find_shares(snapshot, now=now)
    nodes = [node for node in snapshot.nodes() if node.takes_shards and snapshot.capabilities(node.id).is_up]
    found = []
    for node in nodes:
        count, share = owners.get(node.id, 0), shares[node.id]
        if count >= UNDERUSED_PART * share or share - count < _MIN_MISSING_SHARDS:
            continue
        if snapshot.capabilities(node.id).takes_new_shards and not node.is_in_maintenance(now):
            found.append(UnderusedNode(node.id, count, share))
    if not found:
        return ()
    takers = _find_takers(snapshot, nodes, {node.node_id for node in found}, now) - find_relieved_nodes(snapshot, now)
    return tuple(node for node in found if node.node_id in takers)


def _find_takers(snapshot: Snapshot, nodes: Sequence[Node], candidates: Set[int], now: int) -> set[int]:
    """Returns the candidates that could take a shard from the fullest of the nodes with which a pool levels them."""
    weights = {node.id: weight_of(node) for node in nodes}
    takers = set()
    for unmatched, owners in count_owners_by_pool(snapshot, NodePreferences(snapshot.nodes()), now).items():
        if weights.keys() <= unmatched:
            continue  # A rebalance does not level a pool without matching nodes.
        for peers in (weights.keys() - unmatched, weights.keys() & unmatched):
            fullest = max(sorted(peers), key=lambda node: (owners[node] - 1) / weights[node], default=0)
            for node in peers & candidates:
                if not has_too_many(owners[fullest], weights[fullest], owners[node], weights[node]):
                    continue
                if has_room_for_mean_shard(snapshot, node, fullest, snapshot.owner_counts()[fullest]):
                    takers.add(node)
    return takers
