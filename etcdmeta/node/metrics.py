"""`NodeMetrics`: counts and times what a node does for its clients, for Prometheus and for its `LoadMeter`.

A request counts at the node that its client has called, and not at the owners. So a sum over all nodes has it once.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import aclosing, contextmanager
from enum import StrEnum
from weakref import WeakSet

from prometheus_client import CollectorRegistry, Counter, Histogram

from etcdmeta import clock, errors
from etcdmeta.agent.http.write_v2 import WRITE_PATH, WRITE_V2_PATH
from etcdmeta.agent.metrics import DURATION_BUCKETS
from etcdmeta.node.asking.intake import take_admission_time
from etcdmeta.node.data.batches import count_points, last_key
from etcdmeta.node.data.streams import Pages
from etcdmeta.node.load_meter import LoadMeter
from etcdmeta.node.wire.busy_answers import BusyAnswers
from etcdmeta.node.wire.encoding import is_busy

_BUCKETS = (*DURATION_BUCKETS, 30.0, 60.0)
_BUSY = "busy"
_OTHER_REASON = "other"
_REASONS: dict[type[errors.EtcdMetaError], str] = {
    errors.InvalidInput: "invalid",
    errors.NotFound: "not_found",
    errors.AccessRefused: "denied",
    errors.WaitTimedOut: "timeout",
    errors.Unavailable: "unavailable",
    errors.StoreClosed: "unavailable",
}


class RequestKind(StrEnum):
    """The values of the label ``operation``."""

    WRITE = "write"
    READ = "read"
    QUERY = "query"
    OTHER = "other"  # any other request that the node's port refuses


class NodeMetrics:
    """Any thread may use it."""

    def __init__(self, registry: CollectorRegistry, load: LoadMeter) -> None:
        self._load = load
        self._busy_answers = BusyAnswers(registry)
        self._written = Counter("etcdmeta_points_written", "Points acknowledged to clients.", registry=registry)
        self._read = Counter("etcdmeta_points_read", "Points that reads have returned to clients.", registry=registry)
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
        self._counted: WeakSet[BaseException] = WeakSet()
        """An error on its way from a call of the node through `admitting` to the port must count only once."""

    # --- Calls of the node

    @contextmanager
    def writing(self, database: str) -> Iterator[None]:
        """Measures a write. The duration includes the time in the intake, because the client waits for that too."""
        admitted_at = take_admission_time()
        began = clock.monotonic() if admitted_at is None else admitted_at
        with self._counting_failure(RequestKind.WRITE):
            yield
        self._durations[RequestKind.WRITE].observe(clock.monotonic() - began)
        self._load.count_write(is_refused=False)

    def count_written(self, database: str, points: int) -> None:
        self._written.inc(points)
        self._load.count_points(written=points)

    @contextmanager
    def querying(self) -> Iterator[None]:
        began = clock.monotonic()
        with self._counting_failure(RequestKind.QUERY):
            yield
        self._durations[RequestKind.QUERY].observe(clock.monotonic() - began)

    async def reading(self, pages: Pages) -> Pages:
        """Passes the pages on. The duration leaves out the time that the client takes between them."""
        seconds, reached = 0.0, None
        with self._counting_failure(RequestKind.READ):
            async with aclosing(pages):
                while True:
                    asked_at = clock.monotonic()
                    page = await anext(pages, None)
                    seconds += clock.monotonic() - asked_at
                    if page is None:
                        break
                    self._count_read(count_points(page, after=reached))
                    reached = last_key(page)
                    try:
                        yield page
                    except GeneratorExit:  # The client has all that it wants.
                        break
        self._durations[RequestKind.READ].observe(seconds)

    def _count_read(self, points: int) -> None:
        self._read.inc(points)
        self._load.count_points(read=points)

    def time_storage_call(self, method: str, seconds: float) -> None:
        self._storage_calls.labels(method).observe(seconds)

    # --- Refusals

    @contextmanager
    def admitting(self, database: str) -> Iterator[None]:
        """Counts a write that is refused before it is written, such as one that cannot be parsed."""
        try:
            yield
        except errors.EtcdMetaError as error:
            if not self._is_counted(error):
                self._count_refusal(RequestKind.WRITE, error)
            raise

    def count_error_answer(self, path: str, error: errors.EtcdMetaError) -> None:
        """For each error that the port sends to a client. Call this only on the node's event loop."""
        # The node knows nothing of the author's routes, so it recognises only InfluxDB's paths for writes.
        kind = RequestKind.WRITE if path in (WRITE_PATH, WRITE_V2_PATH) else RequestKind.OTHER
        if is_busy(error):
            self._busy_answers.count(error)
        if not self._is_counted(error):
            self._count_refusal(kind, error)

    @contextmanager
    def _counting_failure(self, kind: RequestKind) -> Iterator[None]:
        try:
            yield
        except errors.EtcdMetaError as error:
            self._count_refusal(kind, error)
            raise

    def _count_refusal(self, kind: RequestKind, error: errors.EtcdMetaError) -> None:
        self._counted.add(error)
        self._refusals.labels(kind, _name_reason(error)).inc()
        if kind is RequestKind.WRITE:
            self._load.count_write(is_refused=is_busy(error))

    def _is_counted(self, error: BaseException) -> bool:
        """A route may have replaced the error that was counted by one with better advice."""
        earlier = error.__context__
        return error in self._counted or (earlier is not None and self._is_counted(earlier))


def _name_reason(error: errors.EtcdMetaError) -> str:
    if is_busy(error):
        return _BUSY
    if isinstance(error, errors.NotAcknowledged) and error.failures:
        _, error = error.failures[0]
    return next((reason for kind, reason in _REASONS.items() if isinstance(error, kind)), _OTHER_REASON)
