"""Restores a backup into a prefix of etcd that has no cluster, completely or not at all.

A backup is usually too large for one transaction. `restore_backup` writes its records in many transactions, and the
cluster record (``state/cluster``) in the last one. Without that record there is no cluster, so no client sees an
incomplete one. An interrupted restore can be continued with the same file, or undone with `abort_restore`.

The key ``restore/marker`` exists until the restore is finished or aborted. It has the SHA-256 of the file and the
number of records written. Every transaction compares its mod revision and writes it again. So if a transaction is sent
several times, because its answer was lost, it takes effect at most once, even if one of the copies arrives late. And if
a second process continues or aborts the restore, the first one cannot write any more.
"""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from etcdmeta.backup.create import require_etcd_access
from etcdmeta.backup.file import BACKUP_PREFIXES, Backup, find_id_counters
from etcdmeta.backup.target import RestoreTarget, read_running_nodes
from etcdmeta.cache.metadata import load_snapshot
from etcdmeta.commands.node import identity_key
from etcdmeta.consensus.base import Ambiguous, Strategy
from etcdmeta.errors import ConflictPersists, Fenced, NotFound, PrefixNotEmpty, Refused, SchemaTooNew, Unavailable
from etcdmeta.model.entities import ClusterRecord, Liveness, Node
from etcdmeta.model.epochs import KnownHistory, begin_epoch, check_id_margin, skip_ids
from etcdmeta.model.names import canonical_address, text_from_bytes
from etcdmeta.model.restore_doubts import is_settled
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.records import keys
from etcdmeta.records.codec import (
    SCHEMA_VERSION,
    decode_record,
    encode_entity,
    encode_id_counter,
    encode_name_ref,
    encode_record,
    parse_message,
)
from etcdmeta.records.keys import Keyspace, RecordKind
from etcdmeta.records.pb import backup_pb2
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import Compare, Delete, DeleteRange, KeyValue, Put, Read, Transaction, Write
from etcdmeta.store.ledger import encode_generation, to_valid_utf8
from etcdmeta.store.operations import new_operation_id

TRANSACTION_RECORDS: Final = 98
"""Records in one transaction. With the marker, this is within the limit of invariant I5 (schemas/README.md)."""
TRANSACTION_BYTES: Final = 900_000

RETRY_TIMEOUT: Final = 30.0
"""Seconds for which a transaction is repeated while etcd does not answer. After that the restore stops."""
_REQUEST_TIMEOUT: Final = 5.0
_RETRY_INTERVAL: Final = 0.2


@dataclass(frozen=True, slots=True)
class RestoreResult:
    """A finished restore. ``resumed_from`` is the number of records that an interrupted restore had written before.

    ``generation`` is the cluster's new generation, the next one after all that are known. ``added_nodes``: the
    nodes that had joined after the backup. ``skipped_ids``: how many of each kind, at least, above the known ones.
    """

    generation: int
    operation_id: str
    resumed_from: int
    added_nodes: tuple[int, ...] = ()
    skipped_ids: int = 0


