"""`RestoreTarget`: what etcd has below the prefix into which a cluster is to be restored.

An emptied etcd does not stay empty while the cluster's processes run. Agents create their leased keys again, and a
store that has not noticed the loss yet reserves ids and voids operations. None of this prevents a restore.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from etcdmeta.backup.create import list_cluster_keys
from etcdmeta.backup.file import belongs_in_backup, find_id_counters
from etcdmeta.cache.metadata import load_snapshot
from etcdmeta.consensus.base import Strategy
from etcdmeta.model.entities import Liveness
from etcdmeta.model.epochs import KnownHistory
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.codec import parse_message
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.pb import backup_pb2
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import KeyValue


@dataclass(frozen=True, slots=True)
class RestoreTarget:
    """All keys of a cluster at one revision, relative to its prefix."""

    revision: int
    by_key: dict[bytes, KeyValue]

    @classmethod
    def read(cls, strategy: Strategy, keyspace: Keyspace, deadline: float) -> RestoreTarget:
        """Raises the errors of `list_cluster_keys`."""
        revision, found = list_cluster_keys(strategy, keyspace, deadline)
        return cls(revision, {kv.key: kv for kv in found})

    @property
    def records(self) -> list[KeyValue]:
        """What a backup would contain."""
        return [kv for kv in self.by_key.values() if belongs_in_backup(kv)]

    @property
    def marker(self) -> backup_pb2.Restore | None:
        """The marker of an unfinished restore."""
        kv = self.by_key.get(keys.RESTORE_MARKER)
        return None if kv is None else backup_pb2.Restore.FromString(kv.value)

    @property
    def is_in_use(self) -> bool:
        """Whether there is a cluster, or the remains of one. An unfinished restore does not count."""
        return self.marker is None and not all(map(_is_written_without_cluster, self.by_key.values()))

    @property
    def known(self) -> KnownHistory:
        """The ids and generations that the counters, the running agents and an unfinished restore know of."""
        known = KnownHistory(highest_ids=find_id_counters(self.by_key.values()))
        for node in list_running_nodes(load_snapshot(kv for kv in self.by_key.values() if kv.lease)):
            known |= KnownHistory(generation=node.generation, highest_ids={"node": node.node_id})
        if (marker := self.marker) is not None:
            known |= KnownHistory(frozenset(marker.known_epochs), marker.known_generation, marker.known_ids)
        return known

    def mod_revision(self, key: bytes) -> int:
        """0 if the key does not exist."""
        return self.by_key[key].mod_revision if key in self.by_key else 0


def _is_written_without_cluster(kv: KeyValue) -> bool:
    if kv.key.startswith(b"ledger/"):
        with suppress(ValueError):
            return parse_message(pb.LedgerEntry, kv.value).void
    return bool(kv.lease or kv.key.startswith(b"grace/") or find_id_counters([kv]))


def read_running_nodes(strategy: Strategy, keyspace: Keyspace, deadline: float) -> list[Liveness]:
    """Reads the liveness records, which agents also write if there is no cluster. Raises `Unavailable`."""
    start, end = map(keyspace.absolute, keys.LIVENESS_RANGE)
    kvs = strategy.read(start, range_end=end, deadline=deadline).kvs
    return list_running_nodes(load_snapshot(KeyValue(keyspace.relative(kv.key), kv.value) for kv in kvs))


def list_running_nodes(snapshot: Snapshot) -> list[Liveness]:
    """The liveness records of a snapshot, also of nodes that it does not have."""
    return [record for node_id in sorted(snapshot.tables.liveness.keys()) if (record := snapshot.liveness(node_id))]
