"""Keeps the replicas of the policies that name none at the number that the nodes give (`etcdmeta.model.auto_replicas`).

A command that changes which nodes take shards adjusts the policies in its own transaction, and so does one that creates
a shard group. `AdjustReplicas` does the rest: those for which there was no room, and those that a race or 0.7.0 left.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar, Final

from etcdmeta.commands.base import Command, CommandContext, PreparedTransaction, TransactionBuilder, unchanged
from etcdmeta.model.auto_replicas import (
    DEFAULT_REPLICAS,
    count_auto_replicas,
    find_outdated_policies,
    list_auto_policies,
    warn_of_fewer_replicas,
)
from etcdmeta.model.entities import RetentionPolicy
from etcdmeta.model.names import pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.records import keys

MAX_ADJUSTED_PER_STEP: Final = 30
"""Policies in one transaction. Each needs a compare and a put (I5)."""


class AdjustReplicas(Command):
    """Gives the policies that name no replicas the number that the nodes give. It moves no shard.

    Compares: ``mod(rp/P/info)`` of each, and that no node changed.
    Writes: ``rp/P/info`` of each.
    Result: ``policy_ids``.
    """

    NAME: ClassVar[str] = "adjust replicas"

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot, builder = context.snapshot, TransactionBuilder()
        replicas = count_auto_replicas(snapshot)
        outdated = find_outdated_policies(snapshot)
        step = outdated[:MAX_ADJUSTED_PER_STEP]
        result = {"policy_ids": [policy.id for policy in step]}
        if not step:
            return unchanged("the replicas of all policies are up to date", result)
        for policy in step:
            _set_replicas(builder, snapshot, policy.record, replicas)
        summary = f"set the replicas of {pluralize(len(step), 'policy', 'policies')} to {replicas}"
        return builder.build(summary, result, more=len(step) < len(outdated))


def follow_node_states(builder: TransactionBuilder, snapshot: Snapshot, states: Mapping[int, str]) -> list[str]:
    """Adjusts policies in a transaction that gives nodes these states, by id. Returns a notice if it lowers any.

    Only a node that begins to take shards raises the number, and only one that stops lowers it.
    """
    added = {node_id for node_id, state in states.items() if state == NodeState.JOINED}
    without = states.keys() - added
    if not states or (added and count_auto_replicas(snapshot) == DEFAULT_REPLICAS):
        return []
    replicas, policies = count_auto_replicas(snapshot, without, added), list_auto_policies(snapshot)
    if policies and not added:  # Two drains at once could lower the number, and neither would say so.
        builder.require_unchanged_range(*keys.NODES_RANGE, snapshot.revision)
    changed = [
        policy for policy in policies if (policy.replicas < replicas if added else policy.replicas > replicas > 0)
    ]
    for policy in changed[: max(0, MAX_ADJUSTED_PER_STEP + 1 - len(states))]:
        _set_replicas(builder, snapshot, policy.record, replicas)
    return [] if added else warn_of_fewer_replicas(snapshot, without)


def adjust_for_new_group(builder: TransactionBuilder, snapshot: Snapshot, policy: RetentionPolicy) -> RetentionPolicy:
    """Returns the policy by which a transaction chooses the owners of a new group. A node must take shards."""
    if not policy.has_auto_replicas:
        return policy
    replicas = count_auto_replicas(snapshot)
    if replicas < DEFAULT_REPLICAS:  # A node may have joined since the snapshot.
        builder.require_unchanged_range(*keys.NODES_RANGE, snapshot.revision)
    return policy if policy.replicas >= replicas else _set_replicas(builder, snapshot, policy, replicas)


def _set_replicas(
    builder: TransactionBuilder, snapshot: Snapshot, policy: RetentionPolicy, replicas: int
) -> RetentionPolicy:
    """Without the compare of the nodes, a late transaction could raise the number after a drain has begun."""
    changed = policy.model_copy(update={"replicas": replicas, "auto_replicas": replicas})
    builder.require_unchanged_range(*keys.NODES_RANGE, snapshot.revision)
    builder.update(keys.policy_info(policy.database_id, policy.id), changed)
    return changed
