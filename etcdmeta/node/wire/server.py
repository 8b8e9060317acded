"""`NodeServer`: the node's port, with the endpoints for other nodes and the author's own routes."""

from __future__ import annotations

import asyncio
import logging
import os
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from functools import partial
from http import HTTPStatus
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

from etcdmeta.agent.http.connection import follow_request
from etcdmeta.agent.http.cuts import has_left, reset_cut_responses
from etcdmeta.agent.http.listener import Listener
from etcdmeta.agent.http.refusal_reasons import add_reasons
from etcdmeta.agent.http.server import ServerLog
from etcdmeta.agent.open_files import NODE_PORT_PART, count_files
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.errors import (
    ConfigurationInvalid,
    EtcdMetaError,
    InvalidInput,
    MessageTooLarge,
    NodeBusy,
    PermissionDenied,
    Unavailable,
)
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.data import row_arrow, row_json
from etcdmeta.node.data.batches import Batch
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.queries import Question
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.data.streams import WORKING, Answering, OwnerPages, Working
from etcdmeta.node.data.tombstones import decode_tombstones, encode_tombstones
from etcdmeta.node.owner.deletions import TicketUse
from etcdmeta.node.owner.shards import Differences, ExportIncomplete, GuardedShards
from etcdmeta.node.owner.write_queue import LOOK_SECONDS, Reports, WriteQueue
from etcdmeta.node.wire import encoding, file_encoding, questions
from etcdmeta.node.wire.access import PortAccess
from etcdmeta.replication import Ticket
from etcdmeta.threads import run_in_thread

log = logging.getLogger("etcdmeta.node")

_MAX_ROUTE_BODY_BYTES = 25_000_000
"""What ``request.read()`` accepts in the author's routes. InfluxDB has the same limit."""
_SHUTDOWN_TIMEOUT_SECONDS = 0.5
_NODE_PATHS = (
    encoding.WRITE_PATH,
    encoding.READ_PATH,
    encoding.SELECT_PATH,
    encoding.QUERY_PATH,
    encoding.LIST_SERIES_PATH,
    encoding.EXPORT_PATH,
    encoding.READ_DIFFERENCES_PATH,
    encoding.EXPORT_DIFFERENCES_PATH,
    encoding.EXPORT_DIGESTS_PATH,
    *encoding.FILES_PATHS,
    *encoding.DELETION_PATHS,
)


