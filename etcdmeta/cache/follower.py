"""`Follower`: keeps a snapshot of the cluster up to date with a list and a watch.

The follower is a state machine without I/O, threads or a clock. Its driver (`etcdmeta.store.local_cache`) calls
`Follower.receive` with each answer of etcd and with the time, and carries out the actions that it returns (both are in
`etcdmeta.cache.messages`). Only one thread may use it at a time.

These are the phases of a connection::

    BACKING_OFF ─► [LISTING ─► VERIFYING_LIST] ─► OPENING_WATCH ─► VERIFYING_WATCH ─► CATCHING_UP ─► FOLLOWING
         ▲                                                                                               │
         └──────────── an error of the member, or a snapshot that cannot be continued ◄──────────────────┘

If there is a snapshot, the follower resumes the watch after its revision and skips the list.

Both verifications check that etcd was not restored from a backup (failure mode F9, schemas/README.md;
`etcdmeta.cache.continuity` describes how). A watch is verified *after* it was opened, and its events are held back
until then. If the check came first, etcd could be restored between the check and the watch. For the same reason, a list
is verified after it was read, and before it is published.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from etcdmeta.cache import messages
from etcdmeta.cache.builder import SnapshotLoader
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.cache.connection import (
    FollowerBackoff,
    MemberConnection,
    PendingRead,
    ReadPurpose,
    UpstreamFreshness,
    WatchMonitor,
    cancel_error,
    find_divergence,
    is_compaction,
)
from etcdmeta.cache.continuity import (
    Continuity,
    HeaderMonitor,
    check_generation,
    check_ledger_entry,
    find_probe_anomaly,
    generation_record_of,
    has_only_orphans,
    ledger_key,
)
from etcdmeta.cache.restores import RestoreTracker, restore_error
from etcdmeta.cache.revisions import (
    Accepted,
    Ignored,
    OutOfOrder,
    PublishedSnapshot,
    RelistNeeded,
    Revision,
    split_revisions,
)
from etcdmeta.cache.state import (
    DISCONNECTED_PHASES,
    PUBLISHING_PHASES,
    FollowerCounters,
    FollowerState,
    Phase,
    follower_state,
)
from etcdmeta.errors import ClusterDestroyed, ConfigurationInvalid, EtcdMetaError, SchemaTooNew, Unavailable
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.outages import combine_failures, name_endpoint
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.transaction import AgentWatchResponse, RawHeader

_ANSWER_MARGIN = 1.0
"""The driver ends every request at its deadline. This number of seconds later the follower stops waiting for an
answer."""
_SIGNS_OF_RECOVERY = frozenset({"destroyed", "alarms", "restores"})
"""The counters of the warnings that a recovery causes, because it deletes all records and begins a new history."""


class Follower:
    """Keeps a snapshot up to date. `receive` is its only input.

    ``prefix``: the cluster's prefix in etcd (`Keyspace.prefix`). ``random``: returns numbers in [0, 1). ``snapshot``
    and ``snapshot_age`` (seconds) come from the cache file, if there is one. Raises `ConfigurationInvalid` if there is
    no endpoint.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        prefix: bytes,
        *,
        random: Callable[[], float],
        config: FollowerConfig | None = None,
        snapshot: Snapshot | None = None,
        snapshot_age: float | None = None,
    ) -> None:
        if not endpoints:
            raise ConfigurationInvalid("no etcd endpoint is configured", remedy="give one with --endpoints")
        config = config or FollowerConfig()
        # Starting with a random member spreads the followers over all of them.
        first = int(random() * max(1, len(endpoints) - config.fallback_endpoints))
        self._connection = MemberConnection(endpoints, prefix, config, member_index=first)
        self._published = PublishedSnapshot(len(prefix), snapshot)
        self._snapshot_age = snapshot_age
        self._last_report: tuple[FollowerState, str, str | None] | None = None
        self._timer: float | None = None
        self._now = 0.0
        self.phase = Phase.NEW
        """More detailed than `state`, for diagnosis."""
        self._was_live = snapshot is not None
        """Whether a watch has kept the snapshot up to date before. One from the cache file counts."""
        self._current_at: float | None = None
        """When the snapshot was last known to be up to date."""
        self._last_good_at: float | None = None
        """The same for `RestoreTracker.last_good`."""
        self.outage_confirmed_at = -math.inf
        """When an outage of etcd was last confirmed. See `AgentWatchResponse`."""
        self._cluster_problem: EtcdMetaError | None = None
        self._connection_problem: EtcdMetaError | None = None
        self._failures: dict[str, EtcdMetaError] = {}  # the latest of each member, since one was last followed
        self._upstream = UpstreamFreshness()
        self._config = config
        self._random = random
        self._prefix_length = len(prefix)
        self._deadline = 0.0
        """When the current phase times out, or the next attempt starts."""
        self._must_list = snapshot is None
        self._resumed = False
        """Whether the watch resumed after the published revision, without a new list."""
        self._loader = SnapshotLoader(len(prefix))
        self._list_revision = 0
        self._unverified_list: Snapshot | None = None
        self._acknowledged: messages.CommitAcknowledged | None = None
        self._replaced_epoch: int | None = None
        """Set while this process recovers the cluster."""
        self._revisions: deque[Revision] = deque()
        """Revisions from the watch that are not published yet."""
        self._held_events = 0
        """Number of events that were held back until the watch is verified."""
        self._monitor = WatchMonitor(config, 0.0)
        self._headers = HeaderMonitor()
        self._next_ephemeral_check = 0.0
        self._backoff = FollowerBackoff(config, random)
        self._handlers: dict[type[messages.Input], Callable[[Any], None]] = {
            messages.Start: self._on_start,
            messages.Tick: self._on_tick,
            messages.Close: self._on_close,
            messages.InconsistencyFound: self._on_inconsistency_found,
            messages.WatchLate: self._on_watch_late,
            messages.CommitAcknowledged: self._on_commit_acknowledged,
            messages.RecoveryExpected: self._on_recovery_expected,
            messages.EndpointsChanged: self._on_endpoints_changed,
            messages.ListPage: self._on_list_page,
            messages.ListEnded: self._on_list_ended,
            messages.ListCompacted: self._on_list_compacted,
            messages.ListFailed: self._on_list_failed,
            messages.ReadAnswered: self._on_read,
            messages.ReadCompacted: self._on_read,
            messages.ReadFutureRevision: self._on_read,
            messages.ReadFailed: self._on_read,
            messages.WatchMessage: self._on_watch_message,
            messages.WatchEnded: self._on_watch_ended,
        }

    def receive(self, item: messages.Input, now: float) -> list[messages.Action]:
        """Processes an input and returns the actions to carry out, in order.

        ``now``: the time in seconds, from a clock that never goes back.
        """
        actions = self._connection.actions = []
        if self.phase is not Phase.CLOSED:
            self._now = now
            if isinstance(item, messages.Start) and self._snapshot_age is not None:
                self._current_at = now - self._snapshot_age
            self._handlers[type(item)](item)
            self._report_state()
            self._set_timer(now, ticked=isinstance(item, messages.Tick))
        return actions

    def recover(self, error: EtcdMetaError, now: float) -> list[messages.Action]:
        """For the driver, if `receive` has raised an error. Returns the actions of that input, and further ones.

        The input is lost, and may be half applied. So the follower lists all records again.
        """
        if self.phase not in (Phase.CLOSED, Phase.HALTED):
            self._disconnect()
            self._must_list = True
            self._connection_problem = error
            self.phase = Phase.BACKING_OFF
            self._deadline = now + self._backoff.before_next_list(now)
            self._report_state()
            self._set_timer(now, ticked=True)
        return self._connection.actions

    @property
    def state(self) -> FollowerState:
        """How current the snapshot is."""
        has_snapshot, was_live = self.snapshot is not None, self._was_live
        state = follower_state(self.phase, has_snapshot=has_snapshot, was_live=was_live)
        return FollowerState.STALE if state is FollowerState.LIVE and not self._upstream.is_live else state

    @property
    def snapshot(self) -> Snapshot | None:
        """The published snapshot. Until the first one is published, the one from the cache file."""
        return self._published.snapshot

    @property
    def problem(self) -> EtcdMetaError | None:
        """The most serious problem: one of the cluster's data, then an unaccepted restore, then one of the
        connection."""
        published = self._published
        cluster_problem = self._cluster_problem or published.orphans_problem or self.restores.problem(self.snapshot)
        return cluster_problem or self._upstream.problem or self._connection_problem

    @property
    def restores(self) -> RestoreTracker:
        return self._published.restores

    @property
    def endpoint(self) -> str | None:
        """The connected member. None while there is no connection."""
        return None if self.phase in DISCONNECTED_PHASES else self._connection.endpoint

    @property
    def counters(self) -> FollowerCounters:
        return self._connection.counters

    @property
    def current_at(self) -> float:
        """When the snapshot was last known to be up to date. ``-inf``: never."""
        return -math.inf if self._current_at is None else self._current_at

    def age(self, now: float) -> float:
        """Seconds since the snapshot was last known to be up to date. Infinite if it never was."""
        return max(0.0, now - self.current_at)

    def last_good_age(self, now: float) -> float:
        """Like `age`, but for the snapshot from before a restore while that is not accepted."""
        if self.restores.last_good is None:
            return self.age(now)
        return math.inf if self._last_good_at is None else max(0.0, now - self._last_good_at)

    def _report_state(self) -> None:
        state, problem, endpoint = self.state, self.problem, self.endpoint
        report = state, str(problem), endpoint  # the text, because every attempt to connect creates a new error
        if report != self._last_report:
            self._last_report = report
            self._connection.actions.append(messages.ReportState(state, problem, endpoint))

    def _set_timer(self, now: float, *, ticked: bool) -> None:
        """Sets the timer, but only if it must expire earlier than it would, because an early `Tick` is harmless.

        After a tick it is always set, because the driver discards the timer when it has expired.
        """
        next_tick = self._next_tick()
        if next_tick is None:
            self._timer = None
        elif ticked or self._timer is None or self._timer <= now or next_tick < self._timer:
            self._timer = next_tick
            self._connection.actions.append(messages.WakeAt(next_tick))

    # --- connecting and disconnecting

    def _on_start(self, _: messages.Start) -> None:
        if self.phase is Phase.NEW:
            self._connect()

    def _on_close(self, _: messages.Close) -> None:
        self._disconnect()
        self.phase = Phase.CLOSED

    def _on_endpoints_changed(self, item: messages.EndpointsChanged) -> None:
        connected = self.endpoint
        self._connection.use_endpoints(item.endpoints)
        if connected is not None and connected not in item.endpoints:
            self._disconnect()
            self._connect()

    def _connect(self) -> None:
        self._upstream = UpstreamFreshness(self._connection.endpoint)
        self._resumed = not self._must_list
        if self._must_list:
            self._enter(Phase.LISTING, self._config.page_timeout)
            self._loader = SnapshotLoader(self._prefix_length)
            self._list_revision = 0
            self._connection.request_list()
        else:
            self._open_watch()

    def _enter(self, phase: Phase, timeout: float) -> None:
        self.phase = phase
        self._deadline = self._now + timeout + _ANSWER_MARGIN

    def _disconnect(self) -> None:
        self._connection.disconnect()
        self._unverified_list = None
        self._revisions.clear()
        self._held_events = 0

    def _switch_member(self, error: EtcdMetaError) -> None:
        """Continues with the next member, after a delay."""
        self._connection.counters.reconnects += 1
        has_listed = self.phase in {Phase.LISTING, Phase.VERIFYING_LIST} and self._list_revision > 0
        # A refusal is costly, too: etcd may have hashed a password for it, or an agent is overloaded.
        costly = has_listed or not isinstance(error, Unavailable | ClusterDestroyed)
        self._disconnect()
        self._connection_problem = self._failures[self._connection.endpoint] = error
        is_complete = len(self._failures) >= self._connection.member_count
        if type(error) is Unavailable and (is_complete or not error.rule):
            self._connection_problem = combine_failures(self._failures, "endpoint", is_complete=is_complete)
        self._connection.switch_member()
        self._back_off(self._backoff.before_next_member(self._now, self._connection.member_count, costly=costly))

    def _relist(self, counter: str, reason: str) -> None:
        """Lists all records, because the snapshot cannot be continued. After the first time there is a delay."""
        self._connection.count_and_warn(counter, f"listing all records again: {reason}")
        self._disconnect()
        self._must_list = True
        self._back_off(self._backoff.before_next_list(self._now))

    def _stop_publishing(self, problem: EtcdMetaError, *, is_empty: bool = False) -> None:
        """Keeps the last snapshot, because the cluster's data cannot be used. Lists are repeated until that changes."""
        is_still_empty = is_empty and isinstance(self._cluster_problem, ClusterDestroyed)
        if isinstance(problem, ClusterDestroyed) and not is_still_empty:
            self._connection.count_and_warn("destroyed", problem.message)
        self._disconnect()
        self._must_list = True
        self._cluster_problem = problem
        if isinstance(problem, SchemaTooNew):
            self.phase = Phase.HALTED
        elif is_still_empty:  # such a list costs nothing, and the recovery should be followed at once
            self._back_off(self._config.reconnect_delay)
        else:
            self._back_off(self._backoff.before_next_list(self._now))

    def _back_off(self, delay: float) -> None:
        self.phase = Phase.BACKING_OFF
        self._deadline = self._now + delay
        if not delay:
            self._connect()

    # --- lists

    def _on_list_page(self, item: messages.ListPage) -> None:
        if not self._connection.is_expected(item.request_id, self._connection.list_id):
            return
        revision = item.page.header.revision
        if revision < self._list_revision:
            self._refuse_older(revision, self._list_revision)
            return
        # All pages are at the revision of the first one. The headers of later pages have etcd's revision at that time.
        self._list_revision = self._list_revision or revision
        self._loader.add(item.page.kvs)
        self._upstream.on_list_page(item.page, self._now)
        self._enter(Phase.LISTING, self._config.page_timeout)

    def _on_list_ended(self, item: messages.ListEnded) -> None:
        """Publishes the first list at once. A later one must be verified to continue the published snapshot."""
        if not self._connection.is_expected(item.request_id, self._connection.list_id):
            return
        if not self._list_revision:
            self._switch_member(self._connection.member_error("ended a list without a page"))
            return
        self._connection.list_id = None
        listing = self._published.without_orphans(self._loader.finish(self._list_revision))
        if listing.cluster is not None and self._upstream.list_epoch is not None:
            listing.restores = (self._upstream.list_epoch - listing.cluster.epoch) % 2**64  # see `Snapshot.position`
        problem = self._published.find_problem(listing)
        if problem is not None:
            is_empty = listing.cluster is None and listing.generation_record is None and not has_only_orphans(listing)
            self._stop_publishing(problem, is_empty=is_empty)
        elif self._published.snapshot is None:
            self._publish_list(listing, Continuity.PROVEN)
        else:
            self._unverified_list = listing
            self._verify(Phase.VERIFYING_LIST)

    def _on_list_compacted(self, item: messages.ListCompacted) -> None:
        if self._connection.is_expected(item.request_id, self._connection.list_id):
            self._relist("compactions", "etcd compacted the list's revision before the last page")

    def _on_list_failed(self, item: messages.ListFailed) -> None:
        if self._connection.is_expected(item.request_id, self._connection.list_id):
            self._switch_member(item.error)

    def _publish_list(self, listing: Snapshot, continuity: Continuity) -> None:
        theirs, ours = self._upstream.current_at, self._current_at
        if continuity is not Continuity.PROVEN and theirs is not None and ours is not None and theirs < ours:
            # The agent may have been cut off since before a recovery. Its data would look like another restore.
            self._refuse_older(listing.revision, self._published.revision)
            return
        first = self._published.snapshot is None
        before_restore = self.restores.before_restore
        if self.restores.last_good is None:
            self._last_good_at = self._current_at
        outcome = self._published.replace(listing, continuity)
        if isinstance(outcome, Ignored):
            self._refuse_older(listing.revision, self._published.revision)
            return
        if self.restores.before_restore is not before_restore:
            self._connection.count_and_warn("restores", "etcd was restored: its current records are now published")
        self._unverified_list = None
        self._must_list = False
        self._cluster_problem = None
        if self._upstream.current_at is not None:
            self._current_at = self._upstream.current_at
        self._publish(outcome, joined=not first)
        self._open_watch()

    def _refuse_older(self, revision: int, known: int) -> None:
        """The member lags behind another one that was used before (F10)."""
        member = name_endpoint(self._connection.endpoint)
        text = f"{member} answered at revision {revision}, after revision {known} had been seen"
        self._connection.count_and_warn("older", text)
        self._switch_member(self._connection.member_error("answers with older data than was seen before"))

    # --- verifying that etcd was not restored

    def _verify(self, phase: Phase) -> None:
        """Asks whether etcd still has the published snapshot in its history. `_finish_verification` continues."""
        self._enter(phase, self._config.request_timeout)
        snapshot, commit = self._published.current, self._acknowledged
        if commit and commit.position.epoch == snapshot.position.epoch and commit.position.revision > snapshot.revision:
            self._connection.request_acknowledged_commit(self._now, snapshot, commit)
        else:
            self._connection.request_published_generation(self._now, snapshot)

    def _on_commit_acknowledged(self, item: messages.CommitAcknowledged) -> None:
        self._acknowledged = item

    def _on_recovery_expected(self, item: messages.RecoveryExpected) -> None:
        self._expect_recovery(item.replaced_epoch)

    def _expect_recovery(self, replaced_epoch: int | None) -> None:
        self._replaced_epoch = replaced_epoch
        self._connection.muted_counters = frozenset() if replaced_epoch is None else _SIGNS_OF_RECOVERY

    def _acknowledged_commit_answered(self, pending: PendingRead, item: messages.ReadAnswered) -> None:
        """If the ledger entry is missing, etcd was restored. Only a list can show that it was pruned instead."""
        listing, revision = self._unverified_list, pending.commit_revision
        is_pruned = listing is not None and listing.cluster is not None and listing.cluster.ledger_floor > revision
        if is_pruned or any(kv.mod_revision == revision for kv in item.result.kvs):
            self._enter(self.phase, self._config.request_timeout)
            self._connection.request_published_generation(self._now, pending.snapshot)
        elif listing is None:
            self._relist("alarms", f"etcd does not have the commit that it acknowledged at revision {revision}")
        else:
            self._publish_list(listing, Continuity.BROKEN)

    def _on_read(self, item: messages.ReadOutcome) -> None:
        pending = self._connection.take_read(item.request_id)
        if pending is None:
            return
        if isinstance(item, messages.ReadAnswered):
            self._connection.note_answer(pending, self._now)
        match pending.purpose, item:
            case ReadPurpose.PROBE, messages.ReadAnswered():
                self._probe_answered(pending, item)
            case ReadPurpose.PROBE, messages.ReadFailed():
                self._probe_failed(item.error)
            case ReadPurpose.EPHEMERAL_KEYS, messages.ReadAnswered():
                self._ephemeral_keys_answered(pending, item)
            case ReadPurpose.ACKNOWLEDGED_COMMIT, messages.ReadAnswered():
                self._acknowledged_commit_answered(pending, item)
            case ((ReadPurpose.PUBLISHED_GENERATION | ReadPurpose.LEDGER_ENTRY | ReadPurpose.ACKNOWLEDGED_COMMIT), _):
                self._verification_answered(pending, item)
            case _:  # a comparison of ephemeral keys failed; the next one is already scheduled
                pass

    def _verification_answered(self, pending: PendingRead, item: messages.ReadOutcome) -> None:
        last_commit = pending.snapshot.generation_record
        continuity = Continuity.UNPROVEN
        header: RawHeader | None = None
        match item:
            case messages.ReadFailed(error=error):
                self._switch_member(error)
                return
            case messages.ReadFutureRevision():
                continuity = Continuity.BROKEN
            case messages.ReadCompacted():
                # The ledger can still prove that the last published commit is in etcd's history. That is enough for a
                # complete list. It is not enough to resume a watch, because another commit may have been compacted.
                key = ledger_key(last_commit) if pending.purpose is ReadPurpose.PUBLISHED_GENERATION else None
                if key is not None and self._unverified_list is not None:
                    self._connection.request_ledger_entry(self._now, pending.snapshot, key)
                    return
            case messages.ReadAnswered(result=result):
                header = result.header
                if pending.purpose is ReadPurpose.PUBLISHED_GENERATION:
                    continuity = check_generation(last_commit, result.kvs)
                else:
                    continuity = check_ledger_entry(last_commit, result.kvs)
        self._finish_verification(continuity, header)

    def _finish_verification(self, continuity: Continuity, header: RawHeader | None) -> None:
        """Publishes the list, or accepts the watch if it continues the snapshot. Otherwise lists all records."""
        published = self._published.snapshot
        if self._unverified_list is not None:
            self._publish_list(self._unverified_list, continuity)
        elif continuity is Continuity.PROVEN and header is not None:
            self._accept_watch(header)
        elif continuity is Continuity.BROKEN and published is not None:
            self._cluster_problem = None if published.cluster is None else restore_error(published)
            self._relist("alarms", continuity.value)
        else:
            self._relist("compactions", continuity.value)

    def _verify_again(self, reason: str) -> None:
        """Holds events back until it is verified again that etcd was not restored."""
        self._connection.count_and_warn("alarms", f"checking whether etcd was restored: {reason}")
        self._connection.abandon_reads()
        self._resumed = True
        self._verify(Phase.VERIFYING_WATCH)

    # --- the watch

    def _open_watch(self) -> None:
        self._enter(Phase.OPENING_WATCH, self._config.watch_open_timeout)
        self._revisions.clear()
        self._held_events = 0
        self._connection.open_watch(self._published.revision + 1)

    def _on_watch_message(self, item: messages.WatchMessage) -> None:
        """Publishes the events, or holds them back until the watch is verified."""
        if not self._connection.is_expected(item.stream_id, self._connection.stream_id):
            return
        response = item.response
        if response.canceled:
            self._connection.stream_id = None
            if is_compaction(response):
                self._relist("compactions", "etcd has compacted the revision from which the watch was to resume")
            else:
                self._switch_member(cancel_error(response, self._connection.endpoint))
            return
        self._upstream.on_watch_response(response, self._now)
        if self._upstream.is_cut_off(self._now, self._config.stall_timeout) and self._connection.member_count > 1:
            self._switch_member(self._connection.count_member_error("cut_offs", "has no connection to etcd"))
            return
        if self.phase in PUBLISHING_PHASES:
            if isinstance(response, AgentWatchResponse):  # The watch is verified, so the agent belongs to this cluster.
                self.outage_confirmed_at = max(self.outage_confirmed_at, self._now - response.outage_age)
            # Only a probe shows that a new watch of etcd has caught up, so events must not keep postponing that one.
            if self._upstream.is_agent or self._monitor.has_probed:
                self._monitor.on_response(self._now)
            anomaly = self._headers.find_anomaly(response.header, self._published.revision)
            if anomaly is not None:
                self._verify_again(anomaly)
        try:
            self._revisions += split_revisions(response)
        except OutOfOrder as error:
            self._relist("gaps", f"the watch is out of order: {error}")
            return
        if self.phase in PUBLISHING_PHASES:
            self._publish_revisions()
            return
        self._held_events += len(response.events)
        if self._held_events > self._config.max_held_events:
            self._relist("compactions", "too many events arrived before the watch was verified")
        elif response.created and self.phase is Phase.OPENING_WATCH:
            self._verify(Phase.VERIFYING_WATCH)

    def _on_watch_ended(self, item: messages.WatchEnded) -> None:
        if self._connection.is_expected(item.stream_id, self._connection.stream_id):
            self._connection.stream_id = None
            self._switch_member(item.error or self._connection.member_error("ended the watch"))

    def _accept_watch(self, header: RawHeader) -> None:
        """The watch is verified: publishes the events that were held back."""
        self._headers.trust(header)
        self.phase = Phase.CATCHING_UP
        self._monitor = self._monitor.for_next_stream(self._now)
        self._held_events = 0
        self._publish_revisions()
        if self.phase is not Phase.CATCHING_UP:
            return
        if self._upstream.is_live:
            self._send_probe()
        else:
            # An agent without etcd fails each probe, although its watch works. So the first one is postponed.
            self._monitor.on_response(self._now)

    def _publish_revisions(self) -> None:
        while self._revisions:
            revision = self._revisions.popleft()
            outcome = self._published.advance(revision)
            if isinstance(outcome, Accepted):
                self._publish(outcome, joined=revision.joined)
                self._monitor.on_published(self._now)
            elif isinstance(outcome, Ignored):
                self._connection.counters.duplicates += outcome.event_count
            elif isinstance(outcome, RelistNeeded):
                self._relist(outcome.counter, outcome.reason)
                return
            else:
                self._stop_publishing(outcome.problem)
                return
        self._check_completeness()

    def _check_completeness(self) -> None:
        """If the snapshot has everything that the member has, it is current, and the watch has caught up."""
        if self._upstream.is_agent:
            is_complete = self._upstream.has_all_of_agent(self._published.revision)
            current_at = self._upstream.current_at
        else:
            is_complete = self._monitor.is_caught_up(self._published.last_commit_revision)
            current_at = self._now
        if is_complete:
            self._current_at = self._current_at if current_at is None else current_at
            self._mark_following()

    def _publish(self, outcome: Accepted, *, joined: bool) -> None:
        if self._acknowledged and self._acknowledged.position.epoch != outcome.snapshot.position.epoch:
            self._acknowledged = None
        cluster = outcome.snapshot.cluster
        if self._replaced_epoch is not None and cluster is not None and cluster.epoch != self._replaced_epoch:
            self._expect_recovery(None)
        self._connection.actions.append(messages.Publish(outcome.snapshot, outcome.changes, joined, outcome.events))
        self._connection.report_quarantined(outcome.snapshot)

    def _mark_following(self) -> None:
        if self.phase is Phase.CATCHING_UP:
            self.phase = Phase.FOLLOWING
            self._was_live = True
            self._connection_problem = None
            self._failures.clear()
            self._schedule_ephemeral_check()
            if self._resumed:
                # The generation proves that no commit was lost. A restore may still have undone changes of ephemeral
                # keys.
                self._connection.request_ephemeral_keys(self._now, self._published.current)
            self._backoff.mark_healthy(self._now)

    def _schedule_ephemeral_check(self) -> None:
        size = ClusterSize.of(self._published.current)
        delay = size.ephemeral_check_delay(self._config.ephemeral_check_interval, self._random)
        self._next_ephemeral_check = self._now + delay

    def _on_inconsistency_found(self, item: messages.InconsistencyFound) -> None:
        if self.phase in PUBLISHING_PHASES:  # otherwise the snapshot is about to be verified or listed anyway
            self._relist("distrust", item.reason)

    # --- probes and timeouts

    def _on_watch_late(self, _: messages.WatchLate) -> None:
        if self.phase in PUBLISHING_PHASES and self._monitor.may_probe_early(self._now):
            self._send_probe()

    def _send_probe(self) -> None:
        timeout = self._connection.request_probe(self._now, self._published.current)
        self._monitor.on_probe_sent(self._now, timeout)

    def _probe_answered(self, pending: PendingRead, item: messages.ReadAnswered) -> None:
        last_commit, current = pending.snapshot.generation_record, generation_record_of(item.result.kvs)
        if last_commit is not None and current is None:
            self._relist("alarms", "the generation does not exist any more")
            return
        anomaly = self._headers.find_anomaly(item.result.header, pending.snapshot.revision)
        anomaly = anomaly or find_probe_anomaly(last_commit, current)
        if anomaly is not None:
            self._verify_again(anomaly)
            return
        last_published = self._published.last_commit_revision
        self._monitor.on_probe_answered(self._now, 0 if current is None else current.mod_revision, last_published)
        if self._monitor.is_caught_up(last_published):
            self._current_at = max(self._current_at or pending.sent_at, pending.sent_at)
            self._mark_following()

    def _probe_failed(self, error: EtcdMetaError) -> None:
        if self._monitor.on_probe_failed(self._now):
            self._switch_member(error)

    def _ephemeral_keys_answered(self, pending: PendingRead, item: messages.ReadAnswered) -> None:
        assert pending.kind is not None  # set for reads with this purpose
        key = find_divergence(pending.snapshot, pending.kind, item.result.kvs, self._prefix_length)
        if key is not None:
            self._relist("divergences", f"{key.decode('ascii', 'backslashreplace')} differs from the snapshot")

    def _on_tick(self, _: messages.Tick) -> None:
        if self.phase in PUBLISHING_PHASES:
            self._check_watch()
        elif self.phase is Phase.BACKING_OFF and self._now >= self._deadline:
            self._connect()
        elif self.phase not in DISCONNECTED_PHASES and self._now >= self._deadline:
            error = self._connection.count_member_error("silences", f"did not answer in time ({self.phase.value})")
            self._switch_member(error)

    def _check_watch(self) -> None:
        if self._monitor.is_stalled(self._now, self._published.last_commit_revision):
            error = self._connection.count_member_error("stalls", "does not deliver events that were committed")
            self._switch_member(error)
            return
        if self._monitor.is_probe_overdue(self._now):
            self._connection.abandon_reads(ReadPurpose.PROBE)
            self._probe_failed(self._connection.member_error("does not answer"))
        if self.phase in PUBLISHING_PHASES and self._monitor.is_probe_due(self._now):
            self._send_probe()
        if self.phase is Phase.FOLLOWING and self._now >= self._next_ephemeral_check:
            self._schedule_ephemeral_check()
            self._connection.request_ephemeral_keys(self._now, self._published.current)

    def _next_tick(self) -> float | None:
        """When `_on_tick` must be called at the latest. Returns None if there is nothing to wait for."""
        if self.phase in PUBLISHING_PHASES:
            next_check = self._monitor.next_check(self._published.last_commit_revision)
            return min(next_check, self._next_ephemeral_check) if self.phase is Phase.FOLLOWING else next_check
        if self.phase in DISCONNECTED_PHASES and self.phase is not Phase.BACKING_OFF:
            return None
        return self._deadline
