"""The records of the metadata: databases, retention policies, shard groups, nodes, users, …

The records and their rules follow InfluxDB 0.9.0 – 1.6. The statuses of shard owners are an addition: InfluxDB 0.9.4
prepared for them (pull request 3913) but never released them.

Times are integer nanoseconds since 1970 UTC, and None means unset. Ids are unsigned 64-bit integers. Records refer to
each other by id, never by name, so that renaming changes one record.
"""

# No `from __future__ import annotations`: pydantic would compile the annotation of each field at every start.
from collections.abc import Generator, Iterable, Mapping
from enum import StrEnum
from functools import cached_property
from types import MappingProxyType
from typing import Annotated, Any, Protocol, TypeVar

from pydantic import VERSION, AfterValidator, BaseModel, ConfigDict, Field, PlainSerializer

from etcdmeta.model.durations import MINUTE, Duration
from etcdmeta.model.node_selector import NodeSelector
from etcdmeta.model.states import (
    OWNER_STATUSES,
    REPLICA_STATUSES,
    SERVING_STATUSES,
    UNKNOWN_STATUS,
    NodeState,
    OwnerStatus,
    Privilege,
    SubscriptionMode,
)

Id = Annotated[int, Field(ge=0, lt=2**64)]
K = TypeVar("K")
V = TypeVar("V")
FrozenMapping = Annotated[
    Mapping[K, V],
    AfterValidator(lambda items: MappingProxyType(dict(items))),
    PlainSerializer(dict),
]


KNOWN_FIRST = Field(union_mode="left_to_right")
"""For fields of an enum type or text: the text of a known value becomes that value, any other text stays."""

DEFER_BUILD = tuple(map(int, VERSION.split(".")[:2])) >= (2, 14)
"""Whether pydantic builds a model's validator at its first use, not at import. Most processes use only a few models.
Before pydantic 2.14, this is not safe if two threads use a model for the first time at once."""


