"""Runs several clients in an order that the test decides, and loses their transactions in every possible way.

The clients use the real `EtcdCommitter`, but with a cache that is updated only when the committer waits for it. So
several clients can prepare their commands on the same snapshot.
"""

from __future__ import annotations

import threading
from contextlib import closing
from enum import Enum
from typing import TYPE_CHECKING, Any

from etcdmeta.cache.builder import SnapshotLoader, apply_revision
from etcdmeta.consensus.base import Ambiguous
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.errors import EtcdMetaError
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.store.committer import EtcdCommitter
from etcdmeta.store.operations import Operation, Outcome, new_operation_id
from etcdmeta.supervision import Supervisor
from tests.store.worlds import NOW, new_deadline

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from etcdmeta.commands.base import Command
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.records.transaction import Transaction, TxnResult

KEYSPACE = Keyspace("concurrent")
_GENERATION = KEYSPACE.absolute(keys.GENERATION)


class Fault(Enum):
    """What happens to the transaction of a command."""

    NONE = "it is committed and answered"
    ANSWER_LOST = "it is committed, but the answer is lost"
    REQUEST_LOST = "it never reaches etcd"
    DELAYED = "the client gives up; then the transaction reaches etcd, before its outcome is resolved"
    TOO_LATE = "it reaches etcd after its outcome was resolved, and after all other commands"
    TOO_LATE_TWICE = "as before, and the same happens to the next attempt"


_LOST_ATTEMPTS = {
    Fault.NONE: (),
    Fault.ANSWER_LOST: (Fault.ANSWER_LOST,),
    Fault.REQUEST_LOST: (Fault.REQUEST_LOST,),
    Fault.DELAYED: (Fault.DELAYED,),
    Fault.TOO_LATE: (Fault.TOO_LATE,),
    Fault.TOO_LATE_TWICE: (Fault.TOO_LATE, Fault.TOO_LATE),
}


class FaultyStrategy(LocalStrategy):
    """Loses transactions of commands. ``run_others``: called once, when the first one is lost."""

    def __init__(self, cluster: LocalCluster, fault: Fault, run_others: Callable[[], None]) -> None:
        super().__init__(cluster)
        self._lost_attempts = list(_LOST_ATTEMPTS[fault])
        self._run_others: Callable[[], None] | None = run_others
        self.late: list[Transaction] = []
        """Transactions that are to reach etcd after everything else."""

    def transact(self, txn: Transaction, *, deadline: float) -> TxnResult:
        is_command = any(getattr(write, "key", b"") == _GENERATION for write in txn.writes)
        if not self._lost_attempts or not is_command:
            return super().transact(txn, deadline=deadline)
        fault = self._lost_attempts.pop(0)
        if fault is Fault.ANSWER_LOST:
            super().transact(txn, deadline=deadline)
        elif fault is Fault.TOO_LATE:
            self.late.append(txn)
        self.run_others()
        if fault is Fault.DELAYED:
            super().transact(txn, deadline=deadline)
        raise Ambiguous(fault.value)

    def run_others(self) -> None:
        """Run the other clients, unless they have run already."""
        run_others, self._run_others = self._run_others, None
        if run_others is not None:
            run_others()


class ManualCache:
    """Replaces `LocalCache`. It is updated only when a caller waits for it."""

    def __init__(self, cluster: LocalCluster, snapshot: Snapshot) -> None:
        self._cluster = cluster
        self._snapshot = snapshot
        self.waiters: Any = self
        self.supervisor = Supervisor()

    def snapshot(self) -> Snapshot:
        return self._snapshot

    def check_writable(self) -> None:
        """Writing is always allowed."""

    def expect(self, commit: object) -> None:
        """No commit is lost."""

    def report_late_watch(self) -> None:
        """There is no watch."""

    def relist(self, reason: str) -> None:
        raise AssertionError(f"a compare failed without a reason: {reason}")

    def read_consistent(self, deadline: float) -> Snapshot:
        self._catch_up()
        return self._snapshot

    def wait(self, revision: int, deadline: float) -> bool:
        self._catch_up()
        return self._cluster.revision >= revision

    def release_at(self, revision: int, lock: threading.Lock) -> None:
        self._catch_up()
        lock.release()

    def _catch_up(self) -> None:
        with self._cluster.changed:
            response = self._cluster.next_watch_response(*KEYSPACE.state_range, self._snapshot.revision + 1)
        revisions: dict[int, list[Any]] = {}
        for event in response.events:
            revisions.setdefault(event.kv.mod_revision, []).append(event)
        for revision, events in revisions.items():
            self._snapshot, _ = apply_revision(self._snapshot, events, revision, len(KEYSPACE.prefix))