class NodeServer:
    """Serves on the event loop on which it is started.

    ``wait_for_shards`` returns the node's shards, or raises `Unavailable` if the node does not serve. With
    ``certificates`` and ``access``, each client must show a certificate.
    """

    def __init__(
        self,
        wait_for_shards: Callable[[], Awaitable[GuardedShards]],
        routes: Iterable[web.AbstractRouteDef],
        certificates: ServerCertificates | None,
        access: PortAccess | None,
        count_error_answer: Callable[[str, EtcdMetaError], None],
    ) -> None:
        self._count_error_answer = count_error_answer
        self._wait_for_shards = wait_for_shards
        self._certificates = certificates
        self._access = access
        self._shards: GuardedShards | None = None
        middlewares = [follow_request, add_reasons, self._check_request, reset_cut_responses]
        application = web.Application(middlewares=middlewares, client_max_size=_MAX_ROUTE_BODY_BYTES)
        application.router.add_post(encoding.WRITE_PATH, self._write)
        application.router.add_get(encoding.READ_PATH, self._read, allow_head=False)
        application.router.add_post(encoding.SELECT_PATH, self._select)
        application.router.add_post(encoding.QUERY_PATH, self._query)
        application.router.add_post(encoding.LIST_SERIES_PATH, partial(self._query, is_listing=True))
        application.router.add_get(encoding.EXPORT_PATH, self._export, allow_head=False)
        application.router.add_post(encoding.READ_DIFFERENCES_PATH, self._read_differences)
        application.router.add_post(encoding.EXPORT_DIFFERENCES_PATH, self._export_differences)
        application.router.add_get(encoding.EXPORT_DIGESTS_PATH, self._export_digests, allow_head=False)
        application.router.add_post(encoding.EXPORT_FILES_PATH, self._export_files)
        application.router.add_post(encoding.CHECK_FILES_PATH, self._check_files)
        application.router.add_get(encoding.INVENTORY_PATH, self._take_inventory, allow_head=False)
        application.router.add_post(encoding.EXTENT_PATH, self._measure_extent)
        application.router.add_post(encoding.ADD_TOMBSTONES_PATH, self._add_tombstones)
        application.router.add_get(encoding.LIST_TOMBSTONES_PATH, self._list_tombstones, allow_head=False)
        application.router.add_get(encoding.ERASURE_PATH, self._await_erasure, allow_head=False)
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
        if _is_for_nodes(request):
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
        if not _is_for_nodes(request):
            return
        response.headers[encoding.DELETIONS_HEADER] = "1"
        response.headers[encoding.WINDOWS_HEADER] = "1"
        response.headers[encoding.FILES_HEADER] = "1"
        if self._shards is not None:
            response.headers[encoding.NODE_HEADER] = str(self._shards.node_id)
        has_columns = False
        with suppress(InvalidInput):  # the answer says that the ticket is invalid
            has_columns = self._shards is not None and self._shards.has_columns(_get_ticket(request))
        response.headers[encoding.KEEPS_HEADER] = encoding.KEEPS_COLUMNS if has_columns else encoding.KEEPS_ROWS

    def _count_error(self, request: web.Request, error: EtcdMetaError) -> None:
        if not _is_for_nodes(request):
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
            self._access.check(request, is_for_nodes=_is_for_nodes(request))

    async def _write(self, request: web.Request) -> web.StreamResponse:
        ticket = _get_ticket(request)
        writes = (await self._wait_for_shards()).writes
        if encoding.CAN_WAIT_HEADER not in request.headers:
            await _wait_for_room(request, writes, ticket)
        elif (refusal := writes.find_refusal(ticket)) is not None:
            return _encode_refusal(refusal, writes.progress)
        body = await _read_body(request)
        decode = row_arrow.decode_batch if request.content_type == encoding.COLUMNS_TYPE else row_json.decode_rows
        async with aclosing(writes.store(ticket, decode(body), len(body))) as reports:
            return await _answer_write(request, reports)

    async def _read(self, request: web.Request) -> web.StreamResponse:
        shards = await self._wait_for_shards()
        return await _stream(request, shards.read(_get_ticket(request), *get_time_range(request)))

    async def _select(self, request: web.Request) -> web.StreamResponse:
        selection = await _read_selection(request)
        shards = await self._wait_for_shards()
        return await _stream(request, shards.read(_get_ticket(request), *get_time_range(request), selection))

    async def _query(self, request: web.Request, *, is_listing: bool = False) -> web.StreamResponse:
        body = questions.decode_query(await _read_body(request))
        question = Question(body.request, *get_time_range(request), await run_in_thread(body.to_selection), is_listing)
        shards = await self._wait_for_shards()
        return await _stream_answer(request, shards.query(_get_ticket(request), question), body.timeout)

    async def _export(self, request: web.Request) -> web.StreamResponse:
        shards = await self._prepare_export(request)
        return await _stream(request, shards.export(_get_ticket(request), *get_time_range(request)))

    async def _read_differences(self, request: web.Request) -> web.StreamResponse:
        ticket, comparison = _get_ticket(request), encoding.decode_comparison(await _read_body(request))
        shards = await self._wait_for_shards()
        async with shards.read_differences(ticket, comparison) as differences:
            return await _stream_differences(request, differences)

    async def _export_differences(self, request: web.Request) -> web.StreamResponse:
        ticket, comparison = _get_ticket(request), encoding.decode_comparison(await _read_body(request))
        shards = await self._prepare_export(request)
        async with shards.export_differences(ticket, comparison) as differences:
            return await _stream_differences(request, differences)

    async def _export_digests(self, request: web.Request) -> web.StreamResponse:
        shards = await self._prepare_export(request)
        digests = await shards.export_digests(_get_ticket(request))
        return web.Response(body=encoding.frame(encoding.encode_digests(digests)))

    async def _export_files(self, request: web.Request) -> web.StreamResponse:
        body = await _read_body(request, encoding.MAX_FILES_REQUEST_BYTES)
        wanted = await run_in_thread(file_encoding.decode_file_request, body)
        shards = await self._prepare_export(request)
        parts = shards.files.export(_get_ticket(request), wanted)
        return await _stream_parts(request, parts, file_encoding.encode_exported)

    async def _check_files(self, request: web.Request) -> web.StreamResponse:
        wanted = file_encoding.decode_check_request(await _read_body(request, encoding.MAX_FILES_REQUEST_BYTES))
        shards = await self._wait_for_shards()
        parts = shards.files.check(_get_ticket(request), wanted)
        return await _stream_parts(request, parts, file_encoding.encode_checked)

    async def _prepare_export(self, request: web.Request) -> GuardedShards:
        shards = await self._wait_for_shards()
        if encoding.HAS_TOMBSTONES not in request.query:
            await shards.deletions.require_no_tombstones(_get_ticket(request))
        return shards

    # --- Deletions

    async def _take_inventory(self, request: web.Request) -> web.StreamResponse:
        shards = await self._wait_for_shards()
        inventory = await shards.deletions.take_inventory(_get_ticket(request))
        return web.json_response(text=inventory.model_dump_json())

    async def _measure_extent(self, request: web.Request) -> web.StreamResponse:
        selection = await _read_selection(request)
        shards = await self._wait_for_shards()
        answering = shards.measure_extent(_get_ticket(request), *get_time_range(request), selection)
        return await _stream_answer(request, answering)

    async def _add_tombstones(self, request: web.Request) -> web.StreamResponse:
        tombstones = await run_in_thread(decode_tombstones, await _read_body(request))
        shards = await self._wait_for_shards()
        more_follow = encoding.MORE_FOLLOW in request.query
        reports = shards.store_tombstones(_get_ticket(request), tombstones, more_follow=more_follow)
        async with aclosing(reports):
            return await _answer_write(request, reports)

    async def _list_tombstones(self, request: web.Request) -> web.StreamResponse:
        shards = await self._wait_for_shards()
        tombstones = await shards.deletions.list_tombstones(_get_ticket(request), _get_ticket_use(request))
        return web.Response(body=encoding.frame(encode_tombstones(tombstones)))

    async def _await_erasure(self, request: web.Request) -> web.StreamResponse:
        shards = await self._wait_for_shards()
        return await _stream_answer(request, shards.deletions.await_erasure(_get_ticket(request)))


