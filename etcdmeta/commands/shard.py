"""Commands that change the owners of a shard: copy it to a node, cancel a copy, mark an owner as failed, remove one.

The table in `etcdmeta.model.states` says which changes of an owner's status are possible. Some have further conditions,
which depend on other records, and which the commands here check. For example, `RemoveOwner` decides whether enough
other copies remain. For the moves of a plan, `etcdmeta.model.moves` decides that.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, ClassVar

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    check_reason,
    unchanged,
)
from etcdmeta.commands.group import require_node_unchanged
from etcdmeta.commands.node_selector_notices import describe_misplacing_moves
from etcdmeta.errors import (
    InvalidInput,
    NodeUnavailable,
    OwnerExists,
    OwnerNotFound,
    ServiceWouldEnd,
    StaleAttempt,
    TransitionRefused,
)
from etcdmeta.model.doubted_shards import describe_pulling, list_dependents, list_pulling, warn_of_ended_doubts
from etcdmeta.model.doubts import find_report
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import CopyProgress, ShardOwner
from etcdmeta.model.files_after_restore_rules import was_restored
from etcdmeta.model.holders import list_complete_holders
from etcdmeta.model.leftover_files_rules import describe_discarded, find_discarded
from etcdmeta.model.names import list_some
from etcdmeta.model.plans import Move
from etcdmeta.model.restore_doubts import may_keep_files
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.start_counts import can_push
from etcdmeta.model.states import SERVING_STATUSES, NodeState, OwnerStatus, check_owner_transition
from etcdmeta.model.times import format_time
from etcdmeta.quoting import quote_text
from etcdmeta.records import keys
from etcdmeta.records.codec import decode_owner, encode_message, parse_group, set_fields
from etcdmeta.records.pb import records_pb2 as pb

DEFAULT_FAILURE_REASON = "set by hand"
"""Stored if an operator sets an owner to failed and gives no reason."""
MAX_DATA_LOSSES = 3
"""How many a shard keeps. All shards of a group share one record, whose size is limited."""


# --- Copy a shard to another node. Each attempt has a number, so that a copy that was cancelled cannot finish later.


class BeginCopy(Command):
    """Makes ``target`` an owner that copies the shard from ``source``. An owner whose copy failed begins again.

    Each copy is a new attempt. If the node is already copying from this source, nothing changes, and the result has the
    number of the current attempt. An owner that served the shard may catch up while its node takes no new shards.

    Compares: ``mod(group)``; ``mod(node/N)`` of both nodes, because the target may begin to drain;
    ``create(progress/…)=0``.
    Writes: ``group``, ``progress/…``.
    Result: ``shard_id``, ``node_id``, ``attempt``. A notice says if a new owner does not match the node selector.
    Errors: `ShardNotFound`, `NodeNotFound`, `OwnerNotFound` (the source), `OwnerExists`, `NodeUnavailable`,
    `TransitionRefused` (the source does not serve or is damaged, or the group is deleted), `InvalidInput` (source and
    target are equal).
    """

    NAME: ClassVar[str] = "begin copy"

    shard_id: int
    source: int
    target: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        edit = ShardEdit(context, self.shard_id)
        _note_if_misplaced(edit, self.target)
        return begin_copy(edit, self.source, self.target)


class FinishCopy(Command):
    """Reports that a copy is complete. The owner becomes active. If it already is, nothing changes.

    Compares: ``mod(group)``.
    Writes: ``group``; deletes ``progress/…``.
    Result: ``shard_id``, ``node_id``, ``attempt``.
    Errors: `ShardNotFound`, `OwnerNotFound`, `StaleAttempt` (this attempt was cancelled, has failed, or was started
    again).
    """

    NAME: ClassVar[str] = "finish copy"

    shard_id: int
    node_id: int
    attempt: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        edit = ShardEdit(context, self.shard_id)
        if self.attempt < 1:
            raise InvalidInput(f"invalid attempt: {self.attempt}", value=self.attempt, rule="attempts count from 1")
        if edit.find_owner(self.node_id) is None and self.attempt <= edit.shard.last_attempt:
            raise _stale_attempt(edit, self.node_id, self.attempt, "the copy was cancelled")
        owner = edit.owner(self.node_id)
        check_attempt(edit, owner, self.attempt)
        if owner.serves:
            return edit.unchanged(
                f"node {owner.node_id} has already finished its copy of shard {edit.shard.id}",
                owner,
            )
        if owner.status == OwnerStatus.FAILED:
            raise _stale_attempt(edit, self.node_id, self.attempt, "the copy has failed")
        return finish_copy(edit, owner)


class ForgetFailedCopies(Command):
    """Reports that a copy has come further than in all earlier tries. So their failures no longer count.

    Nothing changes unless the owner is copying with this attempt, and has had failures before it.

    Compares: ``mod(group)``.
    Writes: ``group``.
    Result: ``shard_id``, ``node_id``, ``attempt``.
    Errors: `ShardNotFound`, `OwnerNotFound`, `StaleAttempt`.
    """

    NAME: ClassVar[str] = "forget failed copies"

    shard_id: int
    node_id: int
    attempt: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        edit = ShardEdit(context, self.shard_id)
        owner = edit.owner(self.node_id)
        check_attempt(edit, owner, self.attempt)
        copy = f"the copy of shard {edit.shard.id} to node {owner.node_id}"
        if owner.status != OwnerStatus.COPYING or not owner.retries:
            return edit.unchanged(f"{copy} has no failures to forget", owner)
        edit.put_owner(owner.node_id, retries=0, faulty_source=0)
        return edit.build(f"{copy} has come further than before, so its failures no longer count", owner)


class CancelCopy(Command):
    """Removes an owner whose copy is in progress or has failed.

    ``attempt``: if given, only this attempt is cancelled. So the command does nothing to a copy that was started again
    in the meantime.

    Compares: ``mod(group)``, ``mod(rp/P/info)``.
    Writes: ``group``; deletes ``progress/…``.
    Result: ``shard_id``, ``node_id``, ``attempt`` (the cancelled one).
    Errors: `ShardNotFound`, `OwnerNotFound`, `TransitionRefused` (the owner serves, see `RemoveOwner`), `StaleAttempt`
    (the owner is at another attempt), `ServiceWouldEnd` (a copy in doubt must still pull from it).
    """

    NAME: ClassVar[str] = "cancel copy"

    shard_id: int
    node_id: int
    attempt: int | None = None

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        edit = ShardEdit(context, self.shard_id)
        owner = edit.owner(self.node_id)
        if owner.serves:
            raise TransitionRefused(
                f"there is no copy to cancel: node {owner.node_id} already serves shard {edit.shard.id}",
                value=str(owner.status),
                rule="only an owner that does not serve can be cancelled",
                remedy=f"to remove the owner: `etcdmeta shard remove-owner {edit.shard.id} {owner.node_id}`",
            )
        if self.attempt is not None:
            check_attempt(edit, owner, self.attempt)
        _require_no_dependents(edit, owner.node_id)
        return remove_owner(edit, owner)


def begin_copy(edit: ShardEdit, source: int, target: int) -> PreparedTransaction:
    """See `BeginCopy`."""
    shard = edit.shard
    if source == target:
        raise InvalidInput(
            f"node {target} cannot copy shard {shard.id} from itself",
            value=target,
            rule="source and target are different nodes",
        )
    existing = edit.find_owner(target)
    if existing is not None and existing.status == OwnerStatus.COPYING and existing.source == source:
        return edit.unchanged(f"node {target} is already copying shard {shard.id} from node {source}", existing)
    if existing is not None and existing.status in {*SERVING_STATUSES, OwnerStatus.COPYING}:
        is_copying = existing.status == OwnerStatus.COPYING
        raise OwnerExists(
            f"node {target} already owns shard {shard.id}: {existing.status}"
            + (f" from node {existing.source}" if is_copying and existing.source else ""),
            value=target,
            rule="a node owns a shard at most once",
            remedy=f"cancel the copy first: `etcdmeta shard cancel {shard.id} {target}`" if is_copying else None,
        )
    rule = check_owner_transition(None if existing is None else existing.status, OwnerStatus.COPYING)
    source_owner = edit.owner(source)
    if not source_owner.serves:
        raise TransitionRefused(
            f"cannot copy shard {shard.id} from node {source}: it is {source_owner.status}",
            value=str(source_owner.status),
            rule=rule,
        )
    if source_owner.damage:
        raise TransitionRefused(
            f"cannot copy shard {shard.id} from node {source}: its copy is damaged",
            value=source,
            rule="a copy of a damaged source would lack points",
            remedy=f"`etcdmeta shard explain {shard.id}` shows the way out",
        )
    require_node_unchanged(edit.builder, edit.context.snapshot, source)
    is_catching_up = existing is not None and existing.is_catching_up
    if existing is None or not existing.has_fallen_behind:
        _require_takes_shards(edit, target, rule)
    if existing is None:
        _require_no_discarded_files(edit, target)
    shard.last_attempt += 1
    attempt, now = shard.last_attempt, edit.context.now
    edit.put_owner(target, status=OwnerStatus.COPYING, source=source, attempt=attempt, since=now, reason="")
    edit.put_owner(target, holders=tuple(node_id for node_id in source_owner.holders if node_id != target))
    if shard.HasField("restore_doubt"):  # The source exports nothing while it lacks points.
        edit.put_owner(target, lacks_points=False)
        shard.restore_doubt.freed[:] = [node_id for node_id in shard.restore_doubt.freed if node_id != target]
    if existing is not None:
        edit.put_owner(target, retries=_count_retries(edit, existing))
    if is_catching_up:
        edit.put_owner(target, catch_up_attempt=attempt)
    progress = CopyProgress(
        database_id=edit.database_id,
        policy_id=edit.policy_id,
        shard_id=shard.id,
        node_id=target,
        attempt=attempt,
        updated=now,
    )
    edit.builder.create(progress)
    owner = edit.owner(target)
    summary = f"node {target} copies shard {shard.id} from node {source}"
    if owner.retries:
        # People count the tries of this copy. The stored attempt is a fencing token, which all owners share.
        summary += f", attempt {owner.retries + 1}"
    return edit.build(summary, owner)


def _note_if_misplaced(edit: ShardEdit, node_id: int) -> None:
    """Adds a notice if the caller names a new owner that does not match the policy's node selector."""
    if edit.find_owner(node_id) is None:
        edit.notices += describe_misplacing_moves(
            edit.context.snapshot, [Move(edit.shard.id, to_node=node_id)], edit.context.now
        )


