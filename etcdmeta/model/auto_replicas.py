"""The number of replicas of a policy that names none: three, or one for each node that takes shards.

Liveness does not count, so an outage never lowers the number. Readers use only the stored `RetentionPolicy.replicas`,
which `etcdmeta.commands.auto_replicas` keeps up to date.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from etcdmeta.errors import Refused
from etcdmeta.model.names import format_policy, list_some, pluralize
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.states import NodeState

DEFAULT_REPLICAS: Final = 3


def count_auto_replicas(snapshot: Snapshot, without: Collection[int] = (), added: Collection[int] = ()) -> int:
    """Returns the number that the nodes give, after those in ``without`` stop taking shards and those ``added`` begin.

    It is 0 if no node takes shards. Then a new policy gets 1, and the others keep their number.
    """
    nodes = {node.id for node in snapshot.nodes() if node.takes_shards}
    return min(DEFAULT_REPLICAS, len(nodes.difference(without).union(added)))


def count_replicas_of_drain(snapshot: Snapshot, subjects: Collection[int]) -> int:
    """Returns the number with which a drain of these nodes counts. If no node remains, it gives up no copy."""
    return count_auto_replicas(snapshot, subjects) or DEFAULT_REPLICAS


def find_max_replicas(policy: PolicyView) -> int:
    """Returns the most that the policy gets without an operator. A write that needs more can never succeed."""
    return DEFAULT_REPLICAS if policy.record.has_auto_replicas else policy.replicas


def list_auto_policies(snapshot: Snapshot) -> list[PolicyView]:
    """Returns the policies whose replicas follow the nodes."""
    policies = (policy for database in snapshot.databases() for policy in database.policies())
    return [policy for policy in policies if policy.record.has_auto_replicas]


def find_outdated_policies(snapshot: Snapshot) -> list[PolicyView]:
    """Returns the policies whose number is not what the nodes give.

    A higher number stays while draining nodes keep their shards, and no plan moves these. That is so if all nodes were
    drained at once, and only the first of their successors has joined.
    """
    replicas = count_auto_replicas(snapshot)
    outdated = [policy for policy in list_auto_policies(snapshot) if policy.replicas != replicas] if replicas else []
    if any(policy.replicas > replicas for policy in outdated) and _has_unplanned_drain(snapshot):
        return [policy for policy in outdated if policy.replicas < replicas]
    return outdated


def _has_unplanned_drain(snapshot: Snapshot) -> bool:
    planned = {node_id for plan in snapshot.plans() if plan.is_active for node_id in plan.subjects}
    unplanned = (node for node in snapshot.nodes() if node.state == NodeState.DRAINING and node.id not in planned)
    return any(snapshot.owner_counts().get(node.id) for node in unplanned)


def warn_of_fewer_replicas(snapshot: Snapshot, without: Collection[int]) -> list[str]:
    """Returns a sentence if policies get fewer replicas when these nodes stop taking shards."""
    replicas = count_auto_replicas(snapshot, without)
    if not without or replicas in {0, DEFAULT_REPLICAS}:
        return []
    lowered = [policy for policy in list_auto_policies(snapshot) if policy.replicas > replicas]
    if not lowered:
        return []
    names = list_some([format_policy(policy.database.name, policy.name) for policy in lowered])
    return [
        f"with {pluralize(replicas, 'node')} left, {names} {'goes' if len(lowered) == 1 else 'go'} from "
        f"{max(policy.replicas for policy in lowered)} to {pluralize(replicas, 'copy', 'copies')} of each shard, "
        "until another node takes shards"
    ]


def require_reviewed_replicas(reviewed: Snapshot, current: Snapshot, without: Collection[int]) -> None:
    """Raises `Refused` if the cluster has changed since a drain was reviewed, so that its warning was incomplete."""
    warnings = warn_of_fewer_replicas(current, without)
    if warnings and warnings != warn_of_fewer_replicas(reviewed, without):
        raise Refused(
            f"the cluster has changed meanwhile: {warnings[0]}",
            rule="the replicas fall only after a warning",
            remedy="repeat the command to accept that",
        )


def describe_auto_replicas(replicas: int) -> str:
    """``2 copies: one per node up to 3``."""
    return f"{pluralize(replicas, 'copy', 'copies')}: one per node up to {DEFAULT_REPLICAS}"
