"""The status of shards and nodes, as `etcdmeta shard status` and `etcdmeta node list` show it.

Everything here is calculated from one snapshot and the current time.

- An owner **serves** a shard if its status is active or leaving and its node is live. If the node never reported its
  liveness, only the status counts. A damaged owner does not count, even while it answers the reads that it can.
  Neither does one whose node cannot serve reads; see `NodeCapabilities`. One whose disk is full does: it can be read.
  A copy in doubt that refuses reads does not serve, but takes writes. While a node has not reported its files after a
  restore, that holds for all copies.
- **Health** (`Health`, the worst applicable value): `unavailable`, no owner serves the shard, or an unlisted range
  overlaps it; `unknown`, the snapshot is older than the caller accepts; `degraded`, fewer owners serve it than the
  retention policy requires, not counting those that take no writes, or one is damaged or in doubt; `orphan`, an
  owner's node was removed; `surplus`, more owners serve it than required, and none is leaving; `ok`.
- A degraded shard is **unwritable** if fewer owners serve it and take writes than a write needs by default.
- **Heat** (`Heat`): `hot`, the shard group accepts points with the current time; `warm`, it will do so later;
  `expiring`, it expires within the duration of one shard group; `cold`, none of these.

A shard may have no owners: in metadata from a single InfluxDB server, none has any. Then it is unavailable.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from types import MappingProxyType
from typing import NamedTuple, Protocol

from etcdmeta.model.capabilities import Impairment, NodeCapabilities, derive_capabilities, impairment_of
from etcdmeta.model.catch_up import NO_ANSWER, is_unwanted_copy
from etcdmeta.model.doubts import Doubt, find_doubt, find_report, list_awaited_nodes, list_reports
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import (
    CopyProgress,
    Liveness,
    LivenessLookup,
    Node,
    RetentionPolicy,
    Shard,
    ShardGroup,
    ShardOwner,
    StorageProblem,
    Zone,
    find_min_copies,
)
from etcdmeta.model.names import format_size, name_nodes, pluralize
from etcdmeta.model.node_preferences import ALL_MATCH, NodePreferences, Unmatched
from etcdmeta.model.restore_doubts import FILES_GONE, find_unlisted_overlaps
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OWNER_STATUSES, UNKNOWN_STATUS, NodeState, OwnerStatus
from etcdmeta.model.times import MAX_TIME

COPY_STALL_TIMEOUT = 60 * SECOND
"""Nanoseconds without a progress report after which a copy is shown as stalled. Nodes report every 5 s."""
CATCHING_UP = "catching-up"
"""What is shown in place of the status of an owner that has missed writes; see `can_catch_up`."""
DAMAGED = "damaged"
"""What is shown in place of the status of an owner whose node has found its copy damaged, until that has healed."""
IN_DOUBT = "in-doubt"
"""What is shown in place of the status of an owner that refuses reads for a doubt; see `etcdmeta.model.doubts`."""


class Health(StrEnum):
    """The health of a shard, from worst to best. The module's docstring defines the values."""

    UNAVAILABLE = "unavailable"
    UNKNOWN = "unknown"
    DEGRADED = "degraded"
    ORPHAN = "orphan"
    SURPLUS = "surplus"
    OK = "ok"

    @property
    def severity(self) -> int:
        """A number for sorting: 0 is the worst."""
        return _SEVERITY[self]


_SEVERITY = {health: number for number, health in enumerate(Health)}


class Heat(StrEnum):
    """How a shard group is used. The module's docstring defines the values. A deleted group is not removed yet."""

    HOT = "hot"
    WARM = "warm"
    COLD = "cold"
    EXPIRING = "expiring"
    DELETED = "deleted"


class NodeAvailability(StrEnum):
    """Whether an owner's node is up, as far as it is known."""

    LIVE = "live"
    DOWN = "down"
    GONE = "gone"  # removed from the cluster
    UNREPORTED = "unreported"  # the node never reported its liveness


_MAY_BE_UP = frozenset({NodeAvailability.LIVE, NodeAvailability.UNREPORTED})


class NodeReports(LivenessLookup, Protocol):
    """What nodes report: their liveness and the progress of their copies. `Snapshot` implements it."""

    def progress(self, shard_id: int, node_id: int) -> CopyProgress | None:
        """The progress of copying the shard to the node. None if it is unknown."""


# --- The status of one shard


def can_catch_up(shard: Shard, owner: ShardOwner) -> bool:
    """Whether the owner is catching up, and a complete copy is left for that. The node of that copy may be down."""
    return owner.is_catching_up and bool(shard.serving_owners())


def shown_status(owner: ShardOwner) -> str:
    """The status of an owner for people."""
    if owner.damage:
        return DAMAGED
    return CATCHING_UP if owner.is_catching_up else str(owner.status)


def shown_reason(owner: ShardOwner) -> str:
    """What explains the `shown_status`; it may be empty."""
    return owner.damage or owner.reason


