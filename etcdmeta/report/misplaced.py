"""Why copies are misplaced, and whether a rebalance would move them: for `shard status` and `shard explain`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property

from etcdmeta.model.disks import levelling_limit
from etcdmeta.model.entities import Node
from etcdmeta.model.health import Health, OwnerDetails, ShardStatus
from etcdmeta.model.labels import show_label, show_node_selector
from etcdmeta.model.names import format_policy, list_some, name_nodes
from etcdmeta.model.node_preferences import NodePreferences
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement.disk_forecast import SizeEstimates
from etcdmeta.placement.past_reliefs import find_relieved_nodes
from etcdmeta.report.advice import Advice


class _Places:
    """Finds the matching nodes that could take a misplaced copy. Unlike the planner, it reads no other shard."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._preferences = NodePreferences(snapshot.nodes())
        self._estimates = SizeEstimates(snapshot)

    def find_obstacles(self, status: ShardStatus, owner: OwnerDetails) -> dict[int, str]:
        """Returns for each matching node that is not an owner why it cannot take this copy, or "" if it can."""
        snapshot = self._snapshot
        unmatched = self._preferences.find_unmatched(snapshot.policy(status.database, status.policy).record)
        taken = unmatched.union(other.node_id for other in status.owners)
        size = snapshot.shard_size(status.shard_id) or self._estimates.size_of(status.shard_id) or 0
        limit = levelling_limit(snapshot.disk_usage(owner.node_id))
        return {node.id: self._find_obstacle(node, size, limit) for node in snapshot.nodes() if node.id not in taken}

    def has_place(self, status: ShardStatus) -> bool:
        """Whether a rebalance would move a misplaced copy of the shard."""
        movable = (owner for owner in status.owners if owner.misplaced and self.can_move(owner))
        return any("" in self.find_obstacles(status, owner).values() for owner in movable)

    def can_move(self, owner: OwnerDetails) -> bool:
        """Whether a rebalance may take the copy from this owner."""
        is_active = owner.record.is_replica and owner.is_up
        return is_active and self._snapshot.node(owner.node_id).takes_shards

    def _find_obstacle(self, node: Node, size: int, limit: float) -> str:
        capabilities, disk = self._snapshot.capabilities(node.id), self._snapshot.disk_usage(node.id)
        if not node.takes_shards:
            return str(node.state)
        if not capabilities.is_up:
            return "down"
        if capabilities.impairment:
            return capabilities.impairment.summary
        if node.id in self._relieved_nodes:
            return "an earlier rebalance had to relieve its disk"
        if disk is not None and disk.used_bytes + size > limit * disk.total_bytes:
            return f"its disk would be more than {100 * limit:.0f} % full"
        return ""

    @cached_property
    def _relieved_nodes(self) -> set[int]:
        return find_relieved_nodes(self._snapshot)


def advise_on_misplaced(snapshot: Snapshot, statuses: Iterable[ShardStatus]) -> list[Advice]:
    """Return the step that moves misplaced copies of these healthy shards, or the one that says why they stay."""
    misplaced = [status for status in statuses if status.misplaced and status.health is Health.OK]
    if not misplaced or any(plan.is_active for plan in snapshot.plans()):
        return []
    return advise_rebalance(snapshot, misplaced) or [
        Advice(f"etcdmeta shard explain {misplaced[0].shard_id}", "says why a copy stays misplaced")
    ]


def advise_rebalance(snapshot: Snapshot, statuses: Iterable[ShardStatus]) -> list[Advice]:
    """Return that step if a misplaced copy of any of these shards has a place; otherwise nothing."""
    places = _Places(snapshot)
    if any(map(places.has_place, statuses)):
        return [Advice("etcdmeta plan rebalance", "moves misplaced copies")]
    return []


def explain_misplaced(snapshot: Snapshot, status: ShardStatus) -> Iterator[str]:
    """Say which labels the node of each misplaced copy lacks, and where the copies could go."""
    misplaced = [owner for owner in status.owners if owner.misplaced]
    if not misplaced:
        return
    selector = snapshot.policy(status.database, status.policy).node_selector
    policy = format_policy(status.database, status.policy)
    yield f"{policy} prefers the nodes with {show_node_selector(selector)}. This does not affect its health."
    for owner in misplaced:
        differences = _describe_differences(snapshot.node(owner.node_id), selector)
        yield f"The copy on n{owner.node_id} is misplaced: that node has {differences}."
    yield _describe_places(_Places(snapshot).find_obstacles(status, misplaced[0]))


def _describe_differences(node: Node, selector: Mapping[str, str]) -> str:
    """``disk=hdd and no label rack``."""
    different = [name for name, value in selector.items() if node.labels.get(name) != value]
    return " and ".join(
        show_label(name, node.labels[name]) if name in node.labels else f"no label {name}" for name in different
    )


def _describe_places(obstacles: Mapping[int, str]) -> str:
    if free := [node_id for node_id, obstacle in obstacles.items() if not obstacle]:
        return f"Matching nodes that can take a copy: {name_nodes(free)}."
    if not obstacles:
        return (
            "No further node matches, and enough copies come first. Label more nodes, or change the policy's --nodes."
        )
    named = list_some([f"n{node_id} ({obstacle})" for node_id, obstacle in obstacles.items()])
    return f"No matching node can take a copy now: {named}."