def _is_for_nodes(request: web.Request) -> bool:
    """Decides by the route, because a path can be spelled in several ways."""
    resource = request.match_info.route.resource
    return resource is not None and resource.canonical in _NODE_PATHS


async def _wait_for_room(request: web.Request, writes: WriteQueue, ticket: Ticket) -> None:
    """Holds the write of an older router, with its body unread. That router would mark this node for `NodeBusy`."""
    while writes.find_refusal(ticket) is not None:
        _require_sender(request)
        await asyncio.sleep(LOOK_SECONDS)


def _encode_refusal(refusal: NodeBusy, progress: int) -> web.Response:
    response = encoding.encode_error(refusal)
    response.headers[encoding.PROGRESS_HEADER] = str(progress)
    return response


async def _answer_write(request: web.Request, reports: Reports) -> web.StreamResponse:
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


async def _read_body(request: web.Request, max_bytes: int = encoding.MAX_BODY_BYTES) -> bytes:
    """Raises `InvalidInput`. It reads nothing if the ticket is invalid, or if the announced length is too great."""
    _get_ticket(request)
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


async def _read_selection(request: web.Request) -> Selection:
    """Decodes the body in a thread, because many thousands of values take long to check."""
    return await run_in_thread(questions.decode_selection, await _read_body(request))


