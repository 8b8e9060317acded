"""Builds snapshots: from a complete list of records, or from the previous snapshot and the next revision.

- `SnapshotLoader` builds a snapshot from the pages of a list.
- `apply_revision` builds the next snapshot from the events of a watch, and returns what changed.

Both use `TablesBuilder`, the only code that fills `etcdmeta.model.tables.Tables`.

A record that cannot be decoded is quarantined: its raw value is kept in ``Tables.others``, the reason in
``Tables.unreadable``, and all other records remain usable (failure mode F13, schemas/README.md). The same happens to a
shard group whose value contradicts its key, or whose id belongs to another group.

Shard groups are nearly all of the records, up to 100,000. Therefore `SnapshotLoader` has a fast path for them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError

from etcdmeta.cache.changes import Change, RowChange
from etcdmeta.model.custom_records import count_change
from etcdmeta.model.owner_counts import OwnerCounts, PolicyKey
from etcdmeta.model.persistentmap import EMPTY_MAP, PersistentMap
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.tables import DatabaseTable, GenerationRecord, PolicyChildRow, PolicyTable, Row, Tables
from etcdmeta.model.timeindex import Entry
from etcdmeta.records import keys
from etcdmeta.records.codec import (
    GroupSummary,
    Reach,
    RecordDecoder,
    check_value,
    decode_group_summary,
    decode_reach,
    has_node_selector,
    parse_group,
    summarise_group,
)
from etcdmeta.records.keys import RecordKind, RecordRef
from etcdmeta.records.transaction import PUT_EVENT, RawEvent, RawKeyValue

_DECODER = RecordDecoder()

FLAT_TABLES: dict[RecordKind, str] = {
    RecordKind.DATABASE_NAME: "database_names",
    RecordKind.USER_NAME: "user_names",
    RecordKind.HOST_NAME: "host_names",
    RecordKind.IDENTITY_NAME: "identity_names",
    RecordKind.NODE: "nodes",
    RecordKind.USER: "users",
    RecordKind.PLAN: "plans",
    RecordKind.IMPORT: "imports",
    RecordKind.FILE_REPORT: "file_reports",
    RecordKind.VERIFICATION: "verifications",
    RecordKind.STARTS: "starts",
    RecordKind.LEFTOVERS: "leftovers",
    RecordKind.JOB: "jobs",
    RecordKind.DROP: "drops",
    RecordKind.SEEN_DROPS: "seen_drops",
    RecordKind.LIVENESS: "liveness",
}
"""Kinds that have a table in `Tables`, with its name. Its keys are the ids or names in the records' keys."""
PAGED_TABLES: dict[RecordKind, str] = {RecordKind.PLAN_MOVES: "plan_moves", RecordKind.SIZES: "sizes"}
"""The same for kinds whose keys have an id and the number of a page."""
DATABASE_TABLES: dict[RecordKind, str] = {
    RecordKind.POLICY_NAME: "names",
    RecordKind.QUERY: "queries",
    RecordKind.GRANT: "grants",
}
"""Kinds that have a table in each `DatabaseTable`, with its name. Its keys are what follows the database id."""

_KINDS_WITH_POLICY = frozenset({RecordKind.GROUP, RecordKind.PROGRESS})
"""Kinds whose rows are `PolicyChildRow`."""


def apply_revision(
    snapshot: Snapshot, events: Sequence[RawEvent], revision: int, prefix_length: int, *, joined: bool = False
) -> tuple[Snapshot, Sequence[Change]]:
    """Returns the snapshot after a revision, and the changes that lead to it.

    ``events``: everything that the revision changed; with ``joined``, the combined effect of several revisions.
    ``prefix_length``: number of bytes before ``state/`` in every key.
    """
    builder = TablesBuilder(snapshot.tables, snapshot.cached_owner_counts)
    changes = [change for event in events for change in _apply_event(builder, event, prefix_length)]
    new = snapshot.with_tables(builder.finish(), revision, builder.owner_counts)
    return new, tuple([Change(ref, before, after, snapshot, new, joined) for ref, before, after in changes])


