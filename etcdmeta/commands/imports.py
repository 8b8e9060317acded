"""Commands that import metadata from another source, such as an InfluxDB server or a backup.

`BeginImport` stores an `Import` record. `LoadImport` writes everything below the databases, such as policies and shard
groups. These records stay invisible, because caches ignore records below a database that does not exist (invariant I2,
schemas/README.md). `PublishImport` writes nodes, users and databases, and with them everything becomes visible.
`AbortImport` removes it all again. `etcdmeta.store.importer` runs the commands. For custom records, see
`etcdmeta.commands.imported_records`.

Agents only accept `AbortImport`, so the others need not check the records that they are given.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import ClassVar, Final

from pydantic import Field

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    check_reason,
    require_readable_range,
    unchanged,
)
from etcdmeta.commands.cluster import init_cluster
from etcdmeta.commands.drops import claim_database_name
from etcdmeta.commands.imported_records import find_published_records
from etcdmeta.commands.node import finish_node_removal, owned_shards, set_node_state
from etcdmeta.commands.user import delete_user
from etcdmeta.errors import ImportConflict
from etcdmeta.model.custom_records import CLUSTER_SCOPE, CustomRecord
from etcdmeta.model.entities import Import, ImportState
from etcdmeta.model.names import pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_id_counter
from etcdmeta.records.keys import RecordKind

MAX_ENDED_IMPORTS: Final = 50
"""Imports that have ended and are kept for display. `BeginImport` deletes older ones with their id maps."""

MAX_IMPORTS_DELETED_AT_ONCE: Final = 10

MAX_STEP_RECORDS: Final = 96
"""A transaction may have 100 operations (I5). The others are for the import's own record."""

PRESERVED_ID_KINDS: Final = ("node", "group", "shard")
"""The kinds whose ids also name things outside etcd, such as directories. An empty cluster keeps the ids of the
source."""

EncodedRecord = tuple[bytes, bytes]
"""A key, relative to the cluster's prefix, and its value."""


class BeginImport(Command):
    """Stores an import before any of its records is written. Only one import can be active at a time.

    If the same import exists (see `find_same_import`), nothing changes, and the result has its id.

    - ``record``: the import, with the ids that it will use. Its ``digest`` shows whether two imports are the same.
    - ``counters``: for each kind in ``record.raised``, the mod revision of the id counter when it was read; 0 if it did
      not exist.
    - ``cluster_id``, ``epoch``: candidates in case there is no cluster, see `InitCluster`.
    - ``record_names``: see `find_same_import`.

    Compares: ``create(import/I)=0``, that no import changed, and ``mod(ids/<kind>)`` of raised counters.
    Writes: ``import/I``, ``ids/<kind>``; if there is no cluster ``cluster``; deletes the oldest ended imports if there
    are more than 50.
    Result: ``import_id``.
    Errors: `ImportConflict`, `InvalidInput`, `PrefixNotEmpty`, `RecordUnreadable`.
    """

    NAME: ClassVar[str] = "begin import"
    INITIALISES_CLUSTER: ClassVar[bool] = True
    KEPT_IN_LEDGER: ClassVar[bool] = True

    record: Import
    counters: Mapping[str, int] = Field(default_factory=dict)
    cluster_id: int = 0
    epoch: int = 0
    record_names: tuple[str, ...] = ()

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        record = self.record.model_copy(update={"started_at": context.now, "changed_at": context.now})
        check_reason(record.source)
        check_reason(record.author)
        require_readable_range(snapshot, *keys.IMPORTS_RANGE, "cannot check whether another import is active")
        same = find_same_import(snapshot, record.digest, self.record_names)
        if same is not None:
            return unchanged(f"import {same.id} is already {same.state}", {"import_id": same.id})
        builder = TransactionBuilder()
        if snapshot.cluster is None:
            init_cluster(builder, snapshot, self.cluster_id, self.epoch)
        builder.create(record)
        builder.require_unchanged_range(*keys.IMPORTS_RANGE, snapshot.revision)
        for kind, highest in record.raised.items():
            builder.require_mod_revision(keys.id_counter(kind), self.counters.get(kind, 0))
            builder.put(keys.id_counter(kind), encode_id_counter(highest))
        _delete_oldest_ended(builder, snapshot)
        return builder.build(f"began import {record.id} of {record.source}", {"import_id": record.id})


