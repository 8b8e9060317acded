"""The history of a cluster: who did what and when, and how the metadata looked at an earlier generation.

The functions here implement the history methods of `MetaStore`. They read the ledger and older revisions from etcd.
``deadline`` is always in seconds of ``time.monotonic()``, and every function raises the errors of the strategy.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from etcdmeta.cache.builder import SnapshotLoader
from etcdmeta.consensus.base import Compacted, FutureRevision, Strategy
from etcdmeta.errors import HistoryCompacted, InvalidInput, NotFound, RecordUnreadable, StoreClosed, Unavailable
from etcdmeta.model.entities import ClusterRecord, ShardGroup, ShardOwner
from etcdmeta.model.size_record import REPORT_COMMAND
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.codec import decode_record
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import RawKeyValue, ReadResult
from etcdmeta.store.actors import is_among
from etcdmeta.store.ledger import (
    ROUTINE_COMMANDS,
    HistoryEntry,
    TouchedKey,
    decode_entry,
    parse_operation_ids,
    touched_keys,
)
from etcdmeta.store.listeners import Publication
from etcdmeta.store.local_cache import LocalCache, is_other_history
from etcdmeta.store.operations import operation_time

_MAX_GENERATION_LOOKUPS = 200
"""For how many of the newest entries `read_history` finds the generation. Each takes a small read."""


class HistoryFilter(NamedTuple):
    """Selects history entries. An entry must match all filters that are given."""

    actors: Collection[str] | None = None
    """Authors, with or without the " via AGENT" and " as USER" that follow their names."""
    commands: Sequence[str] = ()
    """Names of commands, or their beginnings."""
    since: int | None = None
    """Nanoseconds since 1970, inclusive, by the clock of the operation's author; ``until`` likewise."""
    until: int | None = None
    touching: Sequence[TouchedKey] = ()
    """An entry matches if it touched any of these. See `touched_keys`."""
    with_sizes: bool = True
    """False leaves out the nodes' frequent reports of sizes, unless ``commands`` selects them."""
    with_routine: bool = True
    """False leaves out all of the nodes' routine reports, unless ``commands`` selects them."""

    def matches(self, entry: HistoryEntry) -> bool:
        return (
            (self.actors is None or is_among(entry.actor, self.actors))
            and self._matches_command(entry.command)
            and (self.since is None or entry.time >= self.since)
            and (self.until is None or entry.time <= self.until)
            and (not self.touching or any(key.matches_entry(entry) for key in self.touching))
        )

    def _matches_command(self, name: str) -> bool:
        if self.commands:
            return name.startswith(tuple(self.commands))
        if not self.with_routine:
            return name not in ROUTINE_COMMANDS
        return self.with_sizes or name != REPORT_COMMAND

    def encoded_pattern(self) -> bytes:
        """A regular expression that every matching entry contains, so that most others need not be decoded."""
        segments = [key.last_segment.encode() for key in self.touching]
        if not segments or not all(segments):
            return b"|".join(re.escape(name.encode(errors="replace")) for name in self.commands)
        # In protobuf, a text is followed by the tag of a field, and "/" is none.
        in_keys = [re.escape(segment) + b"(?!/)" for segment in segments]
        in_results = [b'"shard_id":%d[,}]' % key.shard_id for key in self.touching if key.shard_id]
        return b"|".join([*in_keys, *in_results])


# --- Reading the ledger.


def read_history(
    strategy: Strategy,
    keyspace: Keyspace,
    snapshot: Snapshot,
    limit: int | None,
    operation_id: str | None,
    deadline: float,
    history_filter: HistoryFilter | None = None,
) -> list[HistoryEntry]:
    """The newest ``limit`` entries that match the filter, in the order of their commits."""
    selected: list[HistoryEntry] = []
    containing = b"" if history_filter is None else history_filter.encoded_pattern()
    for entry in _read_newest_first(strategy, keyspace, operation_id, 0, deadline, containing):
        if limit is not None and len(selected) >= limit:
            break
        if history_filter is None or history_filter.matches(entry):
            selected.append(entry)
    lookup = GenerationLookup(strategy, keyspace, snapshot, deadline)
    with_generation = [
        entry if entry.void else replace(entry, generation=lookup.find_committed_at(entry.revision))
        for entry in selected[:_MAX_GENERATION_LOOKUPS]
    ]
    return [*with_generation, *selected[_MAX_GENERATION_LOOKUPS:]][::-1]


