"""Finds out whether a transaction was committed after its answer was lost.

Reading the ledger cannot settle this: a member that was frozen with the transaction in its queue may still commit it
after the read has found nothing (measured on etcd 3.5.1). So the question is settled by writing. A transaction of its
own says: if the operation has no ledger entry, put one that declares it void. If that succeeds, the lost transaction
can never commit, because it compares the absence of the same entry. If it fails, the existing entry is the answer. The
transaction may be repeated, so it is sent until etcd answers.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Sequence

from etcdmeta.consensus.base import Ambiguous, Compacted, FutureRevision, Strategy
from etcdmeta.errors import ConflictPersists, EtcdMetaError, NotFound, OperationIdReused, OutcomeUnknown, Unavailable
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Compare, Put, Read, ReadResult, Transaction, TxnResult
from etcdmeta.store.commit_requests import CommitRequest
from etcdmeta.store.ledger import (
    MAX_ACTOR_LENGTH,
    HistoryEntry,
    decode_entry,
    encode_void,
    encode_void_by_id,
    to_valid_utf8,
)
from etcdmeta.store.operations import Operation, Outcome

RESOLUTION_GRACE_SECONDS = 2.0
"""How long resolving may continue after the caller's deadline: a certain answer is worth a short delay."""
_FIRST_TIMEOUT_SECONDS, _LONGEST_TIMEOUT_SECONDS = 2.0, 8.0


def find_attempt_timeout(unanswered: int) -> float:
    """The seconds to wait for a transaction after so many have had no answer.

    The first attempt is short, to get past a frozen member. The later ones must suffice for a slow etcd.
    """
    return min(_FIRST_TIMEOUT_SECONDS * (1 + unanswered), _LONGEST_TIMEOUT_SECONDS)