def find_same_import(snapshot: Snapshot, digest: bytes, record_names: Sequence[str] = ()) -> Import | None:
    """Finds the active import with this digest, or a finished one from which everything still exists.

    ``record_names``: those of the custom records that the source has for the cluster.
    Raises `ImportConflict` if another import is active, or if this one is being aborted.
    """
    active = snapshot.active_import()
    if active is not None:
        if active.digest != digest or active.state == ImportState.ABORTING:
            raise active_import_error(active)
        return active
    for record in reversed(snapshot.imports()):
        if record.digest == digest and record.state == ImportState.DONE:
            published = record.databases + record.users + len(record.new_nodes)
            if not published and not record_names:
                return None
            has_records = all(snapshot.find_record(name) is not None for name in record_names)
            return record if has_records and count_published(snapshot, record) == published else None
    return None


def active_import_error(record: Import) -> ImportConflict:
    return ImportConflict(
        f"import {record.id} of {record.source} is {record.state}",
        value=record.id,
        rule="only one import can be active at a time",
        remedy="run the command that began it again, with the same release, or abort it: `etcdmeta import --abort`",
    )


def _delete_oldest_ended(builder: TransactionBuilder, snapshot: Snapshot) -> None:
    ended = [record for record in snapshot.imports() if record.has_ended]
    for record in ended[: max(0, len(ended) - MAX_ENDED_IMPORTS)][:MAX_IMPORTS_DELETED_AT_ONCE]:
        builder.require_mod_revision(keys.import_(record.id), record.mod_revision)
        builder.delete(keys.import_(record.id)).delete_range(*keys.import_maps_range(record.id))


# --- Load and publish


class LoadImport(Command):
    """Writes some records that stay invisible for now. Writing them again changes nothing.

    ``records``: keys and values of records below the import's databases, and of its id map. `PublishImport` begins when
    all of them exist, and from then on this command changes nothing.

    Compares: ``mod(import/I)``.
    Writes: the records.
    Result: ``import_id``.
    Errors: `ImportNotFound`, `ImportConflict`.
    """

    NAME: ClassVar[str] = "load import"

    import_id: int
    records: tuple[EncodedRecord, ...] = Field(repr=False)

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        record = context.snapshot.import_by_id(self.import_id)
        if record.state in {ImportState.PUBLISHING, ImportState.DONE}:
            return unchanged(f"import {record.id} has loaded all of its records", {"import_id": record.id})
        if record.state != ImportState.LOADING:
            raise _wrong_state(record, "load")
        builder = TransactionBuilder().require_mod_revision(keys.import_(record.id), record.mod_revision)
        for key, value in self.records:
            builder.put(key, value)
        return builder.build(f"import {record.id}: wrote {len(self.records)} records", {"import_id": record.id})


