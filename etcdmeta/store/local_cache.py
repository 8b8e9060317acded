"""The local cache: a snapshot of all metadata in memory, kept current by a watch on etcd.

`etcdmeta.cache.follower.Follower` decides what to do next, but does no I/O. `LocalCache` does the I/O for it: every
answer from etcd goes to the follower, which returns actions, such as "open a watch" or "publish this snapshot".

To publish a snapshot means that readers get it from now on, and that all threads are notified that wait for a change or
a revision (`etcdmeta.store.listeners`). The thread that reads the watch does this itself, without a thread switch. The
other threads are a timer and two that send reads. Two, because a list may hang at a member that stopped answering, and
the follower needs another read to find that out.
"""

from __future__ import annotations

import logging
import math
import os
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from etcdmeta.cache import messages
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.cache.connection import find_divergence
from etcdmeta.cache.continuity import cluster_destroyed, find_probe_anomaly, generation_record_of
from etcdmeta.cache.follower import Follower
from etcdmeta.cache.restores import RestoreEvidence
from etcdmeta.cache.state import FollowerState
from etcdmeta.consensus.base import (
    WAITS_FOR_CONNECTION,
    Compacted,
    DelegatingStrategy,
    FutureRevision,
    PeerFallback,
    Strategy,
    WatchStream,
)
from etcdmeta.consensus.interrupts import uninterrupted
from etcdmeta.errors import (
    ClusterDestroyed,
    ClusterRestored,
    Defect,
    EtcdMetaError,
    ForkedProcess,
    LimitReached,
    PrefixNotEmpty,
    RecordUnreadable,
    SchemaTooNew,
    StoreClosed,
    Unavailable,
    WaitTimedOut,
)
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.tables import GenerationRecord
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace, RecordKind
from etcdmeta.records.transaction import ReadResult
from etcdmeta.store.cache_file import CachedSnapshot, load_snapshot
from etcdmeta.store.cache_saver import CacheSaver
from etcdmeta.store.listeners import (
    WATCH_LATE_SECONDS,
    ChangeListeners,
    ChangeStream,
    ListenerStream,
    RevisionWaiters,
    Signal,
    seconds_until,
)
from etcdmeta.store.shared_read import SharedRead
from etcdmeta.supervision import describe_error, find_supervisor
from etcdmeta.threads import Threads

log = logging.getLogger("etcdmeta.follower")

_JOIN_TIMEOUT_SECONDS = 5.0
_NAME = "keeping the metadata current"
PASSING_PROBLEMS = (Unavailable, LimitReached)
"""Problems of a starting cache that can end by themselves."""
_WRITE_PREVENTING_PROBLEMS = (ClusterDestroyed, ClusterRestored, PrefixNotEmpty, SchemaTooNew, RecordUnreadable)


@dataclass(frozen=True, slots=True)
class Freshness:
    """How current the local cache is."""

    state: FollowerState
    age: float
    """Seconds since the cache was last known to be current; infinite if it never was."""
    generation: int
    revision: int
    endpoint: str | None
    """The member whose watch the cache follows; None while it switches to another one."""
    cluster_id: int | None
    problem: EtcdMetaError | None
    epoch: int = 0
    """That of the cluster record, or 0. Generations of different epochs are not comparable."""