class OwnerDetails(NamedTuple):
    """An owner of a shard, together with the state of its node and of its copy.

    ``progress`` is that of the current attempt to copy the shard, if there is one. ``down_since`` is when the node was
    seen to go down (nanoseconds), None if unknown. ``stalled``: the owner is copying, and has made no progress for
    `COPY_STALL_TIMEOUT` although its node is not down, and does not wait for disk space. ``catching_up``: see
    `can_catch_up`; false also for a first copy to a node that is being emptied. ``database_problem``: set if its node
    is down because of its database. ``storage_problem``: the worst one that its node reports, unless the node is down.
    ``capabilities``: what its node can do now. ``misplaced``: its node does not match the policy's node selector.

    For a copy in doubt on a node that is up, ``pulls_from`` and ``awaits`` are the sources and the absent nodes of its
    `Doubt`. ``pull_problem``: why a pull of its node fails, if this copy must pull first. ``is_binding``: the doubt
    follows a restore, and the copy refuses reads also for absent nodes. ``awaits_reports``: ``awaits`` are the nodes
    that have not reported their files since the restore.
    """

    record: ShardOwner
    availability: NodeAvailability
    serves: bool
    progress: CopyProgress | None = None
    down_since: int | None = None
    stalled: bool = False
    catching_up: bool = False
    database_problem: str = ""
    storage_problem: StorageProblem | None = None
    capabilities: NodeCapabilities = NodeCapabilities()
    misplaced: bool = False
    pulls_from: tuple[int, ...] = ()
    awaits: tuple[int, ...] = ()
    pull_problem: str = ""
    is_binding: bool = False
    awaits_reports: bool = False

    @property
    def is_in_doubt(self) -> bool:
        """Also true if it serves, because it awaits only absent nodes."""
        return self.refuses_reads or bool(self.awaits)

    @property
    def refuses_reads(self) -> bool:
        """Whether a doubt keeps it from serving."""
        return bool(self.pulls_from) or self.is_binding

    @property
    def absent_holders(self) -> tuple[int, ...]:
        """Those of ``awaits`` from which it must pull because of a loss or a restore."""
        if self.awaits_reports:
            return ()
        return tuple(node_id for node_id in self.awaits if node_id in self.record.holders)

    @property
    def impairment(self) -> Impairment | None:
        """Why its node only half works. None if the node is down, or works."""
        return self._find_capabilities().impairment

    def _find_capabilities(self) -> NodeCapabilities:
        """Returns the capabilities, also if a program has built this object with only the ``storage_problem``."""
        if self.storage_problem is None or self.capabilities.impairments:
            return self.capabilities
        return derive_capabilities([impairment_of(self.storage_problem)], is_joined=True)

    @property
    def impairing_problem(self) -> StorageProblem | None:
        """Its ``storage_problem``, if that is the `impairment`."""
        problem = self.storage_problem
        return problem if problem is not None and impairment_of(problem) is self.impairment else None

    @property
    def impairment_summary(self) -> str:
        """The words for `impairment`, or an empty text. They name a storage problem also if its kind is unknown."""
        if self.impairing_problem:
            return self.impairing_problem.summary
        return self.impairment.summary if self.impairment else ""

    @property
    def node_id(self) -> int:
        return self.record.node_id

    @property
    def status(self) -> OwnerStatus | str:
        return self.record.status

    @property
    def shown_status(self) -> str:
        """The status, or `DAMAGED`, `IN_DOUBT` or `CATCHING_UP`."""
        if self.record.damage:
            return DAMAGED
        if self.refuses_reads:
            return IN_DOUBT
        return CATCHING_UP if self.catching_up else str(self.status)

    @property
    def has_failed(self) -> bool:
        """Whether the owner is failed, and does not catch up by itself."""
        return self.status == OwnerStatus.FAILED and not self.catching_up

    @property
    def is_up(self) -> bool:
        """Whether the owner's node may be running."""
        return self.availability in _MAY_BE_UP

    @property
    def gave_no_answer(self) -> bool:
        """Whether it was marked because it did not answer, and has not begun to catch up.

        A node that has crashed looks like this until its lease ends.
        """
        is_waiting = self.condition == CATCHING_UP and self.status == OwnerStatus.FAILED
        return is_waiting and self.record.reason == NO_ANSWER and not self.impairment

    @property
    def missing_bytes(self) -> int:
        """For how much more space on its node's disk the copy waits. 0 if it does not wait for that."""
        return self.progress.missing_bytes if self.progress is not None and self.is_up else 0

    @property
    def node_state(self) -> str:
        """``node live``, ``node down``, ``database down``, ``disk full``."""
        if self.impairment:
            return self.impairment_summary
        return "database down" if self.database_problem else f"node {self.availability}"

    @property
    def healing_problem(self) -> str:
        """Why the node could not remove the damaged parts. An older release may have left this in the record."""
        is_waiting = self.record.damage and self.status != OwnerStatus.COPYING
        return self.record.healing_problem if is_waiting else ""

    @property
    def catch_up_failure(self) -> str:
        """Why the last try to catch up has failed. Empty before the first one, which sets a source, and during one.

        For a damaged owner, a try begins with the removal of the damaged parts.
        """
        if self.healing_problem:
            return self.healing_problem
        has_failed = self.catching_up and self.status == OwnerStatus.FAILED and self.record.source is not None
        is_new_damage = self.record.damage and self.record.reason == DAMAGED  # no try has failed: it was marked again
        return self.record.reason if has_failed and not is_new_damage else ""

    @property
    def condition(self) -> str:
        """The most important fact about the owner: `shown_status`, or ``gone``, ``down`` or ``unreachable``.

        ``unknown`` is a status that only a newer version of etcdmeta knows. A failed owner is ``failed`` even while its
        node is down, because it does not serve when the node is back. The same holds for a damaged one.
        """
        if self.availability is NodeAvailability.GONE:
            return "gone"
        if self.status not in OWNER_STATUSES:
            return "unknown"
        if self.availability is NodeAvailability.DOWN and self.shown_status not in (OwnerStatus.FAILED, DAMAGED):
            return "down"
        if self.capabilities.is_unreachable and self.record.has_intact_copy:
            return Impairment.UNREACHABLE.value
        return self.shown_status