def _count_retries(edit: ShardEdit, owner: ShardOwner) -> int:
    """The failures of the owner so far. If their source is gone, they say nothing about the next one."""
    source = edit.find_owner(owner.source or 0)
    is_available = source is not None and source.serves and edit.context.snapshot.is_live(source.node_id) is not False
    return owner.failed_copies if is_available else 0


def _require_takes_shards(edit: ShardEdit, node_id: int, rule: str) -> None:
    """Compares the node of a new owner (I6). Raises `NodeNotFound`, `NodeUnavailable`."""
    node = require_node_unchanged(edit.builder, edit.context.snapshot, node_id)
    if not node.takes_shards:
        remedy = "choose another node: `etcdmeta node list`"
        if node.state == NodeState.DRAINING:
            remedy = f"run `etcdmeta node undrain {node_id}` first, or choose another node"
        raise NodeUnavailable(
            f"node {node_id} is {node.state} and gets no new shards", value=str(node.state), rule=rule, remedy=remedy
        )


def _require_no_discarded_files(edit: ShardEdit, node_id: int) -> None:
    """Raises `NodeUnavailable`. The list is not compared, because ``DROP SHARD`` also changes the group, which is."""
    if edit.shard.id in find_discarded(edit.context.snapshot, node_id):
        raise NodeUnavailable(
            describe_discarded(node_id, edit.shard.id),
            value=node_id,
            rule="dropped points must not return with the files of a former owner",
            remedy="delete the files while the node is up, or choose another node",
        )


