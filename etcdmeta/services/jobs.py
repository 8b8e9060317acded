"""`JobService`: runs a builder's function like a service of the cluster.

A service trusts its own code: a typed error tells the runner what has happened, and any other one ends the service. A
job can raise anything, also errors of another store, and can even end its process. So this module finds out by itself
what a failure means, and stores for its successors when a run begins and ends ("Jobs" in schemas/README.md).
"""

from __future__ import annotations

import logging
import math
import random
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from etcdmeta.errors import EtcdMetaError, Fenced, Unavailable
from etcdmeta.model import jobs
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import JobReport
from etcdmeta.model.health import format_seconds
from etcdmeta.model.job_nodes import REST_AFTER_RESIGNING, Candidacy
from etcdmeta.model.jobs import JobRuns
from etcdmeta.model.names import pluralize
from etcdmeta.services.base import ClusterService, PassContext, PassInterrupted
from etcdmeta.services.election import is_still_held
from etcdmeta.services.failures import is_etcd_well, points_to_etcd
from etcdmeta.services.job_calls import StopSignal, call_to_end, describe_error
from etcdmeta.services.job_runs import SAVE_PERIOD_SECONDS, RunsWriter, read_runs
from etcdmeta.store import Fence, MetaStore

log = logging.getLogger(__name__)

_REPEAT_TRACEBACK_SECONDS = 600.0
_LOOK_SECONDS = 1.0
"""How often a leader that waits looks in its snapshot for a pause, or for a reason to resign."""
_LAST_SAVE_SECONDS = 1.0
"""It is part of a node's shutdown."""

PrepareRun = Callable[[Fence, threading.Event], Callable[[], object]]
"""Gets the fence of a run and its signal to stop. Takes the run's version, and returns the call of the function."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSettings:
    """The first three are those of a `Job`. All times are seconds.

    - ``takeover_wait``: between an election and the first run. No former holder's clock may be further ahead.
    - ``patience``: a run is overdue after this time, or after the interval if that is longer.
    """

    name: str
    interval: float
    from_last_success: bool
    takeover_wait: float
    patience: float


@dataclass(frozen=True, slots=True)
class _CurrentRun:
    """``began_at`` is the cluster's time, and ``overdue_at`` that of the monotonic clock."""

    context: PassContext
    began_at: int
    overdue_at: float


