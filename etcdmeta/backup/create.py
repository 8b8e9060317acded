"""Reads all records of a cluster from etcd, for backups and exports, and writes files.

A backup contains all persistent records of a cluster as of one etcd revision. After `write_backup` has written a file,
it reads it again and checks it, and only then gives it its final name.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from etcdmeta.backup.file import Backup, belongs_in_backup, encode_backup, find_id_counters, parse_backup
from etcdmeta.cache.continuity import find_emptied_cluster
from etcdmeta.cache.metadata import ClusterMetadata, load_metadata, load_snapshot
from etcdmeta.consensus.base import Compacted, DelegatingStrategy, Strategy
from etcdmeta.durable_files import NameNotDurable, write_atomically
from etcdmeta.errors import HistoryCompacted, InvalidInput, NotInitialised, Refused
from etcdmeta.model.entities import ClusterRecord
from etcdmeta.records import keys
from etcdmeta.records.codec import decode_record
from etcdmeta.records.pb import backup_pb2 as pb
from etcdmeta.records.transaction import KeyValue
from etcdmeta.store.metastore import MetaStore
from etcdmeta.version import __version__

READ_TIMEOUT: Final = 600.0
"""Seconds for reading all records of a large cluster over a slow connection."""


def read_records(store: MetaStore, timeout: float | None = None) -> tuple[int, list[KeyValue]]:
    """Reads all persistent records of the cluster. Returns etcd's revision, and the records in order of their keys.

    ``timeout`` is in seconds. Raises `Refused` if the store is connected to agents, `NotInitialised`, `Unavailable`,
    `PermissionDenied` if the etcd user must not read some of the keys, and `HistoryCompacted` if etcd is compacted
    faster than its content can be read.
    """
    revision, found = _list_existing_cluster(store, timeout)
    return revision, list(filter(belongs_in_backup, found))


def _list_existing_cluster(store: MetaStore, timeout: float | None) -> tuple[int, list[KeyValue]]:
    deadline = store.internal.deadline(READ_TIMEOUT if timeout is None else timeout)
    revision, found = list_cluster_keys(store.strategy, store.keyspace, deadline)
    if not any(record.key == keys.CLUSTER and belongs_in_backup(record) for record in found):
        raise find_emptied_cluster(store.latest()) or NotInitialised(
            f"there is no cluster named {store.keyspace.cluster!r}",
            value=store.keyspace.cluster,
            remedy="check --cluster and --endpoints",
        )
    return revision, found


def list_cluster_keys(strategy: Strategy, keyspace: keys.Keyspace, deadline: float) -> tuple[int, list[KeyValue]]:
    """Like `read_records`, but reads all keys below the cluster's prefix, also if there is no cluster."""
    require_etcd_access(strategy)
    found = []
    revision = 0
    try:
        for page in strategy.list(keyspace.prefix, keys.prefix_end(keyspace.prefix), deadline=deadline):
            revision = revision or page.header.revision
            for kv in page.kvs:
                key = keyspace.relative(kv.key)
                found.append(KeyValue(key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease))
    except Compacted:
        raise HistoryCompacted(
            f"etcd was compacted beyond revision {revision} while it was read",
            value=revision,
            rule="everything is read at one revision",
            remedy="try again",
        ) from None
    return revision, found


def read_metadata(store: MetaStore, timeout: float | None = None) -> ClusterMetadata:
    """Reads everything that an export contains. Raises the errors of `read_records`, and `RecordUnreadable`."""
    return load_metadata(read_records(store, timeout)[1])


def require_etcd_access(strategy: Strategy) -> None:
    """Raises `Refused` if the store is connected to agents instead of etcd."""
    if isinstance(strategy, DelegatingStrategy):
        raise Refused(
            "agents do not provide password hashes, id counters and the history, which are part of this",
            value=",".join(strategy.endpoints),
            rule="backups and exports read from etcd directly",
            remedy="use the --endpoints of etcd",
        )


# --- Backups


def write_backup(
    store: MetaStore, path: Path, *, now: int, overwrite: bool = False, timeout: float | None = None
) -> Backup:
    """Writes a backup of the cluster, readable only by the file's owner.

    ``now`` is in nanoseconds since 1970. Records that cannot be decoded are copied as they are. Raises the errors of
    `read_records` and `create_output_file`.
    """
    content = make_backup(store, now=now, timeout=timeout)
    with create_output_file(path, overwrite=overwrite) as file:
        file.write(content)
        file.seek(0)
        return parse_backup(file.read())


