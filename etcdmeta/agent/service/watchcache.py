"""The agent's cache of recent revisions, from which it serves all watches, and the check that answers are new enough.

`WatchCache` gets each new snapshot from the store, encodes the changes once for all clients, adds them to a
`RevisionLog`, and wakes the tasks that wait for changes. `FreshnessCheck` ensures that an agent never answers with data
older than its caller has already seen.

Everything here belongs to the agent's event loop.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from etcdmeta.agent.limits import Limits
from etcdmeta.agent.status import AgentInfo, read_freshness
from etcdmeta.cache.connection import EPHEMERAL_RANGES, find_divergence
from etcdmeta.consensus.base import Compacted, FutureRevision
from etcdmeta.errors import AgentBehind, ClusterDestroyed, EtcdMetaError, SchemaTooNew, StoreClosed, Unavailable
from etcdmeta.model.snapshot import Position, Snapshot
from etcdmeta.model.tables import GenerationRecord
from etcdmeta.records import keys
from etcdmeta.records.transaction import DELETE_EVENT, RawEvent, RawHeader, RawKeyValue
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.position import encode_position
from etcdmeta.store import MetaStore
from etcdmeta.store.listeners import Publication
from etcdmeta.store.local_cache import is_other_history
from etcdmeta.threads import run_in_thread

log = logging.getLogger("etcdmeta.agent")

_PERMANENT_FAILURES = (SchemaTooNew, ClusterDestroyed, StoreClosed)
"""Problems of the store after which its snapshot does not change any more."""
_FRESHNESS_SECONDS = 0.01
"""Streams that are woken at the same time share one `WatchCache.freshness`."""
_MAX_SUGGESTED_AGENTS = 5


class LatestSnapshot(NamedTuple):
    """The newest snapshot, and the log offset of a reader that has it."""

    snapshot: Snapshot
    offset: int


class WatchCache:
    """Connects the store with the tasks that serve clients."""

    def __init__(self, store: MetaStore, info: AgentInfo, limits: Limits) -> None:
        self._limits = limits
        self.log = RevisionLog(limits)
        self.stream_count = 0
        """Open watches. Each watch counts itself."""
        self.is_closing = False
        self._store = store
        self._info = info
        self._permanent_failure: EtcdMetaError | None = None
        self._freshness = pb.Freshness()
        self._freshness_until = 0.0
        # `_wake` wakes all tasks that wait for an event. The events never stay set.
        self._changed = asyncio.Event()
        self._batch_due = asyncio.Event()
        self._batch_timer: asyncio.TimerHandle | None = None
        self._heartbeat_timer: asyncio.TimerHandle | None = None
        self._unsubscribe: Callable[[], None] = lambda: None

    def start(self) -> None:
        """Starts to follow the store, on the running event loop."""
        loop = asyncio.get_running_loop()

        def publish(publication: Publication) -> None:  # runs in the store's thread
            with suppress(RuntimeError):  # the loop has ended
                loop.call_soon_threadsafe(self._on_publication, publication)

        self._unsubscribe = self._store.internal.tap(publish)
        self._on_heartbeat()

    def close(self) -> None:
        """Wakes all waiting tasks. Their next call of `check_open` raises."""
        self.is_closing = True
        self._unsubscribe()
        for timer in (self._batch_timer, self._heartbeat_timer):
            if timer is not None:
                timer.cancel()
        _wake(self._changed)
        _wake(self._batch_due)

    # --- reading

    @property
    def is_serving(self) -> bool:
        """Whether there is a snapshot, and the agent is not shutting down."""
        return self.log.snapshot is not None and not self.is_closing

    def latest(self) -> LatestSnapshot:
        """Returns the newest snapshot. Raises the reason if there is none."""
        self.check_open()
        self.check_source()
        if self.log.snapshot is None:
            self._store.snapshot()  # raises the reason
            raise Unavailable(
                "this agent has not received any data from etcd yet",
                remedy="try again in a moment, or ask another agent",
            )
        return LatestSnapshot(self.log.snapshot, self.log.end)

    def last_good(self) -> LatestSnapshot:
        """Like `latest`. But if etcd was emptied or restored, the last snapshot before that, which has no offset."""
        current = self._store.latest()  # first, in case the store notices a restore in between
        return LatestSnapshot(self._store.internal.last_good_snapshot() or current, -1)

    def check_open(self) -> None:
        """Raises `Unavailable` while the agent shuts down, so that clients continue at another agent."""
        if self.is_closing:
            others = _suggest_agents(self._info)
            raise Unavailable(
                "the agent is shutting down",
                value=self._info.address or None,
                rule="a stream ends with its agent; the client can continue at another agent from its last position",
                remedy=f"ask another agent: {others}" if others else None,
            )

    def check_source(self) -> None:
        """Raises the problem because of which the store's snapshot does not change any more.

        Without this error, clients would wait for changes forever. They keep their data and can try another agent,
        which may have a newer version.
        """
        if self._permanent_failure is not None:
            raise self._permanent_failure

    def check_max_age(self) -> None:
        """Raises `TooStale` if the store has a maximum age and its snapshot is older."""
        self._store.snapshot()

    def freshness(self) -> pb.Freshness:
        """Current age and source of the snapshot."""
        now = time.monotonic()
        if now >= self._freshness_until:
            self._freshness_until = now + _FRESHNESS_SECONDS
            self._freshness = read_freshness(self._store)
        return self._freshness

    # --- waiting

    async def wait_for_change(self, deadline: float) -> bool:
        """Returns True after the next publication or heartbeat, False at ``deadline`` (monotonic seconds)."""
        try:
            async with asyncio.timeout(deadline - time.monotonic()):
                return await self._changed.wait()
        except TimeoutError:
            return False

    async def wait_for_batch(self) -> None:
        """Returns when all watches should send: some time after a publication (`Limits.combine`), or at a
        heartbeat."""
        await self._batch_due.wait()

    def _on_publication(self, publication: Publication) -> None:
        try:
            self.log.append(publication)
        except Exception:
            log.exception("cannot encode the changes of a new snapshot; clients get the complete snapshot instead")
            self.log.reset(publication.snapshot)
        _wake(self._changed)
        if self._batch_timer is None and not self.is_closing:
            delay = self._limits.combine if self.stream_count > self._limits.max_unbatched_streams else 0.0
            self._batch_timer = asyncio.get_running_loop().call_later(delay, self._on_batch)

    def _on_batch(self) -> None:
        self._batch_timer = None
        _wake(self._batch_due)

    def _on_heartbeat(self) -> None:
        # The next one is set first, so that no error can end them.
        self._heartbeat_timer = asyncio.get_running_loop().call_later(self._limits.heartbeat / 2, self._on_heartbeat)
        try:
            problem = self._store.freshness().problem
        except StoreClosed as closed:
            problem = closed
        self._permanent_failure = problem if isinstance(problem, _PERMANENT_FAILURES) else None
        _wake(self._changed)
        _wake(self._batch_due)


def _suggest_agents(info: AgentInfo) -> str:
    """Other agents, for an error. Of many it names a few at random, so that the clients do not all turn to the same."""
    others = info.other_agents()
    return ", ".join(random.sample(others, _MAX_SUGGESTED_AGENTS) if len(others) > _MAX_SUGGESTED_AGENTS else others)


def _wake(event: asyncio.Event) -> None:
    event.set()
    event.clear()


# --- The log of recent revisions.

_MAX_ENTRY_EVENTS = 20_000


class LogEntry(NamedTuple):
    """The encoded changes of one revision, and the state after them."""

    position: Position
    generation: int
    generation_record: GenerationRecord | None
    payload: bytes = b""
    joined_after: int | None = None
    """Set for the changes of several revisions whose order is unknown, because the store had to list the metadata
    again: the revision before them."""
    group_ids: tuple[int, ...] = ()
    """The shard groups that have changed."""


class LogBatch(NamedTuple):
    """Consecutive log entries in one payload, and the state of a reader that has it."""

    offset: int
    position: Position
    generation: int
    payload: bytes
    """Empty if there are no new entries."""


class RevisionLog:
    """The last revisions, encoded once for all readers.

    Each reader remembers only an offset: the number of the last entry that it has. The log drops old entries to bound
    its memory, no matter how slow the readers are. A reader whose entry was dropped needs the complete snapshot.

    The log starts again after a restore of etcd, because revisions before and after it are not comparable.

    Payloads can be concatenated, because concatenated protobuf messages are one message.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self.snapshot: Snapshot | None = None
        """The newest one. None until the store has a snapshot."""
        self.bytes = 0
        """Size of all payloads."""
        self._entries: list[LogEntry] = []  # no reader needs the payload of the first one
        self._start = 0  # offset of the first entry

    @property
    def end(self) -> int:
        """Offset of a reader that has everything."""
        return self._start + len(self._entries) - 1

    def append(self, publication: Publication) -> None:
        """Adds the changes of a new snapshot."""
        snapshot, changes, joined, events = publication
        before = self.snapshot
        if before is None or len(events) > _MAX_ENTRY_EVENTS or is_other_history(before, snapshot):
            self.reset(snapshot)
            return
        if events:  # otherwise the store has listed the metadata again and found no difference
            payload = encode_revision(snapshot, joined, events)
            if len(payload) > self._limits.max_entry_bytes:
                self.reset(snapshot)
                return
            entry = _create_entry(snapshot, payload, before.revision if joined else None)
            group_ids = tuple(int(change.ref[1][3]) for change in changes if change.ref[0] is keys.RecordKind.GROUP)
            self._entries.append(entry._replace(group_ids=group_ids))
            self.bytes += len(payload)
            while len(self._entries) > 1 and (
                self.bytes > self._limits.log_bytes or len(self._entries) > self._limits.log_entries
            ):
                self.bytes -= len(self._entries.pop(0).payload)
                self._start += 1
        self.snapshot = snapshot

    def reset(self, snapshot: Snapshot) -> None:
        """Drops all entries. Every reader needs the complete snapshot."""
        self._start += len(self._entries)
        self._entries = [_create_entry(snapshot)]
        self.bytes = 0
        self.snapshot = snapshot

    def offset_at(self, revision: int) -> int | None:
        """Offset of a reader that has everything up to a revision of the current history.

        None if the log does not reach back so far, or if the revision lies within joined changes.
        """
        count = bisect_right(self._entries, revision, key=lambda entry: entry.position.revision)
        if count and count < len(self._entries):
            joined_after = self._entries[count].joined_after
            if joined_after is not None and revision > joined_after:
                return None
        return self._start + count - 1 if count else None

    def entry(self, offset: int) -> LogEntry:
        """The last entry of a reader, which must still be in the log."""
        return self._entries[offset - self._start]

    def groups_after(self, offset: int) -> set[int] | None:
        """The ids of the shard groups that have changed for a reader. None if the log lacks some of the revisions."""
        entries = self._entries[offset - self._start + 1 :]
        if offset < self._start or any(entry.joined_after is not None for entry in entries):
            return None
        return {group_id for entry in entries for group_id in entry.group_ids}

    def batch_after(self, offset: int) -> LogBatch | None:
        """The next entries for a reader, as many as fit in one message. None if the reader's entry was dropped."""
        if offset < self._start:
            return None
        payloads: list[bytes] = []
        size = 0
        for entry in self._entries[offset - self._start + 1 :]:
            size += len(entry.payload)
            if payloads and size > self._limits.piece_bytes:
                break
            payloads.append(entry.payload)
        if not payloads:
            assert self.snapshot is not None
            return LogBatch(offset, self.snapshot.position, self.snapshot.generation, b"")
        last = self.entry(offset + len(payloads))
        return LogBatch(offset + len(payloads), last.position, last.generation, b"".join(payloads))


