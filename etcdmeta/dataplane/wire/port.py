"""`NodePort`: the port of a node, with its TLS, its rights, its limit of connections and its errors."""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import Awaitable, Callable, Iterable, Sequence
from http import HTTPStatus
from typing import Generic, Protocol, TypeVar

from aiohttp import web
from aiohttp.typedefs import Handler

from etcdmeta.agent.http.connection import follow_request
from etcdmeta.agent.http.cuts import reset_cut_responses
from etcdmeta.agent.http.listener import Listener
from etcdmeta.agent.http.refusal_reasons import add_reasons
from etcdmeta.agent.http.server import ServerLog
from etcdmeta.agent.open_files import NODE_PORT_PART, count_files
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.dataplane.wire import encoding
from etcdmeta.dataplane.wire.access import PortAccess
from etcdmeta.errors import (
    ConfigurationInvalid,
    EtcdMetaError,
    InvalidInput,
    NodeBusy,
    PermissionDenied,
)

log = logging.getLogger("etcdmeta.node")

_MAX_ROUTE_BODY_BYTES = 25_000_000
"""What ``request.read()`` accepts in the author's routes. InfluxDB has the same limit."""
_SHUTDOWN_TIMEOUT_SECONDS = 0.5


class _OfNode(Protocol):
    node_id: int


Shards = TypeVar("Shards", bound=_OfNode)


class NodePort(Generic[Shards]):
    """Serves on the event loop on which it is started. A handler may raise any `EtcdMetaError`.

    - ``wait_for_shards`` returns the node's shards, or raises `Unavailable` if the node does not serve.
    - ``node_routes`` are only for other nodes. ``routes`` are the author's.
    - With ``certificates`` and ``access``, each client must show a certificate.
    - ``count_error_answer`` gets the path and the error of each request of a client that fails.
    """

    def __init__(
        self,
        wait_for_shards: Callable[[], Awaitable[Shards]],
        node_routes: Sequence[web.RouteDef],
        certificates: ServerCertificates | None,
        access: PortAccess | None,
        routes: Iterable[web.AbstractRouteDef] = (),
        count_error_answer: Callable[[str, EtcdMetaError], None] = lambda _path, _error: None,
    ) -> None:
        if not any(route.path == encoding.PROBE_PATH for route in node_routes):
            node_routes = [*node_routes, web.get(encoding.PROBE_PATH, _refuse_probe, allow_head=False)]
        self.node_paths = frozenset(route.path for route in node_routes)
        self._count_error_answer = count_error_answer
        self._wait_for_shards = wait_for_shards
        self._certificates = certificates
        self._access = access
        self._shards: Shards | None = None
        middlewares = [follow_request, add_reasons, self._check_request, reset_cut_responses]
        application = web.Application(middlewares=middlewares, client_max_size=_MAX_ROUTE_BODY_BYTES)
        application.add_routes(node_routes)
        application.add_routes(routes)
        application.on_response_prepare.append(self._announce_abilities)
        runner = web.AppRunner(
            application,
            logger=ServerLog(log),
            access_log=None,
            auto_decompress=False,  # aiohttp would take a gzip stream that was cut off for the whole
            shutdown_timeout=_SHUTDOWN_TIMEOUT_SECONDS,
        )
        tls_context = self._make_tls_context()
        self._listener = Listener(runner, count_files(NODE_PORT_PART), choose_tls=lambda _: tls_context)

    async def start(self, host: str, port: int) -> None:
        """Starts to listen. An empty host means all addresses. Raises `ConfigurationInvalid`."""
        try:
            await self._listener.start(host, port)
        except (OSError, UnicodeError) as error:  # the second one for a name such as a..b
            why = _describe_listen_error(error)
            raise ConfigurationInvalid(
                f"cannot listen at {host}:{port}: {why}",
                value=f"{host}:{port}",
                rule="the node's host is an address of this machine, with a free port",
                remedy="stop the process that uses the port, or choose another address with --host",
            ) from error

    async def stop(self) -> None:
        """Closes the port and all connections."""
        await self._listener.stop()

    def _make_tls_context(self) -> ssl.SSLContext | None:
        certificates = self._certificates
        if certificates is None:
            return None

        def use_current_files(connection: ssl.SSLObject, _name: str | None, _context: ssl.SSLContext) -> None:
            connection.context = certificates.mutual_tls().server

        context = certificates.mutual_tls().server
        context.sni_callback = use_current_files  # called at each handshake
        return context

    @web.middleware
    async def _check_request(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            self._check_access(request)
        except EtcdMetaError as error:
            self._count_error(request, error)
            return encoding.encode_error(error, HTTPStatus.FORBIDDEN if isinstance(error, PermissionDenied) else None)
        if self._is_for_nodes(request):
            self._listener.note_peer(request)
        elif not self._listener.admit_client(request):
            return self._refuse_client(request)
        try:
            self._shards = await self._wait_for_shards()
            return await handler(request)
        except EtcdMetaError as error:
            self._count_error(request, error)
            return encoding.encode_error(error)

    async def _announce_abilities(self, request: web.Request, response: web.StreamResponse) -> None:
        """Names this node in each answer to another one. A subclass adds the headers that say what it can do."""
        if self._is_for_nodes(request) and self._shards is not None:
            response.headers[encoding.NODE_HEADER] = str(self._shards.node_id)

    def _count_error(self, request: web.Request, error: EtcdMetaError) -> None:
        if not self._is_for_nodes(request):
            self._count_error_answer(request.path, error)

    def _refuse_client(self, request: web.Request) -> web.Response:
        refusal = NodeBusy(
            "the node is busy: too many requests are in progress",
            rule=f"its limit of open files allows {self._listener.max_client_requests:,} at a time",
            remedy="send the request again in a second, or raise LimitNOFILE= or ulimit -n for the node",
        )
        self._count_error(request, refusal)
        response = encoding.encode_error(refusal)
        response.force_close()  # otherwise it might be dropped just as the client sends its request again
        return response

    def _check_access(self, request: web.Request) -> None:
        if self._access is not None:
            self._access.check(request, is_for_nodes=self._is_for_nodes(request))

    def _is_for_nodes(self, request: web.Request) -> bool:
        """Decides by the route, because a path can be spelled in several ways."""
        resource = request.match_info.route.resource
        return resource is not None and resource.canonical in self.node_paths


async def _refuse_probe(request: web.Request) -> web.StreamResponse:
    raise InvalidInput(
        f"this kind of node does not serve {request.path}",
        value=request.path,
        rule="all nodes of a cluster keep the same kind of data",
        remedy="give each kind of node a cluster of its own, with --cluster",
    )


def _describe_listen_error(error: OSError | UnicodeError) -> str:
    if isinstance(error, OSError) and error.errno is not None and error.errno > 0:
        return os.strerror(error.errno)
    return "the name cannot be resolved"
