"""The commands that change a node's `Verification` record (schemas/README.md, "Checked copies")."""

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
from etcdmeta.commands.node import get_unremoved_node
from etcdmeta.errors import InvalidInput, Refused
from etcdmeta.model.names import pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.verification_record import (
    MAX_ANSWERED_DIFFERENCES,
    MAX_ANSWERED_PROBLEMS,
    MAX_RECORDED_FINDINGS,
    MAX_REQUESTED_SHARDS,
    MAX_SPANS,
    Finding,
    Verification,
    VerificationAnswer,
    VerifiedSpan,
    format_rows_and_tombstones,
)
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record

PackedFinding = tuple[int, int, int, int, int, str]
"""The first six fields of a `Finding`. Agents take lists, but no nested objects."""


class RequestVerification(Command):
    """Asks a node to push its rows of these shards now. This replaces an earlier request.

    Compares: ``mod(verification/N)``.
    Writes: ``verification/N``.
    Result: ``node_id``, ``request`` (its number).
    Errors: `NodeNotFound`, `InvalidInput`, `Refused` (the node cannot push its rows).
    """

    NAME: ClassVar[str] = "request verification"

    node_id: int
    shard_ids: tuple[int, ...]

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        count = len(self.shard_ids)
        if not 0 < count <= MAX_REQUESTED_SHARDS:
            raise InvalidInput(
                f"a request cannot name {count:,} shards",
                value=count,
                rule=f"it names 1 to {MAX_REQUESTED_SHARDS:,}",
                remedy="`etcdmeta shard verify` sends as many requests as it needs",
            )
        check_unsigned(self.shard_ids, "id or count")
        record = _read_record(context.snapshot, self.node_id)
        if not record.mod_revision:
            raise Refused(
                f"node {self.node_id} cannot compare its rows",
                value=self.node_id,
                rule="only a database that can push its rows takes part in verification",
                remedy="`etcdmeta help copies` says which databases can",
            )
        request = record.request + 1
        shards = f"shard {self.shard_ids[0]}" if count == 1 else pluralize(count, "shard")
        builder = _update(record, request=request, requested_shards=self.shard_ids)
        result = {"node_id": self.node_id, "request": request}
        return builder.build(f"node {self.node_id} is asked to verify {shards}", result)


class AnswerVerification(Command):
    """Reports how far a node is with a request; see `VerificationAnswer`. Nothing changes if it was replaced.

    ``sent_tombstones`` has a number for each of the ``findings``, or is empty if all are 0.

    Compares: ``mod(verification/N)``.
    Writes: ``verification/N``.
    Result: ``node_id``.
    Errors: `NodeNotFound`, `InvalidInput`, `Refused` (another epoch).
    """

    NAME: ClassVar[str] = "answer verification"

    node_id: int
    epoch: int
    request: int
    done: int
    compared_rows: int = 0
    sent_rows: int = 0
    failed_shards: tuple[int, ...] = ()
    findings: tuple[PackedFinding, ...] = ()
    sent_tombstones: tuple[int, ...] = ()

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_unsigned(
            (self.request, self.done, self.compared_rows, self.sent_rows, *self.failed_shards), "id or count"
        )
        _check_count("failed shards", len(self.failed_shards), MAX_REQUESTED_SHARDS)
        _check_count("findings", len(self.findings), MAX_ANSWERED_DIFFERENCES + MAX_ANSWERED_PROBLEMS)
        tombstones = self.sent_tombstones or (0,) * len(self.findings)
        if len(tombstones) != len(self.findings):
            raise InvalidInput("invalid numbers of tombstones", value=len(tombstones), rule="each finding has one")
        record = _read_in_epoch(context.snapshot, self.node_id, self.epoch)
        result = {"node_id": self.node_id}
        if record.request != self.request:
            return unchanged(f"request {self.request} to node {self.node_id} was replaced", result)
        total = len(record.requested_shards)
        answer = VerificationAnswer(
            request=self.request,
            done=self.done,
            total=total,
            compared_rows=self.compared_rows,
            sent_rows=self.sent_rows,
            is_finished=self.done >= total,
            failed_shards=self.failed_shards,
            findings=tuple(map(_unpack_finding, self.findings, tombstones)),
        )
        verified = self.done - len(self.failed_shards)
        summary = f"node {self.node_id} has verified {verified:,} of {pluralize(total, 'requested shard')}"
        if self.failed_shards:
            summary += f"; {len(self.failed_shards):,} failed"
        last = record.answer
        is_outdated = last is not None and last.request == self.request and _progress(last) > _progress(answer)
        if is_outdated or answer == last:
            return unchanged(summary, result)
        return _update(record, answer=answer).build(summary, result)


class ReportFinding(Command):
    """Records that a node has sent what the owner ``lacking`` lacked, or that it has a lasting ``problem``.

    ``at``, the time of the finding, identifies it: if the command is repeated, the rows are not counted again. A
    problem replaces an earlier one of the same shard and owner.

    Compares: ``mod(verification/N)``.
    Writes: ``verification/N``.
    Result: ``shard_id``, ``node_id`` (the owner that lacked rows, or else the reporting node), ``reported_by``.
    Errors: `NodeNotFound`, `InvalidInput`, `Refused` (another epoch).
    """

    NAME: ClassVar[str] = "report finding"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    node_id: int
    epoch: int
    shard_id: int
    at: int
    lacking: int = 0
    sent_rows: int = 0
    withheld_rows: int = 0
    problem: str = ""
    sent_tombstones: int = 0

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        packed = self.shard_id, self.at, self.lacking, self.sent_rows, self.withheld_rows, self.problem
        finding = _unpack_finding(packed, self.sent_tombstones)
        if finding.is_repair == bool(self.problem):
            raise InvalidInput("invalid finding", value=self.shard_id, rule="it has either sent rows or a problem")
        record = _read_in_epoch(context.snapshot, self.node_id, self.epoch)
        result = {"shard_id": self.shard_id, "node_id": self.lacking or self.node_id, "reported_by": self.node_id}
        if finding in record.findings:
            return unchanged(self._describe(), result)
        findings, repaired_rows = _add_finding(record.findings, finding), record.repaired_rows + self.sent_rows
        check_unsigned([repaired_rows], "id or count")
        return _update(record, findings=findings, repaired_rows=repaired_rows).build(self._describe(), result)

    def _describe(self) -> str:
        if self.problem:
            return f"shard {self.shard_id}: node {self.node_id} cannot verify it: {self.problem}"
        sent = format_rows_and_tombstones(self.sent_rows, self.sent_tombstones)
        return f"shard {self.shard_id}: node {self.lacking} lacked {sent}, which node {self.node_id} has sent"