class ShardStatus(NamedTuple):
    """The status of one shard: a row of `shard status`.

    ``ready`` is the number of owners that serve the shard, ``wanted`` the number that the retention policy requires.
    ``missing_nodes`` is how many more nodes the cluster needs for that.
    ``shared_zone`` is the failure zone with several owners, although they could be better spread; empty if there is
    none. ``reason`` explains anything unusual. ``revision`` is when the shard group was last changed. Times are
    nanoseconds since 1970. ``unlisted_on``: the nodes that have files in its range of time which the restored metadata
    lacks, so that reads fail.

    This is a plain dataclass, because there can be many thousands of them.
    """

    shard_id: int
    database: str
    policy: str
    group_id: int
    start: int
    end: int
    expires: int | None
    truncated_at: int | None
    deleted_at: int | None
    heat: Heat
    ready: int
    wanted: int
    missing_nodes: int
    owners: tuple[OwnerDetails, ...]
    health: Health
    shared_zone: str
    reason: str
    last_attempt: int
    revision: int
    unlisted_on: tuple[int, ...] = ()

    @property
    def is_deleted(self) -> bool:
        """Whether the shard's group is marked as deleted. It is removed later."""
        return self.deleted_at is not None

    @property
    def min_copies(self) -> int:
        """See `Shard.min_copies`."""
        return find_min_copies((owner.record for owner in self.owners), self.wanted)

    @property
    def is_unwritable(self) -> bool:
        """Whether it can be read, but writes that name no ``min_copies`` fail."""
        return self.health is Health.DEGRADED and _lacks_writers(self.owners, self.wanted)

    @property
    def misplaced(self) -> int:
        """The number of its owners whose nodes do not match the policy's node selector."""
        return sum(owner.misplaced for owner in self.owners)


class CountedStatuses(Sequence[ShardStatus]):
    """A sequence that knows which of its shards are alike. `etcdmeta.model.shard_statuses` implements it."""

    @abstractmethod
    def counted(self) -> list[tuple[ShardStatus, int]]:
        """See `count_alike`."""

    def kinds(self) -> list[tuple[ShardStatus, int]]:
        """See `count_kinds`."""
        return self.counted()


def count_alike(statuses: Iterable[ShardStatus]) -> list[tuple[ShardStatus, int]]:
    """The first of each set of shards that are known to be alike, with the size of the set; in the given order.

    Such shards differ only in their id, group and policy, and in the past of their owners; see `OwnerPattern`. Where
    owners are scattered, there are nearly as many sets as shards, so prefer `count_kinds`.
    """
    return statuses.counted() if isinstance(statuses, CountedStatuses) else [(status, 1) for status in statuses]


def count_kinds(statuses: Iterable[ShardStatus]) -> list[tuple[ShardStatus, int]]:
    """Like `count_alike`, but shards of one kind may also differ in which ordinary nodes own them.

    Whatever summarises a cluster uses this, instead of a loop over its shards. It must not depend on the node id of an
    owner with which nothing is wrong; see `ShardStatusBuilder.ordinary_nodes`.
    """
    return statuses.kinds() if isinstance(statuses, CountedStatuses) else count_alike(statuses)


