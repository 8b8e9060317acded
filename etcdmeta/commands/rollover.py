"""`RollOverShardGroup`: ends a shard group that has reached its policy's shard size, and creates the next one."""

from __future__ import annotations

from typing import ClassVar

from etcdmeta.commands.base import Command, CommandContext, PreparedTransaction, TransactionBuilder, unchanged
from etcdmeta.commands.group import OwnerChooser, add_group, owner_node_ids, require_nodes_unchanged, update_group
from etcdmeta.model.group_lengths import find_rollover
from etcdmeta.model.names import format_policy, format_size
from etcdmeta.model.times import format_time


class RollOverShardGroup(Command):
    """Truncates the group of the present if one of its shards has reached the shard size, and creates its successor.

    Both happen in one commit, so that no writer finds a time without a group. Unlike `TruncateShardGroups`, it leaves
    the later groups alone: the successor ends where a precreated group starts. The sizes are not compared (I3).

    Compares: ``mod(group)``, and those of `CreateShardGroup`.
    Writes: ``group`` of both.
    Result: ``group_id``, and ``successor_id``, which is 0 if nothing has changed: the group is not full, is not that
    of the present, or ends by then anyway.
    Errors: `GroupNotFound`, `NodesRequired`, `RecordUnreadable`.
    Source: the rollover of Elasticsearch.
    """

    NAME: ClassVar[str] = "roll over shard group"

    group_id: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        group = snapshot.group(self.group_id)
        policy = snapshot.policy_of(group)
        rollover = find_rollover(policy, context.now)
        if rollover is None or rollover.group_id != group.id:
            return unchanged(f"shard group {group.id} need not end early", {"group_id": group.id, "successor_id": 0})

        truncated = group.model_copy(update={"truncated_at": rollover.at})
        builder = TransactionBuilder()
        update_group(builder, truncated)
        chooser = OwnerChooser(snapshot, context.now)
        successor = add_group(builder, context, policy, rollover.at, chooser, is_successor=True, truncated=truncated)
        require_nodes_unchanged(builder, snapshot, owner_node_ids(successor))
        return builder.build(
            f"shard {rollover.largest.shard_id} of {format_policy(policy.database.name, policy.name)} is full "
            f"({format_size(rollover.largest.size)}): truncated shard group {group.id} at {format_time(rollover.at)}, "
            f"and created shard group {successor.id}",
            {"group_id": group.id, "successor_id": successor.id},
        )
