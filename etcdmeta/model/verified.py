"""When a shard was last verified, and what was found, according to the nodes' `Verification` records."""

from __future__ import annotations

from etcdmeta.model.entities import Shard, ShardGroup, ShardOwner
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.verification import Finding, Verification


def last_verified(snapshot: Snapshot, group: ShardGroup, shard: Shard) -> int | None:
    """Every serving owner has shared the shard at this time or later. None if that is not known of any time."""
    times = [last_shared(snapshot, group, shard, owner) for owner in shard.serving_owners()]
    known = [time for time in times if time is not None]
    return min(known) if known and len(known) == len(times) else None


def last_shared(snapshot: Snapshot, group: ShardGroup, shard: Shard, owner: ShardOwner) -> int | None:
    """When this serving owner last shared the copy that it has now. None if that is unknown."""
    record = _find_current(snapshot, owner.node_id)
    if record is None or owner.damage:
        return None
    if group.create_revision > record.revision or (owner.since or 0) > record.reported_at:
        return None  # the node did not have this copy when it made its report
    return max((span.time for span in record.verified if span.first_shard <= shard.id <= span.last_shard), default=None)


def findings_of(snapshot: Snapshot, shard_id: int) -> list[tuple[int, Finding]]:
    """The recorded findings for a shard, each with the id of the node that has made it. The newest come last."""
    records = filter(None, (_find_current(snapshot, node.id) for node in snapshot.nodes()))
    found = [(record.node_id, each) for record in records for each in record.findings if each.shard_id == shard_id]
    return sorted(found, key=lambda pair: pair[1].time)


def _find_current(snapshot: Snapshot, node_id: int) -> Verification | None:
    record = snapshot.verification(node_id)
    return record if record is not None and record.epoch == snapshot.position.epoch else None
