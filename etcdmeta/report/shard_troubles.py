"""Finds the troubles of shards.

One cause gives one trouble. So a shard that only waits for a node that is down or impaired has none of its own,
while it can be read and written.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from etcdmeta.model.health import Health, NodeAvailability, OwnerDetails, ShardStatus, count_kinds
from etcdmeta.model.names import name_nodes, pluralize
from etcdmeta.model.plans import PlanState
from etcdmeta.model.retargeting import find_nodes_in_maintenance
from etcdmeta.model.shard_statuses import ShardStatuses
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.advice import SEE_SHARDS
from etcdmeta.report.silent_nodes import find_silent_nodes
from etcdmeta.report.trouble_kinds import TroubleKind as Kind
from etcdmeta.report.verdicts import Trouble

_OF_COPIES = (
    Kind.SHARDS_UNWRITABLE,  # whatever the cause, because clients notice it
    Kind.TOO_FEW_COPIES,  # fewer owners serve the shard than the policy wants, and nothing else explains that
    Kind.TOO_FEW_NODES,  # the cluster cannot have that many owners
    Kind.FAILED_COPY,
    Kind.STALLED_COPY,  # also one that waits for disk space
    Kind.CATCHING_UP,  # on a node that is not down, and has no impairment
    Kind.DAMAGED_COPY,  # on a node that is not down, while the shard is served from an intact one
)
"""A shard can have several. One that is unavailable has none."""
OF_HEALTH = {
    Health.UNAVAILABLE: Kind.SHARDS_UNAVAILABLE,
    Health.DEGRADED: Kind.SHARDS_DEGRADED,
    Health.ORPHAN: Kind.SHARDS_ORPHAN,
    Health.SURPLUS: Kind.SHARDS_SURPLUS,
}
"""For the shards that have none of those."""


class ShardCounts(NamedTuple):
    """The shards that cannot be read, and the others at which an owner catches up."""

    unavailable: int
    catching_up: int


def count_troubled_shards(statuses: Iterable[ShardStatus]) -> ShardCounts:
    unavailable = catching_up = 0
    for status, number in count_kinds(statuses):
        if not status.ready or status.unlisted_on:
            unavailable += number
        elif any(map(is_catching_up_now, status.owners)):
            catching_up += number
    return ShardCounts(unavailable, catching_up)


def find_shard_troubles(snapshot: Snapshot, statuses: ShardStatuses, now: int) -> Iterator[Trouble]:
    """Also names the nodes behind them, if those nodes look healthy themselves."""
    counts, samples = _count(snapshot, statuses, now), [status for status, _ in statuses.kinds()]
    if counts[Kind.SHARDS_SURPLUS]:  # Each shard that a plan moves has one owner too many for a moment.
        running = (plan for plan in snapshot.plans() if plan.state == PlanState.RUNNING)
        if moved := {move.shard_id for plan in running for move in snapshot.plan_moves(plan.id)}:
            surplus = statuses.of_kind(lambda status: status.health is Health.SURPLUS).outlines()
            counts[Kind.SHARDS_SURPLUS] -= sum(status.shard_id in moved for status in surplus)
    if counts[Kind.CATCHING_UP] or counts[Kind.STALLED_COPY]:
        if silent := find_silent_nodes(snapshot, samples):
            yield Trouble.of(Kind.NO_ANSWER, name_nodes(silent), steps=[SEE_SHARDS])
        if crowded := {owner.node_id for status in samples for owner in status.owners if owner.missing_bytes}:
            yield Trouble.of(Kind.NO_ROOM, name_nodes(crowded), steps=[SEE_SHARDS])
    yield from (Trouble.of(kind, pluralize(number, "shard"), steps=[SEE_SHARDS]) for kind, number in (+counts).items())


def count_shard_troubles(snapshot: Snapshot, statuses: Iterable[ShardStatus], now: int) -> dict[str, int]:
    """The number of shards with each trouble of copies, including zeros."""
    counts = _count(snapshot, statuses, now)
    return {str(kind): counts[kind] for kind in _OF_COPIES}


def _count(snapshot: Snapshot, statuses: Iterable[ShardStatus], now: int) -> Counter[Kind]:
    planned, counts = find_nodes_in_maintenance(snapshot, now), Counter[Kind]()
    for status, number in count_kinds(statuses):
        if not status.is_deleted:
            for kind in set(_find_troubles(status, planned)) or _judge_health(status, planned):
                counts[kind] += number
    return counts


def _judge_health(status: ShardStatus, planned: Collection[int]) -> set[Kind]:
    absent = {owner.node_id for owner in status.owners if not owner.is_up or owner.impairment or owner.catching_up}
    if status.health is Health.DEGRADED and absent and absent.issubset(planned):
        return {Kind.SHARDS_IN_MAINTENANCE}
    return {OF_HEALTH[status.health]} if status.health in OF_HEALTH else set()


def count_down_nodes(snapshot: Snapshot, now: int) -> dict[str, int]:
    """By cause: ``maintenance``; otherwise ``database`` if the agent runs, or ``agent``."""
    counts = {"agent": 0, "database": 0, "maintenance": 0}
    for node in snapshot.nodes():
        if snapshot.is_live(node.id) is False:
            cause = "database" if snapshot.database_problem(node.id) else "agent"
            counts["maintenance" if node.is_in_maintenance(now) else cause] += 1
    return counts


def is_catching_up_now(owner: OwnerDetails) -> bool:
    """An owner whose node is down, or cannot store, has missed writes too. But it does nothing about that yet."""
    return owner.catching_up and owner.availability is not NodeAvailability.DOWN and not owner.impairment


def _find_troubles(status: ShardStatus, planned: Collection[int]) -> Iterator[Kind]:
    if not status.ready or status.unlisted_on:  # The shard is unavailable, which is worse than all of these.
        return
    if status.is_unwritable:
        yield Kind.SHARDS_UNWRITABLE
    down = {owner.node_id for owner in status.owners if owner.availability is NodeAvailability.DOWN}
    explained = status.missing_nodes
    for owner in status.owners:
        troubles = list(_find_owner_troubles(owner, planned, down))
        yield from troubles
        if not owner.serves and (troubles or _waits_for_a_node(owner, planned, down)):
            explained += 1
    if status.missing_nodes:
        yield Kind.TOO_FEW_NODES
    if status.ready + explained < status.wanted:
        yield Kind.TOO_FEW_COPIES


def _find_owner_troubles(owner: OwnerDetails, planned: Collection[int], down: Collection[int]) -> Iterator[Kind]:
    """``planned``: the nodes in maintenance. ``down``: the shard's owners whose nodes are down."""
    record = owner.record
    if record.damage and owner.is_up:
        yield Kind.DAMAGED_COPY  # This one trouble stands for all that follows from the damage.
        return
    has_failed = owner.has_failed or record.keeps_failing  # The second also holds during a retry.
    lacks_a_node = owner.node_id in down or record.source in down or owner.impairment is not None
    if has_failed and not (record.failed_copies and lacks_a_node):
        yield Kind.FAILED_COPY
    elif (owner.stalled or owner.missing_bytes) and not lacks_a_node:
        yield Kind.STALLED_COPY
    elif is_catching_up_now(owner) and owner.node_id not in planned:
        yield Kind.CATCHING_UP


def _waits_for_a_node(owner: OwnerDetails, planned: Collection[int], down: Collection[int]) -> bool:
    """Whether the owner will serve when a node is back, has no impairment any more, or has ended its maintenance."""
    if owner.node_id in down or owner.impairment:
        return True
    return owner.catching_up and owner.node_id in planned
