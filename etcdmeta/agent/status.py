"""`AgentInfo`: what an agent knows about itself, for its Status call, metrics, health checks and history entries."""

from __future__ import annotations

import math
import time
from collections import Counter
from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from etcdmeta.agent.database_check import DatabaseState
from etcdmeta.agent.disk_monitor import DiskMonitor
from etcdmeta.agent.heartbeat import Heartbeat
from etcdmeta.agent.sources import PEERS_ENDPOINT, FallbackStrategy
from etcdmeta.agent.storage_problems import StorageProblems
from etcdmeta.cache.state import FollowerState
from etcdmeta.consensus.base import DelegatingStrategy
from etcdmeta.errors import AccessRefused, EtcdMetaError, StoreClosed, Unavailable
from etcdmeta.model.entities import DiskUsage, OtherEtcdReport, StorageProblemKind
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.services.runner import ServiceRunner, ServiceStatus
from etcdmeta.store import Fence, MetaStore


@dataclass(slots=True)
class AgentInfo:
    """The parts of one agent, and facts about it. The agent assigns them as it starts."""

    version: str = ""
    host: str = ""
    address: str = ""
    """``host:port`` at which clients reach this agent. Empty until it listens."""
    node_id: int = 0
    """0 until the node has joined."""
    started: int = field(default_factory=time.time_ns)
    """Nanoseconds since 1970."""
    store: MetaStore | None = None
    heartbeat: Heartbeat | None = None
    services: ServiceRunner | None = None
    """Runs the cluster services and the jobs that this agent may run."""
    calls: Counter[str] = field(default_factory=Counter)
    """Open calls of each client."""
    streams: int = 0
    """Open streams of all clients."""
    requests: dict[Future[Any], str] = field(default_factory=dict)
    """Unary requests that work in a thread, with their clients. They count until the work has ended, even if the client
    is gone."""
    bytes_sent: int = 0
    """Size of all messages sent to clients, before encryption."""
    database: DatabaseState = field(default_factory=DatabaseState)
    storage_problems: StorageProblems = field(default_factory=StorageProblems)
    disk_monitor: DiskMonitor | None = None
    join_problem: EtcdMetaError | None = None
    """Why the start does not get as far as the heartbeat. None while its steps succeed."""
    other_etcd: str = ""
    """Says which agents run the cluster on another etcd. Empty if none is known to."""
    other_etcd_report: OtherEtcdReport | None = None
    """The same for the liveness record."""
    grace_file: Path | None = None
    """Where the agent saves the grace periods of a database in another process. None without a data directory."""

    @property
    def name(self) -> str:
        """Name of this agent in the history: its node if it has one, otherwise its address."""
        return f"n{self.node_id}" if self.node_id else self.address or "an agent"

    def fence(self) -> Fence | None:
        """The fence for what this node commits, or None if the node may have lost its liveness key."""
        return None if self.heartbeat is None else self.heartbeat.key.fence()

    def liveness_problem(self) -> EtcdMetaError | None:
        """Why the node cannot join, get or keep its lease, or update its liveness record. None if nothing fails."""
        return self.join_problem if self.heartbeat is None else self.heartbeat.problem

    def disk_usage(self) -> DiskUsage | None:
        """What this node reports about its disk, even while etcd is unreachable. None if the usage is unknown."""
        if any(problem.kind == StorageProblemKind.MISSING for problem in self.storage_problems.current()):
            return None  # the monitor measures whichever disk has the folder now
        return None if self.disk_monitor is None else self.disk_monitor.usage()

    def snapshot(self) -> Snapshot | None:
        """The current snapshot, or None if there is none or it is older than the maximum age."""
        try:
            return None if self.store is None else self.store.snapshot()
        except EtcdMetaError:
            return None

    def live_agents(self) -> tuple[str, ...]:
        """Addresses of all live agents; this one may be among them."""
        snapshot = self.snapshot()
        return () if snapshot is None else live_agent_addresses(snapshot)

    def other_agents(self) -> tuple[str, ...]:
        """Addresses of all live agents except this one."""
        return tuple(address for address in self.live_agents() if address != self.address)

    def status(self) -> pb.StatusResponse:
        """The `own_status`, and the addresses of all live agents."""
        status = self.own_status()
        status.agents.extend(self.live_agents())
        return status

    def own_status(self) -> pb.StatusResponse:
        """The state of the agent and of its data. Works without a snapshot, too; ``problem`` then has the reason.

        While there is no open store, the state is ``closed``.
        """
        fence, runner = self.fence(), self.services
        services = () if runner is None else runner.status()
        status = pb.StatusResponse(
            version=self.version,
            node_id=self.node_id,
            host=self.host,
            address=self.address,
            state=str(FollowerState.CLOSED),
            streams=self.streams,
            requests=len(self.requests),
            started=self.started,
            services=[_service_to_wire(service) for service in services if not service.is_job],
            jobs=[_service_to_wire(service) for service in services if service.is_job],
            live_revision=0 if fence is None else fence.create_revision,
        )
        store = self.store
        if store is None:
            return status
        try:
            data = store.freshness()
            status.freshness.CopyFrom(read_freshness(store))
            status.counters.update(store.counters())
        except StoreClosed:
            return status
        status.cluster = store.cluster_name
        status.cluster_id = data.cluster_id or 0
        status.revision, status.generation = data.revision, data.generation
        status.state = str(data.state)
        status.problem = self.other_etcd if data.problem is None else data.problem.message
        refusal = self.liveness_problem()  # The data may still come from an open watch, or from another agent.
        if isinstance(refusal, AccessRefused) and isinstance(data.problem, Unavailable | None):
            status.problem = refusal.message
        status.participates = not isinstance(store.strategy, DelegatingStrategy)
        if status.participates:
            status.etcd_endpoints.extend(name for name in store.strategy.endpoints if name != PEERS_ENDPOINT)
        return status


