"""The routes that the reference database offers its clients. etcdmeta/docs/reference.md describes them.

POST /write?db=&rp=&precision=&min_copies=     takes line protocol
GET  /read?db=&rp=&start=&end=&consistent=     returns line protocol

A handler may raise any `EtcdMetaError`. The node answers it with a fitting status and ``{"error": "…"}``.
"""

import copy
import logging
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from functools import partial
from http import HTTPStatus

from aiohttp import web

from etcdmeta.errors import (
    ClusterDestroyed,
    EtcdMetaError,
    InvalidInput,
    NotFound,
    ShardUnavailable,
    Unavailable,
    WaitTimedOut,
)
from etcdmeta.node import DatabaseNode
from etcdmeta.node.wire.encoding import encode_error
from etcdmeta.node.wire.server import get_time_range
from etcdmeta.reference.batches import BatchWriter
from etcdmeta.reference.bodies import BodyReceiver
from etcdmeta.reference.line_protocol import format_rows, parse

log = logging.getLogger("etcdmeta.reference")

CHUNK_CHARACTERS = 1_000_000
"""Of an answer. Its status is sent only with the first chunk, so that an early error can still change it."""
INCOMPLETE_HEADER = "X-May-Be-Incomplete"
"""In the answer to a read that has found its shards in the cache."""

_CACHE_REMEDY = "add &consistent=false to read without etcd, and accept that points may be missing"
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
        self._bodies = BodyReceiver()
        self._writer = BatchWriter(node)

    async def write(self, request: web.Request) -> web.Response:
        database = _get_database(request)
        policy = request.query.get("rp", "")
        precision = request.query.get("precision") or "ns"
        min_copies = _get_min_copies(request)
        body = await self._bodies.receive(request)
        parse_body = partial(parse, body, precision, now=self._node.now())
        with self._node.admit_write(len(body)):
            await self._writer.write(
                database, policy, parse_body, min_copies, body_bytes=len(body), has_left=partial(_has_left, request)
            )
        return web.Response(status=HTTPStatus.NO_CONTENT)

    async def read(self, request: web.Request) -> web.StreamResponse:
        database = _get_database(request)
        policy = request.query.get("rp", "")
        start, end = get_time_range(request)
        consistent = request.query.get("consistent") != "false"
        headers = {} if consistent else {INCOMPLETE_HEADER: "true"}
        rows = self._node.read_async(database, start, end, policy=policy, consistent=consistent)
        try:
            async with aclosing(rows), aclosing(format_rows(rows)) as texts:
                return await _stream(request, texts, headers)
        except (Unavailable, WaitTimedOut, ClusterDestroyed) as error:
            needs_etcd = consistent and not isinstance(error, ShardUnavailable)
            if needs_etcd:
                raise _offer_cache(error) from error
            raise


# --- Requests


def _get_database(request: web.Request) -> str:
    database = request.query.get("db")
    if not database:
        raise InvalidInput("database is required", remedy="add ?db=NAME")
    return database


def _has_left(request: web.Request) -> bool:
    return request.transport is None or request.transport.is_closing()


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


# --- Answers


async def _stream(request: web.Request, texts: AsyncIterator[str], headers: dict[str, str]) -> web.StreamResponse:
    """After an error in a later chunk, the node resets the connection, so that no client takes a part for the whole."""
    chunk = await _collect_chunk(texts)
    if len(chunk) < CHUNK_CHARACTERS:
        return web.Response(text=chunk, headers=headers)
    response = web.StreamResponse(headers={"Content-Type": "text/plain; charset=utf-8", **headers})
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


def _offer_cache(error: EtcdMetaError) -> EtcdMetaError:
    """Returns a copy, because the store may raise the same object to other callers."""
    offer = copy.copy(error)
    offer.remedy = _CACHE_REMEDY if error.remedy is None else f"{_CACHE_REMEDY}; {error.remedy}"
    return offer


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
