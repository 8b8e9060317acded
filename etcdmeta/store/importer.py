"""Imports the metadata of another cluster or system, such as InfluxDB.

1. `BeginImport` writes the import's own record. It holds the ids that the import will use, and prevents other imports.
2. `LoadImport` writes everything below the databases, up to 96 records at a time. These records are not visible yet,
   because their databases do not exist.
3. `PublishImport` writes the cluster's custom records, nodes, users and databases, up to 96 records at a time. With at
   most 48 databases or 32 users, everything becomes visible in one generation. With more, each step leaves valid
   metadata.

Every step compares the import's record, so a late one changes nothing. The same source and the same import record give
the same steps. So an interrupted import is continued by the same call, from any machine: it repeats them all.
"""

from __future__ import annotations

import hashlib
import json
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from etcdmeta.cache.metadata import ClusterMetadata, custom_records_of, iterate_groups, list_custom_records
from etcdmeta.commands.base import MAX_REASON_BYTES
from etcdmeta.commands.imported_records import encode_imported_record, find_limit_conflicts
from etcdmeta.commands.imports import (
    MAX_STEP_RECORDS,
    PRESERVED_ID_KINDS,
    AbortImport,
    BeginImport,
    EncodedRecord,
    LoadImport,
    PublishImport,
    find_same_import,
)
from etcdmeta.commands.query import ONLY_STORED_NOTICE
from etcdmeta.commands.subscription import NOT_FORWARDED_NOTICE
from etcdmeta.commands.user import warn_of_first_admin
from etcdmeta.consensus.base import DelegatingStrategy
from etcdmeta.errors import ImportConflict, InvalidInput
from etcdmeta.model.custom_records import CLUSTER_SCOPE
from etcdmeta.model.entities import Import, ImportState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_entity, encode_secret, group_messages, parse_message
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.store.command_methods import execute_all_steps
from etcdmeta.store.ids import IdReserver, read_counters, read_next_ids
from etcdmeta.store.metastore import MetaStore
from etcdmeta.store.preparation import before_commit

NO_OWNER: Final = 0
"""Stands for the missing owner of a shard in `ImportRequest.nodes`. No node has this id."""


@dataclass(frozen=True, slots=True)
class ImportRequest:
    """What to import, and how."""

    source: str
    """The name of the source, for people."""
    digest: bytes
    """SHA-256 of the source and of all options. Two requests with the same digest import the same records."""
    metadata: ClusterMetadata
    nodes: Mapping[int, int] = field(default_factory=dict)
    """Which existing node replaces a node of the source: node id in the source → node id in this cluster.

    `NO_OWNER` maps to the node that becomes the owner of shards that have none."""
    earlier_digests: tuple[bytes, ...] = ()
    """Digests under which earlier versions stored the same import."""
    earlier_order: tuple[str, ...] = ()
    """Names of all databases in the order in which those versions gave them ids, if it is not that of the source."""

    def stored_digests(self) -> tuple[bytes, ...]:
        """The digest that the import's record gets, followed by the others under which it is continued."""
        if list_custom_records(self.metadata.snapshot):
            # An import that a release up to 0.4.0 has begun leaves these records out, so it must not be continued.
            return (hashlib.sha256(self.digest + b"with custom records").digest(),)
        return (self.digest, *self.earlier_digests)


def compute_digests(
    content: bytes,
    *,
    strict: bool = False,
    owner: str | None = None,
    nodes: Sequence[str] | None = None,
    db: Sequence[str] | None = None,
    as_: str | None = None,
    keep_expired: bool = False,
) -> list[bytes]:
    """Returns the digest of an import, followed by those that earlier versions computed for it.

    ``content``: SHA-256 of the source. The other arguments are the options of ``etcdmeta import``. Digests are stored,
    so a new option may be hashed only if it is set.
    """
    common: dict[str, object] = {"strict": strict, "owner": owner}
    forms = [{**common, "nodes": nodes, "db": db, "as_": as_, "keep_expired": keep_expired}]
    if not keep_expired:
        forms.append({**common, "nodes": sorted(nodes or ()), "db": {name: as_ or name for name in db or ()}})
    return [hashlib.sha256(content + json.dumps(form, sort_keys=True).encode()).digest() for form in forms]