class ShardStatusBuilder:
    """Builds the status of many shards from one snapshot.

    - ``reports``: the snapshot. ``nodes``: its nodes by id, including removed ones.
    - ``now``: the current time in nanoseconds.
    - ``stale``: the snapshot is older than the caller accepts, so the health is at best `unknown`.
    - ``down_databases``: the result of `Snapshot.down_databases`.
    - ``storage_problems``: the result of `Snapshot.all_storage_problems`.
    - ``capabilities``: `Snapshot.capabilities`. Without it, they follow from the other arguments.
    - ``doubts``: the snapshot. Without it, no copy is in doubt.
    """

    def __init__(
        self,
        reports: NodeReports,
        nodes: Mapping[int, Node],
        now: int,
        *,
        stale: bool = False,
        down_databases: Sequence[Liveness] = (),
        storage_problems: Mapping[int, Sequence[StorageProblem]] = MappingProxyType({}),
        capabilities: Callable[[int], NodeCapabilities] | None = None,
        doubts: Snapshot | None = None,
    ) -> None:
        self._reports = reports
        self._nodes = nodes
        self._now = now
        self._stale = stale
        self._down_since = {n.id: n.down_since for n in nodes.values() if n.down_since and not reports.is_live(n.id)}
        self._down_since |= {report.node_id: report.database_down_since for report in down_databases}
        self._database_problems = {report.node_id: report.database_problem for report in down_databases}
        self._storage_problems = {node: found[0] for node, found in storage_problems.items() if reports.is_live(node)}
        self._zones = {node_id: node.zone() for node_id, node in nodes.items()}
        self._joined = {node.id for node in nodes.values() if node.takes_shards}
        self._preferences = NodePreferences(nodes.values())
        self._target_zones: dict[Unmatched, set[Zone]] = {}
        self.availability = {node_id: self._find_availability(node) for node_id, node in nodes.items()}
        self._capabilities_of = capabilities or self._derive_capabilities
        self._doubts = doubts
        reported = () if doubts is None else list_reports(doubts)
        self.doubt_reports = {node: report for node, report in reported if self.availability.get(node) in _MAY_BE_UP}
        """Of the nodes that are up, and have copies in doubt."""
        self._awaited = () if doubts is None else tuple(list_awaited_nodes(doubts))
        self.unlisted_overlaps = {} if doubts is None else find_unlisted_overlaps(doubts)
        """See `find_unlisted_overlaps`."""

    @classmethod
    def of(cls, snapshot: Snapshot, now: int, *, stale: bool = False) -> ShardStatusBuilder:
        """The builder for the shards of a snapshot."""
        nodes = {node.id: node for node in snapshot.nodes(include_removed=True)}
        return cls(
            snapshot,
            nodes,
            now,
            stale=stale,
            down_databases=snapshot.down_databases(),
            storage_problems=snapshot.all_storage_problems(),
            capabilities=snapshot.capabilities,
            doubts=snapshot,
        )

    def ordinary_nodes(self) -> set[int]:
        """The nodes that may be up, accept shards and have no impairment.

        The status of a shard depends only on the `availability`, the zone and the labels of such a node, not on its id.
        """
        working = {node_id for node_id in self._joined if not self._capabilities_of(node_id).impairments}
        return working - self._down_since.keys()

    @property
    def now(self) -> int:
        return self._now

    def find_unmatched(self, policy: RetentionPolicy, *, is_old: bool = False) -> Unmatched:
        """The nodes on which a copy of the policy's shards is misplaced; see `NodePreferences.find_unmatched`."""
        return self._preferences.find_unmatched(policy, is_old=is_old)

    def build(self, database: str, policy: RetentionPolicy, group: ShardGroup) -> Iterator[ShardStatus]:
        """The status of each shard of a group. ``database`` is the database's name."""
        place = self._describe_group(database, policy, group)
        wanted = 0 if group.is_deleted else policy.replicas
        is_old = policy.is_old(group.effective_end, self._now)
        unmatched = ALL_MATCH if group.is_deleted else self.find_unmatched(policy, is_old=is_old)
        for shard in group.shards:
            owners = tuple([self._build_owner(shard, owner, unmatched) for owner in shard.owners])
            ready = sum([owner.serves for owner in owners])
            health, reason = self._evaluate(group, owners, ready, wanted)
            shared_zone = "" if group.is_deleted else self._find_shared_zone(owners, unmatched)
            reason = reason or _describe_placement(owners, shared_zone)
            missing = self._count_missing_nodes(owners, wanted)
            yield ShardStatus(
                shard.id,
                *place,
                ready,
                wanted,
                missing,
                owners,
                health,
                shared_zone,
                reason,
                shard.last_attempt,
                group.mod_revision,
                self.unlisted_overlaps.get(group.id, ()),
            )

    def build_like(
        self, database: str, policy: RetentionPolicy, group: ShardGroup, alike: Mapping[int, ShardStatus]
    ) -> Iterator[ShardStatus]:
        """Like `build`, without evaluating anything: ``alike`` has for each shard id the status of one that is alike.

        Shards that are missing in ``group`` also take the past of their owners from there.
        """
        place, shards = self._describe_group(database, policy, group), {shard.id: shard for shard in group.shards}
        for shard_id, like in alike.items():
            owners, last_attempt = like.owners, like.last_attempt
            if (shard := shards.get(shard_id)) is not None:
                owners = tuple([OwnerDetails(own, *other[1:]) for own, other in zip(shard.owners, owners, strict=True)])
                last_attempt = shard.last_attempt
            yield ShardStatus(
                shard_id,
                *place,
                like.ready,
                like.wanted,
                like.missing_nodes,
                owners,
                like.health,
                like.shared_zone,
                like.reason,
                last_attempt,
                group.mod_revision,
                like.unlisted_on,
            )

    def _describe_group(
        self, database: str, policy: RetentionPolicy, group: ShardGroup
    ) -> tuple[str, str, int, int, int, int | None, int | None, int | None, Heat]:
        """The fields of `ShardStatus` from ``database`` to ``heat``."""
        expires = min(group.end + int(policy.duration), MAX_TIME) if policy.duration else None
        times = group.start, group.end, expires, group.truncated_at, group.deleted_at
        return database, policy.name, group.id, *times, heat_of(group, policy, self._now)

    def _find_availability(self, node: Node) -> NodeAvailability:
        if node.state == NodeState.REMOVED:
            return NodeAvailability.GONE
        live = self._reports.is_live(node.id)
        if live is None:
            return NodeAvailability.UNREPORTED
        return NodeAvailability.LIVE if live else NodeAvailability.DOWN

    def _derive_capabilities(self, node_id: int) -> NodeCapabilities:
        impairments = [] if self.availability.get(node_id) in _MAY_BE_UP else [Impairment.DOWN]
        if problem := self._storage_problems.get(node_id):
            impairments.append(impairment_of(problem))
        return derive_capabilities(impairments, is_joined=node_id in self._joined)

    def _build_owner(self, shard: Shard, owner: ShardOwner, unmatched: Unmatched) -> OwnerDetails:
        availability = self.availability.get(owner.node_id, NodeAvailability.GONE)
        capabilities = self._capabilities_of(owner.node_id)
        doubt = self._find_doubt(shard, owner) or Doubt((), ())
        pulls_from, awaits = doubt.sources, doubt.absent
        serves = owner.has_intact_copy and capabilities.serves_reads and not doubt.refuses
        progress, stalled = None, False
        if owner.status == OwnerStatus.COPYING:
            progress = _find_progress(self._reports, shard, owner)
            last = _last_progress(owner, progress)
            lacks_space = progress is not None and progress.missing_bytes > 0
            should_advance = availability in _MAY_BE_UP and not self._stale and not lacks_space
            if last is not None and should_advance:
                stalled = self._now - last > COPY_STALL_TIMEOUT
            if progress is not None and (stalled or not should_advance):
                # Without the rates, the time that is left is unknown, too.
                progress = progress.model_copy(update={"bytes_per_second": None, "fraction_per_second": None})
        return OwnerDetails(
            owner,
            availability,
            serves,
            progress,
            self._down_since.get(owner.node_id),
            stalled,
            can_catch_up(shard, owner) and not is_unwanted_copy(self._nodes.get(owner.node_id), owner),
            self._database_problems.get(owner.node_id, ""),
            self._storage_problems.get(owner.node_id),
            capabilities,
            misplaced=owner.node_id in unmatched,
            pulls_from=pulls_from,
            awaits=awaits,
            pull_problem=self._find_pull_problem(owner.node_id) if pulls_from else "",
            is_binding=doubt.is_binding,
            awaits_reports=doubt.is_binding and bool(self._awaited),
        )

    def _find_doubt(self, shard: Shard, owner: ShardOwner) -> Doubt | None:
        is_up = self.availability.get(owner.node_id) in _MAY_BE_UP
        if self._awaited and is_up and owner.has_intact_copy:  # Routers also refuse for an owner without a gate.
            return Doubt((), self._awaited, is_binding=True)
        has_holders = is_up and bool(owner.holders or owner.lacks_points)
        if self._doubts is None or owner.damage or not (has_holders or owner.node_id in self.doubt_reports):
            return None
        return find_doubt(self._doubts, shard, owner)

    def _find_pull_problem(self, node_id: int) -> str:
        report = None if self._doubts is None else find_report(self._doubts, node_id)
        return "" if report is None else report.problem

    def _count_missing_nodes(self, owners: Iterable[OwnerDetails], wanted: int) -> int:
        """Nodes that are down count, because they can be started. A draining node counts while it has a copy."""
        if wanted <= len(self._joined):
            return 0
        holders = {o.node_id for o in owners if o.record.serves and o.availability is not NodeAvailability.GONE}
        return max(0, wanted - len(self._joined | holders))

    def _find_shared_zone(self, owners: Sequence[OwnerDetails], unmatched: Unmatched) -> str:
        """The zone with at least two more owners than another zone to which one could move, or an empty text."""
        zones = [
            self._zones[owner.node_id]
            for owner in owners
            if owner.status != OwnerStatus.LEAVING and owner.availability is not NodeAvailability.GONE
        ]
        if len(set(zones)) == len(zones):
            return ""
        zone, count = Counter(zones).most_common(1)[0]
        # A rebalance takes no copy from a matching node to another one, but a misplaced copy may go anywhere.
        has_misplaced = any(owner.misplaced and self._zones[owner.node_id] == zone for owner in owners)
        target_zones = self._find_target_zones(ALL_MATCH if has_misplaced else unmatched)
        return str(zone) if any(zones.count(other) <= count - 2 for other in target_zones) else ""

    def _find_target_zones(self, unmatched: Unmatched) -> set[Zone]:
        """The zones of the matching nodes that accept shards."""
        if unmatched not in self._target_zones:
            self._target_zones[unmatched] = {self._zones[node_id] for node_id in self._joined - unmatched}
        return self._target_zones[unmatched]

    def _evaluate(
        self, group: ShardGroup, owners: tuple[OwnerDetails, ...], ready: int, wanted: int
    ) -> tuple[Health, str]:
        """The health of a shard and its reason."""
        if group.is_deleted:
            return Health.OK, "group deleted"
        health = health_of(owners, ready, wanted)
        reason = self._describe_problems(owners, ready, wanted)
        if unlisted_on := self.unlisted_overlaps.get(group.id):
            cause = f"unlisted files on {name_nodes(unlisted_on)} overlap it"
            health, reason = Health.UNAVAILABLE, " · ".join(filter(None, [cause, reason]))
        if not self._stale:
            return health, reason
        return Health.UNKNOWN, f"last known {health}" + (f": {reason}" if reason else "")

    def _describe_problems(self, owners: tuple[OwnerDetails, ...], ready: int, wanted: int) -> str:
        """Everything unusual about the shard, in the order of its owners. Empty if there is nothing."""
        if not owners:
            return "no owners"
        problems = [text for owner in owners if (text := self._describe_owner_problem(owner, ready))]
        if any(owner.awaits_reports for owner in owners):
            problems.insert(0, f"in doubt until the files of {name_nodes(self._awaited)} are reported")
        if ready and _lacks_writers(owners, wanted):
            problems.insert(0, "cannot be written")
        if len(owners) < wanted:
            problems.append(f"the policy wants {wanted} owners")
        elif ready > wanted and not problems:
            problems.append(f"the policy wants {wanted} owner{'s' * (wanted != 1)}")
        return " · ".join(problems)

    def _describe_owner_problem(self, owner: OwnerDetails, ready: int) -> str:
        record, condition = owner.record, owner.condition
        node = f"n{record.node_id}"
        if condition == "gone":
            return f"{node}: node gone"
        if condition == "down":
            text = f"{node}: {self._describe_downtime(owner)}"
            return f"{text}, must catch up" if owner.catching_up else text
        if condition == DAMAGED:
            return ", ".join(filter(None, [f"{node}: damaged ({record.damage})", self._describe_healing(owner, ready)]))
        if owner.impairment and not owner.has_failed:
            text = f"{node}: {self._describe_impairment(owner)}"
            return f"{text}, must catch up" if owner.catching_up else text
        if owner.awaits_reports:
            return ""  # The shard says that once, and without the owner, because shards of one kind share their reason.
        if owner.pulls_from:
            failure = f", last try failed ({owner.pull_problem})" if owner.pull_problem else ""
            return f"{node} is in doubt, pulls from {name_nodes(owner.pulls_from)}{failure}"
        if owner.awaits:
            return f"{node} is in doubt, awaits {name_nodes(owner.awaits)}"
        if owner.is_binding:
            return f"{node} is in doubt, lacks points after a restore"
        if condition == CATCHING_UP:
            if not ready and owner.status == OwnerStatus.FAILED:
                return f"{node} must catch up, and has no source"
            if owner.gave_no_answer:
                return f"{node} did not answer, must catch up"
            if owner.catch_up_failure:
                return f"{node} is catching up, last try failed ({owner.catch_up_failure})"
            return f"{node} is catching up{self._describe_copy(owner)}"
        problem = OWNER_STATUSES.get(record.status, UNKNOWN_STATUS).problem
        reason = f" ({record.reason})" if record.reason else ""
        text = problem.format(node=node, reason=reason, status=str(record.status))
        return text + self._describe_copy(owner) if condition == OwnerStatus.COPYING else text

    def _describe_downtime(self, owner: OwnerDetails) -> str:
        return f"{'database ' * bool(owner.database_problem)}down{self._format_time_since(owner.down_since)}"

    def _describe_impairment(self, owner: OwnerDetails) -> str:
        since = owner.impairing_problem.since if owner.impairing_problem else 0
        return f"{owner.impairment_summary}{self._format_time_since(since or None)}"

    def _describe_healing(self, owner: OwnerDetails, ready: int) -> str:
        """What a damaged owner does now. Empty if it does nothing."""
        if owner.availability is NodeAvailability.DOWN:
            return self._describe_downtime(owner)
        if owner.impairment:
            return self._describe_impairment(owner)
        if owner.catch_up_failure:
            return f"last try to heal failed ({owner.catch_up_failure})"
        if owner.record.serves:
            refused = "all reads" if owner.record.damage == FILES_GONE else "the reads that touch the damage"
            return "steps back" if ready else f"refuses {refused}"
        if owner.status == OwnerStatus.COPYING:
            return f"heals{self._describe_copy(owner)}"
        return "heals by itself" if owner.catching_up and ready else ""

    def _describe_copy(self, details: OwnerDetails) -> str:
        """The source of a copy, and whether the copy makes progress."""
        owner, text = details.record, ""
        if owner.source is not None:
            text += f" from n{owner.source}"
            source = self.availability.get(owner.source, NodeAvailability.GONE)
            if source not in _MAY_BE_UP:
                text += f", which is {source}"
        if details.missing_bytes:
            text += f", waits for {format_size(details.missing_bytes)} of disk space on n{owner.node_id}"
        if details.stalled:
            text += f", no progress{self._format_time_since(_last_progress(owner, details.progress))}"
        return text

    def _format_time_since(self, since: int | None) -> str:
        return "" if since is None else f" for {format_seconds((self._now - since) / SECOND)}"


