"""Collects and judges the health of etcd, the local cache and the nodes, for `etcdmeta health` and `etcdmeta check`.

If the store connects to agents instead of etcd (``--endpoints agent://…``), the agents are judged in place of etcd's
members. What only etcd knows, such as its database size and its alarms, is then not checked.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from etcdmeta.cache.continuity import IF_CLUSTER_WAS_LOST, find_emptied_cluster
from etcdmeta.cache.state import FollowerState
from etcdmeta.errors import AccessRefused, EtcdMetaError, NotInitialised, SchemaTooNew, Unavailable
from etcdmeta.model.damaged_copies import count_damaged_copies
from etcdmeta.model.health import Health, NodeCondition, ShardStatusBuilder, condition_of
from etcdmeta.model.names import pluralize
from etcdmeta.model.shard_statuses import evaluate_statuses
from etcdmeta.report.compaction import find_compaction_warnings
from etcdmeta.report.disks import find_filling_disks, name_filling_disks
from etcdmeta.report.hold_notices import HELD, find_file_warnings, summarise_hold
from etcdmeta.report.storage_problems import name_storage_problems
from etcdmeta.report.text import format_age, list_some

if TYPE_CHECKING:
    from etcdmeta.model.entities import DiskUsage, StorageProblem
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.store import Freshness, MemberStatus, MetaStore

ENDPOINT_TIMEOUT_SECONDS = 2.0
"""How long the endpoints may take to answer. All are asked at the same time."""
MAX_CACHE_AGE_SECONDS = 30.0
"""If the local cache is older, the state of the cluster is unknown."""
MAX_REVISION_LAG = 5_000
"""A member that is more revisions behind than this is lagging. Smaller differences arise because members are not asked
at exactly the same time."""
DEFAULT_QUOTA_BYTES = 2 << 30
"""etcd's default for ``--quota-backend-bytes``. If the database reaches it, etcd stops accepting writes."""
QUOTA_WARNING_FRACTION = 0.8


@dataclass(frozen=True, slots=True)
class NodeCounts:
    """The nodes that are not being removed. Those that never reported their liveness are only part of ``total``.

    ``down``, ``flapping``: ids. ``databases_down``: those of ``down`` whose agent runs.
    ``in_maintenance``: the nodes that may be down or flapping, because their maintenance period is running.
    ``storage_problems``: the result of `Snapshot.all_storage_problems`. These nodes count as live.
    ``filling_disks``: the disks of the other nodes that are above the high watermark, by node id.
    """

    total: int = 0
    live: int = 0
    down: Sequence[int] = ()
    flapping: Sequence[int] = ()
    databases_down: Sequence[int] = ()
    in_maintenance: Sequence[int] = ()
    storage_problems: Mapping[int, Sequence[StorageProblem]] = field(default_factory=dict)
    filling_disks: Mapping[int, DiskUsage] = field(default_factory=dict)

    def unplanned(self, node_ids: Sequence[int]) -> list[int]:
        """Those that are not in maintenance."""
        return [node_id for node_id in node_ids if node_id not in self.in_maintenance]

    def describe(self) -> list[str]:
        """``2 of 3 nodes live``, ``n2 in maintenance``."""
        facts = [f"{self.live} of {self.reporting} nodes live"] if self.reporting else []
        return [*facts, f"{_node_names(self.in_maintenance)} in maintenance"] if self.in_maintenance else facts

    @property
    def reporting(self) -> int:
        return self.live + len(self.down)


