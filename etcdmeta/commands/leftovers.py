"""Commands for the files of shards that a node no longer owns (schemas/README.md, "Leftover files")."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, ClassVar

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    check_reason,
    check_unsigned,
    unchanged,
)
from etcdmeta.commands.hold import require_epoch
from etcdmeta.commands.node import get_unremoved_node
from etcdmeta.commands.shard import ShardEdit
from etcdmeta.errors import InvalidInput, Refused
from etcdmeta.model.leftover_files_record import LeftoverBatch, Leftovers
from etcdmeta.model.leftover_files_rules import DEFAULT_GRACE, Origin, find_leftovers, find_listed_leftovers
from etcdmeta.model.names import pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record


class ReportLeftovers(Command):
    """Stores the list of a node's leftover files. What operators said about other shards is forgotten.

    ``seen``: the mod revision of the record from which the node made the list, 0 if it had none in this epoch.
    ``shards``, ``delete_at`` and ``problems`` have one item for each `LeftoverBatch`, because agents take no models.
    ``gave_intact_rows`` has the indexes of the batches with that mark.

    Compares: ``mod(leftovers/N)``.
    Writes: ``leftovers/N``.
    Result: ``node_id``.
    Errors: `NodeNotFound`, `InvalidInput`, `Refused` (there was a restore, or the record has changed).
    """

    NAME: ClassVar[str] = "report leftovers"

    node_id: int
    epoch: int
    seen: int = 0
    shards: tuple[tuple[int, ...], ...] = ()
    delete_at: tuple[int | None, ...] = ()
    problems: tuple[str, ...] = ()
    grace: int | None = None
    gave_intact_rows: tuple[int, ...] = ()

    @classmethod
    def of(cls, record: Leftovers) -> ReportLeftovers:
        """The command that stores the list and the grace period of a changed copy of the node's record."""
        return cls(
            node_id=record.node_id,
            epoch=record.epoch,
            seen=record.mod_revision,
            shards=tuple(batch.shards for batch in record.batches),
            delete_at=tuple(batch.delete_at for batch in record.batches),
            problems=tuple(batch.problem for batch in record.batches),
            grace=record.grace,
            gave_intact_rows=tuple(index for index, batch in enumerate(record.batches) if batch.gave_intact_rows),
        )

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        check_unsigned([self.grace or 0], "grace period", bits=63)
        batches = self._make_batches()
        record = _get_record(snapshot, self.node_id, self.epoch)
        listed = {shard_id for batch in batches for shard_id in batch.shards}
        summary = f"node {self.node_id} has leftover files of {pluralize(len(listed), 'shard')}"
        result = {"node_id": self.node_id}
        if (record.batches, record.grace) == (batches, self.grace):
            return unchanged(summary, result)
        if record.mod_revision != self.seen:
            raise Refused(
                f"the list of node {self.node_id} was changed in the meantime",
                value=self.seen,
                rule="a report must not undo what the node has not seen yet",
                remedy="nothing needs to be done: the node looks again",
            )
        due, discarded = _sort(listed.intersection(record.due)), _sort(listed.intersection(record.discarded))
        builder = _update(snapshot, record, batches=batches, grace=self.grace, due=due, discarded=discarded)
        return builder.build(summary, result)

    def _make_batches(self) -> tuple[LeftoverBatch, ...]:
        if not len(self.shards) == len(self.delete_at) == len(self.problems):
            raise InvalidInput("invalid batches", value=len(self.shards), rule="each has shards, a time and a problem")
        check_unsigned((shard_id for shard_ids in self.shards for shard_id in shard_ids), "id")
        check_unsigned(filter(None, self.delete_at), "time", bits=63)
        return tuple(
            LeftoverBatch(
                delete_at=self.delete_at[index],
                shards=shard_ids,
                problem=check_reason(self.problems[index]),
                gave_intact_rows=index in self.gave_intact_rows,
            )
            for index, shard_ids in enumerate(self.shards)
        )


class DeleteLeftovers(Command):
    """Ends the grace period of a node's leftover files. Shards that it has not listed, or owns again, are ignored.

    With ``discard``, the node also skips the hand-over. Ownership is not compared, because the node checks it again
    directly before it deletes.

    Compares: ``mod(leftovers/N)``.
    Writes: ``leftovers/N``.
    Result: ``node_id``.
    Errors: `NodeNotFound`, `Refused` (there was a restore).
    """

    NAME: ClassVar[str] = "delete leftovers"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    node_id: int
    epoch: int
    shard_ids: tuple[int, ...]
    discard: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        record = _get_record(snapshot, self.node_id, self.epoch)
        origins = find_listed_leftovers(snapshot, self.node_id)
        chosen = origins.keys() & set(self.shard_ids)
        given_up = {shard_id for shard_id in chosen if self.discard and origins[shard_id] is Origin.MOVED}
        files, result = f"its leftover files of {pluralize(len(chosen), 'shard')}", {"node_id": self.node_id}
        if not chosen:
            return unchanged(f"node {self.node_id} has no such leftover files", result)
        if chosen.issubset(record.due) and given_up.issubset(record.discarded):
            return unchanged(f"node {self.node_id} was already asked to delete {files}", result)
        due, discarded = _sort(chosen.union(record.due)), _sort(given_up.union(record.discarded))
        summary = f"asked node {self.node_id} to delete {files}" + (", without a hand-over" if given_up else "")
        return _update(snapshot, record, due=due, discarded=discarded).build(summary, result)