def _create_entry(snapshot: Snapshot, payload: bytes = b"", joined_after: int | None = None) -> LogEntry:
    return LogEntry(snapshot.position, snapshot.generation, snapshot.generation_record, payload, joined_after)


def encode_revision(snapshot: Snapshot, joined: bool, events: Sequence[RawEvent]) -> bytes:
    """Encodes the changes that led to a snapshot as a ``WatchResponse`` without other fields."""
    message = pb.WatchResponse()
    revision = message.revisions.add(
        revision=snapshot.revision,
        generation=snapshot.generation,
        position=encode_position(snapshot.position),
        joined=joined,
    )
    for event in events:
        kind = pb.Event.DELETE if event.type == DELETE_EVENT else pb.Event.PUT
        revision.events.add(type=kind, kv=record_to_wire(event.kv))
    return message.SerializeToString()


def record_to_wire(kv: RawKeyValue) -> pb.Record:
    return pb.Record(
        key=kv.key,
        value=kv.value,
        create_revision=kv.create_revision,
        mod_revision=kv.mod_revision,
        version=kv.version,
        lease=kv.lease,
    )


def header_to_wire(header: RawHeader) -> pb.Header:
    return pb.Header(
        cluster_id=header.cluster_id,
        member_id=header.member_id,
        revision=header.revision,
        raft_term=header.raft_term,
    )