class FrozenModel(BaseModel):
    """An immutable pydantic model that rejects unknown fields."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", arbitrary_types_allowed=True, ser_json_bytes="base64", defer_build=DEFER_BUILD
    )

    def __iter__(self) -> Generator[tuple[str, Any], None, None]:
        """Yields only the fields, so that the class accepts ``dict(model)``. pydantic would add cached properties."""
        fields = type(self).model_fields
        return ((name, value) for name, value in super().__iter__() if name in fields)


class Record(FrozenModel):
    """The value of one key in etcd.

    ``create_revision`` and ``mod_revision`` are etcd's revisions at which the key was created and last changed.
    ``stored`` is the value that the record was decoded from. Encoding starts from it, so that fields which only a newer
    version knows survive a change by this version.
    """

    mod_revision: int = 0
    create_revision: int = 0
    stored: bytes = Field(default=b"", repr=False, exclude=True)

    @cached_property
    def notices(self) -> tuple[str, ...]:
        """Side effects of the command that returned this record, for people. They are neither stored nor compared."""
        return ()


# --- Databases, retention policies, users


class Database(Record):
    """A database. ``default_policy_id`` is 0 if it has no default retention policy."""

    id: Id
    name: str
    default_policy_id: Id = 0


_Selector = Annotated[Mapping[str, str], AfterValidator(NodeSelector), PlainSerializer(dict)]


class RetentionPolicy(Record):
    """How long a database keeps data, and in how many copies.

    Data are grouped into shard groups of ``group_duration`` each. A ``duration`` of 0 keeps data forever. New groups
    have ``shards_per_group`` shards; with 0, as many as the nodes and their weights need.

    With a ``shard_size`` in bytes, new groups are shorter if their shards would otherwise exceed it. With a
    ``max_size`` in bytes, retention deletes the oldest groups while the policy is larger. For both, 0 means off.

    The copies of its shards prefer the nodes that have all labels of the ``node_selector``. If it is empty, all do.
    A group is *old* when its effective end is ``move_after`` ago. Then ``move_to`` replaces the node selector, and the
    service ``tiering`` moves its copies. 0, or an empty selector, means off.

    ``auto_replicas``: see `has_auto_replicas`.
    """

    id: Id
    database_id: Id
    name: str
    replicas: int
    duration: Duration
    group_duration: Duration
    shards_per_group: int = 0
    shard_size: int = 0
    max_size: int = 0
    node_selector: _Selector = NodeSelector()
    move_after: Duration = Duration(0)
    move_to: _Selector = NodeSelector()
    auto_replicas: int = 0

    @property
    def has_auto_replicas(self) -> bool:
        """Whether nobody has chosen ``replicas``, so that it follows the number of nodes.

        The flag repeats the number. So it also ends when a program that does not know it changes ``replicas``.
        """
        return self.auto_replicas == self.replicas

    @property
    def has_short_groups(self) -> bool:
        """Whether the length of new groups follows the growth of the data, as it does with either of the sizes."""
        return bool(self.shard_size or self.max_size)

    @property
    def has_tiering(self) -> bool:
        """Whether its old groups move to other nodes. That takes both ``move_after`` and ``move_to``."""
        return bool(self.move_after and self.move_to)

    def is_old(self, effective_end: int, now: int) -> bool:
        """Whether a group with this end prefers the nodes of ``move_to`` at the time ``now``."""
        return self.has_tiering and effective_end + self.move_after <= now

    def selector_of(self, *, is_old: bool) -> Mapping[str, str]:
        """The labels of the nodes that its old groups prefer, or its other groups."""
        return self.move_to if is_old else self.node_selector


class ContinuousQuery(Record):
    """A query that the database runs periodically. Its text is stored as it is, without interpretation.

    ``place`` orders the queries that one transaction created: an import keeps the order of its source.
    """

    database_id: Id
    name: str
    query: str
    place: int = 0


class Subscription(Record):
    """Sends a copy of all points written to a retention policy to any or all of the ``destinations`` (URLs).

    ``place`` orders the subscriptions that one transaction created, as in `ContinuousQuery`.
    """

    database_id: Id
    policy_id: Id
    name: str
    mode: Annotated[SubscriptionMode | str, KNOWN_FIRST]
    destinations: tuple[str, ...] = Field(repr=False)  # they may contain tokens
    place: int = 0


class User(Record):
    """A user. The password hash is stored elsewhere in etcd, where caches do not read it."""

    id: Id
    name: str
    admin: bool = False


class Grant(Record):
    """The privilege of a user on a database."""

    database_id: Id
    user_id: Id
    privilege: Annotated[Privilege | str, KNOWN_FIRST]


# --- Shard groups, shards and their owners


class LivenessLookup(Protocol):
    """Knows which nodes are live. `Snapshot` implements it."""

    def is_live(self, node_id: int) -> bool | None:
        """Whether the node is live. None if it never reported its liveness."""


MAX_FAILED_COPIES = 5
"""After so many in a row, plans and repair look for another node."""


class ShardOwner(FrozenModel):
    """A node that has a copy of a shard, or is making one.

    ``attempt`` is the number of the copy that made the node an owner. ``source`` is the node it copies from. ``since``
    is when the status changed last, and ``reason`` why it failed. ``has_served``: an owner that `is_catching_up` had a
    complete copy before it missed writes. ``retries``: how many copies in a row had failed before this attempt.

    ``damage``: why the node has found its copy damaged; empty if it has not, or if the copy has healed. A damaged owner
    still `serves` only while no other one can. ``damage_accepted``: an operator has accepted the loss, and the node has
    not removed the damaged parts yet. ``healing_problem``: why its last try to remove them has failed.
    ``faulty_source``: see `blamed_source`. ``holders``: the nodes from which it must still pull after a `DataLoss` or
    a restore. ``lacks_points``: it serves, and must first pull from a complete node of the shard's `RestoreDoubt`.
    """

    node_id: Id
    status: Annotated[OwnerStatus | str, KNOWN_FIRST] = OwnerStatus.ACTIVE
    source: int | None = None
    attempt: int = 0
    since: int | None = None
    reason: str = ""
    catch_up_attempt: int | None = None
    has_served: bool = False
    retries: int = 0
    damage: str = ""
    damage_accepted: bool = False
    faulty_source: int = 0
    healing_problem: str = ""
    holders: tuple[Id, ...] = ()
    lacks_points: bool = False

    @property
    def failed_copies(self) -> int:
        """How many copies to this owner have failed in a row. 0 again when one has succeeded."""
        return self.retries + (self.status == OwnerStatus.FAILED) if self.source and not self.serves else 0

    @property
    def keeps_failing(self) -> bool:
        """Whether so many copies have failed that the next one will probably fail, too."""
        return self.failed_copies >= MAX_FAILED_COPIES

    @property
    def blamed_source(self) -> int | None:
        """The node that was at fault as the source of the last failed copy. None if this owner may have been."""
        return self.faulty_source if self.faulty_source and self.failed_copies else None

    @property
    def keeps_failing_by_itself(self) -> bool:
        """Whether the owner `keeps_failing`, and its source is not the cause. Only then does another node help."""
        return self.keeps_failing and self.blamed_source is None

    @property
    def is_catching_up(self) -> bool:
        """Whether the owner is failed or copying because it missed writes. Its node copies the shard by itself."""
        return self.catch_up_attempt == self.attempt and self.status in (OwnerStatus.FAILED, OwnerStatus.COPYING)

    @property
    def has_fallen_behind(self) -> bool:
        """Whether the owner `is_catching_up`, and has served before. That is never so during its first copy."""
        return self.is_catching_up and self.has_served

    @property
    def in_write_set(self) -> bool:
        """Whether a `Router` acknowledges a point only after this owner has stored it."""
        return self.takes_writes or self.status == OwnerStatus.COPYING

    @property
    def serves(self) -> bool:
        """Whether the owner serves the shard according to its status. Its node may still be down."""
        return self.status in SERVING_STATUSES

    @property
    def has_intact_copy(self) -> bool:
        """Whether the owner serves the shard, and no damage is known. Only then can it be the source of a copy."""
        return self.serves and not self.damage

    @property
    def takes_writes(self) -> bool:
        """Whether the owner is active or leaving, and so gets new points. False while it copies.

        A copying owner must get new points, too: `in_write_set` includes it. The field ``MapOwner.takes_writes`` of the
        gRPC service is `in_write_set`, not this property, and so is true for a copying owner.
        """
        return OWNER_STATUSES.get(self.status, UNKNOWN_STATUS).takes_writes

    @property
    def is_replica(self) -> bool:
        """Whether the owner counts as one of the copies that the retention policy wants. A damaged one does not."""
        return self.status in REPLICA_STATUSES and not self.damage


def find_min_copies(owners: Iterable[ShardOwner], replicas: int) -> int:
    """How many serving owners must store a write or a deletion that names no number: 2 of 3, and 1 of 2.

    A marked owner counts, or each mark would lower the number. A first copy does not, so a move never raises it.
    """
    counted = min(replicas, sum([owner.serves or owner.has_fallen_behind for owner in owners]))
    return max(1, counted - counted // 2)


class DataLoss(FrozenModel):
    """An owner began to serve a shard without a copy that was known to be complete.

    Points that were written before ``time`` may be missing, also in later copies. ``cause`` continues a sentence about
    the node: "became the owner without a copy".
    """

    time: int
    node_id: int
    cause: str


class RestoreDoubt(FrozenModel):
    """After the restore that began ``epoch``, a node has known more of a shard than the metadata.

    - ``known_epoch``, ``known_generation``: when a node has noted the latest state of the owners. 0 if none has.
    - ``complete``: the nodes that served in that state, and the owners that have pulled from one of them.
    - ``freed``: the nodes that have deleted their files, and have not made up for that by such a pull.
    - ``empty``: the nodes that have a note of the shard, and have never had files of it.
    """

    epoch: Id
    known_epoch: Id = 0
    known_generation: int = 0
    complete: tuple[Id, ...] = ()
    freed: tuple[Id, ...] = ()
    empty: tuple[Id, ...] = ()


class Shard(FrozenModel):
    """A part of a shard group's data, stored on each of its owners.

    ``last_attempt`` is the number of the newest copy. It never decreases, so that a delayed result of an older copy can
    be recognised and refused. ``data_losses``: the latest ones, oldest first. ``drop_attempt``: the number to which the
    last ``DROP SHARD`` has raised ``last_attempt``, 0 if there was none. ``former_owners``: the nodes that were removed
    as owners since that drop, and so may still have files. ``named_loss``: the time of the latest loss after which
    they were named as holders. ``damaged_holders``, ``salvaged_holders``: see `ReportDamagedLeftovers`.
    ``restore_doubt`` stays after the owners have pulled, until the next loss.
    """

    id: Id
    owners: tuple[ShardOwner, ...] = ()
    last_attempt: int = 0
    data_losses: tuple[DataLoss, ...] = ()
    drop_attempt: int = 0
    former_owners: tuple[Id, ...] = ()
    named_loss: int = 0
    damaged_holders: tuple[Id, ...] = ()
    salvaged_holders: tuple[Id, ...] = ()
    restore_doubt: RestoreDoubt | None = None

    @cached_property
    def notices(self) -> tuple[str, ...]:
        """See `Record.notices`."""
        return ()

    def owner(self, node_id: int) -> ShardOwner | None:
        return next((owner for owner in self.owners if owner.node_id == node_id), None)

    def min_copies(self, replicas: int) -> int:
        """How many serving owners a write needs by default: n - n // 2. ``replicas``: those of the shard's policy."""
        return find_min_copies(self.owners, replicas)

    def serving_owners(self, liveness: LivenessLookup | None = None) -> tuple[ShardOwner, ...]:
        """The owners that serve the shard. With ``liveness``, those on nodes that are down are left out.

        A node that never reported its liveness is assumed to be up.
        """
        if liveness is None:
            return tuple(owner for owner in self.owners if owner.serves)
        return tuple(o for o in self.owners if o.serves and liveness.is_live(o.node_id) is not False)

    def intact_owners(self, liveness: LivenessLookup | None = None) -> tuple[ShardOwner, ...]:
        """The `serving_owners` that are not known to be damaged."""
        return tuple(owner for owner in self.serving_owners(liveness) if not owner.damage)


