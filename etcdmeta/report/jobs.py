"""The builder's jobs of a cluster, as items and warnings. They need no running node."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from etcdmeta.errors import EtcdMetaError, PermissionDenied, RecordUnreadable
from etcdmeta.model.durations import SECOND, Duration
from etcdmeta.model.health import format_seconds
from etcdmeta.model.job_nodes import JobHolder, list_holders, list_liveness
from etcdmeta.model.jobs import SUSPICIOUS_UNENDED_RUNS, JobRecord, JobRuns, count_unended_run
from etcdmeta.model.names import name_nodes
from etcdmeta.model.states import NodeState
from etcdmeta.quoting import quote_text
from etcdmeta.report.advice import Advice
from etcdmeta.report.items import GoDuration, Id, Item, OptionalId, OptionalText, OptionalTime
from etcdmeta.report.listing import RED, Column, Listing, problem_column
from etcdmeta.report.text import format_time_to_second
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.verdicts import Trouble
from etcdmeta.services.job_runs import StoredJobs, read_stored_jobs

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.store import MetaStore

_MAX_JOBS_IN_HEALTH = 5


class JobState(StrEnum):
    """The first that applies is shown."""

    PAUSED = "paused"
    OVERDUE = "overdue"
    UNKNOWN = "unknown"
    CRASHING = "crashing"
    FAILING = "failing"
    NO_LEADER = "no leader"
    RUNNING = "running"
    WAITING = "waiting"


class ClusterJobItem(Item, kind="JobList", plural="jobs"):
    """A job that the programs of the nodes have added.

    - ``state``: paused, overdue, unknown, crashing, failing, no leader, running or waiting. It is unknown if etcd does
      not show the runs. The fields from ``interval`` on are then null.
    - ``leader``: such as ``n2``. ``nodeIds``: the running nodes that have the job.
    - ``problems``: what needs attention, in words.
    - ``overdueSince``: the start of a run that has lasted longer than a minute, and than the interval.
    - ``running``: whether a run is in progress, in any state.
    - ``nextRun``: null during a run, and while the job is paused or has no leader.
    - ``failuresInARow``: the runs that have raised an error since the last success. ``error``, ``failedNodeId``: of the
      latest one.
    - ``unendedRuns``: the runs in a row that never ended, because their process did.

    A job with an interval below 10 s counts as running between its runs, and its results can be 10 s old.
    """

    name: str
    state: str
    leader: OptionalText
    node_ids: tuple[Id, ...]
    problems: tuple[str, ...]
    paused_at: OptionalTime
    reason: OptionalText
    overdue_since: OptionalTime
    interval: GoDuration | None = None
    interval_ns: int | None = None
    running: bool | None = None
    last_success: OptionalTime = None
    next_run: OptionalTime = None
    failures_in_a_row: int | None = None
    error: OptionalText = None
    failed_node_id: OptionalId = None
    unended_runs: int | None = None


@dataclass(frozen=True, slots=True)
class JobFacts:
    """``runs``: None if they are unknown. ``leader``: empty for none, or if that is unknown, too."""

    record: JobRecord
    holders: Sequence[JobHolder]
    leader: str
    runs: JobRuns | None
    is_record_unreadable: bool = False

    @property
    def name(self) -> str:
        return self.record.name

    @property
    def overdue(self) -> list[JobHolder]:
        """A run can also hang on a node that has lost the job."""
        return [holder for holder in self.holders if holder.report.overdue_since]

    @property
    def state(self) -> JobState:
        if self.record.paused_at:
            return JobState.PAUSED
        if self.overdue:
            return JobState.OVERDUE
        if self.runs is None:
            return JobState.UNKNOWN
        if self.runs.unended_runs >= SUSPICIOUS_UNENDED_RUNS:
            return JobState.CRASHING
        if self.runs.failures:
            return JobState.FAILING
        if not self.leader:
            return JobState.NO_LEADER
        return JobState.RUNNING if self.is_running else JobState.WAITING

    @property
    def is_running(self) -> bool:
        return self.runs is not None and bool(self.runs.running_since)

    @property
    def next_run_at(self) -> int:
        if self.runs is None or self.is_running or self.record.paused_at or not self.leader:
            return 0
        return self.runs.next_run_at

    @property
    def may_be_obsolete(self) -> bool:
        """Whether only a node that is down may have it. Crashes still count until a resumption, as a likely cause."""
        if self.holders or self.leader or self.runs is None or self.record.paused_at:
            return False
        return self.state is not JobState.CRASHING or self.record.resumed_at != self.runs.resumed_at

    def describe_problems(self) -> Iterator[str]:
        """Each phrase continues "the job NAME"."""
        if self.is_record_unreadable:
            yield "does not run, because the record of its pause cannot be decoded"
        if self.record.paused_at:
            reason = f": {quote_text(self.record.reason)}" if self.record.reason else ""
            yield f"has been paused since {format_time_to_second(self.record.paused_at)}{reason}"
        if self.record.paused_at and self.is_running:
            yield f"still has a run in progress on {self.leader}"
        for holder in self.overdue:
            began = format_time_to_second(holder.report.overdue_since)
            yield f"may hang: its run on n{holder.node_id} began at {began}, and has not ended"
        runs = self.runs or JobRuns()
        if runs.unended_runs >= SUSPICIOUS_UNENDED_RUNS:
            yield (
                f"may crash its nodes: {runs.unended_runs} runs in a row never ended, because a node died meanwhile, "
                f"last n{runs.unended_node}"
            )
        if runs.failures:
            count = "once," if runs.failures == 1 else f"{runs.failures} times in a row, last"
            yield f"has failed {count} on n{runs.failed_node}: {quote_text(runs.error)}"

    def advise(self) -> Iterator[Advice]:
        resume = f"etcdmeta job resume {self.name}"
        if self.overdue:
            nodes = name_nodes(holder.node_id for holder in self.overdue)
            yield Advice(remark=f"If the run of {self.name} hangs, restart {nodes}.")
        if self.state is JobState.PAUSED:
            yield Advice(resume, "when it may run again")
        elif self.state is JobState.CRASHING:
            yield Advice(f"etcdmeta job pause {self.name}", "if it is the cause")
        elif self.state is JobState.FAILING:
            yield Advice(resume, "tries again now; the node's log has the cause")


@dataclass(frozen=True, slots=True)
class ClusterJobs:
    """``unread``: why the runs and the leaders are unknown; None if they are known."""

    jobs: Sequence[JobFacts]
    unread: EtcdMetaError | None

    def describe_gaps(self) -> Iterator[str]:
        """Why jobs may be missing."""
        if self.unread is not None:
            yield describe_unread(self.unread)


def describe_unread(error: EtcdMetaError) -> str:
    if isinstance(error, PermissionDenied):
        remedy = "`etcdmeta cluster init --print-roles` prints what a reader needs"
        return TroubleKind.UNCHECKED.wording.format(f"the runs of jobs, which this user may not read; {remedy}")
    return TroubleKind.UNCHECKED.wording.format(f"the runs of jobs: {error.message}")


def read_jobs(store: MetaStore, snapshot: Snapshot, deadline: float) -> ClusterJobs:
    """If etcd does not show the runs, the result still has what the snapshot knows."""
    try:
        stored, unread = read_stored_jobs(store, deadline), None
    except EtcdMetaError as error:
        stored, unread = StoredJobs({}, {}), error
    holders = defaultdict[str, list[JobHolder]](list)
    for holder in list_holders(snapshot):
        holders[holder.report.name].append(holder)
    paused = [name for name, _ in snapshot.tables.jobs.items() if snapshot.job_record(name).paused_at]
    # Runs alone do not keep a job in the list after it was removed from the nodes' program.
    stranded = [name for name, runs in stored.runs.items() if _is_silent(snapshot, runs.node_id)]
    names = sorted({*holders, *paused, *stranded, *stored.locks})
    jobs = [_collect_facts(snapshot, name, holders[name], None if unread else stored) for name in names]
    return ClusterJobs(jobs, unread)


def _is_silent(snapshot: Snapshot, node_id: int) -> bool:
    node = snapshot.find_node(node_id)
    return node is not None and node.state != NodeState.REMOVED and snapshot.liveness(node_id) is None


def _collect_facts(snapshot: Snapshot, name: str, holders: Sequence[JobHolder], stored: StoredJobs | None) -> JobFacts:
    try:
        record = snapshot.job_record(name)
    except RecordUnreadable:
        return JobFacts(JobRecord(name=name), holders, leader="", runs=None, is_record_unreadable=True)
    if stored is None:
        return JobFacts(record, holders, leader="", runs=None)
    runs, lock = stored.runs.get(name, JobRuns()), stored.locks.get(name)
    if lock is None:
        return JobFacts(record, holders, "", count_unended_run(runs))
    if lock.election == runs.election:
        return JobFacts(record, holders, f"n{runs.node_id}", runs)
    # This leader has not stored anything yet.
    node = next((each for each in list_liveness(snapshot) if lock.holder == f"agent {each.agent_address}"), None)
    leader = lock.holder if node is None else f"n{node.node_id}"
    return JobFacts(record, holders, leader, count_unended_run(runs))


def find_job_troubles(found: ClusterJobs) -> Iterator[Trouble]:
    """Whoever has paused a job knows of its failures. A run that hangs still needs a restart."""
    troubled = [job for job in found.jobs if any(job.describe_problems()) and not job.may_be_obsolete]
    fails = {job.name: job.state is not JobState.PAUSED or bool(job.overdue) for job in troubled}
    troubled.sort(key=lambda job: not fails[job.name])
    for number, job in enumerate(troubled[: _MAX_JOBS_IN_HEALTH + 1]):
        kind = TroubleKind.JOB_FAILS if fails[job.name] else TroubleKind.JOB_PAUSED
        if number == _MAX_JOBS_IN_HEALTH:
            yield Trouble(kind, f"further jobs need attention: {len(troubled) - number}; see `etcdmeta job list`")
        else:
            yield from (Trouble.of(kind, job.name, problem, steps=job.advise) for problem in job.describe_problems())
    if found.jobs and found.unread is not None:
        yield Trouble(TroubleKind.UNCHECKED, describe_unread(found.unread), [Advice("etcdmeta job list", "asks again")])


def make_job_item(job: JobFacts) -> ClusterJobItem:
    runs = job.runs
    problems = list(job.describe_problems())
    if runs is not None and 0 < runs.unended_runs < SUSPICIOUS_UNENDED_RUNS:
        problems.append(f"was running on n{runs.unended_node} when that node died")
    item = ClusterJobItem(
        name=job.name,
        state=job.state,
        leader=job.leader,
        node_ids=tuple(holder.node_id for holder in job.holders),
        problems=tuple(problems),
        paused_at=job.record.paused_at,
        reason=job.record.reason,
        overdue_since=min((holder.report.overdue_since for holder in job.overdue), default=None),
    )
    if runs is None:
        return item
    return ClusterJobItem.of(
        item,
        interval=Duration(runs.interval) if runs.interval else None,
        interval_ns=runs.interval or None,
        running=job.is_running,
        last_success=runs.succeeded_at,
        next_run=job.next_run_at,
        failures_in_a_row=runs.failures,
        error=runs.error,
        failed_node_id=runs.failed_node,
        unended_runs=runs.unended_runs,
    )


def make_job_listing(found: ClusterJobs, now: int) -> Listing[ClusterJobItem]:
    def format_leader(item: ClusterJobItem) -> str:
        return item.leader or ("?" if item.failures_in_a_row is None else "none")

    def format_last_success(item: ClusterJobItem) -> str:
        if item.failures_in_a_row is None:
            return "?"
        return "-" if item.last_success is None else f"{format_seconds((now - item.last_success) / SECOND)} ago"

    def format_next_run(item: ClusterJobItem) -> str:
        if item.running:
            return "now"
        if item.next_run is None:
            return "?" if item.state == JobState.UNKNOWN else "-"
        return f"in {format_seconds((item.next_run - now) / SECOND)}"

    def style_state(item: ClusterJobItem) -> str:
        return "" if item.state in (JobState.RUNNING, JobState.WAITING) else RED

    return Listing(
        ClusterJobItem,
        [make_job_item(job) for job in found.jobs],
        columns=(
            Column("JOB", lambda item: item.name),
            Column("STATE", lambda item: item.state, style=style_state),
            Column("LEADER", format_leader),
            Column("INTERVAL", lambda item: str(item.interval or "?"), drop_priority=1),
            Column("LAST SUCCESS", format_last_success),
            Column("NEXT RUN", format_next_run),
            problem_column(lambda item: "; ".join(item.problems), has_advice=False),
            Column("NODES", lambda item: name_nodes(item.node_ids) or None, wide=True),
        ),
        warnings=list(found.describe_gaps()),
    )
