"""What the metrics know about etcd. It is read in the background: a scrape must succeed while etcd hangs."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Generic, NamedTuple, TypeVar

from etcdmeta.agent.sources import PEERS_ENDPOINT
from etcdmeta.errors import EtcdMetaError, Unavailable
from etcdmeta.report.compaction import read_kept_revisions
from etcdmeta.store import MemberStatus, MetaStore

T = TypeVar("T")

INTERVAL_SECONDS = 60.0
"""For the kept revisions, which take about 20 reads."""
STATUS_INTERVAL_SECONDS = 5.0
"""The status has the alarms. Their alert must begin before those of their consequences would, and end with them."""
SCRAPE_WAIT_SECONDS = 0.5
TIMEOUT_SECONDS = 20.0


class EtcdUsage(NamedTuple):
    """None is unknown. ``member``: the one that the cache follows. ``members``: all that were asked, by endpoint."""

    member: MemberStatus | None
    revisions: range | None
    members: Mapping[str, MemberStatus | Unavailable]


class _Question(Generic[T]):
    """Keeps the latest answer. Each question has a thread of its own, so one that hangs delays no other."""

    def __init__(self) -> None:
        self.answer: T | None = None
        self._asked_at = -math.inf
        self._thread: threading.Thread | None = None

    def repeat(self, ask: Callable[[float], T | None], interval: float) -> threading.Thread | None:
        """Returns the new thread, or None if it is too early. ``ask`` gets a deadline."""
        now = time.monotonic()
        if now - self._asked_at < interval or (self._thread is not None and self._thread.is_alive()):
            return None

        def run() -> None:
            self.answer = ask(now + TIMEOUT_SECONDS)

        self._asked_at, self._thread = now, threading.Thread(target=run, name="etcdmeta-usage", daemon=True)
        self._thread.start()
        return self._thread


class EtcdUsageProbe:
    """Asks etcd only while somebody reads the metrics. Thread-safe."""

    def __init__(self) -> None:
        self._revisions: _Question[range] = _Question()
        self._statuses: dict[str, _Question[MemberStatus | Unavailable]] = {}
        self._lock = threading.Lock()

    def read(self, store: MetaStore, *, is_brief: bool) -> EtcdUsage:
        """The latest answers. ``is_brief``: asks only the followed member, and leaves ``members`` empty."""
        followed = store.freshness().endpoint or ""
        endpoints = [each for each in store.strategy.endpoints if each != PEERS_ENDPOINT]
        asked = [endpoint for endpoint in endpoints if endpoint == followed or not is_brief]
        with self._lock:
            self._statuses = {endpoint: self._statuses.get(endpoint) or _Question() for endpoint in asked}
            threads = [self._revisions.repeat(partial(read_kept_revisions, store), INTERVAL_SECONDS)]
            for endpoint, status in self._statuses.items():
                threads.append(status.repeat(partial(_ask, store, endpoint, is_brief), STATUS_INTERVAL_SECONDS))
            until = time.monotonic() + SCRAPE_WAIT_SECONDS
            for thread in filter(None, threads):
                thread.join(until - time.monotonic())
            members = {endpoint: status.answer for endpoint, status in self._statuses.items() if status.answer}
        member = members.get(followed)
        return EtcdUsage(
            member if isinstance(member, MemberStatus) else None, self._revisions.answer, {} if is_brief else members
        )


def _ask(store: MetaStore, endpoint: str, is_brief: bool, deadline: float) -> MemberStatus | Unavailable | None:
    try:
        return store.strategy.status(endpoint, deadline=deadline, is_brief=is_brief)
    except Unavailable as error:
        return error
    except EtcdMetaError:  # A refused password, for example, says nothing about the member.
        return None
