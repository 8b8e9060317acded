"""`Pool`: the loads of the nodes, counted only for the policies that match the same nodes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set

from etcdmeta.model.entities import RetentionPolicy, Zone
from etcdmeta.model.node_preferences import Unmatched
from etcdmeta.model.owner_counts import PolicyKey
from etcdmeta.model.shares import are_equal, shares_of_a_shard
from etcdmeta.placement.ranking import NodeLoads


class Pool:
    """What planners know about the policies that match the same nodes. Without node selectors, there is one pool.

    Each pool is levelled by its own loads. So the moves of one pool cause none in another that shares its nodes.

    - ``matching``, ``others``: the loads of the nodes that the policies match, and of the ``unmatched`` ones.
    - ``shares``: by the ids of database and policy, the part of a group that each target should own. It has only the
      policies whose groups can give a node several shards: by weights, or by their number of shards.
    """

    def __init__(
        self,
        unmatched: Unmatched,
        policies: Iterable[RetentionPolicy],
        owners: Mapping[int, int],
        targets: Set[int],
        weights: Mapping[int, float],
        zones: Mapping[int, Zone],
    ) -> None:
        self.unmatched = unmatched
        well_placed = {node: count for node, count in owners.items() if count > 0 and node not in unmatched}
        misplaced = {node: count for node, count in owners.items() if count > 0 and node in unmatched}
        self.matching = NodeLoads(well_placed, targets - unmatched, weights, zones)
        self.others = NodeLoads(misplaced, targets & unmatched, weights, zones)
        self.shares = self._find_shares(policies, {node: weights[node] for node in targets}, zones)

    def loads_of(self, node: int) -> NodeLoads:
        """Returns the loads that count this node's owners."""
        return self.others if node in self.unmatched else self.matching

    def _find_shares(
        self, policies: Iterable[RetentionPolicy], weights: Mapping[int, float], zones: Mapping[int, Zone]
    ) -> dict[PolicyKey, dict[int, float]]:
        has_weights = not are_equal(weights)
        replicas = {
            (policy.database_id, policy.id): policy.replicas
            for policy in policies
            if has_weights or policy.shards_per_group
        }
        shares = {count: shares_of_a_shard(weights, zones, count, self.unmatched) for count in set(replicas.values())}
        return {key: shares[count] for key, count in replicas.items()}
