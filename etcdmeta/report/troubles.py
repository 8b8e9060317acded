"""Counts what may need an operator, for alerts. What a maintenance period explains is left out."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from enum import StrEnum

from etcdmeta.model.health import NodeAvailability, ShardStatus, count_kinds
from etcdmeta.model.retargeting import find_nodes_in_maintenance
from etcdmeta.model.snapshot import Snapshot


class ShardTrouble(StrEnum):
    """A shard can have several."""

    TOO_FEW_COPIES = "too-few-copies"  # it is served, but by fewer owners than the policy wants
    TOO_FEW_NODES = "too-few-nodes"  # the cluster cannot have that many owners
    FAILED_COPY = "failed-copy"
    STALLED_COPY = "stalled-copy"
    CATCHING_UP = "catching-up"  # on a node that is not down, and has no storage problem
    DAMAGED_COPY = "damaged-copy"  # on a node that is not down, while the shard is served from an intact one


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


def _find_troubles(status: ShardStatus, planned: Collection[int]) -> Iterator[ShardTrouble]:
    away = {o.node_id for o in status.owners if o.node_id in planned and o.availability is NodeAvailability.DOWN}
    excused = 0
    for owner in status.owners:
        if owner.record.damage and owner.is_up:
            # This one trouble stands for all that follows from the damage. Without a source, the shard is unavailable.
            excused += 1
            if status.ready:
                yield ShardTrouble.DAMAGED_COPY
            continue
        has_failed = owner.has_failed or owner.record.keeps_failing  # also during a retry
        if has_failed and not (owner.record.failed_copies and away & {owner.node_id, owner.record.source}):
            yield ShardTrouble.FAILED_COPY
        if owner.node_id in planned:
            excused += not owner.serves and (owner.record.serves or owner.catching_up)
        elif owner.catching_up and owner.availability is not NodeAvailability.DOWN and not owner.storage_problem:
            yield ShardTrouble.CATCHING_UP
        if owner.stalled and owner.record.source not in away:
            yield ShardTrouble.STALLED_COPY
    if status.missing_nodes:
        yield ShardTrouble.TOO_FEW_NODES
    if status.ready and status.ready + excused + status.missing_nodes < status.wanted:
        yield ShardTrouble.TOO_FEW_COPIES
