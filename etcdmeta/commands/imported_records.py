"""The rules for the custom records of an import. `etcdmeta.commands.imports` has the commands.

Those of a database are loaded like everything below it. Those of the cluster have no parent that could hide them, so
they are published, like users. They have no ids by which an abort could find them, so each names its import.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from etcdmeta.model.custom_records import CLUSTER_SCOPE, MAX_RECORDS, MAX_TOTAL_BYTES, CustomRecord
from etcdmeta.model.durations import MICROSECOND
from etcdmeta.model.entities import Import
from etcdmeta.model.persistentmap import EMPTY_MAP
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_message, parse_message
from etcdmeta.records.pb import records_pb2 as pb

LIMIT_FACTOR_IF_EMPTY: Final = 2
"""Concurrent commands can take a cluster above its limits. Its export must still fit into one without records."""


def encode_imported_record(custom: CustomRecord, database_id: int, record: Import) -> tuple[bytes, bytes]:
    """Returns the key and the value with which an import stores a custom record of its source."""
    message = parse_message(pb.CustomRecord, custom.stored)
    # A program may still hold the old version, and must not take the imported value for the one that it has read.
    message.version = max(custom.version + 1, record.started_at // MICROSECOND)
    message.import_id = record.id if database_id == CLUSTER_SCOPE else 0
    return keys.custom(database_id, custom.name), encode_message(message)


def find_published_records(snapshot: Snapshot, record: Import) -> Iterator[CustomRecord]:
    """Yields the cluster's custom records that the import has created, also if they were changed since."""
    if not record.published_cluster_records:
        return
    for name, row in snapshot.tables.custom.get(CLUSTER_SCOPE, EMPTY_MAP).items():
        if parse_message(pb.CustomRecord, row[0]).import_id == record.id:
            yield snapshot.record(name)


def find_limit_conflicts(snapshot: Snapshot, source: Sequence[CustomRecord], begun: Import | None) -> list[str]:
    """Returns why the custom records of a source do not fit. ``begun``: the import, if it is continued."""
    if not source:
        return []
    others = list(_find_other_values(snapshot, begun))
    count = len(others) + len(source)
    size = sum(map(len, others)) + sum(len(custom.stored) for custom in source)
    factor = 1 if others else LIMIT_FACTOR_IF_EMPTY
    conflicts = []
    if count > factor * MAX_RECORDS:
        conflicts.append(f"there would be {count:,} custom records, and the limit is {MAX_RECORDS:,}")
    if size > factor * MAX_TOTAL_BYTES:
        conflicts.append(f"the custom records would have {size:,} bytes, and the limit is {MAX_TOTAL_BYTES:,}")
    return conflicts


def _find_other_values(snapshot: Snapshot, begun: Import | None) -> Iterator[bytes]:
    """Yields the stored values of the custom records that do not belong to the import."""
    databases = range(begun.first_database, begun.first_database + begun.databases) if begun else ()
    published = {custom.name for custom in find_published_records(snapshot, begun)} if begun else ()
    for database_id, rows in snapshot.tables.custom.items():
        if database_id == CLUSTER_SCOPE:
            yield from (row[0] for name, row in rows.items() if name not in published)
        elif database_id not in databases:
            yield from (row[0] for row in rows.values())
