"""Requests to commit, and the etcd transaction that they become.

1. A `CommitRequest` holds the operations of one caller. They are committed together or not at all.
2. `prepare_request` works out on one snapshot what the commands compare and write. The result is a `PreparedRequest`.
3. A `CommitBatch` collects prepared requests that can share a transaction.
4. `build_transaction` turns them into a single etcd transaction.
"""

from __future__ import annotations

import secrets
import threading
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from etcdmeta.cache.builder import TablesBuilder
from etcdmeta.cache.continuity import IF_CLUSTER_WAS_LOST, find_emptied_cluster, ledger_key
from etcdmeta.cache.diff import list_records
from etcdmeta.commands.base import Command, CommandContext, IdsNotReserved, PreparedTransaction, ReservedIds, check_size
from etcdmeta.consensus.leased_key import Fence
from etcdmeta.errors import EtcdMetaError, NotInitialised, ReadOnly, RecordUnreadable, SchemaTooNew
from etcdmeta.model.epochs import ID_KINDS
from etcdmeta.model.other_etcd import find_move_away
from etcdmeta.model.snapshot import Position, Snapshot
from etcdmeta.records import keys
from etcdmeta.records.codec import SCHEMA_VERSION
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Compare, Delete, DeleteRange, Put, Read, Transaction, Write
from etcdmeta.store.ledger import HistoryEntry, encode_entry, encode_generation
from etcdmeta.store.operations import Operation, Outcome, describe_commands

_MADE_UP_IDS = range(2**62, 2**63)


def _new_lock() -> threading.Lock:
    """Creates a lock of the current class, which gevent may have replaced since the import."""
    return threading.Lock()


def _new_locked_lock() -> threading.Lock:
    lock = threading.Lock()
    lock.acquire()
    return lock


@dataclass(slots=True, eq=False)
class CommitRequest:
    """The operations of one caller: a single command, or all commands of a `MetaStore.batch`.

    The request lives until the caller has its answer and keeps what earlier attempts found out.
    """

    operations: tuple[Operation, ...]
    deadline: float
    """In seconds of ``time.monotonic()``."""
    result: tuple[Outcome, ...] | BaseException | None = None
    """The outcomes of the operations, or the error for the caller. None while the request is not decided."""
    answered: threading.Lock = field(default_factory=_new_locked_lock)
    """Released when there is a result, and the local cache shows it."""
    decision: threading.Lock = field(default_factory=_new_lock)
    """Held while a transaction with this request is on its way. A caller that acquires it has withdrawn the request:
    nothing of it is sent any more."""
    ids: dict[str, list[int]] = field(default_factory=dict)
    """Ids that were reserved for new records, by kind."""
    base: Snapshot | None = None
    """The snapshot on which the request was prepared last."""
    proven_position: Position | None = None
    """A position that was current at some time after the request began. See `is_proven_current`."""
    commit_alone: bool = False
    """Do not share a transaction with other requests: the last shared one failed."""
    conflicts: int = 0
    """How many transactions failed because another writer was faster."""
    retry_at: float = 0.0
    """When to try again after a conflict, in seconds of ``time.monotonic()``."""
    waits_until: float | None = None
    """Until when the request is prepared again, because the owners may be about to see a drop."""
    attempt: int = 0
    """Number of the current attempt. It is part of the ledger keys and grows only when an attempt is void."""
    last_void: Compare | None = None
    """Proves that etcd has the newest void entry, and with it the earlier ones."""
    unsettled: Exception | None = None
    """Set while it is not known what became of the transaction that was sent: the reason."""
    ended_void: bool = False
    """Whether the request ended by declaring its attempt void. Then no earlier submission was committed either."""

    def begin_next_attempt(self, voids: Sequence[HistoryEntry]) -> None:
        """``voids``: the ledger entries of the current attempt."""
        revision, key = max(zip((entry.revision for entry in voids), self.ledger_keys(), strict=True))
        self.last_void = Compare.create_revision(key, revision)
        self.attempt += 1

    def may_wait(self, now: float) -> bool:
        """Allows half of the time that was left at the first call, so that a refusal still reaches the caller."""
        self.waits_until = self.waits_until or (now + self.deadline) / 2
        return now < self.waits_until

    @property
    def is_repeatable(self) -> bool:
        """See `Operation.repeatable`, which is the same for all operations of a request."""
        return self.operations[0].repeatable

    @property
    def is_repair(self) -> bool:
        """Whether the request is allowed while the cluster is read-only or restored."""
        return all(operation.command.ALLOWED_WHEN_READ_ONLY for operation in self.operations)

    @property
    def command_names(self) -> str:
        return describe_commands(self.operations)

    @property
    def fences(self) -> list[Fence]:
        """The fences that this request depends on."""
        return [operation.fence for operation in self.operations if operation.fence is not None]

    def ledger_keys(self) -> list[bytes]:
        """The keys of the current attempt's ledger entries, one for each operation."""
        return [keys.ledger(operation.id, self.attempt) for operation in self.operations]

    def is_proven_current(self, snapshot: Snapshot) -> bool:
        """Whether the snapshot is known to be at least as new as etcd was when the request began.

        Only on such a snapshot is a refusal ("already exists", "not found") final.
        """
        proven = self.proven_position
        return proven is not None and proven.epoch == snapshot.position.epoch and snapshot.revision >= proven.revision