def restore_backup(
    strategy: Strategy,
    keyspace: Keyspace,
    backup: Backup,
    *,
    source: str,
    actor: str,
    now: int,
    report: Callable[[int, int], None] = lambda _done, _total: None,
    retry_timeout: float = RETRY_TIMEOUT,
    id_margin: int | None = None,
    known: Iterable[Snapshot] = (),
    is_move: bool = False,
) -> RestoreResult:
    """Restores the cluster of a backup under a name that has no cluster. Its agents may be running.

    The cluster keeps its ids, its cluster id and its history. It gets a new epoch, and is held until an operator
    releases it. If the restore is interrupted at any point, the same call continues it.

    Ids that were handed out after the backup must not be used again. So the counters continue ``id_margin`` above
    all ids in the backup, in etcd, and in ``known``: later snapshots of the cluster, such as those of its agents.
    By default, the margin grows with the age of the backup.

    Reads fail until the nodes have reported their files. With ``is_move`` they do not: the caller has made sure that
    the cluster is read-only in the etcd which it leaves, and that the backup has all its changes.

    ``source`` is the name of the file, for people. ``now`` is in nanoseconds since 1970. ``report`` is called with the
    number of records that are written, and of all records.

    Raises `PrefixNotEmpty`, `SchemaTooNew`, `Fenced` if another process has continued or aborted the restore,
    `Unavailable`, and `Refused` if the prefix has an unfinished restore of another file.
    """
    require_etcd_access(strategy)
    check_schema(decode_record(ClusterRecord, (backup.cluster_record, 0, 0)))
    snapshot = load_snapshot(backup.records)
    history = saved = find_saved_history(backup, snapshot)
    check_id_margin(id_margin)  # before anything is written
    known = list(known)
    target = check_restorable(strategy, keyspace, backup, time.monotonic() + retry_timeout, known)
    history |= target.known
    for other in known:
        history |= KnownHistory.of(other)
    marker = _make_marker(backup, target, source=source, actor=actor, now=now, known=history)
    writer = _RestoreWriter(strategy, keyspace, retry_timeout)
    writer.begin(target, marker)
    resumed_from = marker.done
    for batch in split_into_transactions(order_records(backup.records, backup.uncounted)[resumed_from:]):
        marker.done += len(batch)
        writer.write(batch, marker)
        report(marker.done, marker.records)
    running = read_running_nodes(strategy, keyspace, time.monotonic() + retry_timeout)
    nodes = _find_later_nodes(snapshot, known, running)
    for node in nodes:
        history |= KnownHistory(highest_ids={"node": node.id})
        identity = [(identity_key(node.identity_hash), encode_name_ref(node.id))] if node.identity_hash else []
        writer.write([*encode_entity(node), *identity], marker)
    assert snapshot.cluster is not None
    skipped = skip_ids(id_margin, restored=saved, known=history, since=backup.header.created_at, now=now)
    cluster = begin_epoch(
        snapshot.cluster,
        epoch=secrets.randbits(63) + 1,
        generation=backup.header.generation,
        known=history | KnownHistory(highest_ids=skipped.counters),
        now=now,
        id_margin=0,
        is_move=is_move and is_settled(snapshot),
    )
    operation_id = new_operation_id()
    writer.finish(_make_last_records(backup, cluster, marker, operation_id, now), keys.ledger(operation_id))
    added_nodes = tuple(node.id for node in nodes)
    return RestoreResult(cluster.generation_base + 1, operation_id, resumed_from, added_nodes, skipped.margin)


def find_saved_history(backup: Backup, snapshot: Snapshot) -> KnownHistory:
    """What a backup knows. ``snapshot``: that of its records."""
    return KnownHistory.of(snapshot) | KnownHistory(highest_ids=find_id_counters(backup.records))


def count_skipped_ids(backup: Backup, snapshot: Snapshot, known: KnownHistory, id_margin: int | None) -> int:
    """The `RestoreResult.skipped_ids` of a restore that begins at once. Raises `InvalidInput`."""
    saved = find_saved_history(backup, snapshot)
    return skip_ids(id_margin, restored=saved, known=known, since=backup.header.created_at, now=time.time_ns()).margin


def begin_recovery(
    strategy: Strategy,
    keyspace: Keyspace,
    backup: Backup,
    target: RestoreTarget,
    *,
    source: str,
    actor: str,
    now: int,
    known: KnownHistory,
    saved: Path | None,
) -> None:
    """Replaces the records in etcd by an unfinished restore, in one transaction. `restore_backup` continues it.

    ``saved``: the backup of these records. Raises `Fenced` if there was a commit since ``target`` was read.
    """
    marker = _make_marker(backup, target, source=source, actor=actor, now=now, known=known | target.known)
    marker.recovered_generation, marker.replaced = backup.header.generation, to_valid_utf8(str(saved or ""))
    deletes = [] if marker.done else _delete_records(keyspace)
    _RestoreWriter(strategy, keyspace, RETRY_TIMEOUT).begin(target, marker, deletes)