class JobService(ClusterService):
    """One job on one node. ``find_obstacle``: see `ClusterService.find_obstacle`."""

    is_job = True

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        settings: JobSettings,
        prepare_run: PrepareRun,
        find_obstacle: Callable[[], str],
    ) -> None:
        self.name = settings.name
        self.interval = settings.interval
        self._store = store
        self._node_id = node_id
        self._settings = settings
        self._prepare_run = prepare_run
        self._find_obstacle = find_obstacle
        self._now = store.internal.clock.now
        self._is_frequent = settings.interval < SAVE_PERIOD_SECONDS
        """Such a job counts as running between its runs, too, because that saves two writes for each of them."""
        self._runs = JobRuns()
        self._writer: RunsWriter | None = None
        """Exists from the first step as the leader to the last one."""
        self._current_run: _CurrentRun | None = None
        self._gave_up_at = 0
        # These three are times of the monotonic clock.
        self._first_run_at = self._due_at = math.inf
        self._may_resign_at = -math.inf
        self._logged_at: dict[str, float] = {}
        """When a traceback was last logged, by the name of the exception's class."""

    # --- For any thread

    def find_obstacle(self) -> str:
        return self._find_obstacle()

    def find_runs(self) -> JobRuns | None:
        return None if self._writer is None else self._runs

    def is_overdue(self) -> bool:
        return bool(self._find_overdue_start())

    def is_paused(self) -> bool:
        try:
            return bool(self._store.latest().job_record(self.name).paused_at)
        except EtcdMetaError:  # The leader's next step fails with this error, and reports it.
            return False

    def should_stand_back(self) -> bool:
        return self._view_candidates().has_better_node()

    def interrupt(self) -> None:
        """Stores that the node stops in order. Otherwise a run that outlasts the shutdown would count as a crash."""
        if (writer := self._writer) is None:
            return
        try:
            writer.clear_running(_LAST_SAVE_SECONDS)
        except EtcdMetaError as error:
            log.info("the next leader of %s may take this stop for a crash: %s", self.name, error.message)

    def make_report(self) -> JobReport:
        """For the node's liveness record."""
        run = self._current_run
        # Until a run from before the loss of the job has ended, this node does not compete.
        has_stray_run = run is not None and run.context.find_fence() is None
        return JobReport(
            name=self.name,
            can_run=not has_stray_run and not self.find_obstacle(),
            gave_up_at=self._gave_up_at,
            overdue_since=self._find_overdue_start(),
        )

    def _find_overdue_start(self) -> int:
        run = self._current_run
        return run.began_at if run is not None and time.monotonic() > run.overdue_at else 0

    def _view_candidates(self) -> Candidacy:
        return Candidacy(self._store.latest(), self.name, self._node_id, self._gave_up_at, self._now())

    def _must_make_way(self) -> bool:
        return time.monotonic() >= self._may_resign_at and self._view_candidates().must_make_way()

    # --- Between the runs

    def find_wait(self, context: PassContext) -> float:
        fence = context.require_fence()
        if self._writer is None or self._writer.fence != fence:
            self._take_over(fence)
        record = self._store.latest().job_record(self.name)
        if record.resumed_at != self._runs.resumed_at:
            self._schedule(jobs.after_resumption(self._runs, self._now(), record.resumed_at))
            self._save()
        if record.paused_at:  # The leader keeps its lock, so that a resumption needs no election.
            self._clear_running()
            self._save()
            return _LOOK_SECONDS
        self._resign_if_needed()
        self._save_result()
        return max(0.0, min(_LOOK_SECONDS, self._due_at - time.monotonic()))

    def end_leadership(self) -> None:
        writer, self._writer = self._writer, None
        self._clear_running()
        if writer is None:
            return
        try:
            writer.save(self._runs, _LAST_SAVE_SECONDS)
        except EtcdMetaError as error:
            log.info("the next leader may not learn how the last run of %s has ended: %s", self.name, error.message)

    def _take_over(self, fence: Fence) -> None:
        self._writer = None
        self._clear_running()
        self._store.read_consistent()
        found = read_runs(self._store, self.name)
        if (found.election, found.node_id) == (self._runs.election, self._node_id):
            found = self._runs  # This process has lost its lock before it could store all that it knows.
        runs = jobs.after_election(
            found,
            self._now(),
            interval=round(self.interval * SECOND),
            from_last_success=self._settings.from_last_success,
            jitter=random.random(),
        )
        self._first_run_at = time.monotonic() + self._settings.takeover_wait
        self._schedule(runs.model_copy(update={"election": fence.create_revision, "node_id": self._node_id}))
        self._writer = RunsWriter(self._store, self.name, fence)
        if runs.unended_runs >= jobs.SUSPICIOUS_UNENDED_RUNS:
            wait = format_seconds(self._due_at - time.monotonic())
            log.warning("%d runs of the job %s never ended; the next one is in %s", runs.unended_runs, self.name, wait)
        self._save()

    def _resign_if_needed(self) -> None:
        if time.monotonic() < self._may_resign_at:
            return
        candidacy = self._view_candidates()
        must_give_up = candidacy.must_give_up(self._runs)
        if not must_give_up and not candidacy.must_make_way():
            return
        self._may_resign_at = time.monotonic() + REST_AFTER_RESIGNING / SECOND
        if not is_etcd_well(self._store):  # A full etcd would elect nobody, not even this node again.
            return
        if must_give_up:
            self._gave_up_at = candidacy.now
            raise Fenced(f"this node resigns, because the job has failed {self._runs.failures} times in a row")
        raise Fenced("this node resigns, because it is drained or in maintenance")

    def _schedule(self, runs: JobRuns) -> None:
        """Sets when the next run is due. The monotonic clock measures the wait, so no change of the time affects it."""
        self._runs = runs
        self._due_at = max(self._first_run_at, time.monotonic() + (runs.next_run_at - self._now()) / SECOND)

    def _clear_running(self) -> None:
        self._runs = self._runs.model_copy(update={"running_since": 0})

    def _save(self) -> None:
        self._require_writer().save(self._runs)

    def _save_result(self) -> None:
        if self._is_frequent:
            self._require_writer().save_routinely(self._runs)
        else:
            self._save()

    def _require_writer(self) -> RunsWriter:
        if self._writer is None:
            raise self._make_loss()
        return self._writer

    # --- One run

    def run(self, context: PassContext) -> str:
        fence = self._require_writer().fence
        stopping = StopSignal(lambda: self._has_lost(context, fence) or self._must_interrupt())
        if self.find_obstacle():  # The runner has asked before the snapshot was proven to be current.
            raise self._make_loss()
        try:
            self._store_beginning()
            # The version comes first. If etcd still has the lock afterwards, the version is older than the election of
            # any successor, wherever this process is paused. The lease's time can stand still with a machine.
            call = self._prepare_run(fence, stopping)
            if self._has_lost(context, fence) or not is_still_held(self._store, fence):
                raise self._make_loss()
            if self.is_paused():
                raise PassInterrupted
        except BaseException:
            self._clear_running()
            raise
        patience = max(self._settings.patience, self.interval)
        self._current_run = _CurrentRun(context, self._now(), time.monotonic() + patience)
        try:
            return self._call(call, context, fence, stopping)
        finally:
            self._current_run = None
            self._store_end()

    def _call(self, call: Callable[[], object], context: PassContext, fence: Fence, stopping: StopSignal) -> str:
        """Calls the function. An error says that the lock is lost, etcd is in trouble, or the job has failed."""
        try:
            did = call_to_end(call)
        except BaseException as error:  # noqa: BLE001 - also SystemExit, which would end the thread silently
            self._runs = jobs.after_end(self._runs)
            self._log_traceback(error)
            if self._has_lost(context, fence):
                raise self._make_loss() from None
            if stopping.was_noticed:
                raise PassInterrupted from None
            raise self._explain(error, fence) from None
        if stopping.was_noticed:
            self._runs = jobs.after_end(self._runs)
            raise PassInterrupted
        self._gave_up_at = 0
        if self._runs.failures:
            failures = pluralize(self._runs.failures, "failed run")
            log.warning("the job %s succeeds again, after %s", self.name, failures)
        self._schedule(jobs.after_success(self._runs, self._now()))
        return did

    def _explain(self, error: BaseException, fence: Fence) -> EtcdMetaError:
        if isinstance(error, Fenced) and not is_still_held(self._store, fence):
            return self._make_loss()
        if isinstance(error, EtcdMetaError) and points_to_etcd(error) and not is_etcd_well(self._store):
            return Unavailable(describe_error(error))
        self._schedule(jobs.after_failure(self._runs, self._now(), describe_error(error)))
        return EtcdMetaError(describe_error(error))

    def _store_beginning(self) -> None:
        """Stores that a run begins. That comes before the run, because the run may end this process."""
        self._runs = self._runs.model_copy(update={"running_since": self._now()})
        saved = self._require_writer().saved
        if not (self._is_frequent and saved is not None and saved.running_since):
            self._save()

    def _store_end(self) -> None:
        if not self._is_frequent:
            self._clear_running()
        try:
            self._save_result()
        except EtcdMetaError as error:  # This must not replace the outcome of the run. `find_wait` tries again.
            log.info("the end of a run of %s is not stored yet: %s", self.name, error.message)

    def _has_lost(self, context: PassContext, fence: Fence) -> bool:
        return context.stopping.is_set() or context.find_fence() != fence

    def _must_interrupt(self) -> bool:
        try:
            return self.is_paused() or self._must_make_way()
        except EtcdMetaError:  # Without a snapshot, no run could begin either.
            return True

    def _log_traceback(self, error: BaseException) -> None:
        now, kind = time.monotonic(), type(error).__qualname__
        if now - self._logged_at.get(kind, -math.inf) >= _REPEAT_TRACEBACK_SECONDS:
            self._logged_at[kind] = now
            log.error("a run of the job %s has failed", self.name, exc_info=error)

    def _make_loss(self) -> Fenced:
        return Fenced(f"this node no longer holds the job {self.name}")
