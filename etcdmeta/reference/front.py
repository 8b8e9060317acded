"""The routes that the reference database offers its clients. etcdmeta/docs/reference.md describes them.

POST /write?db=&rp=&precision=&min_copies=     takes line protocol
POST /api/v2/write?bucket=&precision=          does the same for the clients of InfluxDB 2
GET  /read?db=&rp=&start=&end=&consistent=     returns line protocol

A handler may raise any `EtcdMetaError`. The node answers it with a fitting status and ``{"error": "…"}``.
"""

import copy
import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing, suppress
from functools import partial
from http import HTTPStatus

from aiohttp import web

from etcdmeta.agent.http.write_v2 import WRITE_PATH, WRITE_V2_PATH, get_write_parameters
from etcdmeta.agent.threads import run_in_daemon_thread
from etcdmeta.errors import (
    ClusterDestroyed,
    EtcdMetaError,
    InvalidInput,
    InvalidTime,
    NotAcknowledged,
    NotFound,
    ShardUnavailable,
    Unavailable,
    WaitTimedOut,
)
from etcdmeta.node import DatabaseNode
from etcdmeta.node.wire.encoding import encode_error
from etcdmeta.node.wire.server import get_time_range
from etcdmeta.reference.bodies import ParserThreads, receive_body
from etcdmeta.reference.formatting import format_batches
from etcdmeta.reference.line_protocol import TimeScale

log = logging.getLogger("etcdmeta.reference")

CHUNK_CHARACTERS = 1_000_000
"""Of an answer. Its status is sent only with the first chunk, so that an early error can still change it."""
INCOMPLETE_HEADER = "X-May-Be-Incomplete"
"""In the answer to a read that has found its shards in the cache."""

_CACHE_REMEDY = "add &consistent=false to read without etcd, and accept that points may be missing"
_METHODS = {WRITE_PATH: "POST", WRITE_V2_PATH: "POST", "/read": "GET"}
_USAGE = "use POST /write?db=NAME or GET /read?db=NAME"


def make_routes(node: DatabaseNode) -> list[web.RouteDef]:
    front = Front(node)
    return [
        web.post(WRITE_PATH, front.write),
        web.get("/read", front.read),
        web.post(WRITE_V2_PATH, front.write),
        web.route("*", "/query", _refuse_query),
        web.route("*", r"/{path:[\s\S]*}", _refuse_other_request),  # aiohttp's own refusals are not JSON
    ]


class Front:
    """Translates between line protocol and the node, which does everything else."""

    def __init__(self, node: DatabaseNode) -> None:
        self._node = node
        self._parsers = ParserThreads()

    async def write(self, request: web.Request) -> web.Response:
        parameters = get_write_parameters(request)
        database = _get_database(parameters)
        policy = parameters.get("rp", "")
        min_copies = _get_min_copies(parameters)
        with self._node.admit_write(0) as write:
            body = await receive_body(request, write)
            scale = TimeScale.from_precision(parameters.get("precision") or "ns", self._node.now())
            await self._check_policy_exists(database, policy)
            await write.wait_for_turn(partial(_has_left, request))
            points = await self._parsers.parse(body, scale)
            del body  # A large write would keep this memory for a long time.
            try:
                await self._node.write_columns_async(database, points, policy=policy, min_copies=min_copies)
            except NotAcknowledged as error:
                _, cause = error.failures[0]
                if isinstance(cause, InvalidTime):  # Its own remedy is for Python.
                    error.remedy = "if the times are seconds, add &precision=s"
                raise
        return web.Response(status=HTTPStatus.NO_CONTENT)

    async def _check_policy_exists(self, database: str, policy: str) -> None:
        """Raises `NotFound`. Clients discard their points then, so the cache alone must not decide."""
        store = self._node.store
        try:
            store.latest().policy(database, policy)
        except NotFound:
            snapshot = await run_in_daemon_thread(store.read_consistent)
            snapshot.policy(database, policy)

    async def read(self, request: web.Request) -> web.StreamResponse:
        database = _get_database(request.query)
        policy = request.query.get("rp", "")
        start, end = get_time_range(request)
        consistent = request.query.get("consistent") != "false"
        headers = {} if consistent else {INCOMPLETE_HEADER: "true"}
        batches = self._node.read_columns_async(database, start, end, policy=policy, consistent=consistent)
        try:
            async with aclosing(batches), aclosing(format_batches(batches)) as texts:
                return await _stream(request, texts, headers)
        except (Unavailable, WaitTimedOut, ClusterDestroyed) as error:
            needs_etcd = consistent and not isinstance(error, ShardUnavailable)
            if needs_etcd:
                raise _offer_cache(error) from error
            raise


# --- Requests


def _get_database(parameters: Mapping[str, str]) -> str:
    database = parameters.get("db")
    if not database:
        raise InvalidInput("database is required", remedy="add ?db=NAME")
    return database


def _has_left(request: web.Request) -> bool:
    return request.transport is None or request.transport.is_closing()


def _get_min_copies(parameters: Mapping[str, str]) -> int:
    text = parameters.get("min_copies") or "1"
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


async def _stream(request: web.Request, texts: AsyncIterator[bytes], headers: dict[str, str]) -> web.StreamResponse:
    """After an error in a later chunk, the node resets the connection, so that no client takes a part for the whole."""
    headers = {"Content-Type": "text/plain; charset=utf-8", **headers}
    chunk = await _collect_chunk(texts)
    if len(chunk) < CHUNK_CHARACTERS:
        return web.Response(body=chunk, headers=headers)
    response = web.StreamResponse(headers=headers)
    try:
        await response.prepare(request)
        while chunk and request.method != "HEAD":
            await response.write(chunk)
            chunk = await _collect_chunk(texts)
    except ConnectionError:
        log.debug("a client has left during a read")
    return response


async def _collect_chunk(texts: AsyncIterator[bytes]) -> bytes:
    """Only the last chunk is shorter than `CHUNK_CHARACTERS`. After it, the result is empty."""
    parts, size = [], 0
    async for text in texts:
        parts.append(text)
        size += len(text)
        if size >= CHUNK_CHARACTERS:
            break
    return b"".join(parts)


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
