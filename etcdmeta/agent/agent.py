"""`Agent`: runs a node's agent within the user's own process.

::

    with Agent(AgentConfig(data_dir=Path("/var/lib/etcdmeta"), host="db-1:8088", endpoints=("etcd-1:2379",))) as agent:
        agent.store.snapshot()          # the metadata, in this process's memory
        agent.address                   # for other processes: MetaStore.open(f"agent://{agent.address}")

`etcdmeta agent run` runs the same agent as a process of its own (`etcdmeta.agent.process`).
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import ssl
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Self

from aiohttp import web

from etcdmeta.agent.authorization import CertificateAuthorizer
from etcdmeta.agent.certificate_expiry import CertificateEnds
from etcdmeta.agent.certificate_holders import CertificateHolders
from etcdmeta.agent.cluster_clock import ClusterClock
from etcdmeta.agent.config import SERVICE_CLASSES, AgentConfig, parse_host_port, select_services
from etcdmeta.agent.database_check import DatabaseMonitor, DatabaseState
from etcdmeta.agent.datadir import DataDirectory
from etcdmeta.agent.disk_monitor import DISK_REPORT_VARIABLE, DiskMonitor, WatchedDisk, is_disk_report_on, read_disk
from etcdmeta.agent.disk_watch import DiskWatch
from etcdmeta.agent.health import HealthMonitor
from etcdmeta.agent.heartbeat import Heartbeat
from etcdmeta.agent.http.auth import Authenticator, PortRules
from etcdmeta.agent.http.body import with_decompression
from etcdmeta.agent.http.passwords import PasswordChecks
from etcdmeta.agent.http.query import InfluxApi
from etcdmeta.agent.http.server import HttpServer, discovery_route, monitoring_routes
from etcdmeta.agent.incidents import IncidentFiles
from etcdmeta.agent.jobs import Job, check_jobs
from etcdmeta.agent.logs import log_fields
from etcdmeta.agent.membership import NodeMembership, is_retryable
from etcdmeta.agent.metrics import AgentMetrics
from etcdmeta.agent.missing_services import NEEDED_SERVICES, MissingServices
from etcdmeta.agent.node_problems import NodeProblems
from etcdmeta.agent.node_tokens import NodeTokens
from etcdmeta.agent.open_files import GRPC_PORT_PART, GRPC_PORT_PART_IN_NODE
from etcdmeta.agent.other_etcd import OtherEtcdCheck
from etcdmeta.agent.restores import report_restores
from etcdmeta.agent.service.server import AgentServer
from etcdmeta.agent.sources import (
    PEERS_ENDPOINT,
    MetadataSources,
    can_use_etcd,
    load_sources,
    open_strategy,
    save_sources,
    select_tokens,
)
from etcdmeta.agent.status import AgentInfo
from etcdmeta.agent.targets import ScrapeTargets
from etcdmeta.agent.times import DEFAULT_TIMES, AgentTimes
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.errors import (
    ConfigurationInvalid,
    Defect,
    EtcdMetaError,
    NodeAlreadyRunning,
    StoreClosed,
    Unavailable,
    WaitTimedOut,
)
from etcdmeta.green_threads import find_green_library
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.clocks import is_clock_suspect
from etcdmeta.model.entities import NodeLoad, ProbeReport, StorageProblem, StorageProblemKind
from etcdmeta.model.names import is_loopback
from etcdmeta.model.outages import describe_age
from etcdmeta.model.releases import check_can_start
from etcdmeta.records.codec import SCHEMA_VERSION
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.seconds import check_optional_seconds
from etcdmeta.services.jobs import JobService, JobSettings
from etcdmeta.services.runner import ServiceRunner
from etcdmeta.store import Fence, MetaStore
from etcdmeta.supervision import Supervisor
from etcdmeta.threads import run_in_thread
from etcdmeta.version import __version__

log = logging.getLogger("etcdmeta.agent")

START_TIMEOUT_SECONDS = 60.0
STOP_TIMEOUT_SECONDS = 10.0
CHECK_INTERVAL_SECONDS = 0.25
"""How often the agent looks in its own memory whether etcd has lost data, or a file is outdated."""
DRAIN_TIMEOUT_SECONDS = 2.0
"""Timeouts of the steps of a shutdown: ending clients' requests, revoking leases, closing the store. The first two
steps run at the same time."""
REVOKE_TIMEOUT_SECONDS = 1.5
CLOSE_TIMEOUT_SECONDS = 1.2
_LONGEST_JOIN_IN_ATTEMPTS = 12


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentJobRun:
    """What the function of a `Job` gets for one run."""

    node: Agent
    fence: Fence
    """Pass it to each change of the metadata. Once the node has lost the job, such a change raises `Fenced`."""
    now: int
    """The cluster's time at the start of the run, in nanoseconds since 1970."""
    stopping: threading.Event
    """Is set when the node stops, must hand the job over or may have lost it, and when the job is paused.

    A long run should return then. If it has found this set, it does not count as a success.
    """


