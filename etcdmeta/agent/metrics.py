"""The agent's Prometheus metrics.

Most values are read from the agent's parts at the moment of a scrape. Only the duration of commands and the number of
applied events are counted here. Names and units follow the conventions of Prometheus.
"""

from __future__ import annotations

import math
import platform
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from prometheus_client import CollectorRegistry, Histogram, ProcessCollector
from prometheus_client import Counter as CounterMetric
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from etcdmeta import errors
from etcdmeta.agent.cluster_metrics import (
    etcd_metrics,
    exports_other_nodes,
    shard_metrics,
    trouble_metrics,
    trouble_table_metric,
)
from etcdmeta.agent.etcd_usage import EtcdUsageProbe
from etcdmeta.agent.metric_families import counter, gauge
from etcdmeta.agent.status import AgentInfo
from etcdmeta.cache.state import FollowerState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.cluster_health import MAX_CACHE_AGE_SECONDS
from etcdmeta.report.shard_status import ShardFilter, evaluate_current_shards
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.store import MetaStore
from etcdmeta.store.listeners import Publication
from etcdmeta.store.operations import Operation

DURATION_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Seconds. A transaction on one fast etcd member takes about 1 ms; during a leader election it can take seconds."""

MAX_LABELLED_DATABASES = 100
"""It bounds the series of each metric with the label ``database_id``."""

RECONNECT_REASONS = {"silences": "silence", "stalls": "stall", "cut_offs": "cut_off", "older": "older"}
"""Counter of the follower → label ``reason`` of ``etcdmeta_reconnects``. All other reconnects are a ``failure``."""
RELIST_REASONS = {
    "compactions": "compaction",
    "gaps": "gap",
    "foreign": "foreign",
    "distrust": "distrust",
    "divergences": "divergence",
}
"""Counter of the follower → label ``reason`` of ``etcdmeta_relists``."""
FAULT_COUNTERS = ("duplicates", "superseded", "older", "alarms", "restores", "destroyed")
"""Counters of the follower that ``etcdmeta_troubles`` shows under their own names."""

# The first class that matches decides. Errors that match none get "error".
_OUTCOME_LABELS: tuple[tuple[type[errors.EtcdMetaError], str], ...] = (
    (errors.Refused, "refused"),
    (errors.NotFound, "not_found"),
    (errors.InvalidInput, "invalid"),
    (errors.ClusterProblem, "refused"),
    (errors.Unavailable, "unavailable"),
    (errors.OutcomeUnknown, "unknown"),
    (errors.ConflictPersists, "conflict"),
    (errors.WaitTimedOut, "timeout"),
    (errors.Defect, "defect"),
)


def outcome_label(error: BaseException | None) -> str:
    """Value of the label ``outcome``. ``error`` is None for a command that succeeded."""
    if error is None:
        return "done"
    return next((label for kind, label in _OUTCOME_LABELS if isinstance(error, kind)), "error")


class AgentMetrics(Collector):
    """All metrics of one agent, in a registry of their own. The agent's state is read at each scrape."""

    def __init__(self, info: AgentInfo, expiries: Callable[[], Mapping[str, int]] = dict) -> None:
        """``expiries``: returns when the certificates expire, in nanoseconds since 1970, by their settings."""
        self.registry = CollectorRegistry(auto_describe=False)
        self.commands = Histogram(
            "etcdmeta_command_seconds",
            "Time until a command's result is visible in the agent's own snapshot, or until the command failed.",
            ("command", "outcome"),
            buckets=DURATION_BUCKETS,
            registry=self.registry,
        )
        # Prometheus sees no increase in a series that begins at 1, and the histogram has too many to create them all.
        self._outcomes = CounterMetric("etcdmeta_commands", "Commands.", ("outcome",), registry=self.registry)
        for outcome in ("done", "error", *(label for _, label in _OUTCOME_LABELS)):
            self._outcomes.labels(outcome)
        self._expiries = expiries
        self._etcd_usage = EtcdUsageProbe()
        self._events = 0
        self._info = info
        self.registry.register(self)
        ProcessCollector(registry=self.registry)

    def observe(self, store: MetaStore) -> None:
        """Measures the store's events and commands, including those that other processes send to the agent."""
        store.internal.tap(self._count_events)
        store.internal.around_commit = self._measure_commit

    @contextmanager
    def _measure_commit(self, operations: Sequence[Operation]) -> Iterator[None]:
        started_at, failure = time.monotonic(), None
        try:
            yield
        except BaseException as error:
            failure = error
            raise
        finally:
            seconds, outcome = time.monotonic() - started_at, outcome_label(failure)
            self._outcomes.labels(outcome).inc(len(operations))
            for operation in operations:  # committed in one transaction, so the duration is the same
                self.commands.labels(operation.command.NAME, outcome).observe(seconds)

    def _count_events(self, publication: Publication) -> None:
        self._events += len(publication.events)

    def collect(self) -> Iterator[Metric]:
        info, status = self._info, self._info.status()
        build = GaugeMetricFamily("etcdmeta_build_info", "Version of the agent.", labels=("version", "python"))
        build.add_metric((info.version, platform.python_version()), 1)
        yield build
        yield gauge("start_time_seconds", "Time at which the agent started.", info.started / 1e9)
        yield gauge("node_id", "Id of the agent's node; 0: it has none.", info.node_id)
        text = "When the certificate in each setting expires."
        expiries = {setting: end / 1e9 for setting, end in self._expiries().items()}
        yield gauge("certificate_expiry_timestamp_seconds", text, expiries, "setting")
        yield gauge("streams", "Open streams of all clients.", status.streams)
        yield gauge("requests_in_flight", "Unary requests in progress.", status.requests)
        yield counter("bytes_sent", "Size of messages sent to clients, before encryption.", info.bytes_sent)
        if info.store is not None and status.state != FollowerState.CLOSED:
            yield from self._cache_metrics(info.store, status)
        yield from _own_node_metrics(info)
        if info.heartbeat is not None:
            yield gauge("live", "1: this node holds its liveness lease.", status.live_revision > 0)
            yield counter("lease_renewals", "Renewals of this node's lease.", info.heartbeat.key.renewals)
            yield counter("lease_losses", "Times this node lost its lease.", info.heartbeat.losses)
            yield counter("lease_failures", "Failed attempts to get or renew the lease.", info.heartbeat.failures)
        if status.services:
            yield from _service_metrics(status.services)
        if status.jobs:
            yield from _job_metrics(status.jobs)

    def _cache_metrics(self, store: MetaStore, status: pb.StatusResponse) -> Iterator[Metric]:
        counters, age = status.counters, status.freshness.age if status.freshness.HasField("age") else math.inf
        yield gauge("generation", "Number of commits in the agent's snapshot.", status.generation)
        yield gauge("revision", "etcd revision of the agent's snapshot.", status.revision)
        yield gauge("cache_age_seconds", "Time since the snapshot was last known to be current; +Inf: never.", age)
        states = {str(state): state == status.state for state in FollowerState if state is not FollowerState.CLOSED}
        yield gauge("state", "State of the agent's cache. 1 for the current one.", states, "state")
        source = pb.Freshness.Source.Name(status.freshness.source).lower()
        sources = {name: name == source for name in ("etcd", "agent", "cache")}
        yield gauge("source", "Where the agent currently gets its data. 1 for the current one.", sources, "source")
        cache, usage = store.freshness(), None
        problems = {} if cache.problem is None else {cache.problem.reason: 1}
        yield gauge("problem", "1 for a problem with the agent's cache.", problems, "reason")
        reconnects = {reason: counters[name] for name, reason in RECONNECT_REASONS.items()}
        reconnects["failure"] = max(0, counters["reconnects"] - sum(reconnects.values()))
        text = "Times the agent switched to another etcd member or agent."
        yield counter("reconnects", text, reconnects, "reason")
        relists = {reason: counters[name] for name, reason in RELIST_REASONS.items()}
        yield counter("relists", "Times the agent read the complete metadata again.", relists, "reason")
        faults = {name: counters[name] for name in FAULT_COUNTERS}
        yield counter("troubles", "Faults of etcd or the network that the cache has handled.", faults, "kind")
        yield counter("events", "Changes of records applied to the cache.", self._events)
        yield gauge("quarantined_records", "Records that cannot be decoded.", counters["unreadable"])
        if source == "etcd" and age <= MAX_CACHE_AGE_SECONDS:
            is_brief = not exports_other_nodes(store.latest(), self._info.node_id)
            usage = self._etcd_usage.read(store, is_brief=is_brief)
            yield from etcd_metrics(usage, cache)
        snapshot = self._info.snapshot()
        if snapshot is None:  # or it is too old, which cache_age_seconds shows
            yield trouble_table_metric(cache, None, usage)
            return
        tables = snapshot.tables
        records = {
            "node": len(tables.nodes),
            "user": len(tables.users),
            "database": len(tables.databases),
            "policy": sum(len(database.policies) for database in tables.databases.values()),
            "group": len(tables.groups),
            "shard": len(tables.shards),
            "liveness": len(tables.liveness),
            "progress": len(tables.progress),
        }
        yield gauge("records", "Records in the agent's snapshot.", records, "kind")
        liveness = Counter(snapshot.is_live(node.id) for node in snapshot.nodes())
        nodes = {"live": liveness[True], "down": liveness[False], "unreported": liveness[None]}
        yield gauge("nodes", "Database nodes by liveness.", nodes, "liveness")
        view = evaluate_current_shards(store, snapshot, ShardFilter(), max_age=MAX_CACHE_AGE_SECONDS)
        yield from shard_metrics(view)
        yield trouble_table_metric(cache, view, usage)
        if snapshot.cluster is not None and not snapshot.has_unaccepted_restore:
            text = "The generation with its epoch. Those of different epochs cannot be compared."
            yield gauge("epoch_generation", text, {str(snapshot.cluster.epoch): snapshot.generation}, "epoch")
        if snapshot.cluster is not None and age <= MAX_CACHE_AGE_SECONDS:
            yield from trouble_metrics(view, self._info.node_id)