class FixedClock:
    def now(self) -> int:
        return NOW


class Submission:
    """One or more commands that a client submits as one transaction, and the result."""

    def __init__(self, *commands: Command, fault: Fault = Fault.NONE) -> None:
        self.fault = fault
        self.operations = [Operation(new_operation_id(), command, "test", NOW) for command in commands]
        self.result: Sequence[Outcome] | EtcdMetaError | None = None
        self.in_ledger: dict[str, bool] = {}
        """Whether the ledger must have an entry of each operation, by id. Includes the further steps of a command."""

    def __repr__(self) -> str:
        return f"{[operation.command for operation in self.operations]} ({self.fault.name}): {self.outcome_name}"

    @property
    def outcome_name(self) -> str:
        """The kind of result, without anything that depends on ids."""
        if isinstance(self.result, EtcdMetaError) or self.result is None:
            return type(self.result).__name__
        return "changed" if any(outcome.changed for outcome in self.result) else "unchanged"

    def submit(self, committer: EtcdCommitter) -> None:
        try:
            self.result = committer.commit(self.operations, new_deadline())
        except EtcdMetaError as error:
            self.result = error
        self.in_ledger |= dict.fromkeys([o.id for o in self.operations], self.outcome_name == "changed")

    def submit_further_steps(self, committer: EtcdCommitter) -> None:
        """Submit the other steps of a command that needs several transactions."""
        first = self.result
        while not isinstance(self.result, EtcdMetaError) and self.result and self.result[-1].more:
            command = self.operations[-1].command.next_step(self.result[-1].result)
            self.operations = [Operation(new_operation_id(), command, "test", NOW)]
            self.submit(committer)
        if not isinstance(self.result, EtcdMetaError):
            self.result = first


def run_interleaved(cluster: LocalCluster, base: Snapshot, submissions: Iterable[Submission]) -> None:
    """Run each submission in a client of its own that has the snapshot ``base``.

    The first client prepares and sends its first transaction. The others run while it is lost, or after it if nothing
    is lost. Transactions that are too late reach etcd at the end, and must fail.
    """
    first, *others = submissions

    def run_others() -> None:
        if others:
            run_interleaved(cluster, base, others)

    strategy = FaultyStrategy(cluster, first.fault, run_others)
    committer = EtcdCommitter(strategy, KEYSPACE, ManualCache(cluster, base), FixedClock())
    with closing(committer):
        first.submit(committer)
        strategy.run_others()  # if no transaction was lost
        first.submit_further_steps(committer)
    for txn in strategy.late:
        assert not cluster.transact(txn).succeeded, f"{first!r} was committed after its outcome was resolved"


def advance_snapshot(cluster: LocalCluster, snapshot: Snapshot) -> Snapshot:
    """The snapshot of a client that had this one and has received all changes since."""
    return ManualCache(cluster, snapshot).read_consistent(new_deadline())


def list_snapshot(cluster: LocalCluster) -> Snapshot:
    """The snapshot that a new client would read."""
    start, end = KEYSPACE.state_range
    result = cluster.read(start, end, revision=0, limit=0, keys_only=False)
    loader = SnapshotLoader(len(KEYSPACE.prefix))
    loader.add(result.kvs)
    return loader.finish(result.header.revision)
