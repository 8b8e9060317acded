"""The command for copies that are in doubt (schemas/README.md, "Copies in doubt")."""

from __future__ import annotations

from typing import ClassVar

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    check_reason,
    unchanged,
)
from etcdmeta.commands.node import get_unremoved_node
from etcdmeta.model.names import pluralize
from etcdmeta.model.starts_record import DoubtReport, NodeStarts, Pulls
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record


class ReportDoubts(Command):
    """Replaces a node's `DoubtReport`, which describes the fields. ``pulls`` has pairs of a node id and shard ids.

    Compares: ``mod(starts/N)``.
    Writes: ``starts/N``.
    Result: ``node_id``.
    Errors: `InvalidInput`, `NodeNotFound`, `RecordTooLarge`.
    """

    NAME: ClassVar[str] = "report doubts"

    node_id: int
    epoch: int = 0
    has_all_shards: bool = False
    shards: tuple[int, ...] = ()
    pulls: tuple[tuple[int, tuple[int, ...]], ...] = ()
    asked_revision: int = 0
    asked_since: int = 0
    asked_node_ids: tuple[int, ...] = ()
    answered_revision: int = 0
    written_since: int = 0
    written_shards: tuple[int, ...] = ()
    problem: str = ""

    def make_report(self) -> DoubtReport:
        fields = {name: getattr(self, name) for name in DoubtReport.model_fields}
        pulls = tuple(Pulls(node_id=node_id, shards=shard_ids) for node_id, shard_ids in self.pulls)
        return DoubtReport(**fields | {"pulls": pulls})

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        check_reason(self.problem)
        node = get_unremoved_node(snapshot, self.node_id)
        snapshot.require_readable(f"the doubts of node {node.id}", "starts", node.id)
        key, record, report = keys.starts(node.id), snapshot.node_starts(node.id), self.make_report()
        summary, result = f"node {node.id} {self._describe()}", {"node_id": node.id}
        if record is None:
            first = encode_record(NodeStarts(node_id=node.id, doubts=report))
            return TransactionBuilder().require_absent(key).put(key, first).build(summary, result)
        if record.doubts == report:
            return unchanged(summary, result)
        return TransactionBuilder().update(key, record, doubts=report).build(summary, result)

    def _describe(self) -> str:
        if self.has_all_shards:
            return "has all its shards in doubt"
        if self.shards:
            return f"has {pluralize(len(self.shards), 'shard')} in doubt" + f"; {self.problem}" * bool(self.problem)
        if self.answered_revision:
            return f"has lately written {pluralize(len(self.written_shards), 'shard')}, and has none in doubt"
        return "has no shard in doubt"