@dataclass(frozen=True, slots=True)
class ImportPreview:
    """What `run_import` would do."""

    record: Import
    """The import's record. If the import was not begun yet, its ids are those that would come next."""
    is_begun: bool
    """Whether the import was interrupted and would be continued, or is done."""
    steps: int
    """Number of transactions."""
    conflicts: tuple[str, ...] = ()
    """Why the source cannot be imported."""
    notices: tuple[str, ...] = ()
    """Assumptions that the import makes."""

    @property
    def is_done(self) -> bool:
        """Whether the import is finished, and everything from it still exists."""
        return self.record.state == ImportState.DONE

    def check_no_conflicts(self) -> None:
        """Raises `ImportConflict` with the first conflicts."""
        if not self.conflicts:
            return
        shown = "; ".join(self.conflicts[:MAX_LISTED_CONFLICTS])
        if len(self.conflicts) > MAX_LISTED_CONFLICTS:
            shown += f"; and {len(self.conflicts) - MAX_LISTED_CONFLICTS} more"
        raise ImportConflict(
            f"the import conflicts with existing metadata: {shown}",
            value=self.conflicts,
            rule="an import never changes existing databases, users, nodes or custom records, and keeps the limits",
            remedy="import single databases under new names with `--db NAME --as NEW`, or drop what exists",
        )


def run_import(
    store: MetaStore,
    request: ImportRequest,
    *,
    timeout: float | None = None,
    report: Callable[[int, int], None] = lambda _done, _total: None,
) -> Import:
    """Imports a source, or continues an interrupted import of it. Returns the finished import.

    If the same import was finished before and everything from it still exists, nothing changes. ``timeout`` is in
    seconds, for each step. ``report`` is called with the number of records that are written, and of all records.

    Raises `ImportConflict` if another import is active, or if something from the source exists already; `InvalidInput`
    if the store is connected to agents; and the errors of `MetaStore.execute`. After an error, the steps that were
    committed remain.
    """
    with before_commit():
        snapshot = _read_target(store, timeout)
    record = _find_begun(snapshot, request)
    if record is None:
        preview, begin = _prepare_import(store, snapshot, request, timeout, reserve_ids=True)
        preview.check_no_conflicts()
        import_id = store.execute(begin, timeout=timeout).result["import_id"]
        record = store.latest().import_by_id(int(import_id))  # perhaps another process has begun the same import
    else:
        ImportPreview(record, True, 0, _find_record_conflicts(snapshot, request, record)).check_no_conflicts()
    if record.state != ImportState.DONE:
        is_earlier = record.digest != request.stored_digests()[0]
        steps = make_steps(request.metadata, record, request.earlier_order if is_earlier else ())
        done, total = 0, sum(len(step.records) for step in steps)
        for step in steps:
            store.execute(step, timeout=timeout)
            done += len(step.records)
            report(done, total)
    return store.latest().import_by_id(record.id)


def preview_import(store: MetaStore, request: ImportRequest, *, timeout: float | None = None) -> ImportPreview:
    """Returns what an import would do, without writing anything.

    Raises `ImportConflict` if another import is active, and `Unavailable`.
    """
    snapshot = _read_target(store, timeout)
    record = _find_begun(snapshot, request)
    if record is not None:
        steps = 0 if record.state == ImportState.DONE else len(make_steps(request.metadata, record))
        return ImportPreview(record, True, steps, _find_record_conflicts(snapshot, request, record))
    return _prepare_import(store, snapshot, request, timeout, reserve_ids=False)[0]


def abort_import(store: MetaStore, reason: str = "") -> tuple[Import, tuple[str, ...]]:
    """Aborts the active import and removes what it has written.

    Returns its record, and notices about records that were visible. Raises `ImportConflict` if no import is active.
    """
    with before_commit():
        record = store.read_consistent().active_import()
    if record is None:
        raise ImportConflict(
            "no import is under way",
            rule="a finished import cannot be aborted",
            remedy="`etcdmeta import --list` shows all imports",
        )
    outcomes = execute_all_steps(store, AbortImport(import_id=record.id, reason=reason))
    notices = tuple(notice for outcome in outcomes for notice in outcome.notices)
    return store.latest().import_by_id(record.id), notices