def check_restorable(
    strategy: Strategy, keyspace: Keyspace, backup: Backup, deadline: float, known: Iterable[Snapshot] = ()
) -> RestoreTarget:
    """Returns what etcd has, if the backup can be restored there. ``known``: see `restore_backup`.

    Raises `PrefixNotEmpty`, and `Refused` if there is an unfinished restore of something else.
    """
    target, header = _read_unused_target(strategy, keyspace, deadline), backup.header
    found = target.marker
    if found is not None and found.digest != backup.end.sha256:
        resume = "run `etcdmeta cluster recover` again" if found.recovered_generation else "restore that file"
        raise Refused(
            f"there is an unfinished restore of {found.source!r}, started by {found.author}",
            value=found.source,
            rule="only one backup can be restored at a time",
            remedy=f"{resume} to continue, or undo it with `etcdmeta restore --abort`",
        )
    cluster_ids = {snapshot.cluster.cluster_id for snapshot in known if snapshot.cluster}
    has_unknown_agents = not cluster_ids and any(kv.lease for kv in target.by_key.values())
    if cluster_ids - {header.cluster_id} or (has_unknown_agents and header.cluster != keyspace.cluster):
        raise PrefixNotEmpty(
            f"agents of cluster {keyspace.cluster!r} are running, but this is a backup of another cluster: "
            f"{header.cluster_id} ({header.cluster!r})",
            value=keyspace.cluster,
            rule="a node belongs to one cluster",
            remedy="use a backup of their cluster, or choose a new name with --cluster",
        )
    return target


def _make_marker(
    backup: Backup, target: RestoreTarget, *, source: str, actor: str, now: int, known: KnownHistory
) -> backup_pb2.Restore:
    """The marker with which this process takes over an interrupted restore of the same backup, or begins a new one."""
    marker = target.marker
    if marker is None or marker.digest != backup.end.sha256:
        marker = backup_pb2.Restore(digest=backup.end.sha256, started_at=now)
    # If an older release has begun this restore, its number lacks the uncounted records.
    marker.records = sum(record.key not in KEYS_WRITTEN_LAST for record in backup.records)
    marker.source, marker.author = to_valid_utf8(source)[:256], to_valid_utf8(actor)[:256]
    marker.holder = secrets.randbits(64)
    marker.known_ids.update(known.highest_ids)
    marker.known_generation, marker.known_epochs[:] = known.generation, sorted(known.epochs)
    return marker


def _find_later_nodes(snapshot: Snapshot, known: Sequence[Snapshot], running: Iterable[Liveness]) -> list[Node]:
    """Records for the nodes that joined after the snapshot, from the newest known one and from their liveness.

    With them, a merge waits for the files of these nodes. An agent adds what its liveness lacks, identity, labels and
    weight, when it joins again.
    """
    newest = max(known, key=lambda other: other.generation, default=snapshot)
    candidates = {live.node_id: Node(id=live.node_id, host=live.host, reports_liveness=True) for live in running}
    candidates |= {node.id: node.model_copy(update={"state": NodeState.JOINED}) for node in newest.nodes()}
    taken = set(map(canonical_address, snapshot.tables.host_names))
    by_host = {
        canonical_address(node.host): node
        for node in candidates.values()
        if node.host
        and node.id not in snapshot.tables.nodes
        and canonical_address(node.host) not in taken
        and keys.node(node.id) not in snapshot.unreadable
    }
    return sorted(by_host.values(), key=lambda node: node.id)


def check_schema(cluster: ClusterRecord) -> None:
    """Raises `SchemaTooNew` if this program must not write records of the cluster's schema version."""
    required = max(cluster.oldest_writer, cluster.oldest_reader)
    if required > SCHEMA_VERSION:
        raise SchemaTooNew(
            f"the backup has schema version {required}",
            value=cluster.oldest_writer,
            rule=f"this program writes versions up to {SCHEMA_VERSION}",
            remedy="restore it with a newer version of etcdmeta",
        )