# --- Preparing: what a request compares and writes, worked out on one snapshot.


class PreparedRequest(NamedTuple):
    """A request with everything that it compares and writes. Keys are relative to the cluster's prefix."""

    request: CommitRequest
    transactions: Sequence[PreparedTransaction]
    """One for each operation."""
    compares: tuple[Compare, ...]
    """Of all operations together, as are ``writes``."""
    writes: tuple[Write, ...]
    ledger_keys: Sequence[bytes]
    changes_records: bool
    """False if every command found the requested state already there."""

    def to_outcomes(self, generation: int, revision: int) -> tuple[Outcome, ...]:
        """The outcomes of the operations. ``generation``, ``revision``: see `Outcome`."""
        return tuple(
            Outcome(
                operation.id,
                generation,
                revision,
                transaction.changed,
                transaction.result,
                transaction.summary,
                transaction.more,
                transaction.notices,
            )
            for operation, transaction in zip(self.request.operations, self.transactions, strict=True)
        )


def prepare_request(request: CommitRequest, snapshot: Snapshot, now: int) -> PreparedRequest:
    """Prepare all commands of a request on a snapshot. ``now``: nanoseconds since 1970.

    Raises `NotInitialised`, `ReadOnly`, `SchemaTooNew`, `IdsNotReserved`, every refusal of the commands, and
    `RecordUnreadable`.
    """
    check_cluster_record(request, snapshot)  # first, so that no ids are reserved for a request that is refused
    commands = [operation.command for operation in request.operations]
    try:
        transactions = prepare_commands(snapshot, commands, now, ReservedIds(request.ids), request.conflicts)
    except IdsNotReserved as missing:
        # Most commands ask for all their ids at once. One that creates several groups asks for those of each.
        if len(commands) == 1 and not request.ids:
            raise
        needed = Counter(missing.needed) | Counter(_count_needed_ids(snapshot, commands, now))
        raise IdsNotReserved(needed) from None
    compares, writes = merge_transactions(transactions, request.command_names)
    if snapshot.unreadable:
        check_readable(snapshot.unreadable, compares, writes, request.command_names)
    if request.last_void is not None:
        compares = (*compares, request.last_void)
    changes_records = any(transaction.changed for transaction in transactions)
    return PreparedRequest(request, transactions, compares, writes, request.ledger_keys(), changes_records)


def _count_needed_ids(snapshot: Snapshot, commands: Sequence[Command], now: int) -> Mapping[str, int]:
    """Tries the commands with made-up ids, so that one request to etcd reserves the ids for all of them."""
    ids = ReservedIds(dict.fromkeys(ID_KINDS, _MADE_UP_IDS))
    with suppress(EtcdMetaError):  # a command may name the real id of an earlier one, and its refusal comes again
        prepare_commands(snapshot, commands, now, ids)
    return ids.taken


def prepare_commands(
    snapshot: Snapshot, commands: Sequence[Command], now: int, ids: ReservedIds, conflicts: int = 0
) -> list[PreparedTransaction]:
    """Prepare each command on the snapshot that the commands before it would leave."""
    transactions: list[PreparedTransaction] = []
    for command in commands:
        transactions.append(command.prepare(CommandContext(snapshot, now, ids, conflicts)))
        if len(transactions) < len(commands):
            snapshot = apply_writes(snapshot, transactions[-1].writes)
    return transactions


