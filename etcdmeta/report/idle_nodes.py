"""The live nodes that get no writes of a policy, because its current shard group was created without them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import cache
from itertools import chain
from typing import NamedTuple

from etcdmeta.commands.group import choose_new_owners
from etcdmeta.commands.node import all_nodes_have_rows
from etcdmeta.model.names import format_policy, name_nodes, pluralize
from etcdmeta.model.node_preferences import NodePreferences, Unmatched, count_owners_by_pool
from etcdmeta.model.size_page import CopySize
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.quoting import quote_arguments
from etcdmeta.report.advice import Advice, find_target_nodes
from etcdmeta.report.text import format_time_to_second

_MAX_POLICIES_NAMED = 3
LEAST_SHARD_SIZE = 1 << 30
"""A group whose shards are all smaller has too few writes to bother an operator who has not asked."""


class IdleNodes(NamedTuple):
    """These nodes own no shard of the policy's group that ends at ``until``. A new one would use more that match."""

    policy: str
    node_ids: tuple[int, ...]
    until: int


def find_idle_nodes(snapshot: Snapshot, now: int, least_size: int = LEAST_SHARD_SIZE) -> list[IdleNodes]:
    """One item for each policy whose writes `etcdmeta group truncate` would spread. It reads only the current groups.

    There are none while a plan is active, because that may move the current shards.
    """
    if not _may_truncate(snapshot) or any(plan.is_active for plan in snapshot.plans()):
        return []
    targets = set(filter(snapshot.is_live, find_target_nodes(snapshot)))
    preferences = NodePreferences(snapshot.nodes())

    @cache
    def count_loads() -> Mapping[Unmatched, Mapping[int, int]]:
        return count_owners_by_pool(snapshot, preferences, now)

    @cache
    def place(replicas: int, shards_per_group: int, unmatched: Unmatched, *, with_load: bool) -> set[int]:
        load = count_loads()[unmatched] if with_load else {}
        shards = choose_new_owners(snapshot, replicas, shards_per_group, load, now, unmatched)
        return set[int]().union(*shards) - unmatched

    def check(policy: PolicyView, group_id: int) -> IdleNodes | None:
        stored = snapshot.tables.groups[group_id][0]
        unmatched = preferences.find_unmatched(policy.record)
        current = snapshot.decoder.count_owners([stored]).keys() - unmatched
        idle = targets - unmatched - current
        if not idle or snapshot.derive_from_group_sizes(group_id, _find_largest_copy) < least_size:
            return None
        if len(place(policy.replicas, policy.shards_per_group, unmatched, with_load=False)) <= len(current):
            return None  # Only the loads could add a node: a light one, which by design gets a shard in some groups.
        new = place(policy.replicas, policy.shards_per_group, unmatched, with_load=True)
        if idle.isdisjoint(new):
            return None
        shards = snapshot.decoder.group_placements(stored)
        missing_copies = sum(max(0, policy.replicas - len(owners)) for _, owners in shards)
        if len(new) <= len(current) + missing_copies:
            return None  # A repair brings the writes to as many nodes.
        name = format_policy(policy.database.name, policy.name)
        return IdleNodes(name, tuple(sorted(idle)), until=snapshot.part_of_group(group_id).effective_end)

    policies = (policy for database in snapshot.databases() for policy in database.policies())
    found = (check(policy, group_id) for policy in policies if (group_id := policy.group_id_at(now)) is not None)
    return list(filter(None, found))


def _find_largest_copy(shards: list[list[CopySize]]) -> int:
    return max((copy.bytes for copy in chain(*shards)), default=0)


def _may_truncate(snapshot: Snapshot) -> bool:
    """Whether the nodes have rows, and the cluster is in order so far that an operator should end a group."""
    if snapshot.cluster is None or snapshot.cluster.read_only or snapshot.unreadable:
        return False
    return all_nodes_have_rows(snapshot) and not (snapshot.is_held or snapshot.has_unaccepted_restore)


def advise_on_idle_nodes(found: Sequence[IdleNodes]) -> list[Advice]:
    """A step for each policy, or one for all if they are many. Its remark says what is wrong."""
    if len(found) > _MAX_POLICIES_NAMED:
        policies = pluralize(len(found), "policy", "policies")
        node_ids = {node_id for each in found for node_id in each.node_ids}
        remark = (
            f"the current shard groups of {policies} leave out live nodes ({name_nodes(node_ids)}), which get no writes"
        )
        return [Advice("etcdmeta group truncate --at now", remark)]
    return [
        Advice(
            f"etcdmeta group truncate {quote_arguments(each.policy, options='--at now')}",
            f"{_name_idle(each.node_ids)} of {each.policy} until its group ends at {format_time_to_second(each.until)}",
        )
        for each in found
    ]


def warn_of_idle_nodes(snapshot: Snapshot, now: int, least_size: int = LEAST_SHARD_SIZE) -> list[str]:
    """The steps as sentences, for the screens that have only warnings."""
    steps = advise_on_idle_nodes(find_idle_nodes(snapshot, now, least_size))
    return [f"{step.remark}; to spread the writes now, run `{step.command}`" for step in steps]


def _name_idle(node_ids: Collection[int]) -> str:
    return f"{name_nodes(node_ids)} {'gets' if len(node_ids) == 1 else 'get'} no writes"
