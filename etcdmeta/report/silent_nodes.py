"""Finds the nodes that do not answer writes, although they count as live: after a crash, their lease lasts a while."""

from __future__ import annotations

from collections.abc import Iterable

from etcdmeta.model.health import ShardStatus, ShardStatusBuilder
from etcdmeta.model.shard_statuses import evaluate_statuses
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus


def find_silent_nodes(snapshot: Snapshot, statuses: Iterable[ShardStatus]) -> list[int]:
    """The owners that were marked because they did not answer, and have shown no sign of life since then.

    A node that is back catches up at a few shards at a time, so the marks alone do not show that it is still silent.
    """
    marked_at: dict[int, int] = {}
    copying_since: dict[int, int] = {}
    for owner in (owner for status in statuses for owner in status.owners):
        node_id, since = owner.node_id, owner.record.since or 0
        if owner.gave_no_answer:
            marked_at[node_id] = max(marked_at.get(node_id, 0), since)
        elif owner.catching_up and owner.status == OwnerStatus.COPYING:  # The node begins such a copy itself.
            copying_since[node_id] = max(copying_since.get(node_id, 0), since)
    return [
        node_id
        for node_id, time in sorted(marked_at.items())
        if time >= max(copying_since.get(node_id, 0), _last_report(snapshot, node_id))
    ]


def find_all_silent_nodes(snapshot: Snapshot, now: int) -> list[int]:
    """`find_silent_nodes` for a screen that has not evaluated the shards. ``now`` is in nanoseconds."""
    statuses = evaluate_statuses(snapshot, ShardStatusBuilder.of(snapshot, now))
    return find_silent_nodes(snapshot, (status for status, _ in statuses.kinds()))


def _last_report(snapshot: Snapshot, node_id: int) -> int:
    """When the node got its lease, or last reported on a copy. 0 if it has done neither."""
    liveness = snapshot.liveness(node_id)
    times = [liveness.since if liveness else 0]
    for shard_id, target in snapshot.tables.progress:
        if target == node_id and (progress := snapshot.progress(shard_id, node_id)):
            times.append(progress.updated)
    return max(times)