def apply_writes(snapshot: Snapshot, writes: Iterable[Write]) -> Snapshot:
    """The snapshot that these writes would leave.

    It keeps the revision of the original, because range compares refer to that. Written records carry the next
    revision, so that lists stay in order of creation.
    """
    builder = TablesBuilder(snapshot.tables, snapshot.cached_owner_counts)
    existing: list[bytes] | None = None
    for write in writes:
        if isinstance(write, DeleteRange):
            if existing is None:
                existing = [key for key, *_ in list_records(snapshot)]
            deleted = [key for key in existing if write.start <= key < write.end]
        elif isinstance(write, Delete):
            deleted = [write.key]
        else:
            deleted = []
            if write.key.startswith(keys.STATE_PREFIX):
                ref = keys.parse_key(write.key)
                builder.put(write.key, ref, (write.value, snapshot.revision + 1, snapshot.revision + 1), 1)
        for key in deleted:
            builder.remove(key, keys.parse_key(key))
    return snapshot.with_tables(builder.finish(), snapshot.revision, builder.owner_counts)


def merge_transactions(
    transactions: Sequence[PreparedTransaction], command_names: str
) -> tuple[tuple[Compare, ...], tuple[Write, ...]]:
    """Merge the transactions of `prepare_commands` into one list of compares and one of writes.

    A compare of a key that an earlier command writes is left out: etcd checks all compares before the first write, and
    the earlier command guarantees what this one expects. Of several writes of a key only the last one counts. A put is
    left out if a later command deletes its range, because etcd refuses a transaction that does both (invariant I4,
    schemas/README.md). Raises `CommandTooLarge`.
    """
    if len(transactions) == 1:
        return transactions[0].compares, transactions[0].writes
    compares: dict[Compare, None] = {}
    deleted_ranges: dict[DeleteRange, None] = {}
    single_writes: dict[bytes, Put | Delete] = {}
    for transaction in transactions:
        for compare in transaction.compares:
            is_written = compare.key in single_writes or _is_in_any(compare.key, deleted_ranges)
            if compare.range_end is not None or not is_written:
                compares[compare] = None
        for write in transaction.writes:
            if isinstance(write, DeleteRange):
                deleted_ranges[write] = None
                single_writes = {k: w for k, w in single_writes.items() if not write.start <= k < write.end}
            else:
                single_writes[write.key] = write
    writes = (*deleted_ranges, *single_writes.values())
    check_size(tuple(compares), writes, command_names)
    return tuple(compares), writes


def check_readable(
    unreadable: Mapping[bytes, str], compares: Sequence[Compare], writes: Sequence[Write], command_names: str
) -> None:
    """Refuse a request that depends on a quarantined record, or overwrites one (failure mode F13, schemas/README.md).

    Deleting a quarantined record is allowed. ``unreadable``: why each record cannot be decoded, by key. Raises
    `RecordUnreadable`.
    """
    for key, reason in unreadable.items():
        is_overwritten = any(isinstance(write, Put) and write.key == key for write in writes)
        if is_overwritten or any(compare.covers(key) for compare in compares):
            shown = key.decode("ascii", "backslashreplace")
            raise RecordUnreadable(
                f"{command_names!r} depends on the record {shown}, which cannot be decoded ({reason})",
                value=key,
                remedy="use a newer version of etcdmeta, or repair or delete the record with etcdctl",
            )


