"""`NodeMetrics`: adds reads of rows, the intake and the author's routes to what each kind of node measures."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import aclosing, contextmanager

from aiohttp import web
from prometheus_client import CollectorRegistry, Counter

from etcdmeta import clock
from etcdmeta.agent.http.write_v2 import WRITE_PATH, WRITE_V2_PATH
from etcdmeta.dataplane.client_requests import find_request_of_route
from etcdmeta.dataplane.traffic.failing_requests import FailingRequests
from etcdmeta.dataplane.traffic.failure_log import Operation
from etcdmeta.dataplane.traffic.load_meter import LoadMeter
from etcdmeta.dataplane.traffic.metrics import RequestKind, RequestMetrics
from etcdmeta.node.asking.intake import take_admission_time
from etcdmeta.node.data.batches import count_points, last_key
from etcdmeta.node.data.streams import Pages
from etcdmeta.node.wire.busy_answers import BusyAnswers
from etcdmeta.store import MetaStore


class NodeMetrics(RequestMetrics):
    """The metrics of a `DatabaseNode`."""

    def __init__(
        self, registry: CollectorRegistry, load: LoadMeter, failing: FailingRequests, get_store: Callable[[], MetaStore]
    ) -> None:
        super().__init__(registry, load, failing, get_store)
        self._busy_answers = BusyAnswers(registry)
        self._read = Counter("etcdmeta_points_read", "Points that reads have returned to clients.", registry=registry)

    # --- Calls of the node

    def _find_start_of_write(self) -> float:
        """The duration includes the time in the intake, because the client waits for that too."""
        admitted_at = take_admission_time()
        return clock.monotonic() if admitted_at is None else admitted_at

    async def reading(self, database: str, pages: Pages) -> Pages:
        """Passes the pages on. The duration leaves out the time that the client takes between them.

        The caller notes a failure, because a read can also fail before the first page, or while a page is converted.
        """
        seconds, reached = 0.0, None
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
        self._note_success(Operation.READS, database)
        self._durations[RequestKind.READ].observe(seconds)

    def _count_read(self, points: int) -> None:
        self._read.inc(points)
        self._load.count_points(read=points)

    @contextmanager
    def deleting(self, database: str) -> Iterator[None]:
        with self.noting_failure(Operation.DELETIONS, database):
            yield
        self._note_success(Operation.DELETIONS, database)

    # --- Failures in routes

    @contextmanager
    def admitting(self, database: str) -> Iterator[None]:
        """Counts a write that fails before it is written, such as one that cannot be parsed."""
        try:
            yield
        except (web.HTTPException, ConnectionError):
            raise  # Only the port can tell whether these are failures, and whose.
        except Exception as error:
            self._record_failure(find_request_of_route(error), Operation.WRITES, database, error)
            raise

    def count_error_answer(self, path: str, error: BaseException) -> None:
        """For each request of a client that fails at the port. Call this only on the node's event loop."""
        # The node knows nothing of the author's routes, so it recognises only InfluxDB's paths for writes.
        operation = Operation.WRITES if path in (WRITE_PATH, WRITE_V2_PATH) else Operation.OTHER
        self._busy_answers.count(error)
        self._record_failure(find_request_of_route(error), operation, "", error)
