"""`MetaStore`: the cluster's metadata in memory, and the methods to change them.

A command such as ``store.create_database("metrics")`` takes this path:

1. `etcdmeta.store.command_methods` builds the command and calls `MetaStore.execute`.
2. `EtcdCommitter.commit` (`etcdmeta.store.committer`) puts it into the queue of the store's committing thread, and
   waits until the local cache has the commit.
3. `etcdmeta.store.commit_thread` sends it to etcd in one transaction, perhaps together with commands of other threads,
   until the outcome is final. `etcdmeta.store.commit_requests` builds the transaction.
4. `etcdmeta.store.local_cache`, in every process, receives the change from its watch and publishes a new snapshot.
"""

from __future__ import annotations

import getpass
import math
import os
import platform
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Self, TypeVar

from etcdmeta.cache.config import DEFAULT_RECONNECT_DELAY, FollowerConfig
from etcdmeta.cache.state import FollowerState
from etcdmeta.callbacks import refuse_awaitable
from etcdmeta.commands.base import Command, PreparedTransaction
from etcdmeta.commands.cluster import SetReadOnly
from etcdmeta.consensus.base import DelegatingStrategy, MemberStatus, Strategy
from etcdmeta.consensus.interrupts import uninterrupted
from etcdmeta.consensus.leased_key import Fence
from etcdmeta.errors import (
    ClusterRestored,
    ConfigurationInvalid,
    Defect,
    EtcdMetaError,
    InvalidInput,
    NotInitialised,
    TooStale,
    Unavailable,
    WaitTimedOut,
)
from etcdmeta.model.outages import TRY_AGAIN, describe_unreachable
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.keys import Keyspace
from etcdmeta.seconds import check_optional_seconds
from etcdmeta.store.actors import add_etcd_user
from etcdmeta.store.command_methods import CommandMethods
from etcdmeta.store.committer import Committer, EtcdCommitter
from etcdmeta.store.delegated_records import needs_check, submit_checked
from etcdmeta.store.history import (
    HistoryFilter,
    follow_history,
    read_generation_time,
    read_history,
    read_owner_history,
    read_snapshot,
)
from etcdmeta.store.internals import StoreInternals
from etcdmeta.store.leases import DEFAULT_LEASE_SECONDS, ClaimAges, NamedLease, acquire_lease, release_lease
from etcdmeta.store.ledger import HistoryEntry, PruneResult, TouchedKey
from etcdmeta.store.listeners import ChangeStream, seconds_until
from etcdmeta.store.local_cache import PASSING_PROBLEMS, Freshness, LocalCache
from etcdmeta.store.operations import (
    ACTING_FOR,
    Clock,
    Operation,
    Outcome,
    SystemClock,
    derive_operation_ids,
    make_operation_id,
    new_operation_id,
    operation_time,
)
from etcdmeta.store.ownership_stream import OwnershipStream
from etcdmeta.store.password_file import find_password
from etcdmeta.store.passwords import is_valid_text
from etcdmeta.store.preparation import before_commit
from etcdmeta.store.record_methods import RecordMethods
from etcdmeta.store.token_file import read_token
from etcdmeta.threads import Threads

if TYPE_CHECKING:
    from etcdmeta.influxql.results import StatementResult

T = TypeVar("T")