def _make_last_records(
    backup: Backup, cluster: ClusterRecord, marker: backup_pb2.Restore, operation_id: str, now: int
) -> list[tuple[bytes, bytes]]:
    """Creates the records of the last transaction: cluster record, id counters, generation and ledger entry."""
    header = backup.header
    origin = "a backup"
    if marker.recovered_generation:
        origin, cluster = marker.source, cluster.model_copy(update={"ledger_lost_at": now})
    entry = pb.LedgerEntry(
        operation_id=operation_id,
        command="restore backup",
        fingerprint=marker.digest,
        summary=f"restored generation {header.generation} of cluster {header.cluster_id} "
        f"({to_valid_utf8(header.cluster)[:80]!r}) from {origin}: {marker.records} records",
        actor=marker.author,
        time=now,
        touched=["state/*", "secret/*", "ids/*", "ledger/*", "import/*"],
        touched_count=marker.records,
        lasting=True,
    )
    return [
        # The floor is a revision of the old etcd, which means nothing here. The new ledger has not been pruned yet.
        (keys.CLUSTER, encode_record(cluster.model_copy(update={"ledger_floor": 0}))),
        *((keys.id_counter(kind), encode_id_counter(highest)) for kind, highest in cluster.ids_before_restore.items()),
        (keys.GENERATION, encode_generation(secrets.randbits(63), [operation_id])),
        (keys.ledger(operation_id), entry.SerializeToString()),
    ]


# --- The order of the records
#
# Lists of databases, policies, users, queries and subscriptions are in order of creation, by etcd's create revision.
# The ledger is in order of its last changes, by mod revision. A restore creates all keys anew, so it must write them in
# the old order. All records of one transaction get the same revision, and records with the same revision are listed by
# their position: id, place or name. If that would change the order, the next record must be in another transaction.
#
# The same file always gives the same order. An interrupted restore relies on this: its marker says how many records are
# written, and the next process skips that many. The uncounted records of the file come last, because the markers
# of all releases count in that order.

KEYS_WRITTEN_LAST: Final = frozenset({keys.CLUSTER, keys.GENERATION})
"""The last transaction creates these records with new values."""

_Position = tuple[int, int | str]
OrderedRecord = tuple[int, int, bytes, _Position, bytes, bytes]
"""The lists come first, then records without an order, then the ledger: 0, 1 or 2; revision, name of the list, position
in the list, key, and value."""


def order_records(records: Iterable[KeyValue], uncounted: Container[bytes] = ()) -> list[OrderedRecord]:
    """Returns all records but `KEYS_WRITTEN_LAST` in the order in which they must be written.

    ``uncounted``: the keys of the records that must follow all others.
    """
    first: list[OrderedRecord] = []
    last: list[OrderedRecord] = []
    for record in records:
        if record.key in uncounted:
            last.append(_find_order(record))
        elif record.key not in KEYS_WRITTEN_LAST:
            first.append(_find_order(record))
    return sorted(first) + sorted(last)


def _find_order(record: KeyValue) -> OrderedRecord:
    key, value = record.key, record.value
    if key.startswith(b"ledger/"):
        return 2, record.mod_revision, b"ledger", (0, key.decode("latin-1")), key, value
    kind, ids = keys.parse_key(key)
    list_name = key.rpartition(b"/")[0]
    position: _Position
    try:
        match kind:
            case RecordKind.DATABASE | RecordKind.USER:
                list_name, position = kind.encode(), (0, int(ids[0]))
            case RecordKind.POLICY:
                list_name, position = b"policy/%d" % int(ids[0]), (0, int(ids[1]))
            case RecordKind.QUERY:
                query = parse_message(pb.ContinuousQuery, value)
                position = (query.place, text_from_bytes(query.name))
            case RecordKind.SUBSCRIPTION:
                subscription = parse_message(pb.Subscription, value)
                position = (subscription.place, text_from_bytes(subscription.name))
            case _:
                return 1, 0, key, (0, 0), key, value
    except ValueError:  # an unreadable record is not listed
        return 1, 0, key, (0, 0), key, value
    return 0, record.create_revision, list_name, position, key, value


