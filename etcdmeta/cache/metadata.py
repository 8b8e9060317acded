"""`ClusterMetadata`: all metadata of one cluster, from whatever source: etcd, a backup, a JSON document or InfluxDB.

An export reads the records of a cluster from etcd, and writes them in another format. An import is the reverse: the
reader of each format yields the records that a cluster with this metadata would have, and `load_metadata` loads them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

from etcdmeta.cache.builder import SnapshotLoader, TablesBuilder
from etcdmeta.errors import DatabaseNotFound, InvalidInput, RecordUnreadable
from etcdmeta.model.custom_records import CLUSTER_SCOPE, CustomRecord, CustomUsage
from etcdmeta.model.entities import Record
from etcdmeta.model.names import check_name
from etcdmeta.model.persistentmap import EMPTY_MAP, PersistentMap
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.codec import (
    decode_secret,
    encode_entity,
    encode_name_ref,
    encode_record,
    group_messages,
    parse_message,
)
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import RawKeyValue


@dataclass(frozen=True, slots=True)
class ClusterMetadata:
    """A snapshot, and the two things that are not in it.

    ``password_hashes`` maps user ids to bcrypt hashes. ``max_ids`` has the highest id ever assigned, for each kind of
    id.
    """

    snapshot: Snapshot
    password_hashes: Mapping[int, bytes] = field(repr=False)
    max_ids: Mapping[str, int]


def load_metadata(records: Iterable[RawKeyValue]) -> ClusterMetadata:
    """Loads the records of a cluster: ``state/…``, ``secret/…`` and ``ids/…``. Ignores others.

    Keys are relative to the cluster's prefix. Raises `RecordUnreadable` if a record cannot be decoded.
    """
    state = []
    password_hashes = {}
    max_ids = {}
    for record in records:
        prefix, _, name = record.key.partition(b"/")
        try:
            if prefix == b"state":
                state.append(record)
            elif prefix == b"secret":
                password_hashes[int(name, 16)] = decode_secret(record.value)
            elif prefix == b"ids":
                max_ids[name.decode()] = parse_message(pb.IdCounter, record.value).highest
        except ValueError:
            raise _unreadable_error([record.key]) from None
    snapshot = load_snapshot(state)
    if snapshot.unreadable:
        raise _unreadable_error([*snapshot.unreadable])
    return ClusterMetadata(snapshot, password_hashes, max_ids)


def load_snapshot(records: Iterable[RawKeyValue]) -> Snapshot:
    """Loads the records below ``state/``, and ignores others. Records that cannot be decoded are in quarantine."""
    state = [record for record in records if record.key.startswith(b"state/")]
    loader = SnapshotLoader(0)
    loader.add(state)
    return loader.finish(max((record.mod_revision for record in state), default=0))


def replace_records(metadata: ClusterMetadata, records: Iterable[Record]) -> ClusterMetadata:
    """Replaces records that exist. They keep their names."""
    builder = TablesBuilder(metadata.snapshot.tables)
    for record in records:
        key, value = next(encode_entity(record))
        builder.put(key, keys.parse_key(key), (value, record.mod_revision, record.create_revision), 0)
    return replace(metadata, snapshot=metadata.snapshot.with_tables(builder.finish(), metadata.snapshot.revision))


def _unreadable_error(unreadable: list[bytes]) -> RecordUnreadable:
    name = unreadable[0].decode("ascii", "backslashreplace")
    return RecordUnreadable(
        f"{len(unreadable)} records cannot be decoded; the first is {name}",
        value=name,
        rule="exports and imports must be complete",
        remedy="look at the record with `etcdctl get`; backup and restore copy it as it is",
    )


def extract_databases(metadata: ClusterMetadata, names: Mapping[str, str]) -> ClusterMetadata:
    """Like `select_databases`, but also removes users, id counters, and nodes that own no shard of these databases."""
    selected = select_databases(metadata, names).snapshot
    owners = {o.node_id for group in iterate_groups(selected) for shard in group.shards for o in shard.owners}
    tables = selected.tables.copy()
    tables.nodes = PersistentMap.from_dict({i: row for i, row in tables.nodes.items() if i in owners})
    tables.users = PersistentMap.from_dict({})
    tables.user_names = PersistentMap.from_dict({})
    return ClusterMetadata(selected.with_tables(tables, selected.revision), {}, {})


def iterate_groups(snapshot: Snapshot) -> Iterator[pb.ShardGroup]:
    """Yields the records of all shard groups, which takes a tenth of the time and memory of `Snapshot.groups`."""
    for database in snapshot.databases():
        for policy in database.policies():
            yield from group_messages(snapshot, database.id, policy.id)


def list_custom_records(snapshot: Snapshot) -> list[CustomRecord]:
    """Returns those of the cluster, then those of each database, but none that an unfinished import still hides."""
    scopes = [CLUSTER_SCOPE, *(database.id for database in snapshot.databases())]
    return [record for scope in scopes for record in custom_records_of(snapshot, scope)]


def custom_records_of(snapshot: Snapshot, database_id: int) -> list[CustomRecord]:
    """Like `Snapshot.records`, but by id: in a source, the name of a database can be empty or lack its key."""
    rows = sorted(snapshot.tables.custom.get(database_id, EMPTY_MAP).items())
    return [snapshot.decoder.record(CustomRecord, row, (database_id, name)) for name, row in rows]


def select_databases(metadata: ClusterMetadata, names: Mapping[str, str]) -> ClusterMetadata:
    """Removes all databases but these, and renames them. ``names`` maps old names to new ones.

    The databases keep their custom records. Those of the cluster are removed.
    Raises `DatabaseNotFound`, `InvalidInput` and `InvalidName`.
    """
    snapshot = metadata.snapshot
    views = {view.name: view for view in snapshot.databases()}
    for name, new_name in names.items():
        if name not in views:
            raise DatabaseNotFound(
                f"there is no database {name!r}", value=name, rule=f"there are {', '.join(map(repr, views)) or 'none'}"
            )
        if new_name != name:
            check_name(new_name)
    if len(set(names.values())) < len(names):
        raise InvalidInput(
            "two databases would get the same name", value=tuple(names.values()), rule="names are unique"
        )
    databases, refs = {}, {}
    for name, new_name in names.items():
        view = views[name]
        table = snapshot.tables.databases[view.id].copy()
        renamed = encode_record(view.record.model_copy(update={"name": new_name}))
        table.info = (renamed, view.mod_revision, view.create_revision)
        databases[view.id] = table
        refs[new_name] = (encode_name_ref(view.id), view.mod_revision, view.create_revision)
    tables = snapshot.tables.copy()
    tables.databases = PersistentMap.from_dict(databases)
    tables.database_names = PersistentMap.from_dict(refs)
    tables.custom = PersistentMap.from_dict({i: rows for i, rows in tables.custom.items() if i in databases})
    values = [row[0] for rows in tables.custom.values() for row in rows.values()]
    tables.custom_usage = CustomUsage(records=len(values), bytes=sum(map(len, values)))
    return replace(metadata, snapshot=snapshot.with_tables(tables, snapshot.revision))