class ShardGroup(Record):
    """The shards that hold the data of one time span, from ``start`` (inclusive) to ``end`` (exclusive).

    A truncated group accepts no points from ``truncated_at`` on. A deleted group is marked with ``deleted_at`` first
    and removed later. If it was deleted for the max size of its policy, ``exceeded_max_size`` has those bytes, and the
    nodes delete its files without a grace period. Otherwise that is 0.
    """

    id: Id
    database_id: Id
    policy_id: Id
    start: int
    end: int
    deleted_at: int | None = None
    truncated_at: int | None = None
    shards: tuple[Shard, ...] = ()
    exceeded_max_size: int = 0

    @property
    def is_deleted(self) -> bool:
        return self.deleted_at is not None

    @property
    def effective_end(self) -> int:
        """The time from which on the group accepts no points: its end, or where it was truncated."""
        return self.end if self.truncated_at is None else min(self.end, self.truncated_at)

    @property
    def created_at(self) -> int:
        """When the group was created, by its owners; 0 if unknown. It is too late if all of them have changed since."""
        return min((owner.since or 0 for shard in self.shards for owner in shard.owners), default=0)

    def contains(self, time: int) -> bool:
        """Whether the group accepts points of that time. A deleted group accepts none."""
        return not self.is_deleted and self.start <= time < self.effective_end

    @property
    def shard_count(self) -> int:
        return len(self.shards)

    def shard_for(self, point_hash: int) -> Shard:
        """The shard that stores a point: InfluxDB takes `etcdmeta.point_hash` modulo the number of shards."""
        return self.shards[point_hash % len(self.shards)]

    def shard(self, shard_id: int) -> Shard | None:
        shards = self.shards
        usual_index = shard_id - shards[0].id if shards else 0  # The shards of a new group get consecutive ids.
        if 0 <= usual_index < len(shards) and shards[usual_index].id == shard_id:
            return shards[usual_index]
        return next((shard for shard in shards if shard.id == shard_id), None)