def finish_copy(edit: ShardEdit, owner: ShardOwner) -> PreparedTransaction:
    """Makes an owner active whose current attempt is complete."""
    check_owner_transition(owner.status, OwnerStatus.ACTIVE)
    edit.delete_progress(owner)
    edit.set_status(owner, OwnerStatus.ACTIVE)
    for node_ids in (edit.shard.damaged_holders, edit.shard.salvaged_holders):  # Its files are an owner's again.
        node_ids[:] = [node_id for node_id in node_ids if node_id != owner.node_id]
    summary = f"node {owner.node_id} is now an active owner of shard {edit.shard.id}"
    if owner.damage:
        edit.put_owner(owner.node_id, damage="", damage_accepted=False, healing_problem="")
        summary += "; its damaged copy has healed"
    return edit.build(summary, owner)


def remove_owner(edit: ShardEdit, owner: ShardOwner) -> PreparedTransaction:
    """Removes an owner. If it serves the shard, the caller has checked that enough others do."""
    check_owner_transition(owner.status, None)
    edit.require_policy_unchanged()
    edit.delete_progress(owner)
    edit.remove_owner(owner.node_id)
    has_owners = bool(edit.shard.owners)
    notices = [] if has_owners else [f"shard {edit.shard.id} has no owners any more"]
    notices += warn_of_ended_doubts(edit.context.snapshot, owner.node_id, [edit.shard.id])
    transaction = edit.build(describe_removal(edit, owner), owner, notices)
    return replace(transaction, lasting=not has_owners)  # the ledger must show who removed the last owner


def check_attempt(edit: ShardEdit, owner: ShardOwner, attempt: int) -> None:
    """Raises `StaleAttempt` if the owner is at another attempt."""
    if owner.attempt != attempt:
        raise _stale_attempt(
            edit,
            owner.node_id,
            attempt,
            "a newer one has begun" if owner.attempt > attempt else "it is not the current one",
        )


def _stale_attempt(edit: ShardEdit, node_id: int, attempt: int, why: str) -> StaleAttempt:
    return StaleAttempt(
        f"this attempt of node {node_id} to copy shard {edit.shard.id} is over: {why}",
        value=attempt,
        rule="only the latest attempt can finish or fail",
        remedy="stop this copy, keep the shard's files, and read its owners again",
    )


