"""The routes that the reference database offers its clients. etcdmeta/docs/reference.md describes them.

POST /write?db=&rp=&precision=&min_copies=     takes line protocol
GET  /read?db=&rp=&start=&end=                 returns line protocol

A handler may raise any `EtcdMetaError`. The node answers it with a fitting status and ``{"error": "…"}``.
"""

import logging
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from functools import partial
from http import HTTPStatus
from io import BytesIO

from aiohttp import web

from etcdmeta.agent.http.body import read_body
from etcdmeta.errors import InvalidInput, NotFound
from etcdmeta.node import DatabaseNode
from etcdmeta.node.server import get_time_range
from etcdmeta.node.wire import encode_error
from etcdmeta.reference.batches import BatchWriter
from etcdmeta.reference.line_protocol import format_rows, parse

log = logging.getLogger("etcdmeta.reference")

MAX_WRITE_BYTES = 25_000_000
"""Of a body, before and after decompression."""
CHUNK_CHARACTERS = 1_000_000
"""Of an answer. Its status is sent only with the first chunk, so that an early error can still change it."""

_METHODS = {"/write": "POST", "/read": "GET"}
_USAGE = "use POST /write?db=NAME or GET /read?db=NAME"


def make_routes(node: DatabaseNode) -> list[web.RouteDef]:
    front = Front(node)
    return [
        web.post("/write", front.write),
        web.get("/read", front.read),
        web.route("*", "/query", _refuse_query),
        web.route("*", r"/{path:[\s\S]*}", _refuse_other_request),  # aiohttp's own refusals are not JSON
    ]


class Front:
    """Translates between line protocol and the node, which does everything else."""

    def __init__(self, node: DatabaseNode) -> None:
        self._node = node
        self._writer = BatchWriter(node)

    async def write(self, request: web.Request) -> web.Response:
        database = _get_database(request)
        policy = request.query.get("rp", "")
        precision = request.query.get("precision") or "ns"
        min_copies = _get_min_copies(request)
        body = await _receive_body(request)
        parse_body = partial(parse, body, precision, now=time.time_ns())
        await self._writer.write(database, policy, parse_body, min_copies)
        return web.Response(status=HTTPStatus.NO_CONTENT)

    async def read(self, request: web.Request) -> web.StreamResponse:
        database = _get_database(request)
        policy = request.query.get("rp", "")
        start, end = get_time_range(request)
        rows = self._node.read_async(database, start, end, policy=policy)
        async with aclosing(rows), aclosing(format_rows(rows)) as texts:
            return await _stream(request, texts)


# --- Requests


def _get_database(request: web.Request) -> str:
    database = request.query.get("db")
    if not database:
        raise InvalidInput("database is required", remedy="add ?db=NAME")
    return database


def _get_min_copies(request: web.Request) -> int:
    text = request.query.get("min_copies") or "1"
    with suppress(ValueError):
        if int(text) >= 1:
            return int(text)
    raise InvalidInput(
        f"invalid value for min_copies: {text!r}",
        value=text,
        rule="it is an integer of at least 1",
        remedy="for example min_copies=2; leave it out for 1",
    )


async def _receive_body(request: web.Request) -> bytes:
    """The whole body, decompressed. Raises the errors of `read_body`."""
    body = BytesIO()
    await read_body(request, body, MAX_WRITE_BYTES)
    return body.getvalue()


# --- Answers


async def _stream(request: web.Request, texts: AsyncIterator[str]) -> web.StreamResponse:
    """After an error in a later chunk, the node resets the connection, so that no client takes a part for the whole."""
    chunk = await _collect_chunk(texts)
    if len(chunk) < CHUNK_CHARACTERS:
        return web.Response(text=chunk)
    response = web.StreamResponse(headers={"Content-Type": "text/plain; charset=utf-8"})
    try:
        await response.prepare(request)
        while chunk and request.method != "HEAD":
            await response.write(chunk.encode())
            chunk = await _collect_chunk(texts)
    except ConnectionError:
        log.debug("a client has left during a read")
    return response


async def _collect_chunk(texts: AsyncIterator[str]) -> str:
    """Only the last chunk is shorter than `CHUNK_CHARACTERS`. After it, the result is empty."""
    parts, size = [], 0
    async for text in texts:
        parts.append(text)
        size += len(text)
        if size >= CHUNK_CHARACTERS:
            break
    return "".join(parts)


# --- Refusals


async def _refuse_query(_: web.Request) -> web.Response:
    raise InvalidInput(
        "the reference node has no SELECT or other queries",
        remedy="use its /read?db=NAME for points, and /query at the port of --metrics for databases and users",
    )


async def _refuse_other_request(request: web.Request) -> web.Response:
    method = _METHODS.get(request.path)
    if method is None:
        raise NotFound(
            f"the node does not serve {request.method} {request.path!r}",
            value=request.path,
            remedy=f"{_USAGE}; the status page and /ping are at the port of --metrics",
        )
    error = InvalidInput(f"{request.path} does not take {request.method}", value=request.method, remedy=_USAGE)
    response = encode_error(error, HTTPStatus.METHOD_NOT_ALLOWED)
    response.headers["Allow"] = method
    return response
