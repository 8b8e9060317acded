"""Checks whether data from an etcd member continues the published snapshot.

While the follower is disconnected, etcd may be restored from a backup (failure mode F9, schemas/README.md). A restored
etcd keeps its cluster id, member ids and raft term, and its revision may already be higher than the published one
(measured on etcd 3.5.1). So none of these proves that it is still the same history.

The proof is the value of ``state/generation`` at the published revision. It contains a random nonce, so that it equals
the published value only if etcd still has the published snapshot in its history. If etcd has compacted that revision,
the ledger entry of the last published commit must still exist with the same mod revision.

This module also checks

- whether etcdmeta wrote a revision, and whether commits are missing before it (F4, F18, F19): `check_revision`,
- whether a list contains a cluster that this program can follow (F13, F19): `find_cluster_problem`,
- what to do with records that have no cluster record (`has_only_orphans`).
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from etcdmeta.cache.diff import iter_rows, relative_key
from etcdmeta.errors import ClusterDestroyed, EtcdMetaError, PrefixNotEmpty, RecordUnreadable, SchemaTooNew
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.tables import GenerationRecord, Tables
from etcdmeta.records import keys
from etcdmeta.records.codec import SCHEMA_VERSION, parse_message
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import DELETE_EVENT, RawEvent, RawHeader, RawKeyValue

# --- Was etcd restored?


class Continuity(Enum):
    """Whether etcd still has the published snapshot in its history. The values are used in log messages."""

    PROVEN = "etcd still has the published snapshot in its history"
    BROKEN = "etcd does not have the published snapshot in its history: it was restored"
    UNPROVEN = "etcd has compacted the published revision, so that a missing commit would not be noticed"
    """The ledger does not prove anything either. For a complete list, `check_list` decides."""


def check_generation(last_commit: GenerationRecord | None, kvs: Sequence[RawKeyValue]) -> Continuity:
    """``last_commit``: the published generation. ``kvs``: that of etcd at the published revision."""
    return Continuity.PROVEN if generation_record_of(kvs) == last_commit else Continuity.BROKEN


def check_ledger_entry(last_commit: GenerationRecord | None, kvs: Sequence[RawKeyValue]) -> Continuity:
    """``last_commit``: the published generation. ``kvs``: the result of reading its `ledger_key` now."""
    exists = last_commit is not None and len(kvs) > 0 and kvs[0].mod_revision == last_commit.mod_revision
    return Continuity.PROVEN if exists else Continuity.UNPROVEN


def check_list(continuity: Continuity, published: Snapshot, listing: Snapshot) -> Continuity:
    """Combines the result of a proof with the complete list that it was made for. Never returns UNPROVEN.

    - A list older than the published snapshot is merely late if the proof succeeded; otherwise etcd was restored.
    - If ``state/generation`` was deleted and created again, the history is another one, whatever the proof says.
    - A missing ledger entry does not mean that etcd was restored if there was no commit to prove, if the last commit is
      still the same, or if the cluster record says that entries of that age were pruned.
    """
    if listing.revision < published.revision:
        return Continuity.PROVEN if continuity is Continuity.PROVEN else Continuity.BROKEN
    old, new = published.generation_record, listing.generation_record
    if old and new and (new.create_revision != old.create_revision or new.version < old.version):
        return Continuity.BROKEN
    if continuity is not Continuity.UNPROVEN:
        return continuity
    cluster = listing.cluster
    pruned = cluster is not None and old is not None and cluster.ledger_floor > old.mod_revision
    return Continuity.PROVEN if old is None or new == old or pruned else Continuity.BROKEN


def generation_record_of(kvs: Sequence[RawKeyValue]) -> GenerationRecord | None:
    """``kvs``: the result of reading ``state/generation``."""
    if not kvs:
        return None
    kv = kvs[0]
    return GenerationRecord(kv.create_revision, kv.mod_revision, kv.version, kv.value)


def ledger_key(generation: GenerationRecord | None) -> bytes | None:
    """The key of the ledger entry of a commit's first operation. Returns None if the commit names no operation."""
    if generation is None:
        return None
    try:
        operations = parse_message(pb.Generation, generation.value).operation_ids
    except ValueError:
        return None
    return keys.ledger(operations[0]) if operations else None


# --- Hints that etcd may have been restored while the follower is connected. Each one starts a proof.


