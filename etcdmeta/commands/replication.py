"""The commands of routers and gates (schemas/README.md, "Live writes")."""

from __future__ import annotations

from typing import ClassVar, NamedTuple

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    check_reason,
    unchanged,
)
from etcdmeta.commands.node import get_unremoved_node
from etcdmeta.commands.shard import ShardEdit, begin_copy
from etcdmeta.errors import ShardNotFound, TransitionRefused
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.names import list_some
from etcdmeta.model.states import OwnerStatus
from etcdmeta.records import keys

_MAX_SHARDS_NAMED = 10


class Mark(NamedTuple):
    """One shard of `MarkMissedWrites`. ``attempt``: that of the silent owner. ``stored_on``: a node with the points."""

    shard_id: int
    attempt: int
    stored_on: int

    def applies(self, owner: ShardOwner, other: ShardOwner | None) -> bool:
        """Whether the owner can be marked. ``other``: the owner on the node ``stored_on``."""
        if other is None or not other.serves or other.node_id == owner.node_id:
            return False
        if other.damage and owner.has_intact_copy:
            return False  # the only good copy must not give way to a damaged one
        return owner.in_write_set and owner.attempt == self.attempt


class MarkMissedWrites(Command):
    """Marks a node as failed at shards whose points it did not store. It must catch up before it serves them again.

    ``marks`` has the fields of a `Mark` for each shard. A shard is skipped if it is gone, if the owner has failed
    already or is at another attempt, or if the node ``stored_on`` no longer serves it. So many routers can send the
    same marks, and the last serving owner is never marked. Nor is an intact owner marked in favour of a damaged one. A
    router learns the result from its next snapshot.

    Compares: ``mod(group)`` of all these shards.
    Writes: ``group``; deletes ``progress/…``.
    Result: ``node_id``, ``marked`` (a number).
    Errors: `InvalidInput` (no reason), `CommandTooLarge`.
    """

    NAME: ClassVar[str] = "mark missed writes"

    node_id: int
    marks: tuple[tuple[int, int, int], ...]
    reason: str

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_reason(self.reason, required_for="a mark")
        builder = TransactionBuilder()
        edits: dict[int, ShardEdit] = {}
        changed_groups, marked = set(), []
        for mark in map(Mark._make, self.marks):
            group_id = context.snapshot.tables.shards.get(mark.shard_id, 0)
            if group_id not in edits:
                try:
                    edits[group_id] = ShardEdit(context, mark.shard_id, builder)
                except (ShardNotFound, TransitionRefused):
                    continue  # dropped or deleted
            edit = edits[group_id]
            edit.select(mark.shard_id)
            owner = edit.find_owner(self.node_id)
            if owner is not None and mark.applies(owner, edit.find_owner(mark.stored_on)):
                mark_owner(edit, owner, self.reason)
                changed_groups.add(group_id)
                marked.append(mark.shard_id)
        result = {"node_id": self.node_id, "marked": len(marked)}
        if not marked:
            return unchanged(f"no mark for node {self.node_id} applies any more", result)
        for group_id, edit in edits.items():
            edit.require_group_unchanged()
            if group_id in changed_groups:
                edit.write_group()
        what = f"shard{'s' * (len(marked) > 1)} {list_some(marked, _MAX_SHARDS_NAMED)}"
        return builder.build(f"node {self.node_id} must catch up at {what}: {self.reason}", result)


def mark_owner(edit: ShardEdit, owner: ShardOwner, reason: str) -> None:
    """Takes an owner out of the write set, so that its node catches up by itself."""
    edit.delete_progress(owner)
    edit.set_status(owner, OwnerStatus.FAILED, reason)
    has_served = owner.serves or owner.has_fallen_behind
    edit.put_owner(owner.node_id, catch_up_attempt=owner.attempt, has_served=has_served)


class BeginCatchUp(Command):
    """Like `BeginCopy`, but only for an owner that waits to catch up. So a node never makes itself an owner again.

    Compares, writes, result and errors: those of `BeginCopy`; `OwnerNotFound` also for the target.
    """

    NAME: ClassVar[str] = "begin catch-up"

    shard_id: int
    source: int
    target: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        edit = ShardEdit(context, self.shard_id)
        owner = edit.owner(self.target)
        if not owner.is_catching_up:
            return edit.unchanged(f"node {self.target} has missed no writes of shard {self.shard_id}", owner)
        return begin_copy(edit, self.source, self.target)


class SetGateUse(Command):
    """Records whether a node's database uses a `Gate`. A gate sets this itself.

    Compares: ``mod(node/N)``.
    Writes: ``node/N``.
    Result: ``node_id``.
    Errors: `NodeNotFound`.
    """

    NAME: ClassVar[str] = "set gate use"

    node_id: int
    uses_gate: bool

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        node = get_unremoved_node(context.snapshot, self.node_id)
        summary = f"node {node.id} {'uses' if self.uses_gate else 'does not use'} the gate"
        if node.uses_gate == self.uses_gate:
            return unchanged(summary, {"node_id": node.id})
        builder = TransactionBuilder().update(keys.node(node.id), node, uses_gate=self.uses_gate)
        return builder.build(summary, {"node_id": node.id})