class MetaStore(CommandMethods, RecordMethods):
    """The metadata of one cluster: a local copy that is kept current, and the methods to change them.

    Reading is cheap: `snapshot` returns an immutable snapshot from memory. Writing commits a command in one etcd
    transaction and returns when the local copy shows the result. Calls that need etcd have a deadline (``timeout``
    seconds, the store's by default) and raise only errors of `etcdmeta.errors`.

    Thread-safe. Commands of several threads that wait at the same time are committed together. Fork before the first
    store is opened; otherwise the child process gets `ForkedProcess`. Close the store, or use it in ``with``.
    """

    def __init__(
        self,
        strategy: Strategy,
        *,
        cluster: str = "default",
        timeout: float = 5.0,
        actor: str | None = None,
        max_age: float | None = None,
        clock: Clock | None = None,
        follower: FollowerConfig | None = None,
        cache_file: str | Path | None = None,
    ) -> None:
        """Use an existing connection to etcd, which the store closes at the end. Most callers use `open` instead."""
        check_optional_seconds(timeout)
        check_optional_seconds(max_age, "max_age")
        keyspace = Keyspace(cluster)
        self._clock = clock or SystemClock()
        self._max_age = max_age
        self._actor = actor or f"{_login()}@{platform.node()}"
        self._strategy = strategy
        self._keyspace = keyspace
        self._claim_ages = ClaimAges()
        self._cache = LocalCache(strategy, keyspace, follower, None if cache_file is None else Path(cache_file))
        self._committer = open_committer(strategy, keyspace, self._cache, self._clock)
        self.internal = StoreInternals(strategy, keyspace, self._cache, self._committer, timeout)
        """Not part of the public interface."""
        self._cache.start()

    @classmethod
    def open(
        cls,
        endpoints: str | Iterable[str] = "localhost:2379",
        *,
        cluster: str = "default",
        timeout: float = 5.0,
        user: str | None = None,
        password: str | None = None,
        password_file: str | Path | None = None,
        cacert: str | None = None,
        cert: str | None = None,
        key: str | None = None,
        token_file: str | Path | None = None,
        actor: str | None = None,
        max_age: float | None = None,
        cache_file: str | Path | None = None,
        wait: bool = True,
        sync: bool = True,
        reconnect_delay: float = DEFAULT_RECONNECT_DELAY,
    ) -> Self:
        """Connect to a cluster, and wait until its metadata is loaded.

        ``endpoints``: where to connect to:

        - ``host:port`` of etcd members, separated by commas; ``https://host:port`` for TLS;
        - ``agent://host:port`` of agents, which read and commit for this store; ``agents://`` for TLS;
        - ``local://``: a new cluster in this process, without etcd.

        ``cluster``: name of the cluster; one etcd can hold several. ``timeout``: default for all calls, in seconds.
        ``user``, ``password``: of etcd. ``password_file``: in place of ``password``; it is read again when etcd
        refuses the password. ``cacert``, ``cert``, ``key``: PEM files. ``token_file``: a node's token, for
        agents on loopback that ask for one. ``actor``: the author that the history names. ``max_age``: `snapshot`
        raises `TooStale` if the local copy is older, in seconds. ``cache_file``: keeps the metadata on disk, so that
        the store can open while etcd is unreachable. ``wait`` False: return at once; `freshness` shows the state, and
        calls with a ``timeout`` wait for the first snapshot.

        ``sync``: follow etcd's member list, so that members can be replaced; False uses only ``endpoints``.
        ``reconnect_delay``: the longest pause between two attempts to reach etcd or an agent again, in seconds.

        Raises `InvalidAddress`, `InvalidName`, `Unavailable`, `AccessRefused`, `SchemaTooNew`, `ClusterDestroyed`.
        """
        follower = FollowerConfig(reconnect_delay=reconnect_delay)
        tokens = () if token_file is None else (read_token(token_file),)
        strategy = open_strategy(
            endpoints,
            user=user,
            password=password,
            password_file=password_file,
            cacert=cacert,
            cert=cert,
            key=key,
            tokens=tokens,
        )
        try:
            store = cls(
                strategy,
                cluster=cluster,
                timeout=timeout,
                actor=actor,
                max_age=max_age,
                follower=follower,
                cache_file=cache_file,
            )
        except BaseException:
            strategy.close()
            raise
        store.internal.tokens = tokens
        try:
            # Not earlier, because the store tells the connection which cluster it has to find.
            if sync and (follow_members := getattr(strategy, "follow_members", None)):
                follow_members()
            if wait:
                store._wait_usable(timeout)
        except BaseException:
            store.close()
            raise
        return store

    def close(self) -> None:
        """End all threads and connections. A commit whose answer is missing is reported as unknown."""
        self._committer.close()
        self._cache.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<MetaStore {self._keyspace.cluster!r} at {','.join(self._strategy.endpoints)}>"

    @property
    def cluster_name(self) -> str:
        """The name that was given to `open`. One etcd can hold several clusters."""
        return self._keyspace.cluster

    @property
    def keyspace(self) -> Keyspace:
        """The keys of this cluster in etcd."""
        return self._keyspace

    @property
    def actor(self) -> str:
        """The author of this store's commands in the history, with ``as USER`` once it has signed in to etcd."""
        return add_etcd_user(self._actor, self._strategy)

    @property
    def strategy(self) -> Strategy:
        """The connection to etcd or to agents. The store closes it."""
        return self._strategy

    # --- Reading.

    def snapshot(self) -> Snapshot:
        """The latest snapshot of the metadata, from memory. `freshness` says how old it is.

        Raises `TooStale` if it is older than the store's ``max_age``, `StoreClosed`, `ForkedProcess`.
        """
        snapshot = self._cache.snapshot()
        if self._max_age is not None:
            age = self._cache.freshness().age
            if age > self._max_age:
                raise TooStale(
                    f"the local cache is {age:.1f} s old" if math.isfinite(age) else "the local cache has no known age",
                    value=age,
                    rule=f"this store accepts at most {self._max_age:g} s",
                    remedy="find out why etcd cannot be reached: `etcdmeta health`",
                )
        return snapshot

    def latest(self) -> Snapshot:
        """Like `snapshot`, but ignores ``max_age``."""
        return self._cache.snapshot()

    def read_consistent(self, timeout: float | None = None) -> Snapshot:
        """A snapshot with everything that was committed before this call. Takes one read from etcd.

        This does not hold for ephemeral keys (liveness of nodes, and progress of copies), which may be a little older.
        Calls that wait at the same time share one read.
        Raises `WaitTimedOut`, `Unavailable`.
        """
        return self._cache.read_consistent(self.internal.deadline(timeout))

    def freshness(self) -> Freshness:
        """The state and age of the local cache, and its problem, if there is one."""
        return self._cache.freshness()

    def counters(self) -> dict[str, int]:
        """Counters of reconnects and faults since the store was opened. See `FollowerCounters`."""
        return self._cache.counters()

    def wait_for(self, predicate: Callable[[Snapshot], T], timeout: float | None = None) -> T:
        """Call ``predicate`` with each new snapshot until it returns a true value, and return that value.

        The predicate runs in the calling thread. If it is slow, it may miss snapshots. Raises `WaitTimedOut`.
        """
        deadline = self.internal.deadline(timeout)
        while True:
            snapshot = self._cache.wait_for_first_snapshot(deadline)
            value = refuse_awaitable("predicate", predicate(snapshot))
            if value:
                return value
            if not self._cache.wait_for_newer(snapshot, deadline):
                self._cache.check_open()
                raise WaitTimedOut("the expected change did not happen in time", remedy="use a longer timeout")

    def _deadline(self, timeout: float | None) -> float:
        return self.internal.deadline(timeout)

    def _wait_for_snapshot(self, deadline: float) -> Snapshot:
        self._cache.wait_for_first_snapshot(deadline)
        return self.snapshot()

    def _wait_usable(self, timeout: float | None = None) -> None:
        """Like `wait_live`, but also accepts data from the cache file if etcd is unreachable."""
        try:
            self.wait_live(timeout)
        except PASSING_PROBLEMS:
            if not self._cache.has_snapshot:
                raise

    def wait_live(self, timeout: float | None = None) -> None:
        """Wait until the local cache is current and follows etcd. Otherwise raises the problem that prevents it."""
        deadline = self.internal.deadline(timeout)
        final: list[EtcdMetaError] = []

        def is_settled() -> bool:
            freshness = self._cache.freshness()
            if isinstance(freshness.problem, ClusterRestored) and self._cache.snapshot_before_restore() is None:
                # Either the restore may turn out to be accepted, or others have noticed it. This store has lost
                # nothing then, and must open so that the operator can look at the data and accept them.
                return freshness.state is FollowerState.LIVE
            if freshness.problem is not None and not isinstance(freshness.problem, PASSING_PROBLEMS):
                final.append(freshness.problem)
                return True
            return freshness.state is FollowerState.LIVE

        is_live = self._cache.wait_until(is_settled, deadline)
        if final:
            raise final[-1]
        if not is_live:
            problem = self._cache.freshness().problem
            endpoints = ", ".join(self._strategy.endpoints)
            if problem is not None and type(problem) is not Unavailable:
                raise problem
            server = "an agent" if isinstance(self._strategy, DelegatingStrategy) else "etcd"
            raise Unavailable(
                describe_unreachable(server, self._strategy.endpoints, problem),
                value=endpoints,
                rule=problem.rule if problem else None,
                remedy=(problem and problem.remedy) or TRY_AGAIN,
            )

    def changes(self, since: Snapshot | None = None, *, timeout: float | None = None) -> ChangeStream:
        """All changes by this store and others: first the difference to a snapshot, then each change as it happens.

        Ends when the store is closed, or if there was no change for ``timeout`` seconds (None: never). A reader that is
        too slow gets one `Lagged` with the snapshot to continue from. `Change.joined` marks changes that are the
        difference of two snapshots, because the cache had to read all records again. `Change.is_hidden` marks records
        that an import has loaded, but not published yet. Any thread can end the iteration with `ChangeStream.close`.
        """
        return self._cache.subscribe(since, timeout)

    def follow_shards(self, node_id: int, *, timeout: float | None = None) -> OwnershipStream:
        """The shards that a node owns now, and then each change of its owner record in any shard.

        The changes always add up to what `Snapshot.shards_of` lists, also after an outage, a compaction or a restore
        of etcd. Several changes of a shard can arrive as one, if etcd no longer has them or the reader is very slow.
        A shard whose group is deleted, or whose database is dropped, is no longer owned. A node that has not joined yet
        owns nothing.

        Ends when the store is closed, or if there was no change for ``timeout`` seconds (None: never). Any thread can
        end the iteration with `OwnershipStream.close`.
        """
        stream = OwnershipStream(node_id, timeout)
        self._cache.add_stream(stream)
        return stream

    # --- Writing. The methods for the single commands are in `CommandMethods` and `RecordMethods`.

    def execute(
        self,
        command: Command,
        *,
        timeout: float | None = None,
        operation_id: str | None = None,
        fence: Fence | None = None,
    ) -> Outcome:
        """Commit one command. Returns when the local cache shows the result.

        ``operation_id``: a UUIDv7 from `etcdmeta.new_operation_id`. It makes the call repeatable: if the same id is
        submitted again, the command is not executed again, and the stored outcome is returned. ``fence``: commit only
        while this leader lock or liveness key is held; otherwise raises `Fenced`.

        Raises the refusals of the command, such as `DatabaseExists`. They are based on current data and final. If etcd
        did not answer, raises `OutcomeUnknown` with the operation id: see `outcome`. If a signal handler raises an
        exception (Ctrl-C), only the waiting ends; a note of the exception names the operation.
        """
        return self._submit_own((command,), timeout, operation_id, fence)[0]

    def execute_all(
        self,
        commands: Sequence[Command],
        *,
        timeout: float | None = None,
        fence: Fence | None = None,
        operation_id: str | None = None,
    ) -> tuple[Outcome, ...]:
        """Commit several commands in one transaction: either all of them or none.

        Each command sees the result of those before it. ``operation_id`` is that of the first command, and makes the
        whole call repeatable, as in `execute`. Raises `CommandTooLarge` if they exceed the limits of a transaction.
        """
        return self._submit_own(tuple(commands), timeout, operation_id, fence) if commands else ()

    def batch(self, *, timeout: float | None = None, operation_id: str | None = None) -> Batch:
        """Like `execute_all`, as a context manager: ``with store.batch() as batch: batch.execute(command)``."""
        return Batch(lambda commands: self.execute_all(commands, timeout=timeout, operation_id=operation_id))

    def _submit_own(
        self, commands: Sequence[Command], timeout: float | None, operation_id: str | None, fence: Fence | None = None
    ) -> tuple[Outcome, ...]:
        _check_fence(fence)

        def submit(checked: Sequence[Command], seconds: float | None) -> tuple[Outcome, ...]:
            now, real_time = self._clock.now(), self.internal.clock.now()
            first_id = make_operation_id(real_time) if operation_id is None else operation_id
            ids, actor = derive_operation_ids(first_id, len(checked)), ACTING_FOR.get() or self._actor
            operations = [
                Operation(own_id, command, actor, now, operation_id is not None, fence=fence)
                for own_id, command in zip(ids, checked, strict=True)
            ]
            return self.internal.submit(operations, timeout=seconds)

        if not isinstance(self._committer, EtcdCommitter) and any(map(needs_check, commands)):
            return submit_checked(self, commands, submit, operation_id, self.internal.deadline(timeout))
        return submit(commands, timeout)

    def plan(self, command: Command, *, timeout: float | None = None) -> PreparedTransaction:
        """What a command would compare and write now, without writing anything.

        New records have the ids that would come next, but no ids are reserved. Raises the refusals of the command.
        """
        deadline = self.internal.deadline(timeout)
        operation = Operation(new_operation_id(), command, self._actor, self._clock.now())
        return self._committer.preview(operation, self._cache.read_consistent(deadline), deadline)

    def outcome(self, operation_id: str, *, timeout: float | None = None) -> Outcome | None:
        """How an operation ended, to be asked after the call that executed it has failed.

        None means: nothing that was submitted under this id so far was committed, and nothing of it ever will be.
        Raises `OutcomeUnknown` if the ledger has no entry of the operation: it may still be on its way.
        """
        operation_time(operation_id)
        return self._committer.outcome(operation_id, self.internal.deadline(timeout))

    def verify_password(self, name: str, password: str, *, timeout: float | None = None) -> bool:
        """Whether this is the user's password. Reads the hash from etcd, because no cache contains it.

        Returns False for an unknown user, after the same time. Raises `Unavailable`.
        """
        if not is_valid_text(password):
            return False
        return self._committer.verify_password(name, password, self.internal.deadline(timeout))

    def query(
        self,
        text: str,
        *,
        database: str = "",
        parameters: Mapping[str, object] | None = None,
        timeout: float | None = None,
    ) -> list[StatementResult]:
        """Execute InfluxQL statements about metadata, such as ``SHOW DATABASES``, and return a result for each.

        ``database``: for statements that name none. ``parameters``: the values for ``$name``; a name is given as
        ``{"identifier": name}``. ``timeout``: seconds for each request to etcd.

        Raises `InvalidQuery` before anything is executed, or the error of the first statement that fails. The
        statements before that one stay committed; a note of the error says which one it was.
        """
        from etcdmeta.influxql.parser import parse_query  # noqa: PLC0415 - most processes never need the parser
        from etcdmeta.store.query import StatementExecutor  # noqa: PLC0415

        statements = parse_query(text, database, parameters)
        deadline = self.internal.deadline(timeout)
        self._cache.wait_for_first_snapshot(deadline)
        executor, results = StatementExecutor(self), []
        for number, statement in enumerate(statements, 1):
            # Waiting for the first snapshot is part of the time of the first statement.
            time_left = seconds_until(deadline) if number == 1 else timeout
            try:
                results.append(executor.execute(statement, time_left))
            except EtcdMetaError as error:
                error.add_note(f"in statement {number}: {statement.text}")
                raise
        return results

    # --- Named leases.

    def acquire_lease(
        self, name: str, holder: str, *, ttl: int = DEFAULT_LEASE_SECONDS, timeout: float | None = None
    ) -> NamedLease:
        """Take a lease for ``ttl`` seconds, or renew it if ``holder`` has it. A renewal keeps the first ``ttl``.

        ``holder`` must differ between all who compete, as the addresses of nodes do. Nothing renews the lease in the
        background, and it outlasts this store. An election in etcd prolongs it, but not for a store that keeps asking:
        that store gets the lease ``ttl`` seconds and 1 % after it was first refused, unless the holder renews.

        Raises `LeaseHeld` if another holder has it; `InvalidName`, `InvalidDuration`, `NotInitialised`, `Unavailable`.
        """
        deadline = self.internal.deadline(timeout)
        snapshot = self._cache.wait_for_first_snapshot(deadline)
        with before_commit():
            has_cluster = snapshot.cluster is not None or self._cache.read_consistent(deadline).cluster is not None
        if not has_cluster:
            raise NotInitialised("there is no cluster", remedy="check its name, or run `etcdmeta cluster init`")
        return acquire_lease(self._strategy, self._keyspace, name, holder, ttl, deadline, claim_ages=self._claim_ages)

    def release_lease(self, lease: NamedLease, *, timeout: float | None = None) -> None:
        """End a lease early. Does nothing if it has ended, even if it was taken again since. Raises `Unavailable`."""
        release_lease(self._strategy, self._keyspace, lease.name, lease.token, self.internal.deadline(timeout))

    # --- History.

    def history(
        self,
        *,
        limit: int | None = 50,
        operation_id: str | None = None,
        actors: Collection[str] | None = None,
        commands: Sequence[str] = (),
        since: int | None = None,
        until: int | None = None,
        touching: Sequence[TouchedKey] = (),
        timeout: float | None = None,
        with_sizes: bool = True,
        with_routine: bool = True,
    ) -> list[HistoryEntry]:
        """The newest ``limit`` operations that match all filters, oldest first.

        ``operation_id``: only this operation. The other filters are explained in `HistoryFilter`; `touched_keys`
        creates the values for ``touching``. Only the newest 200 entries have a generation. Raises `Unavailable`.
        """
        history_filter = HistoryFilter(actors, commands, since, until, touching, with_sizes, with_routine)
        deadline = self.internal.deadline(timeout)
        snapshot = self._cache.wait_for_first_snapshot(deadline)
        return read_history(self._strategy, self._keyspace, snapshot, limit, operation_id, deadline, history_filter)

    def follow_history(
        self,
        *,
        after: int | None = None,
        actors: Collection[str] | None = None,
        commands: Sequence[str] = (),
        until: int | None = None,
        touching: Sequence[TouchedKey] = (),
        timeout: float | None = None,
        with_sizes: bool = True,
        with_routine: bool = True,
    ) -> Iterator[HistoryEntry]:
        """Operations from now on, or after the revision ``after``, in order, as soon as the local cache has them.

        For the filters see `HistoryFilter`. Void operations are left out. Waits while etcd is unreachable. Ends when
        the store is closed, or if nothing was committed for ``timeout`` seconds (None: never). Raises the same errors
        as `history`, except for `Unavailable`.
        """
        history_filter = HistoryFilter(actors, commands, None, until, touching, with_sizes, with_routine)
        return follow_history(
            self._strategy, self._keyspace, self._cache, history_filter, after, self.internal.deadline, timeout
        )

    def snapshot_at(self, generation: int, *, timeout: float | None = None) -> Snapshot:
        """The snapshot of an earlier generation, including the liveness of nodes at that time.

        Raises `HistoryCompacted`, which names the oldest generation that etcd still has; `InvalidInput` for a
        generation in the future; `NotFound` for one that a restore of etcd has lost; `Unavailable`.
        """
        deadline = self.internal.deadline(timeout)
        current = self._cache.wait_for_first_snapshot(deadline)
        if generation > current.generation:
            current = self._cache.read_consistent(deadline)
        return read_snapshot(self._strategy, self._keyspace, current, generation, deadline)

    def generation_time(self, snapshot: Snapshot, *, timeout: float | None = None) -> int | None:
        """When the snapshot's generation was issued, in nanoseconds since 1970, by the clock of its author.

        None if its ledger entry was pruned. Raises `Unavailable`.
        """
        return read_generation_time(self._strategy, self._keyspace, snapshot, self.internal.deadline(timeout))

    def owner_history(self, shard_id: int, *, timeout: float | None = None) -> list[HistoryEntry]:
        """The operations that changed a shard's group, oldest first, with the shard's owners after each.

        Reaches back as far as the ledger: at least 30 days. Raises `ShardNotFound`, `Unavailable`.
        """
        deadline = self.internal.deadline(timeout)
        snapshot = self._cache.wait_for_first_snapshot(deadline)
        return read_owner_history(self._strategy, self._keyspace, snapshot, shard_id, deadline)

    # --- Maintenance.

    def members(self, *, timeout: float | None = None) -> dict[str, MemberStatus | EtcdMetaError]:
        """The status of the member at each endpoint, or the error if it does not answer."""
        return read_member_statuses(self._strategy, self.internal.deadline(timeout))

    def set_read_only(self, read_only: bool, *, timeout: float | None = None) -> Outcome:
        """Refuse all writes to the cluster, by any client, or allow them again."""
        return self.execute(SetReadOnly(read_only=read_only), timeout=timeout)

    def prune_ledger(
        self, *, timeout: float | None = None, fence: Fence | None = None, now: int | None = None
    ) -> PruneResult:
        """Delete ledger entries that are older than 30 days, and in a large cluster also the nodes' routine reports.

        The newest 50,000 entries stay, and so do some older ones: see `etcdmeta.store.ledger_pruning`.
        If the call is interrupted, the next one continues. ``now``: the time to compare with, in nanoseconds since
        1970; by default that of the store's clock, or of the agent's if an agent commits for this store.
        """
        return self._committer.prune(self.actor, self.internal.deadline(timeout), fence, now)

    def accept_restore(
        self, *, id_margin: int | None = None, generation: int = 0, timeout: float | None = None
    ) -> Outcome:
        """Accept the data of a restored etcd and allow writes again, for all stores. It begins a new epoch.

        New ids begin ``id_margin`` above the highest that etcd, this store or an agent knows. By default, the margin
        grows with the age of the restored epoch. The next generation is higher than any that they know, and than
        ``generation``. The cluster is held until an operator releases it, and a read-only flag that an operator had set
        stays.
        """
        deadline = self.internal.deadline(timeout)
        command = self.internal.acceptance(id_margin=id_margin, generation=generation, timeout=timeout).command
        outcome = self.execute(command, timeout=seconds_until(deadline))
        # The outcome counts from the old generation base, which this command has just changed.
        return replace(outcome, generation=self._cache.snapshot().generation)


