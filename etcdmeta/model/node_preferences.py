"""Which nodes the shard groups of a policy prefer. New groups, all planners and the screens ask here.

The groups of a policy form one *tier*, or two if the old ones move: each tier has a node selector. A node *matches* if
it has all labels of that selector. A copy on another node is *misplaced*. Tiers that match the same nodes form a
*pool*, whose shards are spread without regard to other pools.

Times are in nanoseconds. Only the age of a group depends on ``now``.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Final, NamedTuple

from etcdmeta.model.entities import Node, RetentionPolicy
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.states import NodeState

Unmatched = frozenset[int]
"""The ids of the nodes that a selector does not match. Tiers with the same ones are in the same pool."""

ALL_MATCH: Final[Unmatched] = frozenset()


class NodePreferences:
    """Applies node selectors to these nodes. A removed node has no copy, so it is never unmatched."""

    def __init__(self, nodes: Iterable[Node]) -> None:
        self._nodes = [node for node in nodes if node.state != NodeState.REMOVED]
        self._by_selector: dict[Mapping[str, str], Unmatched] = {}

    def find_unmatched(self, policy: RetentionPolicy, *, is_old: bool = False) -> Unmatched:
        """Returns the nodes that get a copy of the policy's shards only if too few others can take it.

        ``is_old``: for the groups that `RetentionPolicy.is_old`, instead of the others.
        """
        selector = policy.selector_of(is_old=is_old)
        if not selector:
            return ALL_MATCH
        if selector not in self._by_selector:
            wanted = set(selector.items())
            self._by_selector[selector] = frozenset(node.id for node in self._nodes if wanted - node.labels.items())
        return self._by_selector[selector]


# --- The tiers of a policy


def list_ages(policy: RetentionPolicy) -> tuple[bool, ...]:
    """Returns the value of ``is_old`` for each tier of the policy."""
    return (False, True) if policy.has_tiering else (False,)


def find_young_groups(policy: PolicyView, now: int, settings: RetentionPolicy | None = None) -> set[int]:
    """Returns the ids of the live groups that are not old. ``settings`` replace those of the policy."""
    settings = settings or policy.record
    return policy.group_ids_ending_after(now - settings.move_after) if settings.has_tiering else policy.group_ids()


def count_owners_by_age(policy: PolicyView, now: int) -> dict[bool, Mapping[int, int]]:
    """Returns for each of `list_ages` how many shards each node owns. This reads no old group, because most are old."""
    snapshot = policy.snapshot
    total = snapshot.owner_counts_by_policy().get((policy.database.id, policy.id), {})
    if not policy.record.has_tiering:
        return {False: total}
    rows = (snapshot.tables.groups[group_id] for group_id in find_young_groups(policy, now))
    young = snapshot.decoder.count_owners(value for value, *_ in rows)
    return {False: young, True: Counter(total) - Counter(young)}


def count_owners_by_pool(
    snapshot: Snapshot, preferences: NodePreferences, now: int
) -> defaultdict[Unmatched, Counter[int]]:
    """Returns the `Snapshot.owner_counts` of each pool. The caller may change them."""
    counts = defaultdict[Unmatched, Counter[int]](Counter)
    counts[ALL_MATCH].update(snapshot.owner_counts())
    for policy in snapshot.policies_with_node_selector():
        for is_old, owners in count_owners_by_age(policy, now).items():
            counts[ALL_MATCH].subtract(owners)
            counts[preferences.find_unmatched(policy.record, is_old=is_old)].update(owners)
    return counts


# --- The tier of a group or a shard


class Tier(NamedTuple):
    """The old groups of a policy, or its other groups, and the nodes on which their copies are misplaced."""

    policy: PolicyView
    is_old: bool
    unmatched: Unmatched


class _PolicyTiers(NamedTuple):
    """The tiers of one policy, and the ids of its groups that are not old. Without a rule, both tiers are the same."""

    young: Tier
    old: Tier
    young_groups: set[int]


class TierLookup:
    """Finds the tiers of live groups and their shards at the time ``now``. It builds no models of groups."""

    def __init__(self, snapshot: Snapshot, now: int) -> None:
        self._snapshot, self._now = snapshot, now
        self._preferences = NodePreferences(snapshot.nodes())
        self._of_policy: Callable[[int, int], _PolicyTiers | None] = cache(self._read_policy)

    def of_group(self, group_id: int) -> Tier | None:
        """Returns the tier of a group, or None if its policy was dropped."""
        _, _, _, database_id, policy_id = self._snapshot.tables.groups[group_id]
        if (tiers := self._of_policy(database_id, policy_id)) is None:
            return None
        return tiers.young if group_id in tiers.young_groups else tiers.old

    def of_shard(self, shard_id: int) -> Tier | None:
        """Returns the tier of a shard, or None if the shard does not exist."""
        group_id = self._snapshot.tables.shards.get(shard_id)
        return None if group_id is None else self.of_group(group_id)

    def find_unmatched(self, shard_id: int) -> Unmatched:
        """Returns the nodes on which a copy of the shard is misplaced."""
        tier = self.of_shard(shard_id) if self._snapshot.tables.policies_with_selector else None
        return ALL_MATCH if tier is None else tier.unmatched

    def _read_policy(self, database_id: int, policy_id: int) -> _PolicyTiers | None:
        if self._snapshot.tables.policy(database_id, policy_id) is None:
            return None
        policy = self._snapshot.database_by_id(database_id).policy_by_id(policy_id)
        young = Tier(policy, is_old=False, unmatched=self._preferences.find_unmatched(policy.record))
        if not policy.record.has_tiering:
            return _PolicyTiers(young, young, set())
        old = Tier(policy, is_old=True, unmatched=self._preferences.find_unmatched(policy.record, is_old=True))
        return _PolicyTiers(young, old, find_young_groups(policy, self._now))
