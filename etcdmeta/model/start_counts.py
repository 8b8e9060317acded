"""What follows from a node's counts of starts (schemas/README.md, "Counting starts").

A node has up to two records with a count, because its database can gain or lose the ability to push its rows.
"""

from __future__ import annotations

from collections.abc import Iterable

from etcdmeta.model.snapshot import Snapshot


def find_start_count(snapshot: Snapshot, node_id: int) -> int:
    """The highest number that the node has told etcd, at a start or later. 0 if it has never counted."""
    return max(_find_count_with_push(snapshot, node_id), find_count_without_push(snapshot, node_id))


def find_count_without_push(snapshot: Snapshot, node_id: int) -> int:
    record = snapshot.node_starts(node_id)
    return 0 if record is None else record.count


def _find_count_with_push(snapshot: Snapshot, node_id: int) -> int:
    record = snapshot.verification(node_id)
    return 0 if record is None else max(record.starts, record.running_count)


def can_push(snapshot: Snapshot, node_id: int) -> bool:
    """Whether the node's database can push its rows, and so verify and hand over its shards.

    The record with the higher count is from the later start.
    """
    if node_id not in snapshot.tables.verifications:
        return False
    without_push = find_count_without_push(snapshot, node_id)
    return not without_push or without_push < _find_count_with_push(snapshot, node_id)


def find_owners_without_push(snapshot: Snapshot, shard_ids: Iterable[int]) -> set[int]:
    """The nodes because of which no verification of these shards can succeed."""
    owner_ids = {owner.node_id for shard in filter(None, map(snapshot.find_shard, shard_ids)) for owner in shard.owners}
    return {node_id for node_id in owner_ids if not can_push(snapshot, node_id)}
