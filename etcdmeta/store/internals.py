"""`StoreInternals`: what agents, services and the command line need of a store beyond its public methods."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from etcdmeta.commands.base import Command
from etcdmeta.commands.cluster import AcceptRestore
from etcdmeta.commands.restore import AnnounceRestore, CompleteRestore, is_restore_incomplete
from etcdmeta.consensus.base import Strategy
from etcdmeta.consensus.leased_key import Fence
from etcdmeta.errors import EtcdMetaError, InvalidInput, StoreClosed, Unavailable, WaitTimedOut
from etcdmeta.model.epochs import KnownHistory, skip_ids
from etcdmeta.model.size_record import DiskReading
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.storage_reports import ProblemReports
from etcdmeta.records.keys import Keyspace
from etcdmeta.seconds import check_seconds
from etcdmeta.store.actors import add_etcd_user
from etcdmeta.store.committer import Committer
from etcdmeta.store.history import HistoryFilter, read_epoch_time, read_history
from etcdmeta.store.ids import read_counters
from etcdmeta.store.ledger import HistoryEntry
from etcdmeta.store.listeners import Publication
from etcdmeta.store.local_cache import LocalCache
from etcdmeta.store.operations import Clock, Operation, Outcome, SystemClock, check_operation_id, operation_time
from etcdmeta.supervision import Supervisor


class NodeAgent(ProblemReports, Protocol):
    """What a gate and `Copying` need of an `Agent`, which describes the methods."""

    def fence(self) -> Fence | None: ...


class Acceptance(NamedTuple):
    """``skipped_ids``: how many of each kind the command skips, at least, above the known ones."""

    command: AcceptRestore
    skipped_ids: int


def _find_no_agent(_node_id: int) -> None:
    return None


def _read_no_disk(_is_cancelled: Callable[[], bool]) -> DiskReading:
    return DiskReading()


@dataclass
class StoreInternals:
    """The value of ``MetaStore.internal``. It is for etcdmeta's own packages, and may change in any release."""

    _strategy: Strategy
    _keyspace: Keyspace
    _cache: LocalCache
    _committer: Committer
    _timeout: float
    around_commit: Callable[[Sequence[Operation]], AbstractContextManager[object]] = nullcontext
    """Entered for each submission. Agents measure their commands with it."""
    clock: Clock = field(default_factory=SystemClock)
    """The real time, for all that works with this store. An agent sets one that other nodes can correct."""
    find_agent: Callable[[int], NodeAgent | None] = _find_no_agent
    """Returns the agent of the node with this id, if this is its store."""
    read_disk: Callable[[Callable[[], bool]], DiskReading] = _read_no_disk
    """Goes through the files of that agent's node, if it reports its disk. See `disk_monitor.read_disk`."""
    tokens: tuple[str, ...] = field(default=(), repr=False)
    """The nodes' tokens for all that works with this store and asks an agent itself."""

    def deadline(self, timeout: float | None) -> float:
        """The time in ``timeout`` seconds, or in the store's default timeout, on the clock ``time.monotonic()``."""
        return time.monotonic() + self.choose_timeout(timeout)

    def choose_timeout(self, timeout: float | None) -> float:
        """Returns ``timeout``, or the store's default timeout for None. Raises `InvalidInput`."""
        return check_seconds(self._timeout if timeout is None else timeout)

    def tap(self, callback: Callable[[Publication], None]) -> Callable[[], None]:
        """Call ``callback`` with every new snapshot and its raw events, starting with the current snapshot.

        Returns a function that ends this. It is meant for agents, which pass the data on. The callback runs in the
        thread that publishes, under a lock: it must be quick.
        """
        self._cache.check_open()
        return self._cache.listeners.tap(callback)

    @property
    def supervisor(self) -> Supervisor:
        """For all background work with this store. An agent reports what keeps failing there."""
        return self._cache.supervisor

    @property
    def has_snapshot(self) -> bool:
        """False while the store is starting."""
        return self._cache.has_snapshot

    @property
    def has_loaded_cache_file(self) -> bool:
        """Whether the store has started with the snapshot of a cache file."""
        return self._cache.has_loaded_file

    @property
    def follows_peer(self) -> bool:
        """Whether this is the store of an agent that has lost etcd, and gets the changes from another agent."""
        return self._cache.get_followed_peer() is not None

    @property
    def was_current_at(self) -> float:
        """For a callback of `tap`: the cache was current at this ``time.monotonic()``, before the published changes."""
        return self._cache.was_current_at

    def find_outage_age(self) -> float:
        """See `LocalCache.find_outage_age`."""
        return self._cache.find_outage_age()

    def read_ledger(self, command: str, operation_id: str | None, timeout: float) -> list[HistoryEntry]:
        """The entries of a command, or of one operation with it. Unlike `MetaStore.history`, uses a followed peer."""
        strategy, only_command = self._cache.get_followed_peer() or self._strategy, HistoryFilter(commands=[command])
        snapshot, deadline = self._cache.snapshot(), self.deadline(timeout)
        try:
            return read_history(strategy, self._keyspace, snapshot, None, operation_id, deadline, only_command)
        except StoreClosed as closed:
            self._cache.check_open()
            raise Unavailable("the other agent is not followed any more") from closed

    def keep_cache_file(self, path: Path) -> None:
        """See `LocalCache.keep_file`."""
        self._cache.keep_file(path)

    def read_with_liveness(self, timeout: float | None = None) -> Snapshot:
        """Like `MetaStore.read_consistent`, but it also shows each node that has started or stopped before the call."""
        return self._cache.read_with_liveness(self.deadline(timeout))

    def begin_consistent_read(self, timeout: float | None = None) -> Callable[[], Snapshot]:
        """`MetaStore.read_consistent` for an event loop: returns the blocking part, which a thread must call."""
        return self._cache.begin_consistent_read(self.deadline(timeout))

    def wait_for_newer(self, snapshot: Snapshot, timeout: float | None = None) -> None:
        """Wait for the successor of a snapshot that is known to be outdated. Raises `WaitTimedOut`, `StoreClosed`.

        Unlike `MetaStore.wait_for`, this soon leaves a member of etcd that is frozen.
        """
        self._cache.check_open()
        if not self._cache.wait_for_known_successor(snapshot, self.deadline(timeout)):
            self._cache.check_open()
            raise WaitTimedOut("the local cache did not catch up in time", remedy="look at `etcdmeta health`")

    def expecting_recovery(self, replaced_epoch: int | None) -> AbstractContextManager[None]:
        """See `LocalCache.expecting_recovery`."""
        return self._cache.expecting_recovery(replaced_epoch)

    def report_late_watch(self) -> None:
        """See `LocalCache.report_late_watch`."""
        self._cache.report_late_watch()

    def submit(self, operations: Sequence[Operation], *, timeout: float | None = None) -> tuple[Outcome, ...]:
        """Commit operations in one transaction. An agent uses this for its callers' operations.

        Raises the same errors as `MetaStore.execute`.
        """
        self._cache.check_open()
        if not operations:
            return ()
        for operation in operations:
            if operation.repeatable:
                operation_time(operation.id)  # only the form: its time matters if the ledger has no entry
            elif operation.external:
                check_operation_id(operation.id, self.clock.now())
        deadline = self.deadline(timeout)
        try:
            with self.around_commit(operations):
                self._wait_until_started(operations, deadline)
                named = [each._replace(actor=add_etcd_user(each.actor, self._strategy)) for each in operations]
                return self._committer.commit(named, deadline)
        except EtcdMetaError:
            raise
        except BaseException as interrupt:  # raised by a signal handler while this thread waited
            operation_id = operations[0].id
            interrupt.add_note(
                f"the command may have been committed: ask with store.outcome({operation_id!r}) or "
                f"`etcdmeta history --operation {operation_id}`"
            )
            raise

    def _wait_until_started(self, operations: Sequence[Operation], deadline: float) -> None:
        try:
            self._cache.wait_for_first_snapshot(deadline)
        except EtcdMetaError:
            # An earlier submission of a repeatable operation may have been committed, which the committer explains.
            if not any(operation.repeatable for operation in operations):
                raise

    def acceptance(
        self, *, id_margin: int | None = None, generation: int = 0, timeout: float | None = None
    ) -> Acceptance:
        """The command that `MetaStore.accept_restore` executes. Raises `InvalidInput`."""
        if not 0 <= generation < 2**62:
            raise InvalidInput(
                f"invalid generation: {generation}",
                value=generation,
                rule="a generation is at least 0, and below 2^62",
                remedy="leave it out to continue above the highest known one",
            )
        deadline = self.deadline(timeout)
        self._cache.wait_for_first_snapshot(deadline)
        reserved, revisions = self._read_counters(deadline)
        snapshot, lost, _ = self._cache.restore_evidence()
        known = lost | KnownHistory.of(snapshot) | KnownHistory(generation=generation)
        if (before := self._cache.snapshot_before_restore()) is not None:
            known |= KnownHistory.of(before)  # it may have another cluster id
        # The last commit is no use as the time: processes that have not noticed the restore go on committing.
        since = read_epoch_time(self._strategy, self._keyspace, snapshot, deadline) if id_margin is None else 0
        restored = KnownHistory(highest_ids=reserved)
        skipped = skip_ids(id_margin, restored=restored, known=known, since=since, now=self.clock.now())
        command = AcceptRestore(
            epoch=secrets.randbits(63) + 1,
            generation=known.generation,
            highest=skipped.counters,
            counters=revisions,
        )
        return Acceptance(command, skipped.margin)

    def restore_report(self, highest_shard: int = 0) -> Command | None:
        """The command that records what this store knows about a restore. None if there is nothing to record.

        ``highest_shard``: an id that was in use before the restore, as a file shows.
        """
        snapshot, lost, is_noticed = self._cache.restore_evidence()
        lost |= KnownHistory(highest_ids={"shard": highest_shard})
        cluster = snapshot.cluster
        if cluster is None:
            return None
        fields: dict[str, Any] = {
            "epoch": cluster.epoch,
            "lost_epochs": tuple(sorted(lost.epochs)),
            "generation": lost.generation,
            "highest": lost.highest_ids,
        }
        if is_noticed or cluster.announced_restore is not None:
            return AnnounceRestore(**fields)
        if snapshot.restores or not is_restore_incomplete(cluster, lost):
            return None
        reserved, revisions = self._read_counters(self.deadline(None))
        return CompleteRestore(**fields, reserved=reserved, counters=revisions)

    def lost_snapshot(self) -> Snapshot | None:
        """Like `last_good_snapshot`, but it stays after the restore is accepted, and takes no lock."""
        return self._cache.lost_snapshot()

    def last_good_snapshot(self) -> Snapshot | None:
        """While etcd is empty, or restored and not accepted: the last snapshot that this store had before."""
        return self._cache.last_good_snapshot()

    def _read_counters(self, deadline: float) -> tuple[dict[str, int], dict[str, int]]:
        """The values of the id counters, and their mod revisions."""
        counters = read_counters(self._strategy, self._keyspace, deadline).items()
        return {kind: value for kind, (value, _) in counters}, {kind: revision for kind, (_, revision) in counters}
