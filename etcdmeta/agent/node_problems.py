"""`NodeProblems`: collects what a node cannot do. The heartbeat publishes it."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from etcdmeta.model.entities import NodeProblem, NodeProblemKind
from etcdmeta.model.node_problems import CAUSES_OF_FAILURES, select_reported
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.node_problems import ReportedProblem
from etcdmeta.store import MetaStore
from etcdmeta.supervision import Supervisor

log = logging.getLogger("etcdmeta.agent")

_MAX_DETAIL_LENGTH = 300

ProblemSource = Callable[[], Iterable[NodeProblem]]
"""Returns the problems of now, without ``since``. It runs in the heartbeat's thread, and must not wait."""


class _LoggedProblem(NamedTuple):
    """What the log has last said about a problem. ``subject``: the nodes, databases or work that it concerns."""

    subject: object
    words: str


class NodeProblems:
    """Asks its sources each time, so no problem needs to be withdrawn. Each kind has one source.

    ``supervisor``: that of the agent's tasks.
    """

    def __init__(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        self._sources: tuple[ProblemSource, ...] = ()
        self._began_at: dict[str, int] = {}
        self._logged: dict[str, _LoggedProblem] = {}

    def add_source(self, source: ProblemSource) -> None:
        self._sources = (*self._sources, source)

    def can_requests_hang(self) -> bool:
        """As of the latest report. Any thread may call this."""
        return any(kind in self._began_at for kind in CAUSES_OF_FAILURES)

    def make_report(self, store: MetaStore, node_id: int) -> tuple[NodeProblem, ...]:
        """For the next liveness record. Logs each problem that begins, changes or ends. For one thread only."""
        found = [*self._ask_sources(), *find_failing_work([self._supervisor, store.internal.supervisor])]
        snapshot = store.latest()
        self._note_changes(snapshot, node_id, found, store.internal.clock.now())
        return select_reported(snapshot, node_id, map(self._complete, found))

    def _ask_sources(self) -> Iterator[NodeProblem]:
        for source in self._sources:
            try:
                yield from source()
            except Exception as error:  # noqa: BLE001 - the node must stay live, and report this, too
                self._supervisor.note_failure("looking for the node's problems", error)

    def _note_changes(self, snapshot: Snapshot, node_id: int, found: list[NodeProblem], now: int) -> None:
        for kind in sorted(self._began_at.keys() - {problem.kind for problem in found}):
            del self._began_at[kind]
            if (logged := self._logged.pop(kind, None)) is not None:
                log.warning("this problem has ended: %s", logged.words)
        for problem in found:
            self._began_at.setdefault(problem.kind, now)
            self._log_if_new(snapshot, node_id, problem)

    def _log_if_new(self, snapshot: Snapshot, node_id: int, problem: NodeProblem) -> None:
        last, subject = self._logged.get(problem.kind), _find_subject(problem)
        if last is not None and last.subject == subject:
            return
        words = ReportedProblem.of(snapshot, {node_id: self._complete(problem)}).describe()
        self._logged[problem.kind] = _LoggedProblem(subject, words)
        log.warning("%s", words if last is None else f"this problem has changed: {words}")

    def _complete(self, problem: NodeProblem) -> NodeProblem:
        # Text that cannot be encoded, or too much of it, would keep the heartbeat from writing its record.
        detail = "".join(letter if letter.isprintable() else " " for letter in problem.detail[:_MAX_DETAIL_LENGTH])
        return problem.model_copy(update={"detail": detail, "since": self._began_at[problem.kind]})


def _find_subject(problem: NodeProblem) -> object:
    """Returns what the problem concerns: its background work, or its nodes and databases.

    For most kinds, the detail is left out. It is a cause, which can change with each failure.
    """
    if problem.kind == NodeProblemKind.WORK_FAILS:
        return problem.detail
    return problem.node_ids, problem.database_ids


def find_failing_work(supervisors: Iterable[Supervisor]) -> Iterator[NodeProblem]:
    failing = sorted(work for supervisor in supervisors for work in supervisor.list_failing())
    if failing:
        detail = ", ".join(f"{work.name} ({work.cause})" for work in failing)
        yield NodeProblem(kind=NodeProblemKind.WORK_FAILS, detail=detail)