_SLOWEST_FRACTION_PER_SECOND = 1e-9
"""A slower copy would need decades."""


class CopyProgress(Record):
    """The progress of copying a shard to a node. None means unknown.

    Nodes report it for display only. Whether a node copies a shard is decided by the shard's owners.
    ``missing_bytes``: if it is not 0, the copy waits until the node's disk has so much more free space.
    ``fraction_done``: what a copy without ``bytes_total`` reports, such as one that catches up.
    """

    database_id: Id
    policy_id: Id
    shard_id: Id
    node_id: Id
    attempt: int
    bytes_done: int | None = None
    bytes_total: int | None = None
    bytes_per_second: int | None = None
    updated: int = 0
    missing_bytes: int = 0
    fraction_done: float | None = None
    fraction_per_second: float | None = None

    @property
    def fraction(self) -> float | None:
        """How much of the copy is done, from 0 to 1."""
        if self.bytes_done is None or not self.bytes_total:
            is_valid = self.fraction_done is not None and 0 <= self.fraction_done <= 1
            return self.fraction_done if is_valid else None
        return min(1.0, self.bytes_done / self.bytes_total)

    @property
    def seconds_left(self) -> float | None:
        """The time until the copy is done, at its current rate."""
        if self.bytes_done is not None and self.bytes_total is not None:
            left = max(0, self.bytes_total - self.bytes_done)
            return left / self.bytes_per_second if self.bytes_per_second else None
        fraction, pace = self.fraction, self.fraction_per_second
        if fraction is None or pace is None or not pace >= _SLOWEST_FRACTION_PER_SECOND:
            return None
        return (1 - fraction) / pace


# --- The cluster and its nodes


class EpochStart(FrozenModel):
    """How a restore began an epoch: it branched off ``parent`` at ``parent_generation``. Each is 0 if unknown.

    ``supersedes``: the epochs on other branches that were given up. ``highest_shard``: the counter of shard ids with
    which the epoch began. Unlike `ClusterRecord.ids_before_restore`, it stays if more ids are skipped later.
    ``is_move``: the cluster has left another etcd, and has all its changes.
    """

    epoch: Id
    parent: Id = 0
    parent_generation: int = 0
    began_at: int = 0
    supersedes: tuple[int, ...] = ()
    highest_shard: int = 0
    is_move: bool = False


