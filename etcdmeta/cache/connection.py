"""The follower's connection to one member at a time: requests in flight, detection of hung watches, retry delays.

- `MemberConnection` creates the actions of `etcdmeta.cache.messages`, and knows which answers are still expected.
- `WatchMonitor` detects a watch that no longer delivers events.
- `UpstreamFreshness` keeps track of how current the data of an agent is that serves as source instead of etcd.
- `FollowerBackoff` decides how long to wait before the next attempt.

``endpoint`` and "member" mean an agent's address if the follower uses agents. All times are seconds of the follower's
clock.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum
from typing import NamedTuple

from etcdmeta.cache import messages
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.cache.messages import Action
from etcdmeta.cache.state import FollowerCounters
from etcdmeta.errors import EtcdMetaError, PermissionDenied, Unauthenticated, Unavailable
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.outages import PEERS_ENDPOINT, name_endpoint
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.keys import RecordKind, prefix_end
from etcdmeta.records.transaction import AgentWatchResponse, RawKeyValue, RawWatchResponse, ReadResult


class ReadPurpose(Enum):
    """What a read is for."""

    PUBLISHED_GENERATION = "published generation"
    """Reads the generation at the published revision, to prove that etcd was not restored."""
    LEDGER_ENTRY = "ledger entry"
    """Reads the ledger entry of the last published commit, for the same purpose, if etcd has compacted that
    revision."""
    ACKNOWLEDGED_COMMIT = "acknowledged commit"
    """Reads the ledger entry of a commit that etcd has acknowledged, but that no watch has delivered yet."""
    PROBE = "probe"
    """Reads the current generation, to find out whether the watch delivers all commits."""
    EPHEMERAL_KEYS = "ephemeral keys"
    """Reads ephemeral keys at the published revision, to compare them with the snapshot."""


class PendingRead(NamedTuple):
    """A read without an answer yet. ``snapshot``: the published one when the read was sent."""

    purpose: ReadPurpose
    sent_at: float
    snapshot: Snapshot
    kind: RecordKind | None = None
    """For `ReadPurpose.EPHEMERAL_KEYS`: which kind is read."""
    commit_revision: int = 0
    """For `ReadPurpose.ACKNOWLEDGED_COMMIT`: the revision that the entry must have."""


class MemberConnection:
    """Sends requests to the current member. The actions of one step are collected in `actions`.

    ``prefix``: the cluster's prefix in etcd. ``member_index``: the first endpoint to use.

    Request and stream ids are never reused, so that a late answer to an abandoned request is recognised.
    """

    def __init__(self, endpoints: Sequence[str], prefix: bytes, config: FollowerConfig, member_index: int) -> None:
        self.counters = FollowerCounters()
        self.muted_counters: frozenset[str] = frozenset()
        """`count_and_warn` increments these without a warning."""
        self.actions: list[Action] = []
        self.stream_id: int | None = None
        """The open watch, or None."""
        self.list_id: int | None = None
        """The list in progress, or None."""
        self._endpoints = tuple(endpoints)
        self.endpoint = endpoints[member_index]
        """The current member."""
        self._prefix = prefix
        self._state_range = prefix + keys.STATE_PREFIX, prefix_end(prefix + keys.STATE_PREFIX)
        self._config = config
        self._ids = itertools.count(1)
        self._reads: dict[int, PendingRead] = {}
        self._probe_timeout = config.probe_timeout

    @property
    def member_count(self) -> int:
        return len(self._endpoints)

    def switch_member(self) -> None:
        """Switches to the next endpoint (round robin)."""
        self.endpoint = self._endpoints[(self._endpoints.index(self.endpoint) + 1) % len(self._endpoints)]

    def use_endpoints(self, endpoints: Sequence[str]) -> None:
        """Replaces the endpoints. If the current one is not among them, the first one becomes current."""
        current = self.endpoint
        self._endpoints = tuple(endpoints)
        self.endpoint = current if current in endpoints else endpoints[0]

    def disconnect(self) -> None:
        """Cancels the watch and abandons all requests."""
        if self.stream_id is not None:
            self.actions.append(messages.CancelWatch(self.stream_id))
        self.stream_id = self.list_id = None
        self.abandon_reads()

    # --- requests

    def request_list(self) -> None:
        """Lists everything below ``state/``."""
        self.list_id = next(self._ids)
        timeout = self._config.page_timeout
        self.actions.append(messages.RequestList(self.list_id, self.endpoint, *self._state_range, timeout))

    def open_watch(self, from_revision: int) -> None:
        """Watches everything below ``state/``."""
        self.stream_id = next(self._ids)
        self.actions.append(messages.OpenWatch(self.stream_id, self.endpoint, *self._state_range, from_revision))

    def request_published_generation(self, now: float, snapshot: Snapshot) -> None:
        pending = PendingRead(ReadPurpose.PUBLISHED_GENERATION, now, snapshot)
        self._request_read(pending, keys.GENERATION, revision=snapshot.revision)

    def request_ledger_entry(self, now: float, snapshot: Snapshot, key: bytes) -> None:
        self._request_read(PendingRead(ReadPurpose.LEDGER_ENTRY, now, snapshot), key)

    def request_acknowledged_commit(self, now: float, snapshot: Snapshot, commit: messages.CommitAcknowledged) -> None:
        pending = PendingRead(ReadPurpose.ACKNOWLEDGED_COMMIT, now, snapshot, commit_revision=commit.position.revision)
        self._request_read(pending, commit.ledger_key)

    def request_probe(self, now: float, snapshot: Snapshot) -> float:
        """Returns its timeout. That grows with the time of the last answer, so that a slow member is not given up."""
        self._request_read(PendingRead(ReadPurpose.PROBE, now, snapshot), keys.GENERATION)
        return self._probe_timeout

    def request_ephemeral_keys(self, now: float, snapshot: Snapshot) -> None:
        for kind, (start, end) in EPHEMERAL_RANGES.items():
            pending = PendingRead(ReadPurpose.EPHEMERAL_KEYS, now, snapshot, kind)
            self._request_read(pending, start, revision=snapshot.revision, range_end=end)

    def _request_read(
        self, pending: PendingRead, key: bytes, *, revision: int = 0, range_end: bytes | None = None
    ) -> None:
        request_id = next(self._ids)
        self._reads[request_id] = pending
        timeout = self._probe_timeout if pending.purpose is ReadPurpose.PROBE else self._config.request_timeout
        end = None if range_end is None else self._prefix + range_end
        deadline = pending.sent_at + timeout
        self.actions.append(
            messages.RequestRead(request_id, self.endpoint, self._prefix + key, deadline, revision, end)
        )

    # --- answers

    def take_read(self, request_id: int) -> PendingRead | None:
        """The read that an answer belongs to. Returns None if the read was abandoned."""
        pending = self._reads.pop(request_id, None)
        if pending is None:
            self.counters.superseded += 1
        return pending

    def note_answer(self, pending: PendingRead, now: float) -> None:
        if pending.purpose is not ReadPurpose.EPHEMERAL_KEYS:  # that answer is large
            wanted = min(2 * (now - pending.sent_at), self._config.request_timeout)
            self._probe_timeout = max(self._config.probe_timeout, wanted)

    def is_expected(self, answer_id: int, expected_id: int | None) -> bool:
        """Whether an answer belongs to the current list or watch."""
        if answer_id == expected_id:
            return True
        self.counters.superseded += 1
        return False

    def abandon_reads(self, purpose: ReadPurpose | None = None) -> None:
        """Ignores the answers to all reads, or to those with one purpose."""
        self._reads = {
            request_id: pending
            for request_id, pending in self._reads.items()
            if purpose is not None and pending.purpose is not purpose
        }

    # --- reports

    def report_quarantined(self, snapshot: Snapshot) -> None:
        """Counts the quarantined records of a new snapshot, and logs a warning if there are more than before."""
        unreadable = len(snapshot.unreadable)
        if unreadable > self.counters.unreadable:
            last = list(snapshot.unreadable)[-1].decode("ascii", "backslashreplace")
            text = f"records that cannot be decoded are quarantined: {unreadable}, the last one is {last}"
            self.actions.append(messages.LogWarning(text, "unreadable", unreadable))
        self.counters.unreadable = unreadable

    def count_and_warn(self, counter: str, text: str) -> None:
        """Increments a counter and logs a warning. Does nothing if ``counter`` is empty."""
        if not counter:
            return
        total = getattr(self.counters, counter) + 1
        setattr(self.counters, counter, total)
        if counter not in self.muted_counters:
            self.actions.append(messages.LogWarning(text, counter, total))

    def member_error(self, what: str) -> Unavailable:
        """An error of the current member. ``what`` follows its name in the message."""
        return Unavailable(f"{name_endpoint(self.endpoint)} {what}", value=self.endpoint)

    def count_member_error(self, counter: str, what: str) -> Unavailable:
        """The same as `member_error`, and increments a counter."""
        setattr(self.counters, counter, getattr(self.counters, counter) + 1)
        return self.member_error(what)


# --- Agents as source
#
# An agent sends its own snapshot and the changes to it. It has already checked that these continue etcd's history, and
# reports with every response how old its snapshot is. The age of our snapshot is the age that the agent reported, plus
# the time since. If the agent loses its connection to etcd, our snapshot becomes stale, although our watch works.


class UpstreamFreshness:
    """How current the data of the connected agent is. Data of an etcd member counts as current when it arrives."""

    def __init__(self, endpoint: str = "") -> None:
        self.is_agent = False
        """Whether the member is an agent. Known after the first response of a watch."""
        self.current_at: float | None = None
        """When the agent's snapshot was last known to be current; None if the agent has not reported that."""
        self.problem: Unavailable | None = None
        """Set while an agent reports that it has no connection to etcd."""
        self.list_epoch: int | None = None
        """The epoch in the position of an agent's list. It shows whether the agent has noticed a restore."""
        self._endpoint = endpoint
        self._agent_revision: int | None = None
        self._stale_since: float | None = None

    @property
    def is_live(self) -> bool:
        """False if the source is an agent without a connection to etcd."""
        return self.problem is None

    def on_list_page(self, page: ReadResult, now: float) -> None:
        self.list_epoch = page.epoch
        if page.age is not None:
            self.current_at = now - page.age
        elif page.epoch is not None:  # The page comes from an agent, whose data may be of any age.
            self.current_at = -math.inf

    def on_watch_response(self, response: RawWatchResponse, now: float) -> None:
        if not isinstance(response, AgentWatchResponse):
            return
        self.is_agent = True
        if response.live:
            self.problem = self._stale_since = None
        elif self.problem is None:
            is_peer = self._endpoint == PEERS_ENDPOINT
            agent = name_endpoint(self._endpoint) if is_peer else f"the agent {self._endpoint}"
            self.problem = Unavailable(
                f"{agent} has no connection to etcd",
                value=self._endpoint,
                remedy="reads return the agent's last snapshot meanwhile; see `etcdmeta agent status`",
            )
            self._stale_since = now
        if not response.created:  # events up to the revision of the created response may still follow
            self._agent_revision = response.header.revision
            if response.age is not None:
                self.current_at = now - response.age

    def has_all_of_agent(self, revision: int) -> bool:
        """Whether a snapshot at this revision contains everything that the agent has."""
        return self._agent_revision is not None and revision >= self._agent_revision

    def is_cut_off(self, now: float, timeout: float) -> bool:
        """Whether the agent has been without etcd for so long that the follower should switch to another one."""
        return self._stale_since is not None and now >= self._stale_since + timeout


