"""`ShardKinds`: which patterns of owners give shards the same status.

After years of repairs, or with weights, nearly every shard has other owners. But most of them are simply active on an
ordinary node, and then it does not matter which node that is. So a cluster has few kinds of shards, however they lie.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Mapping, Sequence

from etcdmeta.model.health import NodeAvailability, ShardStatusBuilder
from etcdmeta.model.shard_index import OwnerPattern, ShardRef, ShardsByPattern
from etcdmeta.model.snapshot import Snapshot


class ShardKinds:
    """The kinds of one snapshot. The nodes in ``distinct`` are told apart, even if they are ordinary.

    They hold for the policies with these ``unmatched`` nodes.
    """

    def __init__(
        self,
        snapshot: Snapshot,
        builder: ShardStatusBuilder,
        *,
        distinct: Collection[int] = (),
        unmatched: Collection[int] = (),
    ) -> None:
        zones = {node.id: node.zone() for node in snapshot.nodes(include_removed=True)}
        nodes_in_zone = Counter(zones.values())
        self._zones: dict[Hashable, Hashable] = dict(zones.items())
        self._nodes = frozenset(self._zones)
        self._has_shared_zones = len(nodes_in_zone) < len(zones)
        # What stands for each node in a kind. Only an ordinary one loses its id.
        self._without_zone: dict[Hashable, Hashable] = {node_id: node_id for node_id in zones}
        self._with_zone = dict(self._without_zone)
        for node_id in builder.ordinary_nodes().intersection(zones).difference(distinct):
            availability, zone = builder.availability[node_id], zones[node_id]
            stand_in: Hashable = f"{availability}, misplaced" if node_id in unmatched else availability
            self._without_zone[node_id] = stand_in
            self._with_zone[node_id] = (stand_in, zone) if nodes_in_zone[zone] > 1 else stand_in
        live = NodeAvailability.LIVE
        self._interchangeable = frozenset(node for node, stand_in in self._with_zone.items() if stand_in is live)
        """Ordinary nodes that are live, match, and are alone in their zone."""
        self._kinds: dict[OwnerPattern, Hashable] = {}

    def split(self, patterns: ShardsByPattern) -> Mapping[Hashable, ShardsByPattern]:
        """The patterns by a value that stands for their kind."""
        by_kind: defaultdict[Hashable, dict[OwnerPattern, Sequence[ShardRef]]] = defaultdict(dict)
        is_simple, kinds = self._interchangeable.issuperset, self._kinds
        for pattern, refs in patterns.items():  # up to 100,000 times
            if is_simple(pattern):
                kind: Hashable = len(pattern)
            elif (kind := kinds.get(pattern)) is None:
                kind = kinds[pattern] = self._find_kind(pattern)
            by_kind[kind][pattern] = refs
        return by_kind

    def _find_kind(self, pattern: OwnerPattern) -> Hashable:
        if not self._nodes.issuperset(pattern):
            return pattern  # an owner is not simply active, and what it needs can depend on who the others are
        shares_a_zone = self._has_shared_zones and len(set(map(self._zones.get, pattern))) < len(pattern)
        stand_ins = self._with_zone if shares_a_zone else self._without_zone
        return tuple(map(stand_ins.get, pattern))