class Agent:
    """A node's agent. Use either `run`, on your own event loop, or `start` and `stop`, in a thread of its own.

    An object can be used once.

    All three methods raise the error that ends the agent: `NodeAlreadyRunning`, `NodeRemoved` and other kinds of
    `NodeIdentityRefused`, `WrongCluster`, `ConfigurationInvalid`, `AccessRefused`, `SchemaTooNew`, `OldAgentsRunning`,
    and `Refused` for endpoints of another etcd while the cluster still uses the old one. An unreachable etcd does not
    end it: the agent logs that, with the loggers below ``etcdmeta``, and waits.

    The start has these steps:

    1. Lock the data directory; read the node's identity, or create one.
    2. Open the store on etcd or on other agents. If the cache file has a snapshot, serve that at once.
    3. Wait until the store is up to date, join the cluster, and serve clients if not done yet.
    4. Keep the node live (`Heartbeat`), and run the cluster's services.

    The shutdown takes less than five seconds: report NOT_SERVING, end clients' requests, revoke the leases, save the
    cache file.
    """

    _runs_no_queries = _has_rows = False
    """A subclass sets them if it knows that of its database. See `Node`."""

    def __init__(
        self,
        config: AgentConfig,
        *,
        routes: Callable[[Agent, Authenticator], list[web.RouteDef]] | None = None,
        jobs: Iterable[Job] = (),
        times: AgentTimes = DEFAULT_TIMES,
    ) -> None:
        """``routes``: returns more routes for the HTTP port, such as `etcdmeta.page.page_routes`. Once clients must
        sign in, a route admits every user, unless its handler has `open_to`.

        ``jobs``: each `Job` runs on one of the nodes that have it, whichever services they run. The agent must belong
        to a node. ``times`` is for etcdmeta's own tests.
        """
        if library := find_green_library():
            raise ConfigurationInvalid(
                f"an agent cannot run in this process, because {library} has replaced its threads",
                value=library,
                rule="gRPC's server for asyncio needs real threads",
                remedy="start `etcdmeta agent run` as a process of its own, or patch with thread=False",
            )
        self._own_jobs = check_jobs(jobs)
        if self._own_jobs and config.data_dir is None:
            raise ConfigurationInvalid(
                "an agent without a node cannot have jobs",
                value=self._own_jobs[0].name,
                rule="jobs are shown with their nodes, and handed over between them",
                remedy="give AgentConfig a host and a data_dir",
            )
        self._job_services: Sequence[JobService] = ()
        self.config = config
        self._times = times
        self._routes = routes
        self._clock = ClusterClock()
        self._supervisor = Supervisor()
        """For the tasks. Some begin before there is a store, which has a supervisor of its own."""
        self._problems = NodeProblems(self._supervisor)
        self._other_etcd: OtherEtcdCheck | None = None
        self._service_names = select_services(config.services)
        self._info = AgentInfo(version=__version__, host=config.host)
        self._certificate_ends = CertificateEnds(config.cacert, config.cert, config.key, self._find_served_ends)
        self._metrics = AgentMetrics(self._info, self._certificate_ends.look)
        self.health = HealthMonitor(self._info, times)
        self._directory: DataDirectory | None = None
        self._gate_file: Path | None = None
        """A subclass that has shards sets it. While that file exists, the agent does not join as a new node."""
        self._disk = None if config.disk is None else WatchedDisk(Path(config.disk), has_all_shards=True)
        """A subclass that has shards may set it, if the configuration does not."""
        self._disk_watch = DiskWatch(times, self._supervisor)
        self._is_database_unchecked = False
        """A subclass sets it if the database is another process, and nothing checks it."""
        self._targets = ScrapeTargets(None)
        self._membership: NodeMembership | None = None
        self._incident_files: IncidentFiles | None = None
        self._certificates: ServerCertificates | None = None
        self._passwords = PasswordChecks(lambda: self.store, config.login_grace)
        self._metrics.registry.register(self._passwords.refusals)
        self._tokens = NodeTokens(lambda: self.store, self._get_own_token) if config.requires_token else None
        self._trusts_loopback = config.tls is None and not config.requires_token
        """Whether an HTTP port on loopback is open until there is an admin. That would bypass rules and tokens."""
        self._influx_api = InfluxApi(
            lambda: self.store, self._info, self._passwords.refusals, config.data_url, self._database_tls
        )
        self._http_server: HttpServer | None = None
        self._server: AgentServer | None = None
        self._sources = MetadataSources((), ())
        self._server_lock = asyncio.Lock()
        self._stop_requested = asyncio.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._failure: EtcdMetaError | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._thread: threading.Thread | None = None
        self._thread_started = threading.Event()
        self._thread_failure: BaseException | None = None

    @property
    def store(self) -> MetaStore:
        """The agent's store, with which the node reads and changes the metadata. The agent closes it.

        Raises `Unavailable` while the agent is starting.
        """
        if self._info.store is None:
            raise Unavailable(
                "the agent is still starting: not connected to etcd or a peer yet", remedy="wait until it is ready"
            )
        return self._info.store

    @property
    def address(self) -> str:
        """Address at which others reach the agent. Empty until it listens."""
        return self._info.address

    @property
    def client_endpoints(self) -> str:
        """A value for ``--endpoints`` that reaches this cluster: etcd if the agent uses it, otherwise the agent."""
        if self._sources.etcd and not self.config.is_local:
            return ",".join(self._sources.etcd)
        return f"{'agent' if self.config.tls is None else 'agents'}://{self.address}"

    @property
    def node_id(self) -> int:
        """Id of the node. 0 until it has joined."""
        return self._info.node_id

    def now(self) -> int:
        """Nanoseconds since 1970: the machine's clock, or the time of the other nodes if they contradict it."""
        return self._clock.now()

    def fence(self) -> Fence | None:
        """The fence for what the node commits. A `Copying` with this agent's `store` uses it by default.

        A fenced commit fails if the node is not live any more. None if the node may not be live. Thread-safe.
        """
        return self._info.fence()

    def report_storage_problem(self, kind: StorageProblemKind, detail: str = "") -> None:
        """Tells the cluster of a problem of the node's storage, such as a full disk, until `clear_storage_problem`.

        The node stays live. The screens name it, it does not begin to catch up, and new shards avoid it. ``detail`` is
        a short text without secrets: every reader of the metadata sees it. Repeating a report changes nothing.

        Thread-safe, never waits, and may be called before the start.
        """
        if self._info.storage_problems.report(kind, detail):
            self._wake_heartbeat()

    def clear_storage_problem(self, kind: StorageProblemKind) -> None:
        """Withdraws the report of this kind, if there is one. Thread-safe, and never waits."""
        if self._info.storage_problems.clear(kind):
            self._wake_heartbeat()

    @property
    def storage_problems(self) -> tuple[StorageProblem, ...]:
        """What is reported now, the worst first. Unlike a snapshot, it is current even while etcd is unreachable."""
        return self._info.storage_problems.current()

    @property
    def metrics_port(self) -> int | None:
        """Port of ``/metrics``, ``/targets`` and the probes, such as ``/ready``. None if they are not served."""
        return self._http_server.port if self._http_server is not None else None

    async def reload(self) -> None:
        """Reloads the certificates now, and logs the result. The agent also does that by itself when the files change.

        Must be called on the event loop of `run`.
        """
        if self._certificates is None:
            log.info("there are no certificates to reload: the agent does not use TLS")
            return
        await run_in_thread(self._certificates.reload)

    # --- on the caller's event loop

    async def run(self, on_ready: Callable[[], None] = lambda: None) -> None:
        """Runs the agent until `end` is called or the task is cancelled. Does not handle signals."""
        self._loop = asyncio.get_running_loop()
        try:
            start = asyncio.ensure_future(self._start())
            stop_request = asyncio.ensure_future(self._stop_requested.wait())
            try:
                await asyncio.wait((start, stop_request), return_when=asyncio.FIRST_COMPLETED)
                if start.done():
                    start.result()
                    self.health.is_ready = True
                    if self._http_server is not None:
                        self._keep_running("the probe /caught-up", self.health.catch_up.run)
                    log.info("ready: serving at %s", self.address, extra=log_fields(node=self.node_id or None))
                    on_ready()
                    await stop_request
            finally:
                start.cancel()
                stop_request.cancel()
                await asyncio.gather(start, stop_request, return_exceptions=True)
        finally:
            await self._shut_down()
        if self._failure is not None:
            raise self._failure

    def end(self) -> None:
        """Makes `run` stop the agent and return. Thread-safe; may be called several times."""
        if self._loop is None:
            self._stop_requested.set()  # run has not started yet, so no other thread uses the event
            return
        with suppress(RuntimeError):  # the loop has already ended
            self._loop.call_soon_threadsafe(self._stop_requested.set)

    # --- in a thread of its own

    def start(self, timeout: float = START_TIMEOUT_SECONDS) -> None:
        """Starts the agent and returns when it is ready.

        It is ready when it serves clients and the node has joined, or when it serves the data of its cache file because
        etcd is unreachable. After ``timeout`` seconds, stops the agent and raises `WaitTimedOut`.
        """
        check_optional_seconds(timeout)
        if self._thread is not None:
            raise StoreClosed("an agent can be started only once", remedy="create another Agent")
        self._thread = threading.Thread(target=self._run_thread, name="etcdmeta-agent", daemon=True)
        self._thread.start()
        if not self._thread_started.wait(timeout):
            self.stop()
            raise WaitTimedOut(
                f"the agent was not ready within {timeout:g} s",
                value=timeout,
                remedy="see its log; etcd may be unreachable",
            )
        self._raise_thread_failure()

    def stop(self, timeout: float = STOP_TIMEOUT_SECONDS) -> None:
        """Stops the agent: ends its streams, revokes the node's lease and saves the cache file.

        Raises `WaitTimedOut` after ``timeout`` seconds, and the error if the agent had already failed.
        """
        check_optional_seconds(timeout)
        if self._thread is None:
            return
        self.end()
        self._thread.join(timeout)
        if self._thread.is_alive():
            raise WaitTimedOut(f"the agent did not stop within {timeout:g} s", value=timeout)
        self._raise_thread_failure()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _run_thread(self) -> None:
        try:
            asyncio.run(self.run(on_ready=self._thread_started.set))
        except BaseException as error:  # noqa: BLE001 - raised again by start or stop
            self._thread_failure = error
        finally:
            self._thread_started.set()

    def _raise_thread_failure(self) -> None:
        failure, self._thread_failure = self._thread_failure, None
        if isinstance(failure, EtcdMetaError):
            raise failure
        if failure is not None:
            raise RuntimeError("the agent ended because of an unexpected error") from failure

    # --- the start

    async def _start(self) -> None:
        config = self.config
        if not is_disk_report_on() and self._disk is not None:
            log.info("the usage of the disk is not reported, because %s is off", DISK_REPORT_VARIABLE)
            self._disk = None
        if config.insecure:
            log.warning(
                "INSECURE: --insecure waives TLS and tokens: whoever reaches a port without TLS can read and change "
                "the cluster, and the traffic can be intercepted"
            )
        if self._is_database_unchecked:
            log.warning(
                "nothing checks the database, so the node counts as live even if no database runs: "
                "set --database-check, for example to http://127.0.0.1:8086/ping"
            )
        self._keep_running("checking the agent", self.health.run)
        if self._disk is not None or self._disk_watch.check_room is not None:
            self._keep_running(DiskWatch.NAME, self._disk_watch.run)
        if config.tls is not None:
            self._load_certificates()
        if config.data_dir is not None and (config.tls or config.cert or config.cacert):
            await run_in_thread(self._certificate_ends.look)  # for the first liveness record
            follow = partial(self._certificate_ends.follow, self._times.problem_look)
            self._keep_running("following the certificates", follow)
        if config.metrics_listen is not None:
            await self._open_http_port(*parse_host_port(config.metrics_listen))
        if config.data_dir is not None:
            self._directory = DataDirectory(config.data_dir, keeps_note=self._gate_file is not None)
            self._membership = NodeMembership(config, self._directory, self._gate_file)
            self._info.node_id = self._membership.identity.node_id
            self._info.grace_file = self._directory.grace_file
        self._sources = await self._find_sources()
        await self._open_store_on_right_etcd()
        if self._http_server is not None:
            self._follow_targets()
        if self._directory is not None:
            self._incident_files = IncidentFiles(self.store, self._directory.path)
            self._keep_running("saving lost metadata", partial(self._keep_incident_files, self._incident_files))
        self._keep_running("reporting restores", partial(report_restores, self.store))
        if self.store.internal.has_loaded_cache_file and self._info.snapshot() is not None:
            freshness = self.store.freshness()
            log.warning(
                "serving data from the cache file, %s, until the agent is up to date",
                describe_age(freshness.age),
                extra=log_fields(generation=freshness.generation, revision=freshness.revision),
            )
            await self._start_server()
        await self._wait_for_join(self._create_task(self._join_cluster()))
        await self._wait_for_check_of_suspect_clock()
        if self._failure is not None:
            raise self._failure

    async def _wait_for_join(self, joining: asyncio.Task[None]) -> None:
        """Waits until the join has ended, or until the agent may be ready without it."""
        if self._server is not None and (self._membership is None or self.node_id):
            # The agent already serves a member's cached data, so it is ready even if etcd stays unreachable.
            await asyncio.wait((joining,), timeout=self._times.attempt)
            # Except while the node is live at another host: then this process may have to give up.
            while self._membership is not None and self._membership.is_live_elsewhere and not joining.done():
                await asyncio.wait((joining,), timeout=1.0)
            if joining.done():
                # If it has ended together with a timeout, the callback that notes its failure has yet to run.
                await asyncio.wait((joining,))
        else:
            await asyncio.wait((joining,))

    async def _wait_for_check_of_suspect_clock(self) -> None:
        """Waits until other nodes have checked a clock that seems wrong.

        After a crash, the node can ask for the time only when the lease of its previous process has expired.

        A right clock does not wait for that, and no clock waits while etcd fails.
        """
        heartbeat = self._info.heartbeat
        if heartbeat is None or not is_clock_suspect(self.store.latest(), self.node_id, self.now()):
            return
        while not heartbeat.is_live:
            if self._failure is not None or heartbeat.problem is not None:
                return
            await asyncio.sleep(self._times.look)
        await run_in_thread(self._clock.wait_until_checked, self._times.attempt)

    def _load_certificates(self) -> ServerCertificates:
        """Only for an agent with TLS. Raises `ConfigurationInvalid`."""
        assert self.config.tls is not None
        if self._certificates is None:
            self._certificates = ServerCertificates(self.config.tls)
        return self._certificates

    def _find_certificate_holders(self) -> CertificateHolders | None:
        """For one port. None without mutual TLS."""
        config = self.config
        if not config.has_mutual_tls:
            return None
        return CertificateHolders(self._load_certificates(), config.rules, lambda: self.store, config.login_grace)

    def _get_own_token(self) -> str:
        """Empty without a node, and until the data directory is open."""
        return "" if self._membership is None else self._membership.identity.token

    def _database_tls(self) -> ssl.SSLContext | None:
        """If ``data_url`` is the node's own port, and that has the agent's mutual TLS: the context for a client."""
        config = self.config
        if config.has_mutual_tls and config.data_url == f"https://{config.host}":
            return self._load_certificates().mutual_tls().client
        return None

    async def _open_http_port(self, host: str, port: int) -> None:
        # A program's routes get the authenticator, with which they can ask for more than a login.
        rules = PortRules("users", is_open_without_admin=self._trusts_loopback and is_loopback(host))
        authenticator = self._make_authenticator(rules)
        server = HttpServer(self._http_routes(authenticator), authenticator.admit, self._certificates)
        await server.start(host, port)
        self._http_server = server
        log.info("metrics at port %d", server.port)

    def _make_authenticator(self, rules: PortRules) -> Authenticator:
        certificates = None if self.config.tls is None else self._load_certificates()
        return Authenticator(self.config, lambda: self.store, self._passwords, self._tokens, certificates, rules)

    def _http_routes(self, authenticator: Authenticator) -> list[web.AbstractRouteDef]:
        """Everything that the HTTP port serves."""
        more: Sequence[web.AbstractRouteDef] = self._routes(self, authenticator) if self._routes else ()
        return [
            *monitoring_routes(self._metrics.registry, self.health),
            discovery_route(lambda: self._targets.addresses(self.node_id, self._metrics_address())),
            *(with_decompression(route) if isinstance(route, web.RouteDef) else route for route in more),
            *self._influx_api.routes(),
        ]

    def _metrics_address(self) -> str:
        """Empty if the agent has no HTTP port."""
        return self.config.metrics_address(self.metrics_port or 0)

    def _follow_targets(self) -> None:
        self._targets = ScrapeTargets(None if self._directory is None else self._directory.targets_file)
        self.store.internal.tap(self._targets.observe)
        self._keep_running("saving the targets for Prometheus", self._keep_targets_file)

    async def _find_sources(self) -> MetadataSources:
        """Returns the endpoints for the store: from the configuration, or from the agents through which the node joins.

        If none of these agents answers, returns the endpoints that the node used last.
        """
        config, membership = self.config, self._membership
        if config.endpoints and not config.delegate:
            return MetadataSources(config.endpoints, config.join)
        if membership is None or self._directory is None:
            return MetadataSources((), config.join)
        saved = load_sources(self._directory.sources_file)
        agents = ", ".join(config.join)
        log.info("joining through the agents at %s", agents)
        response: pb.JoinResponse | None = await self._retry(
            partial(membership.join, None, self._times.attempt),
            f"cannot join through the agents at {agents}",
            once=saved is not None,
        )
        if response is not None:
            etcd = tuple(response.etcd_endpoints)
            if etcd and not await run_in_thread(can_use_etcd, config, etcd, response.cluster_id, self._times.attempt):
                etcd = ()
            return MetadataSources(etcd, tuple(dict.fromkeys((*response.agents, *config.join))))
        assert saved is not None  # otherwise _retry would not have given up
        if config.delegate:
            saved = MetadataSources((), tuple(dict.fromkeys((*config.join, *saved.agents))))
        log.warning("no agent answers: starting with the endpoints that were used last, %s", saved)
        return saved

    async def _open_store_on_right_etcd(self) -> None:
        """Opens the store. Raises `Refused` if the node would split its cluster between two etcds."""
        if self._directory is None or self._membership is None:
            self._open_store()
            return
        identity = self._membership.identity
        check = self._other_etcd = OtherEtcdCheck(self.config, self._directory, self._sources, identity, self._times)
        await run_in_thread(check.check_move)
        self._open_store()
        self.store.internal.tap(check.note_departures)
        watch = partial(check.watch, self.store, self._info)
        self._keep_running("looking for another etcd", watch, final=EtcdMetaError)

    def _open_store(self) -> None:
        config = self.config
        tokens = select_tokens(config) if self._membership is None else self._membership.tokens
        strategy = open_strategy(
            config,
            self._sources,
            self._other_agents,
            lambda: self.address,
            self._node_identity,
            tokens=tokens,
            members_file=None if self._directory is None else self._directory.members_file,
            cluster_id=0 if self._membership is None else self._membership.identity.cluster_id,
        )
        try:
            store = MetaStore(
                strategy,
                cluster=config.cluster,
                timeout=config.timeout,
                actor=config.host or None,
                max_age=config.max_age,
                clock=self._clock,
                cache_file=self._find_own_cache_file(),
                follower=FollowerConfig(
                    fallback_endpoints=int(PEERS_ENDPOINT in strategy.endpoints), reconnect_delay=config.reconnect_delay
                ),
            )
        except BaseException:
            strategy.close()
            raise
        log.info("following %s", self._sources, extra=log_fields(cluster=config.cluster))
        store.internal.clock = self._clock
        store.internal.tokens = tokens
        store.internal.find_agent = lambda node_id: self if node_id == self.node_id else None
        if self._disk is not None:
            store.internal.read_disk = partial(read_disk, self._disk)
        self._metrics.observe(store)
        self._info.store = store

    def _find_own_cache_file(self) -> Path | None:
        """The file with which the store starts, if the node has joined and has saved one.

        Otherwise the store gets a file only when the cluster has accepted the node. A refused start would save the
        metadata of a cluster to which the node does not belong, and the next start would take that for lost data.
        """
        if self._directory is None or self._membership is None or not self._membership.identity.node_id:
            return None
        path = self._directory.cache_file
        return path if os.path.lexists(path) else None

    async def _start_server(self) -> None:
        """Starts to serve clients, if that has not happened yet."""
        config = self.config
        async with self._server_lock:
            if self._server is not None:
                return
            has_shards = self._gate_file is not None
            server = AgentServer(
                self.store,
                self._info,
                listen=config.listen,
                limits=config.limits,
                authorizer=CertificateAuthorizer(config.rules, config.tls, self._find_certificate_holders()),
                tokens=self._tokens,
                certificates=self._certificates,
                part_of_files=GRPC_PORT_PART_IN_NODE if has_shards else GRPC_PORT_PART,
            )
            self._info.address = config.address(await server.start())
            self._server = server
        log.info("listening at %s", config.listen, extra=log_fields(address=self.address, tls=config.tls is not None))

    async def _join_cluster(self) -> None:
        """Completes the start: waits for current data, joins, and starts what needs both."""
        config, store, membership = self.config, self.store, self._membership
        await self._retry(partial(store.wait_live, self._times.attempt), f"no current data yet from {self._sources}")
        await run_in_thread(self._check_other_releases)
        if self._other_etcd is not None:
            # Once the new endpoints are saved, no later start checks them.
            await self._other_etcd.finish_move_check()
        if membership is not None and not membership.is_up_to_date(store.snapshot()):
            # A join takes several answers of etcd. If those are slow, only a longer attempt can succeed.
            timeouts = (self._times.attempt * min(number, _LONGEST_JOIN_IN_ATTEMPTS) for number in count(1, 2))
            await self._retry(lambda: membership.join(store, next(timeouts)), "the node has not joined yet")
        if self._directory is not None:
            await run_in_thread(partial(store.internal.keep_cache_file, self._directory.cache_file))
            self._targets.start_saving()
        await self._start_server()
        if membership is not None and self._directory is not None:
            node_id = self._info.node_id = membership.identity.node_id
            self._directory.keep_identity_copy(membership.identity)
            save_sources(self._directory.sources_file, MetadataSources(self._sources.etcd, self._other_agents()))
            if config.database_check is not None:
                monitor = DatabaseMonitor(config.database_check, config.ttl, self._on_database_state, self._times)
                self._keep_running("checking the database", monitor.run)
                await monitor.wait_for_first_check()
            await self._start_disk_monitor()
            self._job_services = self._make_job_services()
            heartbeat = self._info.heartbeat = Heartbeat(
                store,
                node_id,
                host=config.host,
                version=__version__,
                agent_address=self.address,
                ttl=config.ttl,
                starts=self._directory.starts_file,
                on_refused=self._on_identity_refused,
                database=lambda: self._info.database,
                storage_problems=self._info.storage_problems.current,
                disk=self._info.disk_usage,
                metrics_address=self._metrics_address(),
                database_unchecked=self._is_database_unchecked,
                insecure=config.insecure,
                runs_no_queries=self._runs_no_queries,
                has_rows=self._has_rows,
                cluster_clock=self._clock,
                other_etcd=lambda: self._info.other_etcd_report,
                load=self._measure_load,
                problems=partial(self._problems.make_report, store, node_id),
                problem_interval=self._times.problem_look,
                jobs=lambda: tuple(job.make_report() for job in self._job_services),
                probes=self._report_probes,
                certificate=lambda: self._certificate_ends.first,
            )
            heartbeat.start()
            self._keep_running("staying a member", partial(self._stay_member, membership))
            self._look_for_missing_services()
            if not await run_in_thread(heartbeat.wait_live, self._times.attempt):
                log.warning("node %d is not live yet; the agent keeps trying", node_id)
            elif not await run_in_thread(self._clock.wait_until_checked, self._times.attempt):
                log.warning("node %d uses its own clock until other nodes have answered with theirs", node_id)
            await run_in_thread(heartbeat.record_kind, self._times.attempt)  # Its thread may be later, or time out.
        self._start_services()

    def _check_other_releases(self) -> None:
        """Raises `OldAgentsRunning` if a live node is too old. None can start in an upgraded cluster.

        The read removes nodes that only the cache file still shows. If it fails, as it does for an agent that reaches
        only its peers, the check uses the data that the agent has.
        """
        cluster = self.store.latest().cluster
        if cluster is not None and cluster.schema_version < SCHEMA_VERSION:
            with suppress(EtcdMetaError):
                self.store.internal.read_with_liveness(self._times.attempt)
            check_can_start(self.store.latest(), self.node_id)

    def _look_for_missing_services(self) -> None:
        names = [name for name in NEEDED_SERVICES if name not in self._service_names]
        if self._sources.etcd:
            missing = MissingServices(self.store, self.node_id, names, self._times)
            self._problems.add_source(missing.find_problems)
            self._keep_running("looking for the leaders of the services", missing.run)

    def _start_services(self) -> None:
        names = self._service_names if self._sources.etcd else ()
        if services := [*(SERVICE_CLASSES[name]() for name in names), *self._job_services]:
            runner = ServiceRunner(self.store, services, holder=f"agent {self.address}", node_id=self.node_id)
            self._info.services = runner
            runner.start()

    def _make_job_services(self) -> list[JobService]:
        if self._own_jobs and not self._sources.etcd:
            names = ", ".join(job.name for job in self._own_jobs)
            log.warning(
                "this node delegates to agents, so a node that is connected to etcd must run the jobs %s", names
            )
        return [
            JobService(
                self.store,
                self.node_id,
                JobSettings(
                    name=job.name,
                    interval=job.interval,
                    from_last_success=job.from_last_success,
                    takeover_wait=self._times.job_takeover,
                    patience=self._times.job_patience,
                ),
                partial(self._prepare_run, job),
                self._find_obstacle_to_jobs,
            )
            for job in self._own_jobs
        ]

    def _prepare_run(self, job: Job, fence: Fence, stopping: threading.Event) -> Callable[[], object]:
        return partial(job.function, self._make_run(job, fence, stopping))

    def _make_run(self, _job: Job, fence: Fence, stopping: threading.Event) -> AgentJobRun:
        return AgentJobRun(node=self, fence=fence, now=self.now(), stopping=stopping)

    def _find_obstacle_to_jobs(self) -> str:
        if not self._sources.etcd:
            return "it delegates to agents; start a node that has the job with the --endpoints of etcd"
        if self._info.services is None:
            return "it is starting or stopping"
        if self.fence() is None:
            return "it is not live"
        snapshot = self._info.snapshot()
        if snapshot is not None and snapshot.is_held:
            # Reads can lack points now, and a result from them would replace the right one.
            return "the cluster is held after a restore; see `etcdmeta cluster files`"
        return ""

    async def _stop_services(self) -> None:
        runner, self._info.services = self._info.services, None
        if runner is not None:
            stop = partial(runner.stop, REVOKE_TIMEOUT_SECONDS)
            await self._run_with_timeout("stopping the services", stop, REVOKE_TIMEOUT_SECONDS)

    async def _start_disk_monitor(self) -> None:
        if self._disk is None:
            return
        monitor = DiskMonitor(self._disk, self.node_id, self.store.latest, self._wake_heartbeat)
        self._info.disk_monitor = self._disk_watch.monitor = monitor
        await asyncio.wait([self._create_task(self._disk_watch.look())], timeout=self._times.first_look)

    def _measure_load(self) -> NodeLoad | None:
        """Called by the heartbeat, in its thread. Only a subclass through which the points pass can count them."""
        return None

    def _report_probes(self) -> ProbeReport | None:
        """The results of probes, for the heartbeat. Only a subclass that uses the port between nodes has any."""
        return None

    def _find_served_ends(self) -> dict[str, int]:
        return {} if self._certificates is None else self._certificates.expiries()

    def _on_database_state(self, state: DatabaseState) -> None:
        self._info.database = state
        self._wake_heartbeat()

    def _wake_heartbeat(self) -> None:
        if self._info.heartbeat is not None:
            self._info.heartbeat.wake()

    def _node_identity(self) -> pb.NodeIdentity:
        """Proves to other agents which node this is. Empty if there is none."""
        identity = None if self._membership is None else self._membership.identity
        return (
            pb.NodeIdentity() if identity is None else pb.NodeIdentity(node_id=identity.node_id, secret=identity.secret)
        )

    def _other_agents(self) -> tuple[str, ...]:
        """Agents to follow while etcd is unreachable."""
        known = (*self._info.live_agents(), *self._sources.agents, *self.config.join)
        return tuple(address for address in dict.fromkeys(known) if address != self.address)

    async def _retry(self, attempt: Callable[[], Any], problem: str, *, once: bool = False) -> Any:
        """Runs a blocking function until it succeeds, and returns its result.

        Raises errors that are not retryable. ``problem`` describes the failure in the log. ``once``: returns None after
        the first retryable error, unless the node is live elsewhere.
        """
        started_at, failures = time.monotonic(), 0
        while True:
            try:
                result = await run_in_thread(attempt)
            except EtcdMetaError as error:
                if not (is_retryable(error) if self._membership is None else self._membership.is_retryable(error)):
                    raise
                if self._membership is not None:
                    self._info.join_problem = error
                waited = round(time.monotonic() - started_at)
                log.warning("%s: %s", problem, error.message, extra=log_fields(reason=error.reason, waited=waited))
                if once and not isinstance(error, NodeAlreadyRunning):
                    return None
            else:
                self._info.join_problem = None
                return result
            failures += 1
            pause = backoff_delay(failures, random.random(), first=0.5, maximum=self._times.longest_retry_pause)
            await asyncio.sleep(pause)

    # --- background tasks and their failures

    async def _keep_incident_files(self, files: IncidentFiles) -> None:
        while True:
            if files.find_unsaved() is not None:
                await run_in_thread(files.save)
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)

    async def _keep_targets_file(self) -> None:
        while True:
            if self._targets.has_unsaved_changes:
                await run_in_thread(self._targets.save)
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)

    async def _stay_member(self, membership: NodeMembership) -> None:
        """Joins again if the node's record, address or weight is missing.

        The agent outlasts a refusal, because an operator can help.
        """
        last_reason = ""
        while True:
            await asyncio.sleep(self._times.longest_retry_pause if last_reason else CHECK_INTERVAL_SECONDS)
            try:
                if membership.must_join_again(self.store.latest()):
                    await run_in_thread(membership.join_again, self.store, self._times.attempt)
                last_reason = ""
            except EtcdMetaError as error:
                if error.reason != last_reason:
                    log.warning("node %d cannot join the cluster again yet: %s", self.node_id, error)
                last_reason = error.reason

    def _keep_running(
        self, name: str, work: Callable[[], Awaitable[None]], *, final: type[EtcdMetaError] = StoreClosed
    ) -> asyncio.Task[None]:
        """Runs long-lived work in the background, under the `Supervisor`. A ``final`` error stops the agent."""
        return self._create_task(self._supervisor.run_async(name, work, final=final))

    def _create_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """For a step of the start. If it raises an error, the agent stops with that error."""
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if isinstance(error, EtcdMetaError):
            self._fail(error)
        elif error is not None:
            log.error("unexpected error in the agent", exc_info=error)
            self._fail(Defect(f"unexpected error in the agent: {type(error).__name__}"))

    def _on_identity_refused(self, error: EtcdMetaError) -> None:
        """Called by the heartbeat, in its thread."""
        if self._loop is not None:
            with suppress(RuntimeError):  # the loop has already ended
                self._loop.call_soon_threadsafe(self._fail, error)

    def _fail(self, error: EtcdMetaError) -> None:
        if self._failure is None and not self._stop_requested.is_set():
            self._failure = error
            log.error("the agent cannot continue: %s", error, extra=log_fields(reason=error.reason))
        self._stop_requested.set()

    # --- the shutdown

    async def _shut_down(self) -> None:
        log.info("stopping")
        self.health.is_ready = False
        self._stop_requested.set()
        for task in self._tasks:
            task.cancel()
        if self._info.disk_monitor is not None:
            self._info.disk_monitor.close()
        # At the same time, because each of them can use up its timeout if etcd is unreachable.
        steps: list[Coroutine[Any, Any, None]] = []
        if self._server is not None:
            steps.append(self._server.stop(DRAIN_TIMEOUT_SECONDS))
        steps.append(self._stop_services())
        if self._info.heartbeat is not None:
            stop = partial(self._info.heartbeat.stop, REVOKE_TIMEOUT_SECONDS)
            steps.append(self._run_with_timeout("revoking the lease", stop, REVOKE_TIMEOUT_SECONDS))
        if (files := self._incident_files) is not None:
            steps.append(self._run_with_timeout("keeping the lost metadata", files.save, DRAIN_TIMEOUT_SECONDS))
        steps.append(self._run_with_timeout("saving the targets", self._targets.save, DRAIN_TIMEOUT_SECONDS))
        await asyncio.gather(*steps)
        if self._info.store is not None:
            await self._run_with_timeout("closing the store", self._info.store.close, CLOSE_TIMEOUT_SECONDS)
        if self._http_server is not None:
            await self._http_server.stop()
            await self._influx_api.close()
        if self._directory is not None:
            self._directory.close()
        log.info("stopped")

    async def _run_with_timeout(self, action: str, work: Callable[[], None], seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds + 0.1):
                await run_in_thread(work)
        except TimeoutError:
            log.warning("%s takes more than %g s: not waiting any longer", action, seconds)