# --- Hung watches

MAX_STALL_TIMEOUT_FACTOR = 16
"""The stall timeout stops doubling at this multiple of `FollowerConfig.stall_timeout`."""


class WatchMonitor:
    """Detects a hung watch (failure mode F7, schemas/README.md).

    A frozen member sends nothing, which looks the same as an idle cluster. So if the watch has been silent for a while,
    the follower reads the generation from the same member. This read is called a probe. The watch is considered hung if
    several probes fail, or if a probe sees a commit that the watch does not deliver.

    The timeout for the missing commit doubles for the next watch if it has expired, until a revision is published.
    Otherwise, on a slow connection, every watch could be given up before a very large revision has arrived, and the
    next one would start over with it.
    """

    def __init__(self, config: FollowerConfig, now: float, stall_timeout: float | None = None) -> None:
        """``stall_timeout``: replaces the configured one until a revision is published."""
        self._config = config
        self._stall_timeout = config.stall_timeout if stall_timeout is None else stall_timeout
        self._stalled = False
        self._next_probe = now
        self._probe_overdue_at: float | None = None
        """None while no probe is on its way."""
        self._probe_ended_at = -math.inf
        self._failures = 0
        self._probed_revision: int | None = None
        """Revision of the newest commit that a probe has seen. Commits are compared by their mod revisions."""
        self._last_progress = now

    def for_next_stream(self, now: float) -> WatchMonitor:
        """The monitor for the next watch. Keeps the stall timeout, and doubles it if it has expired for this watch."""
        if not self._stalled:
            return WatchMonitor(self._config, now, self._stall_timeout)
        longest = MAX_STALL_TIMEOUT_FACTOR * self._config.stall_timeout
        return WatchMonitor(self._config, now, min(2 * self._stall_timeout, longest))

    def on_response(self, now: float) -> None:
        self._next_probe = now + self._config.probe_after_silence

    def on_published(self, now: float) -> None:
        self._last_progress = now
        self._stall_timeout = self._config.stall_timeout

    def on_probe_sent(self, now: float, timeout: float) -> None:
        self._probe_overdue_at = now + 2 * timeout

    def on_probe_answered(self, now: float, last_commit: int, published: int) -> None:
        """``last_commit``, ``published``: mod revisions of the last commit in etcd, and in our snapshot; 0 for none."""
        self._probe_overdue_at, self._probe_ended_at = None, now
        self._failures = 0
        self._next_probe = now + self._config.probe_after_silence
        if self._probed_revision is None or published >= self._probed_revision:
            # The snapshot was complete until now, so the time to deliver the missing commit starts now.
            self._last_progress = now
        self._probed_revision = max(last_commit, self._probed_revision or 0)

    def on_probe_failed(self, now: float) -> bool:
        """Returns True if the follower should switch to another member."""
        self._probe_overdue_at, self._probe_ended_at = None, now
        self._failures += 1
        self._next_probe = now + self._config.probe_retry_delay
        return self._failures >= self._config.max_probe_failures

    @property
    def has_probed(self) -> bool:
        """Whether a probe has been answered."""
        return self._probed_revision is not None

    def is_caught_up(self, published: int) -> bool:
        """Whether every commit that a probe has seen is published."""
        return self._probed_revision is not None and published >= self._probed_revision

    def is_stalled(self, now: float, published: int) -> bool:
        """Whether the watch has failed to deliver a commit for too long."""
        behind = self._probed_revision is not None and published < self._probed_revision
        self._stalled = behind and now >= self._last_progress + self._stall_timeout
        return self._stalled

    def is_probe_due(self, now: float) -> bool:
        return self._probe_overdue_at is None and now >= self._next_probe

    def may_probe_early(self, now: float) -> bool:
        """Whether a caller that waits for the watch may cause a probe. Many callers must not cause many probes."""
        return self._probe_overdue_at is None and now >= self._probe_ended_at + self._config.probe_retry_delay

    def is_probe_overdue(self, now: float) -> bool:
        """Whether a probe has no answer, although the driver should have ended it at its deadline."""
        return self._probe_overdue_at is not None and now >= self._probe_overdue_at

    def next_check(self, published: int) -> float:
        """The time at which one of the conditions above may become true."""
        times = [self._next_probe if self._probe_overdue_at is None else self._probe_overdue_at]
        if self._probed_revision is not None and published < self._probed_revision:
            times.append(self._last_progress + self._stall_timeout)
        return min(times)


