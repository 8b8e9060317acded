"""`Snapshot`: all metadata of a cluster at one revision, immutable.

::

    snapshot.database("metrics").policies()
    snapshot.policy("metrics", "autogen").group_at(time)
    snapshot.shard(7).owners

Any thread may read a snapshot without locking. Shard groups are found by time, and shards by id, without a scan.
Records are decoded when they are needed, and so is each shard of a large group.

Lists of databases, policies, queries, subscriptions and users are in order of creation. A record is invisible if its
parent no longer exists, for example a shard group of a dropped policy (invariant I2, schemas/README.md).

Methods named ``find_…`` return None if the object does not exist; others raise `NotFound`. If a record exists but
cannot be decoded, look-ups by name and those that raise `NotFound` raise `RecordUnreadable` instead, since neither
answer would be correct.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from itertools import chain, islice
from operator import itemgetter
from typing import Any, NamedTuple, TypeVar, cast

from etcdmeta.errors import (
    DatabaseNotFound,
    GroupNotFound,
    ImportNotFound,
    InvalidInput,
    NodeNotFound,
    PlanNotFound,
    PolicyNotFound,
    QueryNotFound,
    RecordNotFound,
    RecordUnreadable,
    ShardNotFound,
    SubscriptionNotFound,
    UserNotFound,
)
from etcdmeta.model.capabilities import Impairment, NodeCapabilities, derive_capabilities, impairment_of
from etcdmeta.model.custom_records import CLUSTER_SCOPE, CustomRecord, describe_record
from etcdmeta.model.durations import Duration
from etcdmeta.model.entities import (
    ClusterRecord,
    ContinuousQuery,
    CopyProgress,
    Database,
    DiskUsage,
    Grant,
    Import,
    Liveness,
    Node,
    NodeLoad,
    Record,
    RetentionPolicy,
    Shard,
    ShardGroup,
    ShardOwner,
    StorageProblem,
    StorageProblemKind,
    Subscription,
    User,
)
from etcdmeta.model.files_after_restore_record import FileReport
from etcdmeta.model.jobs import JobRecord
from etcdmeta.model.leftover_files_record import Leftovers
from etcdmeta.model.names import format_policy, is_same_address, quote_name
from etcdmeta.model.owner_counts import OwnerCounts, PolicyKey
from etcdmeta.model.persistentmap import EMPTY_MAP
from etcdmeta.model.plans import MOVES_PER_PAGE, Move, MovePlan
from etcdmeta.model.retention import group_window
from etcdmeta.model.routing import AnySeries, MissingGroup, Point, Route, TimedPoint, to_series_hash, to_series_hashes
from etcdmeta.model.shard_index import ShardIndex, ShardsByPattern
from etcdmeta.model.size_page import CopySize, SizePage
from etcdmeta.model.size_record import page_of
from etcdmeta.model.size_totals import DataSize, SizeSums, SizeTotal, add_up_sizes
from etcdmeta.model.starts_record import NodeStarts
from etcdmeta.model.states import SERVING_STATUSES, AnyOwnerStatus, NodeState, OwnerStatus, Privilege
from etcdmeta.model.tables import (
    DatabaseTable,
    DecodedRecordCache,
    Decoder,
    GenerationRecord,
    PolicyChildRow,
    PolicyTable,
    Row,
    Tables,
)
from etcdmeta.model.timeindex import Span, TimeRange
from etcdmeta.model.times import MAX_TIME, AnyTime, to_time
from etcdmeta.model.unreachable import find_beginning, is_unreachable
from etcdmeta.model.verification_record import Verification
from etcdmeta.quoting import quote_arguments

P = TypeVar("P", bound=TimedPoint)
R = TypeVar("R", bound=Record)
T = TypeVar("T")


class Position(NamedTuple):
    """Identifies a snapshot in the history of a cluster. Revisions are comparable only within the same epoch."""

    epoch: int
    revision: int


class Snapshot:
    """All metadata at one revision. The module's docstring has an overview.

    ``restores`` counts the restores of etcd that this process noticed and that were not accepted yet. It is part of the
    epoch, so that positions from before a restore are not comparable with later ones.
    """

    __slots__ = (
        "_by_file_reports",
        "_by_group_sizes",
        "_by_sizes",
        "_cache",
        "_capabilities",
        "_cluster",
        "_derived",
        "_live",
        "cached_owner_counts",
        "decoder",
        "restores",
        "revision",
        "tables",
    )

    def __init__(
        self,
        tables: Tables,
        revision: int,
        decoder: Decoder,
        *,
        cache: DecodedRecordCache | None = None,
        restores: int = 0,
    ) -> None:
        """Snapshots are created by `etcdmeta.cache`."""
        self.tables = tables
        self.revision = revision
        self.decoder = decoder
        self.restores = restores
        self._cache = DecodedRecordCache() if cache is None else cache
        self._cluster: ClusterRecord | None = None
        self._live: dict[int, bool | None] = {}
        self._capabilities: dict[int, NodeCapabilities] = {}
        self._by_sizes: dict[Hashable, Any] = {}
        """The results of `derive_from_sizes`."""
        self._by_file_reports: dict[Hashable, Any] = {}
        self._derived: dict[Hashable, Any] = {}
        self._by_group_sizes: dict[Hashable, Any] = {}
        """By the function, and by the stored value of the group, which contains its id."""
        self.cached_owner_counts: OwnerCounts | None = None
        """The result of `owner_counts` if it is already known."""

    def __repr__(self) -> str:
        return f"<Snapshot generation {self.generation} revision {self.revision}>"

    def with_tables(self, tables: Tables, revision: int, owner_counts: OwnerCounts | None = None) -> Snapshot:
        """The snapshot that follows this one in the same history. It shares the decoder and the cache."""
        new = Snapshot(tables, revision, self.decoder, cache=self._cache, restores=self.restores)
        new.cached_owner_counts = owner_counts
        old = self.tables
        if tables.groups is old.groups and tables.sizes is old.sizes and tables.databases is old.databases:
            new._by_sizes = self._by_sizes
        if tables.file_reports is old.file_reports and tables.nodes is old.nodes and tables.cluster is old.cluster:
            new._by_file_reports = self._by_file_reports
        # Each change of a group leaves an outdated entry, so the entries are given up when they outnumber the groups.
        if tables.sizes is old.sizes and len(self._by_group_sizes) <= 4 * len(tables.groups):
            new._by_group_sizes = self._by_group_sizes
        return new

    # --- The cluster

    @property
    def cluster(self) -> ClusterRecord | None:
        """The cluster record. None if there is no cluster yet."""
        if self._cluster is None and (row := self.tables.cluster) is not None:  # a commit asks a dozen times
            self._cluster = self.decode(ClusterRecord, row)
        return self._cluster

    @property
    def generation_record(self) -> GenerationRecord | None:
        return self.tables.generation

    @property
    def generation(self) -> int:
        """The number of commits so far, without gaps. It corresponds to InfluxDB's Index."""
        record, cluster = self.tables.generation, self.cluster
        return (cluster.generation_base if cluster else 0) + (record.version if record else 0)

    @property
    def position(self) -> Position:
        cluster = self.cluster
        return Position(((cluster.epoch if cluster else 0) + self.restores) % 2**64, self.revision)

    @property
    def has_unaccepted_restore(self) -> bool:
        """Whether these are the data of a restored etcd that no operator has accepted yet.

        This process or its agent has noticed the restore, or it is announced in the cluster record.
        """
        cluster = self.cluster
        return cluster is not None and (self.restores > 0 or cluster.announced_restore is not None)

    @property
    def unreadable(self) -> Mapping[bytes, str]:
        """The quarantined records: key relative to the cluster's prefix → why it could not be decoded."""
        return self.tables.unreadable

    # --- Databases and retention policies

    def databases(self) -> tuple[DatabaseView, ...]:
        views = [DatabaseView(self, d, t) for d, t in self.tables.databases.items() if t.info is not None]
        return tuple(sorted(views, key=lambda view: (view.create_revision, view.id)))

    def database(self, name: str) -> DatabaseView:
        """Raises `DatabaseNotFound`."""
        view = self.find_database(name)
        if view is None:
            raise DatabaseNotFound(
                f"there is no database {name!r}", value=name, remedy="`etcdmeta db list` shows the databases"
            )
        return view

    def find_database(self, name: str) -> DatabaseView | None:
        names = self.tables.database_names
        return self.find_named(names, name, self._find_database_by_id, f"database {name!r}", "database")

    def database_by_id(self, database_id: int) -> DatabaseView:
        """Raises `DatabaseNotFound`."""
        view = self._find_database_by_id(database_id)
        if view is None:
            self.require_readable(f"database id {database_id}", "database", database_id)
            raise DatabaseNotFound(f"there is no database with id {database_id}", value=database_id)
        return view

    def _find_database_by_id(self, database_id: int) -> DatabaseView | None:
        table = self.tables.databases.get(database_id)
        return None if table is None or table.info is None else DatabaseView(self, database_id, table)

    def policy_of(self, group: ShardGroup) -> PolicyView:
        """The retention policy of a shard group. Raises `DatabaseNotFound`, `PolicyNotFound`."""
        return self.database_by_id(group.database_id).policy_by_id(group.policy_id)

    def policy(self, database: str, policy: str = "") -> PolicyView:
        """A retention policy by name; without a name, the default policy of the database.

        Raises `DatabaseNotFound`, `PolicyNotFound`.
        """
        view = self.database(database)
        if policy:
            return view.policy(policy)
        default = view.default_policy
        if default is None:
            default_id = view.record.default_policy_id
            self.require_readable(f"the default policy of {database!r}", "policy", view.id, default_id)
            names = [quote_arguments(format_policy(database, other.name)) for other in view.policies()]
            raise PolicyNotFound(
                f"database {database!r} has no default policy",
                value=database,
                remedy=f"name the policy, or set a default with `etcdmeta rp set-default {names[0]}`"
                if names
                else "create a policy; `etcdmeta rp create --help` shows how",
            )
        return default

    def policies_with_max_size(self) -> Iterator[PolicyView]:
        """The policies of all databases that have a `PolicyView.max_size`."""
        return (policy for database in self.databases() for policy in database.policies() if policy.max_size)

    def policies_with_node_selector(self) -> Iterator[PolicyView]:
        """The policies of all databases that have a `PolicyView.node_selector` or a `PolicyView.move_to`."""
        for database_id, policy_id in sorted(self.tables.policies_with_selector):
            if self.tables.policy(database_id, policy_id) is not None:
                yield self.database_by_id(database_id).policy_by_id(policy_id)

    def policies_with_tiering(self) -> Iterator[PolicyView]:
        """The policies of all databases whose old shards move to other nodes; see `PolicyView.move_after`."""
        return (policy for policy in self.policies_with_node_selector() if policy.record.has_tiering)

    # --- Custom records

    def records(self, database: str = "") -> tuple[CustomRecord, ...]:
        """The custom records of a database, or those of the cluster itself, by name. Raises `DatabaseNotFound`."""
        scope = self._scope_of(database)
        rows = sorted(self.tables.custom.get(scope, EMPTY_MAP).items())
        # Not through the cache: so many would push the shard groups out of it.
        return tuple(self.decoder.record(CustomRecord, row, (scope, name)) for name, row in rows)

    def record(self, name: str, database: str = "") -> CustomRecord:
        """A custom record of a database, or of the cluster. Raises `RecordNotFound`, `DatabaseNotFound`."""
        record = self.find_record(name, database)
        if record is None:
            raise RecordNotFound(
                f"there is no {describe_record(name, database)}",
                value=name,
                remedy="`etcdmeta record list` shows the records",
            )
        return record

    def find_record(self, name: str, database: str = "") -> CustomRecord | None:
        """Like `record`, but None if the record does not exist. Raises `DatabaseNotFound`."""
        scope = self._scope_of(database)
        row = self.tables.custom.get(scope, EMPTY_MAP).get(name)
        if row is None:
            self.require_readable(describe_record(name, database), "custom record", scope, name)
            return None
        return self.decode(CustomRecord, row, scope, name)

    def _scope_of(self, database: str) -> int:
        if not database:
            return CLUSTER_SCOPE
        # A name is written and deleted together with its database, so the slower view is needed only for its error.
        row = self.tables.database_names.get(database)
        return self.database(database).id if row is None else self.decoder.named_id(row)

    # --- Routing points

    def route(
        self,
        database: str,
        policy: str,
        time: AnyTime,
        measurement: str | None = None,
        tags: Mapping[str, str] | None = None,
        *,
        series: AnySeries | None = None,
    ) -> Route | MissingGroup:
        """The shard of a point and the owners that can take it, or the shard group that must be created first.

        ``policy``: empty for the default policy. Give ``measurement`` and ``tags``, or ``series``: exactly what
        `series_key` or `point_hash` returns for them. Another spelling of the key can lead to another shard.

        Raises `DatabaseNotFound`, `PolicyNotFound`, `InvalidTime`, `PointsRefused`, `InvalidInput`.
        """
        view, at = self.policy(database, policy), to_time(time)
        if series is None and measurement is not None and tags is not None:
            series_hash = self._cache.series_hashes.find(measurement, tags)
        elif series is not None and measurement is None and tags is None:
            series_hash = to_series_hash(series)
        else:
            raise InvalidInput(
                f"a point cannot be routed by measurement {measurement!r}, tags {tags!r} and series {series!r}",
                rule="a point has either a measurement and tags, or a series",
                remedy="pass both measurement and tags, which may be {}, or only series",
            )
        group = view.group_at(at)
        if group is None:
            return MissingGroup(database, view.name, at)
        return self._route_to(group, group.shard_for(series_hash))

    def route_all(
        self, database: str, policy: str, points: Iterable[P], *, series: Callable[[P], AnySeries] | None = None
    ) -> list[tuple[Route | MissingGroup, list[P]]]:
        """Like `route` for many points: returns each shard, and each missing group, with its points in their order.

        A point is any object with ``time`` (nanoseconds since 1970), ``measurement`` and ``tags``. With ``series``, a
        function that returns a point's series key or its hash as for `route`, a point needs only ``time``.

        The points of a missing group are those of one gap between the groups. If the policy has a shard size, the new
        group may cover only a part of that gap, so route the points again until no group is missing.
        """
        view, points = self.policy(database, policy), list(points)
        hashes = self._hash_points(points, series)
        by_group: dict[int, defaultdict[int, list[P]]] = {}
        missing: defaultdict[TimeRange, list[P]] = defaultdict(list)
        gap = TimeRange(0, 0)
        # The group of the previous point. Nearly all points of a batch are in the same one.
        start, end, shard_count = 0, 0, 0
        by_shard: dict[int, list[P]] = {}
        for point, series_hash in zip(points, hashes, strict=True):
            if not start <= point.time < end:
                group = view.group_at(point.time)
                if group is None:
                    gap = gap if gap.start <= point.time < gap.end else view.find_gap(point.time)
                    missing[gap].append(point)
                    continue
                start, end, shard_count = group.start, group.effective_end, group.shard_count
                by_shard = by_group.setdefault(group.id, defaultdict(list))
            by_shard[series_hash % shard_count].append(point)
        routed = [
            (self._route_to(group, group.shard_for(index)), by_group[group.id][index])
            for group in map(self.group, by_group)
            for index in sorted(by_group[group.id])
        ]
        return [*routed, *((MissingGroup(database, view.name, batch[0].time), batch) for batch in missing.values())]

    def _hash_points(self, points: list[P], series: Callable[[P], AnySeries] | None) -> Iterable[int]:
        if series is None:
            return self._cache.series_hashes.find_all(cast("list[Point]", points))
        if not callable(series):
            raise InvalidInput(
                f"invalid value for series: {series!r}",
                value=series,
                rule="it is a function that returns the series key or the hash of a point",
                remedy="for example series=lambda point: point.key",
            )
        # map would take a StopIteration from the program's function for the end of the points.
        return to_series_hashes([series(point) for point in points])

    def _route_to(self, group: ShardGroup, shard: Shard) -> Route:
        owners = [owner for owner in shard.owners if owner.takes_writes and self.is_live(owner.node_id) is not False]
        return Route(group, shard, tuple(owners))

    # --- Shard groups, shards and their owners

    def groups(self, *, include_deleted: bool = False) -> Iterator[ShardGroup]:
        """The shard groups of all policies."""
        for database in self.databases():
            for policy in database.policies():
                yield from policy.groups(include_deleted=include_deleted)

    def group(self, group_id: int) -> ShardGroup:
        """A shard group by id. A deleted one is found until it is removed. Raises `GroupNotFound`."""
        group = self.find_group(group_id)
        if group is None:
            raise GroupNotFound(
                f"there is no shard group {group_id}",
                value=group_id,
                remedy="`etcdmeta group list --all` shows the shard groups",
            )
        return group

    def find_group(self, group_id: int) -> ShardGroup | None:
        row = self.tables.groups.get(group_id)
        return None if row is None or self.tables.policy(row[3], row[4]) is None else self.decode_group(row)

    def group_of_shard(self, shard_id: int) -> ShardGroup:
        """Raises `ShardNotFound`."""
        return self.decode_group(self.row_of_shard(shard_id))

    def find_group_of_shard(self, shard_id: int) -> ShardGroup | None:
        group_id = self.tables.shards.get(shard_id)
        return None if group_id is None else self.find_group(group_id)

    def shard(self, shard_id: int) -> Shard:
        """Raises `ShardNotFound`."""
        shard = self.group_of_shard(shard_id).shard(shard_id)
        if shard is None:
            raise ShardNotFound(f"there is no shard {shard_id}", value=shard_id)
        return shard

    def find_shard(self, shard_id: int) -> Shard | None:
        group = self.find_group_of_shard(shard_id)
        return None if group is None else group.shard(shard_id)

    def shards_of(
        self, node_id: int | None, status: AnyOwnerStatus | None = None
    ) -> Iterator[tuple[ShardGroup, Shard, ShardOwner]]:
        """All shards that a node owns, except in deleted groups. None: those of all nodes.

        With ``status``, only where the owner has this status. This scans all shard groups, but decodes only the shards
        with such an owner.
        """
        for row in self.tables.groups.values():
            if shard_ids := self.find_owned_shards(row, node_id, status):
                yield from self._decode_owners(row, shard_ids, node_id, status)

    def find_owned_shards(self, row: PolicyChildRow, node_id: int | None, status: str | None = None) -> list[int]:
        """The ids of the shards of one stored group that have an owner as in `shards_of`. This builds no models."""
        stored_status = b"" if status is None or status == OwnerStatus.ACTIVE else status.encode()
        value = row[0]
        if stored_status not in value:
            return []
        if node_id is not None or stored_status:
            value = self.decoder.keep_shards_of(value, node_id, stored_status)
        return [
            shard_id
            for shard_id, statuses in self.decoder.group_placements(value)
            if any(node_id in (None, owner_id) and status in (None, has) for owner_id, has in statuses.items())
        ]

    def _decode_owners(
        self, row: PolicyChildRow, shard_ids: Iterable[int], node_id: int | None, status: str | None
    ) -> Iterator[tuple[ShardGroup, Shard, ShardOwner]]:
        if self.tables.policy(row[3], row[4]) is None:
            return
        group = self.decode_group(row)
        for shard in filter(None, map(group.shard, shard_ids)):
            for owner in shard.owners:
                if node_id in (None, owner.node_id) and status in (None, owner.status):
                    yield group, shard, owner

    def shard_index(self) -> ShardIndex:
        """All shards by the pattern of their owners.

        The first call scans all shard groups. Other snapshots of the same store then decode only those that differ.
        """
        index = self._cache.shard_index.updated(self.tables.groups, self.decoder.group_patterns)
        self._cache.shard_index = index
        return index

    def owner_counts(self) -> Mapping[int, int]:
        """How many shards each node owns, with any status. A node without shards is left out.

        Deleted groups and those of dropped policies do not count. New shards are placed by these numbers. The first
        call scans all shard groups. From then on, every following snapshot updates the numbers.
        """
        return self._count_owners().total

    def owner_counts_by_policy(self) -> Mapping[PolicyKey, Mapping[int, int]]:
        """The `owner_counts` of each policy that has owners, by the ids of its database and of itself."""
        return self._count_owners().by_policy

    def _count_owners(self) -> OwnerCounts:
        if self.cached_owner_counts is None:
            self.cached_owner_counts = OwnerCounts.of(self.tables, self.decoder)
        return self.cached_owner_counts

    # --- Nodes

    def nodes(self, *, include_removed: bool = False) -> tuple[Node, ...]:
        """The nodes in order of id, which is the order in which they joined."""
        key = ("nodes", include_removed)
        return self._cache.get(key, self.tables.nodes, self._list_nodes, include_removed)

    def _list_nodes(self, include_removed: bool) -> tuple[Node, ...]:
        found = [self.decode(Node, row, node_id) for node_id, row in self.tables.nodes.items()]
        return tuple(sorted((n for n in found if include_removed or n.state != NodeState.REMOVED), key=lambda n: n.id))

    def node(self, which: int | str) -> Node:
        """A node by id (``3``, ``"3"``, ``"n3"``) or by its address. Raises `NodeNotFound`."""
        node_id = which if isinstance(which, int) else None
        node = None if isinstance(which, int) else self.node_by_host(which)
        if node is None and isinstance(which, str):
            digits = which.removeprefix("n")
            node_id = int(digits) if digits.isascii() and digits.isdigit() and len(digits) < 100 else None
        if node is None and node_id is not None:
            node = self._find_readable_node(node_id)
        if node is None:
            raise NodeNotFound(
                f"there is no node {which!r}",
                value=which,
                rule="a node is identified by its id or its address",
                remedy="`etcdmeta node list` shows the nodes",
            )
        return node

    def find_node(self, node_id: int) -> Node | None:
        """A node by id. A removed node is also found. None if its record cannot be decoded."""
        row = self.tables.nodes.get(node_id)
        return None if row is None else self.decode(Node, row, node_id)

    def node_by_host(self, host: str) -> Node | None:
        """The node with this address in any spelling, or None. Of several such nodes, the one with this spelling."""
        names = self.tables.host_names
        row = names.get(host)
        if row is None:
            row = names.get(min((name for name in names if is_same_address(name, host)), default=host))
        if row is None:
            self.require_readable(f"the node at {host}", "host name", host)
            return None
        return self._find_readable_node(self.decoder.named_id(row))

    def _find_readable_node(self, node_id: int) -> Node | None:
        node = self.find_node(node_id)
        if node is None and node_id < 2**64:
            self.require_readable(f"node {node_id}", "node", node_id)
        return node

    def is_live(self, node_id: int) -> bool | None:
        """Whether the node is live. None if it never reported its liveness.

        A removed or unknown node is not live, even if a process still reports for it. Neither is one whose agent
        reports that its database is down; see `database_problem`.
        """
        if node_id not in self._live:  # routing asks for each point
            self._live[node_id] = self._find_live(node_id)
        return self._live[node_id]

    def _find_live(self, node_id: int) -> bool | None:
        node = self.find_node(node_id)
        if node is None or node.state == NodeState.REMOVED:
            return False
        if node_id in self.tables.liveness:
            return not self.database_problem(node_id)
        return False if node.reports_liveness else None

    def capabilities(self, node_id: int) -> NodeCapabilities:
        """What the node can do now, and if not, why. A removed or unknown node is down."""
        if node_id not in self._capabilities:
            node = self.find_node(node_id)
            is_joined = node is not None and node.takes_shards
            self._capabilities[node_id] = derive_capabilities(self._find_impairments(node_id), is_joined=is_joined)
        return self._capabilities[node_id]

    def _find_impairments(self, node_id: int) -> Iterator[Impairment]:
        if self.is_live(node_id) is False:
            yield Impairment.DATABASE_DOWN if self.database_problem(node_id) else Impairment.DOWN
        elif is_unreachable(self._find_reporters(node_id), len(self.tables.live_node_ids)):
            yield Impairment.UNREACHABLE
        yield from map(impairment_of, self.storage_problems(node_id))

    def impaired_nodes(self) -> list[int]:
        """The ids of the nodes that half work: they are up, and have an impairment."""
        return [node.id for node in self.nodes() if self.capabilities(node.id).impairment]

    def unreached_by(self, node_id: int) -> tuple[int, ...]:
        """The ids of the nodes that report that they cannot reach this one. `capabilities` has the verdict."""
        return self.tables.unreached_by.get(node_id, ())

    def _find_reporters(self, node_id: int) -> list[Liveness]:
        return list(filter(None, map(self.liveness, self.unreached_by(node_id))))

    def absent_since(self, node_id: int) -> int | None:
        """Since when the node is down or unreachable, in nanoseconds. None if it is neither, or if that is unknown."""
        if not self.capabilities(node_id).is_unreachable:
            return self.down_since(node_id)
        liveness = self.liveness(node_id)
        return max(find_beginning(self._find_reporters(node_id)), liveness.since if liveness else 0) or None

    def database_problem(self, node_id: int) -> str:
        """Why the node's database is down although its agent runs. Empty in all other cases."""
        liveness = self.liveness(node_id)
        return "" if liveness is None else liveness.database_problem

    def storage_problems(self, node_id: int) -> tuple[StorageProblem, ...]:
        """What a node reports about its storage, the worst first. It stays live. Empty if its agent does not run."""
        liveness = self.liveness(node_id)
        return () if liveness is None else liveness.storage_problems

    def storage_problem(self, node_id: int, kind: StorageProblemKind | None = None) -> StorageProblem | None:
        """The node's storage problem of this kind, or its worst one. None if it reports none."""
        return next((found for found in self.storage_problems(node_id) if kind in (None, found.kind)), None)

    def storage_hangs(self, node_id: int) -> bool:
        """Whether the node reports that its storage hangs."""
        return self.storage_problem(node_id, StorageProblemKind.HANGS) is not None

    def all_storage_problems(self) -> dict[int, tuple[StorageProblem, ...]]:
        """The `storage_problems` of each node that has any, ordered by node id."""
        return {node.id: found for node in self.nodes() if (found := self.storage_problems(node.id))}

    def disk_usage(self, node_id: int) -> DiskUsage | None:
        """How full the disk with a node's shards is. None if its agent does not run, or does not know."""
        liveness = self.liveness(node_id)
        if liveness is None or liveness.disk is None or not liveness.disk.total_bytes:
            return None
        return liveness.disk

    def node_load(self, node_id: int) -> NodeLoad | None:
        """The node's recent rates of points and refusals. None if it is down, or does not report them."""
        liveness = self.liveness(node_id)
        return liveness.load if liveness is not None and self.is_live(node_id) else None

    def down_since(self, node_id: int) -> int | None:
        """Since when the node or its database is down, in nanoseconds. None if it is live, or if that is unknown."""
        node, liveness = self.find_node(node_id), self.liveness(node_id)
        if node is None or self.is_live(node_id):
            return None
        return (node.down_since if liveness is None else liveness.database_down_since) or None

    def down_databases(self) -> tuple[Liveness, ...]:
        """The reports of all agents whose database is down, ordered by node id."""
        reports = (self.liveness(node.id) for node in self.nodes())
        return tuple(report for report in reports if report is not None and report.database_problem)

    def liveness(self, node_id: int) -> Liveness | None:
        """The liveness record of a node. None if its agent does not run."""
        row = self.tables.liveness.get(node_id)
        return None if row is None else self.decode(Liveness, row, node_id)

    def progress(self, shard_id: int, node_id: int) -> CopyProgress | None:
        """The progress of copying a shard to a node. None if it is unknown."""
        row = self.tables.progress.get((shard_id, node_id))
        return None if row is None else self.decode(CopyProgress, row, row[3], row[4], shard_id, node_id)

    # --- Users

    def users(self) -> tuple[User, ...]:
        found = [self.decode(User, row, user_id) for user_id, row in self.tables.users.items()]
        return tuple(sorted(found, key=lambda user: (user.create_revision, user.id)))

    def user(self, name: str) -> User:
        """Raises `UserNotFound`."""
        user = self.find_user(name)
        if user is None:
            raise UserNotFound(f"there is no user {name!r}", value=name, remedy="`etcdmeta user list` shows the users")
        return user

    def find_user(self, name: str) -> User | None:
        return self.find_named(self.tables.user_names, name, self.user_by_id, f"user {name!r}", "user")

    def user_by_id(self, user_id: int) -> User | None:
        row = self.tables.users.get(user_id)
        return None if row is None else self.decode(User, row, user_id)

    def privileges(self, user: User) -> dict[str, Privilege | str]:
        """The user's privileges by database name. An admin needs none."""
        return {
            database.name: grant.privilege
            for database in self.databases()
            if (grant := database.grant(user.id)) is not None
        }

    def allows(self, user: str | User, privilege: Privilege, database: str) -> bool:
        """Whether the user has this privilege on the database. As in InfluxDB, an admin has all privileges.

        False if the user or the database does not exist. A `User` object is looked up again by id, so a user who was
        dropped in the meantime has no privileges.
        """
        known = self.find_user(user) if isinstance(user, str) else self.user_by_id(user.id)
        if known is None:
            return False
        if known.admin:
            return True
        view = self.find_database(database)
        grant = None if view is None else view.grant(known.id)
        return grant is not None and isinstance(grant.privilege, Privilege) and grant.privilege.allows(privilege)

    # --- Plans

    def plans(self) -> tuple[MovePlan, ...]:
        """All plans in order of creation. The records of ended plans are kept for some time."""
        return tuple(self.decode(MovePlan, row, plan_id) for plan_id, row in sorted(self.tables.plans.items()))

    def plan(self, plan_id: int) -> MovePlan:
        """Raises `PlanNotFound`."""
        plan = self.find_plan(plan_id)
        if plan is None:
            self.require_readable(f"plan {plan_id}", "plan", plan_id)
            raise PlanNotFound(
                f"there is no plan {plan_id}", value=plan_id, remedy="`etcdmeta plan list` shows the plans"
            )
        return plan

    def find_plan(self, plan_id: int) -> MovePlan | None:
        """A plan by id. None also if its record cannot be decoded."""
        row = self.tables.plans.get(plan_id)
        return None if row is None else self.decode(MovePlan, row, plan_id)

    def plan_moves(self, plan_id: int) -> tuple[Move, ...]:
        """All moves of a plan, in order of their numbers. Raises `PlanNotFound`.

        While the plan is drafting, only a part of them is stored.
        """
        moves: list[Move] = []
        for page in range(self.plan(plan_id).pages):
            page_moves = self._find_moves_page(plan_id, page)
            if page_moves is None:
                break
            moves += page_moves
        return tuple(moves)

    def find_move(self, plan_id: int, number: int) -> Move | None:
        """One move of a plan by number, counted from 0. None if there is no such number. Raises `PlanNotFound`."""
        page, index = divmod(number, MOVES_PER_PAGE)
        if not 0 <= number < self.plan(plan_id).moves:
            return None
        page_moves = self._find_moves_page(plan_id, page)
        return page_moves[index] if page_moves is not None and index < len(page_moves) else None

    def _find_moves_page(self, plan_id: int, page: int) -> tuple[Move, ...] | None:
        row = self.tables.plan_moves.get((plan_id, page))
        if row is None:
            self.require_readable(f"page {page} of plan {plan_id}", "moves", plan_id, page)
            return None
        return self._cache.get(("moves", plan_id, page), row, self.decoder.moves, row)

    # --- After a restore

    @property
    def is_held(self) -> bool:
        """Whether plans, repair and retention wait for an operator to release the cluster."""
        return self.cluster is not None and self.cluster.held

    def file_report(self, node_id: int) -> FileReport | None:
        """What the node has reported about its files since the last restore. See `files_after_restore_rules`."""
        row = self.tables.file_reports.get(node_id)
        report = None if row is None else self.decode(FileReport, row, node_id)
        return report if report and self.cluster and report.epoch == self.cluster.epoch else None

    def derive(self, compute: Callable[[Snapshot], T]) -> T:
        """The result of ``compute``, which this snapshot keeps."""
        if compute not in self._derived:
            self._derived[compute] = compute(self)
        result: T = self._derived[compute]
        return result

    def derive_from_file_reports(self, compute: Callable[[Snapshot], T]) -> T:
        """The result of ``compute``, which following snapshots keep until a report, a node or the cluster changes."""
        if compute not in self._by_file_reports:
            self._by_file_reports[compute] = compute(self)
        result: T = self._by_file_reports[compute]
        return result

    def verification(self, node_id: int) -> Verification | None:
        """What the node has compared with other owners. None if its database cannot do that."""
        row = self.tables.verifications.get(node_id)
        return None if row is None else self.decode(Verification, row, node_id)

    def node_starts(self, node_id: int) -> NodeStarts | None:
        """The node's count of starts, and its copies in doubt. None if it has reported neither."""
        row = self.tables.starts.get(node_id)
        return None if row is None else self.decode(NodeStarts, row, node_id)

    def leftovers(self, node_id: int) -> Leftovers | None:
        """The node's files of shards that it no longer owns. None if it has reported none since the last restore."""
        row = self.tables.leftovers.get(node_id)
        report = None if row is None else self.decode(Leftovers, row, node_id)
        return report if report and self.cluster and report.epoch == self.cluster.epoch else None

    # --- Jobs

    def job_record(self, name: str) -> JobRecord:
        """Whether an operator has paused a job. Any name has an answer. Raises `RecordUnreadable`."""
        row = self.tables.jobs.get(name)
        if row is None:
            self.require_readable(f"job {name}", "job", name)
            return JobRecord(name=name)
        return self.decode(JobRecord, row, name)

    # --- Sizes

    def copy_size(self, shard_id: int, node_id: int) -> int | None:
        """The bytes of a shard on a node's disk, as the node has last reported them. None if that is unknown."""
        page = page_of(shard_id)
        row = self.tables.sizes.get((node_id, page))
        return None if row is None else self._size_page(row, node_id, page).get(shard_id)

    def copy_sizes(self, node_id: int) -> dict[int, int]:
        """Each known `copy_size` of a node, by shard id. That includes its leftover files."""
        return dict(chain.from_iterable(page.items() for page in self.size_pages(node_id)))

    def reported_copy(self, shard_id: int, node_id: int) -> CopySize | None:
        """The `copy_size`, with the part of it that is settled."""
        number = page_of(shard_id)
        if (row := self.tables.sizes.get((node_id, number))) is None:
            return None
        page = self._size_page(row, node_id, number)
        if (size := page.get(shard_id)) is None:
            return None
        return CopySize(node_id, size, None if page.settled is None else page.settled.get(shard_id, size))

    def size_pages(self, node_id: int) -> list[SizePage]:
        """The pages of a node's sizes, in the order in which it has written them."""
        rows = (self.tables.sizes[node_id, page] for page in self.tables.size_pages.get(node_id, ()))
        # Not through the cache: the pages of many nodes would push all other records out of it.
        return [self.decoder.size_page(row) for row in sorted(rows, key=itemgetter(1))]

    def largest_copy_size(self) -> int:
        """No known `copy_size` is greater."""
        return max((self._size_page(row, *ids).largest for ids, row in self.tables.sizes.items()), default=0)

    def shard_size(self, shard_id: int) -> int | None:
        """The bytes of the largest copy among the owners that serve. None if unknown. Raises `ShardNotFound`."""
        sizes = (self.copy_size(shard_id, owner.node_id) for owner in self.shard(shard_id).serving_owners())
        return max((size for size in sizes if size is not None), default=None)

    def derive_from_group_sizes(self, group_id: int, compute: Callable[[list[list[CopySize]]], T]) -> T:
        """The result of ``compute`` for the known sizes of the serving copies of each shard in a live group.

        It builds no models. Following snapshots keep the result until that group or any size changes.
        """
        value, *_ = self.tables.groups[group_id]
        if (compute, value) not in self._by_group_sizes:
            sizes = [self._list_serving_sizes(*shard) for shard in self.decoder.group_placements(value)]
            self._by_group_sizes[compute, value] = compute(sizes)
        result: T = self._by_group_sizes[compute, value]
        return result

    def _list_serving_sizes(self, shard_id: int, statuses: Mapping[int, str]) -> list[CopySize]:
        serving = (node_id for node_id, status in statuses.items() if status in SERVING_STATUSES)
        return [copy for node_id in serving if (copy := self.reported_copy(shard_id, node_id)) is not None]

    def node_size(self, node_id: int) -> SizeTotal:
        """The sum of the copies that a node owns, with any status. Deleted groups and leftover files do not count."""
        return self.size_sums().by_node.get(node_id, SizeTotal())

    def policy_size(self, database: str, policy: str = "") -> DataSize:
        """How large the shards of a `policy` are, except in deleted groups. Raises `NotFound`."""
        return self._size_of(self.policy(database, policy))

    def database_size(self, name: str) -> DataSize:
        """The sum of the `policy_size` of all its policies. Raises `DatabaseNotFound`."""
        return sum(map(self._size_of, self.database(name).policies()), DataSize())

    def _size_of(self, policy: PolicyView) -> DataSize:
        if not policy.group_count():  # This spares a new database the scan of all others.
            return DataSize()
        return self.size_sums().by_part.get((policy.database.id, policy.id), DataSize())

    def size_sums(self) -> SizeSums:
        """The sizes of all shards, policies and nodes at once, except in deleted groups.

        The first call visits every copy. Following snapshots keep the result until a database or a size changes.
        """
        return self.derive_from_sizes("sums", self._add_up_sizes)

    def _add_up_sizes(self) -> SizeSums:
        policies: dict[Hashable, ShardsByPattern] = {
            (database_id, policy_id): patterns
            for (database_id, policy_id, is_deleted), patterns in self.shard_index().sections.items()
            if not is_deleted and self.tables.policy(database_id, policy_id) is not None
        }
        return add_up_sizes(self, policies)

    def derive_from_sizes(self, name: Hashable, compute: Callable[[], T]) -> T:
        """The result of ``compute``, which following snapshots keep until a database, a group or a size changes."""
        if name not in self._by_sizes:
            self._by_sizes[name] = compute()
        result: T = self._by_sizes[name]
        return result

    def _size_page(self, row: Row, node_id: int, page: int) -> SizePage:
        return self._cache.get(("sizes", node_id, page), row, self.decoder.size_page, row)

    # --- Imports

    def imports(self) -> tuple[Import, ...]:
        """All imports in order of creation. The records of ended imports are kept for some time."""
        return tuple(self.decode(Import, row, import_id) for import_id, row in sorted(self.tables.imports.items()))

    def active_import(self) -> Import | None:
        """The import that has not ended, or None. There is at most one."""
        return next((found for found in self.imports() if not found.has_ended), None)

    def import_by_id(self, import_id: int) -> Import:
        """Raises `ImportNotFound`."""
        row = self.tables.imports.get(import_id)
        if row is None:
            self.require_readable(f"import {import_id}", "import", import_id)
            raise ImportNotFound(
                f"there is no import {import_id}",
                value=import_id,
                remedy="`etcdmeta import --list` shows the imports",
            )
        return self.decode(Import, row, import_id)

    # --- For commands: the revisions that a transaction compares

    def user_name_revision(self, name: str) -> int:
        """etcd's mod revision of the key that reserves the user name. 0 if the name is free."""
        row = self.tables.user_names.get(name)
        return 0 if row is None else row[1]

    def host_name_revision(self, host: str) -> int:
        """etcd's mod revision of the key that reserves the node address. 0 if the address is free."""
        row = self.tables.host_names.get(host)
        return 0 if row is None else row[1]

    # --- Decoding

    def decode(self, model: type[R], row: Row | PolicyChildRow, *ids: int | str) -> R:
        """The record of a row, from the cache if possible. ``ids``: those in its key."""
        record: R = self._cache.get((model, ids), row, self.decoder.record, model, row, ids)
        return record

    def row_of_shard(self, shard_id: int) -> PolicyChildRow:
        """The stored group of a shard. Raises `ShardNotFound`."""
        group_id = self.tables.shards.get(shard_id)
        row = None if group_id is None else self.tables.groups.get(group_id)
        if row is None or self.tables.policy(row[3], row[4]) is None:
            raise ShardNotFound(
                f"there is no shard {shard_id}",
                value=shard_id,
                remedy="`etcdmeta shard status --all` shows the shards",
            )
        return row

    def decode_group(self, row: PolicyChildRow) -> ShardGroup:
        # The value identifies the group, because it contains the id.
        group: ShardGroup = self._cache.get(row[0], row, self.decoder.record, ShardGroup, row, row[3:])
        return group

    def part_of_group(self, group_id: int, shard_ids: Collection[int] = ()) -> ShardGroup:
        """An existing group with only these of its shards, for reading many groups once. It must not be stored."""
        return self.decoder.part_of_group(self.tables.groups[group_id], shard_ids)

    def find_named(
        self,
        names: Mapping[str, Row],
        name: str,
        find: Callable[[int], T | None],
        what: str,
        kind: str,
        *parents: int,
    ) -> T | None:
        """The object that a name refers to. ``find`` returns it by id; see `require_readable` for the others."""
        row = names.get(name)
        if row is None:
            self.require_readable(what, f"{kind} name", *parents, name)
            return None
        found_id = self.decoder.named_id(row)
        found = find(found_id)
        if found is None:
            self.require_readable(what, kind, *parents, found_id)
        return found

    def require_readable(self, what: str, kind: str, *ids: int | str) -> None:
        """Raises `RecordUnreadable` if the record is quarantined: it exists, but cannot be decoded.

        ``what`` describes the record in the error message. For ``kind`` and ``ids``, see `Decoder.key`.
        """
        if not self.tables.unreadable:
            return
        key = self.decoder.key(kind, *ids)
        why = self.tables.unreadable.get(key)
        if why is not None:
            raise RecordUnreadable(
                f"{what}: its record cannot be decoded ({why})",
                value=key.decode("ascii"),
                rule="commands that depend on an unreadable record are refused",
                remedy="repair that key with etcdctl, or use the version of etcdmeta that wrote it",
            )