class PublishImport(Command):
    """Writes some nodes, users and databases. With a database, everything below it becomes visible.

    ``records``: keys and values; ``secrets``: those of the users' password hashes. If the records already exist,
    nothing changes. The first such command is refused if records from `LoadImport` are missing. With the last one, the
    import is done. Each node of the source must have a node in the cluster that was not removed.

    The custom records of the cluster are published in the same way. ``cluster_records``: how many of them this step
    and the earlier ones write together; 0 if this one has none.

    Compares: ``mod(import/I)``, ``create=0`` of each record, that no node changed, and no new ``drop/P``.
    Writes: the records, ``import/I``.
    Result: ``import_id``, ``state``.
    Errors: `ImportNotFound`, `ImportConflict`, `NodeNotFound`, `DropNotSeen`.
    """

    NAME: ClassVar[str] = "publish import"
    KEPT_IN_LEDGER: ClassVar[bool] = True
    SECRET_FIELDS: ClassVar[frozenset[str]] = frozenset({"secrets"})

    import_id: int
    records: tuple[EncodedRecord, ...] = Field(default=(), repr=False)
    secrets: tuple[EncodedRecord, ...] = Field(default=(), repr=False)
    cluster_records: int = 0

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        record = snapshot.import_by_id(self.import_id)
        result = {"import_id": record.id, "state": str(record.state)}
        if record.state == ImportState.DONE:
            return unchanged(f"import {record.id} is already done", result)
        if record.state not in {ImportState.LOADING, ImportState.PUBLISHING}:
            raise _wrong_state(record, "publish")
        if record.state == ImportState.LOADING:
            _check_all_loaded(snapshot, record)
        elif self._was_committed(snapshot, record):
            return unchanged(f"these records of import {record.id} already exist", result)
        _check_mapped_nodes(snapshot, record)
        builder = TransactionBuilder().require_unchanged_range(*keys.NODES_RANGE, snapshot.revision)
        published = count_published(snapshot, record)
        for key, value in self.records:
            _check_name_free(snapshot, key)
            kind, ids = keys.parse_key(key)
            if kind is RecordKind.DATABASE_NAME:
                claim_database_name(builder, snapshot, str(ids[0]), force=False)
            builder.require_absent(key).put(key, value)
            published += kind in {RecordKind.NODE, RecordKind.USER, RecordKind.DATABASE}
        for key, value in self.secrets:
            builder.put(key, value)
        total = record.databases + record.users + len(record.new_nodes)
        cluster_records = self.cluster_records or record.published_cluster_records
        is_done = published == total and cluster_records == record.cluster_records
        state = ImportState.DONE if is_done else ImportState.PUBLISHING
        builder.update(
            keys.import_(record.id),
            record,
            state=state,
            changed_at=context.now,
            shown=True,
            published_cluster_records=cluster_records,
        )
        if state == ImportState.DONE:
            summary = (
                f"imported {record.source}: {record.databases} databases, {record.users} users, "
                f"{record.groups} shard groups"
            )
            if record.custom_records:
                summary += f", {pluralize(record.custom_records, 'custom record')}"
        elif not published:
            summary = f"import {record.id}: published {cluster_records} of {record.cluster_records} custom records"
        else:
            summary = f"import {record.id}: published {published} of {total} databases, users and nodes"
        return builder.build(summary, result | {"state": str(state)})

    def _was_committed(self, snapshot: Snapshot, record: Import) -> bool:
        if self.cluster_records:
            # The keys do not tell, because a program may have created or deleted records with these names.
            return self.cluster_records <= record.published_cluster_records
        return any(_is_published(snapshot, key) for key, _ in self.records)


def _check_all_loaded(snapshot: Snapshot, record: Import) -> None:
    """Raises `ImportConflict`."""
    loaded = count_loaded(snapshot, record)
    if loaded != record.records:
        raise ImportConflict(
            f"import {record.id} is incomplete: {loaded} of its {record.records} records exist",
            value=record.id,
            rule="an import is published when all of its records are loaded",
            remedy="run the same command again, which writes the rest",
        )


def _check_name_free(snapshot: Snapshot, key: bytes) -> None:
    """Raises `ImportConflict` if another client has created something with the same name since the import began."""
    kind, ids = keys.parse_key(key)
    tables = snapshot.tables
    taken = {
        RecordKind.HOST_NAME: tables.host_names,
        RecordKind.USER_NAME: tables.user_names,
        RecordKind.DATABASE_NAME: tables.database_names,
    }
    name = str(ids[-1])
    if kind is RecordKind.CUSTOM:
        is_taken = snapshot.find_record(name) is not None
    else:
        is_taken = kind in taken and name in taken[kind]
    if is_taken:
        raise ImportConflict(
            f"{kind.removesuffix(' name')} {name!r} was created by another client in the meantime",
            value=name,
            rule="an import does not replace anything that exists",
            remedy="drop or rename it and run the same command again, or `etcdmeta import --abort`",
        )


def _check_mapped_nodes(snapshot: Snapshot, record: Import) -> None:
    """Raises `ImportConflict` if a node that owns imported shards was removed since the import began."""
    for node_id in set(record.nodes.values()) - set(record.new_nodes):
        node = snapshot.node(node_id)
        if node.state == NodeState.REMOVED:
            raise ImportConflict(
                f"node {node_id}, which owns imported shards, was removed in the meantime",
                value=node_id,
                rule="a removed node cannot own shards",
                remedy="abort the import, `etcdmeta import --abort`, and choose another node for these shards",
            )