def check_cluster_record(request: CommitRequest, snapshot: Snapshot) -> None:
    """Check that the cluster record allows this request. Raises `NotInitialised`, `ReadOnly`, `SchemaTooNew`."""
    cluster = snapshot.cluster
    if cluster is None:
        if any(operation.command.INITIALISES_CLUSTER for operation in request.operations):
            return
        raise find_emptied_cluster(snapshot) or NotInitialised(
            "the cluster is not initialised",
            rule="a cluster is created by its first node, by `cluster init` or by an import, never by another command",
            remedy=f"check --cluster and --endpoints; {IF_CLUSTER_WAS_LOST}; otherwise run `etcdmeta cluster init`",
        )
    if cluster.read_only and not request.is_repair:
        if (move := find_move_away(snapshot)) is not None:
            raise ReadOnly("the cluster is read-only here, and has moved to a new etcd", remedy=move.how_to_follow)
        raise ReadOnly("the cluster is read-only", remedy="allow writes again with `etcdmeta cluster read-only off`")
    if cluster.oldest_writer > SCHEMA_VERSION:
        raise SchemaTooNew(
            f"the stored metadata accepts only writers of schema version {cluster.oldest_writer} or later",
            value=cluster.oldest_writer,
            rule=f"this program writes schema version {SCHEMA_VERSION}",
            remedy="update etcdmeta",
        )


# --- Building the transaction.


def build_transaction(batch: Sequence[PreparedRequest], snapshot: Snapshot, keyspace: Keyspace) -> Transaction:
    """Combine prepared requests into one etcd transaction with absolute keys.

    Besides what the commands need, the transaction

    - compares the cluster record, the fences, and that none of the operations has a ledger entry yet;
    - compares the ledger entry of the snapshot's last commit. If etcd was restored from a backup, it does not have that
      entry, and nothing is written that was prepared on lost data;
    - writes the generation record and one ledger entry for each operation;
    - reads, if a compare fails, the generation and the keys named above. If they are as expected, another writer was
      faster.
    """
    prefix = keyspace.prefix
    cluster_key, generation_key = prefix + keys.CLUSTER, prefix + keys.GENERATION
    compares: list[Compare] = []
    if (last_commit := find_last_commit(snapshot, keyspace)) is not None:
        compares.append(last_commit)
    fences = dict.fromkeys([fence for prepared in batch for fence in prepared.request.fences])
    compares += [Compare.create_revision(prefix + fence.key, fence.create_revision) for fence in fences]
    reads = [Read(generation_key), Read(cluster_key), *[Read(compare.key, keys_only=True) for compare in compares]]
    if (cluster := snapshot.cluster) is not None:
        compares.append(Compare.mod_revision(cluster_key, cluster.mod_revision))
    writes: list[Write] = []
    ledger_puts: list[Put] = []
    ledger_names: list[str] = []
    for prepared in batch:
        request = prepared.request
        for index, key in enumerate(prepared.ledger_keys):
            operation = request.operations[index]
            compares.append(Compare.absent(prefix + key))
            ledger_puts.append(Put(prefix + key, encode_entry(operation, prepared.transactions[index])))
            ledger_names.append(key.removeprefix(b"ledger/").decode())
        compares += [_to_absolute_compare(compare, keyspace) for compare in prepared.compares]
        writes += _to_absolute_writes(prepared.writes, keyspace)
    if len(batch) == 1:  # the requests of a larger batch are tried again alone, whatever has failed
        reads += [Read(put.key) for put in ledger_puts]
    # With these names the follower finds the ledger entry of the last generation (failure mode F9, schemas/README.md).
    generation = Put(generation_key, encode_generation(secrets.randbits(64), ledger_names), return_previous=True)
    return Transaction(tuple(dict.fromkeys(compares)), (*writes, generation, *ledger_puts), tuple(reads))


def find_last_commit(snapshot: Snapshot, keyspace: Keyspace) -> Compare | None:
    """The compare that proves that etcd has the last commit of a snapshot. None if the snapshot has no commit."""
    generation = snapshot.generation_record
    key = ledger_key(generation)
    if key is None or generation is None:
        return None
    return Compare.mod_revision(keyspace.absolute(key), generation.mod_revision)


def _to_absolute_compare(compare: Compare, keyspace: Keyspace) -> Compare:
    end = None if compare.range_end is None else keyspace.absolute(compare.range_end)
    return Compare(keyspace.absolute(compare.key), compare.target, compare.number, compare.less, end)


def _to_absolute_writes(writes: Sequence[Write], keyspace: Keyspace) -> list[Write]:
    prefix = keyspace.prefix
    result: list[Write] = []
    for write in writes:
        if isinstance(write, Put):  # nearly all writes
            result.append(Put(prefix + write.key, write.value, write.lease))
        elif isinstance(write, Delete):
            result.append(Delete(prefix + write.key))
        else:
            result.append(DeleteRange(keyspace.absolute(write.start), keyspace.absolute(write.end)))
    return result