def _describe_placement(owners: Iterable[OwnerDetails], shared_zone: str) -> str:
    """The reason of a healthy shard whose owners share a zone or are misplaced. Empty for other shards."""
    if shared_zone:
        return f"several owners are in zone {shared_zone}"
    # The text names no node, because shards of one kind share their reason.
    misplaced = sum(owner.misplaced for owner in owners)
    return f"{pluralize(misplaced, 'copy', 'copies')} misplaced" if misplaced else ""


def is_copy_advancing(reports: NodeReports, shard: Shard, owner: ShardOwner, now: int) -> bool:
    """Whether the owner is copying, and neither waits for disk space nor has stalled."""
    if owner.status != OwnerStatus.COPYING:
        return False
    progress = _find_progress(reports, shard, owner)
    if progress is not None and progress.missing_bytes:
        return False
    last = _last_progress(owner, progress)
    return last is not None and now - last <= COPY_STALL_TIMEOUT


def _find_progress(reports: NodeReports, shard: Shard, owner: ShardOwner) -> CopyProgress | None:
    """The last report of a copying owner. None if it belongs to an earlier attempt."""
    progress = reports.progress(shard.id, owner.node_id)
    return progress if progress is not None and progress.attempt == owner.attempt else None


def _last_progress(owner: ShardOwner, progress: CopyProgress | None) -> int | None:
    """When a copy last made progress. Before its first report, when it began."""
    return owner.since if progress is None else progress.updated