# --- Set the status of an owner, and remove owners


class SetOwnerStatus(Command):
    """Sets the status of an owner by hand. The table in `etcdmeta.model.states` must allow the change.

    - copying: begins a copy from ``source``, as `BeginCopy` does. The node need not be an owner yet.
    - active: finishes the current copy, whatever its attempt; or lets an owner stay that was leaving. With ``force``
      and a reason, a failed owner serves again as the best copy left; all other owners fail then. Nothing proves that
      a copy is complete which is finished or forced in this way, so the shard gets a `DataLoss`. A node reports its
      own copy with `FinishCopy` instead.
    - leaving: the owner serves until it is removed.
    - failed: as `FailOwner`. With ``force`` and a reason, even the last owner that serves can be set to failed.

    Compares, writes and errors: those of the commands named above.
    Result: ``shard_id``, ``node_id``, ``attempt``.
    """

    NAME: ClassVar[str] = "set owner status"

    shard_id: int
    node_id: int
    status: OwnerStatus
    source: int | None = None
    reason: str = ""
    force: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        status = self.status
        check_reason(self.reason, required_for="force" if self.force else None)
        if (status == OwnerStatus.COPYING) != (self.source is not None):
            raise InvalidInput(
                f"status {status} {'needs a' if self.source is None else 'has no'} source",
                value=self.source,
                rule="only an owner that is copying has a source",
                remedy="--source NODE" if self.source is None else "omit the source",
            )
        edit = ShardEdit(context, self.shard_id)
        if self.source is not None:
            _note_if_misplaced(edit, self.node_id)
            return begin_copy(edit, self.source, self.node_id)
        owner = edit.owner(self.node_id)
        if owner.status == status:
            return edit.unchanged(f"node {owner.node_id} is already {status} at shard {edit.shard.id}", owner)
        if owner.status == OwnerStatus.COPYING and status == OwnerStatus.ACTIVE:
            edit.record_data_loss(
                owner.node_id,
                "was set to active by hand before it had reported a complete copy",
                advice="a node reports that with finish_copy, which records no loss",
            )
            return finish_copy(edit, owner)
        if owner.status == OwnerStatus.FAILED and status == OwnerStatus.ACTIVE:
            return _force_active(edit, owner, self.reason, force=self.force)
        if status == OwnerStatus.FAILED:
            return _fail_owner(edit, owner, self.reason or DEFAULT_FAILURE_REASON, force=self.force)
        return change_status(edit, owner, status, self.reason)


def _force_active(edit: ShardEdit, owner: ShardOwner, reason: str, *, force: bool) -> PreparedTransaction:
    """Makes a failed owner the only one that serves.

    The others fail, because their data and running copies of it differ from this owner's. That holds whether or not
    their nodes are down, so liveness only guards against a mistake, and is not compared (I3).
    """
    shard, node_id = edit.shard, owner.node_id
    rule = check_owner_transition(owner.status, OwnerStatus.ACTIVE)
    others = edit.other_owners(node_id)
    refusal = "an owner's status cannot change from failed to active"
    for other in others:
        if other.has_intact_copy and edit.context.snapshot.is_live(other.node_id) is not False:
            raise TransitionRefused(
                f"{refusal} while node {other.node_id} serves shard {shard.id}",
                value="from failed to active",
                rule=rule,
                remedy=f"`etcdmeta shard explain {shard.id}` shows how it gets a complete copy; "
                f"if node {other.node_id} has lost its data, set it to failed first",
            )
    if not force:
        raise TransitionRefused(
            f"{refusal} without force: node {node_id} may lack points of shard {shard.id}",
            value="from failed to active",
            rule=rule,
            remedy="if it has the best copy that is left, add --force --reason TEXT",
        )
    notices = []
    for other in others:
        if other.status == OwnerStatus.FAILED:
            continue
        check_owner_transition(other.status, OwnerStatus.FAILED)
        edit.builder.involve_nodes([other.node_id])
        edit.delete_progress(other)
        edit.set_status(other, OwnerStatus.FAILED, f"n{node_id} was forced to active, and may have other points")
        on_return = "save its files before a repair or a plan replaces them"
        if find_report(edit.context.snapshot, node_id) is not None:
            on_return = f"node {node_id} pulls its points"
        elif can_push(edit.context.snapshot, other.node_id):
            on_return = f"`etcdmeta shard verify {shard.id}` brings the copies together"
        notices.append(
            f"node {other.node_id} fails at shard {shard.id}; if it returns, {on_return}"
            if other.serves
            else f"the copy of shard {shard.id} to node {other.node_id} fails, and must begin again"
        )
    if owner.source is not None:
        state = "with an unfinished copy"
    else:
        state = "after it had failed" + (f" at {format_time(owner.since // SECOND * SECOND)}" if owner.since else "")
    edit.record_data_loss(node_id, f"was forced to active {state} ({quote_text(reason)})")
    edit.set_status(owner, OwnerStatus.ACTIVE)
    shard.last_attempt += 1  # the write set gains an owner, and delayed marks and failures must not apply to it
    edit.put_owner(node_id, attempt=shard.last_attempt, damage_accepted=bool(owner.damage))
    summary = f"node {node_id} is active at shard {shard.id}; it was failed, forced: {reason}"
    return edit.build(summary, edit.owner(node_id), notices, forced_reason=reason)


