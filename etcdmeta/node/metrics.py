"""`NodeMetrics`: adds reads of rows, the intake and the author's routes to what each kind of node measures."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import aclosing, contextmanager
from weakref import WeakSet

from prometheus_client import CollectorRegistry, Counter

from etcdmeta import clock, errors
from etcdmeta.agent.http.write_v2 import WRITE_PATH, WRITE_V2_PATH
from etcdmeta.dataplane.traffic.failing_requests import FailingRequests
from etcdmeta.dataplane.traffic.load_meter import LoadMeter
from etcdmeta.dataplane.traffic.metrics import RequestKind, RequestMetrics
from etcdmeta.dataplane.wire.encoding import is_busy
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
        self._counted: WeakSet[BaseException] = WeakSet()
        """An error on its way from a call of the node through `admitting` to the port must count only once."""

    # --- Calls of the node

    def _find_start_of_write(self) -> float:
        """The duration includes the time in the intake, because the client waits for that too."""
        admitted_at = take_admission_time()
        return clock.monotonic() if admitted_at is None else admitted_at

    async def reading(self, database: str, pages: Pages) -> Pages:
        """Passes the pages on. The duration leaves out the time that the client takes between them."""
        seconds, reached = 0.0, None
        with self._noting_outcome(RequestKind.READ, database):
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

    # --- Refusals

    @contextmanager
    def admitting(self, database: str) -> Iterator[None]:
        """Counts a write that is refused before it is written, such as one that cannot be parsed."""
        try:
            yield
        except errors.EtcdMetaError as error:
            if not self._is_counted(error):
                self._count_refusal(RequestKind.WRITE, error, database)
            raise

    def count_error_answer(self, path: str, error: errors.EtcdMetaError) -> None:
        """For each error that the port sends to a client. Call this only on the node's event loop."""
        # The node knows nothing of the author's routes, so it recognises only InfluxDB's paths for writes.
        kind = RequestKind.WRITE if path in (WRITE_PATH, WRITE_V2_PATH) else RequestKind.OTHER
        if is_busy(error):
            self._busy_answers.count(error)
        if not self._is_counted(error):
            self._count_refusal(kind, error)

    def _count_refusal(self, kind: RequestKind, error: errors.EtcdMetaError, database: str = "") -> None:
        self._counted.add(error)
        super()._count_refusal(kind, error, database)

    def _is_counted(self, error: BaseException) -> bool:
        """A route may have replaced the error that was counted by one with better advice."""
        earlier = error.__context__
        return error in self._counted or (earlier is not None and self._is_counted(earlier))
