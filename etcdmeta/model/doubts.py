"""What a copy in doubt may do (schemas/README.md, "Copies in doubt"). Gates, jobs, planners and screens all ask here.

After a crash, a gate passes what its own node has pulled. All others take that from the node's report, which can be
seconds behind. After a loss, it is in the record of the owner.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from typing import NamedTuple

from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.holders import list_holders
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.starts_record import DoubtReport
from etcdmeta.model.states import NodeState

_FIRST_SCHEMA_VERSION = 2


class Doubt(NamedTuple):
    """The ids of the nodes from which a copy in doubt must still pull.

    While there are ``sources``, it answers no read, and is no source itself. The ``absent`` ones cannot be asked now.
    """

    sources: tuple[int, ...]
    absent: tuple[int, ...]


def find_report(snapshot: Snapshot, node_id: int) -> DoubtReport | None:
    """None if the node knows no doubt. A node that was rolled back to 0.7.0 may have left a report behind."""
    report = find_stored_report(snapshot, node_id)
    liveness = None if report is None else snapshot.liveness(node_id)
    return report if liveness is None or liveness.schema_version >= _FIRST_SCHEMA_VERSION else None


def find_stored_report(snapshot: Snapshot, node_id: int) -> DoubtReport | None:
    """Like `find_report`, but also for a node with an agent of 0.7.0, whose database may be newer."""
    record = snapshot.node_starts(node_id)
    return None if record is None else record.doubts


def list_reports(snapshot: Snapshot) -> Iterator[tuple[int, DoubtReport]]:
    """The nodes that have copies in doubt, each with its report."""
    for node_id in snapshot.tables.starts:
        if (report := find_report(snapshot, node_id)) is not None and report.has_doubts:
            yield node_id, report


def find_reported_pulls(snapshot: Snapshot, shard_id: int, node_id: int) -> frozenset[int] | None:
    """The nodes from which a copy in doubt has pulled. None if its node reports no doubt about it."""
    report = find_report(snapshot, node_id)
    return None if report is None else report.find_pulled(shard_id)


def list_partners(snapshot: Snapshot, shard: Shard, node_id: int) -> list[ShardOwner]:
    """The other owners that may have points which this node lacks: those that serve, or have before their mark."""
    others = (owner for owner in shard.owners if owner.node_id != node_id and (owner.serves or owner.has_fallen_behind))
    return [
        owner for owner in others if (node := snapshot.find_node(owner.node_id)) and node.state != NodeState.REMOVED
    ]


def judge_doubt(snapshot: Snapshot, shard: Shard, node_id: int, pulled: Container[int]) -> Doubt | None:
    """For a copy in doubt that has pulled from these nodes. None if nobody is left to ask."""
    awaited = [owner for owner in list_partners(snapshot, shard, node_id) if owner.node_id not in pulled]
    sources = {owner.node_id for owner in awaited if _can_be_asked(snapshot, owner)}
    absent = {owner.node_id for owner in awaited} - sources
    return Doubt(tuple(sorted(sources)), tuple(sorted(absent))) if awaited else None


def _can_be_asked(snapshot: Snapshot, owner: ShardOwner) -> bool:
    """A damaged owner, and a marked one whose gate knows no pulls, can give their points only after a catch-up.

    That needs a source, so a copy in doubt must not wait for them.
    """
    if owner.damage or snapshot.is_live(owner.node_id) is False:
        return False
    return owner.serves or find_report(snapshot, owner.node_id) is not None


def find_doubt(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> Doubt | None:
    """The doubt about a serving owner's copy, whatever its cause."""
    after_crash = find_doubt_after_crash(snapshot, shard, owner)
    after_loss = find_doubt_after_loss(snapshot, shard, owner)
    if after_crash is None or after_loss is None:
        return after_crash or after_loss
    sources = {*after_crash.sources, *after_loss.sources}
    return Doubt(tuple(sorted(sources)), tuple(sorted({*after_crash.absent, *after_loss.absent} - sources)))


def find_doubt_after_loss(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> Doubt | None:
    """None also for an owner whose node knows no doubt, because it would never pull."""
    if not (owner.holders and owner.serves) or find_report(snapshot, owner.node_id) is None:
        return None
    holders = list_holders(snapshot, shard, owner)
    sources = tuple(node_id for node_id in holders if _can_give_points(snapshot, shard, node_id))
    return Doubt(sources, tuple(node_id for node_id in holders if node_id not in sources)) if holders else None


def _can_give_points(snapshot: Snapshot, shard: Shard, holder_id: int) -> bool:
    """A loss often begins with a broken disk. Its node may stay live, and no read must wait for that one."""
    capabilities = snapshot.capabilities(holder_id)
    if not (capabilities.serves_reads and capabilities.is_reachable):
        return False
    owner = shard.owner(holder_id)
    if owner is not None:
        return _can_be_asked(snapshot, owner)
    return holder_id not in shard.damaged_holders and find_report(snapshot, holder_id) is not None


def find_doubt_after_crash(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> Doubt | None:
    """As the owner's node has reported it."""
    pulled = find_reported_pulls(snapshot, shard.id, owner.node_id) if owner.serves else None
    return None if pulled is None else judge_doubt(snapshot, shard, owner.node_id, pulled)


def must_pull_first(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> bool:
    """Whether the owner refuses reads and copies because of a doubt."""
    doubt = find_doubt(snapshot, shard, owner)
    return doubt is not None and bool(doubt.sources)


def list_sources(snapshot: Snapshot, shard: Shard) -> tuple[ShardOwner, ...]:
    """The owners that can be read and copied now: the intact ones that are not down, and need not pull first."""
    return tuple(owner for owner in shard.intact_owners(snapshot) if not must_pull_first(snapshot, shard, owner))


def is_beyond_doubt(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> bool:
    """Whether one pull from this owner ends the doubt of another, as far as the metadata shows."""
    has_crashed = find_reported_pulls(snapshot, shard.id, owner.node_id) is not None
    return owner.has_intact_copy and not has_crashed and find_doubt_after_loss(snapshot, shard, owner) is None