def change_status(edit: ShardEdit, owner: ShardOwner, status: OwnerStatus, reason: str = "") -> PreparedTransaction:
    """Changes the status of an owner that serves, to active or leaving."""
    check_owner_transition(owner.status, status)
    edit.set_status(owner, status, reason)
    return edit.build(f"node {owner.node_id} is {status} at shard {edit.shard.id}; it was {owner.status}", owner)


class FailOwner(Command):
    """Marks an owner as failed, because it cannot serve or its copy cannot continue. The reason is stored.

    An owner that serves (is active or leaving) can only fail while another one does, or with ``force``. ``attempt``: if
    given, the owner only fails if it is at this attempt. ``by_source``: the source of its copy is at fault.
    ``unless_finished``: only a copy is meant, so an owner that serves does not fail.

    Compares: ``mod(group)``.
    Writes: ``group``; deletes ``progress/…``.
    Result: ``shard_id``, ``node_id``, ``attempt``.
    Errors: `InvalidInput` (no reason), `ShardNotFound`, `OwnerNotFound`, `StaleAttempt`, `TransitionRefused`,
    `ServiceWouldEnd`.
    """

    NAME: ClassVar[str] = "fail owner"

    shard_id: int
    node_id: int
    reason: str
    attempt: int | None = None
    force: bool = False
    by_source: bool = False
    unless_finished: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_reason(self.reason, required_for="a failure")
        edit = ShardEdit(context, self.shard_id)
        owner = edit.owner(self.node_id)
        if self.attempt is not None:
            check_attempt(edit, owner, self.attempt)
        if self.unless_finished and owner.serves:
            raise TransitionRefused(
                f"node {owner.node_id} has already finished its copy of shard {edit.shard.id}",
                value=str(owner.status),
                rule="a copy that has finished cannot fail",
                remedy="nothing needs to be done: the owner serves the shard",
            )
        if owner.status == OwnerStatus.FAILED:
            return edit.unchanged(
                f"node {owner.node_id} has already failed at shard {edit.shard.id}: {owner.reason}", owner
            )
        return _fail_owner(edit, owner, self.reason, force=self.force, by_source=self.by_source)


class RemoveOwner(Command):
    """Removes an owner from a shard. Its node may then delete the files.

    An active or leaving owner can be removed if at least as many other owners are active as the policy wants copies.
    With fewer, that needs ``force`` and a reason. The last owner that serves also needs ``allow_last``. An owner whose
    copy is in progress or has failed can be removed, see `CancelCopy`. A copy in doubt that must pull first does not
    count as active, and removing the owner that it needs for that takes ``force``.

    If no shard of the group has an owner any more, its data is gone. Then the group is marked as deleted, so that the
    next point for that time creates a new group. InfluxDB does the same when the last shard of a group is dropped.
    After a restore the group stays, as long as another node may keep files of it.

    Compares: ``mod(group)``, ``mod(rp/P/info)``.
    Writes: ``group``; deletes ``progress/…``.
    Result: ``shard_id``, ``node_id``, ``attempt``; with ``force`` also ``forced_reason``.
    Errors: `InvalidInput`, `ShardNotFound`, `OwnerNotFound`, `TransitionRefused`, `ServiceWouldEnd`.
    """

    NAME: ClassVar[str] = "remove owner"

    shard_id: int
    node_id: int
    force: bool = False
    reason: str = ""
    allow_last: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_reason(self.reason, required_for="force" if self.force else None)
        edit = ShardEdit(context, self.shard_id)
        owner = edit.owner(self.node_id)
        rule = check_owner_transition(owner.status, None)
        if not self.force:
            _require_no_dependents(edit, owner.node_id)
        if not owner.serves:
            return remove_owner(edit, owner)
        self._check_remaining_owners(edit, rule)
        edit.require_policy_unchanged()
        edit.remove_owner(owner.node_id)
        notices = warn_of_ended_doubts(context.snapshot, owner.node_id, [self.shard_id])
        if not (any(shard.owners for shard in edit.group.shards) or _may_have_kept_files(edit, owner.node_id)):
            edit.group.deleted_at = context.now
            notices.append(f"no shard of group {edit.group.id} has an owner any more: the group is marked as deleted")
        elif not edit.shard.owners:
            notices.append(f"shard {edit.shard.id} has no owners any more")
        forced = {"forced_reason": self.reason} if self.force else {}
        summary = describe_removal(edit, owner) + (f", forced: {self.reason}" if self.force else "")
        return edit.build(summary, owner, notices, **forced)

    def _check_remaining_owners(self, edit: ShardEdit, rule: str) -> None:
        """Raises `ServiceWouldEnd` if too few copies would remain."""
        others = edit.other_owners(self.node_id)
        replicas, wanted = {owner.node_id for owner in others if owner.is_replica}, edit.policy.replicas
        active, snapshot = len(replicas), edit.context.snapshot
        pulling = [] if self.force else list_pulling(snapshot, snapshot.shard(self.shard_id))
        if len(replicas.difference(pulling)) < wanted <= active:
            raise _refuse_for_doubt(edit, self.node_id, pulling)
        if active < wanted and not self.force:
            raise ServiceWouldEnd(
                f"shard {edit.shard.id} would have {active} active owner{'s' * (active != 1)}, but its policy wants "
                f"{wanted}",
                value=active,
                rule=rule,
                remedy="add an owner first (`etcdmeta shard copy --help`), or add --force --reason TEXT",
            )
        if _is_last_copy(others, edit.owner(self.node_id)) and not self.allow_last:
            raise ServiceWouldEnd(
                f"node {self.node_id} is the last owner that serves shard {edit.shard.id}: the data would be lost",
                value=0,
                rule=rule,
                remedy="to remove it nevertheless: --force --reason TEXT --allow-last",
            )