class RestoreNotice(FrozenModel):
    """The announcement that etcd was restored to ``restored_generation`` of ``epoch``.

    ``lost_generation``, ``lost_epochs``: what agents had seen before. ``was_read_only``: the operator's flag.
    """

    epoch: Id
    restored_generation: int = 0
    lost_generation: int = 0
    lost_epochs: tuple[int, ...] = ()
    noticed_at: int = 0
    was_read_only: bool = False


class ClusterRecord(Record):
    """The cluster record. Every commit of a command compares it, so a change stops all writers that have not seen it.

    - ``epoch``: a random number. It changes when a restored etcd is accepted.
    - ``oldest_reader``, ``oldest_writer``: the lowest schema versions that may read and write this cluster.
    - ``generation_base``: added to the version of etcd's generation key, it gives the generation.
    - ``ledger_floor``: a revision. Ledger entries that were written before it may have been deleted.
    - ``read_only``: set by an operator, or together with ``restore_notice``.
    - ``epochs``: the restores that led to this state, oldest first. See `etcdmeta.model.epochs`.
    - ``held``: set by every restore, until an operator releases the cluster.
    - ``ids_before_restore``: for each kind, the highest id that may be from before the last restore.
    - ``ledger_lost_at``: the time of the last recovery from agents. They have the commits, but not the ledger.
    - ``had_admin``: an admin was dropped, or has lost that right. HTTP clients must still sign in.
    """

    cluster_id: Id
    epoch: Id
    oldest_reader: int = 1
    oldest_writer: int = 1
    generation_base: int = 0
    ledger_floor: int = 0
    read_only: bool = False
    epochs: tuple[EpochStart, ...] = ()
    restore_notice: RestoreNotice | None = None
    held: bool = False
    ids_before_restore: FrozenMapping[str, int] = Field(default_factory=dict, validate_default=True)
    ledger_lost_at: int = 0
    had_admin: bool = False

    def __hash__(self) -> int:
        return hash((self.cluster_id, self.epoch, self.mod_revision))  # a mapping has no hash

    @property
    def schema_version(self) -> int:
        """The version that every program in the cluster supports. `etcdmeta cluster upgrade` raises it."""
        return min(self.oldest_reader, self.oldest_writer)

    @property
    def epoch_start(self) -> EpochStart | None:
        """How the current epoch began. None for the first one, and for one that an older release began."""
        return self.epochs[-1] if self.epochs and self.epochs[-1].epoch == self.epoch else None

    @property
    def announced_restore(self) -> RestoreNotice | None:
        """The notice of a restore that is not accepted yet. An older release leaves the notice when it accepts."""
        notice = self.restore_notice
        return notice if notice is not None and notice.epoch == self.epoch else None

    @property
    def is_read_only_by_operator(self) -> bool:
        return self.read_only and (self.restore_notice is None or self.restore_notice.was_read_only)

    @property
    def highest_shard_before_restore(self) -> int:
        """Shards with higher ids were created after the last restore. 0 if no restore is recorded."""
        return self.ids_before_restore.get("shard", 0)


ZONE_LABEL = "zone"
"""The default name of the label that says which nodes can fail together."""

Zone = str | int
"""The value of the label, or the id of a node without it."""


