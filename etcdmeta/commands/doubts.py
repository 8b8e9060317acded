"""The commands for copies that are in doubt (schemas/README.md, "Copies in doubt")."""

from __future__ import annotations

from typing import ClassVar

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    check_reason,
    unchanged,
)
from etcdmeta.commands.damage import change_starts
from etcdmeta.commands.node import get_unremoved_node
from etcdmeta.errors import InvalidInput
from etcdmeta.model.names import pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.starts_record import DoubtReport, NodeStarts, Pulls, find_doubts_at_start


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
        record, report = snapshot.node_starts(node.id), self.make_report()
        summary, result = f"node {node.id} {self._describe()}", {"node_id": node.id}
        if record is not None and record.doubts == report:
            return unchanged(summary, result)
        return change_starts(node.id, record, doubts=report).build(summary, result)

    def _describe(self) -> str:
        if self.has_all_shards:
            return "has all its shards in doubt"
        if self.shards:
            return f"has {pluralize(len(self.shards), 'shard')} in doubt" + f"; {self.problem}" * bool(self.problem)
        if self.answered_revision:
            return "has no shard in doubt, and has told a crashed node which shards to pull"
        return "has no shard in doubt"


class RecordStart(Command):
    """Records the random ``start_id`` of a database that takes its tasks from the agent, which voids the previous one.

    ``stopped_id`` is the id that the database has saved at an orderly stop. Unless the record has one of the two, all
    the node's copies are in doubt. A ``start_id`` of 0 says that the database knows no doubt, and removes its report.

    Compares: ``mod(starts/N)``.
    Writes: ``starts/N``.
    Result: ``node_id``.
    Errors: `InvalidInput`, `NodeNotFound`.
    """

    NAME: ClassVar[str] = "record start"

    node_id: int
    start_id: int
    stopped_id: int = 0

    def is_done(self, snapshot: Snapshot) -> bool:
        record = snapshot.node_starts(self.node_id) or NodeStarts(node_id=self.node_id)
        return record.start_id == self.start_id and (record.doubts is not None) == bool(self.start_id)

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        if not 0 <= self.start_id < 2**64:
            raise InvalidInput(f"invalid id of a start: {self.start_id}", value=self.start_id, rule="it has 64 bits")
        node = get_unremoved_node(snapshot, self.node_id)
        snapshot.require_readable(f"the start of node {node.id}", "starts", node.id)
        record, result = snapshot.node_starts(node.id), {"node_id": node.id}
        doubts = find_doubts_at_start(record, self.start_id, self.stopped_id) if self.start_id else None
        summary = f"the database of node {node.id} has started"
        if doubts is None or doubts.has_all_shards:
            summary += ", and knows no doubt" if doubts is None else ", with all its shards in doubt"
        if self.is_done(snapshot):
            return unchanged(summary, result)
        return change_starts(node.id, record, doubts=doubts, start_id=self.start_id).build(summary, result)
