"""The one order in which nodes are preferred for a copy of a shard, in a new group and in every plan."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from enum import IntEnum
from typing import NamedTuple

from etcdmeta.model.entities import Zone
from etcdmeta.model.shares import has_too_many


class Trouble(IntEnum):
    """Why a node gets a copy only if no other node can take it, even at the cost of the node selector and the zones."""

    NONE = 0
    ABOVE_HIGH_WATERMARK = 1
    NO_ROOM = 2
    IMPAIRED = 3


class Rank(NamedTuple):
    """How well a node suits another copy of a shard. The lowest rank wins, so an earlier field counts more.

    - ``is_unmatched``: the node lacks a label of the policy's node selector, so the copy would be misplaced.
    - ``owners_in_zone``: how many owners of the shard are in the node's zone already.
    - ``is_above_low_watermark``: this counts less than the zones, because such a disk still has room, while two copies
      in one zone can fail together.
    - ``was_relieved``: only in plans. The disk has filled before, so it may have less room than a plan estimates.
    - ``has_part_of_group``: the node owns as many shards of the group as it should. All shards of a group are written
      at the same time, so a node with more would be a bottleneck.
    - ``zone_shortfall``, ``node_shortfall``: only while a new group is filled. They are the negative numbers of shards
      that the zone and the node must still get. Those with many come first, because the last shards cannot take all.
    - ``load``: see `load_with_one_more`.
    - ``turn``: decides between nodes that are equal otherwise.
    """

    trouble: Trouble = Trouble.NONE
    is_unmatched: bool = False
    owners_in_zone: int = 0
    is_above_low_watermark: bool = False
    was_relieved: bool = False
    has_part_of_group: bool = False
    zone_shortfall: int = 0
    node_shortfall: int = 0
    load: float = 0.0
    turn: int = 0
    node: int = 0


def load_with_one_more(owners: int, weight: float) -> float:
    """A node's owners for each unit of its weight, if it gets one more. So an empty heavy node precedes a light one."""
    return (owners + 1) / weight


class NodeLoads:
    """The number of owners on each node, and the ``targets`` of each zone in the order of their load.

    ``targets_by_zone`` has `load_with_one_more` and the id of each. Nodes without a zone label are together at 0.
    """

    def __init__(
        self,
        owners: Mapping[int, int],
        targets: Collection[int],
        weights: Mapping[int, float],
        zones: Mapping[int, Zone],
    ) -> None:
        self.owners = Counter(owners)
        self.targets = targets
        self.targets_by_zone: defaultdict[Zone, list[tuple[float, int]]] = defaultdict(list)
        self._weights = weights
        self._zones = zones
        for node in sorted(targets, key=self._entry):
            self._neighbours(node).append(self._entry(node))

    def change(self, node: int, difference: int) -> None:
        if node not in self.targets:
            self.owners[node] += difference
            return
        neighbours = self._neighbours(node)
        del neighbours[bisect_left(neighbours, self._entry(node))]
        self.owners[node] += difference
        insort(neighbours, self._entry(node))

    def load(self, node: int) -> float:
        """The node's owners for each unit of its weight."""
        return self.owners[node] / self._weights.get(node, 1.0)

    def mean_load(self) -> float:
        """The `load` that all targets would have if it were level."""
        weight = sum(self._weights[node] for node in self.targets)
        return sum(self.owners[node] for node in self.targets) / weight if weight else 0.0

    def load_with_one_less(self, node: int) -> float:
        """A move levels the load if this is at least the `load_with_one_more` of its target."""
        return (self.owners[node] - 1) / self._weights[node]

    def has_too_many(self, node: int, other: int) -> bool:
        """Whether moving one owner from ``node`` to ``other`` would level their loads."""
        return has_too_many(self.owners[node], self._weights[node], self.owners[other], self._weights[other])

    def would_get_worse(self, node: int, other: int) -> bool:
        """Whether that move would take the two nodes further from their shares."""
        return (self.owners[other] + 0.5) / self._weights[other] > (self.owners[node] - 0.5) / self._weights[node]

    def find_takers(self, node: int) -> Iterator[int]:
        """The targets compared with which the node `has_too_many`."""
        limit = self.load_with_one_less(node)
        for targets in self.targets_by_zone.values():
            for load, target in targets:
                if load > limit:
                    break
                yield target

    def _entry(self, node: int) -> tuple[float, int]:
        return load_with_one_more(self.owners[node], self._weights[node]), node

    def _neighbours(self, node: int) -> list[tuple[float, int]]:
        zone = self._zones[node]
        return self.targets_by_zone[zone if isinstance(zone, str) else 0]