class LocalCache:
    """Publishes a new snapshot for every commit. Thread-safe.

    `start` starts the threads, `close` ends them. After a fork every call in the child raises `ForkedProcess`.
    """

    def __init__(
        self,
        strategy: Strategy,
        keyspace: Keyspace,
        config: FollowerConfig | None = None,
        cache_file: Path | None = None,
    ) -> None:
        """``cache_file``: read now, and kept current by a `CacheSaver`.

        Raises `ConfigurationInvalid`.
        """
        cached = None if cache_file is None else load_snapshot(cache_file, keyspace.cluster)
        self.supervisor = find_supervisor(strategy)
        self._strategy = strategy
        self._fallback = strategy if isinstance(strategy, PeerFallback) else None
        self._keyspace = keyspace
        self._endpoints = strategy.endpoints
        self._follower = Follower(
            self._endpoints,
            keyspace.prefix,
            random=random.random,
            config=config,
            snapshot=cached.snapshot if cached else None,
            snapshot_age=cached.age if cached else None,
        )
        self._mutex = threading.RLock()
        """Held while the follower works: it handles one input at a time."""
        self.was_current_at = -math.inf
        """When the cache was last known to be current before the follower's latest input, by ``time.monotonic()``."""
        self.has_loaded_file = cached is not None
        self._saver = None if cache_file is None else self._make_saver(cache_file)
        self._pid = os.getpid()
        self._snapshot = self._follower.snapshot
        self._closed = False
        self._acknowledged: deque[messages.CommitAcknowledged] = deque(maxlen=1)
        self._log_levels = StateLogLevel()
        self._state_changed = Signal()
        self._streams: dict[int, WatchStream | None] = {}
        self._watch_threads: set[threading.Thread] = set()
        self._read_threads = Threads("read", 2, are_kept=True)
        self._timer_changed = threading.Condition()
        self._wake_at = float("inf")
        self._is_watch_late = False
        self._timer = threading.Thread(target=self._run_timer, name="etcdmeta-clock", daemon=True)
        self._generation_reads = SharedRead(self._read_generation)
        self.waiters = RevisionWaiters(self.report_late_watch)
        self.listeners = ChangeListeners(keyspace.prefix, self.supervisor)
        self._name_cluster()
        if self._snapshot is not None:
            self.waiters.notify(self._snapshot.revision)
            self.listeners.notify(self._snapshot, ())

    @uninterrupted
    def start(self) -> None:
        self._timer.start()
        if self._saver is not None:
            self._saver.start()
        self._handle(messages.Start())

    def keep_file(self, path: Path) -> None:
        """Write a cache file, which replaces any at this path, and keep it current from now on.

        Does nothing if the cache has a file already. A failure is logged, and the save is repeated later.
        """
        if self._saver is not None or self._closed:
            return
        saver = self._make_saver(path)
        saver.save_first()
        with self._mutex:
            if not self._closed:
                self._saver = saver
                saver.save_whole_soon()  # It has not been told of the changes during the first save.
                saver.start()

    def _make_saver(self, path: Path) -> CacheSaver:
        return CacheSaver(
            path,
            self._keyspace.cluster,
            self._find_snapshot_to_save,
            self._mutex,
            self.supervisor,
            has_file=self.has_loaded_file,
        )

    @uninterrupted
    def close(self) -> None:
        """End the follower and all threads. Closes the strategy, too, because that ends its open calls."""
        self._handle(messages.Close())
        with self._mutex:
            if self._closed:
                return
            self._closed = True
            streams = [stream for stream in self._streams.values() if stream is not None]
            watch_threads = list(self._watch_threads)
        for stream in streams:
            stream.cancel()
        with self._timer_changed:
            self._timer_changed.notify()
        self._state_changed.notify()
        self.waiters.close()
        self.listeners.close()
        self._strategy.close()
        self._read_threads.shut_down()
        for thread in (self._timer, *watch_threads):
            if thread is not threading.current_thread():
                thread.join(_JOIN_TIMEOUT_SECONDS)
        if self._saver is not None:
            self._saver.close()

    # --- Reading.

    def snapshot(self) -> Snapshot:
        """The latest published snapshot, without a lock and without I/O.

        Raises `StoreClosed`, `ForkedProcess`, and, before the first snapshot, the problem that prevents it.
        """
        self.check_open()
        snapshot = self._snapshot
        if snapshot is None:
            raise self._follower.problem or Unavailable("no data received from etcd yet")
        return snapshot

    @property
    def has_snapshot(self) -> bool:
        return self._snapshot is not None

    def wait_for_first_snapshot(self, deadline: float) -> Snapshot:
        """Like `snapshot`, but waits while the cache is starting, unless it has a problem that waiting does not end."""

        def is_settled() -> bool:
            problem = self._follower.problem
            return self.has_snapshot or (problem is not None and not isinstance(problem, PASSING_PROBLEMS))

        if not self.has_snapshot:
            self.check_open()
            self.wait_until(is_settled, deadline)
        return self.snapshot()

    def subscribe(self, since: Snapshot | None, timeout: float | None) -> ChangeStream:
        """See `MetaStore.changes`. Raises `StoreClosed`, `ForkedProcess`."""
        self.check_open()
        if since is not None:
            # Readers see a snapshot just before the listeners do. Until then, the difference would lead backwards.
            with self._mutex:
                pass
        return self.listeners.subscribe(since, timeout)

    def add_stream(self, stream: ListenerStream[Any]) -> None:
        """Subscribes a stream. Its first snapshot is at least as new as any that the caller has seen.

        Raises `StoreClosed`, `ForkedProcess`.
        """
        self.check_open()
        with self._mutex:  # Readers see a snapshot just before the listeners do.
            self.listeners.add(stream)

    def read_consistent(self, deadline: float) -> Snapshot:
        """A snapshot with everything that was committed before this call.

        Reads the current generation from etcd (linearizable), then waits until the cache has it. If the two cannot
        belong to the same history, etcd was restored from a backup. Raises `WaitTimedOut`, `ClusterRestored`,
        `ClusterDestroyed`, `Unavailable`, and the other errors of the strategy.
        """
        self.wait_for_first_snapshot(deadline)
        return self.begin_consistent_read(deadline)()

    def begin_consistent_read(self, deadline: float) -> Callable[[], Snapshot]:
        """`read_consistent` in two steps. This one does not block, and returns the other, which any thread may call.

        Reads that wait at the same time share a request to etcd, even those that still wait for a thread.
        """
        self.check_open()
        if not self.has_snapshot:
            return partial(self.read_consistent, deadline)
        before = self.snapshot()  # first, so that no answer that the read may use is older than this snapshot
        return partial(self._finish_consistent_read, before, self._generation_reads.begin(), deadline)

    def _finish_consistent_read(self, before: Snapshot, first_usable: int, deadline: float) -> Snapshot:
        return self._wait_for_generation(before, self._share_generation_read(first_usable, deadline), deadline)

    def _wait_for_generation(self, before: Snapshot, read: ReadResult, deadline: float) -> Snapshot:
        """``before``: the snapshot from before the generation was read."""
        current = generation_record_of(read.kvs)
        if current is None:
            if before.generation_record is not None:
                raise cluster_destroyed()
            return self.snapshot()  # nothing was ever committed
        self._check_same_history(before.generation_record, current)
        revision = current.mod_revision
        if not self.waiters.wait(revision, deadline):
            self.check_open()
            raise WaitTimedOut(
                f"the local cache did not reach revision {revision} in time",
                value=revision,
                rule="a consistent read waits until the local cache has the latest generation",
                remedy="try again, or look at `etcdmeta health`",
            )
        snapshot = self.snapshot()
        if is_other_history(before, snapshot):
            if (problem := self._follower.problem) is not None:
                raise problem
            return self.read_consistent(deadline)  # the restore is accepted; the revision may be of the old epoch
        self._check_same_history(current, snapshot.generation_record)
        return snapshot

    def _share_generation_read(self, first_usable: int, deadline: float) -> ReadResult:
        if not WAITS_FOR_CONNECTION.get():  # the request of another thread would wait for one
            return self._read_generation(deadline)
        result = self._generation_reads.finish(first_usable, deadline)
        if result is None:
            raise self._find_outage() or Unavailable(
                "etcd did not answer in time",
                value=", ".join(self._strategy.endpoints),
                rule="a consistent read needs an answer from a majority of etcd's members",
                remedy="try again, or look at `etcdmeta health`",
            )
        return result

    def _read_generation(self, deadline: float) -> ReadResult:
        if time.monotonic() >= deadline and (outage := self._find_outage()):
            raise outage  # the strategy could only report that it had no time
        return self._strategy.read(self._keyspace.absolute(keys.GENERATION), deadline=deadline)

    def _find_outage(self) -> Unavailable | None:
        problem = self._follower.problem
        return problem if isinstance(problem, Unavailable) else None

    def read_with_liveness(self, deadline: float) -> Snapshot:
        """Like `read_consistent`, and with every change of liveness before this call.

        A deleted key leaves no revision to wait for. So unless the cache has reached etcd's own revision, it is
        compared with a list of the keys.
        """
        before = self.wait_for_first_snapshot(deadline)
        read = self._share_generation_read(self._generation_reads.begin(), deadline)
        snapshot = self._wait_for_generation(before, read, deadline)
        is_etcds_revision = not isinstance(self._strategy, DelegatingStrategy)  # an agent names that of its own cache
        if is_etcds_revision and snapshot.revision >= read.header.revision:
            return snapshot
        start, end = map(self._keyspace.absolute, keys.LIVENESS_RANGE)
        pages = list(self._strategy.list(start, end, deadline=deadline))
        kvs, revision = [kv for page in pages for kv in page.kvs], pages[0].header.revision
        prefix_length = len(self._keyspace.prefix)
        while snapshot.revision < revision and find_divergence(snapshot, RecordKind.LIVENESS, kvs, prefix_length):
            if not self.wait_for_known_successor(snapshot, deadline):
                self.check_open()
                raise WaitTimedOut(
                    "the local cache did not learn in time which nodes are live",
                    rule="this answer needs the current liveness of the nodes",
                    remedy="try again, or look at `etcdmeta health`",
                )
            before, snapshot = snapshot, self.snapshot()
            if is_other_history(before, snapshot):
                return self.read_with_liveness(deadline)
        return snapshot

    def _check_same_history(self, earlier: GenerationRecord | None, later: GenerationRecord | None) -> None:
        """Raise `ClusterRestored` if the later generation cannot follow the earlier one."""
        anomaly = find_probe_anomaly(earlier, later)
        if anomaly is not None:
            self.relist(anomaly)
            raise ClusterRestored(
                f"etcd was restored from a backup, or lost data: {anomaly}",
                rule="the local cache reads all records again before it answers",
                remedy="try again; if this lasts, see `etcdmeta health`",
            )

    def wait_for_newer(self, snapshot: Snapshot, deadline: float) -> bool:
        """Wait until another snapshot than this one is published. False if the deadline passes or the cache closes."""
        return self.wait_until(lambda: self._snapshot is not snapshot, deadline)

    def wait_for_known_successor(self, snapshot: Snapshot, deadline: float) -> bool:
        """Like `wait_for_newer`, for a caller who knows that etcd has something newer."""
        return self.wait_for_known_change(lambda: self._snapshot is not snapshot, deadline)

    def wait_for_known_change(self, condition: Callable[[], bool], deadline: float) -> bool:
        """Like `wait_until`, for a condition that etcd's data is known to meet. Reports it if the watch is late."""
        while not self.wait_until(condition, min(deadline, time.monotonic() + WATCH_LATE_SECONDS)):
            if self._closed or time.monotonic() >= deadline:
                return False
            self.report_late_watch()
        return True

    def wait_until(self, condition: Callable[[], bool], deadline: float) -> bool:
        """Wait until ``condition()`` is true. It is checked at every new snapshot and every change of state.

        Returns False if the deadline passes or the cache closes.
        """
        is_met = False

        def is_over() -> bool:
            nonlocal is_met
            is_met = condition()
            return is_met or self._closed

        self._state_changed.wait_until(is_over, deadline)
        return is_met

    # --- The state of the cache.

    def check_open(self) -> None:
        """Raises `ForkedProcess`, `StoreClosed`."""
        if os.getpid() != self._pid:
            raise ForkedProcess(
                "this store was opened before the process forked",
                rule="the threads and gRPC channels of a store do not survive a fork",
                remedy="fork before the first store is opened, or use multiprocessing's start method 'spawn'",
            )
        if self._closed:
            raise StoreClosed("the store was closed", remedy="open a new one")

    def check_writable(self) -> None:
        """Raise the problem that prevents writes, if there is one, such as `ClusterRestored`."""
        problem = self._follower.problem
        if isinstance(problem, _WRITE_PREVENTING_PROBLEMS):
            raise problem

    def freshness(self) -> Freshness:
        """How current the cache is.

        Takes no lock, because the follower may hold it for long while it reads a large list, and agents call this for
        every message. So the fields may belong to two moments in quick succession.
        """
        self.check_open()
        follower, snapshot = self._follower, self._snapshot
        cluster = snapshot.cluster if snapshot else None
        return Freshness(
            state=follower.state,
            age=follower.age(time.monotonic()),
            generation=snapshot.generation if snapshot else 0,
            revision=snapshot.revision if snapshot else 0,
            endpoint=follower.endpoint,
            cluster_id=cluster.cluster_id if cluster else None,
            problem=follower.problem,
            epoch=cluster.epoch if cluster else 0,
        )

    def get_followed_peer(self) -> DelegatingStrategy | None:
        """See `PeerFallback.get_followed_peer`."""
        return None if self._fallback is None else self._fallback.get_followed_peer()

    def find_outage_age(self) -> float:
        """Seconds since the agents of other nodes last confirmed that they have lost etcd too. Infinite if never."""
        confirmed_at, cluster_id = self._follower.outage_confirmed_at, self.freshness().cluster_id
        if self._fallback is not None and cluster_id is not None:
            confirmed_at = max(confirmed_at, self._fallback.get_outage_confirmation(cluster_id))
        return time.monotonic() - confirmed_at

    def counters(self) -> dict[str, int]:
        """The follower's counters of reconnects, faults and so on, by name."""
        counters = self._follower.counters
        return {name: getattr(counters, name) for name in counters.__slots__}

    def snapshot_before_restore(self) -> Snapshot | None:
        """The last snapshot before a restore of etcd that this process has noticed, until the restore is accepted."""
        return self._follower.restores.last_good

    def last_good_snapshot(self) -> Snapshot | None:
        """Like `snapshot_before_restore`, but also while etcd has lost the whole cluster."""
        with self._mutex:
            is_destroyed = isinstance(self._follower.problem, ClusterDestroyed)
            return self.snapshot_before_restore() or (self._snapshot if is_destroyed else None)

    def lost_snapshot(self) -> Snapshot | None:
        """Like `last_good_snapshot`, but it stays after the restore is accepted, and takes no lock."""
        snapshot, restores = self._snapshot, self._follower.restores
        is_destroyed = isinstance(self._follower.problem, ClusterDestroyed) and self._snapshot is snapshot
        return restores.last_good or (snapshot if is_destroyed else restores.before_restore)

    def restore_evidence(self) -> RestoreEvidence:
        """Raises the same errors as `snapshot`."""
        with self._mutex:
            return self._follower.restores.evidence(self.snapshot())

    def relist(self, reason: str) -> None:
        """Read all records again, because the cache seems to differ from etcd."""
        self._handle(messages.InconsistencyFound(reason))

    @contextmanager
    def expecting_recovery(self, replaced_epoch: int | None) -> Iterator[None]:
        """Do not warn of the recovery that the block carries out. See `messages.RecoveryExpected`.

        The follower can notice the recovery after the block has ended, so only a failure withdraws the notice.
        """
        self._handle(messages.RecoveryExpected(replaced_epoch))
        try:
            yield
        except BaseException:
            self._handle(messages.RecoveryExpected(None))
            raise

    @uninterrupted
    def report_late_watch(self) -> None:
        """Let the follower check its member now, because etcd has a change that the watch has not delivered.

        A frozen member looks like an idle cluster, so the follower alone would check it only after seconds. Does not
        wait for the follower.
        """
        with self._timer_changed:
            self._is_watch_late = True
            self._timer_changed.notify()

    def expect(self, commit: messages.CommitAcknowledged) -> None:
        """Treat it as a restore if etcd loses this commit before the watch delivers it. Does not wait for a lock."""
        self._acknowledged.append(commit)

    # --- The follower: inputs and actions.

    def _handle(self, event: messages.Input) -> None:
        """Give an input to the follower and carry out the actions that it returns.

        If an action fails, the others still follow. A request that was not sent times out in the follower.
        """
        with self._mutex:
            if self._closed:
                return
            # Events are the frequent input. They start a verification only on a watch that was verified before.
            if self._acknowledged and not (isinstance(event, messages.WatchMessage) and event.response.events):
                self._handle(self._acknowledged.pop())
            self.was_current_at = self._follower.current_at
            has_changed = False
            for action in self._decide(event):
                has_changed |= isinstance(action, messages.Publish | messages.ReportState)
                try:
                    self._perform(action)
                except Exception as error:  # noqa: BLE001 - the supervisor logs it
                    self.supervisor.note_failure(_NAME, error)
        if has_changed:
            self._state_changed.notify()

    def _decide(self, event: messages.Input) -> list[messages.Action]:
        try:
            return self._follower.receive(event, time.monotonic())
        except Exception as error:  # noqa: BLE001 - as above
            return self._follower.recover(self._to_typed_error(error), time.monotonic())

    def _to_typed_error(self, problem: Exception) -> EtcdMetaError:
        """The follower accepts only errors of `etcdmeta.errors`. Any other exception is a defect."""
        if isinstance(problem, EtcdMetaError):
            return problem
        self.supervisor.note_failure(_NAME, problem)
        return Defect(f"{_NAME} has failed: {describe_error(problem)}", remedy="see the log of this process")

    def _perform(self, action: messages.Action) -> None:
        match action:
            case messages.Publish():
                self._publish(action)
            case messages.WakeAt(moment):
                is_earlier = moment < self._wake_at
                self._wake_at = moment
                if is_earlier:
                    with self._timer_changed:
                        self._timer_changed.notify()
            case messages.RequestList():
                self._read_threads.submit(self._list, action)
            case messages.RequestRead():
                self._read_threads.submit(self._read, action)
            case messages.OpenWatch():
                self._streams[action.stream_id] = None
                thread = threading.Thread(target=self._watch, args=(action,), name="etcdmeta-watch", daemon=True)
                thread.start()
                self._watch_threads.add(thread)
            case messages.CancelWatch(stream_id):
                stream = self._streams.pop(stream_id, None)
                if stream is not None:
                    stream.cancel()
            case messages.ReportState(state, problem, endpoint):
                where, reason = f" at {endpoint}" if endpoint else "", f": {problem}" if problem else ""
                log.log(self._log_levels.level_for(state, problem), "the local cache is %s%s%s", state, where, reason)
                if isinstance(problem, ClusterDestroyed) and self._saver is not None:
                    self._saver.save_whole_soon()
            case messages.LogWarning(text, counter, total):
                log.warning("%s (%s: %d)", text, counter, total)

    def _publish(self, action: messages.Publish) -> None:
        before, snapshot = self._snapshot, action.snapshot
        if before is not None and is_other_history(before, snapshot):
            self.waiters.reset()
            if self._saver is not None:
                self._saver.save_whole_soon()
        self._snapshot = snapshot
        if before is None or before.tables.cluster is not snapshot.tables.cluster:
            self._name_cluster()
        if self._saver is not None:
            self._saver.on_published(snapshot, action.changes)
        try:
            self.listeners.notify(snapshot, action.changes, action.joined, action.events)
        finally:
            # Last, because the threads that this wakes need the GIL, which this thread holds until it has finished.
            self.waiters.notify(snapshot.revision)

    def _name_cluster(self) -> None:
        """Tell a connection to etcd which cluster is ours, in case its endpoints lead to several etcds."""
        if look_for := getattr(self._strategy, "look_for", None):
            snapshot = self.snapshot_before_restore() or self._snapshot
            look_for(self._keyspace, snapshot.cluster.cluster_id if snapshot and snapshot.cluster else 0)

    # --- The threads.

    def _run_timer(self) -> None:
        def pause(seconds: float) -> bool:
            self._wake_at = 0.0  # The tick that was due may be lost, and an early one does no harm.
            return self._state_changed.wait_until(lambda: self._closed, time.monotonic() + seconds)

        self.supervisor.run(_NAME, self._send_ticks, pause)

    def _send_ticks(self) -> None:
        """Send the follower a tick whenever it has asked for one, and tell it of a late watch."""
        while True:
            with self._timer_changed:
                while not (self._closed or self._is_watch_late) and time.monotonic() < self._wake_at:
                    self._timer_changed.wait(seconds_until(self._wake_at))
                if self._closed:
                    return
                self._wake_at = float("inf")
                is_watch_late, self._is_watch_late = self._is_watch_late, False
            if is_watch_late:
                self._handle(messages.WatchLate())
            if self._strategy.endpoints != self._endpoints:  # soon enough: a tick precedes every reconnect
                self._endpoints = self._strategy.endpoints
                self._handle(messages.EndpointsChanged(self._endpoints))
            self._handle(messages.Tick())

    def _watch(self, request: messages.OpenWatch) -> None:
        """Open a watch and give every response to the follower. After an error, the follower opens another one."""
        error: EtcdMetaError | None = None
        try:
            stream = self._strategy.watch(
                request.start, request.end, from_revision=request.from_revision, endpoint=request.endpoint
            )
            with self._mutex:
                is_needed = not self._closed and request.stream_id in self._streams
                if is_needed:
                    self._streams[request.stream_id] = stream
            if not is_needed:
                stream.cancel()
                return
            for response in stream:
                self._handle(messages.WatchMessage(request.stream_id, response))
        except Exception as problem:  # noqa: BLE001 - given to the follower, and logged if it is a defect
            error = self._to_typed_error(problem)
        finally:
            with self._mutex:
                self._streams.pop(request.stream_id, None)
                self._watch_threads.discard(threading.current_thread())
        self._handle(messages.WatchEnded(request.stream_id, error))

    def _list(self, request: messages.RequestList) -> None:
        request_id = request.request_id
        try:
            for page in self._strategy.list(
                request.start,
                request.end,
                deadline=math.inf,
                page_timeout=request.page_timeout,
                endpoint=request.endpoint,
            ):
                self._handle(messages.ListPage(request_id, page))
        except Compacted:
            self._handle(messages.ListCompacted(request_id))
        except Exception as problem:  # noqa: BLE001 - given to the follower, and logged if it is a defect
            self._handle(messages.ListFailed(request_id, self._to_typed_error(problem)))
        else:
            self._handle(messages.ListEnded(request_id))

    def _read(self, request: messages.RequestRead) -> None:
        request_id = request.request_id
        try:
            result = self._strategy.read(
                request.key,
                deadline=request.deadline,
                range_end=request.range_end,
                revision=request.revision,
                endpoint=request.endpoint,
            )
        except Compacted:
            self._handle(messages.ReadCompacted(request_id))
        except FutureRevision:
            self._handle(messages.ReadFutureRevision(request_id))
        except Exception as problem:  # noqa: BLE001 - as above
            self._handle(messages.ReadFailed(request_id, self._to_typed_error(problem)))
        else:
            self._handle(messages.ReadAnswered(request_id, result))

    def _find_snapshot_to_save(self) -> CachedSnapshot | None:
        """What the cache file should have. The caller holds the mutex.

        Until a restore is accepted, the file has the last snapshot from before it. The next start then notices the
        restore again, and knows what was lost.
        """
        snapshot = self.snapshot_before_restore() or self._snapshot
        if snapshot is None or snapshot.cluster is None or snapshot.restores:
            return None
        return CachedSnapshot(snapshot, self._follower.last_good_age(time.monotonic()))


def is_other_history(before: Snapshot, after: Snapshot) -> bool:
    """Whether etcd was restored between the snapshots, so that their revisions cannot be compared.

    The first commit of a cluster starts its first epoch. That is not a restore.
    """
    is_first_epoch = before.cluster is None and after.restores == before.restores and after.revision >= before.revision
    return not is_first_epoch and before.position.epoch != after.position.epoch


class StateLogLevel:
    """Chooses the log level for the follower's state. Not thread-safe.

    While etcd is unreachable, the follower reports its state after every attempt. Only changes are logged as INFO.
    """

    def __init__(self) -> None:
        self._last: tuple[FollowerState, type[EtcdMetaError | None]] | None = None

    def level_for(self, state: FollowerState, problem: EtcdMetaError | None) -> int:
        """INFO if the state or the type of problem differs from the last report, otherwise DEBUG.

        Without a snapshot, the state alternates between "syncing" and "cold" while attempts fail. That counts as one
        state.
        """
        is_retrying = state is FollowerState.SYNCING and problem is not None
        current = (FollowerState.COLD if is_retrying else state, type(problem))
        last, self._last = self._last, current
        return logging.DEBUG if current == last else logging.INFO
