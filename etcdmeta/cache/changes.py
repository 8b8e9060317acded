"""`Change`: how one record differs between two consecutive snapshots.

A change refers to both snapshots and decodes the record only when `Change.before` or `Change.after` is read. Keeping
both snapshots is cheap, because they share everything that did not change.
"""

from __future__ import annotations

from typing import Any, Literal, cast

from etcdmeta.model.custom_records import CLUSTER_SCOPE
from etcdmeta.model.entities import Database, Record, RetentionPolicy
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.codec import RECORD_TYPES, decode_record
from etcdmeta.records.keys import RecordKind, RecordRef

ChangeAction = Literal["created", "changed", "removed"]

ChangeKind = Literal[
    "cluster",
    "node",
    "liveness",
    "database",
    "policy",
    "group",
    "progress",
    "plan",
    "user",
    "grant",
    "query",
    "subscription",
    "custom record",
    "import",
    "job",
]
"""The kinds of records in `MetaStore.changes`. A shard and its owners are part of a "group". A later release can add
kinds."""

INDEX_KINDS = frozenset(
    {
        RecordKind.GENERATION,
        RecordKind.DATABASE_NAME,
        RecordKind.USER_NAME,
        RecordKind.HOST_NAME,
        RecordKind.IDENTITY_NAME,
        RecordKind.POLICY_NAME,
        RecordKind.PLAN_MOVES,
        RecordKind.FILE_REPORT,
        RecordKind.VERIFICATION,
        RecordKind.STARTS,
        RecordKind.LEFTOVERS,
        RecordKind.SIZES,
        RecordKind.DROP,
        RecordKind.SEEN_DROPS,
        RecordKind.OTHER,
    }
)
"""Kinds that listeners do not receive: indexes that only help to find other records, reports of nodes, unknown keys."""

_KINDS_BELOW_DATABASE = frozenset(
    {
        RecordKind.POLICY_NAME,
        RecordKind.POLICY,
        RecordKind.QUERY,
        RecordKind.CUSTOM,
        RecordKind.GRANT,
        RecordKind.SUBSCRIPTION,
        RecordKind.GROUP,
        RecordKind.PROGRESS,
    }
)


class Change:
    """One record was created, changed or removed.

    ``ref`` identifies the record. ``joined``: the change may combine several revisions, because the records had to be
    listed again; ``revision`` and ``generation`` are those of the later snapshot in any case.
    """

    __slots__ = ("_after", "_before", "_new", "_old", "joined", "ref")

    def __init__(self, ref: RecordRef, before: Any, after: Any, old: Snapshot, new: Snapshot, joined: bool) -> None:
        self.ref = ref
        self._before = before
        self._after = after
        self._old = old
        self._new = new
        self.joined = joined

    def __repr__(self) -> str:
        return f"<{self.kind} {self.where} {self.action} at generation {self.generation}>"

    @property
    def kind(self) -> ChangeKind:
        return cast("ChangeKind", self.ref[0].value)  # Only etcdmeta's own listeners get `INDEX_KINDS`.

    @property
    def is_index(self) -> bool:
        return self.ref[0] in INDEX_KINDS

    @property
    def is_hidden(self) -> bool:
        """Whether the record belongs to a database that neither snapshot shows.

        This happens while an import loads its records, or removes them after an abort. When the database becomes
        visible, there is one change for its creation, and its contents are complete at that moment.
        """
        kind, ids = self.ref
        if kind not in _KINDS_BELOW_DATABASE:
            return False
        database_id = int(ids[0])
        if kind is RecordKind.CUSTOM and database_id == CLUSTER_SCOPE:
            return False
        tables = (s.tables.databases.get(database_id) for s in (self._old, self._new))
        return not any(table is not None and table.info is not None for table in tables)

    @property
    def action(self) -> ChangeAction:
        if self._before is None:
            return "created"
        return "removed" if self._after is None else "changed"

    @property
    def revision(self) -> int:
        return self._new.revision

    @property
    def generation(self) -> int:
        return self._new.generation

    @property
    def snapshot(self) -> Snapshot:
        """The snapshot after the change."""
        return self._new

    @property
    def rows(self) -> tuple[Any, Any]:
        """The stored rows before and after the change; None if the record did not exist."""
        return self._before, self._after

    @property
    def before(self) -> Record | None:
        """None if the record was created, is an index, or cannot be decoded."""
        return self._decode(self._before)

    @property
    def after(self) -> Record | None:
        """None if the record was removed, is an index, or cannot be decoded."""
        return self._decode(self._after)

    @property
    def where(self) -> str:
        """The record's name for people, such as ``metrics``, ``metrics.autogen`` or ``n3 db-3:8088``."""
        return display_name(self.ref, self._new if self._after is not None else self._old)

    def _decode(self, row: Any) -> Record | None:
        """A group is never lazy here, because a listener may look at the type of the record."""
        model = RECORD_TYPES.get(self.ref[0])
        return None if row is None or model is None else decode_record(model, row, self.ref[1])


