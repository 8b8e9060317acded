"""Collects and judges the health of etcd, the local cache and the nodes, for `etcdmeta health` and `etcdmeta check`.

If the store connects to agents instead of etcd (``--endpoints agent://…``), the agents are judged in place of etcd's
members. They pass on etcd's alarms, but not its size.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

from etcdmeta.cache.continuity import IF_CLUSTER_WAS_LOST, find_emptied_cluster
from etcdmeta.cache.state import FollowerState
from etcdmeta.errors import AccessRefused, EtcdMetaError, NotInitialised, SchemaTooNew, Unavailable
from etcdmeta.model.damaged_copies import count_damaged_copies
from etcdmeta.model.health import Health, NodeCondition, ShardStatus, ShardStatusBuilder, condition_of, count_kinds
from etcdmeta.model.names import pluralize
from etcdmeta.model.outages import MAJORITY_RULE
from etcdmeta.model.shard_statuses import evaluate_statuses
from etcdmeta.report.compaction import find_compaction_warnings
from etcdmeta.report.disks import find_filling_disks, name_filling_disks
from etcdmeta.report.etcd_alarms import describe_alarm
from etcdmeta.report.etcd_warnings import find_member_warnings
from etcdmeta.report.hold_notices import HELD, find_file_warnings, summarise_hold
from etcdmeta.report.plan_troubles import find_plan_troubles
from etcdmeta.report.storage_problems import name_storage_problems
from etcdmeta.report.text import format_age, list_some
from etcdmeta.report.troubles import count_shard_troubles, describe_shard_troubles, is_catching_up_now
from etcdmeta.report.unchecked_databases import find_unchecked_databases, warn_of_unchecked_databases

if TYPE_CHECKING:
    from etcdmeta.model.entities import DiskUsage, StorageProblem
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.store import Freshness, MemberStatus, MetaStore

MAX_CACHE_AGE_SECONDS = 30.0
"""If the local cache is older, the state of the cluster is unknown."""
MAX_REVISION_LAG = 5_000
"""A member that is more revisions behind than this is lagging. Smaller differences arise because members are not asked
at exactly the same time."""


@dataclass(frozen=True, slots=True)
class NodeCounts:
    """The nodes that are not being removed. Those that never reported their liveness are only part of ``total``.

    ``down``, ``flapping``: ids. ``databases_down``: those of ``down`` whose agent runs.
    ``in_maintenance``: the nodes that may be down or flapping, because their maintenance period is running.
    ``storage_problems``: the result of `Snapshot.all_storage_problems`. These nodes count as live.
    ``filling_disks``: the disks of the other nodes that are above the high watermark, by node id.
    ``unchecked_databases``: the live nodes whose agents do not check whether a database runs there.
    """

    total: int = 0
    live: int = 0
    down: Sequence[int] = ()
    flapping: Sequence[int] = ()
    databases_down: Sequence[int] = ()
    in_maintenance: Sequence[int] = ()
    storage_problems: Mapping[int, Sequence[StorageProblem]] = field(default_factory=dict)
    filling_disks: Mapping[int, DiskUsage] = field(default_factory=dict)
    unchecked_databases: Sequence[int] = ()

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
    - ``catching_up``: number of shards with an owner that catches up, on a node that runs and can store.
    - ``hold``: see `summarise_hold`.
    - ``damaged_copies``: number of owners that are damaged.
    - ``shard_troubles``: the result of `count_shard_troubles`, on which the alerts about shards rest, too.
    - ``plan_troubles``: what is wrong with running plans, such as ``plan 1 is blocked``.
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
    shard_troubles: Mapping[str, int] = field(default_factory=dict)
    plan_troubles: Sequence[str] = ()

    @property
    def answering(self) -> list[MemberStatus]:
        return [member for member in self.members.values() if not isinstance(member, EtcdMetaError)]

    @property
    def reporting(self) -> list[MemberStatus]:
        """The members that answer and whose status etcd shows to this user."""
        return [member for member in self.answering if member.version]

    @property
    def without_leader(self) -> list[str]:
        """The endpoints of etcd's members that run, and know no leader."""
        reported = [member.endpoint for member in self.reporting if not (member.leader or self.are_agents)]
        return [*reported, *self._refusing_without_leader]

    @property
    def _refusing_without_leader(self) -> list[str]:
        """With authentication, a member without a leader may give no status, but an error that says so."""
        return [endpoint for endpoint, error in self.problems.items() if error.rule == MAJORITY_RULE]

    @property
    def has_no_majority(self) -> bool:
        """Whether members of etcd run, and none of them knows a leader."""
        return 0 < len(self.without_leader) == self.running

    @property
    def running(self) -> int:
        """The number of endpoints that have given any answer."""
        return len(self.answering) + len(self._refusing_without_leader)

    @property
    def alarms(self) -> list[str]:
        """Those of etcd, such as ``NOSPACE``."""
        return sorted({alarm for member in self.answering for alarm in member.etcd_alarms})

    @property
    def unchecked(self) -> list[str]:
        """One sentence for each part that the verdict does not cover."""
        sentences = []
        if len(self.reporting) < len(self.answering):
            sentences.append("etcd's version, leader and size were not checked: it shows them only to its user root")
        return [*sentences, *warn_of_unchecked_databases(self.nodes.unchecked_databases)]

    @property
    def problems(self) -> dict[str, EtcdMetaError]:
        """The errors of the endpoints that do not answer."""
        return {endpoint: answer for endpoint, answer in self.members.items() if isinstance(answer, EtcdMetaError)}