# --- Which requests can share a transaction.

MAX_BATCH_REQUESTS = 32
"""The throughput was measured to be the same from 8 on."""
MAX_BATCH_COMPARES = 100
MAX_BATCH_WRITES = 90
MAX_BATCH_BYTES = 1 << 20
_MAX_KEY_BYTES: Final = 128


class CommitBatch:
    """Compatible requests that share one transaction. Its size is limited (invariant I5, schemas/README.md)."""

    def __init__(self) -> None:
        self.prepared: list[PreparedRequest] = []
        self._accessed = AccessedKeys()
        self._ledger_keys: set[bytes] = set()
        self._compares = self._writes = 0

    def add(self, prepared: PreparedRequest) -> bool:
        """Add a request. False if it is not compatible with the others, or if the batch would become too large."""
        ledger_keys, accessed = prepared.ledger_keys, AccessedKeys(prepared.compares, prepared.writes)
        compares = self._compares + len(prepared.compares) + len(ledger_keys) + len(prepared.request.fences)
        writes = self._writes + len(prepared.writes) + len(ledger_keys)
        if self.prepared and not (
            len(self.prepared) < MAX_BATCH_REQUESTS
            and compares <= MAX_BATCH_COMPARES
            and writes <= MAX_BATCH_WRITES
            and self._accessed.byte_size + accessed.byte_size <= MAX_BATCH_BYTES
            and self._accessed.is_disjoint(accessed)
            and self._ledger_keys.isdisjoint(ledger_keys)  # two threads may submit the same operation
        ):
            return False
        self.prepared.append(prepared)
        self._accessed.add(accessed)
        self._ledger_keys.update(ledger_keys)
        self._compares, self._writes = compares, writes
        return True


class AccessedKeys:
    """The keys and ranges that one or more requests compare and write.

    Two requests can share a transaction if neither writes what the other writes or compares. Each of them would then
    succeed or fail in the same way alone.
    """

    __slots__ = ("_compared", "_compared_ranges", "_deleted_ranges", "_written", "byte_size")

    def __init__(self, compares: Iterable[Compare] = (), writes: Iterable[Write] = ()) -> None:
        self._compared: set[bytes] = set()
        self._compared_ranges: list[Compare] = []
        self._written: set[bytes] = set()
        self._deleted_ranges: list[DeleteRange] = []
        self.byte_size = 0
        """Upper bound of the size of all written keys and values."""
        for compare in compares:
            if compare.range_end is None:
                self._compared.add(compare.key)
            else:
                self._compared_ranges.append(compare)
        written = self._written
        for write in writes:
            self.byte_size += _MAX_KEY_BYTES
            if isinstance(write, Put):  # nearly all writes
                written.add(write.key)
                self.byte_size += len(write.value)
            elif isinstance(write, Delete):
                written.add(write.key)
            else:
                self._deleted_ranges.append(write)

    def add(self, other: AccessedKeys) -> None:
        self._compared |= other._compared
        self._compared_ranges += other._compared_ranges
        self._written |= other._written
        self._deleted_ranges += other._deleted_ranges
        self.byte_size += other.byte_size

    def is_disjoint(self, other: AccessedKeys) -> bool:
        """Whether neither side writes what the other writes or compares."""
        return not (self.writes_overlap(other) or other.writes_overlap(self))

    def writes_overlap(self, other: AccessedKeys) -> bool:
        """Whether this side writes a key that the other side writes or compares."""
        written, ranges = self._written, self._deleted_ranges
        if not (written.isdisjoint(other._compared) and written.isdisjoint(other._written)):
            return True
        if ranges and any(_is_in_any(key, ranges) for key in (*other._compared, *other._written)):
            return True
        for compare in other._compared_ranges:
            end = compare.range_end
            if any(map(compare.covers, written)) or any(r.start < (end or b"") and compare.key < r.end for r in ranges):
                return True
        return any(r.start <= key < r.end for r in other._deleted_ranges for key in written)


def _is_in_any(key: bytes, ranges: Iterable[DeleteRange]) -> bool:
    return any(r.start <= key < r.end for r in ranges)