@dataclass(frozen=True, slots=True)
class ClusterHealth:
    """What the endpoints, the local cache and the nodes report.

    - ``members``: the status or the error of each endpoint. For an agent, ``leader`` is 1 while it is connected to
      etcd, ``alarms`` are sentences about problems with its data, and ``version`` is that of etcdmeta.
    - ``quarantined``: number of records that cannot be decoded.
    - ``warnings`` do not affect the verdict.
    - ``unavailable_shards``: number of shards that no owner serves.
    - ``catching_up``: number of shards with an owner that must catch up.
    - ``hold``: see `summarise_hold`.
    - ``damaged_copies``: number of owners that are damaged.
    """

    members: Mapping[str, MemberStatus | EtcdMetaError]
    cache: Freshness
    nodes: NodeCounts = NodeCounts()
    quarantined: int = 0
    are_agents: bool = False
    warnings: Sequence[str] = field(default_factory=list)
    unavailable_shards: int = 0
    catching_up: int = 0
    hold: Mapping[str, object] = field(default_factory=lambda: {"held": None, "keptFiles": None})
    damaged_copies: int = 0

    @property
    def answering(self) -> list[MemberStatus]:
        return [member for member in self.members.values() if not isinstance(member, EtcdMetaError)]

    @property
    def reporting(self) -> list[MemberStatus]:
        """The members that answer and whose status etcd shows to this user."""
        return [member for member in self.answering if member.version]

    @property
    def without_leader(self) -> list[str]:
        """The endpoints of etcd's members that answer, and know no leader."""
        return [member.endpoint for member in self.reporting if not (member.leader or self.are_agents)]

    @property
    def unchecked(self) -> list[str]:
        """One sentence if some of etcd's state was not checked, otherwise none."""
        if len(self.reporting) == len(self.answering):
            return []
        return ["etcd's version, leader, size and alarms were not checked: it shows them only to its user root"]

    @property
    def problems(self) -> dict[str, EtcdMetaError]:
        """The errors of the endpoints that do not answer."""
        return {endpoint: answer for endpoint, answer in self.members.items() if isinstance(answer, EtcdMetaError)}


# --- Collecting


def collect_health(
    store: MetaStore, *, are_agents: bool, timeout: float, quota: int, any_version: bool = False
) -> ClusterHealth:
    """Ask the endpoints, and read the cache. Works without a quorum, as far as possible.

    ``quota``: etcd's quota in bytes, for members that do not report theirs.
    ``any_version``: do not warn about etcd releases with known defects.
    Raises `AccessRefused` and `SchemaTooNew`, because nothing can be judged then.
    """
    deadline = time.monotonic() + timeout
    members = store.members(timeout=min(ENDPOINT_TIMEOUT_SECONDS, timeout))
    _wait_for_cache(store, max(0.0, deadline - time.monotonic()))
    cache = store.freshness()
    if isinstance(cache.problem, (AccessRefused, SchemaTooNew)):
        raise cache.problem
    refusals = [answer for answer in members.values() if isinstance(answer, AccessRefused)]
    if refusals and len(refusals) == len(members):
        raise refusals[0]
    warnings = find_member_warnings(members, are_agents=are_agents, quota=quota, any_version=any_version)
    if cache.cluster_id is None and cache.problem is None and math.isfinite(cache.age):
        warnings.append(f"there is no cluster named {store.cluster_name!r}; {IF_CLUSTER_WAS_LOST}")
        cache = replace(cache, problem=find_emptied_cluster(store.latest()))
    try:
        snapshot = store.snapshot()
    except EtcdMetaError:  # `cache.problem` has the reason
        return ClusterHealth(members, cache, are_agents=are_agents, warnings=warnings)
    warnings += [*find_snapshot_warnings(snapshot), *find_file_warnings(snapshot)]
    if cache.state is FollowerState.LIVE:
        newest = max(cache.revision, *(0 if isinstance(m, EtcdMetaError) else m.revision for m in members.values()))
        warnings += find_compaction_warnings(store, newest, deadline)
    hold = summarise_hold(snapshot)
    nodes, (unavailable, catching_up) = count_nodes(snapshot), count_troubled_shards(snapshot)
    damaged = count_damaged_copies(snapshot).total()
    return ClusterHealth(
        members, cache, nodes, len(snapshot.unreadable), are_agents, warnings, unavailable, catching_up, hold, damaged
    )