# --- Collecting


def collect_health(
    store: MetaStore, *, are_agents: bool, timeout: float, quota: int, any_version: bool = False
) -> ClusterHealth:
    """Ask the endpoints, and read the cache. Works without a quorum, as far as possible.

    All endpoints are asked at the same time, while the cache loads. So each has the whole ``timeout``, which a slow
    sign-in needs. ``quota``: etcd's quota in bytes, for members that do not report theirs.
    ``any_version``: do not warn about etcd releases with known defects.
    Raises `AccessRefused` and `SchemaTooNew`, because nothing can be judged then.
    """
    deadline = time.monotonic() + timeout
    members = store.members(timeout=timeout)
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
    now = time.time_ns()
    statuses = evaluate_statuses(snapshot, ShardStatusBuilder.of(snapshot, now))
    shards = count_troubled_shards(statuses)
    return ClusterHealth(
        members,
        cache,
        nodes=count_nodes(snapshot),
        quarantined=len(snapshot.unreadable),
        are_agents=are_agents,
        warnings=warnings,
        unavailable_shards=shards.unavailable,
        catching_up=shards.catching_up,
        hold=summarise_hold(snapshot),
        damaged_copies=count_damaged_copies(snapshot).total(),
        shard_troubles=count_shard_troubles(snapshot, statuses, now),
        plan_troubles=list(dict.fromkeys(trouble.headline for trouble in find_plan_troubles(snapshot, now))),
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
        # A node that is still starting is not down, unless its agent has already found that no database answers.
        if condition is NodeCondition.DOWN or snapshot.database_problem(node.id):
            down.append(node.id)
        liveness = snapshot.liveness(node.id)
        if liveness is not None and liveness.is_flapping(now):
            flapping.append(node.id)
    planned = tuple(node.id for node in snapshot.nodes() if node.is_in_maintenance(now))
    databases_down = tuple(filter(snapshot.database_problem, down))
    storage_problems, filling_disks = snapshot.all_storage_problems(), find_filling_disks(snapshot)
    unchecked = find_unchecked_databases(snapshot)
    return NodeCounts(total, live, down, flapping, databases_down, planned, storage_problems, filling_disks, unchecked)


class ShardCounts(NamedTuple):
    """The shards that no owner serves, and the others at which an owner catches up."""

    unavailable: int
    catching_up: int


def count_troubled_shards(statuses: Iterable[ShardStatus]) -> ShardCounts:
    unavailable = catching_up = 0
    for status, number in count_kinds(statuses):
        if not status.ready:
            unavailable += number
        elif any(map(is_catching_up_now, status.owners)):
            catching_up += number
    return ShardCounts(unavailable, catching_up)


# --- Judging


class Finding(NamedTuple):
    """Something that is wrong, and the best verdict that it allows."""

    verdict: Health
    reason: str
    is_tolerable: bool = False
    """Whether a lenient verdict leaves it out: all nodes run, and every shard is served in spite of it."""


def judge_health(found: ClusterHealth, *, lenient: bool = False) -> tuple[Health, list[str]]:
    """Return the verdict and its reasons, the worst first."""
    findings = [finding for finding in _list_findings(found) if not (lenient and finding.is_tolerable)]
    return (findings[0].verdict if findings else Health.OK), [finding.reason for finding in findings]


def name_uncounted(found: ClusterHealth, *, lenient: bool) -> list[str]:
    """One phrase for each finding that `judge_health` leaves out."""
    return [f"not counted: {finding.reason}" for finding in _list_findings(found) if lenient and finding.is_tolerable]


def _list_findings(found: ClusterHealth) -> list[Finding]:
    findings = [*judge_endpoints(found), *_judge_cache(found)]
    if found.cache.age <= MAX_CACHE_AGE_SECONDS:  # Older data says nothing about the nodes and shards of now.
        findings += [*judge_nodes(found.nodes), *_judge_shards(found)]
    return sorted(findings, key=lambda finding: finding.verdict.severity)


def _judge_shards(found: ClusterHealth) -> Iterator[Finding]:
    """Even an unavailable shard is only degraded here, because the metadata can still be read and changed."""
    if found.unavailable_shards:
        yield Finding(Health.DEGRADED, f"{pluralize(found.unavailable_shards, 'shard')} unavailable")
    if found.hold["held"]:
        yield Finding(Health.DEGRADED, HELD)
    for reason in (*describe_shard_troubles(found.shard_troubles), *found.plan_troubles):
        yield Finding(Health.DEGRADED, reason, is_tolerable=True)


def judge_endpoints(found: ClusterHealth) -> Iterator[Finding]:
    """What is wrong with etcd's members, or with the agents that stand for them."""
    problems = _format_problems({name: e for name, e in found.problems.items() if name not in found.without_leader})
    if not found.running:
        yield Finding(Health.UNAVAILABLE, f"no endpoint answers: {problems}")
        return
    yield from _judge_agents(found.answering) if found.are_agents else _judge_leaders(found)
    for alarm in found.alarms:
        yield Finding(Health.UNAVAILABLE, describe_alarm(alarm))
    if problems:
        yield Finding(Health.DEGRADED, problems)
    newest = max((member.revision for member in found.reporting), default=0)
    for member in found.reporting:
        lag = newest - member.revision
        if lag > MAX_REVISION_LAG:
            yield Finding(Health.DEGRADED, f"{member.endpoint} is {lag} revisions behind")


def _judge_leaders(found: ClusterHealth) -> Iterator[Finding]:
    if found.has_no_majority:
        yield Finding(Health.UNAVAILABLE, "etcd has no leader: it has lost its quorum, or an election is in progress")
        return
    if len({member.leader for member in found.reporting if member.leader}) > 1:
        yield Finding(Health.DEGRADED, "the members of etcd disagree about the leader")
    for endpoint in found.without_leader:
        yield Finding(Health.DEGRADED, f"{endpoint} has no leader")


def _judge_agents(answering: Sequence[MemberStatus]) -> Iterator[Finding]:
    if not any(member.leader for member in answering):
        yield Finding(Health.DEGRADED, "no agent is connected to etcd at the moment")
    for member in answering:
        if member.alarms:
            yield Finding(Health.DEGRADED, f"{member.endpoint}: {'; '.join(member.alarms)}")


def _judge_cache(found: ClusterHealth) -> Iterator[Finding]:
    cache, problem = found.cache, found.cache.problem
    if problem is not None and not isinstance(problem, (Unavailable, NotInitialised)):
        yield Finding(Health.UNAVAILABLE, problem.message)
        return
    if found.quarantined:
        records = pluralize(found.quarantined, "record")
        yield Finding(Health.DEGRADED, f"{records} cannot be decoded; `etcdmeta shard status` lists them")
    is_explained = found.has_no_majority or not found.running  # The endpoints' errors would only be repeated.
    cause = f": {problem.message}" if problem and not is_explained else ""
    if cache.state is FollowerState.LIVE:
        return
    if math.isinf(cache.age):
        yield Finding(Health.UNKNOWN, f"no data received from etcd yet{cause}")
    elif cache.age > MAX_CACHE_AGE_SECONDS:
        yield Finding(Health.UNKNOWN, f"the local cache is too old: {format_age(cache.age)} behind{cause}")
    else:
        yield Finding(Health.DEGRADED, f"the local cache is {cache.state}{cause}")


def judge_nodes(nodes: NodeCounts) -> Iterator[Finding]:
    down, databases_down, flapping = map(nodes.unplanned, (nodes.down, nodes.databases_down, nodes.flapping))
    if down and not nodes.live:
        yield Finding(Health.UNAVAILABLE, f"all nodes that report their liveness are down: {_node_names(nodes.down)}")
    elif silent := [node_id for node_id in down if node_id not in databases_down]:
        yield Finding(Health.DEGRADED, f"down: {_node_names(silent)}")
    if databases_down:
        yield Finding(Health.DEGRADED, f"database down: {_node_names(databases_down)}")
    for reason in (*name_storage_problems(nodes.storage_problems), *name_filling_disks(nodes.filling_disks)):
        yield Finding(Health.DEGRADED, reason, is_tolerable=True)
    if flapping:
        yield Finding(Health.DEGRADED, f"flapping: {_node_names(flapping)}")


def _node_names(ids: Sequence[int]) -> str:
    return list_some([f"n{node_id}" for node_id in ids])


def _format_problems(problems: Mapping[str, EtcdMetaError]) -> str:
    return "; ".join(
        error.message if error.message.startswith(f"{endpoint} ") else f"{endpoint}: {error.message}"
        for endpoint, error in problems.items()
    )


# --- Warnings: worth knowing, but no reason for a worse verdict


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
