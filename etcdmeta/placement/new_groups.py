"""Chooses the owners of a new shard group: the nodes that take part, how many shards each gets, and which."""

from __future__ import annotations

import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from etcdmeta.model.disks import DiskLevel, level_of
from etcdmeta.model.entities import DiskUsage, Zone
from etcdmeta.model.shares import (
    MAX_OWNERS_PER_GROUP,
    MAX_SHARDS_PER_GROUP,
    ROUNDING_ERROR,
    are_equal,
    shares_of_a_shard,
)
from etcdmeta.placement.ranking import Rank, load_with_one_more

MAX_OWNERS_PER_NODE: Final = 4
"""The highest average in a group for which the weights set the number of shards. Each shard costs its nodes files and
memory. A node that is too light for one shard in each group gets one in some groups."""

# --- The nodes that take part


def usable_nodes(
    zones: Mapping[int, Zone],
    down: Collection[int],
    replicas: int,
    load: Mapping[int, float],
    *,
    unmatched: Collection[int] = (),
) -> dict[int, Zone]:
    """Returns the part of ``zones`` that a new group uses: the nodes that are not down.

    If they are fewer than ``replicas``, just enough others are added, so that each shard has an owner on each node that
    is up. If all nodes are down, none is preferred.

    Impaired and full nodes are avoided in the same way, by passing them as ``down``. Of the nodes that must be added,
    the ``unmatched`` ones come last.
    """
    usable = {node: zone for node, zone in zones.items() if node not in down} or dict(zones)
    while len(usable) < min(replicas, len(zones)):
        per_zone = Counter(usable.values())
        best = min(
            Rank(
                is_unmatched=node in unmatched,
                owners_in_zone=per_zone[zone],
                load=load.get(node, 0),
                node=node,
            )
            for node, zone in zones.items()
            if node not in usable
        )
        usable[best.node] = zones[best.node]
    return dict(sorted(usable.items()))


def without_full_nodes(
    zones: Mapping[int, Zone], disks: Mapping[int, DiskUsage], replicas: int, unmatched: Collection[int]
) -> dict[int, Zone]:
    """Leaves out the nodes above the high watermark, unless a shard's copies need them. Then the emptiest ones stay.

    ``disks`` lacks the nodes whose usage is unknown. They take part.
    """
    above_high = {node for node, disk in disks.items() if level_of(disk) is DiskLevel.ABOVE_HIGH}
    fractions = {node: disk.fraction for node, disk in disks.items()}
    return usable_nodes(zones, above_high, replicas, fractions, unmatched=unmatched)


def nodes_with_room(zones: Mapping[int, Zone], disks: Mapping[int, DiskUsage], replicas: int) -> dict[int, Zone]:
    """Leaves out the nodes above the low watermark, unless the copies of a shard or their zones need them."""
    fractions = {node: disk.fraction for node, disk in disks.items()}
    above_low = {node for node in zones if level_of(disks.get(node))}
    if not above_low or len(above_low) == len(zones):
        return dict(zones)

    # Choosing the owners of one shard shows which of these nodes are needed.
    owners: set[int] = set()
    per_zone: Counter[Zone] = Counter()
    while len(owners) < min(replicas, len(zones)):
        best = min(
            Rank(
                owners_in_zone=per_zone[zone],
                is_above_low_watermark=node in above_low,
                load=fractions.get(node, 0),
                node=node,
            )
            for node, zone in zones.items()
            if node not in owners
        )
        owners.add(best.node)
        per_zone[zones[best.node]] += 1

    # All nodes of such a zone take part, because one alone would get a copy of every shard.
    needed_zones = {zones[node] for node in owners & above_low}
    return {node: zone for node, zone in zones.items() if node not in above_low or zone in needed_zones}


def without_failing_nodes(zones: Mapping[int, Zone], failing: Collection[int], replicas: int) -> dict[int, Zone]:
    """Leaves out the nodes whose copies kept failing, if enough others remain.

    If they are more than a third, the cause is probably not their disks, and the others must not get all the load.
    """
    working = {node: zone for node, zone in zones.items() if node not in failing}
    return working if len(working) >= replicas and 3 * len(working) >= 2 * len(zones) else dict(zones)


def nodes_in_emptiest_zones(zones: Mapping[int, Zone], taken: Iterable[Zone], copies: int) -> dict[int, Zone]:
    """Returns enough nodes for more ``copies`` of a shard, from the zones that have fewest of the ``taken`` ones."""
    per_zone = Counter(taken)
    counts = sorted(per_zone[zone] for zone in zones.values())
    limit = max(counts[:copies])
    return {node: zone for node, zone in zones.items() if per_zone[zone] <= limit}


# --- The number of shards, and their owners


