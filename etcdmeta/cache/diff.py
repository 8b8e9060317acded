"""Lists the records of a snapshot, and compares two snapshots."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from etcdmeta.cache.builder import DATABASE_TABLES, FLAT_TABLES, PAGED_TABLES
from etcdmeta.cache.changes import Change
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.codec import parse_group
from etcdmeta.records.keys import RecordKind, RecordRef
from etcdmeta.records.transaction import DELETE_EVENT, PUT_EVENT, Event, KeyValue


def diff_snapshots(old: Snapshot, new: Snapshot) -> tuple[Change, ...]:
    """The changes from one snapshot to another, in the order in which the records were created. So parents come before
    their children. All changes are ``joined``."""
    before, after = dict(iter_rows(old)), dict(iter_rows(new))
    changes = [
        Change(ref, before.get(ref), after.get(ref), old, new, True)
        for ref in {**before, **after}
        if before.get(ref) != after.get(ref)
    ]
    return tuple(sorted(changes, key=_sort_key))


def _sort_key(change: Change) -> tuple[int, int]:
    before, after = change.rows
    return (before if after is None else after)[2], _KIND_ORDER[change.ref[0]]


_KIND_ORDER = {kind: position for position, kind in enumerate(RecordKind)}


def changes_to_events(changes: Iterable[Change], snapshot: Snapshot, prefix: bytes) -> tuple[Event, ...]:
    """Converts changes into the events that a watch would have delivered. ``snapshot``: the one after the changes.
    ``prefix``: the cluster's prefix, which the events' keys get."""
    return tuple(_change_to_event(change, snapshot, prefix) for change in changes)


def _change_to_event(change: Change, snapshot: Snapshot, prefix: bytes) -> Event:
    _, row = change.rows
    key = prefix + relative_key(change.ref)
    if row is None:
        return Event(DELETE_EVENT, KeyValue(key, b"", 0, snapshot.revision, 0))
    generation = snapshot.generation_record
    version = generation.version if generation is not None and change.ref[0] is RecordKind.GENERATION else 1
    return Event(PUT_EVENT, KeyValue(key, row[0], row[2], row[1], version))


def list_records(snapshot: Snapshot) -> list[tuple[bytes, bytes, int, int]]:
    """All records as etcd lists them: (relative key, value, mod revision, create revision), sorted by key.

    Tests compare this with a list of etcd at the same revision.
    """
    return sorted([(relative_key(ref), row[0], row[1], row[2]) for ref, row in iter_rows(snapshot)])


def relative_key(ref: RecordRef) -> bytes:
    """A record's key below the cluster's prefix, also for quarantined records and unknown keys."""
    return str(ref[1][0]).encode("latin-1") if ref[0] is RecordKind.OTHER else keys.format_key(ref)


def iter_rows(snapshot: Snapshot) -> Iterator[tuple[RecordRef, Any]]:
    """All records with their rows, in no particular order.

    A quarantined record or unknown key is (`RecordKind.OTHER`, (its relative key,)).
    """
    tables = snapshot.tables
    if tables.cluster is not None:
        yield (RecordKind.CLUSTER, ()), tables.cluster
    if tables.generation is not None:
        generation = tables.generation
        yield (RecordKind.GENERATION, ()), (generation.value, generation.mod_revision, generation.create_revision)
    for kind, name in FLAT_TABLES.items():
        for key, row in getattr(tables, name).items():
            yield (kind, (key,)), row
    for (shard_id, node_id), row in tables.progress.items():
        yield (RecordKind.PROGRESS, (row[3], row[4], shard_id, node_id)), row
    for kind, name in PAGED_TABLES.items():
        for ids, row in getattr(tables, name).items():
            yield (kind, ids), row
    for d, database in tables.databases.items():
        if database.info is not None:
            yield (RecordKind.DATABASE, (d,)), database.info
        for kind, name in DATABASE_TABLES.items():
            for key, row in getattr(database, name).items():
                yield (kind, (d, key)), row
        for p, policy in database.policies.items():
            if policy.info is not None:
                yield (RecordKind.POLICY, (d, p)), policy.info
            for key, row in policy.subscriptions.items():
                yield (RecordKind.SUBSCRIPTION, (d, p, key)), row
    for database_id, rows in tables.custom.items():
        for name, row in rows.items():
            yield (RecordKind.CUSTOM, (database_id, name)), row
    for group_id, row in tables.groups.items():
        yield (RecordKind.GROUP, (row[3], row[4], parse_group(row[0]).start, group_id)), row
    for key, row in tables.others.items():
        yield (RecordKind.OTHER, (key.decode("latin-1"),)), row
