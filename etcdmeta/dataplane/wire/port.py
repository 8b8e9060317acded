"""`NodePort`: the port of a node, with its TLS, its rights and its limits, and the steps that its handlers share."""

from __future__ import annotations

import asyncio
import logging
import os
import ssl
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from http import HTTPStatus
from typing import Any, Generic, Protocol, TypeVar

from aiohttp import web
from aiohttp.typedefs import Handler

from etcdmeta.agent.http.audiences import RouteRule
from etcdmeta.agent.http.connection import follow_request
from etcdmeta.agent.http.cuts import has_left, reset_cut_responses
from etcdmeta.agent.http.listener import Listener
from etcdmeta.agent.http.refusal_reasons import add_reasons
from etcdmeta.agent.http.server import LOGIN_CHALLENGE, ServerLog
from etcdmeta.agent.open_files import NODE_PORT_PART, count_files
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.dataplane.client_requests import answering_client, has_request_failed
from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.dataplane.wire import encoding
from etcdmeta.dataplane.write_queue import LOOK_SECONDS, Items, Reports, WriteQueue
from etcdmeta.errors import (
    ConfigurationInvalid,
    EtcdMetaError,
    InvalidInput,
    MessageTooLarge,
    NodeBusy,
    NotFound,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.replication import Ticket

log = logging.getLogger("etcdmeta.node")

_MAX_ROUTE_BODY_BYTES = 25_000_000
"""What ``request.read()`` accepts in the author's routes. InfluxDB has the same limit."""
_SHUTDOWN_TIMEOUT_SECONDS = 0.5
_ERRORS_BY_STATUS: dict[int, type[EtcdMetaError]] = {
    HTTPStatus.UNAUTHORIZED: PermissionDenied,
    HTTPStatus.FORBIDDEN: PermissionDenied,
    HTTPStatus.NOT_FOUND: NotFound,
    HTTPStatus.SERVICE_UNAVAILABLE: Unavailable,
}


class _OfNode(Protocol):
    node_id: int


T = TypeVar("T")
Admit = Callable[[web.Request], Awaitable[None]]
Shards = TypeVar("Shards", bound=_OfNode)


class NodePort(ABC, Generic[Shards]):
    """Serves other nodes, and the author's ``routes``, on the event loop on which it is started.

    ``wait_for_shards`` returns the node's shards, or raises `Unavailable` if the node does not serve. With
    ``certificates``, each client must show a certificate. ``admit`` is `Authenticator.admit`. ``count_error_answer``
    gets the path and the error of each request of a client that fails.
    """

    def __init__(
        self,
        wait_for_shards: Callable[[], Awaitable[Shards]],
        routes: Iterable[web.AbstractRouteDef],
        certificates: ServerCertificates | None,
        admit: Admit,
        count_error_answer: Callable[[str, BaseException], None] = lambda _path, _error: None,
    ) -> None:
        node_routes = self._list_node_routes()
        self.node_paths = frozenset(route.path for route in node_routes)
        self.on_peer: Callable[[str], None] = lambda _host: None
        """Gets the header ``Host`` of each request of a node that has been admitted."""
        self._count_error_answer = count_error_answer
        self._wait_for_shards = wait_for_shards
        self._certificates = certificates
        self._admit = admit
        self._shards: Shards | None = None
        middlewares = [follow_request, add_reasons, self._count_failures, self._check_request, reset_cut_responses]
        application = web.Application(middlewares=middlewares, client_max_size=_MAX_ROUTE_BODY_BYTES)
        for_nodes = RouteRule("nodes").apply
        application.add_routes(
            web.route(route.method, route.path, for_nodes(route.handler), **route.kwargs) for route in node_routes
        )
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

    @abstractmethod
    def _list_node_routes(self) -> list[web.RouteDef]:
        """Returns the routes that only nodes may use. One must be for `encoding.PROBE_PATH`."""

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
                remedy="stop the process that uses the port, such as another worker of this node, "
                "or choose another address with --host",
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
    async def _count_failures(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Counts the failures that `_check_request` does not see: other errors, and a route's own error status."""
        if self._is_for_nodes(request):
            return await handler(request)
        with answering_client():
            try:
                response = await handler(request)
            except web.HTTPException as answer:
                self._count_status(request, answer.status)
                raise
            except Exception as error:
                has_given_up = isinstance(error, ConnectionError) and has_left(request)
                self._count_error(request, asyncio.CancelledError() if has_given_up else error)
                raise
            self._count_status(request, response.status)
            return response

    def _count_status(self, request: web.Request, status: int) -> None:
        """Counts a route's error status, unless an error of the same request was counted already."""
        if status >= HTTPStatus.BAD_REQUEST and not has_request_failed():
            default = InvalidInput if status < HTTPStatus.INTERNAL_SERVER_ERROR else EtcdMetaError
            error_class = _ERRORS_BY_STATUS.get(status, default)
            self._count_error(request, error_class(f"a route has answered with status {status}"))

    @web.middleware
    async def _check_request(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        is_for_nodes = self._is_for_nodes(request)
        if not is_for_nodes and not self._listener.admit_client(request):
            return self._refuse_client(request)
        try:
            self._shards = await self._wait_for_shards()  # A login needs the metadata.
            await self._admit(request)
        except EtcdMetaError as error:
            self._count_error(request, error)
            return encode_refusal(error)
        if is_for_nodes:
            self._listener.note_peer(request)
            self.on_peer(request.host)
        try:
            return await handler(request)
        except EtcdMetaError as error:
            self._count_error(request, error)
            return encoding.encode_error(error)

    async def _announce_abilities(self, request: web.Request, response: web.StreamResponse) -> None:
        """Names this node in each answer to another one. A subclass adds the headers that say what it can do."""
        if self._is_for_nodes(request) and self._shards is not None:
            response.headers[encoding.NODE_HEADER] = str(self._shards.node_id)

    def _count_error(self, request: web.Request, error: BaseException) -> None:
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

    def _is_for_nodes(self, request: web.Request) -> bool:
        """Decides by the route, because a path can be spelled in several ways."""
        resource = request.match_info.route.resource
        return resource is not None and resource.canonical in self.node_paths


def encode_refusal(error: EtcdMetaError) -> web.Response:
    """Encodes a refusal of the client with 401 or 403. In a handler, the same errors come from etcd, and get 503."""
    if isinstance(error, Unauthenticated):
        response = encoding.encode_error(error, HTTPStatus.UNAUTHORIZED)
        response.headers["WWW-Authenticate"] = LOGIN_CHALLENGE
        return response
    return encoding.encode_error(error, HTTPStatus.FORBIDDEN if isinstance(error, PermissionDenied) else None)


def _describe_listen_error(error: OSError | UnicodeError) -> str:
    if isinstance(error, OSError) and error.errno is not None and error.errno > 0:
        return os.strerror(error.errno)
    return "the name cannot be resolved"


# --- For handlers: what a request has


def get_ticket(request: web.Request) -> Ticket:
    return Ticket.parse(request.query.get("ticket", ""))


def get_time_range(request: web.Request) -> tuple[int, int]:
    """Returns the parameters ``start`` and ``end``; by default all times. Raises `InvalidInput`."""
    return _get_time(request, "start", MIN_TIME), _get_time(request, "end", MAX_TIME)


def _get_time(request: web.Request, name: str, default: int) -> int:
    text = request.query.get(name)
    try:
        return max(MIN_TIME, min(int(text or default), MAX_TIME))
    except ValueError:
        raise InvalidInput(
            f"invalid value for {name}: {text!r}",
            value=text,
            rule="a time is an integer of nanoseconds since 1970",
            remedy=f"for example {name}=1767225600000000000; leave it out for all times",
        ) from None


async def read_body(request: web.Request, max_bytes: int = encoding.MAX_BODY_BYTES) -> bytes:
    """Raises `InvalidInput`. It reads nothing if the ticket is invalid, or if the announced length is too great."""
    get_ticket(request)
    if (request.content_length or 0) > max_bytes:
        raise _refuse_size(request, max_bytes)
    try:
        return await request.clone(client_max_size=max_bytes).read()
    except web.HTTPRequestEntityTooLarge:
        raise _refuse_size(request, max_bytes) from None
    except ConnectionError:  # a router that gives up does this, and aiohttp would log a traceback
        raise Unavailable("the sender has disconnected") from None


def _refuse_size(request: web.Request, max_bytes: int) -> MessageTooLarge:
    return MessageTooLarge(
        f"the body of {request.path} is too large",
        value=request.content_length,
        rule=f"it has at most {max_bytes:,} bytes",
        remedy="split it into several requests",
    )


# --- For handlers: writes


async def receive_write(
    request: web.Request,
    writes: WriteQueue[Items],
    decode: Callable[[bytes], Items],
    max_bytes: int = encoding.MAX_BODY_BYTES,
) -> web.StreamResponse:
    """Stores the body of a write. It reads the body only when the queue has room for it."""
    ticket = get_ticket(request)
    if encoding.CAN_WAIT_HEADER not in request.headers:
        await _wait_for_room(request, writes, ticket)
    elif (refusal := writes.find_refusal(ticket)) is not None:
        return _encode_busy(refusal, writes.progress)
    body = await read_body(request, max_bytes)
    async with aclosing(writes.store(ticket, decode(body), len(body))) as reports:
        return await answer_write(request, reports)


async def _wait_for_room(request: web.Request, writes: WriteQueue[Items], ticket: Ticket) -> None:
    """Holds a write without `CAN_WAIT_HEADER`, with its body unread. Its sender would mark this node for `NodeBusy`."""
    while writes.find_refusal(ticket) is not None:
        _require_sender(request)
        await asyncio.sleep(LOOK_SECONDS)


def _encode_busy(refusal: NodeBusy, progress: int) -> web.Response:
    response = encoding.encode_error(refusal)
    response.headers[encoding.PROGRESS_HEADER] = str(progress)
    return response


async def answer_write(request: web.Request, reports: Reports) -> web.StreamResponse:
    """Answers when the write has ended, or earlier if there is progress to report to a sender that can wait."""
    async for progress in reports:
        _require_sender(request)
        if progress is not WORKING and encoding.CAN_WAIT_HEADER in request.headers:
            return await _stream_reports(request, progress, reports)
    return web.Response(status=HTTPStatus.NO_CONTENT)


async def _stream_reports(request: web.Request, first: int, reports: Reports) -> web.StreamResponse:
    response = web.StreamResponse(status=HTTPStatus.ACCEPTED, headers={"Content-Type": "application/x-ndjson"})
    with suppress(ConnectionError):
        await response.prepare(request)
        await response.write(encoding.WriteReport(progress=first).encode())
        try:
            async for progress in reports:
                _require_sender(request)
                if progress is not WORKING:
                    await response.write(encoding.WriteReport(progress=progress).encode())
            result = encoding.WriteReport(is_stored=True)
        except EtcdMetaError as error:
            result = encoding.WriteReport(reason=error.reason, error=encoding.format_error(error))
        await response.write_eof(result.encode())
    return response


def _require_sender(request: web.Request) -> None:
    """Raises `Unavailable` if the sender has left.

    It has acknowledged nothing then, so its write need not keep others waiting.
    """
    if has_left(request):
        raise Unavailable("the sender has disconnected")


# --- For handlers: streams, with signs of life


async def stream_parts(
    request: web.Request,
    parts: AsyncGenerator[Any, None],
    encode: Callable[[Any], bytes],
    patience: float | None = None,
) -> web.StreamResponse:
    """Sends a page for each part. A later error gets a page, too, so that the receiver can name the cause.

    The stream lacks its end if the receiver takes no page for ``patience`` seconds.
    """
    response = web.StreamResponse()
    async with aclosing(parts):
        part = await anext(parts, None)  # This comes before the status, so that a refusal can still be reported.
        with suppress(ConnectionError, TimeoutError):
            await response.prepare(request)
            try:
                while part is not None:
                    async with asyncio.timeout(patience):
                        await response.write(encoding.frame(encoding.KEEP_ALIVE if part is WORKING else encode(part)))
                    part = await anext(parts, None)
            except EtcdMetaError as error:
                await response.write(encoding.frame(encoding.encode_failure(error)))
            await response.write_eof(encoding.END_OF_PAGES)
    return response


async def stream_answer(
    request: web.Request,
    answering: AsyncGenerator[T | Working, None],
    encode: Callable[[T], Iterable[bytes]],
    timeout: float | None = None,
) -> web.StreamResponse:
    """Sends an answer. The query ends when a page cannot be written, or after ``timeout`` for a frozen asker."""
    response = web.StreamResponse()
    with suppress(ConnectionError, TimeoutError):
        async with aclosing(answering), asyncio.timeout(timeout):
            await response.prepare(request)
            try:
                while (answer := await anext(answering)) is WORKING:
                    await response.write(encoding.frame(encoding.KEEP_ALIVE))
                for content in encode(answer):
                    await response.write(encoding.frame(content))
            except EtcdMetaError as error:
                await response.write(encoding.frame(encoding.encode_failure(error)))
            await response.write_eof(encoding.END_OF_PAGES)
    return response
