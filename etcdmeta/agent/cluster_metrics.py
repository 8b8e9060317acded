"""The metrics about the whole cluster, which every agent exports. No label has a name, a shard or a plan."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import islice

from prometheus_client.core import GaugeMetricFamily, Metric

from etcdmeta.agent.etcd_usage import EtcdUsage
from etcdmeta.agent.metric_families import counter, gauge
from etcdmeta.model.clocks import find_clock_offsets
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.disks import level_of
from etcdmeta.model.entities import StorageProblemKind
from etcdmeta.model.expiry import count_overdue_groups
from etcdmeta.model.files_after_restore_rules import kept_files
from etcdmeta.model.health import Health
from etcdmeta.model.max_size import find_oldest_time, measure_usage
from etcdmeta.model.node_problems import list_problems
from etcdmeta.model.plans import PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement.obstacles import Obstacle, ObstacleKind, find_blocked_plans
from etcdmeta.report.cluster_health import ClusterHealth
from etcdmeta.report.etcd_troubles import find_cache_trouble, find_etcd_troubles
from etcdmeta.report.shard_checks import count_blocked_hand_overs, count_repaired_rows, count_verification_problems
from etcdmeta.report.shard_overview import OWNER_SYMBOLS
from etcdmeta.report.shard_status import StatusView
from etcdmeta.report.shard_troubles import count_down_nodes, count_shard_troubles
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.store import Freshness

MAX_LABELLED_POLICIES = 100
"""The most series of each metric with the label ``policy_id``."""

_OBSTACLES_WITH_AN_ALERT = {
    ObstacleKind.TARGET_DOWN,  # The node is down.
    ObstacleKind.SOURCE_DOWN,
    ObstacleKind.NO_SOURCE,  # The shard is unavailable.
    ObstacleKind.SOURCE_DAMAGED,
    ObstacleKind.TARGET_FAILS,  # A copy has failed.
    ObstacleKind.SOURCE_FAILS,
    ObstacleKind.OWNER_FAILED,
}


def exports_other_nodes(snapshot: Snapshot, node_id: int) -> bool:
    """Whether the agent of this node exports samples about other nodes. ``node_id`` is 0 for an agent without a node.

    If all agents of a large cluster did, the number of series would grow with the square of the nodes. So only the
    first few do, of those that have an HTTP port and a current cache.
    """
    limit = ClusterSize.of(snapshot).max_speakers
    if not node_id or limit is None:
        return True
    reports = map(snapshot.liveness, sorted(other for other in snapshot.tables.liveness if other < node_id))
    able = (report for report in reports if report and report.metrics_address and not report.cache_age)
    return len(list(islice(able, limit))) < limit


def trouble_metrics(view: StatusView, node_id: int = 0) -> Iterator[Metric]:
    """Only for current data. An agent that is cut off would keep an alert firing, or keep it silent.

    ``node_id``: that of the agent's own node; see `exports_other_nodes`.
    """
    exports_all = exports_other_nodes(view.snapshot, node_id)
    own = str(node_id)
    for metric in _trouble_metrics_of_all_nodes(view):
        if not exports_all:
            metric.samples = [sample for sample in metric.samples if sample.labels.get("node", own) == own]
        yield metric
    yield from _max_size_metrics(view.snapshot, view.now, has_samples=exports_all)


def _trouble_metrics_of_all_nodes(view: StatusView) -> Iterator[Metric]:
    snapshot, now = view.snapshot, view.now
    text = "Shards with each trouble. Only shards-unwritable has those that a node's trouble or maintenance explains."
    yield gauge("troubled_shards", text, count_shard_troubles(snapshot, view.statuses, now), "trouble")
    yield gauge("nodes_down", "Nodes that are down.", count_down_nodes(snapshot, now), "cause")
    yield gauge("node_down", "1: the node is down, because its agent has no lease.", _down_nodes(snapshot), "node")
    databases_down = {str(node.id): 1 for node in snapshot.nodes() if snapshot.database_problem(node.id)}
    yield gauge("database_down", "1: the node is down, because its database fails its check.", databases_down, "node")
    unusable = _nodes_with(snapshot, StorageProblemKind.HANGS) | _nodes_with(snapshot, StorageProblemKind.MISSING)
    yield gauge("storage_hangs", "1: the node's storage hangs, or its disk is missing.", unusable, "node")
    yield gauge("disk_full", "1: the node's disk is full.", _nodes_with(snapshot, StorageProblemKind.FULL), "node")
    yield _problem_metric(snapshot)
    yield _impairment_metric(snapshot)
    text = "1: the node's disk is above the low watermark. 2: it is above the high one."
    yield gauge("disk_watermarks", text, _count_watermarks(snapshot), "node")
    offsets = {str(clock.node_id): clock.offset / 1e9 for clock in find_clock_offsets(snapshot)}
    yield gauge("clock_offset_seconds", "How far the node's clock is ahead of the others.", offsets, "node")
    ends = {str(node.id): node.maintenance_until / 1e9 for node in snapshot.nodes() if node.is_in_maintenance(now)}
    yield gauge("maintenance_end_timestamp_seconds", "End of each running maintenance period.", ends, "node")
    blocked = find_blocked_plans(snapshot, now)
    found = Counter("blocked" if plan.id in blocked else plan.state for plan in snapshot.plans())
    states = PlanState.RUNNING, "blocked", PlanState.PAUSED, PlanState.ABORTING
    yield gauge("plans", "Plans that have started and not ended.", {str(s): found[s] for s in states}, "state")
    text = "Blocked plans, except those that only wait for a node or a copy with a trouble of its own."
    yield gauge("unexplained_blocked_plans", text, sum(map(_lacks_explanation, blocked.values())))
    text = "Shard groups that expired more than two hours ago, by age or by size, and are not deleted."
    yield gauge("overdue_groups", text, count_overdue_groups(snapshot, now))
    yield gauge("held", "1: plans, repair and retention wait after a restore.", snapshot.is_held)
    is_read_only = snapshot.cluster is not None and snapshot.cluster.is_read_only_by_operator
    yield gauge("read_only", "1: an operator has blocked all changes.", is_read_only)
    kept = list(kept_files(snapshot).values())
    text = "Copies of shards whose files are kept from before a restore, as far as reported."
    yield gauge("kept_files", text, sum(len(shard_ids or ()) for shard_ids in kept))
    yield gauge(
        "kept_files_unknown_nodes", "Nodes that have not reported their files after a restore.", kept.count(None)
    )
    # A sum would fall when a node is removed, which Prometheus takes for a restart of the counter.
    text = "Rows that a node's verification has given to owners that lacked them."
    yield counter("repaired_rows", text, count_repaired_rows(snapshot), "node")
    text = "Shards whose last verification has left a problem, as far as the nodes record them."
    yield gauge("verification_problems", text, count_verification_problems(snapshot), "cause")
    text = "Leftover copies of shards that stay, because their nodes cannot hand them over."
    yield gauge("blocked_hand_overs", text, count_blocked_hand_overs(snapshot))


def _max_size_metrics(snapshot: Snapshot, now: int, *, has_samples: bool) -> Iterator[Metric]:
    """Yields the use of each max size. The labels are ids, because the metrics need no password, and the names do."""
    policies = sorted(snapshot.policies_with_max_size(), key=lambda policy: policy.id) if has_samples else []
    by_id = {str(policy.id): policy for policy in policies[:MAX_LABELLED_POLICIES]}
    sizes = {label: measure_usage(policy, now).size for label, policy in by_id.items()}
    oldest = {label: find_oldest_time(policy) for label, policy in by_id.items()}
    text = "The max size of each policy that has one, for the 100 lowest ids."
    yield gauge("policy_max_size_bytes", text, {label: policy.max_size for label, policy in by_id.items()}, "policy_id")
    known = {label: size.min_bytes for label, size in sizes.items() if size.min_bytes or not size.unknown}
    yield gauge("policy_used_bytes", "What it uses of that size, as far as it is known.", known, "policy_id")
    unknown = {label: size.unknown for label, size in sizes.items()}
    yield gauge("policy_unmeasured_shards", "Its shards whose size is unknown.", unknown, "policy_id")
    starts = {label: time / 1e9 for label, time in oldest.items() if time is not None}
    yield gauge("policy_oldest_timestamp_seconds", "The start of its oldest shard group.", starts, "policy_id")


def _problem_metric(snapshot: Snapshot) -> Metric:
    text = "1: the node reports that it cannot do something. 2: the requests of its clients keep failing."
    metric = GaugeMetricFamily("etcdmeta_node_problem", text, labels=("node", "kind"))
    for node in snapshot.nodes():
        for problem in list_problems(snapshot, node.id):
            metric.add_metric((str(node.id), str(problem.kind)), 2 if problem.fails_clients else 1)
    return metric


def _impairment_metric(snapshot: Snapshot) -> Metric:
    text = "1: the node is up, and only half works: it is unreachable, or has this kind of storage problem."
    metric = GaugeMetricFamily("etcdmeta_node_impaired", text, labels=("node", "cause"))
    for node_id in snapshot.impaired_nodes():
        for impairment in snapshot.capabilities(node_id).impairments:
            metric.add_metric((str(node_id), str(impairment)), 1)
    return metric


def _down_nodes(snapshot: Snapshot) -> dict[str, int]:
    """Other nodes have no sample. Those in maintenance, which raise no alert, are included."""
    down = [node.id for node in snapshot.nodes() if snapshot.is_live(node.id) is False]
    return {str(node_id): 1 for node_id in down if not snapshot.database_problem(node_id)}


def _lacks_explanation(obstacles: list[Obstacle]) -> bool:
    return any(obstacle.kind not in _OBSTACLES_WITH_AN_ALERT for obstacle in obstacles)


def _nodes_with(snapshot: Snapshot, kind: StorageProblemKind) -> dict[str, int]:
    """Other nodes have no sample, because every agent would export one for each of them."""
    return {str(node.id): 1 for node in snapshot.nodes() if snapshot.storage_problem(node.id, kind)}


def _count_watermarks(snapshot: Snapshot) -> dict[str, int]:
    """A node whose disk is below both, or unknown, has no sample."""
    return {str(node.id): int(level) for node in snapshot.nodes() if (level := level_of(snapshot.disk_usage(node.id)))}


def etcd_metrics(usage: EtcdUsage, cache: Freshness) -> Iterator[Metric]:
    """What is unknown has no sample."""
    member, kept, members = usage
    shown = member if member and member.version else None  # A member that hides its status still names its alarms.
    text = "Revisions that etcd has not compacted."
    yield gauge("etcd_kept_revisions", text, len(kept) if kept else None)
    yield gauge("etcd_oldest_revision", "1: etcd was never compacted.", kept.start if kept else None)
    text = "Size of the database of the etcd member that the agent follows."
    yield gauge("etcd_size_bytes", text, shown.db_size if shown else None)
    yield gauge("etcd_quota_bytes", "Its quota; it can be unknown before etcd 3.6.", shown.quota if shown else None)
    yield gauge("etcd_alarms", "The alarms of etcd, such as NOSPACE.", len(member.alarms) if member else None)
    text = "1: the member of etcd answers this agent, and has a leader."
    found = ClusterHealth(members, cache)
    up = {endpoint: endpoint not in (*found.problems, *found.without_leader) for endpoint in members}
    yield gauge("etcd_member_up", text, up, "endpoint")


def trouble_table_metric(cache: Freshness, view: StatusView | None, usage: EtcdUsage | None) -> Metric:
    """The troubles that `health` would find from this agent, except those of jobs and of etcd's release.

    ``view``: None if the agent has no snapshot that it may serve. ``usage``: None if it does not ask etcd.
    """
    if view is None:
        kinds = {find_cache_trouble("", cache.problem).kind}
    elif view.snapshot.cluster is None and not view.problem:
        kinds = {TroubleKind.NO_CLUSTER}
    else:
        kinds = {trouble.kind for trouble in view.findings}
    if usage and usage.member:  # Otherwise the first answers, which are the refusals, could be taken for all.
        found = ClusterHealth(usage.members or {usage.member.endpoint: usage.member}, cache)
        kinds |= {trouble.kind for trouble in find_etcd_troubles(found, any_version=True)}
    text = "1 for each kind of trouble that the agent sees in the cluster."
    metric = GaugeMetricFamily("etcdmeta_cluster_trouble", text, labels=("trouble", "severity"))
    for kind in filter(kinds.__contains__, TroubleKind):
        metric.add_metric((str(kind), str(kind.severity)), 1)
    return metric


def shard_metrics(view: StatusView) -> Iterator[Metric]:
    """What `shard status` counts. Every label is always there, so that rules need not handle a missing one."""
    shards = {str(health): view.summary.by_health.get(health, 0) for health in Health}
    yield gauge("shards", "Shards by health; all are unknown while the agent's data is too old.", shards, "health")
    owners = dict.fromkeys(map(str, OWNER_SYMBOLS), 0)
    for status, number in view.statuses.kinds():
        for owner in status.owners:
            owners["unknown" if status.health is Health.UNKNOWN else owner.condition] += number
    # A copy that is damaged and heals between two scrapes shows only in `etcdmeta history`.
    yield gauge("owners", "Owners of shards by their status, or by that of their node.", owners, "condition")