class OutcomeResolver:
    """Reads and writes the ledger entries that say how operations ended. Thread-safe."""

    def __init__(self, strategy: Strategy, keyspace: Keyspace, closing: threading.Event) -> None:
        """``closing``: set when the store is closed. Resolving then gives up."""
        self._strategy = strategy
        self._keyspace = keyspace
        self._closing = closing

    def resolve(self, requests: Sequence[CommitRequest], snapshot: Snapshot) -> list[tuple[HistoryEntry, ...]]:
        """Settle requests that were sent in one transaction whose answer was lost, in the cluster of ``snapshot``.

        Returns the ledger entries of each request, one for each operation. Either all entries are void or none is,
        because the operations shared one transaction. Raises the problem if etcd refuses, if there is no connection to
        it, or if it does not answer by the latest `resolution_deadline`: the outcome is not known then.
        """
        voids = [
            (self._keyspace.absolute(key), encode_void(operation))
            for request in requests
            for key, operation in zip(request.ledger_keys(), request.operations, strict=True)
        ]
        created_at = snapshot.cluster.create_revision if snapshot.cluster else 0
        cluster = Compare.create_revision(self._keyspace.absolute(keys.CLUSTER), created_at)
        txn = void_all = _void_missing_entries(voids, [False] * len(voids), cluster)
        deadline = max(map(resolution_deadline, requests))
        while True:
            result = self._send_until_answered(txn, deadline)
            if result.succeeded and txn is void_all:
                revision = result.header.revision
                entries = [_void_entry(operation, revision) for r in requests for operation in r.operations]
                return _split_by_request(entries, requests)
            if result.succeeded:
                txn = void_all  # every operation has an entry now, so this fails and reads them all
                continue
            *found, cluster_kvs = result.reads
            if all(found):
                return _split_by_request([decode_entry(kvs[0]) for kvs in found], requests)
            if created_at and not (cluster_kvs and cluster_kvs[0].create_revision == created_at):
                # This may be a stray etcd. The one that has committed the transaction can still return.
                raise Unavailable("the etcd that answers does not have the cluster to which the change was sent")
            # Another process has just declared some of these operations void. Void the others, too.
            txn = _void_missing_entries(voids, [bool(kvs) for kvs in found], cluster)

    def _send_until_answered(self, txn: Transaction, deadline: float) -> TxnResult:
        """Raises the last problem at the deadline, and if the store closes."""
        problem: Exception = Unavailable("there was no time left to ask etcd")
        failures = 0
        while not self._closing.is_set() and time.monotonic() < deadline:
            try:
                attempt_deadline = min(deadline, time.monotonic() + find_attempt_timeout(failures))
                return self._strategy.transact(txn, deadline=attempt_deadline)
            except (Ambiguous, Unavailable) as error:
                if isinstance(error, Unavailable):
                    # Waits while etcd is slow or elects a leader, and raises if there is no connection.
                    self._strategy.read(txn.reads[0].key, deadline=deadline, keys_only=True)
                elif error.refusal is not None:
                    raise error.refusal from error
                problem = error
                failures += 1
                delay = backoff_delay(failures, random.random(), first=0.02, maximum=1.0)
                self._closing.wait(min(delay, max(0.0, deadline - time.monotonic())))
        raise problem

    def read_attempt(self, request: CommitRequest) -> tuple[HistoryEntry, ...]:
        """The ledger entries of a request's current attempt, from linearizable reads. Empty if one is missing.

        Only conclusive if the transaction has certainly ended. Raises `Unavailable` and other errors of the strategy.
        """
        deadline = resolution_deadline(request)
        entries = []
        for key in request.ledger_keys():
            kvs = self._strategy.read(self._keyspace.absolute(key), deadline=deadline).kvs
            if not kvs:
                return ()
            entries.append(decode_entry(kvs[0]))
        return tuple(entries)

    def to_outcomes(
        self, request: CommitRequest, entries: Sequence[HistoryEntry], snapshot: Snapshot
    ) -> tuple[Outcome, ...]:
        """The outcomes of a committed request, from its ledger entries.

        Raises `OperationIdReused` if the entries belong to other commands.
        """
        for operation, entry in zip(request.operations, entries, strict=True):
            if not operation.command.has_fingerprint(entry.fingerprint):
                raise _operation_id_reused(request.operations[0], entries[0])
        revision = entries[0].revision
        base = snapshot.cluster.generation_base if snapshot.cluster else 0
        now = time.monotonic()
        timeout = min(1.0, (resolution_deadline(request) - now) / 2)  # the outcome matters more than its generation
        generation = self.generation_at(revision, base=base, deadline=now + timeout)
        return tuple(entry.to_outcome(generation) for entry in entries)

    def read_entries(self, operation_id: str, *, deadline: float) -> list[HistoryEntry]:
        """The ledger entries of an operation's attempts, oldest first, from a linearizable read.

        All but the last entry are void.
        """
        start = self._keyspace.absolute(keys.ledger(operation_id))
        result = self._strategy.read(start, range_end=start + b"0", deadline=deadline)
        entries = [decode_entry(kv) for kv in result.kvs if kv.key == start or kv.key.startswith(start + b"/")]
        return sorted(entries, key=lambda entry: entry.revision)

    def resolve_by_id(self, operation_id: str, *, deadline: float) -> HistoryEntry | None:
        """The ledger entry that says how an operation ended, or None if the ledger has no entry of it.

        If all attempts so far are void, the next attempt may still be on its way. So that one is declared void as well.
        The answer covers everything that was sent before this call. Raises `Unavailable`, `PermissionDenied`.
        """
        while True:
            entries = self.read_entries(operation_id, deadline=deadline)
            if not entries or not all(entry.void for entry in entries):
                return next((entry for entry in entries if not entry.void), None)
            key = self._keyspace.absolute(keys.ledger(operation_id, len(entries)))
            void = Transaction((Compare.absent(key),), (Put(key, encode_void_by_id(operation_id)),))
            try:
                if self._strategy.transact(void, deadline=deadline).succeeded:
                    return entries[-1]
            except Ambiguous:
                continue  # the next read shows whether the entry was written, or raises past the deadline

    def generation_at(self, revision: int, *, base: int, deadline: float) -> int | None:
        """The generation that was committed at a revision; None if etcd has compacted it.

        ``base``: the cluster record's generation base.
        """
        key = self._keyspace.absolute(keys.GENERATION)
        try:
            result: ReadResult = self._strategy.read(key, revision=revision, deadline=deadline)
        except (Compacted, FutureRevision, Unavailable):
            return None
        return base + result.kvs[0].version if result.kvs else None


def resolution_deadline(request: CommitRequest) -> float:
    """When the caller of a request that was sent stops waiting for its outcome."""
    return request.deadline + RESOLUTION_GRACE_SECONDS


def is_own_void(request: CommitRequest, entries: Sequence[HistoryEntry]) -> bool:
    """Whether all entries are void and were written by this submission of the request.

    Only then may the request continue with a new attempt. A void that another submission wrote may have been reported
    to its caller as proof that the operation never happens.
    """
    return all(
        entry.void
        and (entry.actor, entry.time) == (to_valid_utf8(operation.actor)[:MAX_ACTOR_LENGTH], operation.issued_at)
        for operation, entry in zip(request.operations, entries, strict=True)
    )