def _apply_event(builder: TablesBuilder, event: RawEvent, prefix_length: int) -> Iterator[RowChange]:
    kv = event.kv
    key = kv.key[prefix_length:]
    ref = keys.parse_key(key)
    raw_before = builder.raw_row(key)
    after: Any = None
    if event.type == PUT_EVENT:
        after = (kv.value, kv.mod_revision, kv.create_revision)
        before = builder.put(key, ref, after, kv.version)
    else:
        before = builder.remove(key, ref)
    raw_after = builder.raw_row(key)
    if raw_before is not None or raw_after is not None:
        yield (RecordKind.OTHER, (key.decode("latin-1"),)), raw_before, raw_after
        # A record that cannot be decoded does not exist for readers of the snapshot. So it is removed when its value
        # becomes undecodable, and created when its value can be decoded again.
        before = None if raw_before is not None else before
        after = None if raw_after is not None else after
    if after is not None and ref[0] in _KINDS_WITH_POLICY:
        after = (*after, ref[1][0], ref[1][1])
    if before is not None or after is not None:  # both are None if a key was deleted that did not exist
        yield ref, before, after


# --- Changing tables record by record


class _GroupValues(NamedTuple):
    """Encoded shard groups whose owners no longer count, and those whose owners count from now on."""

    removed: list[bytes]
    added: list[bytes]