def split_into_transactions(records: Iterable[OrderedRecord]) -> Iterator[list[tuple[bytes, bytes]]]:
    """Divides the records into batches of keys and values that fit into one transaction each."""
    batch: list[tuple[bytes, bytes]] = []
    batch_size = 0
    last_positions: dict[bytes, _Position] = {}
    for _, _, list_name, position, key, value in records:
        size = len(key) + len(value) + 64
        is_full = len(batch) == TRANSACTION_RECORDS or batch_size + size > TRANSACTION_BYTES
        if batch and (is_full or (list_name in last_positions and position <= last_positions[list_name])):
            yield batch
            batch, batch_size, last_positions = [], 0, {}
        last_positions[list_name] = position
        batch.append((key, value))
        batch_size += size
    if batch:
        yield batch


# --- Writing


class _RestoreWriter:
    """Writes records and the marker. All methods raise `Fenced` if another process has written the marker."""

    def __init__(self, strategy: Strategy, keyspace: Keyspace, retry_timeout: float) -> None:
        self._strategy = strategy
        self._keyspace = keyspace
        self._retry_timeout = retry_timeout
        self._marker_key = keyspace.absolute(keys.RESTORE_MARKER)
        self._marker_revision = 0

    def begin(self, target: RestoreTarget, marker: backup_pb2.Restore, deletes: Sequence[Write] = ()) -> None:
        """Writes the marker, unless a commit or another restore has changed the target."""
        watched = (keys.RESTORE_MARKER, keys.CLUSTER, keys.GENERATION)
        compares = [Compare.mod_revision(self._keyspace.absolute(key), target.mod_revision(key)) for key in watched]
        self._write_marker(compares, deletes, marker)

    def write(self, records: Sequence[tuple[bytes, bytes]], marker: backup_pb2.Restore) -> None:
        """Writes records and the marker in one transaction, exactly once."""
        self._write_marker(self._compare_marker(), self._puts(records), marker)

    def finish(self, records: Sequence[tuple[bytes, bytes]], proof: bytes) -> None:
        """Writes the last records and deletes the marker. ``proof`` is the key of one that nothing else writes."""
        writes: list[Write] = [*self._puts(records), Delete(self._marker_key)]
        self._commit(self._compare_marker(), writes, self._keyspace.absolute(proof))

    def _compare_marker(self) -> list[Compare]:
        no_cluster = Compare.absent(self._keyspace.absolute(keys.CLUSTER))
        return [Compare.mod_revision(self._marker_key, self._marker_revision), no_cluster]

    def _puts(self, records: Sequence[tuple[bytes, bytes]]) -> list[Put]:
        return [Put(self._keyspace.absolute(key), value) for key, value in records]

    def _write_marker(self, compares: Sequence[Compare], writes: Sequence[Write], marker: backup_pb2.Restore) -> None:
        marker_put = Put(self._marker_key, marker.SerializeToString(deterministic=True))
        self._marker_revision = self._commit(compares, [*writes, marker_put], self._marker_key)

    def _commit(self, compares: Sequence[Compare], writes: Sequence[Write], proof: bytes) -> int:
        """Repeats a transaction until its outcome is known, and returns its revision.

        If the key ``proof`` has the value that the transaction writes, an earlier copy of it was successful.
        """
        txn = Transaction(tuple(compares), tuple(writes), (Read(proof),))
        expected = next(write.value for write in writes if isinstance(write, Put) and write.key == proof)
        deadline = time.monotonic() + self._retry_timeout
        while True:
            try:
                result = self._strategy.transact(txn, deadline=min(deadline, time.monotonic() + _REQUEST_TIMEOUT))
            except (Ambiguous, Unavailable) as error:
                if time.monotonic() >= deadline:
                    raise Unavailable(
                        f"etcd does not answer: {error}",
                        rule="the cluster becomes visible only when everything is restored",
                        remedy="run the same command again to continue the restore",
                    ) from None
                time.sleep(_RETRY_INTERVAL)
                continue
            if result.succeeded:
                return result.header.revision
            (found,) = result.reads
            if found and found[0].value == expected:
                return found[0].mod_revision
            raise Fenced(
                "another process has continued or aborted this restore",
                rule="only one process can restore at a time",
                remedy="check the current state with `etcdmeta cluster info`",
            )