def make_backup(store: MetaStore, *, now: int, timeout: float | None = None) -> bytes:
    """Returns what `write_backup` writes."""
    revision, found = _list_existing_cluster(store, timeout)
    records, agents = list(filter(belongs_in_backup, found)), _list_agent_addresses(found)
    return encode_cluster(store.keyspace.cluster, revision, records, now=now, agents=agents)


def _list_agent_addresses(found: Sequence[KeyValue]) -> list[str]:
    leased = load_snapshot(kv for kv in found if kv.lease)
    running = map(leased.liveness, sorted(leased.tables.liveness.keys()))
    return [node.agent_address for node in running if node and node.agent_address]


def encode_cluster(name: str, revision: int, records: list[KeyValue], *, now: int, agents: Sequence[str] = ()) -> bytes:
    """Returns the content of a backup of these records, which must be in order and include the cluster record."""
    by_key = {record.key: record for record in records}
    cluster = decode_record(ClusterRecord, (by_key[keys.CLUSTER].value, 0, 0))
    commits = by_key[keys.GENERATION].version if keys.GENERATION in by_key else 0
    header = pb.BackupHeader(
        oldest_reader=1,
        cluster=name,
        cluster_id=cluster.cluster_id,
        epoch=cluster.epoch,
        generation=cluster.generation_base + commits,
        revision=revision,
        created_at=now,
        made_by=f"etcdmeta {__version__}",
        agents=agents,
    )
    return encode_backup(header, records)


@dataclass(frozen=True, slots=True)
class BackupDifference:
    """How a cluster differs from a backup: the keys of records that are missing, changed and added in the cluster.

    A restore itself writes the cluster record, the generation and new ledger entries, and raises the id counters. They
    do not count as differences.
    """

    missing: list[bytes]
    changed: list[bytes]
    added: list[bytes]

    @property
    def first_key(self) -> bytes:
        """The first key that differs; empty if there is none."""
        return min([*self.missing, *self.changed, *self.added], default=b"")


def compare_with_backup(store: MetaStore, backup: Backup, timeout: float | None = None) -> BackupDifference:
    """Compares the records in etcd with those of a backup, byte for byte. Raises the errors of `read_records`."""
    _, records = read_records(store, timeout)
    counters = find_id_counters(backup.records)
    raised = (kind for kind, highest in find_id_counters(records).items() if highest >= counters.get(kind, 0))
    written_by_restore = {keys.CLUSTER, keys.GENERATION, *map(keys.id_counter, raised)}
    expected = {record.key: record.value for record in backup.records if record.key not in written_by_restore}
    found = {r.key: r.value for r in records if r.key not in written_by_restore}
    return BackupDifference(
        missing=[key for key in expected if key not in found],
        changed=[key for key, value in expected.items() if found.get(key, value) != value],
        added=[key for key in found if key not in expected and not key.startswith(b"ledger/")],
    )


# --- Files that are complete or do not exist


@contextmanager
def create_output_file(path: Path, *, overwrite: bool) -> Iterator[BinaryIO]:
    """`write_atomically` for a file that a user has named, with errors for that user.

    Raises `Refused` if the file exists and ``overwrite`` is False, even if it was created meanwhile; `InvalidInput` if
    it cannot be written; `OSError` if it was written, but its name may be lost in a power failure.
    """
    # The new file would take the place of the pipe or device, or of the link /dev/stdout.
    if path.parent == Path("/dev") or (path.exists() and not path.is_file()):
        raise InvalidInput(
            f"cannot write {path}: it is not a regular file",
            value=str(path),
            remedy="name a file, or - for standard output",
        )
    if path.exists() and not overwrite:
        raise _file_exists_error(path)
    # Two commands may write the same path at once, so each has its own temporary file.
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        with write_atomically(path, temporary, overwrite=overwrite) as file:
            yield file
    except NameNotDurable:
        raise
    except FileExistsError:
        raise _file_exists_error(path) from None
    except OSError as error:
        raise InvalidInput(
            f"cannot write {path}: {error.strerror or error}",
            value=str(path),
            rule="the folder must exist, be writable and have enough space",
            remedy="use another path; no incomplete file remains",
        ) from error


def _file_exists_error(path: Path) -> Refused:
    return Refused(
        f"{path} already exists",
        value=str(path),
        rule="files are not overwritten without consent",
        remedy="use another name, or add --yes",
    )
