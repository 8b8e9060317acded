"""`ProblemRecorder`: the part of the service ``downtime`` that records when lasting problems begin and end.

The ledger is its only state in etcd. So no cache holds anything for it, and after a restore or a pruning it continues
with what the history really shows.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import reduce
from typing import NamedTuple

from etcdmeta.commands.problem import (
    MAX_CAUSE_BYTES,
    MAX_NAME_BYTES,
    MAX_NODES,
    MAX_OTHER_IDS,
    RecordProblem,
    find_recorded_problem,
)
from etcdmeta.errors import OperationIdInvalid
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import FLAPPING_COUNT
from etcdmeta.model.job_nodes import list_holders
from etcdmeta.model.jobs import JobRuns
from etcdmeta.model.lasting_problems import ClusterProblems, Problem, ProblemKey
from etcdmeta.model.names import MAX_NAMED
from etcdmeta.model.problem_periods import ProblemPeriod, ProblemPeriods, join_problems
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.quoting import fit_text
from etcdmeta.services.base import PassContext
from etcdmeta.services.election import READ_TIMEOUT_SECONDS
from etcdmeta.services.job_runs import read_stored_jobs
from etcdmeta.store import MetaStore
from etcdmeta.store.operations import make_operation_id

_ENTRIES_PER_COMMIT = 25
_LEDGER_TIMEOUT_SECONDS = 60.0


class _Batch(NamedTuple):
    """The commands of one commit. They keep their operation id, so that a repetition records nothing twice."""

    operation_id: str
    commands: Sequence[RecordProblem]


class ProblemRecorder:
    """Records the problems during one leadership in one epoch. Its creation reads the ledger, and raises `Unavailable`.

    ``interval``: the seconds between two passes.
    """

    def __init__(self, store: MetaStore, interval: float) -> None:
        self._store = store
        self._interval = interval
        self._periods = ProblemPeriods(_read_open_periods(store))
        self._unsent: deque[_Batch] = deque()
        self._last_news_at = 0

    def run(self, context: PassContext) -> list[str]:
        """Finds the problems, commits the beginnings and ends that are due, and returns their summaries."""
        snapshot, now = self._store.latest(), context.clock.now()
        found = ClusterProblems(snapshot, self._read_job_runs(snapshot), now)
        self._periods.observe(found.find_present(), found.has_ended, now)
        if snapshot.cluster is None or snapshot.cluster.read_only:
            return []
        if not self._unsent and self._are_news_due(snapshot, now):
            self._collect_news(now)
        summaries = []
        while self._unsent:
            batch = self._unsent[0]
            fence = context.require_fence()
            try:
                outcomes = self._store.execute_all(batch.commands, fence=fence, operation_id=batch.operation_id)
            except OperationIdInvalid:  # The clocks were far ahead. Only the ledger knows whether it has the batch.
                self._periods = ProblemPeriods(_read_open_periods(self._store))
                self._unsent.clear()
                break
            summaries += [outcome.summary for outcome in outcomes]
            self._unsent.popleft()
        return summaries

    def _read_job_runs(self, snapshot: Snapshot) -> Mapping[str, JobRuns]:
        if not any(list_holders(snapshot)):
            return {}
        return read_stored_jobs(self._store, time.monotonic() + READ_TIMEOUT_SECONDS).runs

    def _are_news_due(self, snapshot: Snapshot, now: int) -> bool:
        """Whether enough time has passed since the last entries.

        Among many nodes, each pass may find changes. Those of several passes then share their entries.
        """
        pause = ClusterSize.of_members(snapshot).report_period(self._interval) - self._interval
        return abs(now - self._last_news_at) >= pause * SECOND

    def _collect_news(self, now: int) -> None:
        commands = list(_make_commands(self._periods.take_news(now)))
        for start in range(0, len(commands), _ENTRIES_PER_COMMIT):
            operation_id = make_operation_id(self._store.internal.clock.now())
            self._unsent.append(_Batch(operation_id, commands[start : start + _ENTRIES_PER_COMMIT]))
        if commands:
            self._last_news_at = now


def _make_commands(news: Iterable[ProblemPeriod]) -> Iterator[RecordProblem]:
    """Yields the commands that record these beginnings and ends.

    A few nodes with the same change get an entry each, with their own times and causes. More of them share one.
    """
    alike = defaultdict[tuple[ProblemKey, bool, bool], list[ProblemPeriod]](list)
    for period in sorted(news, key=lambda period: (period.until or period.problem.since, period.problem.key)):
        alike[period.problem.key._replace(node_id=0), bool(period.until), period.is_flapping].append(period)
    for periods in alike.values():
        size = 1 if len(periods) <= MAX_NAMED else MAX_NODES
        for start in range(0, len(periods), size):
            yield _make_command(periods[start : start + size])


def _make_command(periods: Sequence[ProblemPeriod]) -> RecordProblem:
    """One entry for these periods, from the first beginning to the last end, with the cause of the first one."""
    problems = [period.problem for period in periods]
    joined = reduce(join_problems, problems)
    return RecordProblem(
        kind=fit_text(joined.key.kind, MAX_NAME_BYTES),
        since=min(problem.since for problem in problems),
        until=max(period.until for period in periods) or None,
        node_ids=sorted(problem.key.node_id for problem in problems if problem.key.node_id),
        job=fit_text(joined.key.job, MAX_NAME_BYTES),
        database_id=joined.key.database_id,
        other_node_ids=sorted(joined.other_node_ids)[:MAX_OTHER_IDS],
        database_ids=sorted(joined.database_ids)[:MAX_OTHER_IDS],
        cause=fit_text(joined.cause, MAX_CAUSE_BYTES),
        times=max(period.times for period in periods),
        is_flapping=periods[0].is_flapping,
    )


def _read_open_periods(store: MetaStore) -> list[ProblemPeriod]:
    """The periods whose beginnings the ledger has, but not their ends."""
    periods: dict[ProblemKey, ProblemPeriod] = {}
    for entry in store.history(limit=None, commands=[RecordProblem.NAME], timeout=_LEDGER_TIMEOUT_SECONDS):
        if recorded := find_recorded_problem(entry.command, entry.result):
            periods |= {period.problem.key: period for period in _list_periods(recorded)}
    return [period for period in periods.values() if not period.until]


def _list_periods(recorded: RecordProblem) -> Iterator[ProblemPeriod]:
    for node_id in recorded.node_ids or [0]:
        problem = Problem(
            ProblemKey(recorded.kind, node_id, recorded.job, recorded.database_id),
            recorded.since,
            recorded.cause,
            frozenset(recorded.other_node_ids),
            frozenset(recorded.database_ids),
        )
        streak = FLAPPING_COUNT if recorded.is_flapping else 1
        yield ProblemPeriod(problem, recorded.until or 0, recorded.times, streak, is_recorded=True)