class TablesBuilder:
    """Applies changes to a copy of some `Tables`. `finish` returns it for a new snapshot.

    ``owner_counts``: the number of owners per node, which `finish` brings up to date; None if it is not known.
    """

    def __init__(self, tables: Tables, owner_counts: OwnerCounts | None = None) -> None:
        self._original = tables
        self._tables = tables.copy()
        self.owner_counts = owner_counts
        self._owner_changes: defaultdict[PolicyKey, _GroupValues] = defaultdict(lambda: _GroupValues([], []))
        self._changed_policies: set[tuple[Any, Any]] = set()
        """Those whose own record, or that of their database, was written or removed."""
        self._index_changes: defaultdict[tuple[Any, Any, str], tuple[list[Entry], list[Entry]]] = defaultdict(
            lambda: ([], [])
        )
        """The removed and the added entries, by database id, policy id and name of the index. `finish` applies them."""

    def index_group(self, database_id: Any, policy_id: Any, old: GroupSummary | None, new: GroupSummary | None) -> None:
        """Changes the entries of a group in the indexes of its policy."""
        for step, group in enumerate((old, new)):
            for name, entry in index_entries(group):
                self._index_changes[database_id, policy_id, name][step].append(entry)

    def new_serving_entries(self, database_id: int, policy_id: int) -> list[Entry]:
        """The entries that will be added to `PolicyTable.serving`. `SnapshotLoader` extends the list."""
        return self._index_changes[database_id, policy_id, "serving"][1]

    def finish(self) -> Tables:
        """The changed tables."""
        for (database_id, policy_id, name), (removed, added) in self._index_changes.items():
            database = self._copy_database(database_id)
            policy = self._copy_policy(database, policy_id)
            setattr(policy, name, getattr(policy, name).update(removed, added))
            self._replace_policy(database, policy_id, policy)
            self._replace_database(database_id, database)
        if self.owner_counts is not None and (self._owner_changes or self._changed_policies):
            self.owner_counts = self._update_owner_counts(self.owner_counts)
        return self._tables

    def put(self, key: bytes, ref: RecordRef, row: Row, version: int) -> Any:
        """Sets a record. Returns its previous row, or None."""
        kind = ref[0]
        before = self._remove_raw_row(key) if len(self._tables.others) else None
        if kind is RecordKind.GROUP:
            return self._put_group(key, ref, row) or before
        if kind is RecordKind.GENERATION:
            old = self._tables.generation
            self._tables.generation = GenerationRecord(row[2], row[1], version, row[0])
            return before or (None if old is None else (old.value, old.mod_revision, old.create_revision))
        if kind is RecordKind.OTHER:
            if keys.is_ephemeral(key):
                return self._quarantine(key, ref, row, "neither liveness nor progress has such a key") or before
            self._tables.others = self._tables.others.set(key, row)
            return before
        try:
            check_value(kind, row[0])
        except ValueError as error:
            return self._quarantine(key, ref, row, str(error)) or before
        return self._set_row(ref, row) or before

    def remove(self, key: bytes, ref: RecordRef) -> Any:
        """Removes a record. Returns its previous row, or None."""
        before = self._remove_raw_row(key) if len(self._tables.others) else None
        kind, ids = ref
        if kind is RecordKind.OTHER:
            return before
        if kind is RecordKind.GROUP:
            return before or self._remove_group(ids)
        if kind is RecordKind.GENERATION:
            old, self._tables.generation = self._tables.generation, None
            return before or (None if old is None else (old.value, old.mod_revision, old.create_revision))
        return self._set_row(ref, None) or before

    def raw_row(self, key: bytes) -> Row | None:
        """The row of a quarantined record or an unknown key; None for all other keys."""
        return self._tables.others.get(key) if len(self._tables.others) else None

    def _quarantine(self, key: bytes, ref: RecordRef, row: Row, reason: str) -> Any:
        before = self.remove(key, ref)
        self.add_unreadable(key, row, reason)
        return before

    def add_unreadable(self, key: bytes, row: Row, reason: str) -> None:
        """Keeps a record that cannot be decoded as it is."""
        self._tables.others = self._tables.others.set(key, row)
        self._tables.unreadable = {**self._tables.unreadable, key: reason}

    def _remove_raw_row(self, key: bytes) -> Row | None:
        before = self._tables.others.get(key)
        if before is not None:
            self._tables.others = self._tables.others.remove(key)
            if key in self._tables.unreadable:
                self._tables.unreadable = {k: v for k, v in self._tables.unreadable.items() if k != key}
        return before

    # --- everything but groups

    def _set_row(self, ref: RecordRef, row: Row | None) -> Any:
        kind, ids = ref
        tables = self._tables
        if kind is RecordKind.CLUSTER:
            before, tables.cluster = tables.cluster, row
            return before
        if kind is RecordKind.LIVENESS:
            self._index_liveness(int(ids[0]), row)
        if kind in FLAT_TABLES:
            return self._set_in_table(FLAT_TABLES[kind], ids[0], row)
        if kind is RecordKind.PROGRESS:
            policy_row = None if row is None else (*row, ids[0], ids[1])
            return self._set_in_table("progress", (ids[2], ids[3]), policy_row)
        if kind is RecordKind.SIZES:
            self._index_size_page(int(ids[0]), int(ids[1]), exists=row is not None)
        if kind in PAGED_TABLES:
            return self._set_in_table(PAGED_TABLES[kind], (ids[0], ids[1]), row)
        if kind is RecordKind.CUSTOM:
            return self._set_custom(int(ids[0]), str(ids[1]), row)
        database = self._copy_database(ids[0])
        if kind is RecordKind.DATABASE:
            before, database.info = database.info, row
            self._changed_policies.update((ids[0], policy_id) for policy_id in database.policies)
        elif kind in DATABASE_TABLES:
            name = DATABASE_TABLES[kind]
            before, changed = _with_row(getattr(database, name), ids[1], row)
            setattr(database, name, changed)
        else:
            policy = self._copy_policy(database, ids[1])
            if kind is RecordKind.POLICY:
                before, policy.info = policy.info, row
                self._changed_policies.add((ids[0], ids[1]))
                self._index_node_selector((int(ids[0]), int(ids[1])), row)
            else:
                before, policy.subscriptions = _with_row(policy.subscriptions, ids[2], row)
            self._replace_policy(database, ids[1], policy)
        self._replace_database(ids[0], database)
        return before

    def _index_node_selector(self, policy: PolicyKey, row: Row | None) -> None:
        selecting = self._tables.policies_with_selector
        if row is not None and has_node_selector(row[0]):
            self._tables.policies_with_selector = selecting.set(policy, True)
        elif policy in selecting:
            self._tables.policies_with_selector = selecting.remove(policy)

    def _set_in_table(self, table: str, key: Any, row: Any) -> Any:
        rows: PersistentMap[Any, Any] = getattr(self._tables, table)
        before = rows.get(key)
        if row is not None:
            setattr(self._tables, table, rows.set(key, row))
        elif before is not None:
            setattr(self._tables, table, rows.remove(key))
        return before

    def _index_liveness(self, node_id: int, row: Row | None) -> None:
        """Updates the tables that are derived from liveness records. Call it before the row is stored."""
        tables = self._tables
        # Usually no node reports another one, and then the old record need not be decoded.
        old = _reach_of(tables.liveness.get(node_id) if len(tables.unreached_by) else None)
        new = _reach_of(row)
        tables.live_node_ids = _with_id(tables.live_node_ids, node_id, is_present=row is not None)
        tables.probing_node_ids = _with_id(tables.probing_node_ids, node_id, is_present=new.is_probing)
        for other in (old.missed_ids ^ new.missed_ids) - {node_id}:
            reporters = _with_id(tables.unreached_by.get(other, ()), node_id, is_present=other in new.missed_ids)
            self._set_in_table("unreached_by", other, reporters or None)

    def _set_custom(self, database_id: int, name: str, row: Row | None) -> Row | None:
        tables = self._tables
        rows: PersistentMap[str, Row] = tables.custom.get(database_id, EMPTY_MAP)
        before = rows.get(name)
        if row is not None:
            rows = rows.set(name, row)
        elif before is not None:
            rows = rows.remove(name)
        self._set_in_table("custom", database_id, rows or None)
        tables.custom_usage = count_change(tables.custom_usage, _value_of(before), _value_of(row))
        return before

    def _index_size_page(self, node_id: int, page: int, *, exists: bool) -> None:
        pages = self._tables.size_pages.get(node_id, ())
        if exists != (page in pages):
            self._set_in_table("size_pages", node_id, tuple(sorted({*pages} ^ {page})) or None)

    def _copy_database(self, database_id: Any) -> DatabaseTable:
        """A copy that may be changed. `_replace_database` puts it back."""
        table = self._tables.databases.get(database_id)
        return DatabaseTable() if table is None else table.copy()

    def _copy_policy(self, database: DatabaseTable, policy_id: Any) -> PolicyTable:
        """A copy that may be changed. `_replace_policy` puts it back."""
        table = database.policies.get(policy_id)
        return PolicyTable() if table is None else table.copy()

    def _replace_policy(self, database: DatabaseTable, policy_id: Any, policy: PolicyTable) -> None:
        if policy.is_empty:
            database.policies = {p: t for p, t in database.policies.items() if p != policy_id}
        else:
            database.policies = {**database.policies, policy_id: policy}

    def _replace_database(self, database_id: Any, database: DatabaseTable) -> None:
        tables = self._tables
        if not database.is_empty:
            tables.databases = tables.databases.set(database_id, database)
        elif database_id in tables.databases:
            tables.databases = tables.databases.remove(database_id)

    # --- groups

    def _put_group(self, key: bytes, ref: RecordRef, row: Row) -> Any:
        tables = self._tables
        before: PolicyChildRow | None = None
        old: GroupSummary | None = None
        try:
            new = decode_group_at(ref, row[0])
            before = tables.groups.get(new.id)
            if before is not None:
                old = decode_group_summary(before[0])
                if (before[3], before[4], old.start) != ref[1][:3]:
                    raise ValueError(f"another shard group has the id {new.id}")
        except ValueError as error:
            return self._quarantine(key, ref, row, str(error))
        database_id: Any = ref[1][0]
        policy_id: Any = ref[1][1]
        tables.groups = tables.groups.set(new.id, (*row, database_id, policy_id))
        if old is None or old.shard_ids != new.shard_ids:
            tables.shards = tables.shards.set_all(new.shard_ids, new.id)
            for shard_id in set(old.shard_ids if old else ()) - set(new.shard_ids):
                self._remove_shard(shard_id, new.id)
        if old is None or old[:-1] != new[:-1]:  # a field other than shard_ids, which the indexes do not contain
            self.index_group(database_id, policy_id, old, new)
        counted_before = None if before is None or (old is not None and old.is_deleted) else before[0]
        self._note_owners((database_id, policy_id), counted_before, None if new.is_deleted else row[0])
        return before

    def _remove_group(self, ids: tuple[int | str, ...]) -> PolicyChildRow | None:
        database_id, policy_id, start, group_id = ids
        assert isinstance(group_id, int)  # for mypy: the ids of a group are integers
        tables = self._tables
        before = tables.groups.get(group_id)
        if before is None:
            return None
        old = decode_group_summary(before[0])
        if (before[3], before[4], old.start) != (database_id, policy_id, start):
            return None  # this key was quarantined, because the group with this id has another key
        tables.groups = tables.groups.remove(group_id)
        for shard_id in old.shard_ids:
            self._remove_shard(shard_id, group_id)
        self.index_group(database_id, policy_id, old, None)
        self._note_owners((before[3], before[4]), None if old.is_deleted else before[0], None)
        return before

    def _remove_shard(self, shard_id: int, group_id: int) -> None:
        if self._tables.shards.get(shard_id) == group_id:
            self._tables.shards = self._tables.shards.remove(shard_id)

    # --- counts of owners

    def _note_owners(self, policy: PolicyKey, old: bytes | None, new: bytes | None) -> None:
        """Takes the values of one group before and after a change; None if it does not exist or is deleted."""
        if self.owner_counts is None:
            return
        changes = self._owner_changes[policy]
        if old is not None:
            changes.removed.append(old)
        if new is not None:
            changes.added.append(new)

    def _update_owner_counts(self, counts: OwnerCounts) -> OwnerCounts:
        for policy in self._owner_changes.keys() | self._changed_policies:
            existed = self._original.policy(*policy) is not None
            exists = self._tables.policy(*policy) is not None
            if existed != exists:  # its groups appear or disappear with it
                counts = counts.recounted(policy, self._tables, _DECODER)
            elif exists and (changes := self._owner_changes.get(policy)):
                added, removed = _DECODER.count_owners(changes.added), _DECODER.count_owners(changes.removed)
                counts = counts.changed(policy, added=added, removed=removed)
        return counts


