"""Connects the operations of `etcdmeta.admin` to the terminal."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager

from etcdmeta.admin.operator import AgentTls, Operator
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.plan_progress import PlanProgress


def agent_tls(session: CliSession) -> AgentTls:
    return AgentTls(*map(session.settings.get, ("cacert", "cert", "key")))


class CliOperator(Operator):
    """Prints on stderr, and keeps to ``--timeout``."""

    def __init__(self, session: CliSession) -> None:
        super().__init__(session.store())
        self.tls = agent_tls(session)
        self._session = session
        self._tenths: dict[int, int] = {}

    def seconds_left(self) -> float | None:
        return self._session.remaining_seconds()

    def watch_snapshots(self) -> Iterator[Snapshot]:
        return self._session.watch_snapshots()

    def note(self, text: str) -> None:
        self._session.note(text)

    def warn(self, text: str) -> None:
        self._session.note(text, level="warning")

    def working(self, label: str) -> AbstractContextManager[object]:
        return self._session.show_progress(label)

    def show_progress(self, progress: PlanProgress, with_estimate: str) -> None:
        """On a terminal, one line is updated in place. Otherwise a new line is printed after each 10 %."""
        tenths = 10 * progress.settled_count // max(1, progress.plan.moves)
        if self._session.status_line.enabled:
            self._session.status_line.draw(with_estimate)
        elif self._tenths.get(progress.plan.id) != tenths:
            self._tenths[progress.plan.id] = tenths
            self.note(with_estimate)
