"""Which nodes the shard groups of a policy prefer. New groups, all planners and the screens ask here.

A node *matches* a policy if it has all labels of the policy's node selector. A copy on another node is *misplaced*.
Policies that match the same nodes form a *pool*, whose shards are spread without regard to other pools.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Final

from etcdmeta.model.entities import Node, RetentionPolicy
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState

Unmatched = frozenset[int]
"""The ids of the nodes that a policy does not match. Policies with the same ones are in the same pool."""

ALL_MATCH: Final[Unmatched] = frozenset()


class NodePreferences:
    """Applies the node selectors of policies to these nodes. A removed node has no copy, so it is never unmatched."""

    def __init__(self, nodes: Iterable[Node]) -> None:
        self._nodes = [node for node in nodes if node.state != NodeState.REMOVED]
        self._by_selector: dict[Mapping[str, str], Unmatched] = {}

    def find_unmatched(self, policy: RetentionPolicy) -> Unmatched:
        """Returns the nodes that get a copy of the policy's shards only if too few others can take it."""
        selector = policy.node_selector
        if not selector:
            return ALL_MATCH
        if selector not in self._by_selector:
            wanted = set(selector.items())
            self._by_selector[selector] = frozenset(node.id for node in self._nodes if wanted - node.labels.items())
        return self._by_selector[selector]


def make_unmatched_lookup(snapshot: Snapshot) -> Callable[[int], Unmatched]:
    """Returns a function that gives the unmatched nodes for the id of a shard. It builds no models of groups."""
    preferences, tables = NodePreferences(snapshot.nodes()), snapshot.tables

    @cache
    def of_policy(database_id: int, policy_id: int) -> Unmatched:
        if tables.policy(database_id, policy_id) is None:
            return ALL_MATCH
        return preferences.find_unmatched(snapshot.database_by_id(database_id).policy_by_id(policy_id).record)

    def of_shard(shard_id: int) -> Unmatched:
        if not tables.policies_with_selector or (group_id := tables.shards.get(shard_id)) is None:
            return ALL_MATCH
        _, _, _, database_id, policy_id = tables.groups[group_id]
        return of_policy(database_id, policy_id)

    return of_shard


def count_owners_by_pool(snapshot: Snapshot, preferences: NodePreferences) -> defaultdict[Unmatched, Counter[int]]:
    """Returns the `Snapshot.owner_counts` of each pool. The caller may change them."""
    counts = defaultdict[Unmatched, Counter[int]](Counter)
    counts[ALL_MATCH].update(snapshot.owner_counts())
    for policy in snapshot.policies_with_node_selector():
        owners = snapshot.owner_counts_by_policy().get((policy.database.id, policy.id), {})
        counts[ALL_MATCH].subtract(owners)
        counts[preferences.find_unmatched(policy.record)].update(owners)
    return counts