class DatabaseView:
    """A database in a snapshot: its record, and everything that belongs to it."""

    __slots__ = ("_table", "id", "notices", "snapshot")

    def __init__(self, snapshot: Snapshot, database_id: int, table: DatabaseTable) -> None:
        self.snapshot = snapshot
        self.id = database_id
        self._table = table
        self.notices: tuple[str, ...] = ()
        """See `Record.notices`."""

    def __repr__(self) -> str:
        return f"<database {self.name!r} id {self.id}>"

    @property
    def record(self) -> Database:
        return self.snapshot.decode(Database, self._info, self.id)

    @property
    def name(self) -> str:
        return self.record.name

    # --- Retention policies

    def policies(self) -> tuple[PolicyView, ...]:
        views = [PolicyView(self, p, t) for p, t in self._table.policies.items() if t.info is not None]
        return tuple(sorted(views, key=lambda view: (view.create_revision, view.id)))

    @property
    def default_policy(self) -> PolicyView | None:
        return self._find_policy_by_id(self.record.default_policy_id)

    def policy(self, name: str) -> PolicyView:
        """Raises `PolicyNotFound`."""
        view = self.find_policy(name)
        if view is None:
            raise PolicyNotFound(
                f"there is no retention policy {name!r} in database {self.name!r}",
                value=name,
                remedy=f"`etcdmeta rp list {quote_arguments(self.name)}` shows the policies",
            )
        return view

    def find_policy(self, name: str) -> PolicyView | None:
        what = f"retention policy {name!r} of database {self.name!r}"
        return self.snapshot.find_named(self._table.names, name, self._find_policy_by_id, what, "policy", self.id)

    def policy_by_id(self, policy_id: int) -> PolicyView:
        """Raises `PolicyNotFound`."""
        view = self._find_policy_by_id(policy_id)
        if view is None:
            raise PolicyNotFound(f"there is no retention policy with id {policy_id}", value=policy_id)
        return view

    def _find_policy_by_id(self, policy_id: int) -> PolicyView | None:
        table = self._table.policies.get(policy_id)
        return None if table is None or table.info is None else PolicyView(self, policy_id, table)

    # --- Continuous queries

    def queries(self) -> tuple[ContinuousQuery, ...]:
        found = [self.snapshot.decode(ContinuousQuery, row, self.id, name) for name, row in self._table.queries.items()]
        return tuple(sorted(found, key=lambda query: (query.create_revision, query.place, query.name)))

    def query(self, name: str) -> ContinuousQuery:
        """Raises `QueryNotFound`."""
        query = self.find_query(name)
        if query is None:
            raise QueryNotFound(
                f"there is no continuous query {name!r} in database {self.name!r}",
                value=name,
                remedy=f"`etcdmeta cq list {quote_arguments(self.name)}` shows the queries",
            )
        return query

    def find_query(self, name: str) -> ContinuousQuery | None:
        row = self._table.queries.get(name)
        if row is None:
            self.snapshot.require_readable(f"continuous query {name!r} in {self.name!r}", "query", self.id, name)
            return None
        return self.snapshot.decode(ContinuousQuery, row, self.id, name)

    # --- Grants

    def grants(self) -> tuple[Grant, ...]:
        """The grants of existing users. Those of a dropped user have no effect and are deleted later."""
        users = self.snapshot.tables.users
        return tuple(
            self.snapshot.decode(Grant, row, self.id, user_id)
            for user_id, row in sorted(self._table.grants.items())
            if user_id in users
        )

    def grant(self, user_id: int) -> Grant | None:
        row = self._table.grants.get(user_id)
        if row is None or user_id not in self.snapshot.tables.users:
            return None
        return self.snapshot.decode(Grant, row, self.id, user_id)

    # --- For commands: the revisions that a transaction compares

    @property
    def create_revision(self) -> int:
        """etcd's create revision. It differs from that of an earlier, dropped database with the same name."""
        return self._info[2]

    @property
    def mod_revision(self) -> int:
        return self._info[1]

    @property
    def name_revision(self) -> int:
        """etcd's mod revision of the key that reserves the name."""
        row = self.snapshot.tables.database_names.get(self.name)
        return 0 if row is None else row[1]

    @property
    def _info(self) -> Row:
        assert self._table.info is not None  # there are no views of invisible databases
        return self._table.info