def _own_node_metrics(info: AgentInfo) -> Iterator[Metric]:
    """If every agent exported these for every node, the number of series would grow with the square of the nodes."""
    disk, snapshot = info.disk_usage(), info.snapshot()
    node = None if snapshot is None else snapshot.find_node(info.node_id)

    def own_gauge(name: str, text: str, value: float | None) -> Metric:
        return gauge(name, text, {} if value is None else {str(info.node_id): value}, "node")

    yield own_gauge("node_weight", "Weight of the agent's node.", node.weight if node else None)
    yield own_gauge("disk_used_bytes", "Used space of the disk with its shards.", disk.used_bytes if disk else None)
    text = "Size of that disk, without the free space that only root may use."
    yield own_gauge("disk_size_bytes", text, disk.total_bytes if disk else None)
    text = "The part of the used space that the database's files take."
    yield own_gauge("disk_database_bytes", text, disk.database_bytes if disk else None)
    text = (
        "Size of the node's copies of shards, as far as it has reported them. "
        "Databases beyond the 100 lowest ids, and leftover files of dropped ones, count as other."
    )
    stored = GaugeMetricFamily("etcdmeta_stored_bytes", text, labels=("node", "database_id"))
    if snapshot is not None:
        for database_id, size in _sum_sizes_by_database(snapshot, info.node_id).items():
            stored.add_metric((str(info.node_id), database_id), size)
    yield stored


