"""`FailingRequests`: notices that the writes or reads of a node's clients keep failing, whatever the cause is."""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from etcdmeta import clock, errors
from etcdmeta.dataplane.traffic.failure_log import Cause, FailureLog, Operation
from etcdmeta.model.entities import NodeProblem, NodeProblemKind
from etcdmeta.model.node_problems import choose_ids
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.replication.write import SPARE_ETCD_RULE
from etcdmeta.store import MetaStore, SystemClock
from etcdmeta.supervision import describe_error

_LASTING_FAILURES = 3
_NOT_OUR_FAULT = (
    errors.InvalidInput,
    errors.NotFound,
    errors.AccessRefused,
    errors.QueriesUnsupported,
    errors.StoreClosed,
    errors.NodeBusy,  # The load of the node shows it.
)
_IMPATIENCE = (errors.QueryTimedOut, asyncio.CancelledError)
"""The client chooses both its request and how long it waits. So these count only while the node knows a cause."""
_ONLY_LOGGED = (errors.NodeBusy, errors.StoreClosed, errors.QueryTimedOut, errors.QueriesUnsupported)
"""Errors that are logged, because they are not the client's fault, but do not count as a problem of the node."""
_LOG_PAUSE = 4
"""The longest interval between two log lines, as a multiple of ``lasting``."""
_SYSTEM_CLOCK = SystemClock()


class _Subject(NamedTuple):
    """``database_id`` is 0 if the cache does not have the database."""

    kind: NodeProblemKind
    database_id: int


@dataclass(slots=True)
class _Failures:
    """Failures that follow each other. Other requests may succeed between them, as those for other shards do."""

    first_at: float
    last_at: float
    cause: str = ""
    count: int = 0
    counted_at: float = -math.inf
    longest_gap: float = 0.0
    has_success_since: bool = False

    def add(self, now: float, cause: str, lasting: float) -> None:
        """A short fault counts once, however many requests it hits."""
        self.longest_gap = max(self.longest_gap, now - self.last_at)
        self.last_at, self.cause, self.has_success_since = now, cause, False
        if now - self.counted_at >= lasting / _LASTING_FAILURES:
            self.count += 1
            self.counted_at = now

    def is_lasting(self, lasting: float) -> bool:
        return self.count >= _LASTING_FAILURES and self.last_at - self.first_at >= lasting

    def is_over(self, now: float, lasting: float) -> bool:
        """Whether the next failure is overdue."""
        quiet = now - self.last_at
        if not self.has_success_since:
            return quiet > 6 * lasting  # That outlasts the pause of a client which comes once a minute.
        if not self.is_lasting(lasting):
            return quiet > 2 * lasting
        usual_gap = min(max(self.longest_gap, lasting / 20), lasting)
        return quiet > 2 * usual_gap


