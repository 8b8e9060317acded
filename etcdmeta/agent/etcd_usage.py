"""How full etcd is, for the metrics. It is read in the background: a scrape must succeed while etcd hangs."""

from __future__ import annotations

import math
import threading
import time
from contextlib import suppress
from typing import NamedTuple

from etcdmeta.errors import EtcdMetaError
from etcdmeta.report.compaction import read_kept_revisions
from etcdmeta.store import MemberStatus, MetaStore

INTERVAL_SECONDS = 60.0
"""For the kept revisions, which take about 20 reads."""
STATUS_INTERVAL_SECONDS = 5.0
"""The status has the alarms. Their alert must begin before those of their consequences would, and end with them."""
SCRAPE_WAIT_SECONDS = 0.5
_TIMEOUT_SECONDS = 20.0


class EtcdUsage(NamedTuple):
    """None is unknown."""

    member: MemberStatus | None = None
    revisions: range | None = None


class EtcdUsageProbe:
    """Asks etcd only while somebody reads the metrics. Thread-safe."""

    def __init__(self) -> None:
        self._usage = EtcdUsage()
        self._asked_at = -math.inf
        self._revisions_read_at = -math.inf
        self._thread: threading.Thread | None = None
        self._lock = threading.Lock()

    def read(self, store: MetaStore, *, is_brief: bool) -> EtcdUsage:
        """The latest answer. ``is_brief``: see `Strategy.status`."""
        with self._lock:
            is_asking = self._thread is not None and self._thread.is_alive()
            if not is_asking and time.monotonic() - self._asked_at >= STATUS_INTERVAL_SECONDS:
                self._asked_at = time.monotonic()
                self._thread = threading.Thread(
                    target=self._ask, args=(store, is_brief), name="etcdmeta-usage", daemon=True
                )
                self._thread.start()
                self._thread.join(SCRAPE_WAIT_SECONDS)
        return self._usage

    def _ask(self, store: MetaStore, is_brief: bool) -> None:
        deadline, member = time.monotonic() + _TIMEOUT_SECONDS, None
        with suppress(EtcdMetaError):
            # Only the member that the cache follows: one without a leader would answer too, and get the next commit.
            if endpoint := store.freshness().endpoint:
                member = store.strategy.status(endpoint, deadline=deadline, is_brief=is_brief)
        self._usage = self._usage._replace(member=member)
        if time.monotonic() - self._revisions_read_at >= INTERVAL_SECONDS:
            self._revisions_read_at = time.monotonic()
            self._usage = self._usage._replace(revisions=read_kept_revisions(store, deadline))
