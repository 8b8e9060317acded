"""`ServiceRunner`: runs cluster services in an agent.

One thread reads the leaders of all services regularly. If a service has none and it is this process's turn
(`etcdmeta.services.vacancies`), the service gets a thread. That tries to acquire the service's leader lock and, while
it holds it, makes one pass after the other. So each service runs on one agent at a time, and another one takes over if
that agent dies. A builder's jobs take part in the same way (`etcdmeta.services.jobs`).
"""

from __future__ import annotations

import logging
import math
import random
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from etcdmeta.cache.state import FollowerState
from etcdmeta.consensus.lease import Lease
from etcdmeta.errors import EtcdMetaError, Fenced, NoSpace, StoreClosed
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.durations import SECOND
from etcdmeta.model.returning import find_longest_return, find_returning_nodes
from etcdmeta.records import keys
from etcdmeta.services.base import ClusterService, PassContext, PassInterrupted, ServiceNote
from etcdmeta.services.election import READ_TIMEOUT_SECONDS, LeaderLock, LeaderRecord, read_leaders
from etcdmeta.services.failures import is_etcd_well, points_to_etcd, refuses_all_changes
from etcdmeta.services.vacancies import Vacancy, find_wave
from etcdmeta.store import MetaStore
from etcdmeta.store.operations import Clock
from etcdmeta.supervision import LASTING_FAILURES

log = logging.getLogger(__name__)

MAX_RETRY_DELAY_SECONDS = 10.0
STOP_TIMEOUT_SECONDS = 3.0
_RETURN_CHECK_SECONDS = 0.2
_STAND_BACK_TTLS = 1.5
"""The others look three times meanwhile. Then a process competes all the same, because they may be unable to."""


@dataclass
class ServiceStatus:
    """The status of a service, as this process sees it. Times are nanoseconds since 1970, 0 for never.

    - ``interval``: seconds between two passes. 0 if one pass lasts as long as the leadership.
    - ``leads``: whether this process is the leader. ``leader``: the name of the leader when it was last checked, empty
      for none. ``since``: when it became the leader; without a leader, when this process lost the leadership.

    The rest is about the passes of this process since its start:

    - ``failures``: the number of failed passes. ``problem``: the error of the last failed pass.
    - ``last_error``: the error of the last pass, None if it succeeded. After an error that is not an `EtcdMetaError`,
      which is a defect, this process gives up the leadership, and competes again after a pause.
    - ``did``: the result of the last pass that changed something.
    - ``notes``: what the last pass found for the operator. Only the leader has any.
    - ``failures_in_a_row``: the failed passes since the last success, while this process is the leader. Those that a
      trouble of the whole cluster explains do not count: see `etcdmeta.services.failures`.
    - ``waits_for_etcd``: whether the last pass, or the election, failed because etcd is away or full.
    - ``obstacle``: why this process does not compete. ``is_overdue``: whether the current pass may hang.

    For a job, ``failures_in_a_row`` includes those at earlier leaders, and so does ``unended_runs``: see `JobRuns`.
    """

    name: str
    interval: float = 0.0
    leads: bool = False
    leader: str = ""
    since: int = 0
    passes: int = 0
    failures: int = 0
    pass_began: int = 0
    pass_ended: int = 0
    did: str = ""
    did_at: int = 0
    problem: str = ""
    problem_at: int = 0
    last_error: Exception | None = None
    notes: tuple[ServiceNote, ...] = ()
    failures_in_a_row: int = 0
    waits_for_etcd: bool = False
    is_job: bool = False
    obstacle: str = ""
    is_overdue: bool = False
    is_paused: bool = False
    unended_runs: int = 0


@dataclass
class _Worker:
    service: ClusterService
    lock: LeaderLock
    status: ServiceStatus
    failed_tries: int = 0
    """In a row, whatever their cause."""
    timed_out_passes: int = 0
    """Passes in a row that began with an answer of etcd, and ended without one."""
    has_pass_failed: bool = False
    """Whether the last error came from a pass, and not from the steps before one."""
    has_given_way: bool = False
    """Only a node can report lasting failures. So a process without one resigns once, and lets the others go first."""
    thread: threading.Thread | None = None
    """Runs while this process competes for the service or leads it. Only this thread changes the status meanwhile."""
    vacancy: Vacancy | None = None

    @property
    def title(self) -> str:
        return f"{'job' if self.service.is_job else 'service'} {self.service.name}"

    @property
    def work_name(self) -> str:
        return f"the {self.title}"

    @property
    def is_standing_by(self) -> bool:
        return self.thread is None or not self.thread.is_alive()

    def show_leader(self, leader: LeaderRecord | None) -> None:
        self.status.leader, self.status.since = ("", 0) if leader is None else (leader.name, leader.since)

    def resign(self) -> None:
        self.status.leads = False
        try:
            self.service.end_leadership()
        finally:
            self.lock.release()

    def forget_failures(self) -> None:
        self.failed_tries, self.timed_out_passes, self.has_given_way = 0, 0, False
        self.status.failures_in_a_row, self.status.waits_for_etcd, self.status.last_error = 0, False, None