class Batch:
    """Collects commands and commits them in one transaction at the end of the ``with`` block.

    Each command sees the result of those before it, so a batch may create a database and then its shard groups. If the
    block ends with an error, nothing is committed.
    """

    def __init__(self, commit: Callable[[Sequence[Command]], tuple[Outcome, ...]]) -> None:
        self._commit = commit
        self._commands: list[Command] = []
        self._outcomes: tuple[Outcome, ...] | None = None

    def execute(self, command: Command) -> None:
        """Add a command. Nothing is sent before the end of the block."""
        self._commands.append(command)

    @property
    def outcomes(self) -> tuple[Outcome, ...]:
        """The outcomes in the order of the commands. They are available after the ``with`` block."""
        if self._outcomes is None:
            raise Defect("the batch is not committed yet: its outcomes are available after the with block")
        return self._outcomes

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:
            self._outcomes = self._commit(self._commands)


def _check_fence(fence: object) -> None:
    """In the committing thread, a wrong one would also fail the commands that share its transaction."""
    if fence is not None and not hasattr(fence, "create_revision"):
        raise InvalidInput(
            f"invalid type of fence: {type(fence).__name__}",
            rule="it is a Fence, or None",
            remedy="pass run.fence, lease.fence or node.fence()",
        )


def _login() -> str:
    """The name of the user who runs this process."""
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # there is no such variable, and no entry in the password database
        return f"uid {os.getuid()}"


