"""The agent's gRPC server: its own service, reflection and gRPC's health service on one port."""

from __future__ import annotations

import logging
import math
import resource
from typing import Any

import grpc
from grpc_health.v1 import health, health_pb2
from grpc_reflection.v1alpha import reflection, reflection_pb2

from etcdmeta.agent.authorization import CertificateAuthorizer
from etcdmeta.agent.limits import Limits
from etcdmeta.agent.node_tokens import NodeTokens
from etcdmeta.agent.open_files import GRPC_PORT_PART, count_files
from etcdmeta.agent.rules import Rules
from etcdmeta.agent.service.calls import UnaryMethods
from etcdmeta.agent.service.dispatcher import SERVICE_NAMES, Dispatcher, Method, StandardMethod, decode_request, receive
from etcdmeta.agent.service.node_keys import NodeKeys
from etcdmeta.agent.service.routing import RoutingMethods
from etcdmeta.agent.service.streams import StreamingMethods
from etcdmeta.agent.service.tasks import TaskMethods
from etcdmeta.agent.service.watchcache import FreshnessCheck, WatchCache
from etcdmeta.agent.status import AgentInfo
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.store import MetaStore

log = logging.getLogger("etcdmeta.agent")


class AgentServer:
    """Serves a store to other processes.

    Belongs to one event loop. The caller must close the store after `stop`.
    """

    def __init__(
        self,
        store: MetaStore,
        info: AgentInfo,
        *,
        listen: str,
        authorizer: CertificateAuthorizer | None = None,
        tokens: NodeTokens | None = None,
        certificates: ServerCertificates | None = None,
        limits: Limits | None = None,
        part_of_files: float = GRPC_PORT_PART,
    ) -> None:
        """Arguments:

        - ``listen``: ``host:port``; port 0 selects a free port.
        - ``authorizer``: without one, every client may do everything.
        - ``tokens``: with them, a node's token decides in place of ``authorizer``.
        - ``certificates``: without them, the port uses plaintext.
        - ``part_of_files``: how much of the process's limit of open files the connections may use.
        """
        self._max_connections = min(MAX_CONNECTIONS, count_files(part_of_files))
        self._listen = listen
        self._certificates = certificates
        limits = self._limits = limits or Limits()
        cache = self._watch_cache = WatchCache(store, info, limits)
        freshness_check = FreshnessCheck(store, cache, info, limits)
        streaming = self._streaming = StreamingMethods(cache, freshness_check, store.keyspace, limits)
        unary = UnaryMethods(store, cache, freshness_check, info)
        node_keys = NodeKeys(store, info, certificates)
        tasks = TaskMethods(store, cache, info, certificates)
        routing = RoutingMethods(store, cache, limits, tasks.follow_doubts, tasks.note_new_shards)
        methods: dict[str, Method] = {
            "Fetch": streaming.fetch,
            "Watch": streaming.watch,
            "Read": unary.read,
            "Execute": unary.execute,
            "Conclude": unary.conclude,
            "VerifyPassword": unary.verify_password,
            "PruneLedger": unary.prune_ledger,
            "Join": unary.join,
            "JoinWithWeight": unary.join,  # 0.7.0 calls it
            "Leave": unary.leave,
            "Lease": node_keys.lease,
            "Advise": node_keys.advise,
            "Status": unary.status,
            "AcquireLease": unary.acquire_lease,
            "ReleaseLease": unary.release_lease,
            "WatchShardMap": routing.watch_shard_map,
            "CurrentVersion": routing.current_version,
            "CreateGroup": routing.create_group,
            "MarkOwner": routing.mark_owner,
            "CreateFloor": tasks.create_floor,
            "WatchTasks": tasks.watch_tasks,
            "ReportProgress": tasks.report_progress,
            "FinishTask": tasks.finish_task,
            "ReportDamage": tasks.report_damage,
        }
        authorizer = authorizer or CertificateAuthorizer(Rules(), None)
        standard_methods = StandardServices(cache, limits).methods()
        self._dispatcher = Dispatcher(methods, standard_methods, store, cache, info, authorizer, tokens, limits)
        self._server: grpc.aio.Server | None = None

    async def start(self) -> int:
        """Returns the port on which the server listens. Raises `ConfigurationInvalid` if it cannot listen."""
        # This keeps gRPC's poller until the process ends. Otherwise the thread that collects the last stopped server
        # closes the poller's socket, and an event loop that has just found the socket readable crashes.
        grpc.aio.init_grpc_aio()
        server = self._server = grpc.aio.server(
            options=(
                *SERVER_OPTIONS.items(),
                ("grpc.max_allowed_incoming_connections", self._max_connections),
                ("grpc.max_receive_message_length", 2 * self._limits.max_request_bytes),
                ("grpc.max_send_message_length", -1),
            ),
            maximum_concurrent_rpcs=self._limits.max_streams + self._limits.max_requests + _SPARE_CALLS,
        )
        server.add_generic_rpc_handlers((self._dispatcher,))
        try:
            port = self._bind(server)
            self._watch_cache.start()
            await server.start()
        except BaseException:
            await self.stop(0)
            raise
        return port

    def _bind(self, server: grpc.aio.Server) -> int:
        try:
            if self._certificates is None:
                port: int = server.add_insecure_port(self._listen)
            else:
                port = server.add_secure_port(self._listen, self._certificates.credentials())
        except RuntimeError:
            port = 0
        if not port:
            raise ConfigurationInvalid(
                f"the agent cannot listen on {self._listen}",
                value=self._listen,
                rule="the agent needs an address of this machine and a port that is not in use",
                remedy="choose another --listen, or stop the process that uses the port",
            )
        return port

    async def stop(self, grace: float) -> None:
        """Stops the server. May be called again.

        Streams end at once, with an error that names other agents. Unary requests have ``grace`` seconds to finish.
        """
        self._watch_cache.close()
        server, self._server = self._server, None
        if server is not None:
            await server.stop(grace)
        self._dispatcher.close()