def _sum_sizes_by_database(snapshot: Snapshot, node_id: int) -> Counter[str]:
    """By id, because the metrics need no password, and the names of databases do."""
    tables = snapshot.tables
    labels = {database_id: str(database_id) for database_id in sorted(tables.databases)[:MAX_LABELLED_DATABASES]}
    sums: Counter[str] = Counter()
    for shard_id, size in snapshot.copy_sizes(node_id).items():
        group_id = tables.shards.get(shard_id)
        if group_id is None:  # These are leftover files of a shard that was dropped.
            sums["other"] += size
        else:
            *_, database_id, _policy_id = tables.groups[group_id]
            sums[labels.get(database_id, "other")] += size
    return sums


def _service_metrics(services: Sequence[pb.ServiceStatus]) -> Iterator[Metric]:
    """Metrics of the cluster services that this agent may run."""

    def by_service(value: Callable[[pb.ServiceStatus], float]) -> dict[str, float]:
        return {service.name: value(service) for service in services}

    leads = by_service(lambda service: service.leads)
    yield gauge("service_leads", "1: this agent is the leader of the service.", leads, "service")
    has_leader = by_service(lambda service: service.leads or bool(service.leader))
    yield gauge("service_has_leader", "1: some agent was the leader at this one's last check.", has_leader, "service")
    text, times = "Start of the last run at this agent; 0: never.", by_service(lambda service: service.pass_began / 1e9)
    yield gauge("service_pass_began_timestamp_seconds", text, times, "service")
    text = "End of the last successful run at this agent; 0: never."
    times = by_service(lambda service: service.pass_ended / 1e9)
    yield gauge("service_pass_ended_timestamp_seconds", text, times, "service")
    passes = by_service(lambda service: service.passes)
    yield counter("service_passes", "Runs at this agent.", passes, "service")
    failures = by_service(lambda service: service.failures)
    yield counter("service_failures", "Failed runs at this agent.", failures, "service")
    text = "Failed runs in a row at the leader, except those that etcd or a cluster that refuses all changes explains."
    yield gauge("service_failing", text, by_service(lambda service: service.failures_in_a_row), "service")
    text = "Items that the last run left for an operator, for example stuck copies."
    waiting = by_service(lambda service: sum(note.things for note in service.notes))
    yield gauge("service_waiting", text, waiting, "service")