class AssignOwner(Command):
    """Makes a node the active owner of a shard that has no owners, so that new points have a place again.

    Nothing is copied. The shard is empty, unless the node still has its files. Further owners copy it from this one.
    The shard gets a `DataLoss`. A node whose files of the shard are discarded is refused until it has deleted them.

    Compares: ``mod(group)``, ``mod(node/N)``.
    Writes: ``group``.
    Result: ``shard_id``, ``node_id``, ``attempt``.
    Errors: `ShardNotFound`, `NodeNotFound`, `OwnerExists`, `NodeUnavailable`, `TransitionRefused` (the group is
    deleted).
    Source: InfluxDB, which gives such shards new owners when a data node is deleted.
    """

    NAME: ClassVar[str] = "assign owner"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    shard_id: int
    node_id: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        edit = ShardEdit(context, self.shard_id)
        if edit.shard.owners:
            raise OwnerExists(
                f"shard {self.shard_id} already has an owner",
                value=edit.shard.owners[0].node_id,
                rule=check_owner_transition(None, OwnerStatus.ACTIVE),
                remedy=f"`etcdmeta shard explain {self.shard_id}` shows what it needs",
            )
        _require_takes_shards(edit, self.node_id, "only a joined node takes shards")
        _require_no_discarded_files(edit, self.node_id)
        _note_if_misplaced(edit, self.node_id)
        edit.shard.last_attempt += 1  # the write set gains an owner
        edit.put_owner(self.node_id, since=context.now, attempt=edit.shard.last_attempt)
        edit.record_data_loss(self.node_id, "became the owner without a copy")
        _keep_restore_doubt(edit, self.node_id)
        owner = edit.owner(self.node_id)
        return edit.build(f"shard {self.shard_id} had no owners; node {self.node_id} owns it without a copy", owner)


def _may_have_kept_files(edit: ShardEdit, removed_id: int) -> bool:
    """Whether another node may keep files of the group. A held cluster may not even know that node."""
    snapshot = edit.context.snapshot
    if snapshot.is_held:
        return True
    others = [node.id for node in snapshot.nodes() if node.id != removed_id] if was_restored(snapshot) else []
    return any(may_keep_files(snapshot, node_id, shard.id) for node_id in others for shard in edit.group.shards)


def _keep_restore_doubt(edit: ShardEdit, node_id: int) -> None:
    """Makes a first owner refuse reads until it has pulled from a complete node, if one keeps files."""
    snapshot = edit.context.snapshot
    shard = snapshot.shard(edit.shard.id)
    if (doubt := shard.restore_doubt) is None or (node_id in doubt.complete and node_id not in doubt.freed):
        return
    complete = list_complete_holders(snapshot, shard, edit.owner(node_id))
    if any(may_keep_files(snapshot, holder_id, shard.id) for holder_id in complete):
        edit.shard.restore_doubt.CopyFrom(pb.RestoreDoubt(**doubt.model_dump()))
        edit.put_owner(node_id, lacks_points=True)


def describe_removal(edit: ShardEdit, owner: ShardOwner) -> str:
    return f"shard {edit.shard.id} was removed from node {owner.node_id} (it was {owner.status})"