def decode_group_at(ref: RecordRef, value: bytes) -> GroupSummary:
    """Raises ValueError if the value is not a shard group, or not the one that its key names."""
    try:
        group = decode_group_summary(value)
    except DecodeError as error:
        raise ValueError(f"not a valid ShardGroup message: {error}") from None
    if (group.start, group.id) != ref[1][2:]:
        raise ValueError("the shard group's start or id differs from its key")
    return group


def index_entries(group: GroupSummary | None) -> Iterator[tuple[str, Entry]]:
    """The entries of a group in the indexes of its policy (see `PolicyTable`), with the name of the index."""
    if group is None:
        return
    if group.is_deleted:
        yield "deleted", (group.start, group.end, group.id)
        return
    if group.effective_end > group.start:
        yield "serving", (group.start, group.effective_end, group.id)
    if group.is_truncated or group.effective_end <= group.start:
        yield "truncated", (group.start, group.end, group.id)


def _reach_of(row: Row | None) -> Reach:
    return Reach() if row is None else decode_reach(row[0])


def _value_of(row: Row | None) -> bytes | None:
    return None if row is None else row[0]


def _with_id(ids: tuple[int, ...], changed: int, *, is_present: bool) -> tuple[int, ...]:
    """Adds an id to sorted ones, or removes it."""
    place = bisect_left(ids, changed)
    was_present = place < len(ids) and ids[place] == changed
    if was_present == is_present:
        return ids
    return (*ids[:place], changed, *ids[place:]) if is_present else ids[:place] + ids[place + 1 :]