def _find_begun(snapshot: Snapshot, request: ImportRequest) -> Import | None:
    """Like `find_same_import`, whichever version began the import."""
    digests = request.stored_digests()
    stored = [record.digest for record in snapshot.imports() if record.digest in digests]
    return find_same_import(snapshot, stored[-1] if stored else digests[0], _list_record_names(request))


def _find_notices_of_records(source: Snapshot, target: Snapshot) -> tuple[str, ...]:
    notices = list(warn_of_first_admin(target, adds_admin=any(user.admin for user in source.users())))
    if any(database.queries() for database in source.databases()):
        notices.append(ONLY_STORED_NOTICE)
    if any(policy.subscriptions() for database in source.databases() for policy in database.policies()):
        notices.append(NOT_FORWARDED_NOTICE)
    return tuple(notices)


def _list_record_names(request: ImportRequest) -> tuple[str, ...]:
    """The names of the custom records that the source has for the cluster."""
    return tuple(custom.name for custom in request.metadata.snapshot.records())


def _read_target(store: MetaStore, timeout: float | None) -> Snapshot:
    """Reads the cluster to import into. Raises `InvalidInput` if the store is connected to agents."""
    if isinstance(store.strategy, DelegatingStrategy):
        raise InvalidInput(
            "an import is not possible through agents",
            value=store.strategy.endpoints,
            rule="an import raises the id counters, which agents do not show",
            remedy="connect to etcd itself with --endpoints",
        )
    return store.read_consistent(timeout)


# --- Preparing: ids, nodes, and conflicts with what exists

MAX_LISTED_CONFLICTS: Final = 10


def _prepare_import(
    store: MetaStore, snapshot: Snapshot, request: ImportRequest, timeout: float | None, *, reserve_ids: bool
) -> tuple[ImportPreview, BeginImport]:
    """Returns the preview and the first command.

    ``reserve_ids`` False: only looks up the next ids. If there are conflicts, none are reserved either.
    """
    source = request.metadata.snapshot
    deadline = store.internal.deadline(timeout)
    counters = read_counters(store.strategy, store.keyspace, deadline)
    used = {
        "node": {node.id for node in source.nodes(include_removed=True)},
        "group": {group.id for group in iterate_groups(source)},
        "shard": {shard.id for group in iterate_groups(source) for shard in group.shards},
    }
    kept = {kind for kind in PRESERVED_ID_KINDS if _is_kind_unused(snapshot, kind, counters[kind][0])}
    highest = {kind: max(counters[kind][0], request.metadata.max_ids.get(kind, 0), *used[kind], 0) for kind in kept}
    raised = {kind: number for kind, number in highest.items() if number}
    nodes, notices = _find_existing_nodes(snapshot, request)
    notices += _find_notices_of_records(source, snapshot)
    new_nodes = sorted(used["node"] - nodes.keys())
    databases = source.databases()
    needed = {
        "import": 1,
        "database": len(databases),
        "policy": sum(len(database.policies()) for database in databases),
        "user": len(source.users()),
        "group": 0 if "group" in kept else len(used["group"]),
        "shard": 0 if "shard" in kept else len(used["shard"]),
        "node": 0 if "node" in kept else len(new_nodes),
    }
    conflicts = _find_conflicts(snapshot, request)
    # A new `IdReserver` has no ids left over from earlier commands, so each block of ids is without gaps.
    counts = {kind: count for kind, count in needed.items() if count}
    if reserve_ids and not conflicts:
        reserved = IdReserver(store.strategy, store.keyspace).reserve(counts, deadline=deadline)
    else:
        reserved = read_next_ids(store.strategy, store.keyspace, counts, deadline=deadline)
    first = {kind: reserved[kind][0] if needed[kind] else 0 for kind in needed}
    new_ids = new_nodes if "node" in kept else reserved.get("node", [])
    nodes |= dict(zip(new_nodes, new_ids, strict=True))
    record_names = _list_record_names(request)
    record = Import(
        id=first["import"],
        state=ImportState.LOADING,
        source=_to_printable_line(request.source),
        digest=request.stored_digests()[0],
        author=store.actor,
        first_database=first["database"],
        databases=needed["database"],
        first_policy=first["policy"],
        policies=needed["policy"],
        first_user=first["user"],
        users=needed["user"],
        first_group=first["group"],
        first_shard=first["shard"],
        groups=len(used["group"]),
        nodes=nodes,
        new_nodes=tuple(new_ids),
        raised=raised,
        custom_records=len(list_custom_records(source)),
        cluster_records=len(record_names),
    )
    record = record.model_copy(update={"records": sum(1 for _ in _ImportedRecords(request.metadata, record).loaded())})
    begin = BeginImport(
        record=record,
        counters={kind: counters[kind][1] for kind in raised},
        cluster_id=(source.cluster.cluster_id if source.cluster else 0) or secrets.randbits(63) + 1,
        epoch=secrets.randbits(63) + 1,
        record_names=record_names,
    )
    steps = 0 if reserve_ids else 1 + len(make_steps(request.metadata, record))
    return ImportPreview(record, False, steps, conflicts, notices), begin