def require_no_last_copies(snapshot: Snapshot, node_id: int) -> None:
    """Raises `ServiceWouldEnd`. Call it before a forced removal begins, which otherwise stops half way."""
    last = [shard.id for _, shard, owner in snapshot.shards_of(node_id) if _is_last_copy(shard.owners, owner)]
    if last:
        raise ServiceWouldEnd(
            f"node {node_id} is the last owner that serves shard{'s' * (len(last) > 1)} {list_some(sorted(last))}: "
            "the data would be lost",
            value=0,
            rule="removing the last owner that serves a shard needs a second confirmation",
            remedy="start the node; to remove it nevertheless: --force --reason TEXT --allow-last",
        )


def _require_no_dependents(edit: ShardEdit, node_id: int) -> None:
    """Raises `ServiceWouldEnd` if a copy in doubt must still pull from this owner."""
    snapshot = edit.context.snapshot
    if dependents := list_dependents(snapshot, snapshot.shard(edit.shard.id), node_id):
        raise _refuse_for_doubt(edit, node_id, dependents)


def _refuse_for_doubt(edit: ShardEdit, node_id: int, pulling: list[int]) -> ServiceWouldEnd:
    return ServiceWouldEnd(
        f"node {node_id} is still needed: {describe_pulling(edit.shard.id, pulling)}",
        value=node_id,
        rule="a copy in doubt may lack points until it has pulled",
        remedy=f"try again in a moment; if that lasts, see `etcdmeta shard explain {edit.shard.id}`",
    )


def _is_last_copy(owners: Iterable[ShardOwner], owner: ShardOwner) -> bool:
    """Whether the owner serves, and no other serving owner is as good. A damaged one cannot replace an intact one."""
    others = [other for other in owners if other.serves and other.node_id != owner.node_id]
    return owner.serves and not any(owner.damage or not other.damage for other in others)


def _fail_owner(
    edit: ShardEdit, owner: ShardOwner, reason: str, *, force: bool, by_source: bool = False
) -> PreparedTransaction:
    """See `FailOwner`."""
    rule = check_owner_transition(owner.status, OwnerStatus.FAILED)
    if _is_last_copy(edit.other_owners(owner.node_id), owner) and not force:
        raise ServiceWouldEnd(
            f"node {owner.node_id} is the last owner that serves shard {edit.shard.id}",
            value=0,
            rule=rule,
            remedy="use force if the node really cannot serve it",
        )
    if owner.serves and not force:
        _require_no_dependents(edit, owner.node_id)  # Nobody pulls from an owner that has failed without a mark.
    edit.delete_progress(owner)
    edit.set_status(owner, OwnerStatus.FAILED, reason)
    if by_source and owner.source:
        edit.put_owner(owner.node_id, faulty_source=owner.source)
    return edit.build(f"node {owner.node_id} failed at shard {edit.shard.id}: {reason}", owner)


# --- What these commands and `etcdmeta.commands.plan.AdvanceMove` share


