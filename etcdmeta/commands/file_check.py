"""The commands of a file check, in which a node looks whether it still has its shards (schemas/README.md)."""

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
from etcdmeta.errors import Refused
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.verification_record import FileCheck, Verification
from etcdmeta.records import keys


class RequestFileCheck(Command):
    """Asks a node to check its files now. The answer to this request, or to any later one, is from after this commit.

    Compares: ``mod(verification/N)``.
    Writes: ``verification/N``.
    Result: ``node_id``, ``request`` (its number).
    Errors: `NodeNotFound`, `Refused` (the node cannot check its files).
    """

    NAME: ClassVar[str] = "request file check"

    node_id: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        record, check = _read_check(context.snapshot, self.node_id)
        request = check.request + 1
        builder = _update(record, check.model_copy(update={"request": request}))
        result = {"node_id": self.node_id, "request": request}
        return builder.build(f"node {self.node_id} is asked to check its files", result)


class AnswerFileCheck(Command):
    """Says that a node has checked its files, and that the owners show all damage that it knows of.

    ``problem``: why it could not look at all shards. Nothing changes unless ``request`` is waiting for an answer.

    Compares: ``mod(verification/N)``.
    Writes: ``verification/N``.
    Result: ``node_id``.
    Errors: `NodeNotFound`, `InvalidInput`, `Refused` (the node cannot check its files).
    """

    NAME: ClassVar[str] = "answer file check"

    node_id: int
    request: int
    problem: str = ""

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_reason(self.problem)
        record, check = _read_check(context.snapshot, self.node_id)
        result = {"node_id": self.node_id}
        if not check.answered < self.request <= check.request:
            return unchanged(f"node {self.node_id} has no open request {self.request} to check its files", result)
        builder = _update(record, check.model_copy(update={"answered": self.request, "problem": self.problem}))
        if self.problem:
            return builder.build(f"node {self.node_id} cannot check its files: {self.problem}", result)
        return builder.build(f"node {self.node_id} has checked its files", result)


def _read_check(snapshot: Snapshot, node_id: int) -> tuple[Verification, FileCheck]:
    node = get_unremoved_node(snapshot, node_id)
    snapshot.require_readable(f"the verification record of node {node.id}", "verification", node.id)
    record = snapshot.verification(node.id)
    if record is None or record.current_file_check is None:
        raise Refused(
            f"node {node.id} cannot check its files",
            value=node.id,
            rule="only a database that has offered it at its last start is asked",
            remedy="`etcdmeta help copies` says which databases can",
        )
    return record, record.current_file_check


def _update(record: Verification, check: FileCheck) -> TransactionBuilder:
    return TransactionBuilder().update(keys.verification(record.node_id), record, file_check=check)
