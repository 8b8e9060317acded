"""The agent's HTTP server, and its routes for monitoring: ``/metrics``, ``/targets`` and the probes.

Anybody may be able to connect to the port. So a new connection that sends no complete request is closed after
`IDLE_TIMEOUT_SECONDS`, and one that has sent a request after `KEEP_ALIVE_SECONDS`. There are at most `MAX_CONNECTIONS`,
and `Listener` sees to it that silent ones cannot keep others out.

To serve more, add routes in `Agent._http_routes`. A handler may raise any `EtcdMetaError`: see `error_response`.
"""

from __future__ import annotations

import json
import logging
import ssl
import traceback
from collections.abc import Awaitable, Callable, Hashable, Iterable
from http import HTTPStatus
from typing import Any

from aiohttp import web
from aiohttp.http import HttpProcessingError
from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder

from etcdmeta import clock
from etcdmeta.agent.health import HealthMonitor
from etcdmeta.agent.http.audiences import find_rule, open_to
from etcdmeta.agent.http.connection import follow_request
from etcdmeta.agent.http.cuts import reset_cut_responses
from etcdmeta.agent.http.listener import Listener
from etcdmeta.agent.http.refusal_page import adapt_to_browser
from etcdmeta.agent.http.refusal_reasons import add_reasons
from etcdmeta.agent.open_files import HTTP_PORT_PART, count_files
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.errors import (
    ConfigurationInvalid,
    Defect,
    EtcdMetaError,
    InvalidInput,
    LimitReached,
    NotFound,
    PermissionDenied,
    Refused,
    Unauthenticated,
)
from etcdmeta.threads import Threads

log = logging.getLogger("etcdmeta.agent")

_TRACEBACK_PAUSE_SECONDS = 60.0
MAX_CONNECTIONS = 4096
"""Open connections, if the limit of open files allows so many. Each collector keeps one."""
_MAX_METRICS_THREADS = 4
"""Further scrapes wait. All share the interpreter lock, and each needs the memory for its answer."""
IDLE_TIMEOUT_SECONDS = 10.0
"""Time for the first request of a connection to arrive, and for the next part of a body."""
KEEP_ALIVE_SECONDS = 330.0
"""Time for a further request to arrive. A write that is sent just as its connection closes fails, so this is longer
than the usual intervals of collectors, which reach five minutes."""
MAX_URL_BYTES = 2**16
"""Dashboards send long queries in the URL."""
LOGIN_CHALLENGE = 'Basic realm="etcdmeta", charset="UTF-8"'
"""The header ``WWW-Authenticate`` of a response with the status 401."""
_SHUTDOWN_TIMEOUT_SECONDS = 0.5
_USAGE = (
    "use POST /write?db=NAME or /api/v2/write?bucket=NAME for points, /query for InfluxQL such as CREATE DATABASE, "
    "and /health or /metrics for monitoring; a reference node, or an agent with --data-url, also has "
    "GET /read?db=NAME, /aggregate and the lists of names; a node's other routes are only at the port of --host"
)

_STATUSES = (
    (Unauthenticated, HTTPStatus.UNAUTHORIZED),
    (PermissionDenied, HTTPStatus.FORBIDDEN),
    (InvalidInput, HTTPStatus.BAD_REQUEST),
    (NotFound, HTTPStatus.NOT_FOUND),
    (Refused, HTTPStatus.CONFLICT),
    (LimitReached, HTTPStatus.TOO_MANY_REQUESTS),
    (Defect, HTTPStatus.INTERNAL_SERVER_ERROR),
)

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class ServerLog(logging.LoggerAdapter[logging.Logger]):
    """Keeps malformed requests out of the log: aiohttp quotes them, and they may contain a password.

    An error that each request raises again gets its traceback only once a minute.
    """

    def __init__(self, logger: logging.Logger) -> None:
        super().__init__(logger)
        self._logged_at: dict[Hashable, float] = {}

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        error = kwargs.get("exc_info")
        if isinstance(error, HttpProcessingError | web.RequestPayloadError):
            self.logger.debug("refused a malformed HTTP request: %s", type(error).__name__)
        elif not isinstance(error, BaseException) or self._is_traceback_due(error):
            super().log(level, msg, *args, **kwargs)

    def _is_traceback_due(self, error: BaseException) -> bool:
        places = [(frame.f_code, line) for frame, line in traceback.walk_tb(error.__traceback__)]
        origin, now = (type(error), *places[-1:]), clock.monotonic()
        self._logged_at = {key: at for key, at in self._logged_at.items() if now - at < _TRACEBACK_PAUSE_SECONDS}
        if origin in self._logged_at:
            return False
        self._logged_at[origin] = now
        return True