class PolicyView:
    """A retention policy in a snapshot: its record, its shard groups and its subscriptions."""

    __slots__ = ("_table", "database", "id", "notices")

    def __init__(self, database: DatabaseView, policy_id: int, table: PolicyTable) -> None:
        self.database = database
        self.id = policy_id
        self._table = table
        self.notices: tuple[str, ...] = ()
        """See `Record.notices`."""

    def __repr__(self) -> str:
        return f"<policy {self.database.name!r}.{self.name!r} id {self.id}>"

    @property
    def snapshot(self) -> Snapshot:
        return self.database.snapshot

    @property
    def record(self) -> RetentionPolicy:
        return self.snapshot.decode(RetentionPolicy, self._info, self.database.id, self.id)

    @property
    def name(self) -> str:
        return self.record.name

    @property
    def replicas(self) -> int:
        return self.record.replicas

    @property
    def duration(self) -> Duration:
        """How long data is kept. 0 means forever."""
        return self.record.duration

    @property
    def group_duration(self) -> Duration:
        return self.record.group_duration

    @property
    def shards_per_group(self) -> int:
        """The number of shards in new groups. 0 means as many as the nodes and their weights need."""
        return self.record.shards_per_group

    @property
    def shard_size(self) -> int:
        """The bytes that a shard should not exceed. New groups are short enough for that. 0 means off."""
        return self.record.shard_size

    @property
    def max_size(self) -> int:
        """The bytes above which retention deletes the oldest groups, in one copy of each shard. 0 means off."""
        return self.record.max_size

    @property
    def node_selector(self) -> Mapping[str, str]:
        """The labels of the nodes that the copies of its shards prefer. If it is empty, they use all nodes."""
        return self.record.node_selector

    @property
    def move_after(self) -> Duration:
        """How long after its effective end a group moves to the nodes of `move_to`. 0 means off."""
        return self.record.move_after

    @property
    def move_to(self) -> Mapping[str, str]:
        """The labels of the nodes that its old groups prefer. Empty means off."""
        return self.record.move_to

    @property
    def is_default(self) -> bool:
        return self.database.record.default_policy_id == self.id

    # --- Shard groups. Times are nanoseconds since 1970.

    def group_at(self, time: int) -> ShardGroup | None:
        """The shard group that accepts points of this time, or None."""
        group_id = self._table.serving.find(time)
        if group_id is None:
            return None
        snapshot = self.database.snapshot
        return snapshot.decode_group(snapshot.tables.groups[group_id])

    def group_id_at(self, time: int) -> int | None:
        """The id of the group that `group_at` returns. This is faster, because nothing is decoded."""
        return self._table.serving.find(time)

    def spans(self, *, original: bool = False) -> list[Span]:
        """The start, the effective or ``original`` end, and the id of each live group, in no order. It decodes none."""
        # A group that was truncated at its start accepts no points, but may still have some.
        by_id = {group_id: Span(start, start, group_id) for start, _, group_id in self._table.truncated}
        for entries in (self._table.serving, self._table.truncated if original else ()):
            by_id |= {group_id: Span(start, end, group_id) for start, end, group_id in entries}
        return list(by_id.values())

    def spans_until(self, time: int) -> Iterator[Span]:
        """The start, the effective end and the id of each group that accepts points up to ``time``, the latest first.

        Nothing is decoded.
        """
        return self._table.serving.until(time)

    def group_ids_ending_after(self, time: int) -> set[int]:
        """The ids of the live groups whose effective end is later than ``time``. Nothing is decoded."""
        serving = {group_id for _, _, group_id in self._table.serving.range(time, MAX_TIME)}
        # A group that was truncated at its start accepts no points, and ends there.
        return serving | {group_id for start, _, group_id in self._table.truncated if start > time}

    def find_gap(self, time: int) -> TimeRange:
        """The part of its slot around a time without a group that no live group covers. Raises `InvalidTime`."""
        start, end = group_window(time, self.group_duration)
        # As in InfluxDB, a group that was truncated at its start accepts no points, but a gap still ends there.
        serving, truncated = self._table.serving, self._table.truncated
        start = max([start, *(span.end for span in islice(serving.until(time), 1))])
        start = max([start, *(span.start for span in islice(truncated.until(time), 1))])
        return TimeRange(start, truncated.find_next_start(time, serving.find_next_start(time, end)))

    def truncated_groups(self) -> Iterator[ShardGroup]:
        """The live groups that are truncated, in order of time."""
        return self._decode_groups([*self._table.truncated])

    def deleted_spans(self) -> Iterable[tuple[int, int, int]]:
        """The start, the original end and the id of each of the `deleted_groups`. Nothing is decoded."""
        return self._table.deleted

    def groups(self, *, include_deleted: bool = False) -> Iterator[ShardGroup]:
        """The shard groups in order of time."""
        return self._decode_groups(self._entries(include_deleted))

    def groups_between(self, low: int, high: int) -> Iterator[ShardGroup]:
        """The groups that overlap [low, high], both inclusive, in order of time. Deleted groups are left out.

        A truncated group counts with its original time span, as in InfluxDB, because older points may lie anywhere in
        it. Only truncated groups are scanned; the others are found by a search.
        """
        truncated = (entry for entry in self._table.truncated if entry[0] <= high and entry[1] > low)
        return self._decode_groups([*self._table.serving.range(low, high), *truncated])

    def deleted_groups(self) -> Iterator[ShardGroup]:
        """The groups that are marked as deleted and not removed yet, in order of time."""
        return self._decode_groups([*self._table.deleted])

    def group_count(self, *, include_deleted: bool = False) -> int:
        """The number of shard groups. Nothing is decoded."""
        return len(self.group_ids(include_deleted=include_deleted))

    def group_ids(self, *, include_deleted: bool = False) -> set[int]:
        """The ids of the shard groups. Nothing is decoded."""
        return {group_id for _, _, group_id in self._entries(include_deleted)}

    def _entries(self, include_deleted: bool) -> list[tuple[int, int, int]]:
        table = self._table
        return [*table.serving, *table.truncated, *(table.deleted if include_deleted else ())]

    def _decode_groups(self, entries: list[tuple[int, int, int]]) -> Iterator[ShardGroup]:
        snapshot = self.snapshot
        for _, group_id in sorted({(start, group_id) for start, _, group_id in entries}):
            yield snapshot.decode_group(snapshot.tables.groups[group_id])

    # --- Subscriptions

    def subscriptions(self) -> tuple[Subscription, ...]:
        found = [self._decode_subscription(name, row) for name, row in self._table.subscriptions.items()]
        return tuple(sorted(found, key=lambda sub: (sub.create_revision, sub.place, sub.name)))

    def subscription(self, name: str) -> Subscription:
        """Raises `SubscriptionNotFound`."""
        subscription = self.find_subscription(name)
        if subscription is None:
            raise SubscriptionNotFound(
                f"there is no subscription {name!r} in {self.database.name!r}.{self.name!r}",
                value=name,
                remedy=f"`etcdmeta sub list {quote_arguments(quote_name(self.database.name))}` shows the subscriptions",
            )
        return subscription

    def find_subscription(self, name: str) -> Subscription | None:
        row = self._table.subscriptions.get(name)
        if row is None:
            what = f"subscription {name!r} in {self.database.name!r}.{self.name!r}"
            self.snapshot.require_readable(what, "subscription", self.database.id, self.id, name)
            return None
        return self._decode_subscription(name, row)

    def _decode_subscription(self, name: str, row: Row) -> Subscription:
        return self.snapshot.decode(Subscription, row, self.database.id, self.id, name)

    # --- For commands: the revisions that a transaction compares

    @property
    def create_revision(self) -> int:
        return self._info[2]

    @property
    def mod_revision(self) -> int:
        return self._info[1]

    @property
    def name_revision(self) -> int:
        """etcd's mod revision of the key that reserves the name."""
        row = self.snapshot.tables.databases[self.database.id].names.get(self.name)
        return 0 if row is None else row[1]

    @property
    def _info(self) -> Row:
        assert self._table.info is not None  # there are no views of invisible policies
        return self._table.info
