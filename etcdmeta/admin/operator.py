"""`Operator`: whoever runs an operation, and is told how it goes."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

from etcdmeta.admin.hints import add_cluster
from etcdmeta.consensus.base import DelegatingStrategy
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.plan_progress import PlanProgress
from etcdmeta.seconds import check_optional_seconds
from etcdmeta.store import MetaStore
from etcdmeta.store.reading import watch_snapshots

log = logging.getLogger("etcdmeta.admin")

ASK_SECONDS = 5.0
"""How long an agent or a member of etcd may take to answer a question."""

OnProgress = Callable[[PlanProgress], object]


class AgentTls(NamedTuple):
    """PEM files for asking agents. If any is given, TLS is used."""

    ca: str | None = None
    cert: str | None = None
    key: str | None = None


class Operator:
    """One call of a program: notes go to the log. The command line has a subclass, which prints them."""

    tls = AgentTls()

    def __init__(self, store: MetaStore, timeout: float | None = None, on_progress: OnProgress | None = None) -> None:
        check_optional_seconds(timeout)
        self.store = store
        self._deadline = None if timeout is None else time.monotonic() + timeout
        self._on_progress = on_progress
        self._shown: tuple[int, str] | None = None

    def seconds_left(self) -> float | None:
        """None if there is no timeout."""
        return None if self._deadline is None else max(0.0, self._deadline - time.monotonic())

    def at_most(self, seconds: float) -> float:
        left = self.seconds_left()
        return seconds if left is None else min(seconds, left)

    def watch_snapshots(self) -> Iterator[Snapshot]:
        return watch_snapshots(self.store, lambda: self.at_most(math.inf))

    def note(self, text: str) -> None:
        log.info("%s", add_cluster(text, self.store))

    def warn(self, text: str) -> None:
        log.warning("%s", add_cluster(text, self.store))

    def working(self, _label: str) -> AbstractContextManager[object]:
        """Around a step that can take long."""
        return nullcontext()

    def show_progress(self, progress: PlanProgress, _with_estimate: str) -> None:
        shown = progress.plan.id, progress.describe()
        if self._on_progress is not None and shown != self._shown:
            self._on_progress(progress)
        self._shown = shown


def uses_agents(store: MetaStore) -> bool:
    """Whether the store reaches etcd only through agents."""
    return isinstance(store.strategy, DelegatingStrategy)