class HttpServer:
    """Serves routes on the event loop on which it is started."""

    def __init__(
        self,
        routes: Iterable[web.AbstractRouteDef],
        admit: Callable[[web.Request], Awaitable[None]],
        certificates: ServerCertificates | None = None,
    ) -> None:
        """``admit``: see `Authenticator.admit`. With ``certificates``, the port accepts HTTPS as well as HTTP."""
        self.port = 0
        """The port on which the server listens. 0 before the start."""
        self._admit = admit
        self._certificates = certificates
        app = web.Application(middlewares=[follow_request, add_reasons, self._check_request, reset_cut_responses])
        app.add_routes(routes)
        self._runner = web.AppRunner(
            app,
            logger=ServerLog(log),
            max_line_size=MAX_URL_BYTES,
            access_log=None,
            auto_decompress=False,  # see `etcdmeta.agent.http.body`
            keepalive_timeout=KEEP_ALIVE_SECONDS,
            shutdown_timeout=_SHUTDOWN_TIMEOUT_SECONDS,
        )
        self._listener = Listener(self._runner, find_connection_limit(), self._choose_tls, IDLE_TIMEOUT_SECONDS)

    async def start(self, host: str, port: int) -> None:
        """Starts to listen. An empty host means all addresses, port 0 any free port. Raises `ConfigurationInvalid`."""
        try:
            self.port = await self._listener.start(host, port)
        except OSError as error:
            raise ConfigurationInvalid(
                f"cannot serve metrics at {host}:{port}: {error.strerror or error}",
                value=f"{host}:{port}",
                remedy="choose another address with --metrics",
            ) from error

    async def stop(self) -> None:
        """Stops listening and closes all connections. Requests in progress have half a second to finish."""
        await self._listener.stop()

    def _choose_tls(self, begins_with_handshake: bool) -> ssl.SSLContext | None:
        """Passwords need TLS, while Prometheus and health probes usually come without it."""
        if self._certificates is None or not begins_with_handshake:
            return None
        return self._certificates.https_context()

    @web.middleware
    async def _check_request(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            await self._admit(request)
        except EtcdMetaError as error:
            rule = find_rule(request)
            return rule.encode_refusal(request, error) if rule and rule.encode_refusal else error_response(error)
        if (refusal := request.match_info.http_exception) is not None:
            return _explain_missing_route(request, refusal)
        try:
            return await handler(request)
        except EtcdMetaError as error:
            return error_response(error)


def find_connection_limit() -> int:
    """How many connections the port takes with the current limit of open files."""
    return min(MAX_CONNECTIONS, count_files(HTTP_PORT_PART))


def _explain_missing_route(request: web.Request, refusal: web.HTTPException) -> web.Response:
    """aiohttp's own answer has only the status."""
    methods = refusal.headers.get("Allow")
    problem = f"the agent does not serve {request.method} {request.path!r}"
    error = NotFound(problem, remedy=_USAGE if methods is None else f"use {methods}")
    response = error_response(error)
    response.set_status(refusal.status)
    if methods is not None:
        response.headers["Allow"] = methods
    return adapt_to_browser(request, response, error, flags={})


def error_response(error: EtcdMetaError) -> web.Response:
    """``{"error": "…"}``, as InfluxDB answers, with the status for the kind of error."""
    status = next((status for kind, status in _STATUSES if isinstance(error, kind)), HTTPStatus.SERVICE_UNAVAILABLE)
    response = web.json_response(text=json.dumps({"error": str(error)}, separators=(",", ":")) + "\n", status=status)
    if status is HTTPStatus.UNAUTHORIZED:
        response.headers["WWW-Authenticate"] = LOGIN_CHALLENGE
    return response


def monitoring_routes(registry: CollectorRegistry, health: HealthMonitor) -> list[web.RouteDef]:
    """``/metrics`` with the metrics in ``registry``, and the probes ``/health``, ``/ready`` and ``/caught-up``."""
    threads = Threads("metrics", _MAX_METRICS_THREADS)

    @open_to("everybody")
    async def metrics(request: web.Request) -> web.Response:
        encode, content_type = choose_encoder(request.headers.get("Accept", ""))
        # In a thread, because collecting them takes a while in large clusters.
        return web.Response(body=await threads.run(encode, registry), headers={"Content-Type": content_type})

    def report(create: Callable[[], tuple[bool, dict[str, Any]]]) -> Handler:
        @open_to("everybody")
        async def respond(_: web.Request) -> web.Response:
            ok, details = create()
            status = HTTPStatus.OK if ok else HTTPStatus.SERVICE_UNAVAILABLE
            return web.json_response(text=json.dumps(details, default=str) + "\n", status=status)

        return respond

    return [
        web.get("/metrics", metrics),
        web.get("/health", report(health.health_report)),
        web.get("/ready", report(health.readiness_report)),
        web.get("/caught-up", report(health.catch_up_report)),
    ]


def discovery_route(find_addresses: Callable[[], list[str]]) -> web.RouteDef:
    """``/targets``, in the format of Prometheus's ``http_sd_configs``."""

    @open_to("everybody")
    async def targets(_: web.Request) -> web.Response:
        # There are no labels, because Prometheus merges the targets of several answers only if theirs are equal.
        return web.json_response(text=json.dumps([{"targets": find_addresses()}]) + "\n")

    return web.get("/targets", targets)
