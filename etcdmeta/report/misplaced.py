"""Why copies are misplaced, and what would move them: for `shard status` and `shard explain`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Final

from etcdmeta.model.disks import LOW_WATERMARK, levelling_limit
from etcdmeta.model.entities import Node
from etcdmeta.model.health import Health, OwnerDetails, ShardStatus, count_alike, count_kinds
from etcdmeta.model.labels import show_label, show_node_selector
from etcdmeta.model.names import format_policy, list_some, name_nodes
from etcdmeta.model.node_preferences import TierLookup
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.tiering import find_groups_expiring_soon
from etcdmeta.placement.disk_forecast import SizeEstimates
from etcdmeta.placement.past_reliefs import find_relieved_nodes
from etcdmeta.report.advice import Advice, find_target_nodes

_REBALANCE: Final = Advice("etcdmeta plan rebalance", "moves misplaced copies")
_SEE_HEALTH: Final = Advice("etcdmeta health", "gives the cause if the move is overdue")


class _MatchingNodes:
    """Says which matching nodes could take a misplaced copy, by the rules of `etcdmeta.placement.misplaced_copies`.

    For an old shard, the rules of `etcdmeta.placement.tiering` apply. It reads no other shard.
    So if a size is not reported, its estimate can differ from the planner's.
    """

    def __init__(self, snapshot: Snapshot, now: int) -> None:
        self._snapshot, self._now = snapshot, now
        self._tiers = TierLookup(snapshot, now)
        self._estimates = SizeEstimates(snapshot)

    def is_old(self, status: ShardStatus) -> bool:
        """Whether the shard is one for the service ``tiering``, and not for a rebalance."""
        tier = self._tiers.of_shard(status.shard_id)
        return tier is not None and tier.is_old

    def find_obstacles(self, status: ShardStatus, owner: OwnerDetails) -> dict[int, str]:
        """Returns for each matching node that is not an owner why it cannot take this copy, or "" if it can."""
        snapshot = self._snapshot
        taken = self._tiers.find_unmatched(status.shard_id).union(other.node_id for other in status.owners)
        size = snapshot.shard_size(status.shard_id) or self._estimates.size_of(status.shard_id) or 0
        free = [node for node in snapshot.nodes() if node.id not in taken]
        if self.is_old(status):
            return {node.id: self._find_obstacle_for_tiering(node, size) for node in free}
        limit = levelling_limit(snapshot.disk_usage(owner.node_id))
        return {node.id: self._find_obstacle_for_rebalance(node, size, limit) for node in free}

    def can_take_copy(self, status: ShardStatus) -> bool:
        """Whether a rebalance would move a misplaced copy of the shard."""
        movable = (owner for owner in status.owners if owner.misplaced and _can_move(self._snapshot, owner))
        return any("" in self.find_obstacles(status, owner).values() for owner in movable)

    def depends_on_owners(self, status: ShardStatus) -> bool:
        """Whether a shard that has other matching owners could get another answer from `can_take_copy`."""
        misplaced = next(owner for owner in status.owners if owner.misplaced)
        free = self.find_obstacles(status, misplaced)
        of_all = self.find_obstacles(status._replace(owners=()), misplaced)
        return bool(free) and "" in of_all.values()

    def _find_obstacle_for_tiering(self, node: Node, size: int) -> str:
        maintenance = "in maintenance" if node.is_in_maintenance(self._now) else ""
        return self._find_fault(node) or maintenance or self._find_lack_of_room(node, size, LOW_WATERMARK)

    def _find_obstacle_for_rebalance(self, node: Node, size: int, limit: float) -> str:
        relief = "an earlier rebalance had to relieve its disk" if node.id in self._relieved_nodes else ""
        return self._find_fault(node) or relief or self._find_lack_of_room(node, size, limit)

    def _find_fault(self, node: Node) -> str:
        capabilities = self._snapshot.capabilities(node.id)
        if not node.takes_shards:
            return str(node.state)
        if not capabilities.is_up:
            return "down"
        if capabilities.impairment:
            return capabilities.impairment.summary
        if node.copies_failed_at:
            return "copies to it have failed within the last hour"
        return ""

    def _find_lack_of_room(self, node: Node, size: int, limit: float) -> str:
        disk = self._snapshot.disk_usage(node.id)
        if disk is not None and disk.used_bytes + size > limit * disk.total_bytes:
            return f"its disk would be more than {100 * limit:.0f} % full"
        return ""

    @cached_property
    def _relieved_nodes(self) -> set[int]:
        return find_relieved_nodes(self._snapshot, self._now)


def _can_move(snapshot: Snapshot, owner: OwnerDetails) -> bool:
    """Whether a rebalance may take the copy from this owner."""
    is_active = owner.record.is_replica and owner.is_up
    return is_active and snapshot.node(owner.node_id).takes_shards


def _is_healthy_but_misplaced(status: ShardStatus) -> bool:
    return bool(status.misplaced) and status.health is Health.OK


# --- shard status


def advise_on_misplaced(snapshot: Snapshot, statuses: Sequence[ShardStatus], now: int) -> list[Advice]:
    """Return the step that moves misplaced copies of the healthy shards, or the one that says why they stay."""
    samples = [status for status, _ in count_kinds(statuses) if _is_healthy_but_misplaced(status)]
    if not samples or any(plan.is_active for plan in snapshot.plans()):
        return []
    nodes = _MatchingNodes(snapshot, now)
    recent = [status for status in samples if not nodes.is_old(status)]
    if not recent:
        return [Advice(f"etcdmeta shard explain {samples[0].shard_id}", "says whether this old shard will move")]
    if any(map(nodes.can_take_copy, recent)):
        return [_REBALANCE]
    # Shards of one kind can be on different nodes, and the only one with room may own the sample.
    if any(map(nodes.depends_on_owners, recent)):
        alike = (status for status, _ in count_alike(statuses) if _is_healthy_but_misplaced(status))
        if any(nodes.can_take_copy(status) for status in alike if not nodes.is_old(status)):
            return [_REBALANCE]
    return [Advice(f"etcdmeta shard explain {recent[0].shard_id}", "says why a copy stays misplaced")]


def are_matching_targets_in_shared_zone(snapshot: Snapshot, status: ShardStatus, now: int) -> bool:
    """Whether the shard's policy has a selector, and all matching nodes that can take a copy are in its shared zone."""
    unmatched = TierLookup(snapshot, now).find_unmatched(status.shard_id)
    if not unmatched or status.misplaced:
        return False
    return all(snapshot.node(node).zone() == status.shared_zone for node in find_target_nodes(snapshot) - unmatched)