def _wait_for_cache(store: MetaStore, seconds: float) -> None:
    """Wait until the cache is current. If it does not get current, its freshness has the reason."""
    try:
        store.wait_live(seconds)
    except Unavailable:
        return
    except EtcdMetaError:
        if store.freshness().problem is None:
            raise


def count_nodes(snapshot: Snapshot) -> NodeCounts:
    now, live = time.time_ns(), 0
    total, down, flapping = 0, [], []
    for node in snapshot.nodes():
        condition = condition_of(node, snapshot.is_live(node.id), now)
        if condition is NodeCondition.REMOVING:
            continue
        total += 1
        live += snapshot.is_live(node.id) is True
        if condition is NodeCondition.DOWN:  # a node that is still starting is not down
            down.append(node.id)
        liveness = snapshot.liveness(node.id)
        if liveness is not None and liveness.is_flapping(now):
            flapping.append(node.id)
    planned = tuple(node.id for node in snapshot.nodes() if node.is_in_maintenance(now))
    databases_down = tuple(filter(snapshot.database_problem, down))
    storage_problems, filling_disks = snapshot.all_storage_problems(), find_filling_disks(snapshot)
    return NodeCounts(total, live, down, flapping, databases_down, planned, storage_problems, filling_disks)


def count_troubled_shards(snapshot: Snapshot) -> tuple[int, int]:
    """Count the shards that no owner serves, and the others at which an owner must catch up."""
    nodes = {node.id for node in snapshot.nodes()}
    up = {
        node_id for node_id in nodes if snapshot.is_live(node_id) is not False and not snapshot.storage_hangs(node_id)
    }
    statuses = evaluate_statuses(
        snapshot,
        ShardStatusBuilder.of(snapshot, time.time_ns()),
        skip=lambda pattern: nodes.issuperset(pattern) and not up.isdisjoint(pattern),  # all active, and one is up
    )
    catching_up = statuses.of_kind(lambda status: status.ready and any(owner.catching_up for owner in status.owners))
    return len(statuses.of_kind(lambda status: not status.ready)), len(catching_up)


# --- Judging


def judge_health(found: ClusterHealth) -> tuple[Health, list[str]]:
    """Return the verdict and its reasons, the worst first."""
    findings = [*_judge_endpoints(found), *_judge_cache(found), *_judge_nodes(found.nodes)]
    if found.unavailable_shards:  # only degraded, because the metadata can still be read and changed
        findings.append((Health.DEGRADED, f"{pluralize(found.unavailable_shards, 'shard')} unavailable"))
    if found.hold["held"]:
        findings.append((Health.DEGRADED, HELD))
    findings.sort(key=lambda finding: finding[0].severity)
    return (findings[0][0] if findings else Health.OK), [reason for _, reason in findings]


def _judge_endpoints(found: ClusterHealth) -> Iterator[tuple[Health, str]]:
    answering, problems = found.answering, _format_problems(found.problems)
    if not answering:
        yield Health.UNAVAILABLE, f"no endpoint answers: {problems}"
        return
    reporting = found.reporting
    if reporting:
        yield from _judge_agents(reporting) if found.are_agents else _judge_etcd_members(reporting)
    if problems:
        yield Health.DEGRADED, problems
    newest = max((member.revision for member in reporting), default=0)
    for member in reporting:
        lag = newest - member.revision
        if lag > MAX_REVISION_LAG:
            yield Health.DEGRADED, f"{member.endpoint} is {lag} revisions behind"


