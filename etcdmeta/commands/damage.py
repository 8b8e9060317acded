"""The commands for copies that are damaged (schemas/README.md, "Checked copies")."""

from __future__ import annotations

from typing import ClassVar, Literal

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    check_reason,
    unchanged,
)
from etcdmeta.commands.node import get_unremoved_node
from etcdmeta.commands.replication import mark_owner
from etcdmeta.commands.shard import ShardEdit, check_attempt
from etcdmeta.errors import InvalidInput, TransitionRefused
from etcdmeta.model.damage import must_step_back
from etcdmeta.model.starts_record import NodeStarts
from etcdmeta.model.verification_record import FileCheck, Verification
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record


class ReportDamage(Command):
    """Records that a node has found its copy of a shard damaged. ``reason`` says what is wrong.

    The owner is marked, and so catches up, unless it serves the shard and no intact owner is live. Then it keeps its
    status, because nobody else could answer. The node sends this command again when that has changed. Liveness only
    decides when the owner steps back, so it is not compared (I3).

    Compares: ``mod(group)``.
    Writes: ``group``; deletes ``progress/…``.
    Result: ``shard_id``, ``node_id``, ``attempt``.
    Errors: `InvalidInput` (no reason), `ShardNotFound`, `OwnerNotFound`, `TransitionRefused` (the group is deleted).
    """

    NAME: ClassVar[str] = "report damage"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    shard_id: int
    node_id: int
    reason: str

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_reason(self.reason, required_for="damage")
        edit = ShardEdit(context, self.shard_id)
        owner = edit.owner(self.node_id)
        steps_back = must_step_back(context.snapshot, context.snapshot.shard(self.shard_id), owner)
        copy = f"the copy of shard {self.shard_id} on node {self.node_id}"
        if owner.damage and not steps_back:
            return edit.unchanged(f"{copy} is already known to be damaged", owner)
        edit.put_owner(self.node_id, damage=self.reason, damage_accepted=False, healing_problem="")
        summary = f"{copy} is damaged: {self.reason}"
        if steps_back:
            mark_owner(edit, owner, "damaged")
            summary += "; it must catch up"
        elif owner.serves:
            summary += "; no other owner can serve it"
        return edit.build(summary, owner)


class AcceptDamage(Command):
    """Lets a damaged owner serve what is left of its copy, because no intact one exists.

    Its node removes the damaged parts, and then sends `EndDamage`. The shard gets a `DataLoss`, upon which the owner
    pulls from every node that may have files of it.

    Compares: ``mod(group)``.
    Writes: ``group``.
    Result: ``shard_id``, ``node_id``, ``attempt``.
    Errors: `ShardNotFound`, `OwnerNotFound`, `TransitionRefused`.
    """

    NAME: ClassVar[str] = "accept damage"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    shard_id: int
    node_id: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        edit = ShardEdit(context, self.shard_id)
        owner = edit.owner(self.node_id)
        explain = f"`etcdmeta shard explain {self.shard_id}` shows what the shard needs"
        if not (owner.serves and owner.damage):
            raise TransitionRefused(
                f"node {self.node_id} does not serve a damaged copy of shard {self.shard_id}",
                value=self.node_id,
                rule="only the damage of a serving owner can be accepted",
                remedy=explain,
            )
        if intact := context.snapshot.shard(self.shard_id).intact_owners():
            raise TransitionRefused(
                f"node {intact[0].node_id} has an intact copy of shard {self.shard_id}",
                value=intact[0].node_id,
                rule="a damaged copy heals from an intact one, without a loss",
                remedy=explain,
            )
        if owner.damage_accepted:
            return edit.unchanged(f"the damage of shard {self.shard_id} on node {self.node_id} is accepted", owner)
        edit.put_owner(self.node_id, damage_accepted=True)
        edit.record_data_loss(self.node_id, "had the last serving copy, which was damaged")
        return edit.build(f"node {self.node_id} will serve what is left of its damaged shard {self.shard_id}", owner)


class ReportHealingProblem(Command):
    """Records why a node could not remove the damaged parts of its copy. An empty ``problem`` says that it has now.

    Compares: ``mod(group)``.
    Writes: ``group``.
    Result: ``shard_id``, ``node_id``, ``attempt``.
    Errors: `InvalidInput`, `ShardNotFound`, `OwnerNotFound`, `TransitionRefused` (the group is deleted).
    """

    NAME: ClassVar[str] = "report healing problem"

    shard_id: int
    node_id: int
    problem: str = ""

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_reason(self.problem)
        edit = ShardEdit(context, self.shard_id)
        owner = edit.owner(self.node_id)
        parts = f"the damaged parts of shard {self.shard_id}"
        if not owner.damage or owner.healing_problem == self.problem:
            return edit.unchanged(f"node {self.node_id} has no news about {parts}", owner)
        edit.put_owner(self.node_id, healing_problem=self.problem)
        if self.problem:
            return edit.build(f"node {self.node_id} cannot remove {parts} yet: {self.problem}", owner)
        return edit.build(f"node {self.node_id} has removed {parts}", owner)