def shards_per_group(nodes: int, replicas: int) -> int:
    """Returns the number of shards for nodes of equal weight: the nodes divided by the copies, at least 1."""
    return max(1, nodes // min(replicas, nodes))


def choose_group_owners(
    zones: Mapping[int, Zone],
    replicas: int,
    position: int,
    load: Mapping[int, int],
    weights: Mapping[int, float] | None = None,
    shards: int = 0,
) -> tuple[tuple[int, ...], ...]:
    """Returns the node ids of the owners of each shard in a new group.

    Each node gets its share of the group. Where that is no whole number, the nodes with the lowest load get one more,
    so that a rebalance has nothing to do afterwards. Nodes with equal load take turns, starting at ``position`` modulo
    the number of nodes. InfluxDB only has this last rule.

    - ``zones``: the zone of each node that takes part, by id in ascending order. At least one node.
    - ``position``: a number that changes from group to group, such as the generation.
    - ``load``: number of owners per node. Nodes without owners may be missing.
    - ``weights``: of these nodes at least; by default all are equal.
    - ``shards``: how many the policy wants, or 0.
    """
    weights = {node: weights[node] if weights else 1.0 for node in zones}
    copies = min(replicas, len(zones))
    if shards or not are_equal(weights):
        shares = shares_of_a_shard(weights, zones, copies)
        shards = shards or _count_shards_for_shares(shares, copies)
        shards = max(1, min(shards, MAX_SHARDS_PER_GROUP, MAX_OWNERS_PER_GROUP // copies))
    else:
        # No node is meant to get two shards here. It does only if its zone has too few nodes.
        shares = dict.fromkeys(zones, copies / len(zones))
        shards = shards_per_group(len(zones), replicas)

    turns = {node: (index - position) % len(zones) for index, node in enumerate(zones)}
    nodes = {node: _Candidate(zones[node], weights[node], load.get(node, 0), turns[node]) for node in zones}
    filler = _GroupFiller(nodes, _divide_group(nodes, shares, shards, copies))
    return tuple(filler.choose_owners(copies) for _ in range(shards))


def _count_shards_for_shares(shares: Mapping[int, float], copies: int) -> int:
    """So many that the node with the smallest share gets about one."""
    least = shards_per_group(len(shares), copies)
    most = MAX_OWNERS_PER_NODE * len(shares) // copies
    smallest_share = max(min(shares.values()), 1 / most)
    return max(least, round(1 / smallest_share))


class _Candidate(NamedTuple):
    """A node that takes part. ``owners``: how many shards it has in other groups."""

    zone: Zone
    weight: float
    owners: int
    turn: int


def _divide_group(
    nodes: Mapping[int, _Candidate], shares: Mapping[int, float], shards: int, copies: int
) -> Counter[int]:
    """Returns how many shards of the group each node gets: its share, rounded up or down."""
    offers_by_zone: defaultdict[Zone, list[Rank]] = defaultdict(list)
    for node, candidate in nodes.items():
        part = shares[node] * shards
        for taken in range(math.ceil(part - ROUNDING_ERROR)):
            offer = Rank(
                has_part_of_group=taken + 1 > part + ROUNDING_ERROR,
                load=load_with_one_more(candidate.owners + taken, candidate.weight),
                turn=candidate.turn,
                node=node,
            )
            offers_by_zone[candidate.zone].append(offer)

    # A zone that has given one owner for each shard can only give second ones.
    offers = [
        offer if place < shards else offer._replace(owners_in_zone=place // shards)
        for zone_offers in offers_by_zone.values()
        for place, offer in enumerate(sorted(zone_offers))
    ]
    return Counter(offer.node for offer in sorted(offers)[: shards * copies])


class _GroupFiller:
    """Gives the shards of a group their owners, one after the other, so that each node gets its ``parts``.

    The best node of each zone waits in one heap, because ranking all nodes for each owner would take a time that grows
    with the square of their number.
    """

    def __init__(self, nodes: Mapping[int, _Candidate], parts: Counter[int]) -> None:
        self._nodes = nodes
        self._left_for_node = parts
        self._left_for_zone: Counter[Zone] = Counter()
        self._free_nodes: defaultdict[Zone, list[Rank]] = defaultdict(list)
        self._best_nodes: list[Rank] = []
        self._current_best: dict[Zone, Rank | None] = {}
        for node, candidate in nodes.items():
            self._left_for_zone[candidate.zone] += parts[node]
            self._set_free(node)
        for zone in self._free_nodes:
            self._offer_best_node(zone, owners_in_zone=0)

    def choose_owners(self, copies: int) -> tuple[int, ...]:
        """The owners of the next shard."""
        owners: list[int] = []
        owners_per_zone: defaultdict[Zone, int] = defaultdict(int)
        while len(owners) < copies:
            best = heapq.heappop(self._best_nodes)
            zone = self._nodes[best.node].zone
            if best is not self._current_best[zone]:
                continue  # the zone has made a newer offer since
            heapq.heappop(self._free_nodes[zone])
            owners.append(best.node)
            owners_per_zone[zone] += 1
            if self._left_for_node[best.node]:
                self._left_for_node[best.node] -= 1
                self._left_for_zone[zone] -= 1
            self._offer_best_node(zone, owners_per_zone[zone])
        for node in owners:
            self._set_free(node)
        for zone in owners_per_zone:
            self._offer_best_node(zone, owners_in_zone=0)
        return tuple(owners)

    def _set_free(self, node: int) -> None:
        heapq.heappush(self._free_nodes[self._nodes[node].zone], self._rank(node))

    def _offer_best_node(self, zone: Zone, owners_in_zone: int) -> None:
        free = self._free_nodes[zone]
        best = self._rank(free[0].node, owners_in_zone, self._left_for_zone[zone]) if free else None
        self._current_best[zone] = best
        if best is not None:
            heapq.heappush(self._best_nodes, best)

    def _rank(self, node: int, owners_in_zone: int = 0, left_for_zone: int = 0) -> Rank:
        candidate, left = self._nodes[node], self._left_for_node[node]
        return Rank(
            owners_in_zone=owners_in_zone,
            has_part_of_group=not left,
            zone_shortfall=-left_for_zone,
            node_shortfall=-left,
            load=load_with_one_more(candidate.owners, candidate.weight),
            turn=candidate.turn,
            node=node,
        )