def _judge_etcd_members(answering: Sequence[MemberStatus]) -> Iterator[tuple[Health, str]]:
    """Quorum, leader and alarms."""
    leaders = {member.leader for member in answering if member.leader}
    if not leaders:
        yield Health.UNAVAILABLE, "etcd has no leader: it has lost its quorum, or an election is in progress"
    elif len(leaders) > 1:
        yield Health.DEGRADED, "the members of etcd disagree about the leader"
    for alarm in sorted({alarm for member in answering for alarm in member.alarms}):
        endpoints = ", ".join(member.endpoint for member in answering if alarm in member.alarms)
        advice = _ALARM_ADVICE.get(alarm, "see `etcdctl alarm list`")
        yield Health.UNAVAILABLE, f"alarm {alarm} at {endpoints}: {advice}"
    for member in answering:
        if leaders and not member.leader:
            yield Health.DEGRADED, f"{member.endpoint} has no leader"


_ALARM_ADVICE = {
    "NOSPACE": "etcd accepts no writes; compact and defragment it, then run `etcdctl alarm disarm`",
    "CORRUPT": "its data differs from that of the other members; replace the member",
}


def _judge_agents(answering: Sequence[MemberStatus]) -> Iterator[tuple[Health, str]]:
    if not any(member.leader for member in answering):
        yield Health.DEGRADED, "no agent is connected to etcd at the moment"
    for member in answering:
        if member.alarms:
            yield Health.DEGRADED, f"{member.endpoint}: {'; '.join(member.alarms)}"


def _judge_cache(found: ClusterHealth) -> Iterator[tuple[Health, str]]:
    cache, problem = found.cache, found.cache.problem
    if problem is not None and not isinstance(problem, (Unavailable, NotInitialised)):
        yield Health.UNAVAILABLE, problem.message
        return
    if found.quarantined:
        records = pluralize(found.quarantined, "record")
        yield Health.DEGRADED, f"{records} cannot be decoded; `etcdmeta shard status` lists them"
    cause = f": {problem.message}" if problem else ""
    if cache.state is FollowerState.LIVE:
        return
    if math.isinf(cache.age):
        yield Health.UNKNOWN, f"no data received from etcd yet{cause}"
    elif cache.age > MAX_CACHE_AGE_SECONDS:
        yield Health.UNKNOWN, f"the local cache is too old: {format_age(cache.age)} behind{cause}"
    else:
        yield Health.DEGRADED, f"the local cache is {cache.state}{cause}"


def _judge_nodes(nodes: NodeCounts) -> Iterator[tuple[Health, str]]:
    down, databases_down, flapping = map(nodes.unplanned, (nodes.down, nodes.databases_down, nodes.flapping))
    if down and not nodes.live:
        yield Health.UNAVAILABLE, f"all nodes that report their liveness are down: {_node_names(nodes.down)}"
    elif silent := [node_id for node_id in down if node_id not in databases_down]:
        yield Health.DEGRADED, f"down: {_node_names(silent)}"
    if databases_down:
        yield Health.DEGRADED, f"database down: {_node_names(databases_down)}"
    for reason in (*name_storage_problems(nodes.storage_problems), *name_filling_disks(nodes.filling_disks)):
        yield Health.DEGRADED, reason
    if flapping:
        yield Health.DEGRADED, f"flapping: {_node_names(flapping)}"


def _node_names(ids: Sequence[int]) -> str:
    return list_some([f"n{node_id}" for node_id in ids])


def _format_problems(problems: Mapping[str, EtcdMetaError]) -> str:
    return "; ".join(
        error.message if error.message.startswith(f"{endpoint} ") else f"{endpoint}: {error.message}"
        for endpoint, error in problems.items()
    )


# --- Warnings: worth knowing, but no reason for a worse verdict