class ServiceRunner:
    """Runs services from `start` to `stop`.

    - ``holder``: the name of this process. Others show it as the name of the leader.
    - ``ttl``: if this process dies, another one takes over after this number of seconds.
    - ``clock``: for tests. ``node_id``: the node of this process, 0 for none. See `etcdmeta.services.clock`.
    """

    def __init__(
        self,
        store: MetaStore,
        services: Sequence[ClusterService],
        *,
        holder: str = "",
        ttl: float = 10.0,
        clock: Clock | None = None,
        node_id: int = 0,
    ) -> None:
        self._store = store
        self._supervisor = store.internal.supervisor
        self._node_id = node_id
        self._clock = clock or store.internal.clock
        self._ttl = ttl
        self._stopping = threading.Event()
        self._starting = threading.Lock()  # no thread of a service starts after `stop` has begun
        self._elections = threading.Thread(target=self._run_elections, name="etcdmeta-elections", daemon=True)
        self._workers = []
        lease_of_jobs = Lease(store.strategy, math.ceil(ttl))
        for service in services:
            if service.is_job:
                lock = LeaderLock(store, keys.job_lock_name(service.name), holder=holder, shared_lease=lease_of_jobs)
            else:
                lock = LeaderLock(store, service.name, holder=holder, ttl=ttl)
            status = ServiceStatus(service.name, service.interval, is_job=service.is_job)
            self._workers.append(_Worker(service, lock, status))

    def start(self) -> None:
        """Start to compete for the leadership of each service. Returns immediately."""
        self._elections.start()

    def stop(self, timeout: float = STOP_TIMEOUT_SECONDS) -> None:
        """End the current passes and release all leader locks. Waits for at most ``timeout`` seconds."""
        with self._starting:
            self._stopping.set()
        for worker in self._workers:
            worker.service.interrupt()
        deadline = time.monotonic() + timeout
        for worker in self._workers:
            if worker.thread is not None:
                worker.thread.join(max(0.0, deadline - time.monotonic()))
                if worker.thread.is_alive():
                    log.warning("the %s did not end within %g s", worker.title, timeout)
        if self._elections.is_alive():
            self._elections.join(max(0.0, deadline - time.monotonic()))

    def status(self) -> tuple[ServiceStatus, ...]:
        """The current status of each service. Any thread may call this."""
        return tuple(map(_current_status, self._workers))

    # --- The thread that follows the elections.

    def _run_elections(self) -> None:
        try:
            self._supervisor.run("competing for the services", self._follow_elections, self._stopping.wait)
        except StoreClosed:
            log.info("this process stops competing for services, because the store was closed")

    def _follow_elections(self) -> None:
        while not self._stopping.is_set():
            # At least twice per time to live, at random times, so that the agents do not all ask at once.
            interval = self._ttl * random.uniform(0.3, 0.5)
            next_turn = self._check_leaders([worker for worker in self._workers if worker.is_standing_by])
            waits_for_etcd = any(worker.status.waits_for_etcd for worker in self._workers)
            self._wait(min(interval, next_turn - time.monotonic()), waits_for_etcd=waits_for_etcd)

    def _check_leaders(self, workers: Sequence[_Worker]) -> float:
        """Read the leaders, and compete where there is none. Returns when the next turn comes; infinite for never."""
        if not workers:
            return math.inf
        asked_at = time.monotonic()
        try:
            leaders = read_leaders(self._store, READ_TIMEOUT_SECONDS)
            is_complete = all(worker.lock.name in leaders for worker in workers)
            wave = 0 if is_complete else find_wave(self._store.latest(), self._node_id)
        except StoreClosed:
            raise
        except EtcdMetaError as error:
            for worker in workers:
                worker.vacancy = None
                self._record_failure(worker, error, has_begun=False)
            return math.inf
        now, next_turn = time.monotonic(), math.inf
        for worker in workers:
            name = worker.lock.name
            worker.show_leader(leaders.get(name))
            if name in leaders:
                worker.vacancy = None
                worker.lock.note_leader(leaders[name])
                worker.forget_failures()
                continue
            if worker.service.find_obstacle():
                worker.vacancy = None
                worker.forget_failures()
                continue
            vacancy = worker.vacancy = worker.vacancy or Vacancy(found_at=now)
            vacancy.slowest_read = max(vacancy.slowest_read, now - asked_at)
            turn_at = vacancy.turn_at(wave)
            if worker.service.should_stand_back() or worker.has_given_way:
                turn_at += _STAND_BACK_TTLS * self._ttl
            if now >= turn_at:
                self._compete(worker)
            else:
                next_turn = min(next_turn, turn_at)
        return next_turn

    def _compete(self, worker: _Worker) -> None:
        worker.vacancy = None
        with self._starting:
            if not self._stopping.is_set():
                name = f"etcdmeta-service-{worker.lock.name}"
                thread = threading.Thread(target=self._run_service, args=(worker,), name=name, daemon=True)
                thread.start()
                worker.thread = thread

    # --- The thread of one service.

    def _run_service(self, worker: _Worker) -> None:
        try:
            self._supervisor.run(worker.work_name, partial(self._lead, worker), self._stopping.wait)
        except StoreClosed:
            log.info("the %s ends, because the store was closed", worker.title)

    def _lead(self, worker: _Worker) -> None:
        """Ends when an attempt to get the leader lock fails, or this process must not lead any more."""
        status = worker.status

        def is_status_wrong() -> bool:
            return (status.leads and worker.lock.fence() is None) or _current_notes(status) != status.notes

        try:
            while not self._stopping.is_set() and not worker.service.find_obstacle():
                seconds = self._try_pass(worker)
                if not status.leads and worker.lock.fence() is None:
                    return
                self._wait(seconds, waits_for_etcd=status.waits_for_etcd, is_over=is_status_wrong)
        except StoreClosed:
            raise
        except Exception as error:
            self._record_defect(status, error)
            raise
        finally:
            worker.resign()

    def _record_defect(self, status: ServiceStatus, error: Exception) -> None:
        status.failures += 1
        status.problem = f"it ended with an unexpected {type(error).__name__}, and starts again; see the log"
        status.last_error, status.problem_at, status.waits_for_etcd = error, self._clock.now(), False

    def _wait(self, seconds: float, *, waits_for_etcd: bool, is_over: Callable[[], bool] = lambda: False) -> None:
        """End early if etcd is back. While it is not away, ``is_over`` is asked twice per time to live."""
        end = time.monotonic() + seconds
        awaits_connection = waits_for_etcd and not self._is_connected()
        step = _RETURN_CHECK_SECONDS if awaits_connection else self._ttl / 2
        is_due = self._is_connected if awaits_connection else is_over
        while (left := end - time.monotonic()) > 0 and not self._stopping.wait(min(left, step)):
            if is_due():
                return

    def _is_connected(self) -> bool:
        return self._store.freshness().state is FollowerState.LIVE

    def _try_pass(self, worker: _Worker) -> float:
        """Make a pass if this process is or becomes the leader. Returns the seconds until the next call."""
        service, status, has_begun = worker.service, worker.status, False
        earlier_pass_began = status.pass_began
        try:
            if not self._try_to_lead(worker):
                worker.forget_failures()
                return 0.0
            context = PassContext(
                self._store, service.name, worker.lock.fence, self._stopping, self._clock, self._node_id
            )
            if seconds := self._find_wait(service, context):
                # The next pass, which would show that such an error has ended, may be a day away.
                if status.waits_for_etcd or not worker.has_pass_failed:
                    worker.forget_failures()
                return seconds
            status.pass_began, has_begun = self._clock.now(), True
            if not service.interval:  # this pass does not end while all is well
                status.failures_in_a_row, status.waits_for_etcd, status.last_error = 0, False, None
            did = service.run(context)
        except PassInterrupted:
            status.pass_began = earlier_pass_began  # The screens take a pass without an outcome for one that runs.
            return 0.0
        except Fenced as lost:
            worker.forget_failures()
            worker.resign()  # Its lease may still be valid, if somebody has deleted the key.
            log.log(logging.INFO if self._stopping.is_set() else logging.WARNING, "%s: %s", worker.title, lost.message)
            return 0.0
        except StoreClosed:
            raise
        except EtcdMetaError as error:
            return self._record_failure(worker, error, has_begun=has_begun)
        if worker.failed_tries and not service.is_job:  # A job also knows the failures of its earlier leaders.
            log.warning("the %s succeeds again", worker.title)
        worker.forget_failures()
        self._supervisor.note_success(worker.work_name)
        status.notes, status.pass_ended = tuple(context.notes), self._clock.now()
        status.passes += 1
        if did:
            status.did, status.did_at = did, status.pass_ended
            # A service seldom has something to say, but a job may after each run.
            log.log(logging.DEBUG if service.is_job else logging.INFO, "%s: %s", worker.title, did)
        return 0.0 if service.is_job else service.interval  # A job keeps its own schedule, in `find_wait`.

    def _find_wait(self, service: ClusterService, context: PassContext) -> float:
        """Returns 0 if a pass can begin, with a snapshot that is current. Only a pass that is due costs a read."""
        if seconds := service.find_wait(context):
            return seconds
        self._store.read_consistent()
        self._wait_for_returning_nodes()
        return service.find_wait(context)

    def _try_to_lead(self, worker: _Worker) -> bool:
        """Whether this process is or becomes the leader. Raises the errors of `LeaderLock.try_acquire`."""
        status = worker.status
        if not status.leads or worker.lock.fence() is None:
            # Another leader may have dealt with all that this one had found.
            status.leads, status.notes, status.failures_in_a_row = False, (), 0
        leads = worker.lock.try_acquire(0.0)
        worker.show_leader(worker.lock.last_seen_leader)
        if leads and not status.leads:
            log.info("this process runs the %s now", worker.title)
        status.leads = leads
        return leads

    def _wait_for_returning_nodes(self) -> None:
        """After an outage, a pass would take the nodes that get their leases back a moment later for dead."""
        end = time.monotonic() + find_longest_return(self._store.latest()) / SECOND
        while self._are_nodes_returning() and time.monotonic() < end:
            if self._stopping.wait(_RETURN_CHECK_SECONDS):
                return

    def _are_nodes_returning(self) -> bool:
        snapshot = self._store.latest()
        returning = find_returning_nodes(snapshot, self._clock.now())
        # While no node is live, only one that this process runs shows that they have not all been stopped.
        return bool(returning) if snapshot.tables.liveness else self._node_id in returning

    def _record_failure(self, worker: _Worker, error: EtcdMetaError, *, has_begun: bool) -> float:
        """Returns the seconds until the next try. ``has_begun``: whether the error came from the service's pass."""
        service, status = worker.service, worker.status
        worker.failed_tries += 1
        worker.has_pass_failed = has_begun
        worker.timed_out_passes = worker.timed_out_passes + 1 if has_begun and points_to_etcd(error) else 0
        waits_for_etcd = self._is_caused_by_etcd(worker, error)
        status.notes = _current_notes(status)
        if status.last_error is None or type(status.last_error) is not type(error):
            log.warning("%s: %s", worker.title, error.message)
        status.last_error, status.problem, status.problem_at = error, error.message, self._clock.now()
        is_explained = waits_for_etcd or refuses_all_changes(error)
        status.failures_in_a_row = 0 if is_explained else status.failures_in_a_row + 1
        status.waits_for_etcd = waits_for_etcd
        if has_begun and not (is_explained or service.is_job):  # The node then reports it. A job has its own record.
            self._supervisor.note_failure(worker.work_name, error, retry_in=MAX_RETRY_DELAY_SECONDS)
            if not self._node_id and status.failures_in_a_row >= LASTING_FAILURES and not worker.has_given_way:
                worker.has_given_way = True
                worker.resign()
        status.failures += 1
        maximum = min(MAX_RETRY_DELAY_SECONDS, service.interval or MAX_RETRY_DELAY_SECONDS)
        return backoff_delay(worker.failed_tries, random.random(), first=2.0, maximum=maximum)

    def _is_caused_by_etcd(self, worker: _Worker, error: EtcdMetaError) -> bool:
        """A pass that times out again and again while etcd is well asks too much, and no other alert would tell."""
        if not points_to_etcd(error):
            return False
        if isinstance(error, NoSpace) or worker.timed_out_passes < 2:
            return True
        return not is_etcd_well(self._store)