# --- Retry delays (F11)


class FollowerBackoff:
    """The follower's retry delays: it tries to connect often, and lists rarely.

    - Before switching to another member. Each member is tried once with hardly any delay. After that the delay stays
      short, unless the attempts are costly for the members.
    - Before listing all records again. The first list has no delay.
    """

    def __init__(self, config: FollowerConfig, random: Callable[[], float]) -> None:
        self._config = config
        self._random = random
        self._member_failures = self._costly_failures = self._list_failures = 0  # in a row
        self._healthy_since: float | None = None

    def mark_healthy(self, now: float) -> None:
        """To be called when the follower becomes live."""
        self._healthy_since = now

    def before_next_member(self, now: float, member_count: int, *, costly: bool = False) -> float:
        """The seconds to wait after an error of a member. ``costly``: the member has worked for the failed attempt."""
        self._end_health(now)
        self._member_failures += 1
        if self._member_failures < member_count:
            return self._random() * self._config.max_switch_delay
        if costly:
            self._costly_failures += 1
            return self._next_delay(self._costly_failures, self._config.backoff_max)
        return self._next_delay(self._member_failures - member_count + 1, self._config.reconnect_delay)

    def before_next_list(self, now: float) -> float:
        """The seconds to wait if the snapshot cannot be continued."""
        self._end_health(now)
        self._list_failures += 1
        return self._next_delay(self._list_failures - 1, self._config.backoff_max) if self._list_failures > 1 else 0.0

    def _next_delay(self, failures: int, maximum: float) -> float:
        return backoff_delay(failures, self._random(), first=self._config.backoff_base, maximum=maximum)

    def _end_health(self, now: float) -> None:
        live_seconds = 0.0 if self._healthy_since is None else now - self._healthy_since
        if live_seconds >= self._config.reconnect_delay:
            self._member_failures = 0
        if live_seconds >= self._config.backoff_reset_after:
            self._costly_failures = self._list_failures = 0
        self._healthy_since = None