def find_member_warnings(
    members: Mapping[str, MemberStatus | EtcdMetaError],
    *,
    are_agents: bool = False,
    quota: int = DEFAULT_QUOTA_BYTES,
    any_version: bool = False,
) -> list[str]:
    """Return warnings about old or different etcd releases, a downgrade, and databases near their quota.

    ``quota``: in bytes, for members that do not report theirs.
    """
    answering = [member for member in members.values() if not isinstance(member, EtcdMetaError)]
    versions = sorted({member.version for member in answering if member.version})
    warnings = []
    for version in versions:
        if not are_agents and not any_version and (defects := find_known_defects(version)):
            endpoints = ", ".join(member.endpoint for member in answering if member.version == version)
            warnings.append(f"etcd {version} at {endpoints}: {'; '.join(defects)}; {_UPGRADE_ADVICE}")
    if len(versions) > 1:
        warnings.append(f"{'agents' if are_agents else 'members'} of different versions: {', '.join(versions)}")
    if target := next((member.downgrade_to for member in answering if member.downgrade_to), None):
        warnings.append(f"a downgrade of etcd to {target} is in progress; finish it, or run `etcdctl downgrade cancel`")
    return warnings + [warning for member in answering if (warning := _find_size_warning(member, quota))]


def _find_size_warning(member: MemberStatus, assumed_quota: int) -> str | None:
    quota = member.quota or assumed_quota
    threshold = quota * QUOTA_WARNING_FRACTION
    if member.db_size < threshold:
        return None
    warning = (
        f"{member.endpoint}: the database of etcd has {member.db_size >> 20} MiB; "
        f"etcd stops accepting writes at {quota >> 20} MiB"
    )
    if member.quota is None and quota == DEFAULT_QUOTA_BYTES:
        warning += " (etcd's default; --quota sets another)"
    if member.db_size_in_use is not None and member.db_size_in_use < threshold:
        warning += f"; only {member.db_size_in_use >> 20} MiB are in use, and `etcdctl defrag` frees the rest"
    return warning


def find_snapshot_warnings(snapshot: Snapshot) -> Iterator[str]:
    """Yield a warning if the cluster is read-only, and one if retention leaves expired shard groups."""
    from etcdmeta.model.expiry import classify_expired
    from etcdmeta.services.retention import cap_reached_message, max_groups_per_pass

    if snapshot.cluster is not None and snapshot.cluster.read_only and not snapshot.has_unaccepted_restore:
        yield (
            "the cluster is read-only: nothing can be changed, and copies cannot finish; "
            "`etcdmeta cluster read-only off` allows changes again"
        )
    left = len(classify_expired(snapshot, time.time_ns()).unusual)
    if left and left > (most := max_groups_per_pass(snapshot)) and not snapshot.is_held:
        yield cap_reached_message(left, most)


# --- Known defects of etcd releases, from etcd's release notes

_DEFECTS_BY_FIX: tuple[tuple[tuple[int, int, int], str], ...] = (
    ((3, 5, 3), "can lose consistency"),
    ((3, 5, 8), "a watch can go back in time"),
    ((3, 5, 13), "a watch can lose events after a compaction"),
    ((3, 5, 17), "half of a transaction can be stored"),
    ((3, 5, 18), "a watch can miss a deletion"),
    ((3, 5, 28), "reads can be stale after a member was paused"),
    ((3, 5, 33), "permissions can leak"),
)
"""(release that fixed the defect, what the defect is). It affects the earlier releases of the same minor version."""

_RECOMMENDED_RELEASES = {(3, 5): (3, 5, 33), (3, 6): (3, 6, 14), (3, 7): (3, 7, 1)}
_UPGRADE_ADVICE = "run 3.5.33, 3.6.14, 3.7.1 or newer"


def find_known_defects(version: str) -> list[str]:
    """Return what is wrong with a release of etcd. Empty for a version that cannot be parsed."""
    match = re.match(r"(\d+)\.(\d+)\.(\d+)", version)
    if match is None:
        return []
    release = (int(match[1]), int(match[2]), int(match[3]))
    minor = release[:2]
    if minor < (3, 5):
        return ["is out of support"]
    defects = [defect for fixed_in, defect in _DEFECTS_BY_FIX if minor == fixed_in[:2] and release < fixed_in]
    is_old = release < _RECOMMENDED_RELEASES.get(minor, release)
    return defects or (["has known defects"] if is_old else [])