class FailingRequests:
    """Any thread may use it. ``lasting``: see `AgentTimes.lasting_problem`.

    ``is_live``: whether this node is live and has started. ``is_hindered``: whether it has found a problem that lets
    requests wait in vain. ``read_time`` returns the time of day for the log.
    """

    def __init__(
        self,
        get_store: Callable[[], MetaStore],
        lasting: float,
        *,
        is_live: Callable[[], bool],
        is_hindered: Callable[[], bool],
        read_time: Callable[[], int] = _SYSTEM_CLOCK.now,
    ) -> None:
        self.log = FailureLog(_LOG_PAUSE * lasting, read_time)
        self._get_store = get_store
        self._is_live = is_live
        self._is_hindered = is_hindered
        self._lasting = lasting
        self._lock = threading.Lock()
        self._failures: dict[_Subject, _Failures] = {}

    def note_success(self, kind: NodeProblemKind, database: str) -> None:
        if self._failures and (snapshot := self._find_snapshot()) is not None:
            with self._lock:
                if (failures := self._failures.get(_find_subject(snapshot, kind, database))) is not None:
                    failures.has_success_since = True

    def note_error(self, kind: NodeProblemKind, database: str, error: BaseException) -> None:
        snapshot = self._find_snapshot()
        cause = None if snapshot is None else next(filter(self._counts, _list_causes(error)), None)
        if snapshot is None or cause is None:
            return
        subject, now = _find_subject(snapshot, kind, database), clock.monotonic()
        # What the screens show anyway must not outlast its end, and needs no second report.
        is_explained = not self._is_live() or _lacks_owner(snapshot, cause)
        with self._lock:
            failures = self._failures.pop(subject, None)
            if is_explained:
                return
            if failures is None or failures.is_over(now, self._lasting):
                failures = _Failures(first_at=now, last_at=now)
            failures.add(now, self._describe(cause), self._lasting)
            self._failures[subject] = failures

    def log_error(self, operation: Operation, database: str, error: BaseException) -> bool:
        """Passes a failure to the log, however short it is. Returns False if it is only the client's own mistake."""
        cause = next((each for each in _list_causes(error) if self._is_logged(operation, each)), None)
        if cause is None:
            return False
        # The error of a deletion could quote a tag, and a tag can name a person.
        text = type(cause).__name__ if operation is Operation.DELETIONS else self._describe(cause)
        self.log.note_failure(operation, database if self._exists(database) else "", Cause(type(cause), text))
        return True

    def _is_logged(self, operation: Operation, cause: BaseException) -> bool:
        # It is normal to leave a long read. But a write that is given up has usually waited for an owner.
        is_abandoned_write = operation is Operation.WRITES and isinstance(cause, asyncio.CancelledError)
        return is_abandoned_write or isinstance(cause, _ONLY_LOGGED) or self._counts(cause)

    def _exists(self, database: str) -> bool:
        snapshot = self._find_snapshot()
        return snapshot is not None and _find_database_id(snapshot, database) != 0

    def find_problems(self) -> Iterator[NodeProblem]:
        """Yields the problems of writes and reads that keep failing.

        The heartbeat calls this regularly, so it also writes the lines of the log that are due.
        """
        self.log.write_due_lines()
        now, lasting = clock.monotonic(), self._lasting
        with self._lock:
            self._failures = {key: each for key, each in self._failures.items() if not each.is_over(now, lasting)}
            causes = {key: each.cause for key, each in self._failures.items() if each.is_lasting(lasting)}
        for kind in (NodeProblemKind.WRITES_FAIL, NodeProblemKind.READS_FAIL):
            if database_ids := choose_ids(subject.database_id for subject in causes if subject.kind is kind):
                detail = causes[_Subject(kind, min(database_ids))]
                yield NodeProblem(kind=kind, detail=detail, database_ids=database_ids, fails_clients=True)

    def _find_snapshot(self) -> Snapshot | None:
        try:
            return self._get_store().latest()
        except errors.EtcdMetaError:  # The node is starting or stopping.
            return None

    def _counts(self, cause: BaseException) -> bool:
        if isinstance(cause, _IMPATIENCE):
            return self._is_hindered()
        if isinstance(cause, errors.Unavailable) and cause.rule == SPARE_ETCD_RULE:
            return False  # The write spans too much time, and its next try gets further.
        return not isinstance(cause, _NOT_OUR_FAULT)

    def _describe(self, cause: BaseException) -> str:
        return "clients give up waiting" if isinstance(cause, asyncio.CancelledError) else describe_error(cause)


def _list_causes(error: BaseException) -> list[BaseException]:
    return [cause for _, cause in error.failures] if isinstance(error, errors.NotAcknowledged) else [error]


def _find_subject(snapshot: Snapshot, kind: NodeProblemKind, name: str) -> _Subject:
    return _Subject(kind, _find_database_id(snapshot, name))


def _find_database_id(snapshot: Snapshot, name: str) -> int:
    """Returns the id of a database, or 0 if the snapshot does not have it."""
    try:
        return snapshot.database(name).id
    except errors.EtcdMetaError:
        return 0


def _lacks_owner(snapshot: Snapshot, cause: BaseException) -> bool:
    """Whether the error is about a shard of which the metadata says that no owner can do the work."""
    if not isinstance(cause, errors.ShardUnavailable) or not isinstance(cause.value, int):
        return False
    try:
        owners = snapshot.shard(cause.value).intact_owners(snapshot)
    except errors.EtcdMetaError:
        return False
    return all(snapshot.capabilities(owner.node_id).impairment for owner in owners)