def _void_missing_entries(
    voids: Sequence[tuple[bytes, bytes]], exists: Sequence[bool], cluster: Compare
) -> Transaction:
    """If none of the missing ledger entries exists, put them all as void; otherwise read all entries, and the cluster.

    ``voids``: key and value of each entry. ``cluster``: must hold, too, unless there was no cluster yet.
    """
    missing = [void for void, found in zip(voids, exists, strict=True) if not found]
    return Transaction(
        (*(Compare.absent(key) for key, _ in missing), *([cluster] if cluster.number else [])),
        tuple(Put(key, value) for key, value in missing),
        (*(Read(key) for key, _ in voids), Read(cluster.key)),
    )


def _split_by_request(
    entries: Sequence[HistoryEntry], requests: Sequence[CommitRequest]
) -> list[tuple[HistoryEntry, ...]]:
    parts, begin = [], 0
    for request in requests:
        end = begin + len(request.operations)
        parts.append(tuple(entries[begin:end]))
        begin = end
    return parts


def _void_entry(operation: Operation, revision: int) -> HistoryEntry:
    """The entry that `encode_void` encodes."""
    actor = to_valid_utf8(operation.actor)[:MAX_ACTOR_LENGTH]
    return HistoryEntry(operation.id, revision, True, "", b"", "", {}, actor, operation.issued_at, (), 0)


# --- Errors.


def unknown_outcome(request: CommitRequest, problem: Exception | None) -> OutcomeUnknown:
    """The error for a request that may or may not have been committed."""
    operation_id = request.operations[0].id
    reason = "no answer from etcd" if problem is None else problem
    error = OutcomeUnknown(
        f"it is not known whether {request.command_names!r} was committed: {reason}",
        operation_id=operation_id,
        value=operation_id,
        rule="it may have been committed, or may still be",
        remedy=f"ask again with store.outcome({operation_id!r}) or `etcdmeta history --operation {operation_id}`",
    )
    error.__cause__ = problem
    return error


def deadline_passed(request: CommitRequest) -> EtcdMetaError:
    """The error for a request that has run out of time while no transaction with it is on its way."""
    operation_id = request.operations[0].id
    if request.is_repeatable and not request.ended_void:
        return unknown_outcome(request, None)  # another submission may have been committed
    if request.conflicts:
        return ConflictPersists(
            f"{request.command_names!r} could not be committed in time after {request.conflicts} conflicts: other "
            "writers changed records that the command depends on",
            value=operation_id,
            remedy="try again, or with a longer timeout; nothing was changed",
        )
    return Unavailable(
        f"{request.command_names!r} was not committed in time",
        value=operation_id,
        rule="it is certain that nothing was changed, and that nothing will be",
        remedy="look at `etcdmeta health`, and try again with a longer timeout",
    )


def voided_by_other_submission(request: CommitRequest) -> OutcomeUnknown:
    operation_id = request.operations[0].id
    return OutcomeUnknown(
        f"this submission of {request.command_names!r} was declared void by another submission with the same id",
        operation_id=operation_id,
        value=operation_id,
        rule="an operation may be submitted several times; the result of the other submission is not known here",
        remedy=f"ask with store.outcome({operation_id!r}), or submit it again under the same id",
    )


def explain_partial_commit(
    request: CommitRequest, entries: Sequence[HistoryEntry], snapshot: Snapshot
) -> EtcdMetaError:
    """The error for a request of which the ledger shows only some operations as committed."""
    committed = next(entry for entry in entries if not entry.void)
    may_be_pruned = snapshot.cluster is None or committed.revision < snapshot.cluster.ledger_floor
    if may_be_pruned:
        return unknown_outcome(request, NotFound("the ledger has entries of only some of its operations"))
    return OperationIdReused(
        f"operation {committed.operation_id} was committed with other commands than these",
        value=committed.operation_id,
        rule="a retry has the same commands in the same order",
        remedy="create a new id for new commands",
    )


def _operation_id_reused(operation: Operation, entry: HistoryEntry) -> OperationIdReused:
    return OperationIdReused(
        f"operation {operation.id} is already recorded in the ledger as {entry.command!r}",
        value=operation.id,
        rule="an operation id belongs to one command, or one batch, with one set of arguments",
        remedy="create a new id for a new command",
    )
