"""Who must see a drop before its name is used again ("Drops" in schemas/README.md)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cache, partial
from itertools import groupby
from typing import Final

from etcdmeta.model.drop_records import Drop, SeenDrops
from etcdmeta.model.shard_index import nodes_of
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.states import NodeState

MAX_OWNER_SETS: Final = 1000
"""Every cache receives the record, and each confirmation looks at all of its sets."""


def list_drops(snapshot: Snapshot) -> Iterator[Drop]:
    return (snapshot.decode(Drop, row, drop_id) for drop_id, row in snapshot.tables.drops.items())


def find_seen_drops(snapshot: Snapshot, node_id: int) -> SeenDrops:
    row = snapshot.tables.seen_drops.get(node_id)
    return SeenDrops(node_id=node_id) if row is None else snapshot.decode(SeenDrops, row, node_id)


def choose_owners(snapshot: Snapshot, policies: Iterable[PolicyView]) -> tuple[int, ...]:
    """Returns `Drop.owners`. Deleted groups count, because a node that is cut off may not know of that either."""
    rows = (snapshot.tables.groups[i] for policy in policies for i in policy.group_ids(include_deleted=True))
    examples = {
        pattern: (row, shard_id) for row in rows for shard_id, pattern in snapshot.decoder.group_patterns(row[0]).shards
    }
    has_gate, sets = cache(partial(_has_gate, snapshot)), set[tuple[int, ...]]()
    for pattern, (row, shard_id) in examples.items():
        serving = nodes_of(pattern)
        if tuple(serving) != pattern:  # Not all owners are simply active.
            (shard,) = snapshot.decoder.part_of_group(row, [shard_id]).shards
            serving = [owner.node_id for owner in shard.serving_owners()]
        if owners := sorted(filter(has_gate, serving)):
            sets.add(tuple(owners))
    if len(sets) > MAX_OWNER_SETS:
        sets = {(min(owners, key=lambda node_id: snapshot.is_live(node_id) is False),) for owners in sets}
    return tuple(node_id for owners in sorted(sets) for node_id in (*owners, 0))


def choose_all_gates(snapshot: Snapshot) -> tuple[int, ...]:
    """Returns `Drop.owners` that are right whoever owns the shards."""
    return tuple(node_id for node in snapshot.nodes() if node.uses_gate for node_id in (node.id, 0))


def list_awaited(snapshot: Snapshot, drop: Drop) -> list[list[int]]:
    """Returns the sets of owners of which none has seen the drop, without the nodes that have no gate any more."""
    node_ids = set(drop.owners)
    gated = {node_id for node_id in node_ids if _has_gate(snapshot, node_id)}
    seen_by = {node_id for node_id in node_ids if drop.id in find_seen_drops(snapshot, node_id).drop_ids}
    sets = (list(owners) for is_set, owners in groupby(drop.owners, bool) if is_set)
    return [left for owners in sets if seen_by.isdisjoint(owners) and (left := [i for i in owners if i in gated])]


def list_unconfirmed(snapshot: Snapshot, node_id: int) -> tuple[int, ...]:
    """Returns the ids of the drops that this node must still confirm."""
    seen = set(find_seen_drops(snapshot, node_id).drop_ids)
    drops = list_drops(snapshot) if _has_gate(snapshot, node_id) else ()
    return tuple(sorted(drop.id for drop in drops if drop.id not in seen and node_id in drop.owners))


def _has_gate(snapshot: Snapshot, node_id: int) -> bool:
    node = snapshot.find_node(node_id)
    return node is not None and node.uses_gate and node.state != NodeState.REMOVED
