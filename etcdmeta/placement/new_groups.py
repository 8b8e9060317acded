"""Chooses the owners of a new shard group."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from etcdmeta.model.entities import Zone


def shards_per_group(nodes: int, replicas: int) -> int:
    """Returns the number of shards in a new group: the nodes divided by the copies of each shard, at least 1."""
    return max(1, nodes // min(replicas, nodes))


def usable_nodes(
    zones: Mapping[int, Zone], down: Collection[int], replicas: int, load: Mapping[int, int]
) -> dict[int, Zone]:
    """Returns the part of ``zones`` that a new group uses: the nodes that are not down.

    If they are fewer than ``replicas``, just enough others are added, so that the group has one shard, with an owner on
    each node that is up. If all nodes are down, none is preferred.

    Nodes with a storage problem are avoided in the same way, by passing them as ``down``.
    """
    usable = {node: zone for node, zone in zones.items() if node not in down} or dict(zones)
    while len(usable) < min(replicas, len(zones)):
        per_zone = Counter(usable.values())
        node = min((per_zone[zone], load.get(node, 0), node) for node, zone in zones.items() if node not in usable)[-1]
        usable[node] = zones[node]
    return dict(sorted(usable.items()))


def without_failing_nodes(zones: Mapping[int, Zone], failing: Collection[int], replicas: int) -> dict[int, Zone]:
    """Leaves out the nodes whose copies kept failing, if enough others remain.

    If they are more than a third, the cause is probably not their disks, and the others must not get all the load.
    """
    working = {node: zone for node, zone in zones.items() if node not in failing}
    return working if len(working) >= replicas and 3 * len(working) >= 2 * len(zones) else dict(zones)


def choose_group_owners(
    zones: Mapping[int, Zone], replicas: int, position: int, load: Mapping[int, int]
) -> tuple[tuple[int, ...], ...]:
    """Returns the node ids of the owners of each shard in a new group.

    The rule is that of `ClusterLayout.choose_target`, so that a rebalance has nothing to do afterwards: spread the
    owners of a shard over the zones, then use nodes that own no other shard of the group, then those with the fewest
    owners. All shards of a group are written at the same time, so a node with several of them would be a bottleneck.

    Nodes with equal load take turns, starting at ``position`` modulo the number of nodes. InfluxDB only has this last
    rule.

    - ``zones``: the zone of each node that accepts new shards, by id in ascending order. At least one node.
    - ``position``: a number that changes from group to group, such as the generation.
    - ``load``: number of owners per node. Nodes without owners may be missing.
    """
    nodes, shards, copies = list(zones), shards_per_group(len(zones), replicas), min(replicas, len(zones))
    first = position % len(nodes)
    by_load = sorted(nodes[first:] + nodes[:first], key=lambda node: load.get(node, 0))
    # Select the emptiest nodes, but from each zone only one for each shard, as long as there are others.
    seen: Counter[Zone] = Counter()
    crowding = {}
    for node in by_load:
        crowding[node] = seen[zones[node]] // shards
        seen[zones[node]] += 1
    unused = set(sorted(by_load, key=crowding.__getitem__)[: shards * copies])
    left = Counter(zones[node] for node in unused)
    group = []
    for _ in range(shards):
        owners: list[int] = []
        owners_per_zone: Counter[Zone] = Counter()
        for _ in range(copies):
            # Zones with many nodes left come first, because the last shards cannot take all of them.
            ranks = (
                (owners_per_zone[zones[node]], node not in unused, -left[zones[node]], place, node)
                for place, node in enumerate(by_load)
                if node not in owners
            )
            node = min(ranks)[-1]
            owners.append(node)
            owners_per_zone[zones[node]] += 1
            if node in unused:
                unused.remove(node)
                left[zones[node]] -= 1
        group.append(tuple(owners))
    return tuple(group)
