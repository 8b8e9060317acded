"""`CommitThread`: the thread of a store that commits all of its commands.

Callers put a request into a queue and wait for the answer on a lock. Only the committing thread prepares commands,
reserves ids, calls etcd and finds out what became of a lost answer. So an interrupt of a caller (Ctrl-C, or a signal
handler that raises an exception) ends only the waiting.

Each round takes all requests that wait:

1. It waits until the local cache has the store's last commit, and takes its snapshot.
2. It prepares the requests on the snapshot. A refusal, such as "already exists", is final only if the snapshot is known
   to be current. Otherwise the request waits for the next round, after a read from etcd.
3. It sends the prepared requests in one transaction ("group commit"), as far as they are compatible.
4. Requests without a result stay for the next round: after a conflict, or if etcd did not receive the transaction.

The thread never waits for a connection to etcd, because all other requests would wait with it. A transaction whose
answer was lost is put aside while etcd is down, and settled between later rounds.

One transaction in flight was measured to be faster than two, and commands on the same keys wait for each other instead
of conflicting.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from etcdmeta.cache.messages import CommitAcknowledged
from etcdmeta.commands.base import IdsNotReserved
from etcdmeta.consensus.base import WAITS_FOR_CONNECTION, Ambiguous, Strategy
from etcdmeta.consensus.leased_key import Fence
from etcdmeta.errors import (
    ClusterDestroyed,
    ClusterRestored,
    CommandTooLarge,
    DropNotSeen,
    EtcdMetaError,
    Fenced,
    InvalidInput,
    NotFound,
    NotInitialised,
    OutcomeUnknown,
    ReadOnly,
    Refused,
    StoreClosed,
    Unavailable,
)
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.snapshot import Position, Snapshot
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import RawKeyValue, Transaction, TxnResult
from etcdmeta.store.commit_requests import (
    MAX_BATCH_REQUESTS,
    CommitBatch,
    CommitRequest,
    PreparedRequest,
    build_transaction,
    find_last_commit,
    prepare_request,
)
from etcdmeta.store.ids import IdReserver
from etcdmeta.store.inbox import Inbox
from etcdmeta.store.ledger import HistoryEntry, decode_entry
from etcdmeta.store.listeners import seconds_until
from etcdmeta.store.local_cache import LocalCache, is_other_history
from etcdmeta.store.operations import Clock, Operation, Outcome, check_operation_id, operation_time
from etcdmeta.store.outcome_resolver import (
    OutcomeResolver,
    deadline_passed,
    explain_partial_commit,
    is_own_void,
    resolution_deadline,
    unknown_outcome,
    voided_by_other_submission,
)

log = logging.getLogger("etcdmeta.commit")

LEDGER_RETENTION_NS = 30 * 86_400_000_000_000
"""An operation id can be repeated for this time. Its entry is kept as long, unless a repetition is harmless."""
MAX_SEND_SECONDS = 2.5
"""How long to wait for the answer to a transaction before the ledger is asked instead. If the leader of etcd dies, the
other members answer the requests that they had sent to it only after seven seconds. The ledger can be asked as soon as
there is a new leader."""
SETTLE_INTERVAL_SECONDS = 0.1
"""How often the thread tries to settle a lost answer while etcd is down or full."""
DROP_INTERVAL_SECONDS = 0.01
"""How often a request that waits for the owners to see a drop is prepared again."""
WATCH_DELAY_SECONDS = 0.5
"""How long a round waits for the watch to deliver a commit before it asks etcd whether that commit still exists."""
LINGER_SECONDS = 0.0002
"""About the time that a caller needs to take its answer and submit its next command. See `CommitThread._gather`."""

_MAYBE_OUTDATED = (NotFound, Refused, NotInitialised)
"""Refusals that may be different on a newer snapshot."""
_FINAL = (InvalidInput, CommandTooLarge, ReadOnly)
"""Refusals that are the same on every snapshot, although some are subclasses of the above. `ReadOnly` may be outdated
for the moment until the cache receives that writes are allowed again."""

FoundKeys = Mapping[bytes, Sequence[RawKeyValue]]
"""What a failed transaction has read: for each key one value, or none if the key does not exist."""


class _LostTransaction(NamedTuple):
    """A transaction that was put aside, because its answer was lost and etcd cannot be asked."""

    requests: Sequence[CommitRequest]
    snapshot: Snapshot
    error: Ambiguous


class CommitThread:
    """Commits requests to etcd. One for each store. `submit` and `close` may be called by any thread."""

    def __init__(self, strategy: Strategy, keyspace: Keyspace, cache: LocalCache, clock: Clock) -> None:
        self.closing = threading.Event()
        self.resolver = OutcomeResolver(strategy, keyspace, self.closing)
        self._strategy = strategy
        self._keyspace = keyspace
        self._cache = cache
        self._clock = clock
        self._ids = IdReserver(strategy, keyspace)
        self._ids_base: Snapshot | None = None
        """The snapshot of the last round. Ids are reserved for its history."""
        self._submitted: Inbox[CommitRequest | None] = Inbox()
        self._required: Position | None = None
        """What the next snapshot must contain: the last commit of this store, or one that caused a conflict."""
        self._last_commit: Position | None = None
        self._unsettled: list[_LostTransaction] = []
        self._waiting: list[CommitRequest] = []
        """The requests of the present round. They outlast an unexpected error."""
        self._thread = threading.Thread(target=self._run, name="etcdmeta-commit", daemon=True)
        self._thread.start()

    def submit(self, request: CommitRequest) -> None:
        """Let the thread commit a request. It sets `CommitRequest.result` and then releases `CommitRequest.answered`.

        At its deadline, the caller must withdraw it. If it is on its way then, the answer follows when it is settled.
        """
        self._submitted.put(request)
        if self.closing.is_set() and request.decision.acquire(blocking=False):
            raise _store_closed()  # the thread may have ended before it saw the request

    def close(self) -> None:
        """Refuse the waiting requests. If the answer to a sent transaction is missing, its outcome is unknown."""
        self.closing.set()
        self._submitted.put(None)

    def _run(self) -> None:
        WAITS_FOR_CONNECTION.set(False)
        self._cache.supervisor.run("committing changes", self._serve, self.closing.wait)
        for request in self._waiting + self._receive(until=0.0):
            self._answer(request, _store_closed())

    def _serve(self) -> None:
        while True:
            if left := [request for request in self._waiting if request.result is None]:
                self._waiting = left + self._receive(min(request.retry_at for request in left))
            else:
                self._waiting = self._gather(answered=len(self._waiting))
            if self.closing.is_set():
                return
            now = time.monotonic()
            # Here this thread holds only the `decision` of unsettled requests. Others were withdrawn by their callers.
            self._waiting = [r for r in self._waiting if r.unsettled or (now < r.deadline and not r.decision.locked())]
            due = [request for request in self._waiting if request.retry_at <= now and not request.unsettled]
            for lost in [lost for lost in self._unsettled if lost.requests[0].retry_at <= now]:
                self._unsettled.remove(lost)
                self._attempt(self._settle_again, *lost)
            if due:
                self._attempt(self._commit, due)

    def _attempt(self, work: Callable[..., None], requests: Sequence[CommitRequest], *more: object) -> None:
        """Work on requests. An error is their answer."""
        try:
            work(requests, *more)
        except EtcdMetaError as error:
            self._answer_all(requests, error)
        except BaseException as error:  # otherwise the thread would end, and all later commands would time out
            log.exception("a commit failed with an unexpected error")
            self._answer_all(requests, error)

    def _gather(self, answered: int) -> list[CommitRequest]:
        """Wait for new requests, and give the callers that were just answered a moment to add their next ones.

        Otherwise busy threads form two groups that take turns, and need twice as many transactions.
        """
        expected = min(answered + self._submitted.qsize(), MAX_BATCH_REQUESTS)
        until = time.monotonic() + min(answered, expected) * LINGER_SECONDS
        requests = self._receive(None)
        while len(requests) < expected and (more := self._receive(until)):
            requests += more
        return requests

    def _receive(self, until: float | None) -> list[CommitRequest]:
        """The requests that were submitted since the last call. Blocks until there is one, at most ``until``."""
        received = self._submitted.take_all(None if until is None else seconds_until(until))
        return [request for request in received if request is not None]

    # --- One round.

    def _commit(self, requests: Sequence[CommitRequest]) -> None:
        """Try once to commit these requests. Those without a result afterwards must be tried again."""
        snapshot = self._wait_for_snapshot(min(request.deadline for request in requests))
        if snapshot is None:
            self._check_required(requests)
            return
        if self._ids_base is not None and is_other_history(self._ids_base, snapshot):
            self._ids = IdReserver(self._strategy, self._keyspace)  # ids that were reserved before are not unique
        self._ids_base = snapshot
        now = self._clock.now()
        batch = CommitBatch()
        unproven = []
        for request in requests:
            if request.commit_alone and batch.prepared:
                continue
            is_proven = request.is_proven_current(snapshot)
            try:
                prepared = self._prepare(request, snapshot, now)
            except EtcdMetaError as error:
                if isinstance(error, _FINAL) or not isinstance(error, _MAYBE_OUTDATED):
                    self._answer(request, error)
                elif isinstance(error, DropNotSeen) and error.is_passing and request.may_wait(time.monotonic()):
                    request.retry_at = time.monotonic() + DROP_INTERVAL_SECONDS
                elif is_proven:
                    self._refuse(request, error, snapshot)
                else:
                    unproven.append(request)
                continue
            except Exception as error:  # noqa: BLE001 - a defect of the command belongs to its caller
                self._answer(request, error)
                continue
            if prepared is None:
                continue
            # A repeatable operation is recorded in the ledger even if it changes nothing. Otherwise a retry with the
            # same id would run the command again, and for example create a database that was dropped in the meantime.
            if not prepared.changes_records and not is_proven:
                unproven.append(request)
            elif not prepared.changes_records and not request.is_repeatable:
                self._answer(request, prepared.to_outcomes(snapshot.generation, snapshot.revision))
            elif not batch.add(prepared) or request.commit_alone:
                break
        if batch.prepared:
            self._send(batch.prepared, snapshot)
        if unproven:
            self._prove_current(unproven)

    def _wait_for_snapshot(self, deadline: float) -> Snapshot | None:
        """A snapshot with everything that is required. None if the local cache does not have it in time."""
        snapshot, required = self._cache.snapshot(), self._required
        if required is not None and _is_behind(snapshot, required):
            self._cache.waiters.wait(required.revision, min(deadline, time.monotonic() + WATCH_DELAY_SECONDS))
            snapshot = self._cache.snapshot()
            if _is_behind(snapshot, required):
                return None
        self._required = None
        return snapshot

    def _check_required(self, requests: Sequence[CommitRequest]) -> None:
        """The watch is late. Raise the reason if etcd is down or empty, and stop waiting for a commit that is lost."""
        if not any(request.is_repair for request in requests):
            self._cache.check_writable()
        deadline = max(request.deadline for request in requests)
        if self._required is None or time.monotonic() >= deadline:
            return
        kvs = self._strategy.read(self._keyspace.absolute(keys.GENERATION), deadline=deadline).kvs
        if not kvs or kvs[0].mod_revision < self._required.revision:
            self._cache.relist(f"etcd does not have the commit of revision {self._required.revision}")
            if self._required != self._last_commit:  # the follower reports the loss of that one as a restore
                self._required = None

    def _require(self, snapshot: Snapshot, revision: int, ledger_key: bytes) -> None:
        """Let the next round wait for a commit of this store, and the follower notice if a restore loses it."""
        position, required = Position(snapshot.position.epoch, revision), self._required
        is_newest = required is None or required.epoch != position.epoch or required.revision <= revision
        if is_newest and _is_behind(self._cache.snapshot(), position):
            self._required = self._last_commit = position
            self._cache.expect(CommitAcknowledged(position, ledger_key))

    def _prepare(self, request: CommitRequest, snapshot: Snapshot, now: int) -> PreparedRequest | None:
        """Prepare a request, and reserve the ids that it needs. None if an earlier submission of it was committed.

        Raises every refusal, and the errors of the strategy.
        """
        if request.base is None and request.is_repeatable and self._answer_from_ledger(request, snapshot):
            return None
        if not request.is_repair:
            self._cache.check_writable()
        if request.base is not None and is_other_history(request.base, snapshot):
            raise ClusterRestored(
                f"etcd was restored while {request.command_names!r} was waiting: it was not committed",
                rule="a command that was prepared on lost data is refused",
                remedy="check what was lost, and run it again",
            )
        request.base = snapshot
        while True:
            try:
                return prepare_request(request, snapshot, now)
            except IdsNotReserved as error:
                missing = {kind: count - len(request.ids.get(kind, ())) for kind, count in error.needed.items()}
                last_commit = find_last_commit(snapshot, self._keyspace)
                for kind, ids in self._ids.reserve(missing, deadline=request.deadline, last_commit=last_commit).items():
                    request.ids.setdefault(kind, []).extend(ids)

    def _prove_current(self, requests: Sequence[CommitRequest]) -> None:
        """Make sure that the next round has a snapshot that is at least as new as these requests."""
        deadline = min(request.deadline for request in requests)
        try:
            position = self._cache.read_consistent(deadline).position
        except EtcdMetaError as error:
            if time.monotonic() < deadline:
                self._answer_all(requests, error)
            return
        for request in requests:
            request.proven_position = position

    # --- Sending a transaction.

    def _send(self, batch: Sequence[PreparedRequest], snapshot: Snapshot) -> None:
        """Send one transaction for all requests that were not withdrawn in the meantime."""
        batch = [prepared for prepared in batch if prepared.request.decision.acquire(blocking=False)]
        if not batch:
            return
        requests = [prepared.request for prepared in batch]
        try:
            txn = build_transaction(batch, snapshot, self._keyspace)
            result = self._strategy.transact(txn, deadline=_send_deadline(max(r.deadline for r in requests)))
        except Ambiguous as lost:
            self._settle(requests, snapshot, lost)
        except EtcdMetaError as error:
            self._answer_all(requests, error)
        else:
            if result.succeeded:
                self._report_committed(batch, snapshot, result)
            else:
                self._report_failed(requests, snapshot, txn, result)
        self._hand_back(requests)

    def _hand_back(self, requests: Sequence[CommitRequest]) -> None:
        """Let callers withdraw the requests that are not on their way any more, and wake those who have tried to."""
        for request in requests:
            if request.result is None and not request.unsettled:
                request.decision.release()
                if time.monotonic() >= request.deadline:
                    self._answer(request, deadline_passed(request))

    def _report_committed(self, batch: Sequence[PreparedRequest], snapshot: Snapshot, result: TxnResult) -> None:
        previous = result.previous.get(self._keyspace.absolute(keys.GENERATION))
        base = snapshot.cluster.generation_base if snapshot.cluster else 0
        generation = base + (previous.version if previous is not None else 0) + 1
        self._require(snapshot, result.header.revision, batch[0].ledger_keys[0])
        for prepared in batch:
            self._answer(prepared.request, prepared.to_outcomes(generation, result.header.revision))

    def _report_failed(
        self, requests: Sequence[CommitRequest], snapshot: Snapshot, txn: Transaction, result: TxnResult
    ) -> None:
        """A compare has failed. Find out why from what the transaction has read instead."""
        found = {read.key: kvs for read, kvs in zip(txn.reads, result.reads, strict=True)}
        generation, cluster = (found[self._keyspace.absolute(key)] for key in (keys.GENERATION, keys.CLUSTER))
        if snapshot.cluster is not None and not cluster:
            raise ClusterDestroyed(
                "the cluster record was deleted from etcd",
                rule="nothing is written to a cluster without its cluster record",
                remedy="follow `etcdmeta help recovery`",
            )
        newest = max((kv.mod_revision for kv in (*generation, *cluster)), default=0)
        last_commit = find_last_commit(snapshot, self._keyspace)
        is_lost = last_commit is not None and not _is_satisfied(last_commit.key, last_commit.number, found)
        for request in requests:
            request.commit_alone = True
            # In a larger batch it is not known which request failed. Each one is tried again alone.
            if len(requests) > 1 or not self._explain_failure(request, found, snapshot):
                request.conflicts += 1
                if request.conflicts > 1:
                    delay = backoff_delay(request.conflicts, random.random(), first=0.004, maximum=0.2)
                    request.retry_at = time.monotonic() + delay
        if is_lost:
            self._cache.relist("etcd does not have the last published commit")
        elif newest <= snapshot.revision == self._cache.snapshot().revision and requests[0].conflicts > 1:
            self._cache.relist(f"a compare of {requests[0].command_names!r} failed although the cache is up to date")
        else:
            self._required = Position(snapshot.position.epoch, newest)

    def _explain_failure(self, request: CommitRequest, found: FoundKeys, snapshot: Snapshot) -> bool:
        """Answer a request whose transaction failed for another reason than a faster writer. False if that was it.

        The other reasons: an earlier submission of the same operation was committed, or a fence does not hold any more.
        """
        entries = [decode_entry(kv) for key in request.ledger_keys() for kv in found[self._keyspace.absolute(key)]]
        if len(entries) == len(request.operations):
            self._use_entries(request, entries, snapshot)
            return True
        for fence in request.fences:
            if not _is_satisfied(self._keyspace.absolute(fence.key), fence.create_revision, found, created=True):
                self._answer(request, _fence_lost(request, fence))
                return True
        return False

    def _settle(self, requests: Sequence[CommitRequest], snapshot: Snapshot, lost: Ambiguous) -> None:
        """Find out what became of a transaction whose answer was lost, or was a refusal that proves nothing."""
        for request in requests:
            request.commit_alone = True
            request.unsettled = lost
        try:
            if lost.refusal is None:
                entries_by_request = self.resolver.resolve(requests, snapshot)
            else:
                entries_by_request = [self.resolver.read_attempt(request) for request in requests]
        except (EtcdMetaError, Ambiguous) as problem:
            retry_at = time.monotonic() + SETTLE_INTERVAL_SECONDS
            for request in requests:
                request.unsettled, request.retry_at = problem, retry_at
            if isinstance(problem, Unavailable) and retry_at < max(map(resolution_deadline, requests)):
                self._unsettled.append(_LostTransaction(requests, snapshot, lost))
            else:
                self._answer_all(requests, problem)
            return
        for request, entries in zip(requests, entries_by_request, strict=True):
            request.unsettled = None
            if entries:
                self._use_entries(request, entries, snapshot)
            elif lost.refusal is not None:
                self._answer(request, lost.refusal)

    def _settle_again(self, requests: Sequence[CommitRequest], snapshot: Snapshot, lost: Ambiguous) -> None:
        self._settle(requests, snapshot, lost)
        self._hand_back(requests)

    def _use_entries(self, request: CommitRequest, entries: Sequence[HistoryEntry], snapshot: Snapshot) -> None:
        """Answer a request from its ledger entries. If they are void, the next attempt follows."""
        if not any(entry.void for entry in entries):
            self._require(snapshot, entries[0].revision, request.ledger_keys()[0])
            try:
                self._answer(request, self.resolver.to_outcomes(request, entries, snapshot))
            except EtcdMetaError as error:
                self._answer(request, error)
        elif any(operation.external for operation in request.operations) and not is_own_void(request, entries):
            self._answer(request, voided_by_other_submission(request))
        else:
            request.begin_next_attempt(entries)
            request.ended_void = time.monotonic() >= request.deadline

    # --- Repeatable operations: another submission with the same id may exist.

    def _answer_from_ledger(self, request: CommitRequest, snapshot: Snapshot) -> bool:
        """Answer a request if an earlier submission of it was committed. False if none was.

        Collects the void attempts on the way, so that the request continues with the next one. Raises `OutcomeUnknown`
        if the operation id is older than the ledger.
        """
        request.attempt, request.last_void = 0, None
        entries_by_operation = [
            self.resolver.read_entries(operation.id, deadline=request.deadline) for operation in request.operations
        ]
        while True:
            attempt = [entries[request.attempt] for entries in entries_by_operation if len(entries) > request.attempt]
            if not attempt:
                break
            if len(attempt) < len(entries_by_operation):
                # The operations are committed together. So if only some have an entry, it is void: another
                # client has asked for the outcome of a single operation.
                attempt = list(self._resolve_alone(request))
            if not any(entry.void for entry in attempt):
                self._require(snapshot, attempt[0].revision, request.ledger_keys()[0])
                self._answer(request, self.resolver.to_outcomes(request, attempt, snapshot))
                return True
            if not all(entry.void for entry in attempt):
                # Another attempt would execute an operation a second time.
                raise explain_partial_commit(request, attempt, snapshot)
            request.begin_next_attempt(attempt)
        for operation in request.operations:
            check_operation_id(operation.id, self._clock.now())
            check_within_ledger(operation, self._clock.now())
            if not operation.command.HARMLESS_IF_REPEATED:
                check_ledger_not_lost(operation.id, snapshot)
        return False

    def _refuse(self, request: CommitRequest, refusal: EtcdMetaError, snapshot: Snapshot) -> None:
        """Answer with a refusal, after making sure that no other submission can be committed any more.

        The request may have been refused because another submission of it was committed: then that result counts. Or
        another submission is still on its way, and would be committed once the reason of the refusal is gone. So the
        attempt is declared void before the caller gets the refusal.
        """
        try:
            while request.is_repeatable:
                if self._answer_from_ledger(request, snapshot):
                    return
                if is_own_void(request, self._resolve_alone(request)):
                    break
        except EtcdMetaError as error:
            refusal = error
        self._answer(request, refusal)

    def _resolve_alone(self, request: CommitRequest) -> tuple[HistoryEntry, ...]:
        try:
            return self.resolver.resolve([request], self._cache.snapshot())[0]
        except (EtcdMetaError, Ambiguous) as problem:
            raise unknown_outcome(request, problem) from problem

    # --- Answers.

    def _answer(self, request: CommitRequest, result: tuple[Outcome, ...] | BaseException) -> None:
        """Set the result. Wakes the caller when the local cache shows the commit, so that it reads its own writes."""
        if request.result is not None:
            return
        if request.unsettled and isinstance(result, EtcdMetaError | Ambiguous):
            result = unknown_outcome(request, result)
        elif request.attempt and isinstance(result, ClusterRestored | ClusterDestroyed):
            # The void entry may be from after the loss. A recovery from the agents would bring the commit back.
            result = unknown_outcome(request, result)
        request.result = result
        if isinstance(result, tuple) and time.monotonic() < request.deadline:
            self._cache.waiters.release_at(result[0].revision, request.answered)
        else:
            request.answered.release()

    def _answer_all(self, requests: Sequence[CommitRequest], error: BaseException) -> None:
        for request in requests:
            self._answer(request, error)


def check_ledger_not_lost(operation_id: str, snapshot: Snapshot) -> None:
    """Raises `OutcomeUnknown` if a recovery may have brought the operation's commit back without its ledger entry."""
    if snapshot.cluster is not None and operation_time(operation_id) < snapshot.cluster.ledger_lost_at:
        raise OutcomeUnknown(
            f"operation {operation_id} is from before the cluster was recovered, and its ledger entry may be lost",
            operation_id=operation_id,
            value=operation_id,
            rule="an operation is not committed twice",
            remedy="check whether the change was made, and create a new id if it was not",
        )