class ShardEdit:
    """Changes the owners of one shard, and builds the transaction.

    ``group`` and ``shard`` are protobuf messages, which are changed in place. Models would have to be decoded, copied
    and encoded for all shards of the group. The transaction compares ``mod(group)`` and writes the group.

    Raises `ShardNotFound`, and `TransitionRefused` if the group is deleted, since its files will be deleted soon.
    """

    def __init__(self, context: CommandContext, shard_id: int, builder: TransactionBuilder | None = None) -> None:
        self.context = context
        value, self._mod_revision, _, self.database_id, self.policy_id = context.snapshot.row_of_shard(shard_id)
        self.group = parse_group(value)
        self.select(shard_id)
        self.builder = builder or TransactionBuilder()
        self.notices: list[str] = []
        self._key = keys.group(self.database_id, self.policy_id, self.group.start, self.group.id)
        if self.group.HasField("deleted_at"):
            when = format_time(self.group.deleted_at)
            raise TransitionRefused(
                f"shard {shard_id} belongs to group {self.group.id}, which was deleted at {when}",
                value=shard_id,
                rule="owners can only be changed in live groups",
            )

    def select(self, shard_id: int) -> None:
        """Continues with this shard of the same group."""
        self.shard = next(shard for shard in self.group.shards if shard.id == shard_id)

    @property
    def policy(self) -> PolicyView:
        """The retention policy of the shard."""
        return self.context.snapshot.database_by_id(self.database_id).policy_by_id(self.policy_id)

    def find_owner(self, node_id: int) -> ShardOwner | None:
        index = self._index_of(node_id)
        return None if index is None else decode_owner(self.shard.owners[index])

    def owner(self, node_id: int) -> ShardOwner:
        """Raises `OwnerNotFound`."""
        owner = self.find_owner(node_id)
        if owner is None:
            raise OwnerNotFound(
                f"node {node_id} does not own shard {self.shard.id}",
                value=node_id,
                remedy=f"`etcdmeta shard show {self.shard.id}` lists its owners",
            )
        return owner

    def other_owners(self, node_id: int) -> tuple[ShardOwner, ...]:
        """Returns all owners except this node."""
        return tuple(decode_owner(owner) for owner in self.shard.owners if owner.node_id != node_id)

    def put_owner(self, node_id: int, **fields: Any) -> None:
        """Sets fields of `ShardOwner`. Adds the node if it is not an owner yet."""
        index, owners = self._index_of(node_id), self.shard.owners
        set_fields(owners.add(node_id=node_id) if index is None else owners[index], ShardOwner, fields)

    def set_status(self, owner: ShardOwner, status: OwnerStatus, reason: str = "") -> None:
        """Changes the status of an owner. Only a failed owner keeps its source, and keeps catching up."""
        source = owner.source if status == OwnerStatus.FAILED else None
        self.put_owner(owner.node_id, status=status, source=source, since=self.context.now, reason=reason)
        if owner.damage_accepted and status == OwnerStatus.FAILED:
            self.put_owner(owner.node_id, damage_accepted=False)
        if owner.retries and source is None:
            self.put_owner(owner.node_id, retries=0)
        if owner.faulty_source:
            self.put_owner(owner.node_id, faulty_source=0)
        if owner.catch_up_attempt is not None and not (owner.is_catching_up and status == OwnerStatus.FAILED):
            self.put_owner(owner.node_id, catch_up_attempt=None, has_served=False)

    def record_data_loss(self, node_id: int, cause: str, advice: str = "") -> None:
        """Stores that this owner serves without a copy that is known to be complete; see `DataLoss`.

        The owner must then pull from all nodes that may have files, and so must the running copies of it. The loss
        replaces a `RestoreDoubt`. Adds a sentence to ``notices``, which `build` passes on.
        """
        holders = {*self.shard.former_owners, *(owner.node_id for owner in self.shard.owners)}
        for owner in self.shard.owners:
            if owner.node_id == node_id or (owner.status == OwnerStatus.COPYING and owner.source == node_id):
                owner.holders[:] = sorted(holders - {node_id, owner.node_id})
            elif owner.lacks_points:
                owner.holders[:] = sorted(holders - {owner.node_id})
            owner.lacks_points = False
        self.shard.ClearField("restore_doubt")
        del self.shard.damaged_holders[:]
        self.shard.named_loss = self.context.now
        self.shard.data_losses.add(time=self.context.now, node_id=node_id, cause=cause)
        del self.shard.data_losses[:-MAX_DATA_LOSSES]
        notice = f"shard {self.shard.id} may lack points: node {node_id} {cause}"
        self.notices.append(f"{notice}; {advice}" if advice else notice)

    def remove_owner(self, node_id: int) -> None:
        while (index := self._index_of(node_id)) is not None:
            del self.shard.owners[index]
        self.add_former_owner(node_id)

    def add_former_owner(self, node_id: int) -> None:
        self.shard.former_owners[:] = sorted({*self.shard.former_owners, node_id})

    def delete_progress(self, owner: ShardOwner) -> None:
        """Deletes the progress of a copy that ends, for whatever reason. That tells the node to stop copying."""
        if owner.status == OwnerStatus.COPYING:
            self.builder.delete(keys.progress(self.database_id, self.policy_id, self.shard.id, owner.node_id))

    def require_policy_unchanged(self) -> None:
        """Compares ``mod(rp/P/info)``. For the removal of an owner, which depends on the number of copies wanted."""
        policy = self.policy
        self.builder.require_mod_revision(keys.policy_info(policy.database.id, policy.id), policy.mod_revision)

    def require_group_unchanged(self) -> None:
        self.builder.require_mod_revision(self._key, self._mod_revision)

    def write_group(self) -> None:
        self.builder.put(self._key, encode_message(self.group))

    def build(self, summary: str, owner: ShardOwner, notices: Sequence[str] = (), **more: Any) -> PreparedTransaction:
        """Returns the transaction of a command that concerns this owner. ``more``: further values of its result."""
        self.require_group_unchanged()
        self.write_group()
        self.builder.involve_nodes([owner.source or 0])
        return self.builder.build(summary, self._result(owner) | more, notices=[*self.notices, *notices])

    def unchanged(self, summary: str, owner: ShardOwner) -> PreparedTransaction:
        """Returns an empty transaction, for an owner that already is as requested."""
        return unchanged(summary, self._result(owner))

    def _index_of(self, node_id: int) -> int | None:
        for index, owner in enumerate(self.shard.owners):
            if owner.node_id == node_id:
                return index
        return None

    def _result(self, owner: ShardOwner) -> dict[str, Any]:
        return {"shard_id": self.shard.id, "node_id": owner.node_id, "attempt": owner.attempt}