def _wrong_state(record: Import, action: str) -> ImportConflict:
    if record.state == ImportState.ABORTING:
        return active_import_error(record)
    return ImportConflict(
        f"cannot {action} import {record.id}: it is {record.state}",
        value=record.id,
        rule="an import is loading, then publishing, then done; or aborting, then aborted",
        remedy="`etcdmeta import --list` shows all imports",
    )


# --- Which records of an import exist, whether they are visible or not


def count_loaded(snapshot: Snapshot, record: Import) -> int:
    """Returns the number of records that `LoadImport` has written, without the id map."""
    count = 0
    for database_id in range(record.first_database, record.first_database + record.databases):
        count += len(snapshot.tables.custom.get(database_id, ()))
        table = snapshot.tables.databases.get(database_id)
        if table is None:
            continue
        count += len(table.names) + len(table.queries) + len(table.grants)
        for policy in table.policies.values():
            groups = {entry[2] for index in (policy.serving, policy.truncated, policy.deleted) for entry in index}
            count += (policy.info is not None) + len(policy.subscriptions) + len(groups)
    return count


def count_published(snapshot: Snapshot, record: Import) -> int:
    """Returns how many nodes, users and databases of the import exist."""
    databases = range(record.first_database, record.first_database + record.databases)
    users = range(record.first_user, record.first_user + record.users)
    return sum(
        _is_published(snapshot, key)
        for key in (*map(keys.database_info, databases), *map(keys.user, users), *map(keys.node, record.new_nodes))
    )


def _is_published(snapshot: Snapshot, key: bytes) -> bool:
    """Whether the node, user or database with this key exists. False for all other kinds of records."""
    tables = snapshot.tables
    match keys.parse_key(key):
        case RecordKind.NODE, (int(node_id),):
            return node_id in tables.nodes
        case RecordKind.USER, (int(user_id),):
            return user_id in tables.users
        case RecordKind.DATABASE, (int(database_id),):
            database = tables.databases.get(database_id)
            return database is not None and database.info is not None
    return False


# --- Abort

MAX_REMOVED_PER_STEP: Final = 24
"""Databases, users or nodes that are removed in one transaction. Each needs up to four operations."""


class AbortImport(Command):
    """Removes everything that an unfinished import has written, visible or not.

    Nodes that the import created remain as removed nodes, because their ids must not be used again. But if such a node
    owns other shards in the meantime, it stays a normal node. An import that is done cannot be aborted.

    Nodes are removed in two steps, as `etcdmeta.commands.node` explains.

    Compares: ``mod(import/I)``; ``mod`` of names and nodes; ``create`` of the cluster's custom records.
    Writes: deletes those records, ``db/D/``, users, their names and secrets; writes ``node/N``, ``import/I``.
    Result: ``import_id``, ``state``. ``more`` is set until everything is removed.
    Errors: `ImportNotFound`, `ImportConflict`, and those of `FinishNodeRemoval`.
    """

    NAME: ClassVar[str] = "abort import"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    import_id: int
    reason: str = ""

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_reason(self.reason)
        snapshot = context.snapshot
        record = snapshot.import_by_id(self.import_id)
        if record.state == ImportState.ABORTED:
            result = {"import_id": record.id, "state": str(record.state)}
            return unchanged(f"import {record.id} is already aborted", result)
        if record.state == ImportState.DONE:
            raise ImportConflict(
                f"cannot abort import {record.id}: it is done",
                value=record.id,
                rule="imported metadata is like any other once the import is done",
                remedy="drop its databases and users one by one",
            )
        if published := list(islice(find_published_records(snapshot, record), MAX_STEP_RECORDS)):
            return _remove_cluster_records(record, published, context.now)
        tables = snapshot.tables
        databases = range(record.first_database, record.first_database + record.databases)
        users = range(record.first_user, record.first_user + record.users)
        nodes = [node for node_id in record.new_nodes if (node := snapshot.find_node(node_id)) is not None]
        written = [i for i in databases if i in tables.databases or i in tables.custom]
        visible: list[tuple[_Remove, int]] = [
            *((_remove_database, database_id) for database_id in written),
            *((_remove_user, user_id) for user_id in users if user_id in tables.users),
        ]
        # Each list is only worked on when the ones before are empty. Then nodes own no shards of this import any more.
        unused = [node for node in nodes if node.state not in _LEAVING_STATES and not owned_shards(snapshot, node.id)]
        removing = [node for node in nodes if node.state == NodeState.REMOVING]
        removals = (
            visible
            or [(_begin_node_removal, node.id) for node in unused]
            or [(_finish_node_removal, node.id) for node in removing]
        )
        builder = TransactionBuilder()
        notices: list[str] = []
        for remove, record_id in removals[:MAX_REMOVED_PER_STEP]:
            remove(builder, snapshot, record_id, notices)
        is_complete = not visible and not unused and len(removing) <= MAX_REMOVED_PER_STEP
        if is_complete:
            builder.delete_range(*keys.import_maps_range(record.id))
        state = ImportState.ABORTED if is_complete else ImportState.ABORTING
        builder.update(keys.import_(record.id), record, state=state, changed_at=context.now)
        return builder.build(
            f"import {record.id} of {record.source} is {state}",
            {"import_id": record.id, "state": str(state)},
            more=not is_complete,
            notices=notices,
        )


