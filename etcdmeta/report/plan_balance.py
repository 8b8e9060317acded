"""How a plan changes the number of owners on each node and in each zone, and what that number should be."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from etcdmeta.model.node_preferences import TierLookup
from etcdmeta.model.plans import Move, MovePlan
from etcdmeta.model.shares import find_shares, weight_of
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement import measure_balance
from etcdmeta.placement.past_reliefs import find_relieved_nodes
from etcdmeta.report.disks import name_level, percent_used
from etcdmeta.report.items import Id, Item


class NodeBalanceItem(Item):
    """Number of owners on one node, before and after the plan.

    - ``host``, ``weight``: null if the node has no record.
    - ``share``: how many owners it should have, by the weights, zones, replicas and node selectors. Null if it takes
      no shards, and before the start of a plan that drains a node.
    - ``hotChange``: how many copies of hot shards it gains; negative if it loses them.
    - ``diskUsedPercent``, ``diskLevel``: as in `node list`.
    - ``wasRelieved``: a rebalance took shards off its full disk, so later ones do not fill it up to its share.

    All but ``before`` and ``after`` describe the present. The last five are null if the plan has ended.
    """

    node_id: Id
    host: str | None
    zone: str | None
    before: int
    after: int
    weight: float | None = None
    share: float | None = None
    hot_change: int | None = None
    disk_used_percent: int | None = None
    disk_level: str | None = None
    was_relieved: bool | None = None


class ZoneBalanceItem(Item):
    """Number of owners on all nodes of a zone, before and after the plan."""

    zone: str
    before: int
    after: int


class BalanceItem(Item):
    """Number of owners per node and zone, before and after the plan.

    ``least…`` and ``most…``: the smallest and the largest number on a node that takes shards.
    ``misplacedMoved``: how many misplaced copies the plan moves to matching nodes. Null if the plan has ended, or if no
    policy has a node selector.
    """

    nodes: list[NodeBalanceItem]
    zones: list[ZoneBalanceItem]
    least_before: int
    most_before: int
    least_after: int
    most_after: int
    misplaced_moved: int | None = None


def describe_balance(snapshot: Snapshot, plan: MovePlan, moves: Collection[Move], zone_label: str) -> BalanceItem:
    """``moves``: those of the plan. They are not read if it has ended."""
    nodes = [_describe_node(snapshot, plan, node_id, zone_label) for node_id in sorted({*plan.before, *plan.after})]
    if not plan.has_ended:
        nodes = _add_outlook(snapshot, nodes, _scale_shares(snapshot, plan, zone_label), moves)
    has_selectors = not plan.has_ended and any(snapshot.policies_with_node_selector())
    before = measure_balance(snapshot, plan.before, zone_label=zone_label)
    after = measure_balance(snapshot, plan.after, zone_label=zone_label)
    return BalanceItem(
        nodes=nodes,
        zones=[
            ZoneBalanceItem(
                zone=zone, before=before.owners_per_zone.get(zone, 0), after=after.owners_per_zone.get(zone, 0)
            )
            for zone in sorted({*before.owners_per_zone, *after.owners_per_zone})
        ],
        least_before=before.min_owners,
        most_before=before.max_owners,
        least_after=after.min_owners,
        most_after=after.max_owners,
        misplaced_moved=count_moves_to_matching_nodes(snapshot, moves) if has_selectors else None,
    )


def _describe_node(snapshot: Snapshot, plan: MovePlan, node_id: int, zone_label: str) -> NodeBalanceItem:
    node = snapshot.find_node(node_id)
    return NodeBalanceItem(
        node_id=node_id,
        host=None if node is None else node.host,
        zone=None if node is None else node.labels.get(zone_label),
        before=plan.before.get(node_id, 0),
        after=plan.after.get(node_id, 0),
        weight=None if node is None else weight_of(node),
    )


def _add_outlook(
    snapshot: Snapshot, nodes: Iterable[NodeBalanceItem], shares: Mapping[int, float], moves: Iterable[Move]
) -> list[NodeBalanceItem]:
    """Fills in the fields that only a plan has which has not ended."""
    hot_changes = count_hot_changes(snapshot, moves)
    relieved = find_relieved_nodes(snapshot, time.time_ns())
    completed = []
    for node in nodes:
        share, disk = shares.get(node.node_id), snapshot.disk_usage(node.node_id)
        outlook = {
            "share": None if share is None else round(share, 1),
            "hot_change": hot_changes[node.node_id],
            "disk_used_percent": None if disk is None else percent_used(disk),
            "disk_level": None if disk is None else name_level(disk),
            "was_relieved": node.node_id in relieved,
        }
        completed.append(node.model_copy(update=outlook))
    return completed


def _scale_shares(snapshot: Snapshot, plan: MovePlan, zone_label: str) -> dict[int, float]:
    """The shares of the plan's own total, which stay comparable with its counts when new groups are created."""
    shares = find_shares(snapshot, zone_label, among=plan.after, now=time.time_ns())
    if not shares.keys().isdisjoint(plan.subjects):
        return {}  # the shares change when the plan starts, because its subjects then stop taking shards
    planned_owners, present_owners = sum(plan.after[node_id] for node_id in shares), sum(shares.values())
    return {node_id: share * planned_owners / (present_owners or 1) for node_id, share in shares.items()}


def count_moves_to_matching_nodes(snapshot: Snapshot, moves: Iterable[Move]) -> int:
    """How many of these moves take a misplaced copy to a matching node."""
    unmatched_of = TierLookup(snapshot, time.time_ns()).find_unmatched
    pairs = ((move, unmatched_of(move.shard_id)) for move in moves if move.to_node)
    return sum(move.from_node in unmatched and move.to_node not in unmatched for move, unmatched in pairs)


def count_hot_changes(snapshot: Snapshot, moves: Iterable[Move]) -> Counter[int]:
    """By node id, how many copies of hot shards it gains. The number is negative if it loses more."""
    now = time.time_ns()
    groups = (policy.group_at(now) for database in snapshot.databases() for policy in database.policies())
    hot_shards = {shard.id for group in groups if group is not None for shard in group.shards}
    changes: Counter[int] = Counter()
    for move in moves:
        if move.shard_id in hot_shards:
            changes[move.to_node] += 1
            changes[move.from_node] -= 1
    del changes[0]  # it stands for a move without a target, or without an old owner
    return changes