def _is_kind_unused(snapshot: Snapshot, kind: str, counter: int) -> bool:
    """Whether this cluster has never used an id of a kind. If so, the import keeps the ids of the source.

    ``counter`` is the highest reserved id. Imports that were aborted before they were visible have raised it, too.
    """
    aborted = [r.raised.get(kind, 0) for r in snapshot.imports() if r.state == ImportState.ABORTED and not r.shown]
    tables = snapshot.tables
    return counter <= max(aborted, default=0) and not {
        "node": tables.nodes, "group": tables.groups, "shard": tables.shards
    }[kind]  # fmt: skip


def _find_existing_nodes(snapshot: Snapshot, request: ImportRequest) -> tuple[dict[int, int], tuple[str, ...]]:
    """Returns which existing nodes replace nodes of the source, by their id in the source, and notices about them.

    These are the nodes chosen in the request, and those with the same host.
    """
    nodes = {source_id: snapshot.node(node_id).id for source_id, node_id in request.nodes.items()}
    notices = []
    for node in request.metadata.snapshot.nodes():
        existing = snapshot.node_by_host(node.host)
        if existing is not None and node.id not in nodes:
            nodes[node.id] = existing.id
            notices.append(f"node {node.id} of the source is node {existing.id} here: both have the host {node.host}")
    source = request.metadata.snapshot.cluster
    if snapshot.cluster and source and source.cluster_id not in {0, snapshot.cluster.cluster_id}:
        notices.append(f"the cluster keeps its id {snapshot.cluster.cluster_id}; the source has {source.cluster_id}")
    return nodes, tuple(notices)


def _find_conflicts(snapshot: Snapshot, request: ImportRequest) -> tuple[str, ...]:
    """Returns why the source cannot be imported."""
    source, tables = request.metadata.snapshot, snapshot.tables
    conflicts = []
    for source_id, node_id in request.nodes.items():
        if source_id != NO_OWNER and source_id not in source.tables.nodes:
            conflicts.append(f"the source has no node {source_id}, which node {node_id} should replace")
        elif snapshot.node(node_id).state == NodeState.REMOVED:
            conflicts.append(f"node {node_id}, which should replace node {source_id}, is removed")
    databases = [database.name for database in source.databases() if database.name in tables.database_names]
    users = [user.name for user in source.users() if user.name in tables.user_names]
    conflicts += [f"database {name!r} already exists" for name in databases]
    conflicts += [f"user {name!r} already exists" for name in users]
    return (*conflicts, *_find_record_conflicts(snapshot, request, begun=None))


def _find_record_conflicts(snapshot: Snapshot, request: ImportRequest, begun: Import | None) -> tuple[str, ...]:
    """Returns why the custom records that are still to be written cannot be imported."""
    if begun is not None and begun.state == ImportState.DONE:
        return ()
    published = begun.published_cluster_records if begun else 0
    taken = [name for name in _list_record_names(request)[published:] if snapshot.find_record(name) is not None]
    return (
        *find_limit_conflicts(snapshot, list_custom_records(request.metadata.snapshot), begun),
        *(f"custom record {name!r} already exists" for name in taken),
    )


# --- The records that an import writes