async def _stream_differences(request: web.Request, differences: Differences) -> web.StreamResponse:
    ranges = encoding.frame(encoding.encode_ranges(differences.ranges))
    return await _stream(request, differences.pages, row_json.encode_checked_rows, ranges)


async def _stream(
    request: web.Request,
    pages: OwnerPages,
    encode_json: Callable[[Batch], bytes] = row_json.encode_rows,
    beginning: bytes = b"",
) -> web.StreamResponse:
    as_columns = encoding.COLUMNS_TYPE in request.headers.get("Accept", "")
    response = web.StreamResponse(headers={"Content-Type": encoding.COLUMNS_TYPE} if as_columns else None)

    def encode(page: Batch | Working) -> Iterable[bytes]:
        if page is WORKING:
            return [encoding.KEEP_ALIVE]
        return [row_arrow.encode_batch(page)] if as_columns else map(encode_json, PageBudget.AS_ROWS.split(page))

    async with aclosing(pages):
        page = await anext(pages, None)  # before the status, so that a refusal can still be reported
        # After a later error the stream lacks its end, and the receiver turns to another owner. The storage's errors
        # are in the log already.
        with suppress(ConnectionError, EtcdMetaError):
            await response.prepare(request)
            if beginning:
                await response.write(beginning)
            try:
                while page is not None:
                    for content in encode(page):
                        await response.write(encoding.frame(content))
                    page = await anext(pages, None)
            except ExportIncomplete as error:
                await response.write(encoding.frame(questions.encode_failure(error)))
            else:
                await response.write(encoding.END_OF_PAGES)
    return response


async def _stream_parts(
    request: web.Request, parts: AsyncGenerator[Any, None], encode: Callable[[Any], bytes]
) -> web.StreamResponse:
    """Sends a page for each part. A later error gets a page, too, so that the receiver can name the cause."""
    response = web.StreamResponse()
    async with aclosing(parts):
        part = await anext(parts, None)  # This comes before the status, so that a refusal can still be reported.
        with suppress(ConnectionError):
            await response.prepare(request)
            try:
                while part is not None:
                    await response.write(encoding.frame(encoding.KEEP_ALIVE if part is WORKING else encode(part)))
                    part = await anext(parts, None)
            except EtcdMetaError as error:
                await response.write(encoding.frame(questions.encode_failure(error)))
            await response.write_eof(encoding.END_OF_PAGES)
    return response


async def _stream_answer(
    request: web.Request, answering: Answering, timeout: float | None = None
) -> web.StreamResponse:
    """Sends an answer. The query ends when a page cannot be written, or after ``timeout`` for a frozen asker."""
    response = web.StreamResponse()
    with suppress(ConnectionError, TimeoutError):
        async with aclosing(answering), asyncio.timeout(timeout):
            await response.prepare(request)
            try:
                while (answer := await anext(answering)) is WORKING:
                    await response.write(encoding.frame(encoding.KEEP_ALIVE))
                for content in questions.encode_answer(answer):
                    await response.write(encoding.frame(content))
            except EtcdMetaError as error:
                await response.write(encoding.frame(questions.encode_failure(error)))
            await response.write_eof(encoding.END_OF_PAGES)
    return response


def _describe_listen_error(error: OSError | UnicodeError) -> str:
    if isinstance(error, OSError) and error.errno is not None and error.errno > 0:
        return os.strerror(error.errno)
    return "the name cannot be resolved"


def _get_ticket(request: web.Request) -> Ticket:
    return Ticket.parse(request.query.get("ticket", ""))


def _get_ticket_use(request: web.Request) -> TicketUse:
    text = request.query.get("use", "")
    try:
        return TicketUse(text)
    except ValueError:
        rule = f"it is one of {', '.join(TicketUse)}"
        raise InvalidInput(f"invalid use {text!r}", value=text, rule=rule, remedy="see `etcdmeta help wire`") from None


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
