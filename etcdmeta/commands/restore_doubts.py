"""The commands with which nodes put shards in doubt after a restore (schemas/README.md, "Files after a restore")."""

from __future__ import annotations

from typing import ClassVar

from pydantic import Field

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    check_unsigned,
    unchanged,
)
from etcdmeta.commands.damage import ReportDamage, change_starts
from etcdmeta.commands.hold import RestoreReport, require_accepted_epoch, require_epoch
from etcdmeta.commands.node import claim_identity, exclude_other_spellings, find_node_by_identity, get_unremoved_node
from etcdmeta.commands.shard import ShardEdit
from etcdmeta.model.doubts import find_report, find_stored_report
from etcdmeta.model.entities import ClusterRecord, Node, Shard
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.names import check_node_address, name_nodes
from etcdmeta.model.restore_doubts import FILES_GONE, Shortfall, find_shortfall, is_merging
from etcdmeta.model.shard_notes import Member
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.starts_record import DoubtReport
from etcdmeta.model.states import NodeState
from etcdmeta.records import keys
from etcdmeta.records.codec import decode_owner, encode_message


class RecallNode(RestoreReport, Command):
    """Brings back what a restore has lost of a node with a gate, so that nobody overlooks its files.

    The node gets a record. If another one has its address, that has a made-up address until the node joins again.
    If it ``can_report``, it is awaited from now on.

    Compares: ``mod(node/N)``, or that id, address and identity are free; ``mod(starts/N)``.
    Writes: ``node/N``, ``name/host/E``, ``name/identity/H``, ``starts/N``.
    Errors: `InvalidAddress`, `ClusterRestored`, `Refused` (there was another restore).
    """

    NAME: ClassVar[str] = "recall node"
    SECRET_FIELDS: ClassVar[frozenset[str]] = frozenset({"identity_hash"})

    node_id: int
    epoch: int
    host: str
    reports_liveness: bool = False
    can_report: bool = False
    identity_hash: bytes = Field(default=b"", repr=False)

    @classmethod
    def of(cls, member: Member, epoch: int) -> RecallNode:
        fields = member._asdict()
        return cls(identity_hash=bytes.fromhex(fields.pop("identity")), epoch=epoch, **fields)

    def is_done(self, snapshot: Snapshot) -> bool:
        node = snapshot.find_node(self.node_id)
        if node is None:
            skipped = snapshot.cluster.ids_before_restore.get("node", 0) if snapshot.cluster else 0
            return not 0 < self.node_id <= skipped
        return node.state == NodeState.REMOVED or (node.uses_gate and not self._lacks_report(snapshot))

    def _lacks_report(self, snapshot: Snapshot) -> bool:
        return self.can_report and find_stored_report(snapshot, self.node_id) is None

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        require_accepted_epoch(snapshot, self.epoch)
        check_node_address(self.host)
        if self.is_done(snapshot):
            return unchanged(f"there is nothing to bring back of node {self.node_id}")
        builder = TransactionBuilder()
        if self._lacks_report(snapshot):
            builder = change_starts(self.node_id, snapshot.node_starts(self.node_id), doubts=DoubtReport())
        if (node := snapshot.find_node(self.node_id)) is not None:
            builder.update(keys.node(node.id), node, uses_gate=True)
        else:
            self._create_record(builder, snapshot)
        return builder.build(f"node {self.node_id} at {self.host} may have files from before the restore")

    def _create_record(self, builder: TransactionBuilder, snapshot: Snapshot) -> None:
        host = self.host if snapshot.node_by_host(self.host) is None else f"node-{self.node_id}.invalid:1"
        node = Node(id=self.node_id, host=host, reports_liveness=self.reports_liveness, uses_gate=True)
        if self.identity_hash and find_node_by_identity(snapshot, self.identity_hash) is None:
            node = node.model_copy(update={"identity_hash": self.identity_hash})
            claim_identity(builder, self.identity_hash, node.id)
        builder.create(node)
        exclude_other_spellings(builder, snapshot, node.id, host)


