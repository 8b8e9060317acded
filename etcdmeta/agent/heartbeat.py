"""Keeps a database node live: a thread holds the node's liveness key in etcd and renews the lease of that key.

The key is ``state/live/<node>``, a `LeasedKey`. If the process dies, its lease expires, etcd deletes the key, and all
others see that the node is down.

Rules ("Leases and clocks" in schemas/README.md):

- Only one process at a time may act as a node. If another process holds the key, that process may have died. So the new
  one waits until the old lease must have expired. If the key still exists then, it gives up with `NodeAlreadyRunning`.
- After its lease has expired, a process gets a new lease and creates the key again.
- While the check of the database fails, the process keeps the key and says so in its value. The key must stay: it keeps
  a second process out, and it is the fence of a database that commits while it starts.
- A problem of the node's storage is in the value, too, but the node stays live: a full disk can still be read.
- How soon a new value is written depends on the `Urgency` of the change, and on the `ClusterSize`.
- After a process has died, its node is down after one TTL at the earliest and two TTLs at the latest. The lease lasts
  one renewal interval longer than the TTL, because a process can die just before it renews. It takes longer only if
  etcd elects a new leader meanwhile, because a new leader restarts all leases.
"""

from __future__ import annotations

import logging
import math
import random
import secrets
import threading
import time
from collections.abc import Callable
from pathlib import Path

from etcdmeta.agent.cluster_clock import ClusterClock
from etcdmeta.agent.database_check import DatabaseState
from etcdmeta.agent.datadir import InterruptionHistory
from etcdmeta.commands.node import RecordDowntime, SetNodeKind
from etcdmeta.consensus.leased_key import LeasedKey
from etcdmeta.errors import (
    ConfigurationInvalid,
    Defect,
    EtcdMetaError,
    NodeAlreadyRunning,
    NodeIdentityRefused,
    NodeRemoved,
    StoreClosed,
)
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.certificates import FirstEnd
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import (
    NEVER_CURRENT,
    DiskUsage,
    JobReport,
    Liveness,
    NodeLoad,
    NodeProblem,
    OtherEtcdReport,
    ProbeReport,
    StorageProblem,
)
from etcdmeta.model.liveness_reports import (
    MAX_UPDATE_INTERVAL_SECONDS,
    Urgency,
    has_other_problems,
    is_clock_answer,
    is_first_contact,
    urgency_of_change,
)
from etcdmeta.model.report_schedule import Pace, ReportSchedule
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.model.times import format_time
from etcdmeta.records import keys
from etcdmeta.records.codec import SCHEMA_VERSION, check_value, decode_record, encode_record
from etcdmeta.records.keys import RecordKind
from etcdmeta.records.transaction import RawKeyValue, ReadResult
from etcdmeta.store import MetaStore, SystemClock
from etcdmeta.store.listeners import Publication
from etcdmeta.store.operations import Clock

log = logging.getLogger("etcdmeta.agent")

MIN_TTL_SECONDS = 1.0
"""The shortest lease that etcd grants is 2 s."""
MAX_TTL_SECONDS = 3600.0
LEASE_EXPIRY_GRACE_SECONDS = 3.0
"""Time that etcd may need to delete the keys of an expired lease. It checks twice a second; the rest is a margin."""
STOP_TIMEOUT_SECONDS = 3.0
_NAME = "keeping the node live"
_FAILURES_OF_AN_OUTAGE = 2
"""In a row. Single failures must not keep a node with a bad connection from reporting that its cache is old."""


def lease_seconds(ttl: float) -> int:
    """Duration of the lease for a TTL: the TTL and one renewal interval, in whole seconds and at least 2."""
    return max(2, math.ceil(ttl * 4 / 3))


