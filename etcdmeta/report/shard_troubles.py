"""Counts what may need an operator, for the alerts and for `etcdmeta health`, so that they agree.

One cause gives one trouble. So the shards' troubles leave out what follows from a node that is down or impaired,
or from its maintenance period.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import StrEnum
from typing import NamedTuple

from etcdmeta.model.health import NodeAvailability, OwnerDetails, ShardStatus, ShardStatusBuilder, count_kinds
from etcdmeta.model.names import name_nodes, pluralize
from etcdmeta.model.retargeting import find_nodes_in_maintenance
from etcdmeta.model.shard_statuses import evaluate_statuses
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.silent_nodes import find_silent_nodes


class ShardTrouble(StrEnum):
    """A shard can have several. One that is unavailable has none."""

    TOO_FEW_COPIES = "too-few-copies"  # fewer owners serve it than the policy wants, and nothing else explains that
    TOO_FEW_NODES = "too-few-nodes"  # the cluster cannot have that many owners
    FAILED_COPY = "failed-copy"
    STALLED_COPY = "stalled-copy"  # also one that waits for disk space
    CATCHING_UP = "catching-up"  # on a node that is not down, and has no impairment
    DAMAGED_COPY = "damaged-copy"  # on a node that is not down, while the shard is served from an intact one


_WORDS = {
    ShardTrouble.FAILED_COPY: "with a failed copy",
    ShardTrouble.STALLED_COPY: "with a copy that makes no progress",
    ShardTrouble.TOO_FEW_NODES: "with more replicas than there are nodes",
    ShardTrouble.TOO_FEW_COPIES: "with too few copies",
    ShardTrouble.DAMAGED_COPY: "with a damaged copy",
    ShardTrouble.CATCHING_UP: "catching up",
}


class ShardCounts(NamedTuple):
    """The shards that no owner serves, and the others at which an owner catches up."""

    unavailable: int
    catching_up: int


def count_troubled_shards(statuses: Iterable[ShardStatus]) -> ShardCounts:
    unavailable = catching_up = 0
    for status, number in count_kinds(statuses):
        if not status.ready:
            unavailable += number
        elif any(map(is_catching_up_now, status.owners)):
            catching_up += number
    return ShardCounts(unavailable, catching_up)


def count_shard_troubles(snapshot: Snapshot, statuses: Iterable[ShardStatus], now: int) -> dict[str, int]:
    """The number of shards with each `ShardTrouble`, including zeros."""
    planned = find_nodes_in_maintenance(snapshot, now)
    counts = dict.fromkeys(map(str, ShardTrouble), 0)
    for status, number in count_kinds(statuses):
        for trouble in set(_find_troubles(status, planned)):
            counts[trouble] += number
    return counts


def count_down_nodes(snapshot: Snapshot, now: int) -> dict[str, int]:
    """By cause: ``maintenance``; otherwise ``database`` if the agent runs, or ``agent``."""
    counts = {"agent": 0, "database": 0, "maintenance": 0}
    for node in snapshot.nodes():
        if snapshot.is_live(node.id) is False:
            cause = "database" if snapshot.database_problem(node.id) else "agent"
            counts["maintenance" if node.is_in_maintenance(now) else cause] += 1
    return counts


def describe_shard_troubles(counts: Mapping[str, int]) -> list[str]:
    """``2 shards with a failed copy``, for each trouble that `count_shard_troubles` has found."""
    return [f"{pluralize(counts[name], 'shard')} {words}" for name, words in _WORDS.items() if counts.get(name)]


def describe_causes(snapshot: Snapshot, counts: Mapping[str, int], now: int) -> Iterator[str]:
    """Name the nodes behind the counted troubles, if those nodes look healthy themselves."""
    if not counts.get(ShardTrouble.CATCHING_UP) and not counts.get(ShardTrouble.STALLED_COPY):
        return
    samples = [status for status, _ in evaluate_statuses(snapshot, ShardStatusBuilder.of(snapshot, now)).kinds()]
    if silent := find_silent_nodes(snapshot, samples):
        yield f"no answer to writes: {name_nodes(silent)}"
    if crowded := {owner.node_id for status in samples for owner in status.owners if owner.missing_bytes}:
        yield f"copies wait for disk space: {name_nodes(crowded)}"


def is_catching_up_now(owner: OwnerDetails) -> bool:
    """An owner whose node is down, or cannot store, has missed writes too. But it does nothing about that yet."""
    return owner.catching_up and owner.availability is not NodeAvailability.DOWN and not owner.impairment


def _find_troubles(status: ShardStatus, planned: Collection[int]) -> Iterator[ShardTrouble]:
    if not status.ready:  # The shard is unavailable, which is worse than all of these, and has its own alert.
        return
    down = {owner.node_id for owner in status.owners if owner.availability is NodeAvailability.DOWN}
    explained = status.missing_nodes
    for owner in status.owners:
        troubles = list(_find_owner_troubles(owner, planned, down))
        yield from troubles
        if not owner.serves and (troubles or _waits_for_a_node(owner, planned, down)):
            explained += 1
    if status.missing_nodes:
        yield ShardTrouble.TOO_FEW_NODES
    if status.ready + explained < status.wanted:
        yield ShardTrouble.TOO_FEW_COPIES


def _find_owner_troubles(
    owner: OwnerDetails, planned: Collection[int], down: Collection[int]
) -> Iterator[ShardTrouble]:
    """``planned``: the nodes in maintenance. ``down``: the shard's owners whose nodes are down."""
    record = owner.record
    if record.damage and owner.is_up:
        yield ShardTrouble.DAMAGED_COPY  # This one trouble stands for all that follows from the damage.
        return
    has_failed = owner.has_failed or record.keeps_failing  # The second also holds during a retry.
    lacks_a_node = owner.node_id in down or record.source in down or owner.impairment is not None
    if has_failed and not (record.failed_copies and lacks_a_node):
        yield ShardTrouble.FAILED_COPY
    elif (owner.stalled or owner.missing_bytes) and not lacks_a_node:
        yield ShardTrouble.STALLED_COPY
    elif is_catching_up_now(owner) and owner.node_id not in planned:
        yield ShardTrouble.CATCHING_UP


def _waits_for_a_node(owner: OwnerDetails, planned: Collection[int], down: Collection[int]) -> bool:
    """Whether the owner will serve when a node is back, has no impairment any more, or has ended its maintenance."""
    if owner.node_id in down or owner.impairment:
        return True
    return owner.catching_up and owner.node_id in planned