def read_operation_entries(
    strategy: Strategy, keyspace: Keyspace, operation_ids: Iterable[str], revision: int, deadline: float
) -> list[HistoryEntry]:
    """The ledger entries that these operations wrote at a revision."""
    return [
        entry
        for operation_id in operation_ids
        for entry in _read_newest_first(strategy, keyspace, operation_id, 0, deadline)
        if entry.revision == revision
    ]


def _read_newest_first(
    strategy: Strategy,
    keyspace: Keyspace,
    operation_id: str | None,
    after: int,
    deadline: float,
    containing: bytes = b"",
) -> Iterator[HistoryEntry]:
    """Ledger entries, newest first. They are decoded one by one, because callers often need only the first few.

    ``operation_id``: only the entries of this operation. ``after``: only entries with a higher revision.
    ``containing``: only entries in whose bytes this regular expression is found.
    """
    if operation_id is None:
        start, end = (keyspace.absolute(key) for key in keys.LEDGER_RANGE)
    else:
        start = keyspace.absolute(keys.ledger(operation_id))
        end = start + b"0"
    pages, search = strategy.list(start, end, deadline=deadline), re.compile(containing).search
    kvs = [kv for page in pages for kv in page.kvs if search(kv.value) and kv.mod_revision > after]
    kvs.sort(key=lambda kv: (kv.mod_revision, kv.key), reverse=True)
    return (_decode_or_describe(kv, keyspace) for kv in kvs)


def _decode_or_describe(kv: RawKeyValue, keyspace: Keyspace) -> HistoryEntry:
    """Decode an entry. If that fails, return one whose summary says so, so that the others can still be shown."""
    try:
        return decode_entry(kv)
    except RecordUnreadable as error:
        name = keyspace.relative(kv.key)[len(keys.LEDGER_RANGE[0]) :].decode("ascii", "backslashreplace")
        summary = f"unreadable: {error.message}"
        return HistoryEntry(name, kv.mod_revision, False, "", b"", summary, {}, "", 0, (), 0)


# --- Earlier states of the metadata, as far back as etcd has not compacted them.


def read_snapshot(
    strategy: Strategy, keyspace: Keyspace, current: Snapshot, generation: int, deadline: float
) -> Snapshot:
    """The snapshot of an earlier generation, with the ephemeral keys of that time.

    If etcd has compacted the commit itself, but still has a later revision of the same generation, that one is read.
    Raises `InvalidInput` for a generation in the future, `NotFound` for one that a restore has lost, and
    `HistoryCompacted`.
    """
    if not 1 <= generation <= current.generation:
        raise InvalidInput(
            f"there is no generation {generation}" + (" yet" if generation > 0 else ""),
            value=generation,
            rule=f"generations go from 1 to {current.generation} now",
        )
    while True:
        try:
            return _find_snapshot(strategy, keyspace, current, generation, deadline)
        except Compacted:
            continue  # etcd was compacted in between: what can be read has changed


def _find_snapshot(
    strategy: Strategy, keyspace: Keyspace, current: Snapshot, generation: int, deadline: float
) -> Snapshot:
    lookup = GenerationLookup(strategy, keyspace, current, deadline)
    revisions = lookup.readable_revisions()
    revision = revisions[bisect_left(revisions, generation, key=lookup.generation_at)]
    found, oldest = lookup.generation_at(revision), lookup.generation_at(revisions[0])
    if generation < oldest:
        raise HistoryCompacted(
            f"etcd has compacted generation {generation}",
            value=generation,
            rule=f"earlier snapshots reach back to generation {oldest}",
            remedy="`etcdmeta history` still shows who did what before that",
        )
    if generation != found:
        raise NotFound(
            f"there is no generation {generation} in the history of this cluster",
            value=generation,
            rule="a restore of etcd loses the generations after the backup, and their numbers are not used again",
            remedy="`etcdmeta history` shows the generations that exist",
        )
    loader = SnapshotLoader(len(keyspace.prefix))
    for page in strategy.list(*keyspace.state_range, revision=revision, deadline=deadline):
        loader.add(page.kvs)
    return loader.finish(revision, restores=current.restores)


