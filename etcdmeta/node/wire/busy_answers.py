"""`BusyAnswers`: shows an operator that a node refuses the requests of clients because of too much load."""

from __future__ import annotations

from prometheus_client import CollectorRegistry, Counter

from etcdmeta.dataplane.wire.encoding import is_busy


class BusyAnswers:
    """Counts the answers of the port that tell a client to pause."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._counter = Counter("etcdmeta_busy_answers", "Requests of clients that got NODE_BUSY.", registry=registry)

    def count(self, refusal: BaseException) -> None:
        """Counts the error if it tells the client to pause."""
        if is_busy(refusal):
            self._counter.inc()