class Node(Record):
    """A database node. The record of a removed node stays, so that its id is never used again.

    ``reports_liveness``: the node has an agent that reports its liveness, so a missing report means that it is down.
    ``joined_at`` is 0 if unknown. ``down_since``: when an agent first saw the node down, 0 if none has. It is reset a
    few seconds after the node is back, so ask `Snapshot.is_live` first. ``uses_gate``: its database has a `Gate`.
    ``agent_labels``: those in its agent's settings. ``copies_failed_at``: when a copy was taken from it because it kept
    failing. New shards avoid the node until this is reset to 0, an hour later. ``maintenance_until``: the end of its
    maintenance period, 0 if there is none. It stays after it has passed, so ask `is_in_maintenance`.

    The node's share of the shards is in proportion to its ``weight``. ``agent_weight``: the one in its agent's
    settings, if they have one. ``runs_no_queries``: its database runs no continuous queries, and forwards to no
    subscriptions. ``has_rows``: its database is a `DatabaseNode`, which returns a point once even if two shard groups
    have it. Both are False if unknown.
    """

    id: Id
    host: str
    labels: FrozenMapping[str, str] = Field(default_factory=lambda: MappingProxyType({}))
    state: Annotated[NodeState | str, KNOWN_FIRST] = NodeState.JOINED
    identity_hash: bytes = Field(default=b"", repr=False, exclude=True)
    reports_liveness: bool = False
    joined_at: int = 0
    down_since: int = 0
    uses_gate: bool = False
    agent_labels: FrozenMapping[str, str] = Field(default_factory=lambda: MappingProxyType({}))
    copies_failed_at: int = 0
    maintenance_until: int = 0
    maintenance_reason: str = ""
    weight: float = 1.0
    agent_weight: float | None = None
    runs_no_queries: bool = False
    has_rows: bool = False

    def is_in_maintenance(self, now: int) -> bool:
        """Whether the node may be down at ``now`` (nanoseconds) without a repair or an alert."""
        return self.maintenance_until > max(now, 0) and self.state not in {NodeState.REMOVING, NodeState.REMOVED}

    @property
    def takes_shards(self) -> bool:
        """Whether the node accepts new shards."""
        return self.state == NodeState.JOINED

    def zone(self, label: str = ZONE_LABEL) -> Zone:
        """The node's failure zone. Without a label, the node is a zone of its own."""
        return self.labels.get(label) or self.id


NEVER_CURRENT = 2**63 - 1
"""The `Liveness.cache_age` of a node whose cache was never up to date."""
FLAPPING_COUNT = 3
FLAPPING_WINDOW = 10 * MINUTE
"""A node is flapping if it came back `FLAPPING_COUNT` times within this time (nanoseconds)."""


class StorageProblemKind(StrEnum):
    """What can be wrong with the storage of a node whose process works. The worst comes first."""

    MISSING = "missing"
    """The disk with the shards was unmounted or exchanged."""
    HANGS = "hangs"
    """Calls of the storage do not return."""
    UNWRITABLE = "unwritable"
    """The disk refuses writes, for example because it is mounted read-only. What it holds can still be read."""
    FULL = "full"
    """The disk has no room for more data. What it holds can still be read."""
    FAILS = "fails"
    """The storage fails every write, although its disk takes them. What it holds can still be read."""


class StorageProblem(FrozenModel):
    """``detail``: what the node has observed, for people. ``since``: when, by the node's clock."""

    kind: Annotated[StorageProblemKind | str, KNOWN_FIRST]
    detail: str = ""
    since: int = 0

    @property
    def summary(self) -> str:
        """A few words for screens, such as "disk full"."""
        return f"disk {self.kind}" if self.is_about_disk else f"storage {self.kind}"

    @property
    def is_about_disk(self) -> bool:
        return self.kind in (StorageProblemKind.MISSING, StorageProblemKind.UNWRITABLE, StorageProblemKind.FULL)

    @property
    def prevents_reads(self) -> bool:
        return self.kind in (StorageProblemKind.MISSING, StorageProblemKind.HANGS)


class DiskUsage(FrozenModel):
    """How full the disk with a node's shards is. `etcdmeta.model.disks` says what follows from it.

    - ``free_bytes``: what the database can still use, so without blocks that are reserved for others.
    - ``database_bytes``: the part of ``used_bytes`` that the database's files take. None if unknown.
    - ``revision``: the one that the agent's cache had reached before it measured.
    """

    used_bytes: int
    free_bytes: int
    database_bytes: int | None = None
    revision: int = 0

    @property
    def total_bytes(self) -> int:
        return self.used_bytes + self.free_bytes

    @property
    def bytes_counted_as_shards(self) -> int:
        """The size of the database. If that is unknown, all files count."""
        return self.used_bytes if self.database_bytes is None else self.database_bytes

    @property
    def fraction(self) -> float:
        """The used part, from 0 to 1, as `df` calculates it."""
        return self.used_bytes / self.total_bytes if self.total_bytes else 1.0


class ClockReport(FrozenModel):
    """A node's part in the comparison of clocks. See "Wrong clocks" in schemas/README.md.

    - ``question``: a new number asks the witnesses for their clocks.
    - ``answered_revision``: of the newest question that this witness had seen before it read its clock.
    - ``offset``: how far the node's clock is ahead of the others, in nanoseconds. 0 if no difference is known.
    - ``is_corrected``: the node uses its clock minus ``offset``.
    """

    question: int = 0
    answered_revision: int = 0
    offset: int = 0
    is_corrected: bool = False