def count_writers(owners: Iterable[OwnerDetails]) -> int:
    """The owners that serve the shard or must only pull first, and can store points."""
    able = (owner for owner in owners if owner.capabilities.takes_writes and not owner.storage_problem)
    return sum([owner.serves or owner.refuses_reads for owner in able])


def _lacks_writers(owners: Sequence[OwnerDetails], wanted: int) -> bool:
    return count_writers(owners) < find_min_copies((owner.record for owner in owners), wanted)


def health_of(owners: tuple[OwnerDetails, ...], ready: int, wanted: int) -> Health:
    """The health of a shard, if the snapshot is recent enough."""
    if ready == 0:
        return Health.UNAVAILABLE
    if count_writers(owners) < wanted or any(owner.condition == DAMAGED or owner.is_in_doubt for owner in owners):
        return Health.DEGRADED
    if any(owner.availability is NodeAvailability.GONE for owner in owners):
        return Health.ORPHAN
    if ready > wanted and not any(owner.status == OwnerStatus.LEAVING for owner in owners):
        return Health.SURPLUS
    return Health.OK


def heat_of(group: ShardGroup, policy: RetentionPolicy, now: int) -> Heat:
    """The heat of a shard group at the time ``now`` (nanoseconds)."""
    if group.is_deleted:
        return Heat.DELETED
    if group.contains(now):
        return Heat.HOT
    if now < group.start < group.effective_end:
        return Heat.WARM
    if policy.duration and group.end + policy.duration - now <= policy.group_duration:
        return Heat.EXPIRING
    return Heat.COLD


