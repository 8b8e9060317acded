"""Finds the problems whose beginnings and ends the history records ("Problems in the ledger" in schemas/README.md)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from enum import StrEnum
from typing import Final, NamedTuple

from etcdmeta.model.clocks import find_clock_offsets
from etcdmeta.model.disks import DiskLevel, level_of
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import Liveness, NodeProblem, NodeProblemKind
from etcdmeta.model.health import ShardStatusBuilder, format_seconds
from etcdmeta.model.job_nodes import list_holders, list_liveness
from etcdmeta.model.jobs import SUSPICIOUS_UNENDED_RUNS, JobRuns
from etcdmeta.model.load import is_busy
from etcdmeta.model.shard_index import nodes_of
from etcdmeta.model.shard_statuses import evaluate_statuses
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.model.unreachable import find_report

TIME_TO_REPORT: Final = 30 * SECOND
"""How long a node may take after its start to report again a problem that has never ended."""


class ProblemKind(StrEnum):
    """The kinds of lasting problems beside those of `StorageProblemKind` and `NodeProblemKind`."""

    DISK_FILLING = "disk-filling"
    BUSY = "busy"
    CLOCK_SKEW = "clock-skew"
    SHARDS_UNAVAILABLE = "shards-unavailable"
    JOB_FAILS = "job-fails"
    JOB_CRASHES = "job-crashes"
    JOB_OVERDUE = "job-overdue"


class ProblemKey(NamedTuple):
    """Identifies a problem.

    ``node_id`` is 0 for the failures of a job, which moves between nodes, and for shards without owners.
    ``database_id`` is 0 unless a node reports the problem for a database.
    """

    kind: str
    node_id: int = 0
    job: str = ""
    database_id: int = 0


class Problem(NamedTuple):
    """Something that is wrong now.

    - ``since``: by the clock of the node that reports it, 0 if unknown.
    - ``other_node_ids``: the nodes that cannot reach the node, or that have run the job.
    - ``database_ids``: the databases that it concerns, beside that of its key.
    """

    key: ProblemKey
    since: int = 0
    cause: str = ""
    other_node_ids: frozenset[int] = frozenset()
    database_ids: frozenset[int] = frozenset()


class ClusterProblems:
    """Finds the problems in a snapshot at the time ``now``. ``job_runs`` has the runs of each job by its name."""

    def __init__(self, snapshot: Snapshot, job_runs: Mapping[str, JobRuns], now: int) -> None:
        self._snapshot = snapshot
        self._job_runs = job_runs
        self._now = now
        self._held_jobs = {holder.report.name for holder in list_holders(snapshot)}

    def find_present(self) -> Iterator[Problem]:
        for liveness in list_liveness(self._snapshot):
            if self._is_member(liveness.node_id):
                yield from _find_own_problems(liveness)
        yield from self._find_unreachable_nodes()
        yield from self._find_clock_skew()
        yield from self._find_job_problems()
        yield from self._find_unavailable_shards()

    def has_ended(self, problem: Problem) -> bool:
        """Whether a problem that is not reported any more has ended. False while no node could report it."""
        key = problem.key
        if key.kind == ProblemKind.SHARDS_UNAVAILABLE:
            return True  # This needs no report.
        if key.job:
            return key.job in self._held_jobs or not any(self._is_silent(node.id) for node in self._snapshot.nodes())
        if key.kind == NodeProblemKind.UNREACHABLE and all(map(self._is_silent, problem.other_node_ids)):
            return False
        return not self._is_silent(key.node_id)

    def _is_member(self, node_id: int) -> bool:
        node = self._snapshot.find_node(node_id)
        return node is not None and node.state != NodeState.REMOVED

    def _is_silent(self, node_id: int) -> bool:
        """Whether the node is down, or has only just returned."""
        if not self._is_member(node_id):
            return False
        if self._snapshot.is_live(node_id) is False:
            return True
        liveness = self._snapshot.liveness(node_id)
        return liveness is not None and abs(self._now - liveness.since) < TIME_TO_REPORT

    def _find_unreachable_nodes(self) -> Iterator[Problem]:
        """Yields a problem for each node that another one cannot reach.

        Every report counts, because a cluster of two nodes, or an even partition, never gets a verdict.
        """
        snapshot = self._snapshot
        for node_id in filter(self._is_member, sorted(snapshot.tables.unreached_by)):
            reporters = snapshot.unreached_by(node_id)
            reports = list(filter(None, map(find_report, filter(None, map(snapshot.liveness, reporters)))))
            # A report about several nodes has the beginning and the cause of only one of them.
            exact = [report for report in reports if report.node_ids == (node_id,)]
            yield Problem(
                ProblemKey(NodeProblemKind.UNREACHABLE, node_id),
                since=min((report.since for report in exact), default=0),
                cause=exact[0].detail if exact else "",
                other_node_ids=frozenset(reporters),
            )

    def _find_clock_skew(self) -> Iterator[Problem]:
        for clock in find_clock_offsets(self._snapshot):
            direction = "ahead" if clock.offset > 0 else "behind"
            cause = f"{format_seconds(abs(clock.offset) / SECOND)} {direction}"
            yield Problem(ProblemKey(ProblemKind.CLOCK_SKEW, clock.node_id), cause=cause)

    def _find_job_problems(self) -> Iterator[Problem]:
        """Yields the jobs that fail, crash their nodes, or are overdue.

        The text of a job's error is left out: it may contain secrets, and the ledger goes into backups.
        """
        for name in sorted(self._held_jobs & self._job_runs.keys()):
            runs = self._job_runs[name]
            if runs.failures:
                key = ProblemKey(ProblemKind.JOB_FAILS, job=name)
                yield Problem(key, cause="the node's log has the error", other_node_ids=frozenset([runs.failed_node]))
            if runs.unended_runs >= SUSPICIOUS_UNENDED_RUNS:
                key = ProblemKey(ProblemKind.JOB_CRASHES, job=name)
                yield Problem(key, other_node_ids=frozenset([runs.unended_node]))
        for holder in list_holders(self._snapshot):
            if holder.report.overdue_since:
                key = ProblemKey(ProblemKind.JOB_OVERDUE, holder.node_id, holder.report.name)
                yield Problem(key, since=holder.report.overdue_since)

    def _find_unavailable_shards(self) -> Iterator[Problem]:
        """Yields a problem for each node that owns unavailable shards.

        With a single problem for all, one lost shard would hide the outages on other nodes.
        """
        snapshot = self._snapshot
        statuses = evaluate_statuses(snapshot, ShardStatusBuilder.of(snapshot, self._now))
        unavailable = statuses.of_kind(lambda status: not status.ready)
        databases_by_owner = defaultdict[int, set[int]](set)
        for database, policy in unavailable.count_by_policy():
            database_id = snapshot.database(database).id
            for _, patterns in unavailable.patterns_by_kind((database, policy)):
                for owner_id in {owner_id for pattern in patterns for owner_id in nodes_of(pattern) or [0]}:
                    databases_by_owner[owner_id].add(database_id)
        for owner_id, database_ids in databases_by_owner.items():
            yield Problem(ProblemKey(ProblemKind.SHARDS_UNAVAILABLE, owner_id), database_ids=frozenset(database_ids))


def _find_own_problems(liveness: Liveness) -> Iterator[Problem]:
    """The problems that a node reports about itself."""
    node_id = liveness.node_id
    for storage in liveness.storage_problems:
        yield Problem(ProblemKey(storage.kind, node_id), storage.since, storage.detail)
    for reported in liveness.problems:
        if reported.kind != NodeProblemKind.UNREACHABLE:
            yield from _split_by_database(node_id, reported)
    if level_of(liveness.disk) is DiskLevel.ABOVE_HIGH:
        yield Problem(ProblemKey(ProblemKind.DISK_FILLING, node_id))
    if liveness.load is not None and is_busy(liveness.load):
        yield Problem(ProblemKey(ProblemKind.BUSY, node_id), database_ids=frozenset(liveness.load.refused_database_ids))


def _split_by_database(node_id: int, reported: NodeProblem) -> Iterator[Problem]:
    """Yields a problem for each database in a report.

    With a single problem for all, a database that fails for days would hide the others.
    """
    if len(reported.database_ids) <= 1:
        key = ProblemKey(reported.kind, node_id, database_id=max(reported.database_ids, default=0))
        yield Problem(key, reported.since, reported.detail)
        return
    # The report has the beginning of whichever database has failed first, and the cause of the lowest id.
    for database_id in reported.database_ids:
        cause = reported.detail if database_id == min(reported.database_ids) else ""
        yield Problem(ProblemKey(reported.kind, node_id, database_id=database_id), cause=cause)