def _with_row(rows: Mapping[Any, Row], key: Any, row: Row | None) -> tuple[Row | None, dict[Any, Row]]:
    before = rows.get(key)
    if row is not None:
        return before, {**rows, key: row}
    return before, {k: v for k, v in rows.items() if k != key}


# --- Loading a complete list
#
# Shard groups go directly into plain dicts and lists, so that building a snapshot of 100,000 groups takes less time
# than reading them. So do the pages of sizes, of which each node has many. All other records go through
# `TablesBuilder`.

_GROUP_KEY_SUFFIX: Final = 33
"""Length of the part of a group's key that follows its policy's prefix: start, slash, id."""


class SnapshotLoader:
    """Builds a snapshot from the pages of a list. ``prefix_length``: number of bytes before ``state/`` in every key."""

    def __init__(self, prefix_length: int) -> None:
        self._prefix_length = prefix_length
        self._builder = TablesBuilder(Tables())
        self._groups: dict[int, PolicyChildRow] = {}
        self._shards: dict[int, int] = {}
        self._sizes: dict[tuple[int, int], Row] = {}

    def add(self, kvs: Iterable[RawKeyValue]) -> None:
        """Adds one page. Pages may come in any order."""
        # The loop runs up to 100,000 times. Locals are faster than attributes.
        prefix_length, builder, groups, shards = self._prefix_length, self._builder, self._groups, self._shards
        policy_prefix = b"\0"
        database_id = policy_id = 0
        serving: list[Entry] = []
        for kv in kvs:
            key = kv.key
            if not key.startswith(policy_prefix):
                ref = keys.parse_key(key[prefix_length:])
                if ref[0] is not RecordKind.GROUP:
                    row = (kv.value, kv.mod_revision, kv.create_revision)
                    if ref[0] is RecordKind.SIZES:
                        self._add_size_page(key[prefix_length:], ref, row)
                    else:
                        builder.put(key[prefix_length:], ref, row, kv.version)
                    continue
                # The following keys need not be parsed as long as they start with the same policy.
                policy_prefix = key[:-_GROUP_KEY_SUFFIX]
                database_id, policy_id = int(ref[1][0]), int(ref[1][1])
                serving = builder.new_serving_entries(database_id, policy_id)
            value = kv.value
            try:
                message = parse_group(value)
            except DecodeError:
                self._quarantine(key[prefix_length:], kv)
                continue
            group_id, start, end = message.id, message.start, message.end
            if key != keys.group_with_prefix(policy_prefix, start, group_id) or group_id in groups:
                self._quarantine(key[prefix_length:], kv)
                continue
            mod, create = kv.mod_revision, kv.create_revision
            # Most groups never changed. Using the same int object for both revisions saves 32 bytes per group.
            groups[group_id] = (value, mod, mod if create == mod else create, database_id, policy_id)
            group_shards = message.shards
            if len(group_shards) == 1:  # takes half the time of the loop
                shards[group_shards[0].id] = group_id
            else:
                for shard in group_shards:
                    shards[shard.id] = group_id
            if message.HasField("truncated_at") or message.HasField("deleted_at") or end <= start:
                builder.index_group(database_id, policy_id, None, summarise_group(message))
            else:
                serving.append((start, end, group_id))

    def _add_size_page(self, key: bytes, ref: RecordRef, row: Row) -> None:
        try:
            check_value(RecordKind.SIZES, row[0])
        except ValueError as error:
            self._builder.add_unreadable(key, row, str(error))
        else:
            _, (node_id, page) = ref
            self._sizes[int(node_id), int(page)] = row

    def finish(self, revision: int, *, restores: int = 0) -> Snapshot:
        """The snapshot of all pages. ``revision``: the one at which they were listed."""
        tables = self._builder.finish()
        tables.groups = PersistentMap.from_dict(self._groups)
        tables.shards = PersistentMap.from_dict(self._shards)
        tables.sizes = PersistentMap.from_dict(self._sizes)
        pages: defaultdict[int, list[int]] = defaultdict(list)
        for node_id, page in sorted(self._sizes):
            pages[node_id].append(page)
        tables.size_pages = PersistentMap.from_dict({node_id: tuple(found) for node_id, found in pages.items()})
        return Snapshot(tables, revision, RecordDecoder(), restores=restores)

    def _quarantine(self, key: bytes, kv: RawKeyValue) -> None:
        row = (kv.value, kv.mod_revision, kv.create_revision)
        try:
            decode_group_at(keys.parse_key(key), kv.value)
            reason = "another shard group has its id"
        except ValueError as error:
            reason = str(error)
        self._builder.add_unreadable(key, row, reason)