def _job_metrics(jobs: Sequence[pb.ServiceStatus]) -> Iterator[Metric]:
    """Metrics of a builder's jobs. Their label is ``name``, because Prometheus sets ``job`` itself."""

    def by_name(value: Callable[[pb.ServiceStatus], float]) -> dict[str, float]:
        return {job.name: value(job) for job in jobs}

    yield gauge("job_leads", "1: this node runs the job.", by_name(lambda job: job.leads), "name")
    text = "1: some node ran the job at this one's last check."
    yield gauge("job_has_leader", text, by_name(lambda job: job.leads or bool(job.leader)), "name")
    text = "End of the last successful run at this node; 0: never."
    yield gauge("job_success_timestamp_seconds", text, by_name(lambda job: job.pass_ended / 1e9), "name")
    yield counter("job_runs", "Successful runs at this node.", by_name(lambda job: job.passes), "name")
    yield counter("job_failures", "Failed runs and elections at this node.", by_name(lambda job: job.failures), "name")
    text = "At the leader: failed runs in a row on any node, except those that etcd explains."
    yield gauge("job_failing", text, by_name(lambda job: job.failures_in_a_row), "name")
    text = "1: the current run has lasted longer than a minute, and than the interval."
    yield gauge("job_overdue", text, by_name(lambda job: job.overdue), "name")
    text = "At the leader: runs in a row that never ended, on any node."
    yield gauge("job_unended_runs", text, by_name(lambda job: job.unended_runs), "name")
    yield gauge("job_paused", "1: an operator has paused the job.", by_name(lambda job: job.paused), "name")