# --- shard explain


def advise_on_misplaced_shard(snapshot: Snapshot, status: ShardStatus, now: int) -> list[Advice]:
    """Return what moves the misplaced copies of a healthy shard. Another step deals with an owner that cannot move."""
    if not _is_healthy_but_misplaced(status):
        return []
    nodes = _MatchingNodes(snapshot, now)
    if nodes.is_old(status):
        return [] if _expires_soon(snapshot, status, now) else [_SEE_HEALTH]
    if nodes.can_take_copy(status):
        return [_REBALANCE]
    if not any(owner.misplaced and _can_move(snapshot, owner) for owner in status.owners):
        return []
    remark = (
        "To move the copy, start or label a matching node with room, and rebalance; or change the policy's --nodes."
    )
    return [Advice(remark=remark)]


def _expires_soon(snapshot: Snapshot, status: ShardStatus, now: int) -> bool:
    return status.group_id in find_groups_expiring_soon(snapshot.policy(status.database, status.policy), now)


def explain_misplaced(snapshot: Snapshot, status: ShardStatus, now: int) -> Iterator[str]:
    """Say which labels the node of each misplaced copy lacks, and where the copies could go."""
    misplaced = [owner for owner in status.owners if owner.misplaced]
    if not misplaced:
        return
    nodes = _MatchingNodes(snapshot, now)
    settings, is_old = snapshot.policy(status.database, status.policy).record, nodes.is_old(status)
    policy, selector = format_policy(status.database, status.policy), settings.selector_of(is_old=is_old)
    age = f" for groups older than {settings.move_after.influxql()}" if is_old else ""
    yield f"{policy} prefers the nodes with {show_node_selector(selector)}{age}. This does not affect its health."
    for owner in misplaced:
        differences = _describe_differences(snapshot.node(owner.node_id), selector)
        yield f"The copy on n{owner.node_id} is misplaced: that node has {differences}."
    if is_old and _expires_soon(snapshot, status, now):
        yield "The group expires soon, so it does not move by itself."
        return
    if is_old:
        yield (
            "The service tiering moves such a copy when all owners are active on nodes that work, and that are "
            "neither draining nor in maintenance."
        )
    elif not all(_can_move(snapshot, owner) for owner in misplaced):
        yield "A rebalance moves only active copies, from nodes that are up and not draining."
    yield _describe_obstacles(nodes.find_obstacles(status, misplaced[0]))


def _describe_differences(node: Node, selector: Mapping[str, str]) -> str:
    """Return how the node differs from the selector, as in ``disk=hdd and no label rack``."""
    different = [name for name, value in selector.items() if node.labels.get(name) != value]
    return " and ".join(
        show_label(name, node.labels[name]) if name in node.labels else f"no label {name}" for name in different
    )


def _describe_obstacles(obstacles: Mapping[int, str]) -> str:
    if free := [node_id for node_id, obstacle in obstacles.items() if not obstacle]:
        return f"Matching nodes that can take a copy: {name_nodes(free)}."
    if not obstacles:
        return "No further node matches, and enough copies come first."
    named = list_some([f"n{node_id} ({obstacle})" for node_id, obstacle in obstacles.items()])
    return f"No matching node can take a copy now: {named}."