def _remove_cluster_records(record: Import, published: Sequence[CustomRecord], now: int) -> PreparedTransaction:
    """A step of an abort that only removes custom records of the cluster."""
    builder = TransactionBuilder()
    for custom in published:
        key = keys.custom(CLUSTER_SCOPE, custom.name)
        builder.require_create_revision(key, custom.create_revision).delete(key)
    state = ImportState.ABORTING
    builder.update(keys.import_(record.id), record, state=state, changed_at=now)
    is_first_step = record.state != state
    return builder.build(
        f"import {record.id} of {record.source} is {state}",
        {"import_id": record.id, "state": str(state)},
        more=True,
        notices=["removed custom records of the cluster, which were already visible"] if is_first_step else (),
    )


_LEAVING_STATES: Final = frozenset({NodeState.REMOVING, NodeState.REMOVED})

_Remove = Callable[[TransactionBuilder, Snapshot, int, list[str]], None]
"""Removes the record with an id. Adds a notice if the record was visible."""


def _remove_database(builder: TransactionBuilder, snapshot: Snapshot, database_id: int, notices: list[str]) -> None:
    table = snapshot.tables.databases.get(database_id)
    if table is not None and table.info is not None:
        view = snapshot.database_by_id(database_id)
        name_key = keys.database_name(view.name)
        if snapshot.find_database(view.name) is not None:
            builder.require_mod_revision(name_key, view.name_revision).delete(name_key)
        builder.require_create_revision(keys.database_info(database_id), view.create_revision)
        notices.append(f"removed database {view.name!r}, which was already visible")
    builder.delete_range(*keys.database_range(database_id)).delete_range(*keys.progress_range(database_id))


def _remove_user(builder: TransactionBuilder, snapshot: Snapshot, user_id: int, notices: list[str]) -> None:
    user = snapshot.user_by_id(user_id)
    assert user is not None  # `AbortImport` has found it in the same snapshot
    delete_user(builder, snapshot, user)
    notices.append(f"removed user {user.name!r}, which was already visible")


def _begin_node_removal(builder: TransactionBuilder, snapshot: Snapshot, node_id: int, _notices: list[str]) -> None:
    set_node_state(builder, snapshot.node(node_id), NodeState.REMOVING)


def _finish_node_removal(builder: TransactionBuilder, snapshot: Snapshot, node_id: int, notices: list[str]) -> None:
    """Removes the node, unless another client created a shard group on it just before the removal began."""
    node = snapshot.node(node_id)
    if owned_shards(snapshot, node_id):
        set_node_state(builder, node, NodeState.JOINED)
        return
    finish_node_removal(builder, snapshot, node)
    notices.append(f"removed node {node_id} ({node.host}), which was already visible")
