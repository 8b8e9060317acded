"""`RequestMetrics`: counts and times what a node does for its clients, for Prometheus and for its `LoadMeter`.

A request counts at the node that its client has called, and not at the owners. So a sum over all nodes has it once.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import StrEnum

from prometheus_client import CollectorRegistry, Counter, Histogram
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from etcdmeta import clock, errors
from etcdmeta.agent.metric_families import counter
from etcdmeta.agent.metrics import DURATION_BUCKETS, MAX_LABELLED_DATABASES
from etcdmeta.dataplane.client_requests import ClientRequest, find_request_of_call
from etcdmeta.dataplane.traffic.failing_requests import FailingRequests
from etcdmeta.dataplane.traffic.failure_log import Operation
from etcdmeta.dataplane.traffic.load_meter import LoadMeter
from etcdmeta.dataplane.wire.encoding import is_busy
from etcdmeta.model.entities import NodeProblemKind
from etcdmeta.store import MetaStore

_BUCKETS = (*DURATION_BUCKETS, 30.0, 60.0)
_BUSY = "busy"
_OTHER_REASON = "other"
_REASONS: dict[type[BaseException], str] = {
    errors.InvalidInput: "invalid",
    errors.NotFound: "not_found",
    errors.AccessRefused: "denied",
    errors.WaitTimedOut: "timeout",
    asyncio.CancelledError: "timeout",  # The client has given up.
    errors.Unavailable: "unavailable",
    errors.StoreClosed: "unavailable",
}


class RequestKind(StrEnum):
    """The values of the label ``operation``."""

    WRITE = "write"
    READ = "read"
    QUERY = "query"
    OTHER = "other"  # a deletion, or any other request that the node's port refuses


_KINDS = {
    Operation.WRITES: RequestKind.WRITE,
    Operation.READS: RequestKind.READ,
    Operation.QUERIES: RequestKind.QUERY,
    Operation.DELETIONS: RequestKind.OTHER,
    Operation.OTHER: RequestKind.OTHER,
}
_PROBLEMS = {
    Operation.WRITES: NodeProblemKind.WRITES_FAIL,
    Operation.READS: NodeProblemKind.READS_FAIL,
    Operation.QUERIES: NodeProblemKind.READS_FAIL,
}


class _PointsByDatabase(Collector):
    """Has a series for each of the first databases that get points. One that is dropped makes room for another.

    The label is an id, because the metrics need no password, and the names of databases do.
    """

    def __init__(self, get_store: Callable[[], MetaStore]) -> None:
        self._get_store = get_store
        self._lock = threading.Lock()
        self._points: dict[int, int] = {}
        self._other_points = 0

    def count(self, database_id: int | None, points: int) -> None:
        with self._lock:
            has_room = len(self._points) < MAX_LABELLED_DATABASES
            if database_id is not None and (has_room or database_id in self._points):
                self._points[database_id] = self._points.get(database_id, 0) + points
            else:
                self._other_points += points

    def collect(self) -> Iterator[Metric]:
        with self._lock:
            self._forget_dropped()
            values = {str(database_id): points for database_id, points in self._points.items()}
            values["other"] = self._other_points
        text = "Points acknowledged to clients, by database."
        yield counter("database_points_written", text, values, "database_id")

    def _forget_dropped(self) -> None:
        with suppress(errors.EtcdMetaError):  # A node that is starting or stopping has no snapshot.
            existing = self._get_store().latest().tables.databases
            self._points = {key: points for key, points in self._points.items() if key in existing}


class RequestMetrics:
    """Any thread may use it. ``get_store`` may raise `Unavailable` while the node is starting.

    The name of a database comes from a client, and can be anything. So only the ids of existing ones are kept.
    """

    def __init__(
        self, registry: CollectorRegistry, load: LoadMeter, failing: FailingRequests, get_store: Callable[[], MetaStore]
    ) -> None:
        self._load = load
        self._failing = failing
        self._get_store = get_store
        self._written_by_database = _PointsByDatabase(get_store)
        registry.register(self._written_by_database)
        self._written = Counter("etcdmeta_points_written", "Points acknowledged to clients.", registry=registry)
        self._refusals = Counter(
            "etcdmeta_refused_requests",
            "Requests of clients that were refused, or have failed in whole or in part.",
            ("operation", "reason"),
            registry=registry,
        )
        self._storage_calls = Histogram(
            "etcdmeta_storage_call_seconds",
            "Duration of calls of the storage, without the wait for their turn.",
            ("method",),
            buckets=_BUCKETS,
            registry=registry,
        )
        durations = Histogram(
            "etcdmeta_request_seconds",
            "Duration of successful requests of clients.",
            ("operation",),
            buckets=_BUCKETS,
            registry=registry,
        )
        # Prometheus sees no increase in a series that begins at 1.
        self._durations = {kind: durations.labels(kind) for kind in RequestKind if kind is not RequestKind.OTHER}
        for kind in RequestKind:
            for reason in (_BUSY, *_REASONS.values(), _OTHER_REASON):
                self._refusals.labels(kind, reason)

    # --- Calls of the node

    @contextmanager
    def writing(self, database: str) -> Iterator[None]:
        began = self._find_start_of_write()
        with self.noting_failure(Operation.WRITES, database):
            yield
        self._note_success(Operation.WRITES, database)
        self._durations[RequestKind.WRITE].observe(clock.monotonic() - began)
        self._load.count_write()

    def _find_start_of_write(self) -> float:
        return clock.monotonic()

    def count_written(self, database: str, points: int) -> None:
        self._written.inc(points)
        self._written_by_database.count(self._find_database_id(database), points)
        self._load.count_points(written=points)

    def _find_database_id(self, name: str) -> int | None:
        try:
            database = self._get_store().latest().find_database(name)
        except errors.EtcdMetaError:  # The node is starting or stopping, or the record is quarantined.
            return None
        return None if database is None else database.id

    @contextmanager
    def querying(self, database: str) -> Iterator[None]:
        began = clock.monotonic()
        with self.noting_failure(Operation.QUERIES, database):
            yield
        self._note_success(Operation.QUERIES, database)
        self._durations[RequestKind.QUERY].observe(clock.monotonic() - began)

    def time_storage_call(self, method: str, seconds: float) -> None:
        self._storage_calls.labels(method).observe(seconds)

    # --- Outcomes

    @contextmanager
    def noting_failure(self, operation: Operation, database: str) -> Iterator[None]:
        """Counts and logs any error of a call of the node. Such blocks must not be nested."""
        try:
            yield
        except (Exception, asyncio.CancelledError) as error:
            request = find_request_of_call(error)
            self._count_once(request, operation, database, error)
            # One request at the port can make calls for hours, so the log gets each of them.
            if self._failing.log_error(operation, database, error):
                request.is_logged = True
            if operation in _PROBLEMS:
                self._failing.note_error(_PROBLEMS[operation], database, error)
            raise

    def _note_success(self, operation: Operation, database: str) -> None:
        self._failing.log.note_success(operation, database)
        if operation in _PROBLEMS:
            self._failing.note_success(_PROBLEMS[operation], database)

    def _record_failure(
        self, request: ClientRequest, operation: Operation, database: str, error: BaseException
    ) -> None:
        """Counts and logs an error in a route, unless a call of the same request has done that."""
        self._count_once(request, operation, database, error)
        if not request.is_logged:
            request.is_logged = self._failing.log_error(operation, database, error)

    def _count_once(self, request: ClientRequest, operation: Operation, database: str, error: BaseException) -> None:
        if not request.is_counted:
            request.is_counted = True
            self._count_refusal(_KINDS[operation], error, database)

    def _count_refusal(self, kind: RequestKind, error: BaseException, database: str) -> None:
        self._refusals.labels(kind, _name_reason(error)).inc()
        if kind is not RequestKind.WRITE:
            return
        if is_busy(error):
            self._load.count_refused_write(self._find_database_id(database))
        else:
            self._load.count_write()


def _name_reason(error: BaseException) -> str:
    if is_busy(error):
        return _BUSY
    if isinstance(error, errors.NotAcknowledged) and error.failures:
        _, error = error.failures[0]
    return next((reason for kind, reason in _REASONS.items() if isinstance(error, kind)), _OTHER_REASON)