class OtherEtcdReport(FrozenModel):
    """Nodes that are down in this etcd, and whose agents run the same cluster on another one.

    - ``node_ids``: some of them, in ascending order.
    - ``is_successor``: the other etcd has a later epoch, so this one must stay read-only.
    """

    node_ids: tuple[Id, ...] = ()
    is_successor: bool = False


class NodeLoad(FrozenModel):
    """The recent work of a node for its clients.

    ``refused_fraction``: the part of the writes, from 0 to 1, that the node has refused because it was too busy.
    ``waits_for``: some of the owners for which its other writes were waiting then. The node can be one of them.
    ``refused_database_ids``: the few databases with the most refused writes. Empty if none stands out, or if unknown.
    """

    points_written_per_second: float = 0.0
    points_read_per_second: float = 0.0
    refused_fraction: float = 0.0
    waits_for: tuple[int, ...] = ()
    refused_database_ids: tuple[int, ...] = ()


class NodeProblemKind(StrEnum):
    """What a live node can report that it cannot do."""

    WRITES_FAIL = "writes-fail"
    """The writes of its clients keep failing."""
    READS_FAIL = "reads-fail"
    """The reads or queries of its clients keep failing."""
    UNREACHABLE = "unreachable"
    """It gets no answer from another live node. Either of them may be at fault."""
    CHECK_HANGS = "check-hangs"
    """Calls of its ``check_write`` do not return."""
    WORK_FAILS = "work-fails"
    """Some of its background work keeps ending with an unexpected error."""
    VERSIONS_AHEAD = "versions-ahead"
    """It has given points versions that its clock has not reached."""
    NO_SERVICES = "no-services"
    """Neither its own agent nor another one runs retention, or prunes the ledger."""
    NO_TIERING = "no-tiering"
    """A policy moves its old shards, but the service tiering or plans has no leader."""


MAX_NAMED_IDS = 5
"""Of the nodes or databases in one problem, so that a liveness record stays small."""


class NodeProblem(FrozenModel):
    """Something that a live node cannot do.

    - ``detail``: the cause, for people. ``since``: when it has begun. ``until``: when it will end, 0 if unknown.
    - ``fails_clients``: writes or reads of the node's clients keep failing.
    - ``node_ids``, ``database_ids``: some of the other nodes, and of the databases, that it concerns.
    - ``is_widespread``: the node cannot reach over a third of the nodes, so it may be the one that is cut off.
    """

    kind: Annotated[NodeProblemKind | str, KNOWN_FIRST]
    detail: str = ""
    since: int = 0
    until: int = 0
    fails_clients: bool = False
    node_ids: tuple[int, ...] = ()
    database_ids: tuple[int, ...] = ()
    is_widespread: bool = False


class ProbeReport(FrozenModel):
    """A node's part in finding unreachable nodes. Those that it cannot reach are in a `NodeProblem`.

    ``reached_node_ids``: of the nodes that it probes, those that others cannot reach, and that answer this one.
    ``awaits_peer``: no other node has reached this process yet.
    """

    reached_node_ids: tuple[int, ...] = ()
    awaits_peer: bool = False


class JobReport(FrozenModel):
    """A job that a node's program has added.

    - ``can_run``: the node would take the job if it had no leader.
    - ``gave_up_at``: when it has last resigned because of failures. 0 again after a success, or a restart.
    - ``overdue_since``: the start of a run on this node that may hang, 0 if there is none.
    """

    name: str
    can_run: bool = False
    gave_up_at: int = 0
    overdue_since: int = 0