RowChange = tuple[RecordRef, Any, Any]
"""The data of a `Change`: the record, its row before, its row after."""


class Lagged:
    """The listener was too slow, and changes were dropped. ``snapshot`` is the one to continue from."""

    __slots__ = ("snapshot",)

    def __init__(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot

    def __repr__(self) -> str:
        return f"<Lagged, continue from {self.snapshot!r}>"


def display_name(ref: RecordRef, snapshot: Snapshot) -> str:
    """A record's name for people. Contains ids in place of names that the snapshot does not have."""
    kind, ids = ref
    match kind, ids:
        case RecordKind.CLUSTER | RecordKind.GENERATION, _:
            return "cluster"
        case RecordKind.DATABASE, (int(d),):
            return _database_name(snapshot, d)
        case RecordKind.POLICY, (int(d), int(p)):
            return _policy_name(snapshot, d, p)
        case RecordKind.GROUP, (int(d), int(p), _, g):
            return f"{_policy_name(snapshot, d, p)} group {g}"
        case RecordKind.SUBSCRIPTION, (int(d), int(p), name):
            return f"{_policy_name(snapshot, d, p)} {name}"
        case RecordKind.CUSTOM, (d, str(name)) if d == CLUSTER_SCOPE:
            return name
        case ((RecordKind.QUERY | RecordKind.CUSTOM | RecordKind.POLICY_NAME), (int(d), name)):
            return f"{_database_name(snapshot, d)} {name}"
        case RecordKind.GRANT, (int(d), int(u)):
            return f"{_user_name(snapshot, u)} on {_database_name(snapshot, d)}"
        case RecordKind.USER, (int(u),):
            return _user_name(snapshot, u)
        case ((RecordKind.NODE | RecordKind.LIVENESS), (int(n),)):
            return _node_name(snapshot, n)
        case ((RecordKind.PLAN | RecordKind.IMPORT), (i,)):
            return f"{kind} {i}"
        case RecordKind.PROGRESS, (_, _, s, int(n)):
            return f"shard {s} on {_node_name(snapshot, n)}"
        case _:
            return " ".join(str(part) for part in ids)


def _database_name(snapshot: Snapshot, database_id: int) -> str:
    table = snapshot.tables.databases.get(database_id)
    if table is None or table.info is None:
        return f"database {database_id}"
    return snapshot.decode(Database, table.info, database_id).name


def _policy_name(snapshot: Snapshot, database_id: int, policy_id: int) -> str:
    database = _database_name(snapshot, database_id)
    table = snapshot.tables.policy(database_id, policy_id)
    if table is None or table.info is None:
        return f"{database}.{policy_id}"
    return f"{database}.{snapshot.decode(RetentionPolicy, table.info, database_id, policy_id).name}"


def _user_name(snapshot: Snapshot, user_id: int) -> str:
    user = snapshot.user_by_id(user_id)
    return f"user {user_id}" if user is None else user.name


def _node_name(snapshot: Snapshot, node_id: int) -> str:
    node = snapshot.find_node(node_id)
    return f"n{node_id}" if node is None else f"n{node_id} {node.host}"
