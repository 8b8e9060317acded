"""The tables behind a `Snapshot`: all records of one revision, still encoded, indexed by id, name and time.

Records are decoded only when they are needed, and `DecodedRecordCache` keeps the recently used ones. A row is a plain
tuple of bytes and integers, because the garbage collector stops tracking such tuples. Measured with 100,000 objects, a
full collection takes 6 ms with tuples and 43 ms with ``__slots__`` classes.

Tables are immutable once a snapshot uses them. The next snapshot gets a changed copy, which shares everything that did
not change: the large tables are `PersistentMap`s, and unchanged databases and policies are the same objects. Only
`etcdmeta.cache.builder` fills and changes tables.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Hashable, Iterable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol, Self, TypeVar

from etcdmeta.model.custom_records import CustomUsage
from etcdmeta.model.entities import Record, ShardGroup
from etcdmeta.model.persistentmap import EMPTY_MAP, PersistentMap
from etcdmeta.model.plans import Move
from etcdmeta.model.routing import SeriesHashes
from etcdmeta.model.shard_index import GroupPatterns, ShardIndex
from etcdmeta.model.size_page import SizePage
from etcdmeta.model.states import StoredOwnerStatus
from etcdmeta.model.timeindex import TimeIndex

Row = tuple[bytes, int, int]
"""A stored record: value, mod revision, create revision."""

PolicyChildRow = tuple[bytes, int, int, int, int]
"""A stored record below a retention policy: value, mod revision, create revision, database id, policy id."""

ShardOwners = tuple[int, dict[int, StoredOwnerStatus]]
"""The owners of one shard: its id, and the status of each owner by node id."""


R = TypeVar("R", bound=Record)


class Decoder(Protocol):
    """Decodes rows into records. `etcdmeta.records.codec` implements it."""

    def key(self, kind: str, *ids: int | str) -> bytes:
        """The key of a record. `etcdmeta.records.keys.RecordKind` lists the kinds, and the ids that they need."""

    def record(self, model: type[R], row: Row | PolicyChildRow, ids: tuple[int | str, ...] = ()) -> R:
        """The record of a row. ``ids``: those in its key. The last ones may be missing if the value has them, too."""

    def moves(self, row: Row) -> tuple[Move, ...]:
        """A page of a plan's moves."""

    def size_page(self, row: Row) -> SizePage:
        """A page of a node's sizes."""

    def named_id(self, row: Row) -> int:
        """The id that a name refers to."""

    def group_placements(self, value: bytes) -> tuple[ShardOwners, ...]:
        """The owners of each shard, from an encoded shard group, without decoding all of it. Empty if it is deleted."""

    def keep_shards_of(self, value: bytes, node_id: int | None, status: bytes = b"") -> bytes:
        """An encoded shard group without most shards that have no owner on this node and with this stored status."""

    def keep_shards(self, value: bytes, shard_ids: Container[int]) -> bytes:
        """An encoded shard group without most shards that have other ids."""

    def count_owners(self, values: Iterable[bytes]) -> Mapping[int, int]:
        """How many shards each node owns in these encoded shard groups."""

    def group_patterns(self, value: bytes) -> GroupPatterns:
        """The pattern of each shard's owners, from an encoded shard group."""

    def part_of_group(self, row: PolicyChildRow, shard_ids: Collection[int]) -> ShardGroup:
        """A shard group with only these of its shards."""


_EMPTY: Mapping[Any, Any] = MappingProxyType({})


class _Table:
    """Base class of the tables below. Their defaults belong to the class, so they must be immutable."""

    def copy(self) -> Self:
        """A copy whose attributes may be replaced, which must not happen any more once a snapshot uses a table."""
        # Five times as fast as `copy.copy`, which would take a fifth of the time of applying a change.
        new = object.__new__(type(self))
        new.__dict__.update(self.__dict__)
        return new


class PolicyTable(_Table):
    """The records of one retention policy.

    ``info`` is None if the policy's own record does not exist. Then the policy and all its records are invisible.

    Shard groups are indexed by time:

    - ``serving``: the groups that accept points, with their effective ends. They do not overlap.
    - ``truncated``: the truncated groups, with their original ends.
    - ``deleted``: the groups that are marked as deleted and not removed yet.
    """

    info: Row | None = None
    subscriptions: Mapping[str, Row] = _EMPTY
    serving: TimeIndex = TimeIndex()
    truncated: TimeIndex = TimeIndex()
    deleted: TimeIndex = TimeIndex()

    @property
    def is_empty(self) -> bool:
        return self.info is None and not (self.subscriptions or self.serving or self.truncated or self.deleted)

    def live_group_ids(self) -> set[int]:
        return {group_id for index in (self.serving, self.truncated) for _, _, group_id in index}


class DatabaseTable(_Table):
    """The records of one database. If ``info`` is None, the database's own record does not exist and all are invisible.

    ``names`` has the policies by name.
    """

    info: Row | None = None
    names: Mapping[str, Row] = _EMPTY
    queries: Mapping[str, Row] = _EMPTY
    grants: Mapping[int, Row] = _EMPTY
    policies: Mapping[int, PolicyTable] = _EMPTY

    @property
    def is_empty(self) -> bool:
        return self.info is None and not (self.names or self.queries or self.grants or self.policies)


class GenerationRecord(NamedTuple):
    """The value and etcd's counters of the key ``state/generation``.

    A later read of the key is compared with it, to detect missed changes and a restored etcd (failure modes F4 and F9,
    schemas/README.md).
    """

    create_revision: int
    mod_revision: int
    version: int
    value: bytes