class Liveness(Record):
    """A node's liveness record. It exists under an etcd lease while the node's agent runs.

    - ``instance``: a random number that distinguishes processes. ``since``: when this process became live.
    - ``generation``, ``cache_age``: the state of the node's local cache. An age of 0 means that it is up to date.
    - ``interruptions``: when the node came back after a restart or a lost lease, most recent ones only. A return
      during its maintenance period is left out.
    - ``lease_seconds``: how long the record outlives its last renewal, 0 if unknown.
    - ``clock``: the node's clock when it wrote the record. Cluster services compare it with their own. 0 if unknown,
      and for most nodes of a large cluster.
    - ``schema_version``: the newest version of the schema that the agent reads and writes.
    - ``database_problem``: why the agent's check of its database fails, since ``database_down_since``. The node is
      down then. Empty if the check passes, or if there is none.
    - ``epoch``: the one that ``generation`` belongs to, 0 if unknown.
    - ``storage_problems``: at most one of each kind, the worst first. The node stays live.
    - ``disk``: None if the agent does not know how full the database's disk is.
    - ``metrics_address``: ``host:port`` of the agent's HTTP port. Empty if it has none, None if unknown.
    - ``database_unchecked``: the agent is a process of its own and has no check of its database, so the node is live
      even if no database runs.
    - ``clock_report``: None if the node takes no part in the cluster's time.
    - ``other_etcd``: None if the agent knows of no other etcd that runs the cluster.
    - ``load``: None if the node does not report it.
    - ``problems``: at most one of each kind. The node stays live.
    - ``reports_jobs``: every agent sets it, because 0.7.0 warns of a node without it.
    - ``probes``: None if the node does not use the port between nodes.
    - ``insecure``: the agent runs with ``--insecure``, which waives TLS.
    - ``certificate_end``: when the first of the certificates that the node uses expires. 0 if it has none, or if that
      is unknown. ``certificate_setting``: the setting that names its file, such as ``tls-cert``.
    """

    node_id: Id
    instance: int
    since: int
    version: str = ""
    host: str = ""
    generation: int = 0
    cache_age: int = 0
    agent_address: str = ""
    interruptions: tuple[int, ...] = ()
    lease_seconds: int = 0
    clock: int = 0
    schema_version: int = 1
    database_problem: str = ""
    database_down_since: int = 0
    epoch: Id = 0
    storage_problems: tuple[StorageProblem, ...] = ()
    disk: DiskUsage | None = None
    metrics_address: str | None = None
    database_unchecked: bool = False
    clock_report: ClockReport | None = None
    other_etcd: OtherEtcdReport | None = None
    load: NodeLoad | None = None
    problems: tuple[NodeProblem, ...] = ()
    reports_jobs: bool = False
    jobs: tuple[JobReport, ...] = ()
    probes: ProbeReport | None = None
    insecure: bool = False
    certificate_end: int = 0
    certificate_setting: str = ""

    def has_same_problems(self, other: "Liveness") -> bool:
        """Whether both records say the same about the database and the storage."""
        return (self.database_problem, self.storage_problems) == (other.database_problem, other.storage_problems)

    def recent_interruptions(self, now: int) -> int:
        """The number of interruptions within `FLAPPING_WINDOW` before ``now``."""
        return sum(now - FLAPPING_WINDOW < time <= now for time in self.interruptions)

    def is_flapping(self, now: int) -> bool:
        """Whether the node restarted or lost its lease too often to be relied on."""
        return self.recent_interruptions(now) >= FLAPPING_COUNT


# --- Imports of metadata from another source


class ImportState(StrEnum):
    """The life cycle of an import: loading → publishing → done, or if it is aborted before: aborting → aborted."""

    LOADING = "loading"
    PUBLISHING = "publishing"
    DONE = "done"
    ABORTING = "aborting"
    ABORTED = "aborted"


ENDED_IMPORT_STATES = frozenset({ImportState.DONE, ImportState.ABORTED})


class Import(Record):
    """An import of metadata from a file or another server, and its progress.

    - ``digest``: hash of the source and the options. An interrupted import can be resumed only with the same digest.
    - ``first_database``, ``databases``: the imported databases have the ids from ``first_database`` on, in the order of
      the source; ``databases`` is their number. The same holds for policies and users.
    - ``first_group``, ``first_shard``: likewise for shard groups and shards. 0 means that they keep their ids.
    - ``groups``, ``records``: the total numbers of shard groups and records.
    - ``nodes``: node id in the source → node id in this cluster. ``new_nodes``: those that the import creates.
    - ``raised``: if ids are kept, the values to which the id counters were raised, by kind.
    - ``shown``: whether any part of the import is or was visible to readers.
    - ``planned_at``: the time (nanoseconds since 1970) that repairs of the source are based on.
    - ``custom_records``: their total number. ``cluster_records`` of them belong to the cluster, and
      ``published_cluster_records`` of those were written so far.
    """

    id: Id
    state: Annotated[ImportState | str, KNOWN_FIRST]
    digest: bytes = Field(repr=False)
    source: str
    author: str = ""
    started_at: int = 0
    changed_at: int = 0
    planned_at: int = 0
    first_database: Id = 0
    databases: int = 0
    first_policy: Id = 0
    policies: int = 0
    first_user: Id = 0
    users: int = 0
    first_group: Id = 0
    first_shard: Id = 0
    groups: int = 0
    records: int = 0
    nodes: Mapping[int, int] = Field(default_factory=dict)
    new_nodes: tuple[int, ...] = ()
    raised: Mapping[str, int] = Field(default_factory=dict)
    shown: bool = False
    custom_records: int = 0
    cluster_records: int = 0
    published_cluster_records: int = 0

    @property
    def has_ended(self) -> bool:
        return self.state in ENDED_IMPORT_STATES
