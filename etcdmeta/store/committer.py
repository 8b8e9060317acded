"""`Committer`: how a `MetaStore` commits operations. `EtcdCommitter` commits them directly to etcd."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Protocol

from etcdmeta.commands.base import IdsNotReserved, PreparedTransaction
from etcdmeta.commands.cluster import RaiseLedgerFloor
from etcdmeta.consensus.base import Strategy
from etcdmeta.consensus.leased_key import Fence
from etcdmeta.errors import (
    ClusterRestored,
    ConflictPersists,
    EtcdMetaError,
    LimitReached,
    OutcomeUnknown,
    StoreClosed,
    Unavailable,
    WaitTimedOut,
)
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.codec import decode_secret
from etcdmeta.records.keys import Keyspace
from etcdmeta.store.commit_requests import CommitRequest, prepare_request
from etcdmeta.store.commit_thread import LEDGER_RETENTION_NS, CommitThread, check_ledger_not_lost
from etcdmeta.store.ids import read_next_ids
from etcdmeta.store.ledger import PruneResult
from etcdmeta.store.ledger_pruning import LedgerPruning, PruneSelection
from etcdmeta.store.listeners import acquire_reporting_delay, seconds_until
from etcdmeta.store.local_cache import LocalCache, is_other_history
from etcdmeta.store.operations import Clock, Operation, Outcome, new_operation_id
from etcdmeta.store.outcome_resolver import deadline_passed, resolution_deadline, unknown_outcome
from etcdmeta.store.passwords import UNKNOWN_USER_HASH, PasswordVerifier

TEMPORARY_PROBLEMS = (Unavailable, LimitReached, ConflictPersists, ClusterRestored)
"""With these errors, this submission was not committed. They say nothing about another one with the same operation id,
so the outcome of a repeatable operation is unknown."""
_UNKNOWN_USER_ID = 0


class Committer(Protocol):
    """Commits operations for a `MetaStore`: directly to etcd (`EtcdCommitter`), or through agents (`AgentCommitter`).

    Thread-safe. Deadlines are in seconds of ``time.monotonic()``. Raises only errors of `etcdmeta.errors`.
    """

    def commit(self, operations: Sequence[Operation], deadline: float) -> tuple[Outcome, ...]:
        """Commit operations in one transaction. Returns when the local cache shows them."""

    def preview(self, operation: Operation, snapshot: Snapshot, deadline: float) -> PreparedTransaction:
        """What an operation would compare and write on this snapshot. Writes nothing and reserves no ids."""

    def outcome(self, operation_id: str, deadline: float) -> Outcome | None:
        """See `MetaStore.outcome`."""

    def verify_password(self, name: str, password: str, deadline: float) -> bool:
        """See `MetaStore.verify_password`."""

    def prune(self, actor: str, deadline: float, fence: Fence | None = None, now: int | None = None) -> PruneResult:
        """See `MetaStore.prune_ledger`."""

    def close(self) -> None:
        """Refuse waiting requests. If the answer to a sent transaction was lost, report its outcome as unknown."""


class EtcdCommitter:
    """The `Committer` that prepares commands itself and sends transactions to etcd."""

    def __init__(self, strategy: Strategy, keyspace: Keyspace, cache: LocalCache, clock: Clock) -> None:
        self._strategy = strategy
        self._keyspace = keyspace
        self._cache = cache
        self._clock = clock
        self._passwords = PasswordVerifier()
        self._thread = CommitThread(strategy, keyspace, cache, clock)

    def commit(self, operations: Sequence[Operation], deadline: float) -> tuple[Outcome, ...]:
        """Commit operations in one transaction. Returns when the local cache shows them.

        Raises the commands' refusals, `ConflictPersists`, `OutcomeUnknown`, `OperationIdReused`, `Unavailable`, and
        the other errors of the strategy. `WaitTimedOut` means: committed, but not in the local cache in time.
        """
        request = CommitRequest(tuple(operations), deadline)
        self._thread.submit(request)
        try:
            acquire_reporting_delay(request.answered, deadline, lambda: self._report_if_committed(request))
            is_withdrawn = request.result is None and request.decision.acquire(blocking=False)
            if request.result is None and not is_withdrawn:
                request.answered.acquire(timeout=seconds_until(resolution_deadline(request)))
        except BaseException:  # raised by a signal handler
            request.decision.acquire(blocking=False)  # withdraw the request, unless it is on its way
            request.deadline = min(deadline, time.monotonic())  # in that case, no further attempt follows
            raise
        result = request.result
        if result is None:
            raise deadline_passed(request) if is_withdrawn else unknown_outcome(request, request.unsettled)
        if isinstance(result, TEMPORARY_PROBLEMS) and request.is_repeatable and not request.ended_void:
            raise unknown_outcome(request, result)
        if isinstance(result, BaseException):
            raise result
        self._check_not_lost(request, result)
        if not self._cache.waiters.wait(result[0].revision, deadline):
            raise not_visible(request.command_names, result[0].operation_id, result[0].revision)
        return result

    def _report_if_committed(self, request: CommitRequest) -> None:
        """A request that has its outcomes waits only for the watch."""
        if isinstance(request.result, tuple):
            self._cache.report_late_watch()

    def _check_not_lost(self, request: CommitRequest, outcomes: Sequence[Outcome]) -> None:
        """Raise `OutcomeUnknown` if etcd was restored while the caller waited, unless it still has the commit."""
        try:
            if request.base is None or not is_other_history(request.base, self._cache.snapshot()):
                return
            if request.is_repair or not any(outcome.changed for outcome in outcomes):
                return  # it has begun the new epoch itself, or has nothing to lose
            entries = self._thread.resolver.read_attempt(request)
        except StoreClosed:  # for the caller, this error would mean that nothing was committed
            return
        except EtcdMetaError as problem:
            raise unknown_outcome(request, problem) from problem
        if not entries or entries[0].revision != outcomes[0].revision:
            raise unknown_outcome(request, ClusterRestored("etcd was restored after it had acknowledged the commit"))

    def preview(self, operation: Operation, snapshot: Snapshot, deadline: float) -> PreparedTransaction:
        return preview_operation(operation, snapshot, self._strategy, self._keyspace, self._clock.now(), deadline)

    def outcome(self, operation_id: str, deadline: float) -> Outcome | None:
        entry = self._thread.resolver.resolve_by_id(operation_id, deadline=deadline)
        if (entry is None or entry.void) and self._cache.has_snapshot:
            check_ledger_not_lost(operation_id, self._cache.snapshot())
        if entry is None:
            raise OutcomeUnknown(
                f"the ledger has no entry of operation {operation_id}",
                operation_id=operation_id,
                value=operation_id,
                rule="the operation may still be on its way to etcd, or its entry may have been pruned",
                remedy="ask again, or execute the same command under the same id",
            )
        if entry.void:
            return None
        cluster = self._cache.wait_for_first_snapshot(deadline).cluster
        base = cluster.generation_base if cluster else 0
        generation = self._thread.resolver.generation_at(entry.revision, base=base, deadline=deadline)
        return entry.to_outcome(generation)

    def verify_password(self, name: str, password: str, deadline: float) -> bool:
        user = self._cache.read_consistent(deadline).find_user(name)
        # An unknown user takes the same steps, so that their duration does not reveal whether a user exists.
        user_id = _UNKNOWN_USER_ID if user is None else user.id
        kvs = self._strategy.read(self._keyspace.absolute(keys.secret(user_id)), deadline=deadline).kvs
        stored_hash = decode_secret(kvs[0].value) if kvs and user is not None else UNKNOWN_USER_HASH
        return self._passwords.verify(user_id, name, password, stored_hash)

    def prune(self, actor: str, deadline: float, fence: Fence | None = None, now: int | None = None) -> PruneResult:
        def raise_floor(floor: int) -> Snapshot:
            command = RaiseLedgerFloor(floor=floor)
            self.commit([Operation(new_operation_id(), command, actor, self._clock.now(), fence=fence)], deadline)
            return self._cache.snapshot()

        snapshot = self._cache.wait_for_first_snapshot(deadline)
        before = (self._clock.now() if now is None else now) - LEDGER_RETENTION_NS
        selection = PruneSelection(before, is_early=ClusterSize.of(snapshot).has_long_ledger)
        return LedgerPruning(self._strategy, self._keyspace, raise_floor, deadline, fence).run(selection)

    def close(self) -> None:
        self._thread.close()


def preview_operation(
    operation: Operation, snapshot: Snapshot, strategy: Strategy, keyspace: Keyspace, now: int, deadline: float
) -> PreparedTransaction:
    """What an operation would compare and write on this snapshot. Writes nothing and reserves no ids.

    ``now``: nanoseconds since 1970; ``deadline``: seconds of ``time.monotonic()``. Raises the command's refusals, and
    those of `etcdmeta.store.commit_requests.check_cluster_record`.
    """
    request = CommitRequest((operation,), deadline)
    while True:
        try:
            return prepare_request(request, snapshot, now).transactions[0]
        except IdsNotReserved as missing:
            request.ids = read_next_ids(strategy, keyspace, missing.needed, deadline=deadline)


def not_visible(command_names: str, operation_id: str, revision: int) -> WaitTimedOut:
    """The error for a commit that the local cache does not show in time."""
    return WaitTimedOut(
        f"{command_names!r} is committed (revision {revision}), but the local cache did not receive it in time",
        value=operation_id,
        rule="a command returns when the local cache shows its result",
        remedy="do not repeat the command; wait for the cache, or use read_consistent()",
    )