def _read_unused_target(strategy: Strategy, keyspace: Keyspace, deadline: float) -> RestoreTarget:
    if not strategy.read(keyspace.absolute(keys.CLUSTER), deadline=deadline).kvs:  # saves listing a whole cluster
        target = RestoreTarget.read(strategy, keyspace, deadline)
        if not target.is_in_use:
            return target
    raise PrefixNotEmpty(
        f"there are already keys under {keyspace.prefix.decode()}",
        value=keyspace.cluster,
        rule="a backup is only restored under a name that has no records",
        remedy="for a copy, choose a new name with --cluster; if this cluster has lost data, see "
        "`etcdmeta help recovery`",
    )


def _delete_records(keyspace: Keyspace) -> list[Write]:
    """Deletes all records. The liveness of nodes stays, because it says where the agents are."""
    live_start, live_end = keys.LIVENESS_RANGE
    ranges = [(prefix, keys.prefix_end(prefix)) for prefix in (*BACKUP_PREFIXES, b"grace/") if prefix != b"state/"]
    ranges += [(keys.STATE_PREFIX, live_start), (live_end, keys.prefix_end(keys.STATE_PREFIX))]
    return [DeleteRange(keyspace.absolute(start), keyspace.absolute(end)) for start, end in ranges]


def read_unfinished_restore(strategy: Strategy, keyspace: Keyspace, deadline: float) -> tuple[backup_pb2.Restore, int]:
    """Returns the marker of an unfinished restore and its mod revision. Raises `NotFound` if there is none."""
    markers = strategy.read(keyspace.absolute(keys.RESTORE_MARKER), deadline=deadline).kvs
    if not markers:
        raise NotFound(
            f"there is no unfinished restore in cluster {keyspace.cluster!r}",
            value=keyspace.cluster,
            rule="only an unfinished restore can be aborted",
        )
    return backup_pb2.Restore.FromString(markers[0].value), markers[0].mod_revision


def abort_restore(strategy: Strategy, keyspace: Keyspace, *, retry_timeout: float = RETRY_TIMEOUT) -> None:
    """Deletes everything that an unfinished restore has written, in one transaction.

    Raises `NotFound` if there is none, `ConflictPersists` and `Unavailable`.
    """
    absolute = keyspace.absolute
    deletes = _delete_records(keyspace)
    deadline = time.monotonic() + retry_timeout
    was_sent = False
    while time.monotonic() < deadline:
        try:
            _, revision = read_unfinished_restore(strategy, keyspace, deadline)
        except NotFound:
            if was_sent and not strategy.read(absolute(keys.CLUSTER), deadline=deadline).kvs:
                return  # an earlier attempt was successful, but its answer was lost
            raise
        compares = (
            Compare.mod_revision(absolute(keys.RESTORE_MARKER), revision),
            Compare.absent(absolute(keys.CLUSTER)),
        )
        was_sent = True
        with contextlib.suppress(Ambiguous):
            txn = Transaction(compares, (*deletes, Delete(absolute(keys.RESTORE_MARKER))))
            if strategy.transact(txn, deadline=deadline).succeeded:
                return
    raise ConflictPersists("the restore could not be aborted in time", remedy="try again")