def format_seconds(seconds: float) -> str:
    """An approximate length of time for a sentence: ``40 s``, ``6 min``, ``5 h``, ``3 days``."""
    seconds = max(0.0, seconds)
    if seconds < 90:
        return f"{seconds:.0f} s"
    if seconds < 90 * 60:
        return f"{seconds / 60:.0f} min"
    if seconds < 36 * 3600:
        return f"{seconds / 3600:.0f} h"
    return f"{seconds / 86400:.0f} days"


# --- Summary of many shards


class TotalCopyProgress(NamedTuple):
    """The progress of several copies together, as far as it is known.

    ``fraction``: how much is done, from 0 to 1. ``seconds_left``: the time until the slowest copy is done.
    """

    fraction: float | None
    bytes_per_second: int | None
    seconds_left: float | None

    @classmethod
    def of(cls, copies: Iterable[CopyProgress]) -> TotalCopyProgress:
        copies = list(copies)
        fractions = [(copy.fraction, copy.bytes_total) for copy in copies if copy.fraction is not None]
        # Copies that catch up have no size. If there are no others, each has the same weight.
        sizes = [(fraction, size) for fraction, size in fractions if size] or [(each, 1) for each, _ in fractions]
        known = [left for copy in copies if (left := copy.seconds_left) is not None]
        total = sum(size for _, size in sizes)
        return cls(
            fraction=sum(fraction * size for fraction, size in sizes) / total if total else None,
            bytes_per_second=sum(copy.bytes_per_second or 0 for copy in copies) or None,
            seconds_left=max(known) if known and len(known) == len(copies) else None,
        )