class MarkShardDropped(Command):
    """Records a ``DROP SHARD`` in the shard, which has no owners. Each node then discards its files from before.

    Compares: ``mod(group)``.
    Writes: ``group``.
    Result: ``shard_id``.
    Errors: `ShardNotFound`, `TransitionRefused` (the group is deleted), `Refused` (the shard has an owner).
    """

    NAME: ClassVar[str] = "mark shard dropped"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    shard_id: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        edit = ShardEdit(context, self.shard_id)
        shard, result = edit.shard, {"shard_id": self.shard_id}
        if shard.owners:
            raise Refused(
                f"node {shard.owners[0].node_id} owns shard {shard.id}",
                value=shard.id,
                rule="a drop removes all owners of the shard",
                remedy=f"run `DROP SHARD {shard.id}` again",
            )
        if shard.drop_attempt and shard.drop_attempt == shard.last_attempt:
            return unchanged(f"shard {shard.id} is already dropped", result)
        shard.last_attempt += 1
        shard.drop_attempt = shard.last_attempt
        del shard.former_owners[:]  # Nobody may pull their points again.
        shard.ClearField("restore_doubt")
        edit.require_group_unchanged()
        edit.write_group()
        return edit.builder.build(f"the points of shard {shard.id} are dropped", result)


class DiscardShardFiles(Command):
    """Says that nobody wants the points in a node's files of a shard. The node deletes them after its grace period.

    A node sends this for its files from before a drop, and ``DROP SHARD`` for the files that it knows of. A hand-over
    would bring the dropped points back. The shard is added to the node's list, until the node makes a new one.

    Compares: ``mod(leftovers/N)``.
    Writes: ``leftovers/N``.
    Result: ``shard_id``, ``node_id``.
    Errors: `NodeNotFound`, `Refused` (the node owns the shard, or there was a restore).
    """

    NAME: ClassVar[str] = "discard shard files"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    shard_id: int
    node_id: int
    epoch: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        check_unsigned([self.shard_id], "id")
        record = _get_record(snapshot, self.node_id, self.epoch)
        if not find_leftovers(snapshot, self.node_id, [self.shard_id]):
            raise Refused(
                f"node {self.node_id} owns shard {self.shard_id}",
                value=self.shard_id,
                rule="only the files of a former owner can be discarded",
            )
        summary = f"node {self.node_id} will not hand over its files of shard {self.shard_id}"
        result = {"shard_id": self.shard_id, "node_id": self.node_id}
        if self.shard_id in record.discarded:
            return unchanged(summary, result)
        grace = record.grace if record.mod_revision else DEFAULT_GRACE
        batches = record.batches
        if self.shard_id not in record.shard_ids:
            delete_at = None if grace is None else context.now + grace
            batches = (*batches, LeftoverBatch(delete_at=delete_at, shards=(self.shard_id,)))
        discarded = _sort([*record.discarded, self.shard_id])
        return _update(snapshot, record, batches=batches, discarded=discarded, grace=grace).build(summary, result)


class ReportHandOver(Command):
    """Tells the history that a former owner had rows which the owners lacked. ``sent``: pairs of node id and rows.

    ``sent_tombstones``: the same for tombstones.

    Compares: ``mod(verification/N)``.
    Writes: ``verification/N``, which counts the rows; without that record, only the entry in the ledger.
    Result: ``shard_id``, ``node_id``, ``rows``.
    Errors: `NodeNotFound`, `InvalidInput`.
    """

    NAME: ClassVar[str] = "report hand-over"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    shard_id: int
    node_id: int
    sent: tuple[tuple[int, int], ...]
    sent_tombstones: tuple[tuple[int, int], ...] = ()

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        node = get_unremoved_node(context.snapshot, self.node_id)
        pairs = (*self.sent, *self.sent_tombstones)
        check_unsigned([self.shard_id, *(number for pair in pairs for number in pair)], "number")
        gifts = ", ".join(
            f"{pluralize(count, noun)} to node {node_id}"
            for noun, counts in (("row", self.sent), ("tombstone", self.sent_tombstones))
            for node_id, count in counts
        )
        total, builder = sum(rows for _, rows in self.sent), TransactionBuilder()
        if (record := context.snapshot.verification(node.id)) is not None:
            check_unsigned([record.repaired_rows + total], "number")
            builder.update(keys.verification(node.id), record, repaired_rows=record.repaired_rows + total)
        builder.involve_nodes(node_id for node_id, _ in pairs)
        result = {"shard_id": self.shard_id, "node_id": node.id, "rows": total}
        return builder.build(f"node {node.id} handed over shard {self.shard_id}: {gifts}", result)


def _get_record(snapshot: Snapshot, node_id: int, epoch: int) -> Leftovers:
    """The node's record in this epoch, or an empty one."""
    node = get_unremoved_node(snapshot, node_id)
    require_epoch(snapshot, epoch)
    snapshot.require_readable(f"the leftover files of node {node.id}", "leftovers", node.id)
    return snapshot.leftovers(node.id) or Leftovers(node_id=node.id, epoch=epoch)


def _update(snapshot: Snapshot, record: Leftovers, **changes: Any) -> TransactionBuilder:
    """Writes the record with changed fields. It may replace one of an earlier epoch."""
    key, row = keys.leftovers(record.node_id), snapshot.tables.leftovers.get(record.node_id)
    builder = TransactionBuilder().put(key, encode_record(record.model_copy(update=changes)))
    if row is None:
        return builder.require_absent(key)
    _, mod_revision, _ = row
    return builder.require_mod_revision(key, mod_revision)


def _sort(shard_ids: Iterable[int]) -> tuple[int, ...]:
    return tuple(sorted(shard_ids))