MAX_STEP_BYTES: Final = 700_000
MAX_RUNS_PER_RECORD: Final = 5_000
"""In a stored id map. Such a record has about 60 KB."""


def make_steps(
    metadata: ClusterMetadata, record: Import, order: Sequence[str] = ()
) -> Sequence[LoadImport | PublishImport]:
    """Returns the commands that follow `BeginImport`. ``record`` is the stored import, which has the ids to use.

    ``order``: see `ImportRequest.earlier_order`.
    """
    records = _ImportedRecords(metadata, record, order)
    steps: list[LoadImport | PublishImport] = [
        LoadImport(import_id=record.id, records=tuple(page))
        for page in _fill_pages([pair] for pair in chain(records.id_maps(), records.loaded()))
    ]
    cluster_records = 0
    for page in [*_fill_pages(records.published())] or [[]]:  # at least one, because the last step ends the import
        secret_records = tuple(pair for pair in page if pair[0].startswith(b"secret/"))
        others = tuple(pair for pair in page if pair not in secret_records)
        in_page = sum(keys.parse_key(key)[0] is keys.RecordKind.CUSTOM for key, _ in others)
        cluster_records += in_page
        reached = cluster_records if in_page else 0
        steps.append(
            PublishImport(import_id=record.id, records=others, secrets=secret_records, cluster_records=reached)
        )
    return steps


def _fill_pages(parts: Iterable[Sequence[EncodedRecord]]) -> Iterator[list[EncodedRecord]]:
    """Joins as many parts as fit into one transaction. The records of one part stay together."""
    page: list[EncodedRecord] = []
    page_size = 0
    for part in parts:
        size = sum(len(key) + len(value) for key, value in part)
        if page and (len(page) + len(part) > MAX_STEP_RECORDS or page_size + size > MAX_STEP_BYTES):
            yield page
            page, page_size = [], 0
        page += part
        page_size += size
    if page:
        yield page