def check_within_ledger(operation: Operation, now: int) -> None:
    """Refuse an operation id that is older than the ledger: it is impossible to know whether it was committed.

    ``now``: nanoseconds since 1970. Raises `OutcomeUnknown`.
    """
    if now - operation_time(operation.id) > LEDGER_RETENTION_NS:
        raise OutcomeUnknown(
            f"operation {operation.id} is older than the ledger",
            operation_id=operation.id,
            value=operation.id,
            rule="an operation can be submitted again under the same id for 30 days",
            remedy="check whether the change was made, and create a new id if it was not",
        )


def _is_behind(snapshot: Snapshot, position: Position) -> bool:
    """Whether a later snapshot will contain a position. In another epoch it may be lost, because etcd was restored."""
    return snapshot.revision < position.revision and snapshot.position.epoch == position.epoch


def _is_satisfied(key: bytes, revision: int, found: FoundKeys, *, created: bool = False) -> bool:
    """Whether a key has this mod revision, or create revision, among the keys that a failed transaction has read."""
    kvs = found[key]
    return (0 if not kvs else kvs[0].create_revision if created else kvs[0].mod_revision) == revision


def _send_deadline(deadline: float) -> float:
    """Until when to wait for a transaction's answer. Leaves two fifths of the time to resolve a lost answer."""
    now = time.monotonic()
    return now + min(MAX_SEND_SECONDS, max(0.05, (deadline - now) * 0.6))


def _fence_lost(request: CommitRequest, fence: Fence) -> Fenced:
    return Fenced(
        f"{request.command_names!r} was not committed: {fence.description} was lost in the meantime",
        value=request.operations[0].id,
        rule="a service or a node commits only while it holds its lease",
        remedy="acquire the lease again, and check whether the command is still needed",
    )


def _store_closed() -> StoreClosed:
    return StoreClosed("the store was closed")