# --- Cancelled watches (F5)
#
# etcd gives the reason as an English sentence. Only a compaction has a field of its own.

_CANCEL_REASONS: tuple[tuple[str, type[EtcdMetaError], str], ...] = (
    ("permission denied", PermissionDenied, "grant this user the reader role for the cluster's prefix"),
    ("invalid auth token", Unauthenticated, "sign in again"),
    ("user name is empty", Unauthenticated, "give a user and password: this etcd requires them"),
    ("authentication", Unauthenticated, "check user and password"),
)
"""Parts of the messages of etcd 3.4 to 3.6, in lower case, with the error and the remedy. The first match counts."""


def is_compaction(response: RawWatchResponse) -> bool:
    """Whether etcd has compacted the revision from which the watch was to start."""
    return response.compact_revision > 0 or "compacted" in response.cancel_reason.lower()


def cancel_error(response: RawWatchResponse, endpoint: str) -> EtcdMetaError:
    """The error for a watch that etcd cancelled for another reason than a compaction."""
    reason = response.cancel_reason
    for words, error, remedy in _CANCEL_REASONS:
        if words in reason.lower():
            return error(f"{name_endpoint(endpoint)} cancelled the watch: {reason}", value=endpoint, remedy=remedy)
    return Unavailable(f"{name_endpoint(endpoint)} cancelled the watch: {reason or 'no reason given'}", value=endpoint)