# --- Choosing how to connect and how to commit.

LOCAL_ADDRESS = "local://"
_AGENT_SCHEMES = ("agent://", "agents://")


def open_strategy(
    endpoints: str | Iterable[str],
    *,
    user: str | None = None,
    password: str | None = None,
    password_file: str | Path | None = None,
    cacert: str | None = None,
    cert: str | None = None,
    key: str | None = None,
    tokens: tuple[str, ...] = (),
) -> Strategy:
    """Connect to etcd, to agents, or to a new cluster in this process. For the arguments see `MetaStore.open`.

    Raises `InvalidAddress`, `ConfigurationInvalid`.
    """
    text = endpoints if isinstance(endpoints, str) else ",".join(endpoints)
    if text == LOCAL_ADDRESS:
        from etcdmeta.consensus.local import LocalCluster, LocalStrategy  # noqa: PLC0415 - rarely used

        return LocalStrategy(LocalCluster())
    if text.startswith(_AGENT_SCHEMES):
        if user is not None:
            raise ConfigurationInvalid(
                "an etcd user cannot be used for a connection to agents",
                value=user,
                rule="agents identify callers by their certificate, and sign in to etcd themselves",
                remedy="leave out user and password; the agents may require --cert and --key, or --token-file",
            )
        from etcdmeta.consensus.agent import AgentStrategy  # noqa: PLC0415 - imports gRPC, which takes long

        return AgentStrategy(text, ca=cacert, cert=cert, key=key, tokens=tokens)
    from etcdmeta.consensus.etcd import EtcdStrategy  # noqa: PLC0415 - as above

    password, file = find_password(password, password_file)
    return EtcdStrategy(text, user=user, password=password, password_file=file, ca=cacert, cert=cert, key=key)


def open_committer(strategy: Strategy, keyspace: Keyspace, cache: LocalCache, clock: Clock) -> Committer:
    """The committer for a connection: through agents if it leads to agents, otherwise directly to etcd."""
    if isinstance(strategy, DelegatingStrategy):
        from etcdmeta.store.agent_committer import AgentCommitter  # noqa: PLC0415 - as above

        return AgentCommitter(strategy, keyspace, cache, clock)
    return EtcdCommitter(strategy, keyspace, cache, clock)


@uninterrupted
def read_member_statuses(
    strategy: Strategy, deadline: float, without: str = ""
) -> dict[str, MemberStatus | EtcdMetaError]:
    """Ask all endpoints for their status at the same time. Returns, by endpoint, the status or the error."""

    def read_status(endpoint: str) -> MemberStatus | EtcdMetaError:
        try:
            return strategy.status(endpoint, deadline=deadline)
        except EtcdMetaError as error:
            return error

    endpoints = [endpoint for endpoint in strategy.endpoints if endpoint != without]
    with Threads("status") as threads:
        return dict(zip(endpoints, threads.map(read_status, endpoints), strict=True))