class HeaderMonitor:
    """Compares the cluster id, raft term and revision in response headers with those seen before."""

    def __init__(self) -> None:
        self._cluster_id: int | None = None
        self._term = 0

    def trust(self, header: RawHeader) -> None:
        """To be called when a proof has succeeded: later headers are compared with this one."""
        self._cluster_id = header.cluster_id
        self._term = header.raft_term

    def find_anomaly(self, header: RawHeader, published_revision: int) -> str | None:
        """Describes what is suspicious about a header. Returns None if nothing is."""
        if self._cluster_id is None:
            return None
        if header.cluster_id != self._cluster_id:
            return f"etcd's cluster id changed from {self._cluster_id:x} to {header.cluster_id:x}"
        if header.raft_term < self._term:
            return f"etcd's raft term went back from {self._term} to {header.raft_term}"
        if header.revision < published_revision:
            return f"etcd answered at revision {header.revision}, after {published_revision} was published"
        self._term = header.raft_term
        return None


def find_probe_anomaly(last_commit: GenerationRecord | None, current: GenerationRecord | None) -> str | None:
    """Describes why etcd's current generation cannot follow the last published commit. Returns None if it can."""
    if last_commit is None or current is None or current == last_commit:
        return None
    if current.mod_revision > last_commit.mod_revision:
        return None
    return (
        f"etcd's last commit is at revision {current.mod_revision}, "
        f"but it had another one at revision {last_commit.mod_revision}"
    )


# --- Can this program follow the cluster?


def find_cluster_problem(snapshot: Snapshot, *, initialised: bool) -> EtcdMetaError | None:
    """The reason why a snapshot must not be published. Returns None if it may be.

    ``initialised``: the published snapshot has a cluster record. If it has none, a snapshot without cluster record and
    generation is a cluster that no node has joined yet.
    """
    for key in (keys.CLUSTER, keys.GENERATION):
        if key in snapshot.unreadable:
            name = key.decode()
            return RecordUnreadable(
                f"the record {name} cannot be decoded ({snapshot.unreadable[key]}); caches keep their last snapshot",
                value=name,
                rule="the cluster record and the generation are needed to interpret all other records",
                remedy="find out what wrote it with `etcdctl get`, and put its last valid value back",
            )
    cluster, generation = snapshot.cluster, snapshot.generation_record
    if cluster is None or generation is None:
        existed = initialised or cluster is not None or generation is not None
        return cluster_destroyed() if existed else None
    if cluster.oldest_reader > SCHEMA_VERSION:
        return SchemaTooNew(
            f"the cluster's records require a program that reads schema version {cluster.oldest_reader}",
            value=cluster.oldest_reader,
            rule=f"this program reads version {SCHEMA_VERSION}",
            remedy="upgrade etcdmeta on this machine",
        )
    return None


IF_CLUSTER_WAS_LOST = "if it existed before, follow `etcdmeta help recovery`"
"""While no agent runs, an etcd that has lost a cluster looks like one that never had it."""


def find_emptied_cluster(snapshot: Snapshot) -> ClusterDestroyed | None:
    """The error for a new process that finds running agents, but not their cluster."""
    if snapshot.cluster is not None or not snapshot.tables.liveness:
        return None
    return ClusterDestroyed(
        "etcd has lost the cluster: its agents are running, but its records are gone",
        rule="the agents still have the metadata, so keep them running",
        remedy="follow `etcdmeta help recovery`",
    )


def cluster_destroyed() -> ClusterDestroyed:
    """The error for F19. An empty snapshot is never published in this case."""
    return ClusterDestroyed(
        "the cluster record or the generation was deleted from etcd; consistent reads and changes of the metadata "
        "are refused, and caches keep their last snapshot",
        rule="etcdmeta deletes these records only while a recovery replaces them",
        remedy="if a recovery runs, wait for it; otherwise find out what deleted them, and follow "
        "`etcdmeta help recovery`",
    )


# --- Did etcdmeta write a revision, and is it the next one?
#
# Every commit of etcdmeta puts ``state/generation`` exactly once, and writes no record with a lease. Ephemeral keys are
# the exception: they have leases, and may change without a commit. All other keys below ``state/`` are records, also
# those of unknown kinds. An unknown ephemeral key is quarantined. It is no reason to list all records again, because
# every process that may write ephemeral keys could then make all followers of the cluster list.

_DATABASES_PREFIX = b"state/db/"
_NEVER_DELETED = frozenset({keys.CLUSTER, keys.GENERATION})


class RevisionValidity(Enum):
    """The result of `check_revision`."""

    VALID = "valid"
    DESTROYED = "the cluster record or the generation was deleted"
    FOREIGN = "not written by etcdmeta"
    GAP = "commits are missing before it"


class RevisionCheck(NamedTuple):
    """``reason`` names the key or the numbers that are wrong. It is empty if the revision is valid."""

    validity: RevisionValidity
    reason: str = ""


_VALID = RevisionCheck(RevisionValidity.VALID)