class _ImportedRecords:
    """The records of the source, with the ids that they get in this cluster."""

    def __init__(self, metadata: ClusterMetadata, record: Import, order: Sequence[str] = ()) -> None:
        self._metadata = metadata
        self._source = source = metadata.snapshot
        self._record = record
        # Instead of `NO_OWNER`, the first release stored an id that no node of the source has.
        self._nodes = {(old if old in source.tables.nodes else NO_OWNER): new for old, new in record.nodes.items()}
        self._ordered = tuple(map(source.database, order)) or source.databases()
        policies = [policy.id for database in self._ordered for policy in database.policies()]
        self._databases = {database.id: new for new, database in enumerate(self._ordered, record.first_database)}
        self._policies = dict(
            zip(policies, range(record.first_policy, record.first_policy + len(policies)), strict=True)
        )
        self._users = {user.id: new for new, user in enumerate(source.users(), record.first_user)}
        self._groups = _new_ids((group.id for group in iterate_groups(source)), record.first_group)
        self._shards = _new_ids((s.id for group in iterate_groups(source) for s in group.shards), record.first_shard)

    def id_maps(self) -> Iterator[EncodedRecord]:
        """Yields the map from old to new ids of groups and shards, as ranges of consecutive ids."""
        for kind, ids in (("group", self._groups), ("shard", self._shards)):
            runs: list[pb.IdRun] = []
            for theirs, ours in ids.items():
                if runs and theirs == runs[-1].theirs + runs[-1].count:
                    runs[-1].count += 1
                else:
                    runs.append(pb.IdRun(theirs=theirs, ours=ours, count=1))
            for number, begin in enumerate(range(0, len(runs), MAX_RUNS_PER_RECORD)):
                page = pb.IdRuns(runs=runs[begin : begin + MAX_RUNS_PER_RECORD])
                yield keys.import_map(self._record.id, kind, number), page.SerializeToString()

    def loaded(self) -> Iterator[EncodedRecord]:
        """Yields everything below the databases."""
        for database in self._ordered:
            new = {"database_id": self._databases[database.id]}
            for place, query in enumerate(database.queries(), 1):
                yield from encode_entity(query.model_copy(update={**new, "place": place}))
            for grant in database.grants():
                yield from encode_entity(grant.model_copy(update={**new, "user_id": self._users[grant.user_id]}))
            for policy in database.policies():
                policy_id = self._policies[policy.id]
                yield from encode_entity(policy.record.model_copy(update={**new, "id": policy_id}))
                for place, subscription in enumerate(policy.subscriptions(), 1):
                    changes = {**new, "policy_id": policy_id, "place": place}
                    yield from encode_entity(subscription.model_copy(update=changes))
                for group in group_messages(self._source, database.id, policy.id):
                    self._change_ids(group)
                    key = keys.group(new["database_id"], policy_id, group.start, group.id)
                    yield key, group.SerializeToString()
            for custom in custom_records_of(self._source, database.id):
                yield encode_imported_record(custom, new["database_id"], self._record)

    def _change_ids(self, group: pb.ShardGroup) -> None:
        group.id = self._groups.get(group.id, group.id)
        for shard in group.shards:
            shard.id = self._shards.get(shard.id, shard.id)
            if not shard.owners and NO_OWNER in self._nodes:
                shard.owners.add(node_id=NO_OWNER)
            for name in ("former_owners", "damaged_holders", "salvaged_holders", "restore_doubt"):
                shard.ClearField(name)  # A node that has such files tells the new cluster itself.
            for owner in shard.owners:
                owner.lacks_points = False
                if owner.holders:
                    owner.holders[:] = [self._nodes[node_id] for node_id in owner.holders if node_id in self._nodes]
                owner.node_id = self._nodes[owner.node_id]
                if owner.source:
                    owner.source = self._nodes.get(owner.source, 0)
            for loss in shard.data_losses:
                loss.node_id = self._nodes.get(loss.node_id, 0)

    def published(self) -> Iterator[Sequence[EncodedRecord]]:
        """Yields the records of one custom record of the cluster, node, user or database at a time.

        The nodes that own shards and the users with privileges come before the databases. So do the custom
        records, which a program may need as soon as it sees a database.
        """
        for custom in self._source.records():
            yield [encode_imported_record(custom, CLUSTER_SCOPE, self._record)]
        for node in self._source.nodes(include_removed=True):
            if (node_id := self._nodes[node.id]) in self._record.new_nodes:
                # The node has no agent and no gate in this cluster yet.
                unknown = dict.fromkeys(("reports_liveness", "uses_gate", "runs_no_queries", "has_rows"), False)
                changes = {"id": node_id, "identity_hash": b"", **unknown}
                yield [*encode_entity(node.model_copy(update=changes))]
        for user in self._source.users():
            user_id = self._users[user.id]
            secret = keys.secret(user_id), encode_secret(self._metadata.password_hashes.get(user.id, b""))
            yield [*encode_entity(user.model_copy(update={"id": user_id})), secret]
        for database in self._ordered:
            default = self._policies.get(database.record.default_policy_id, 0)
            changes = {"id": self._databases[database.id], "default_policy_id": default}
            yield [*encode_entity(database.record.model_copy(update=changes))]


def _new_ids(ids: Iterable[int], first: int) -> dict[int, int]:
    """Numbers the ids from ``first`` on, in ascending order. If it is 0, all ids stay as they are: the dict is
    empty."""
    return {old: new for new, old in enumerate(sorted(set(ids)), first)} if first else {}


def read_id_map(store: MetaStore, import_id: int, *, timeout: float | None = None) -> Iterator[tuple[str, pb.IdRun]]:
    """Reads which ids of the source became which new ids, in order. There are none if the ids were kept.

    Yields the kind, ``group`` or ``shard``, and consecutive ids. Raises `Unavailable`, and ValueError if a stored page
    cannot be decoded.
    """
    start, end = map(store.keyspace.absolute, keys.import_maps_range(import_id))
    for result in store.strategy.list(start, end, deadline=store.internal.deadline(timeout)):
        for kv in result.kvs:
            kind = store.keyspace.relative(kv.key).split(b"/")[3].decode()
            for run in parse_message(pb.IdRuns, kv.value).runs:
                yield kind, run


def _to_printable_line(source: str) -> str:
    """A path can have any characters and length, the record of an import cannot. Keeps the end."""
    text = "".join(character if character.isprintable() else ascii(character)[1:-1] for character in source)
    return text.encode()[-MAX_REASON_BYTES:].decode(errors="ignore")