def read_freshness(store: MetaStore) -> pb.Freshness:
    """Current age and source of a store's snapshot. Raises `StoreClosed`."""
    data, strategy = store.freshness(), store.strategy
    is_live, address = data.state is FollowerState.LIVE, data.endpoint or ""
    source = pb.Freshness.ETCD if is_live else pb.Freshness.CACHE  # if it is not live, it is only trying the endpoint
    if isinstance(strategy, DelegatingStrategy) and address:
        source = pb.Freshness.AGENT
    elif isinstance(strategy, FallbackStrategy) and is_live and strategy.peer is not None:
        source, address = pb.Freshness.AGENT, strategy.peer
    outage_age = store.internal.find_outage_age()
    return pb.Freshness(
        age=data.age if math.isfinite(data.age) else None,
        live=is_live,
        source=source,
        source_address="" if source == pb.Freshness.CACHE else address,
        outage_age=outage_age if math.isfinite(outage_age) else None,
    )


def live_agent_addresses(snapshot: Snapshot) -> tuple[str, ...]:
    """Addresses of the running agents of all nodes, ordered by node id. Their databases may be down."""
    records = (snapshot.liveness(node.id) for node in snapshot.nodes())
    return tuple(record.agent_address for record in records if record is not None and record.agent_address)


def _service_to_wire(status: ServiceStatus) -> pb.ServiceStatus:
    return pb.ServiceStatus(
        name=status.name,
        leads=status.leads,
        leader=status.leader,
        since=status.since,
        every=status.interval,
        passes=status.passes,
        failures=status.failures,
        pass_began=status.pass_began,
        pass_ended=status.pass_ended,
        did=status.did,
        did_at=status.did_at,
        problem=status.problem,
        problem_at=status.problem_at,
        failing=status.last_error is not None,
        failures_in_a_row=status.failures_in_a_row,
        waits_for_etcd=status.waits_for_etcd,
        obstacle=status.obstacle,
        overdue=status.is_overdue,
        paused=status.is_paused,
        unended_runs=status.unended_runs,
        notes=[pb.ServiceStatus.Note(text=note.text, things=note.things) for note in status.notes],
    )