class HealthSummary(NamedTuple):
    """The health of a set of shards and of the nodes, in a few numbers.

    - ``verdict``: in a `StatusView`, that of its ``findings``. Deleted shards are only counted, in ``deleted``.
    - ``copying``: the number of running copies, ``copies``: their progress.
    - ``down``, ``unreported``: ids of nodes that are down, and of those that never reported their liveness.
    - ``databases_down``: those of ``down`` whose agent runs.
    - ``misplaced``: the number of copies on nodes that their policy does not prefer. They do not affect the verdict.
    """

    verdict: Health
    shards: int
    by_health: Mapping[Health, int]
    deleted: int
    copying: int
    copies: TotalCopyProgress
    nodes: int
    down: tuple[int, ...]
    unreported: tuple[int, ...]
    databases_down: tuple[int, ...] = ()
    misplaced: int = 0


def summarise_health(
    statuses: Iterable[ShardStatus],
    availability: Mapping[int, NodeAvailability],
    *,
    stale: bool = False,
    down_databases: Sequence[Liveness] = (),
) -> HealthSummary:
    """Summarise the status of shards. ``availability`` is that of all nodes, by id.

    The verdict is at best `unknown` if the snapshot is ``stale``, also without any shard.
    """
    counts = dict.fromkeys(Health, 0)
    deleted = misplaced = 0
    copies: list[OwnerDetails] = []
    for status, number in count_kinds(statuses):
        if status.is_deleted:
            deleted += number
            continue
        counts[status.health] += number
        misplaced += number * status.misplaced
        copies += [owner for owner in status.owners if owner.status == OwnerStatus.COPYING]
    best = Health.UNKNOWN if stale else Health.OK
    return HealthSummary(
        verdict=next(health for health in Health if counts[health] or health is best),
        shards=sum(counts.values()),
        by_health={health: n for health, n in counts.items() if n},
        deleted=deleted,
        copying=len(copies),
        copies=TotalCopyProgress.of(copy.progress for copy in copies if copy.progress is not None),
        nodes=sum(state is not NodeAvailability.GONE for state in availability.values()),
        down=_nodes_with(NodeAvailability.DOWN, availability),
        unreported=_nodes_with(NodeAvailability.UNREPORTED, availability),
        databases_down=tuple(report.node_id for report in down_databases),
        misplaced=misplaced,
    )


def _nodes_with(wanted: NodeAvailability, availability: Mapping[int, NodeAvailability]) -> tuple[int, ...]:
    return tuple(sorted(node_id for node_id, state in availability.items() if state is wanted))


def rank_by_health(status: ShardStatus) -> tuple[bool, int, int, int, int]:
    """Sorts by health, worst first, then by time, newest first. Deleted shards are last."""
    return status.is_deleted, status.health.severity, -status.start, status.group_id, status.shard_id


def worst_first(statuses: Iterable[ShardStatus]) -> Sequence[ShardStatus]:
    return sorted(statuses, key=rank_by_health)


# --- The condition of a node

JOINING_TIMEOUT = 10 * SECOND
"""Nanoseconds that a new node has for its first liveness report, before it is shown as down.

It is not longer than the default lease of that report. So a node that reports and then crashes is never `joining`.
"""


class NodeCondition(StrEnum):
    """The state of a node in one word, from its record and its liveness.

    - `removing` and `removed` have priority over everything else.
    - `draining` and `live`: the node is live.
    - `down`: it is not live. For the first seconds after it joined it is `joining` instead, because its first liveness
      report follows a little later.
    - `unknown`: it never reported its liveness. If it is draining, it is `draining`.
    """

    LIVE = "live"
    DOWN = "down"
    DRAINING = "draining"
    JOINING = "joining"
    UNKNOWN = "unknown"
    REMOVING = "removing"
    REMOVED = "removed"


def condition_of(node: Node, live: bool | None, now: int) -> NodeCondition:
    """The condition of a node. ``live`` is the result of `Snapshot.is_live`, ``now`` the time in nanoseconds."""
    if node.state == NodeState.REMOVED:
        return NodeCondition.REMOVED
    if node.state == NodeState.REMOVING:
        return NodeCondition.REMOVING
    if live is False:
        return NodeCondition.JOINING if 0 <= now - node.joined_at < JOINING_TIMEOUT else NodeCondition.DOWN
    if node.state == NodeState.DRAINING:
        return NodeCondition.DRAINING
    return NodeCondition.LIVE if live else NodeCondition.UNKNOWN