# --- Comparing ephemeral keys with etcd
#
# A lost event of an ephemeral key leaves no gap in the generation. So these keys are read from etcd at a revision that
# was published, and compared with the snapshot of that revision. Any difference means that an event was lost.

EPHEMERAL_RANGES = {
    RecordKind.LIVENESS: (b"state/live/", b"state/live0"),
    RecordKind.PROGRESS: (b"state/progress/", b"state/progress0"),
}


def find_divergence(
    snapshot: Snapshot, kind: RecordKind, kvs: Iterable[RawKeyValue], prefix_length: int
) -> bytes | None:
    """The relative key of the first difference between a snapshot and etcd. Returns None if there is none."""
    start, end = EPHEMERAL_RANGES[kind]
    cached = dict(_cached_values(snapshot, kind))
    cached |= {key: row[:2] for key, row in snapshot.tables.others.items() if start <= key < end}
    stored = {kv.key[prefix_length:]: (kv.value, kv.mod_revision) for kv in kvs}
    differing = (key for key in sorted(cached.keys() | stored.keys()) if cached.get(key) != stored.get(key))
    return next(differing, None)


def _cached_values(snapshot: Snapshot, kind: RecordKind) -> Iterator[tuple[bytes, tuple[bytes, int]]]:
    """Each ephemeral key of a snapshot with its value and mod revision. A restored etcd uses revisions again."""
    if kind is RecordKind.LIVENESS:
        for node_id, row in snapshot.tables.liveness.items():
            yield keys.liveness(node_id), row[:2]
    else:
        for (shard_id, node_id), progress_row in snapshot.tables.progress.items():
            yield keys.progress(progress_row[3], progress_row[4], shard_id, node_id), progress_row[:2]
