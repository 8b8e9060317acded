"""`BusyAnswers`: shows an operator that a node refuses the writes of clients, which otherwise only they would see."""

from __future__ import annotations

import logging
import math

from prometheus_client import CollectorRegistry, Counter

from etcdmeta import clock
from etcdmeta.errors import EtcdMetaError

log = logging.getLogger("etcdmeta.node")

_LOG_INTERVAL_SECONDS = 60.0


class BusyAnswers:
    """Belongs to one event loop."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._counter = Counter("etcdmeta_busy_answers", "Requests of clients that got NODE_BUSY.", registry=registry)
        self._total = 0
        self._next_log_at = -math.inf

    def count(self, refusal: EtcdMetaError) -> None:
        self._counter.inc()
        self._total += 1
        if clock.monotonic() >= self._next_log_at:
            self._next_log_at = clock.monotonic() + _LOG_INTERVAL_SECONDS
            log.warning("too much load, writes are refused (%d since the start): %s", self._total, refusal.message)