class ReportVerified(Command):
    """Records when a node has pushed its rows, according to what it knew at ``revision`` and at the time ``at``.

    ``spans``: first shard, last shard and time of each `VerifiedSpan`. ``solved``: the shards whose problems are over.
    A repeated or outdated report changes nothing, because it could remove a problem that was found after it.

    Compares: ``mod(verification/N)``.
    Writes: ``verification/N``.
    Result: ``node_id``.
    Errors: `NodeNotFound`, `InvalidInput`, `Refused` (another epoch).
    """

    NAME: ClassVar[str] = "report verified"

    node_id: int
    epoch: int
    revision: int
    at: int
    spans: tuple[tuple[int, int, int], ...] = ()
    solved: tuple[int, ...] = ()

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        _check_count("spans", len(self.spans), MAX_SPANS)
        _check_times((self.revision, self.at))
        spans = tuple(_make_span(*span) for span in self.spans)
        record = _read_in_epoch(context.snapshot, self.node_id, self.epoch)
        summary, result = f"node {self.node_id} has reported when it verified its shards", {"node_id": self.node_id}
        is_repeated = (self.revision, self.at) == (record.revision, record.reported_at)
        if is_repeated or self.revision < record.revision:
            return unchanged(summary, result)
        findings = tuple(each for each in record.findings if not (each.problem and each.shard_id in self.solved))
        builder = _update(record, revision=self.revision, reported_at=self.at, verified=spans, findings=findings)
        return builder.build(summary, result)


def _progress(answer: VerificationAnswer) -> tuple[int, int]:
    return answer.done, answer.compared_rows


def pack_finding(each: Finding) -> PackedFinding:
    return each.shard_id, each.time, each.node_id, each.sent_rows, each.withheld_rows, each.problem


def _unpack_finding(packed: PackedFinding, sent_tombstones: int) -> Finding:
    shard_id, time, node_id, sent, withheld, problem = packed
    check_unsigned((shard_id, node_id, sent, withheld, sent_tombstones), "id or count")
    _check_times([time])
    check_reason(problem)
    return Finding(
        shard_id=shard_id,
        time=time,
        node_id=node_id,
        sent_rows=sent,
        withheld_rows=withheld,
        problem=problem,
        sent_tombstones=sent_tombstones,
    )


def _make_span(first_shard: int, last_shard: int, time: int) -> VerifiedSpan:
    check_unsigned((first_shard, last_shard), "id or count")
    _check_times([time])
    return VerifiedSpan(first_shard=first_shard, last_shard=last_shard, time=time)


def _add_finding(findings: tuple[Finding, ...], new: Finding) -> tuple[Finding, ...]:
    """Differences and problems have a limit each, so that many of one kind cannot hide the other."""
    differences = [each for each in findings if not each.problem]
    problems = [each for each in findings if each.problem]
    if new.problem:
        problems = [each for each in problems if (each.shard_id, each.node_id) != (new.shard_id, new.node_id)]
        problems.append(new)
    else:
        differences.append(new)
    return (*differences[-MAX_RECORDED_FINDINGS:], *problems[-MAX_RECORDED_FINDINGS:])


def _read_record(snapshot: Snapshot, node_id: int) -> Verification:
    """A record without a ``mod_revision`` if the node has none."""
    node = get_unremoved_node(snapshot, node_id)
    snapshot.require_readable(f"the verification record of node {node.id}", "verification", node.id)
    return snapshot.verification(node.id) or Verification(node_id=node.id)


def _read_in_epoch(snapshot: Snapshot, node_id: int, epoch: int) -> Verification:
    """The record without what it says about another epoch, in which the same ids may have meant other shards."""
    if snapshot.cluster is None or snapshot.cluster.epoch != epoch:
        raise Refused("the cluster was restored in the meantime", value=epoch, rule="a report applies to one epoch")
    record = _read_record(snapshot, node_id)
    if record.epoch == epoch:
        return record
    return record.model_copy(update={"epoch": epoch, "revision": 0, "reported_at": 0, "verified": (), "findings": ()})


def _update(record: Verification, **changes: Any) -> TransactionBuilder:
    key = keys.verification(record.node_id)
    if record.mod_revision:
        return TransactionBuilder().update(key, record, **changes)
    return TransactionBuilder().require_absent(key).put(key, encode_record(record.model_copy(update=changes)))


def _check_times(times: Iterable[int]) -> None:
    for time in times:
        if not -(2**63) <= time < 2**63:
            raise InvalidInput(f"invalid time or revision: {time}", value=time, rule="it is a signed 64-bit integer")


def _check_count(what: str, count: int, limit: int) -> None:
    if count > limit:
        raise InvalidInput(f"too many {what}: {count:,}", value=count, rule=f"a report has at most {limit:,}")
