"""Weights of nodes, and the share of the shards that follows from them."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Container, Mapping
from typing import Final, TypeVar

from etcdmeta.model.clocks import find_reported_time
from etcdmeta.model.entities import ZONE_LABEL, Node, Zone
from etcdmeta.model.node_preferences import ALL_MATCH, NodePreferences, Unmatched, count_owners_by_age
from etcdmeta.model.snapshot import Snapshot

K = TypeVar("K")

MIN_WEIGHT: Final = 0.01
MAX_WEIGHT: Final = 10_000.0
MAX_SHARDS_PER_GROUP: Final = 1000
"""A group is one record, which each change of an owner writes again."""
MAX_OWNERS_PER_GROUP: Final = 10_000
"""So many owners fit a record and a transaction, also while they copy."""
ROUNDING_ERROR: Final = 1e-9
"""A number of shards that is calculated from shares counts as whole if it is off by no more than this."""


def weight_of(node: Node) -> float:
    """The weight that placement uses. Another program may have stored any number, so it is kept within the limits."""
    if math.isnan(node.weight):
        return 1.0
    return min(max(node.weight, MIN_WEIGHT), MAX_WEIGHT)


def are_equal(weights: Mapping[int, float]) -> bool:
    return len(set(weights.values())) <= 1


def has_too_many(owners: int, weight: float, other_owners: int, other_weight: float) -> bool:
    """Whether a node could give a shard to another one, and still have at least as many for each unit of weight."""
    return (other_owners + 1) / other_weight <= (owners - 1) / weight


def find_shares(
    snapshot: Snapshot, zone_label: str = ZONE_LABEL, among: Container[int] | None = None, *, now: int | None = None
) -> dict[int, float]:
    """How many of the existing shards each node that accepts new shards should own, by node id.

    ``among``: the ids of the nodes that share the shards, by default all. ``now`` decides which groups are old; see
    `find_reported_time` for its default.
    """
    if now is None:
        now = find_reported_time(snapshot)
    nodes = [node for node in snapshot.nodes() if node.takes_shards and (among is None or node.id in among)]
    weights = {node.id: weight_of(node) for node in nodes}
    zones = {node.id: node.zone(zone_label) for node in nodes}
    preferences = NodePreferences(snapshot.nodes())
    owner_counts: defaultdict[tuple[int, Unmatched], int] = defaultdict(int)
    shares = dict.fromkeys(weights, 0.0)
    for database_id, policy_id in snapshot.owner_counts_by_policy():
        policy = snapshot.database_by_id(database_id).policy_by_id(policy_id)
        for is_old, owners in count_owners_by_age(policy, now).items():
            unmatched = preferences.find_unmatched(policy.record, is_old=is_old)
            if weights.keys() - unmatched:
                owner_counts[max(1, policy.replicas), unmatched] += sum(owners.values())
            else:  # Without a matching node, a rebalance leaves the copies where they are.
                shares = {node_id: share + owners.get(node_id, 0) for node_id, share in shares.items()}
    for (replicas, unmatched), count in owner_counts.items():
        for node_id, share in shares_of_a_shard(weights, zones, replicas, unmatched).items():
            shares[node_id] += share * count / min(replicas, len(nodes))
    return shares


def shares_of_a_shard(
    weights: Mapping[int, float], zones: Mapping[int, Zone], replicas: int, unmatched: Unmatched = ALL_MATCH
) -> dict[int, float]:
    """Returns for each node of ``weights`` the part of a policy's shards that it should own, from 0 to 1.

    The shares follow the weights, as far as three rules allow: a node has at most one copy of a shard, the
    ``unmatched`` nodes get only the copies for which the others are too few, and the copies of a shard are spread
    evenly over the zones. Their sum is the number of copies.
    """
    matching = {node: weight for node, weight in weights.items() if node not in unmatched}
    others = {node: weight for node, weight in weights.items() if node in unmatched}
    shares = dict.fromkeys(weights, 0.0)
    shares |= _share_copies(replicas, matching, zones, taken=Counter())
    if replicas > len(matching):
        shares |= _share_copies(replicas - len(matching), others, zones, Counter(zones[node] for node in matching))
    return shares


def _share_copies(
    wanted: int, weights: Mapping[int, float], zones: Mapping[int, Zone], taken: Counter[Zone]
) -> dict[int, float]:
    """Divides copies of a shard among these nodes. ``taken``: the copies that other nodes have in each zone."""
    members: defaultdict[Zone, dict[int, float]] = defaultdict(dict)
    for node, weight in weights.items():
        members[zones[node]][node] = weight
    copies = min(wanted, len(weights))

    def count_after(rounds: int) -> dict[Zone, int]:
        return {zone: min(max(0, rounds - taken[zone]), len(nodes)) for zone, nodes in members.items()}

    # Each zone has ``rounds`` copies of a shard, or as many as it has nodes. Some zones have one more.
    rounds = 0
    while sum(count_after(rounds + 1).values()) < copies:
        rounds += 1
    zone_weights = {zone: sum(nodes.values()) for zone, nodes in members.items()}

    shares: dict[int, float] = {}
    for zone, amount in _divide(copies, zone_weights, count_after(rounds), count_after(rounds + 1)).items():
        nodes = members[zone]
        shares |= _divide(amount, nodes, dict.fromkeys(nodes, 0), dict.fromkeys(nodes, 1))
    return shares


def _divide(amount: float, weights: Mapping[K, float], least: Mapping[K, int], most: Mapping[K, int]) -> dict[K, float]:
    """Divides an amount in proportion to the weights, so that each part stays within its limits."""
    parts: dict[K, float] = {}
    undecided = dict(weights)
    while undecided:
        unit = (amount - sum(parts.values())) / sum(undecided.values())
        excess = {key: weight * unit - most[key] for key, weight in undecided.items() if weight * unit > most[key]}
        lack = {key: least[key] - weight * unit for key, weight in undecided.items() if weight * unit < least[key]}
        if not excess and not lack:
            return parts | {key: weight * unit for key, weight in undecided.items()}
        # Only the side with the larger sum is certain to stay at its limit when the rest is divided again.
        limited, limits = (excess, most) if sum(excess.values()) >= sum(lack.values()) else (lack, least)
        for key in limited:
            parts[key] = limits[key]
            del undecided[key]
    return parts