class EndDamage(Command):
    """Reports that a node has removed the damaged parts of a copy whose loss was accepted.

    Compares: ``mod(group)``.
    Writes: ``group``.
    Result: ``shard_id``, ``node_id``, ``attempt``.
    Errors: `ShardNotFound`, `OwnerNotFound`, `StaleAttempt`, `TransitionRefused` (the group is deleted).
    """

    NAME: ClassVar[str] = "end damage"

    shard_id: int
    node_id: int
    attempt: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        edit = ShardEdit(context, self.shard_id)
        owner = edit.owner(self.node_id)
        check_attempt(edit, owner, self.attempt)
        if not (owner.serves and owner.damage_accepted):
            return edit.unchanged(f"node {self.node_id} has no accepted damage at shard {self.shard_id}", owner)
        edit.put_owner(self.node_id, damage="", damage_accepted=False, healing_problem="")
        return edit.build(f"node {self.node_id} has removed the damaged parts of shard {self.shard_id}", owner)


class CountStart(Command):
    """Records that a node has started, and that it can push its rows. Its count of starts never decreases.

    ``checks_files``: until its next start, the node answers `RequestFileCheck`.
    ``deletes_points``: until its next start, the node takes part in deletions of points.

    Compares: ``mod(verification/N)``.
    Writes: ``verification/N``.
    Result: ``node_id``.
    Errors: `NodeNotFound`, `InvalidInput`.
    """

    NAME: ClassVar[str] = "count start"

    node_id: int
    starts: int
    checks_files: bool = False
    deletes_points: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        summary = f"the database of node {self.node_id} has started"
        return _store_count(
            context,
            self.node_id,
            "starts",
            self.starts,
            summary,
            checks_files=self.checks_files,
            deletes_points=self.deletes_points,
        )


class RaiseStartCount(Command):
    """Records that a running node has raised its count of starts, because it has stored rows.

    The number has a field of its own, because other nodes compare their shards when ``starts`` rises.

    Compares: ``mod(verification/N)``.
    Writes: ``verification/N``.
    Result: ``node_id``.
    Errors: `NodeNotFound`, `InvalidInput`.
    """

    NAME: ClassVar[str] = "raise start count"

    node_id: int
    count: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        summary = f"node {self.node_id} has stored rows, so older images of its disk are outdated"
        return _store_count(context, self.node_id, "running_count", self.count, summary)


class CountWithoutPush(Command):
    """Records the count of starts of a node that cannot push its rows, at a start or later. It never decreases.

    The number has a record of its own, because ``verification/N`` means that the node can push.

    Compares: ``mod(starts/N)``.
    Writes: ``starts/N``.
    Result: ``node_id``.
    Errors: `NodeNotFound`, `InvalidInput`.
    """

    NAME: ClassVar[str] = "count without push"

    node_id: int
    count: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        node = get_unremoved_node(snapshot, self.node_id)
        _check_count(self.count)
        snapshot.require_readable(f"the count of starts of node {node.id}", "starts", node.id)
        record = snapshot.node_starts(node.id)
        summary = f"node {node.id} has started or stored rows, so older images of its disk are outdated"
        result = {"node_id": node.id}
        if record is not None and record.count >= self.count:
            return unchanged(summary, result)
        return change_starts(node.id, record, count=self.count).build(summary, result)


def change_starts(node_id: int, record: NodeStarts | None, **changes: object) -> TransactionBuilder:
    """Writes these fields of ``starts/N``, which need not exist yet."""
    key = keys.starts(node_id)
    if record is not None:
        return TransactionBuilder().update(key, record, **changes)
    first = NodeStarts(node_id=node_id).model_copy(update=changes)
    return TransactionBuilder().require_absent(key).put(key, encode_record(first))


def _check_count(count: int) -> None:
    if not 0 < count < 2**64:
        raise InvalidInput(f"invalid number of starts: {count}", value=count, rule="they count from 1")


def _store_count(
    context: CommandContext,
    node_id: int,
    field: Literal["starts", "running_count"],
    count: int,
    summary: str,
    *,
    checks_files: bool = False,
    deletes_points: bool = False,
) -> PreparedTransaction:
    snapshot = context.snapshot
    node = get_unremoved_node(snapshot, node_id)
    _check_count(count)
    snapshot.require_readable(f"the verification record of node {node.id}", "verification", node.id)
    key, record = keys.verification(node.id), snapshot.verification(node.id)
    change: dict[str, int | FileCheck] = {field: count}
    if checks_files:
        earlier = (record.file_check if record else None) or FileCheck()  # an open request stays open
        change["file_check"] = earlier.model_copy(update={"starts": count})
    if deletes_points:
        change["deletion_offer"] = count
    result = {"node_id": node.id}
    if record is None:
        first = encode_record(Verification(node_id=node.id).model_copy(update=change))
        return TransactionBuilder().require_absent(key).put(key, first).build(summary, result)
    if getattr(record, field) >= count:
        return unchanged(summary, result)
    return TransactionBuilder().update(key, record, **change).build(summary, result)