# --- The check that an answer is not older than what its caller has already seen.


class Coverage(NamedTuple):
    """The agent's snapshot, which covers everything that the caller has seen.

    ``caller_revision``: the caller has all changes of this history up to this revision. None: the caller has seen
    another history and needs the complete snapshot.
    """

    latest: LatestSnapshot
    caller_revision: int | None


class EtcdRevisions(NamedTuple):
    """State of etcd at one moment, without values."""

    revision: int
    commit_revision: int
    """Revision of the last commit."""
    ephemeral: dict[keys.RecordKind, list[RawKeyValue]]
    """The keys below ``live/`` and ``progress/``, which change without a commit."""


class FreshnessCheck:
    """Ensures that an agent never answers with data older than its caller has already seen.

    A caller sends its position (epoch and revision). If the agent's snapshot has reached that revision in the same
    epoch, the agent answers at once. Otherwise it asks etcd for its current revision H with one linearizable read:

    - A position beyond H, or in another epoch, belongs to a history that etcd no longer has: etcd was restored. The
      caller gets the complete snapshot.
    - A position up to H is covered once the agent's snapshot reaches H. It is also covered if nothing below ``state/``
      changed in between. That is common, because the ledger and other users of etcd move the revision, too, and a
      caller that has just listed the metadata is at such a revision.

    If etcd cannot be reached, the agent waits up to `Limits.patience` for its own watch to catch up. Then it
    refuses with `AgentBehind` and names other agents.
    """

    def __init__(self, store: MetaStore, watch_cache: WatchCache, info: AgentInfo, limits: Limits) -> None:
        self._limits = limits
        self._store = store
        self._watch_cache = watch_cache
        self._info = info
        self._lock = asyncio.Lock()
        self._read_at = 0.0
        self._result: EtcdRevisions | EtcdMetaError | None = None

    async def wait_until_covered(
        self, position: Position | None, deadline: float, *, any_epoch: bool = False
    ) -> Coverage:
        """Returns once the agent's snapshot covers what the caller has already seen.

        ``position``: the caller's; without one, any snapshot is sufficient. ``deadline``: monotonic seconds.
        ``any_epoch``: the caller checks by itself that it is in the same history.

        Raises `AgentBehind`, and the reason if the agent has no snapshot.
        """
        latest = self._watch_cache.latest()
        if position is None:
            return Coverage(latest, latest.snapshot.revision)

        def is_same_epoch() -> bool:
            return any_epoch or latest.snapshot.position.epoch == position.epoch

        started_at = time.monotonic()
        deadline = min(deadline, started_at + self._limits.catch_up)
        watch_deadline = min(deadline, started_at + self._limits.watch_delay)
        while is_same_epoch() and latest.snapshot.revision < position.revision:
            if not await self._watch_cache.wait_for_change(watch_deadline):
                break
            latest = self._watch_cache.latest()
        etcd: EtcdRevisions | EtcdMetaError | None = None
        while not (is_same_epoch() and latest.snapshot.revision >= position.revision):
            if not isinstance(etcd, EtcdRevisions):
                before = latest.snapshot.revision
                etcd = await self._read_etcd()
                latest = self._watch_cache.latest()
                if isinstance(etcd, EtcdMetaError):
                    deadline = min(deadline, started_at + self._limits.patience)
                elif before > etcd.revision:
                    etcd = None  # etcd was restored, and our own snapshot is from before: wait until the store notices
            if isinstance(etcd, EtcdRevisions) and self._has_all_of(etcd, latest.snapshot):
                exists = position.revision <= max(etcd.revision, latest.snapshot.revision)
                return Coverage(
                    latest, min(position.revision, latest.snapshot.revision) if is_same_epoch() and exists else None
                )
            self._store.internal.report_late_watch()
            if not await self._watch_cache.wait_for_change(deadline):
                others = _suggest_agents(self._info)
                raise AgentBehind(
                    f"this agent's data is at revision {latest.snapshot.revision}, but the caller has already seen "
                    f"{position.revision}"
                    + (f", and the agent cannot ask etcd: {etcd.message}" if isinstance(etcd, EtcdMetaError) else ""),
                    value=position.revision,
                    rule="an agent does not answer with data older than its caller has already seen",
                    remedy=f"ask another agent: {others}" if others else "ask another agent, or try again",
                )
            latest = self._watch_cache.latest()
        return Coverage(latest, position.revision)

    def _has_all_of(self, etcd: EtcdRevisions, snapshot: Snapshot) -> bool:
        """Whether a snapshot contains everything that etcd had at the time of the read."""
        if snapshot.revision >= etcd.revision:
            return True
        record, prefix_length = snapshot.generation_record, len(self._store.keyspace.prefix)
        return (record.mod_revision if record else 0) == etcd.commit_revision and all(
            find_divergence(snapshot, kind, kvs, prefix_length) is None for kind, kvs in etcd.ephemeral.items()
        )

    async def _read_etcd(self) -> EtcdRevisions | EtcdMetaError:
        """Returns the result of a read that started after this call. All callers that wait share the next read, because
        many clients can come at once, for example when another agent has stopped."""
        asked_at = time.monotonic()
        async with self._lock:
            if self._result is None or self._read_at < asked_at:
                read_at = time.monotonic()
                try:
                    self._result = await run_in_thread(self._read_revisions, read_at + self._limits.patience)
                except EtcdMetaError as error:
                    self._result = error
                self._read_at = read_at
            return self._result

    def _read_revisions(self, deadline: float) -> EtcdRevisions:
        """Starts again if the revision of the first read is compacted, or gone, at the next."""
        absolute, strategy = self._store.keyspace.absolute, self._store.strategy
        while True:
            generation = strategy.read(absolute(keys.GENERATION), deadline=deadline)
            revision = generation.header.revision
            try:
                ephemeral = {
                    kind: [
                        kv
                        for page in strategy.list(absolute(start), absolute(end), revision=revision, deadline=deadline)
                        for kv in page.kvs
                    ]
                    for kind, (start, end) in EPHEMERAL_RANGES.items()
                }
            except (Compacted, FutureRevision):
                continue
            return EtcdRevisions(revision, generation.kvs[0].mod_revision if generation.kvs else 0, ephemeral)