class Tables(_Table):
    """All records of one revision.

    - The tables named ``…_names`` have the records that reserve a name, by name. Each contains the id of its object.
    - ``shards``: the id of the shard group, by shard id.
    - ``plan_moves``: the pages of moves, by plan id and page number.
    - ``sizes``: the pages of reported sizes, by node id and page number.
    - ``size_pages``: the numbers of the pages in ``sizes``, by node id. A node without pages is left out.
    - ``progress``: the progress of copies, by shard id and node id.
    - ``live_node_ids``: the keys of ``liveness``, in ascending order.
    - ``probing_node_ids``: those of them whose record has a `ProbeReport`.
    - ``unreached_by``: by node id, the other nodes whose records say that they cannot reach it, in ascending order.
    - ``policies_with_selector``: the ids of database and policy, for each policy record that has a node selector,
      also one for old groups.
    - ``custom``: the custom records, by database id and name. They are not in ``databases``, so that what was computed
      from that table stays valid when they change.

    ``unreadable`` has the keys of quarantined records, relative to the cluster's prefix, and why each could not be
    decoded. Their rows are in ``others``, together with keys that only a newer version knows.
    """

    cluster: Row | None = None
    generation: GenerationRecord | None = None
    database_names: PersistentMap[str, Row] = EMPTY_MAP
    user_names: PersistentMap[str, Row] = EMPTY_MAP
    host_names: PersistentMap[str, Row] = EMPTY_MAP
    identity_names: PersistentMap[str, Row] = EMPTY_MAP
    nodes: PersistentMap[int, Row] = EMPTY_MAP
    users: PersistentMap[int, Row] = EMPTY_MAP
    databases: PersistentMap[int, DatabaseTable] = EMPTY_MAP
    groups: PersistentMap[int, PolicyChildRow] = EMPTY_MAP
    shards: PersistentMap[int, int] = EMPTY_MAP
    plans: PersistentMap[int, Row] = EMPTY_MAP
    plan_moves: PersistentMap[tuple[int, int], Row] = EMPTY_MAP
    imports: PersistentMap[int, Row] = EMPTY_MAP
    liveness: PersistentMap[int, Row] = EMPTY_MAP
    live_node_ids: tuple[int, ...] = ()
    probing_node_ids: tuple[int, ...] = ()
    unreached_by: PersistentMap[int, tuple[int, ...]] = EMPTY_MAP
    progress: PersistentMap[tuple[int, int], PolicyChildRow] = EMPTY_MAP
    others: PersistentMap[bytes, Row] = EMPTY_MAP
    unreadable: Mapping[bytes, str] = _EMPTY
    file_reports: PersistentMap[int, Row] = EMPTY_MAP
    verifications: PersistentMap[int, Row] = EMPTY_MAP
    leftovers: PersistentMap[int, Row] = EMPTY_MAP
    sizes: PersistentMap[tuple[int, int], Row] = EMPTY_MAP
    size_pages: PersistentMap[int, tuple[int, ...]] = EMPTY_MAP
    custom: PersistentMap[int, PersistentMap[str, Row]] = EMPTY_MAP
    custom_usage: CustomUsage = CustomUsage()
    jobs: PersistentMap[str, Row] = EMPTY_MAP
    starts: PersistentMap[int, Row] = EMPTY_MAP
    drops: PersistentMap[int, Row] = EMPTY_MAP
    seen_drops: PersistentMap[int, Row] = EMPTY_MAP
    policies_with_selector: PersistentMap[tuple[int, int], bool] = EMPTY_MAP

    def policy(self, database_id: int, policy_id: int) -> PolicyTable | None:
        """The table of a retention policy. None if the record of the policy or of its database does not exist."""
        database = self.databases.get(database_id)
        if database is None or database.info is None:
            return None
        policy = database.policies.get(policy_id)
        return policy if policy is not None and policy.info is not None else None


T = TypeVar("T")


class DecodedRecordCache:
    """A bounded cache of decoded records, shared by all snapshots of a store.

    A decoded shard group needs 5.4 KB and 15 µs, its encoded row 0.25 KB, so keeping 100,000 groups decoded would need
    540 MB. The cache holds at most twice ``limit`` records. It has two dicts: when the current one is full, it becomes
    the previous one, and records that are used again move back.

    An entry is valid only for the row object that it was decoded from. Revisions would not suffice: after a restore of
    etcd, the same revision can have another value.

    Any thread may use the cache. Each step is one dict operation, and at worst a record is decoded twice.
    """

    __slots__ = ("_current", "_limit", "_previous", "series_hashes", "shard_index")

    def __init__(self, limit: int = 4096) -> None:
        self.series_hashes = SeriesHashes()
        """For routing points. They are here because they outlive a snapshot, too."""
        self.shard_index = ShardIndex()
        """That of the snapshot that needed one last."""
        self._limit = limit
        self._current: dict[Hashable, tuple[Any, Any]] = {}
        self._previous: dict[Hashable, tuple[Any, Any]] = {}

    def get(self, key: Hashable, row: Any, decode: Callable[..., T], *arguments: Any) -> T:
        """The decoded record of ``row``: from the cache, or from ``decode(*arguments)``."""
        entry = self._current.get(key)
        if entry is not None and entry[0] is row:
            record: T = entry[1]
            return record
        entry = self._previous.get(key)
        record = entry[1] if entry is not None and entry[0] is row else decode(*arguments)
        if len(self._current) >= self._limit:
            self._previous, self._current = self._current, {}
        self._current[key] = (row, record)
        return record