# --- gRPC's standard services: health, for load balancers, ``grpc_health_probe`` and orchestrators; and reflection.

_Status = health_pb2.HealthCheckResponse


class StandardServices:
    """Implements the health service and reflection as methods of the `Dispatcher`, so that its limits apply to them.

    The health service reports one state for the whole server ("") and for our service: whether there is a snapshot to
    serve.
    """

    def __init__(self, watch_cache: WatchCache, limits: Limits) -> None:
        self._limits = limits
        self._watch_cache = watch_cache
        names = *SERVICE_NAMES, health.SERVICE_NAME, reflection.SERVICE_NAME
        self._reflection = reflection.ReflectionServicer(names)

    def methods(self) -> dict[str, StandardMethod]:
        return {
            f"/{health.SERVICE_NAME}/Check": self.check,
            f"/{health.SERVICE_NAME}/Watch": self.watch,
            f"/{reflection.SERVICE_NAME}/ServerReflectionInfo": self.reflect,
        }

    async def check(self, context: grpc.aio.ServicerContext) -> None:
        status = self._status(await receive(context, health_pb2.HealthCheckRequest, self._limits))
        if status == _Status.SERVICE_UNKNOWN:
            await context.abort(grpc.StatusCode.NOT_FOUND, "no such service")
        await context.write(_Status(status=status).SerializeToString())

    async def watch(self, context: grpc.aio.ServicerContext) -> None:
        request, sent = await receive(context, health_pb2.HealthCheckRequest, self._limits), None
        while True:
            if (status := self._status(request)) != sent:
                await context.write(_Status(status=status).SerializeToString())
                sent = status
            await self._watch_cache.wait_for_change(math.inf)

    async def reflect(self, context: grpc.aio.ServicerContext) -> None:
        """Answers any number of requests."""
        while (raw := await context.read()) is not grpc.aio.EOF:
            request = decode_request(raw, reflection_pb2.ServerReflectionRequest, self._limits)
            for response in self._reflection.ServerReflectionInfo((request,), context):
                await context.write(response.SerializeToString())

    def _status(self, request: Any) -> Any:
        if request.service not in {"", *SERVICE_NAMES}:
            return _Status.SERVICE_UNKNOWN
        return _Status.SERVING if self._watch_cache.is_serving else _Status.NOT_SERVING


# --- Protection against costly connections: options of gRPC, and the limit of open files.
#
# gRPC ignores unknown options without an error. All options here were tested with grpcio 1.85, and
# tests/agent/test_garbage.py fails without those whose effect it can observe.

MAX_CONNECTIONS = 4096
"""Further connections are closed at once. Twice `Limits.max_streams`, in case each stream has its own connection. A
process with few files takes fewer."""

HANDSHAKE_TIMEOUT_SECONDS = 10.0
"""Time for TLS and HTTP/2's first SETTINGS frame. A client on a busy machine needs about a second. gRPC's default is
two minutes, during which a client could keep a connection open by sending a byte now and then."""

IDLE_TIMEOUT_SECONDS = 300.0
"""A connection without calls is closed after this time. Clients reconnect when they need it."""

_SPARE_CALLS = 2000
"""Calls that gRPC admits beyond the limits, so that their clients get our error instead of gRPC's."""

_ENOUGH_OPEN_FILES = 4096
"""With fewer, the start warns that the ports take few connections."""


SERVER_OPTIONS = {
    "grpc.server_handshake_timeout_ms": round(HANDSHAKE_TIMEOUT_SECONDS * 1000),
    "grpc.max_connection_idle_ms": round(IDLE_TIMEOUT_SECONDS * 1000),
    # Per connection. More than Limits.max_streams_per_client, so that a client gets our error instead of gRPC's.
    "grpc.max_concurrent_streams": 1024,
    # The streams of a client that has disappeared end after 30 + 10 s.
    "grpc.keepalive_time_ms": 30_000,
    "grpc.keepalive_timeout_ms": 10_000,
    "grpc.http2.ping_timeout_ms": 10_000,
    "grpc.keepalive_permit_without_calls": 1,
    # Our clients ping every 5 s, even while a Fetch waits and no data is sent. By default gRPC allows one such ping in
    # 5 minutes and closes the connection with GOAWAY too_many_pings. The variant of this option with "recv" in its
    # name, which is often recommended, does not exist.
    "grpc.http2.min_ping_interval_without_data_ms": 1000,
    # With port reuse, two agents could listen on the same port, and each would get half of the calls.
    "grpc.so_reuseport": 0,
}


def raise_open_files(needed: int = _ENOUGH_OPEN_FILES, *, useful: int = 0) -> int:
    """Raises this process's limit of open files to the greater argument, or to the hard limit. Returns the new limit.

    Never lowers it, and warns if it stays below ``needed``. Each port takes a part of the limit that it finds at its
    start.
    """
    wanted = max(needed, useful)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return wanted if soft == resource.RLIM_INFINITY else soft
    reachable = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    if reachable > soft:
        resource.setrlimit(resource.RLIMIT_NOFILE, (reachable, hard))
    if reachable < needed:
        log.warning(
            "this process may open %d files, but an agent should have %d: its ports take fewer connections; "
            "increase LimitNOFILE= in the unit file, or ulimit -n",
            reachable,
            needed,
        )
    return reachable