def read_generation_time(strategy: Strategy, keyspace: Keyspace, snapshot: Snapshot, deadline: float) -> int | None:
    """When the snapshot's generation was issued, in nanoseconds since 1970; None if its ledger entry was pruned."""
    generation = snapshot.generation_record
    if generation is None:
        return None
    operation_ids = parse_operation_ids(generation.value)
    entries = read_operation_entries(strategy, keyspace, operation_ids, generation.mod_revision, deadline)
    return max((entry.time for entry in entries), default=None)


def read_epoch_time(strategy: Strategy, keyspace: Keyspace, snapshot: Snapshot, deadline: float) -> int:
    """When the snapshot's epoch began, in nanoseconds since 1970; 0 if that is unknown.

    The first epoch has no record of its start. The oldest key of the ledger stands for it: keys begin with a time.
    """
    if snapshot.cluster is not None and snapshot.cluster.epoch_start is not None:
        return snapshot.cluster.epoch_start.began_at
    start, end = (keyspace.absolute(key) for key in keys.LEDGER_RANGE)
    for kv in strategy.read(start, range_end=end, limit=1, deadline=deadline).kvs:
        with suppress(InvalidInput):
            return operation_time(kv.key.removeprefix(start).partition(b"/")[0].decode("latin-1"))
    return 0


def read_owner_history(
    strategy: Strategy, keyspace: Keyspace, snapshot: Snapshot, shard_id: int, deadline: float
) -> list[HistoryEntry]:
    """The operations that changed a shard's group or report on the shard, oldest first, with its owners.

    Raises `ShardNotFound`.
    """
    group = snapshot.group_of_shard(shard_id)
    group_key = keyspace.absolute(keys.group(group.database_id, group.policy_id, group.start, group.id))
    history_filter = HistoryFilter(touching=touched_keys(snapshot, "shard", shard_id))
    entries = read_history(strategy, keyspace, snapshot, None, None, deadline, history_filter)
    found: list[HistoryEntry] = []
    is_compacted = False
    for entry in reversed(entries):
        owners = None
        if not entry.void and not is_compacted:
            try:
                owners = _read_owners(strategy, group_key, shard_id, entry.revision, deadline)
            except Compacted:
                is_compacted = True  # so are all older revisions
            except FutureRevision:
                owners = None  # the revision is from before a restore of etcd
        found.append(replace(entry, owners=owners))
    return [entry for entry in reversed(found) if not entry.void]


def _read_owners(
    strategy: Strategy, group_key: bytes, shard_id: int, revision: int, deadline: float
) -> tuple[ShardOwner, ...]:
    """The owners of a shard at a revision."""
    kvs = strategy.read(group_key, revision=revision, deadline=deadline).kvs
    if not kvs:
        return ()
    group = decode_record(ShardGroup, (kvs[0].value, kvs[0].mod_revision, kvs[0].create_revision), (0, 0))
    shard = group.shard(shard_id)
    return () if shard is None else shard.owners


# --- Following the history: reporting each commit as soon as the local cache has it.

_MAX_PENDING = 10_000
"""How many commits may wait to be reported. If there are more, their entries are found by reading the ledger."""


class PendingCommits:
    """The snapshots with the commits that `follow_history` has not reported yet, oldest first."""

    def __init__(self) -> None:
        self.snapshots: deque[Snapshot] = deque(maxlen=_MAX_PENDING)
        self._last: Snapshot | None = None

    def add(self, publication: Publication) -> None:
        """Called for each new snapshot. Ignores those in which only ephemeral keys have changed."""
        last, self._last = self._last, publication.snapshot
        if last is None or last.generation_record != publication.snapshot.generation_record:
            self.snapshots.append(publication.snapshot)


def follow_history(
    strategy: Strategy,
    keyspace: Keyspace,
    cache: LocalCache,
    history_filter: HistoryFilter,
    after: int | None,
    get_deadline: Callable[[float | None], float],
    timeout: float | None,
) -> Iterator[HistoryEntry]:
    """See `MetaStore.follow_history`. ``get_deadline``: `MetaStore.deadline`."""
    pending = PendingCommits()
    # Subscribe now and not when the first entry is asked for, so that nothing is missed in between.
    unsubscribe = cache.listeners.tap(pending.add)

    def report() -> Iterator[HistoryEntry]:
        last: Snapshot | None = None
        reported = after
        """Everything up to this revision has been reported."""
        try:
            while cache.wait_until(
                lambda: bool(pending.snapshots), float("inf") if timeout is None else get_deadline(timeout)
            ):
                snapshot = pending.snapshots.popleft()
                if reported is None:
                    reported = snapshot.revision
                if last is not None and is_other_history(last, snapshot):
                    reported = min(reported, _last_revision_before_epoch(snapshot))
                entries = None
                while entries is None:
                    try:
                        entries = _read_commits(strategy, keyspace, reported, last, snapshot, get_deadline(None))
                    except Unavailable:
                        cache.check_open()
                last, reported = snapshot, max(reported, snapshot.revision)
                yield from filter(history_filter.matches, entries)
        except StoreClosed:
            return
        finally:
            unsubscribe()

    return report()


