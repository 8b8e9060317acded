"""The commands for the pulls that follow a loss (schemas/README.md, "After a loss")."""

from __future__ import annotations

from typing import ClassVar

from etcdmeta.commands.base import Command, CommandContext, PreparedTransaction, unchanged
from etcdmeta.commands.hold import require_epoch
from etcdmeta.commands.node import get_unremoved_node
from etcdmeta.commands.shard import ShardEdit, check_attempt
from etcdmeta.errors import Refused
from etcdmeta.model.holders import find_last_loss, is_unknown_holder, list_complete_holders, list_lacking_owners


class EndPull(Command):
    """Records that an owner need not pull from the node ``holder`` any more.

    The owner sends this when it ``has_pulled``. The holder sends it if it has pushed its rows, or if nobody should wait
    for its files. ``epoch``, ``attempt`` and ``lost_at``, the time of the latest `DataLoss`, are from before that work.

    After a pull from a holder that does not serve, the other owners that await it must also pull from this one.
    Otherwise they would differ for good if that holder were given up, or lost its files. The same goes for an owner
    that ``lacks_points``, and has now got them from a complete node.

    Compares: ``mod(group)``.
    Writes: ``group``.
    Result: ``shard_id``, ``node_id``, ``attempt``.
    Errors: `ShardNotFound`, `OwnerNotFound`, `StaleAttempt`, `Refused` (there was another loss, or a restore),
    `TransitionRefused` (the group is deleted).
    """

    NAME: ClassVar[str] = "end pull"

    shard_id: int
    node_id: int
    holder: int
    epoch: int
    attempt: int
    lost_at: int
    has_pulled: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        require_epoch(context.snapshot, self.epoch)
        edit = ShardEdit(context, self.shard_id)
        owner = edit.owner(self.node_id)
        check_attempt(edit, owner, self.attempt)
        shard = context.snapshot.shard(self.shard_id)
        if self.lost_at != find_last_loss(shard):
            raise Refused(
                f"shard {self.shard_id} has had another loss in the meantime",
                value=self.lost_at,
                rule="a pull counts only if it has begun after the latest loss",
                remedy="nothing needs to be done: the node pulls again",
            )
        summary = f"node {self.node_id} no longer awaits the points of shard {self.shard_id} on node {self.holder}"
        if self.holder not in owner.holders:
            return edit.unchanged(summary, owner)
        edit.put_owner(self.node_id, holders=tuple(node_id for node_id in owner.holders if node_id != self.holder))
        completes = owner.lacks_points and self.holder in list_complete_holders(context.snapshot, shard, owner)
        if completes:
            _record_complete_copy(edit, self.node_id)
        if self.has_pulled and (completes or all(each.node_id != self.holder for each in shard.serving_owners())):
            for other in list_lacking_owners(shard, self.holder):
                if other.node_id != self.node_id:
                    edit.put_owner(other.node_id, holders=tuple(sorted({*other.holders, self.node_id})))
        edit.builder.involve_nodes([self.holder])
        return edit.build(summary, owner)


def _record_complete_copy(edit: ShardEdit, node_id: int) -> None:
    doubt = edit.shard.restore_doubt
    doubt.complete[:] = sorted({*doubt.complete, node_id})
    doubt.freed[:] = [other for other in doubt.freed if other != node_id]
    edit.put_owner(node_id, lacks_points=False)


class AddHolder(Command):
    """Makes the owners pull from a node whose leftover files a loss has overlooked. Otherwise nothing changes.

    That happens if 0.7.0 has removed the owner or recorded the loss, or if the files have returned under another
    node's id.

    Compares: ``mod(group)``.
    Writes: ``group``.
    Result: ``shard_id``, ``node_id``.
    Errors: `ShardNotFound`, `NodeNotFound`, `Refused` (there was a restore), `TransitionRefused` (the group is
    deleted).
    """

    NAME: ClassVar[str] = "add holder"

    shard_id: int
    node_id: int
    epoch: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        require_epoch(context.snapshot, self.epoch)
        node = get_unremoved_node(context.snapshot, self.node_id)
        edit = ShardEdit(context, self.shard_id)
        summary = f"node {node.id} has files of shard {self.shard_id}, from which its owners pull after the loss"
        result = {"shard_id": self.shard_id, "node_id": node.id}
        shard = context.snapshot.shard(self.shard_id)
        if not is_unknown_holder(shard, node.id):
            return unchanged(summary, result)
        overlooked = {node.id} if shard.named_loss == find_last_loss(shard) else {node.id, *shard.former_owners}
        edit.add_former_owner(node.id)
        edit.shard.named_loss = find_last_loss(shard)
        for owner in edit.shard.owners:
            owner.holders[:] = sorted(overlooked.union(owner.holders) - {owner.node_id})
        edit.require_group_unchanged()
        edit.write_group()
        return edit.builder.build(summary, result)


class ReportDamagedLeftovers(Command):
    """Records that the leftover files of a holder are damaged. They then stay until they are discarded.

    If the node ``will_salvage`` them for the pull, it joins the shard's ``salvaged_holders``. Otherwise it joins the
    ``damaged_holders``, for which no read waits.

    Compares: ``mod(group)``.
    Writes: ``group``.
    Result: ``shard_id``, ``node_id``.
    Errors: `ShardNotFound`, `NodeNotFound`, `TransitionRefused` (the group is deleted).
    """

    NAME: ClassVar[str] = "report damaged leftovers"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    shard_id: int
    node_id: int
    will_salvage: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        node = get_unremoved_node(context.snapshot, self.node_id)
        edit = ShardEdit(context, self.shard_id)
        outcome = "will be salvaged" if self.will_salvage else "cannot be pulled from"
        summary = f"the leftover files of shard {self.shard_id} on node {node.id} are damaged, and {outcome}"
        result = {"shard_id": self.shard_id, "node_id": node.id}
        node_ids = edit.shard.salvaged_holders if self.will_salvage else edit.shard.damaged_holders
        if node.id in node_ids:
            return unchanged(summary, result)
        node_ids.append(node.id)
        edit.require_group_unchanged()
        edit.write_group()
        return edit.builder.build(summary, result)