def _current_notes(status: ServiceStatus) -> tuple[ServiceNote, ...]:
    """The notes without those whose cause has ended. If that cannot be checked, they all stay."""
    try:
        return tuple(note for note in status.notes if not (note.is_outdated and note.is_outdated()))
    except EtcdMetaError as error:
        log.info("service %s: cannot check its notes: %s", status.name, error.message)
        return status.notes


def _current_status(worker: _Worker) -> ServiceStatus:
    """A copy of the status. If the leadership has become uncertain, it does not wait for the thread to notice it."""
    status = replace(worker.status)
    status.leads = status.leads and worker.lock.fence() is not None
    if not status.leads:
        status.notes, status.failures_in_a_row = (), 0
    if not status.leads and (lost_at := worker.lock.lost_at):
        status.leader, status.since = "", lost_at
    status.obstacle, status.is_overdue = worker.service.find_obstacle(), worker.service.is_overdue()
    status.is_paused = worker.service.is_paused()
    if status.leads and (runs := worker.service.find_runs()):
        status.unended_runs = runs.unended_runs
        if not status.waits_for_etcd:
            status.failures_in_a_row = max(status.failures_in_a_row, runs.failures)
    progress = worker.service.describe_progress() if status.leads else ""
    if progress:
        status.did, status.did_at = progress, 0
    return status