def _last_revision_before_epoch(snapshot: Snapshot) -> int:
    """After a restore of etcd, the same revisions belong to other commits.

    Nothing is committed until an operator accepts the restore, which is the last change of the cluster record.
    Everything since then is reported.
    """
    cluster = snapshot.cluster
    return snapshot.revision if snapshot.restores or cluster is None else cluster.mod_revision - 1


def _read_commits(
    strategy: Strategy, keyspace: Keyspace, after: int, last: Snapshot | None, snapshot: Snapshot, deadline: float
) -> list[HistoryEntry]:
    """The ledger entries from after a revision up to a snapshot, in the order of their commits.

    If there was one commit since the snapshot ``last``, only its entries are read: the generation record names them.
    """
    generation = snapshot.generation_record
    if generation is None or generation.mod_revision <= after:
        return []
    operation_ids = parse_operation_ids(generation.value)
    if operation_ids and last is not None and snapshot.generation == last.generation + 1:
        entries = read_operation_entries(strategy, keyspace, operation_ids, generation.mod_revision, deadline)
        return [replace(entry, generation=snapshot.generation) for entry in entries]
    lookup = GenerationLookup(strategy, keyspace, snapshot, deadline)
    return [
        replace(entry, generation=lookup.find_committed_at(entry.revision))
        for entry in reversed(list(_read_newest_first(strategy, keyspace, None, after, deadline)))
        if not entry.void and entry.revision <= snapshot.revision
    ]


# --- Finding the generation of a revision.


class GenerationLookup:
    """Reads earlier values of the generation from etcd. Used for one call of the store.

    A generation is the generation base in the cluster record plus etcd's version counter of ``state/generation``.
    Accepting a restore raises the base, so the base must be read at the same revision. The generation only grows with
    the revision, so the revision of a generation can be found by binary search.
    """

    def __init__(self, strategy: Strategy, keyspace: Keyspace, snapshot: Snapshot, deadline: float) -> None:
        self._strategy = strategy
        self._keyspace = keyspace
        self._deadline = deadline
        self._cluster = snapshot.cluster

    def generation_at(self, revision: int) -> int:
        """The generation at a revision; 0 before the first commit. Raises `Compacted`, `FutureRevision`."""
        kvs = self._read(keys.GENERATION, revision).kvs
        return self._base_at(revision) + kvs[0].version if kvs else 0

    def find_committed_at(self, revision: int) -> int | None:
        """The generation that was committed at a revision.

        None if etcd has compacted the revision, or was restored to an earlier one, or does not answer.
        """
        try:
            kvs = self._read(keys.GENERATION, revision).kvs
            return self._base_at(revision) + kvs[0].version if kvs and kvs[0].mod_revision == revision else None
        except (Compacted, FutureRevision, Unavailable):
            return None

    def readable_revisions(self) -> range:
        """All revisions that etcd has not compacted. Their snapshots can be read.

        Reads the cluster record. The generation record would not do, because agents remember its values longer than
        etcd keeps the other records.
        """

        def is_readable(revision: int) -> bool:
            try:
                self._read(keys.CLUSTER, revision)
            except Compacted:
                return False
            return True

        revisions = range(1, self._read(keys.CLUSTER, 0).header.revision + 1)
        return revisions[bisect_left(revisions[:-1], True, key=is_readable) :]

    def _base_at(self, revision: int) -> int:
        """The generation base at a revision."""
        cluster = self._cluster
        if cluster is None or revision < cluster.mod_revision:
            kvs = self._read(keys.CLUSTER, revision).kvs
            cluster = decode_record(ClusterRecord, (kvs[0].value, 0, 0)) if kvs else None
        return cluster.generation_base if cluster else 0

    def _read(self, key: bytes, revision: int) -> ReadResult:
        return self._strategy.read(self._keyspace.absolute(key), revision=revision, deadline=self._deadline)