class DoubtShard(RestoreReport, Command):
    """Puts a shard in doubt, because a node knows more of it than the restored metadata. Its owners then pull.

    - ``known_epoch``, ``known_generation``: when the node has noted the state of the owners that it knows. In that
      state, the nodes ``known_serving`` served, and ``known_owners`` were all owners. 0 and empty without such a note.
    - ``has_files``: the node has files of the shard. ``is_freed``: it has deleted those that it had.
      ``is_empty``: it has a note of the shard, and has never had files.

    A shard that was created since the restore stays as it is: files with its id have the points of another shard.

    Compares: ``mod(group)``.
    Writes: ``group``.
    Errors: `NodeNotFound`, `InvalidInput`, `ClusterRestored`, `Refused` (there was another restore).
    """

    NAME: ClassVar[str] = "doubt shard"

    shard_id: int
    node_id: int
    epoch: int
    known_epoch: int = 0
    known_generation: int = 0
    known_serving: tuple[int, ...] = ()
    known_owners: tuple[int, ...] = ()
    has_files: bool = False
    is_freed: bool = False
    is_empty: bool = False

    def is_known(self, snapshot: Snapshot) -> bool:
        """Whether the command says nothing about the sender's files, and another node has told the rest."""
        shard = snapshot.find_shard(self.shard_id)
        doubt = None if shard is None else shard.restore_doubt
        if doubt is None or doubt.epoch != self.epoch or self.has_files or self.is_freed or self.is_empty:
            return False
        return doubt.known_generation >= self.known_generation or doubt.complete == self.known_serving

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        cluster = require_accepted_epoch(snapshot, self.epoch)
        check_unsigned((self.known_epoch, self.known_generation, *self.known_serving, *self.known_owners), "number")
        get_unremoved_node(snapshot, self.node_id)
        summary = f"shard {self.shard_id} is in doubt: node {self.node_id} knows more of it than the restored metadata"
        found = find_live_shard(snapshot, self.shard_id)
        if found is None or not is_from_before_restore(cluster, self.shard_id):
            return unchanged(f"shard {self.shard_id} is no live shard from before the restore")
        edit = ShardEdit(context, self.shard_id)
        before = encode_message(edit.group)
        self._edit(edit, found[1])
        if encode_message(edit.group) == before:
            return unchanged(summary)
        edit.require_group_unchanged()
        edit.write_group()
        edit.builder.involve_nodes([self.node_id])
        return edit.builder.build(summary)

    def _edit(self, edit: ShardEdit, shard: Shard) -> None:
        """Names the holders. The owners repeat their pulls only if the `RestoreDoubt` has changed."""
        snapshot, owner_ids = edit.context.snapshot, {owner.node_id for owner in shard.owners}
        holders = {*self.known_owners, *([self.node_id] if self.has_files else [])} - owner_ids
        for node_id in holders:
            edit.add_former_owner(node_id)
        if has_news := self._record_knowledge(edit, shard):
            # A former owner that knows no pulls could never say that it has no files left.
            holders |= owner_ids | {i for i in shard.former_owners if find_report(snapshot, i) is not None}
        doubt = edit.shard.restore_doubt
        for owner in edit.shard.owners:
            owner.holders[:] = sorted(holders.union(owner.holders) - {owner.node_id})
            if has_news and decode_owner(owner).serves:
                owner.lacks_points = owner.node_id in doubt.freed or owner.node_id not in doubt.complete

    def _record_knowledge(self, edit: ShardEdit, shard: Shard) -> bool:
        """Returns whether the shard's `RestoreDoubt` has changed. One that an earlier restore has left open counts."""
        doubt = edit.shard.restore_doubt
        before = doubt.SerializeToString()
        if doubt.epoch != self.epoch and not is_merging(edit.context.snapshot, shard):
            doubt.Clear()
            doubt.complete[:] = sorted(owner.node_id for owner in shard.serving_owners())
        doubt.epoch = self.epoch
        if self.known_serving and self.known_generation > doubt.known_generation:
            doubt.known_epoch, doubt.known_generation = self.known_epoch, self.known_generation
            doubt.complete[:] = sorted(self.known_serving)
            self._forget_healed_damage(edit, shard)
        if self.is_empty:
            doubt.empty[:] = sorted({*doubt.empty, self.node_id})
        if self.is_freed:
            doubt.freed[:] = sorted({*doubt.freed, self.node_id})
        return bool(doubt.SerializeToString() != before)

    def _forget_healed_damage(self, edit: ShardEdit, shard: Shard) -> None:
        """Clears the damage of the nodes that have finished a copy since. Their gates know of newer damage."""
        returned = set(self.known_serving).difference(owner.node_id for owner in shard.serving_owners())
        for node_ids in (edit.shard.damaged_holders, edit.shard.salvaged_holders):
            node_ids[:] = [node_id for node_id in node_ids if node_id not in returned]
        for node_id in returned.intersection(owner.node_id for owner in shard.owners):
            edit.put_owner(node_id, damage="", healing_problem="")


def is_from_before_restore(cluster: ClusterRecord, shard_id: int) -> bool:
    """False for all shards if an older release has restored the cluster, because that used ids again."""
    start = cluster.epoch_start
    return start is not None and (not start.highest_shard or shard_id <= start.highest_shard)


class ReportShortfall(Command):
    """Ends the wait of an owner that ``lacks_points`` after a restore, if no node can give them.

    If an operator has given up the nodes that had them, the shard gets a `DataLoss`, and serves what is left.
    Otherwise the copy is damaged, so that reads fail until an operator repairs the shard or deletes its group.

    Compares: ``mod(group)``.
    Writes: ``group``.
    Result: ``shard_id``, ``node_id``, ``attempt``.
    Errors: `ShardNotFound`, `OwnerNotFound`, `Refused` (there was another restore), `TransitionRefused` (the group is
    deleted).
    """

    NAME: ClassVar[str] = "report shortfall"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    shard_id: int
    node_id: int
    epoch: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        require_epoch(context.snapshot, self.epoch)
        edit = ShardEdit(context, self.shard_id)
        shard, owner = context.snapshot.shard(self.shard_id), edit.owner(self.node_id)
        match find_shortfall(context.snapshot, shard, owner):
            case Shortfall.GONE:
                return ReportDamage(shard_id=shard.id, node_id=owner.node_id, reason=FILES_GONE).prepare(context)
            case Shortfall.GIVEN_UP:
                given_up = name_nodes(sorted(edit.shard.restore_doubt.complete))
                edit.record_data_loss(owner.node_id, f"serves after a restore without the files of {given_up}")
                return edit.build(f"node {owner.node_id} serves what is left of shard {shard.id}", owner)
            case None:
                return edit.unchanged(f"node {owner.node_id} can still get all points of shard {shard.id}", owner)
