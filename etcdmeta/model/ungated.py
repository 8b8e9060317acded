"""Finds the copies of shards that can lose points, because a node's database does not use the gate.

Without it, nothing brings a point to the new owner that is written after the source has read its files.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from etcdmeta.model.names import name_nodes, pluralize
from etcdmeta.model.plans import Move
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import SERVING_STATUSES


class UngatedCopies(NamedTuple):
    """The ids of the shards at risk, of the hot ones among them, and of the nodes without a gate; each sorted."""

    shards: tuple[int, ...]
    hot_shards: tuple[int, ...]
    nodes: tuple[int, ...]

    @property
    def warnings(self) -> tuple[str, ...]:
        """One sentence for the operator; none if no shard is at risk."""
        if not self.shards:
            return ()
        nodes = name_nodes(self.nodes)
        text = (
            f"points written during the copy of {pluralize(len(self.shards), 'shard')} ({len(self.hot_shards):,} hot) "
            f"can be lost, backfill included: the database on {nodes} does not use the gate; stop these writes first"
        )
        return (text,)


def find_ungated_copies(snapshot: Snapshot, moves: Iterable[Move], now: int) -> UngatedCopies:
    """Finds the shards that these moves still have to copy to or from a node without a gate.

    Each serving owner that is not down may become the source. A shard is hot if it accepts points of the time ``now``.
    """
    gated = {node.id for node in snapshot.nodes() if node.uses_gate}
    down = {node.id for node in snapshot.nodes(include_removed=True) if snapshot.is_live(node.id) is False}
    hot_groups = {policy.group_id_at(now) for database in snapshot.databases() for policy in database.policies()}
    moves_by_group: defaultdict[int, list[Move]] = defaultdict(list)
    for move in moves:
        if move.to_node and (group_id := snapshot.tables.shards.get(move.shard_id)) is not None:
            moves_by_group[group_id].append(move)
    shards, nodes = set[int](), set[int]()
    for group_id, group_moves in moves_by_group.items():
        # A plan can have 200,000 moves, so this builds no models. A deleted group has no placements.
        owners = dict(snapshot.decoder.group_placements(snapshot.tables.groups[group_id][0]))
        for move in group_moves:
            serving = {node for node, status in owners.get(move.shard_id, {}).items() if status in SERVING_STATUSES}
            ungated = {move.to_node, *(serving - down or serving)} - gated
            if serving and move.to_node not in serving and ungated:
                shards.add(move.shard_id)
                nodes |= ungated
    hot = (shard_id for shard_id in shards if snapshot.tables.shards[shard_id] in hot_groups)
    return UngatedCopies(tuple(sorted(shards)), tuple(sorted(hot)), tuple(sorted(nodes)))