class Heartbeat:
    """The thread that keeps a node live, from `start` to `stop`. Thread-safe."""

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        *,
        host: str,
        version: str,
        agent_address: str = "",
        ttl: float = 10.0,
        starts: Path | None = None,
        on_refused: Callable[[NodeIdentityRefused], None] | None = None,
        clock: Clock | None = None,
        monotonic: Callable[[], float] = time.monotonic,
        database: Callable[[], DatabaseState] = DatabaseState,
        storage_problems: Callable[[], tuple[StorageProblem, ...]] = tuple,
        disk: Callable[[], DiskUsage | None] = lambda: None,
        metrics_address: str = "",
        database_unchecked: bool = False,
        insecure: bool = False,
        runs_no_queries: bool = False,
        has_rows: bool = False,
        cluster_clock: ClusterClock | None = None,
        other_etcd: Callable[[], OtherEtcdReport | None] = lambda: None,
        load: Callable[[], NodeLoad | None] = lambda: None,
        problems: Callable[[], tuple[NodeProblem, ...]] = tuple,
        problem_interval: float = math.inf,
        jobs: Callable[[], tuple[JobReport, ...]] = tuple,
        probes: Callable[[], ProbeReport | None] = lambda: None,
        certificate: Callable[[], FirstEnd] = FirstEnd,
    ) -> None:
        """Arguments:

        - ``ttl``: the node is down so many seconds after its process has died, at the earliest.
        - ``starts``: file for the `InterruptionHistory`.
        - ``on_refused``: called once, in the heartbeat's thread, if another live process is this node
          (`NodeAlreadyRunning`) or the node was removed (`NodeRemoved`). The heartbeat has ended then.
        - ``clock``, ``monotonic``: replaced by tests.
        - ``database``: returns the state of the node's database, without waiting. Call `wake` when it changes.
        - ``storage_problems``: the same for the problems of the node's storage.
        - ``disk``: the same for the usage of its disk. Each new result costs a write.
        - ``metrics_address``, ``database_unchecked``, ``insecure``: see `Liveness`.
        - ``runs_no_queries``, ``has_rows``: see `Node`. The heartbeat records them there while the node is live.
        - ``cluster_clock``: it compares the clocks of the nodes through this heartbeat's record.
        - ``other_etcd``: like ``database``, for the nodes that run the cluster on another etcd.
        - ``load``: returns the node's recent work, at each renewal of the lease. Each new result costs a write.
        - ``problems``: the same for what the node cannot do. With a long TTL, the heartbeat still asks for them every
          ``problem_interval`` seconds, and reports a new or ended one as often.
        - ``jobs``: like ``problems``, for the jobs of the node's program.
        - ``probes``: the same for its part in finding unreachable nodes.
        - ``certificate``: the same for the first of its certificates to expire.

        Raises `ConfigurationInvalid` if ``ttl`` is out of range.
        """
        if not MIN_TTL_SECONDS <= ttl <= MAX_TTL_SECONDS:
            raise ConfigurationInvalid(
                f"invalid TTL: {ttl:g} s",
                value=ttl,
                rule=f"the TTL of a node is {MIN_TTL_SECONDS:g} s to {MAX_TTL_SECONDS:g} s",
                remedy="choose another --ttl; 10s is usual",
            )
        self.key = LeasedKey(
            store.strategy,
            store.keyspace,
            keys.liveness(node_id),
            f"the liveness of node {node_id}",
            lease_seconds(ttl),
            monotonic=monotonic,
        )
        """The liveness key. Everything that this node commits must compare its fence."""
        self.instance = secrets.randbits(64)
        """Identifies this process: two processes can have the same node id."""
        self.losses = 0
        """How often this process has lost the key."""
        self.failures = 0
        """Failed steps since the start."""
        self._store = store
        self._node_id = node_id
        self._host = host
        self._version = version
        self._agent_address = agent_address
        self._ttl = ttl
        self._interruptions = InterruptionHistory(starts)
        self._on_refused = on_refused
        self._clock = clock or SystemClock()
        self._monotonic = monotonic
        self._database = database
        self._storage_problems = storage_problems
        self._disk = disk
        self._metrics_address = metrics_address
        self._database_unchecked = database_unchecked
        self._insecure = insecure
        self._kind = SetNodeKind(node_id=node_id, runs_no_queries=runs_no_queries, has_rows=has_rows)
        self._cluster_clock = cluster_clock
        self._other_etcd = other_etcd
        self._load = load
        self._problems = problems
        self._problem_interval = problem_interval
        self._jobs = jobs
        self._probes = probes
        self._certificate = certificate

        self._live_since = 0  # nanoseconds since 1970; 0 while this process does not hold the key
        self._schedule = ReportSchedule()
        self._stored: Liveness | None = None  # the value of the key, if it is known
        self._sent_at = self._seen_at = 0.0  # when a write of it was last sent, and last reached the node's own cache
        self._reported_age = 0
        self._disturbed_at = -math.inf  # the last outage or lost key
        self._speaks_for_cluster = True  # in the last snapshot
        # Start of the wait for another holder, and etcd's raft term at that time.
        self._waiting_since: tuple[float, int] | None = None
        # Both are create revisions of the node's key, under whichever process, or 0.
        self._seen_key = 0  # in the last snapshot
        self._vanished_key = 0  # which has disappeared from a snapshot since the key was last written
        self._failures_in_a_row = 0
        self._last_error: EtcdMetaError | None = None

        self._changed = threading.Condition()
        self._stopping = False
        self._woken = False
        self._refusal: NodeIdentityRefused | None = None
        self._unsubscribe: Callable[[], None] | None = None
        self._thread = threading.Thread(target=self._run, name="etcdmeta-liveness", daemon=True)
        if cluster_clock is not None:
            cluster_clock.attach(node_id, self.instance, self.wake)

    @property
    def is_live(self) -> bool:
        """Whether this process certainly holds the node's key."""
        return self.key.fence() is not None

    @property
    def problem(self) -> EtcdMetaError | None:
        """Why the last attempt to get or renew the lease, or to write the record, has failed. None if it has not."""
        return self._last_error

    def start(self) -> None:
        """Starts the thread and returns at once; see `wait_live`. May be called once. Raises `StoreClosed`."""
        self._unsubscribe = self._store.internal.tap(self._on_publication)
        self._pace_sign_ins(self._count_returning_nodes)
        self._thread.start()

    def wait_live(self, timeout: float) -> bool:
        """Waits until the node is live. Returns False after ``timeout`` seconds, or if the heartbeat has stopped.

        Raises `NodeAlreadyRunning` or `NodeRemoved` if the node can never become live.
        """
        with self._changed:
            self._changed.wait_for(lambda: self.is_live or self._refusal is not None or self._stopping, timeout)
            if self._refusal is not None:
                raise self._refusal
            return self.is_live

    def stop(self, timeout: float = STOP_TIMEOUT_SECONDS) -> None:
        """Stops the thread and revokes the lease, so that the node is down at once. May be called again.

        If etcd is unreachable, the lease expires by itself.
        """
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        if self._thread.ident is None or self._thread is threading.current_thread():
            return
        self._thread.join(timeout)
        if self._thread.is_alive():
            log.warning("cannot revoke the lease of node %d within %g s: it will expire", self._node_id, timeout)

    def wake(self) -> None:
        """Makes the thread take its next step now."""
        with self._changed:
            self._woken = True
            self._changed.notify_all()

    def record_kind(self, timeout: float) -> bool:
        """Executes `SetNodeKind` if the node is live and its record differs. Returns whether etcd was asked."""
        node = self._store.latest().find_node(self._node_id)
        if node is None or self._kind.is_recorded(node) or not self.is_live:
            return False
        try:
            self._store.execute(self._kind, timeout=timeout)
        except EtcdMetaError as error:
            log.debug("node %d: cannot record its kind yet: %s", node.id, error.message)
        return True

    def _on_publication(self, publication: Publication) -> None:
        """Wakes the thread when the node's key disappears: its own key is lost, or another holder is gone.

        It also does so when the node takes the place of a witness. Runs in the store's thread.
        """
        if self._cluster_clock is not None:
            self._cluster_clock.observe(publication)
        if self._node_id in publication.find_liveness_changes():
            self._seen_at = self._monotonic()
        record, earlier_key = publication.snapshot.liveness(self._node_id), self._seen_key
        self._seen_key = 0 if record is None else record.create_revision
        if earlier_key and not self._seen_key:
            self._vanished_key = earlier_key
            self.wake()
        spoke_for_cluster = self._speaks_for_cluster
        self._speaks_for_cluster = record is not None and ClusterSize.of(publication.snapshot).is_speaker(self._node_id)
        if self._speaks_for_cluster and not spoke_for_cluster:
            self.wake()

    def _pace_sign_ins(self, count_competitors: Callable[[], int] | None) -> None:
        if pace := getattr(self._store.strategy, "pace_sign_ins", None):  # only a connection to etcd itself signs in
            pace(count_competitors)

    def _count_returning_nodes(self) -> int:
        """The nodes that this one lets sign in first. It must not wait while it has a lease to lose.

        Whatever has ended its lease may have ended all others, and without a token its cache cannot learn of that.
        """
        if self.is_live:
            return 0
        try:
            nodes = self._store.latest().nodes()
        except EtcdMetaError:  # The first snapshot needs this sign-in.
            return 0
        return sum(node.id != self._node_id for node in nodes)

    # --- the heartbeat's thread

    def _run(self) -> None:
        refusal = None
        try:
            self._store.internal.supervisor.run(_NAME, self._keep_live, self._pause, final=NodeIdentityRefused)
        except NodeIdentityRefused as error:
            refusal = error
            log.error("node %d: %s", self._node_id, error.message)  # noqa: TRY400 - expected, needs no traceback
        except StoreClosed as error:
            log.info("node %d: %s, so the heartbeat stops", self._node_id, error.message)
        finally:
            if self._unsubscribe is not None:
                self._unsubscribe()
            self._pace_sign_ins(None)
            self.key.release()
            with self._changed:
                self._refusal, self._stopping = refusal, True
                self._changed.notify_all()
        if refusal is not None and self._on_refused is not None:
            self._on_refused(refusal)

    def _keep_live(self) -> None:
        while not self._stopping:
            self._pause(self._step())

    def _pause(self, seconds: float) -> bool:
        """Returns whether the heartbeat must stop."""
        with self._changed:
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._stopping or self._woken, max(0.0, seconds))
            self._woken = False
            return self._stopping

    def _step(self) -> float:
        """Takes one step and returns the seconds until the next. Raises only `NodeIdentityRefused`, `StoreClosed`.

        It also chooses the pause after an unexpected error, because that must fit the lease.
        """
        try:
            check_not_removed(self._store.latest(), self._node_id)
            delay = self._maintain() if self._live_since else self._acquire()
            if self._end_downtime() or self.record_kind(self._ttl / 6):
                delay = min(delay, self.key.next_renewal - self._monotonic())
        except (NodeIdentityRefused, StoreClosed):
            raise
        except EtcdMetaError as error:
            return self._handle_failure(error)
        except Exception as error:  # noqa: BLE001 - the supervisor logs it
            self._store.internal.supervisor.note_failure(_NAME, error, retry_in=self._ttl / 3)
            return self._handle_failure(
                Defect(f"unexpected error in the heartbeat of node {self._node_id}: {type(error).__name__}")
            )
        if self._last_error is not None and self._live_since:
            log.warning("node %d: can renew its lease and update its record again", self._node_id)
        self._failures_in_a_row, self._last_error = 0, None
        return delay

    def _handle_failure(self, error: EtcdMetaError) -> float:
        """Returns the seconds until the next attempt."""
        last = self._last_error
        if last is None or (type(last), last.rule) != (type(error), error.rule):
            action = "renew its lease or update its record" if self._live_since else "get a lease"
            log.warning("node %d: cannot %s: %s", self._node_id, action, error)
        self._last_error = error
        self.failures += 1
        self._failures_in_a_row += 1
        if self._failures_in_a_row >= _FAILURES_OF_AN_OUTAGE:
            self._disturbed_at = self._monotonic()
        self._waiting_since = None  # no lease expires while etcd is unavailable, so the wait starts again
        return backoff_delay(self._failures_in_a_row, random.random(), first=self._ttl / 20, maximum=self._ttl / 3)

    # --- while this process does not hold the key

    def _acquire(self) -> float:
        asked_at = self._monotonic()
        since = (self._cluster_clock or self._clock).now()
        if self._cluster_clock is not None:
            self._cluster_clock.ask_with_first_record()
        node = self._store.latest().find_node(self._node_id)
        is_planned = node is not None and node.is_in_maintenance(since)
        interruptions = self._interruptions.interruptions(becoming_live_at=since, is_planned=is_planned)
        record = self._build_record(since, interruptions)
        self._vanished_key = 0
        found = self.key.acquire(encode_record(record))
        if found is not None:
            return self._wait_for_holder(found, asked_at)
        self._live_since = since
        self._note_stored(record, asked_at)
        self._waiting_since = None
        self._interruptions.record_live(since, is_planned=is_planned)
        log.info("node %d is live as %s, lease %x", self._node_id, self._host, self.key.lease_id)
        return self.key.next_renewal - self._monotonic()

    def _wait_for_holder(self, found: ReadResult, asked_at: float) -> float:
        """Another process holds the key. Waits until its lease must have expired, then raises `NodeAlreadyRunning`.

        The wait starts again after an election in etcd, because the new leader restarts all leases.
        """
        raft_term = found.raft_term
        if self._waiting_since is None or self._waiting_since[1] != raft_term:
            self._waiting_since = (asked_at, raft_term)
        holder = _decode_liveness(found.kvs[0], self._node_id)
        holder_seconds = min(holder.lease_seconds, lease_seconds(MAX_TTL_SECONDS)) if holder is not None else 0
        max_seconds = max(holder_seconds, lease_seconds(self._ttl)) + LEASE_EXPIRY_GRACE_SECONDS
        if holder is not None and holder.host == self._host:
            # That is most likely a killed predecessor. Its last renewal may be late, and then starts the lease anew.
            max_seconds += holder_seconds
        if asked_at - self._waiting_since[0] >= max_seconds:
            other = "by a process whose record cannot be decoded"
            if holder is not None:
                agent = f" (agent {holder.agent_address})" if holder.agent_address else ""
                other = f"at {holder.host or 'an unknown host'}{agent} since {format_time(holder.since)}"
            raise NodeAlreadyRunning(
                f"node {self._node_id} is already running {other}; this process is at {self._host}",
                value=self._node_id,
                rule="only one process at a time can be a node",
                remedy="stop one of the two; if this data directory is a copy, empty it and join as a new node",
            )
        return min(1.0, self._ttl / 6)

    # --- while this process holds the key

    def _maintain(self) -> float:
        if not self.key.renew():
            return self._mark_lost("its lease has expired")
        record = self._build_record(self._live_since, self._interruptions.interruptions())
        update_due = self._find_due_time(record)
        is_in_doubt = self._has_key_vanished() or self._snapshot_shows_other_holder()
        if self._monotonic() >= update_due or is_in_doubt:
            self._vanished_key = 0
            self._stored, self._sent_at = None, self._monotonic()
            if not self.key.write(encode_record(record)):
                return self._mark_lost("its key was deleted from etcd, or another process holds it")
            self._note_stored(record, self._monotonic())
            update_due = math.inf
        delay = min(min(self.key.next_renewal, update_due) - self._monotonic(), self._problem_interval)
        return delay if self._cluster_clock is None else min(delay, self._cluster_clock.seconds_until_question())

    def _find_due_time(self, record: Liveness) -> float:
        """When ``record`` must be written. Infinite if the stored one will do."""
        now = self._monotonic()
        pace = Pace() if self._stored is None else self._choose_pace(self._stored, record, now)
        if pace is None:
            self._schedule.cancel_turns()
            return math.inf
        return self._schedule.find_due_time(now, pace)

    def _choose_pace(self, stored: Liveness, record: Liveness, now: float) -> Pace | None:
        size = ClusterSize.of(self._store.latest())
        if is_clock_answer(stored, record):
            arrived_at = self._seen_at if self._seen_at >= self._sent_at else now
            return Pace(pause=size.answer_pause(delay=arrived_at - self._sent_at))
        urgency = urgency_of_change(stored, record)
        if urgency is Urgency.AT_ONCE:
            return Pace()
        pause = 0.0 if is_first_contact(stored, record) else self._ttl / 2
        if has_other_problems(stored, record) or _pick_prompt_reports(stored) != _pick_prompt_reports(record):
            pause = min(pause, self._problem_interval)
        is_clock_old = bool(stored.clock) and now >= self._schedule.reported_at + MAX_UPDATE_INTERVAL_SECONDS
        if record.clock:  # Few nodes have one in their records, so they need no turns.
            has_changed = record.model_copy(update={"clock": stored.clock}) != stored
            return Pace(pause=pause) if has_changed or is_clock_old else None
        if urgency is Urgency.NONE and not is_clock_old:
            return None
        is_soon = urgency is Urgency.SOON
        turn = size.time_until_liveness_turn(self._node_id, self._clock.now(), is_soon=is_soon)
        return Pace(pause=pause, turn=turn / SECOND, is_soon=is_soon)

    def _note_stored(self, record: Liveness, stored_at: float) -> None:
        self._schedule.note_report(stored_at)
        self._stored = record
        self._reported_age = record.cache_age

    def _end_downtime(self) -> bool:
        """Resets `Node.down_since` if the node is back. Returns whether etcd was asked.

        The service ``downtime`` can miss a short return, and the next outage would then count from the earlier one.
        """
        snapshot, record = self._store.latest(), self._stored
        node = snapshot.find_node(self._node_id)
        is_live = self._live_since and record is not None and not record.database_problem
        if not (is_live and node and node.down_since and snapshot.cluster and not snapshot.cluster.read_only):
            return False
        timeout = self._ttl / 6  # both calls end before the lease needs renewing
        try:
            self._store.wait_for(lambda newer: newer.is_live(self._node_id), timeout)
            self._store.execute(RecordDowntime(node_id=self._node_id), timeout=timeout)
        except EtcdMetaError as error:
            log.debug("node %d: cannot record yet that it is back: %s", self._node_id, error.message)
        return True

    def _mark_lost(self, reason: str) -> float:
        self.losses += 1
        self._live_since, self._disturbed_at = 0, self._monotonic()
        log.warning("node %d is not live any more: %s; trying again", self._node_id, reason)
        return 0.0

    def _has_key_vanished(self) -> bool:
        """In an etcd that was emptied, revisions start again, so no snapshot is newer than the key that is lost.

        An earlier key does not count. After an outage, the caches learn of its end when the nodes have returned.
        """
        fence = self.key.fence()
        return bool(self._vanished_key) and (fence is None or self._vanished_key >= fence.create_revision)

    def _snapshot_shows_other_holder(self) -> bool:
        """Whether the store's snapshot is newer than the key and shows another holder, or none.

        The key can disappear or change hands through a restore of etcd, or by hand.
        """
        snapshot, fence = self._store.latest(), self.key.fence()
        if fence is None or snapshot.revision < fence.create_revision:
            return False
        record = snapshot.liveness(self._node_id)
        return record is None or record.instance != self.instance

    def _build_record(self, since: int, interruptions: tuple[int, ...]) -> Liveness:
        """``since``: when the node became live, in nanoseconds since 1970."""
        freshness = self._store.freshness()
        database, certificate = self._database(), self._certificate()
        # The report comes before the clock, because an answer must have a time from after its question.
        clock_report = None if self._cluster_clock is None else self._cluster_clock.make_report()
        return Liveness(
            node_id=self._node_id,
            instance=self.instance,
            since=since,
            version=self._version,
            host=self._host,
            generation=freshness.generation,
            epoch=freshness.epoch,
            cache_age=self._round_cache_age(freshness.age),
            agent_address=self._agent_address,
            interruptions=interruptions,
            lease_seconds=lease_seconds(self._ttl),
            clock=self._clock.now() if self._reports_time() else 0,
            schema_version=SCHEMA_VERSION,
            database_problem=database.problem,
            database_down_since=database.down_since,
            storage_problems=self._storage_problems(),
            disk=self._disk(),
            metrics_address=self._metrics_address,
            database_unchecked=self._database_unchecked,
            insecure=self._insecure,
            clock_report=clock_report,
            other_etcd=self._other_etcd(),
            load=self._load(),
            problems=self._problems(),
            reports_jobs=True,  # release 0.7.0 looks for it
            jobs=self._jobs(),
            probes=self._probes(),
            certificate_end=certificate.time,
            certificate_setting=certificate.setting,
        )

    def _reports_time(self) -> bool:
        """The other nodes leave their clocks out instead of letting them age, because readers skip those."""
        snapshot, fence = self._store.latest(), self.key.fence()
        if fence is None or snapshot.revision < fence.create_revision:
            return ClusterSize.of_members(snapshot).is_speaker(self._node_id)
        if self._cluster_clock is not None and self._cluster_clock.is_witness:
            return True
        return ClusterSize.of(snapshot).is_speaker(self._node_id)

    def _round_cache_age(self, seconds: float) -> int:
        """Returns nanoseconds. An age that is normal counts as 0, because each change of the record costs a write."""
        if not math.isfinite(seconds):
            return NEVER_CURRENT
        if seconds < self._ttl:
            return 0
        # After an outage all caches are old for a moment. In a large cluster, saying so would only prolong it.
        has_just_returned = self._monotonic() < self._disturbed_at + self._ttl
        if has_just_returned and ClusterSize.of_members(self._store.latest()).delays_reports:
            return self._reported_age
        return int(seconds) * SECOND


def check_not_removed(snapshot: Snapshot, node_id: int) -> None:
    """Raises `NodeRemoved` if the snapshot shows it. A removal is final, so the snapshot may be old."""
    node = snapshot.find_node(node_id)
    if node is not None and node.state == NodeState.REMOVED:
        raise NodeRemoved(
            f"node {node_id} was removed from the cluster",
            value=node_id,
            rule="the id of a removed node is never used again",
            remedy="to join as a new node, empty the data directory; save its shards first, which may be a last copy",
        )


def _pick_prompt_reports(record: Liveness) -> tuple[object, ...]:
    """The fields that are reported as promptly as problems, even with a long TTL."""
    return record.jobs, record.probes, record.certificate_end


def _decode_liveness(kv: RawKeyValue, node_id: int) -> Liveness | None:
    """Returns None if the record cannot be decoded."""
    try:
        check_value(RecordKind.LIVENESS, kv.value)
    except ValueError:
        return None
    return decode_record(Liveness, (kv.value, kv.mod_revision, kv.create_revision), (node_id,))