def check_revision(
    events: Sequence[RawEvent], last_commit: GenerationRecord | None, prefix_length: int, *, joined: bool = False
) -> RevisionCheck:
    """Checks a revision before it is published.

    ``events``: everything that the revision changed below ``state/``. ``last_commit``: the last published one; None
    before the first one. ``joined``: the events combine several revisions, each of which an agent has checked already.
    """
    commits: list[RawKeyValue] = []
    records = 0
    for event in events:
        kv = event.kv
        key = kv.key
        if key.startswith(_DATABASES_PREFIX, prefix_length):  # nearly all events; the checks further below cannot apply
            records += 1
            if event.type != DELETE_EVENT and kv.lease:
                return _foreign_lease(key[prefix_length:])
            continue
        key = key[prefix_length:]
        if keys.is_ephemeral(key):
            continue
        records += 1
        if event.type == DELETE_EVENT:
            if key in _NEVER_DELETED:
                return RevisionCheck(RevisionValidity.DESTROYED, f"{_printable(key)} was deleted")
        elif kv.lease:
            return _foreign_lease(key)
        elif key == keys.GENERATION:
            commits.append(kv)
    if not records:
        return _VALID
    if len(commits) != 1:
        first = next(k for k in (e.kv.key[prefix_length:] for e in events) if not keys.is_ephemeral(k))
        reason = f"{_printable(first)} changed together with {len(commits)} puts of the generation instead of one"
        return RevisionCheck(RevisionValidity.FOREIGN, reason)
    return _check_generation_version(commits[0], last_commit, joined=joined)


def _foreign_lease(key: bytes) -> RevisionCheck:
    return RevisionCheck(RevisionValidity.FOREIGN, f"the record {_printable(key)} was put with a lease")


def _check_generation_version(
    commit: RawKeyValue, last_commit: GenerationRecord | None, *, joined: bool
) -> RevisionCheck:
    """etcd's version of ``state/generation`` counts the commits, so that a missing commit leaves a gap."""
    last = last_commit.version if last_commit else 0
    if commit.version <= last if joined else commit.version != last + 1:
        return RevisionCheck(RevisionValidity.GAP, f"commit {commit.version} follows commit {last}")
    if last_commit is not None and commit.create_revision != last_commit.create_revision:
        reason = f"the generation was deleted, and created again at revision {commit.create_revision}"
        return RevisionCheck(RevisionValidity.GAP, reason)
    return _VALID


def _printable(key: bytes) -> str:
    return key.decode("ascii", "backslashreplace")


# --- Records without a cluster record ("orphans")
#
# A restore of a backup puts one record after the other, and the cluster record in its last transaction. Until then, a
# snapshot of the records would show half of a cluster. So nothing is published, and all records are listed when the
# cluster record appears.


class OrphanChange(Enum):
    """What a revision changes while there is no cluster record."""

    CLUSTER_CREATED = "the cluster record or the generation was put"
    RECORDS_PUT = "only other records were put"
    RECORDS_DELETED = "other records were deleted"
    NONE = "only ephemeral keys changed"


def classify_orphan_change(events: Sequence[RawEvent], prefix_length: int) -> OrphanChange:
    """``events``: everything that the revision changed below ``state/``."""
    change = OrphanChange.NONE
    for event in events:
        key = event.kv.key[prefix_length:]
        if keys.is_ephemeral(key):
            continue
        if key in (keys.CLUSTER, keys.GENERATION):
            return OrphanChange.CLUSTER_CREATED
        deleted = event.type == DELETE_EVENT or change is OrphanChange.RECORDS_DELETED
        change = OrphanChange.RECORDS_DELETED if deleted else OrphanChange.RECORDS_PUT
    return change


def has_only_orphans(listing: Snapshot) -> bool:
    """Whether a list has records, but neither a cluster record nor a generation, not even undecodable ones."""
    if listing.cluster is not None or listing.generation_record is not None:
        return False
    if not listing.unreadable.keys().isdisjoint((keys.CLUSTER, keys.GENERATION)):
        return False
    return any(not keys.is_ephemeral(relative_key(ref)) for ref, _ in iter_rows(listing))


def without_records(listing: Snapshot) -> Snapshot:
    """An empty snapshot at the revision of a list."""
    return Snapshot(Tables(), listing.revision, listing.decoder, restores=listing.restores)


def orphaned_records() -> PrefixNotEmpty:
    """The error to report while there are orphans."""
    return PrefixNotEmpty(
        "there are records below this prefix, but no cluster record: a backup is being restored, or the cluster record "
        "was deleted",
        rule="the records of a cluster become visible together, when its cluster record is written",
        remedy="wait for the restore, undo it with `etcdmeta restore --abort`, or choose another --cluster",
    )
