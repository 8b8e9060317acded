"""The routes that the reference database offers its clients. etcdmeta/docs/reference.md describes them.

POST /write?db=&rp=&precision=&min_copies=     takes line protocol or Arrow
POST /api/v2/write?bucket=&precision=          does the same for the clients of InfluxDB 2
GET  /read?db=&start=&end=&tag.host=           returns the selected points, as line protocol or Arrow
GET  /aggregate?db=&field=&every=&by=          returns their count, mean, last value and so on, as JSON or Arrow
GET  /measurements, /tags, /fields?db=         list the names that the selected points have, as JSON or Arrow
GET  /tag-values?db=&tag=                      does the same for the values of one tag
POST /query?db=&q=&dry_run=&min_copies=        deletes points with InfluxQL

A handler may raise any `EtcdMetaError`. The node answers it with a fitting status and ``{"error": "…"}``.
"""

import asyncio
import copy
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing, asynccontextmanager
from functools import partial
from http import HTTPStatus

import pyarrow as pa
from aiohttp import web

from etcdmeta.agent.http.audiences import open_to
from etcdmeta.agent.http.auth import require_read_again
from etcdmeta.agent.http.connection import find_connection
from etcdmeta.agent.http.cuts import cancelled_if_client_leaves, has_left
from etcdmeta.agent.http.reads import INCOMPLETE_HEADER, READ_PATHS, SELECTS_HEADER
from etcdmeta.agent.http.write_v2 import WRITE_PATH, WRITE_V2_PATH, get_write_parameters
from etcdmeta.dataplane.query_limits import DEFAULT_QUERY_TIMEOUT_SECONDS
from etcdmeta.dataplane.wire.encoding import PARTIAL_WRITE, encode_error
from etcdmeta.dataplane.write_queue import LOOK_SECONDS
from etcdmeta.errors import (
    ClusterDestroyed,
    EtcdMetaError,
    InvalidInput,
    InvalidTime,
    NotAcknowledged,
    NotFound,
    QueryTimedOut,
    ShardUnavailable,
    Unavailable,
    WaitTimedOut,
)
from etcdmeta.model.times import guess_other_unit
from etcdmeta.node import DatabaseNode
from etcdmeta.node.asking.reading import WantedRows
from etcdmeta.node.storage.answer_memory import AnswerMemory, Place
from etcdmeta.reference.arrow_bodies import ARROW_TYPE, format_arrow, write_arrow
from etcdmeta.reference.bodies import ParserThreads, receive_body
from etcdmeta.reference.deleting import delete_points
from etcdmeta.reference.formatting import (
    ToItems,
    format_arrow_tables,
    format_batches,
    format_json,
    groups_to_objects,
    names_to_strings,
)
from etcdmeta.reference.line_protocol import BadLines, TimeScale
from etcdmeta.reference.parameters import (
    check_list_parameters,
    get_aggregation,
    get_database,
    get_listed_tag,
    get_min_copies,
    get_timeout,
    get_wanted_rows,
    refuse_false_selections,
    wants_arrow,
)
from etcdmeta.reference.parsing import is_short, parse_short
from etcdmeta.reference.questions import Questions
from etcdmeta.reference.sorted_groups import split_groups
from etcdmeta.threads import run_in_thread

log = logging.getLogger("etcdmeta.reference")

CHUNK_CHARACTERS = 1_000_000
"""Of an answer. Its status is sent only with the first chunk, so that an early error can still change it."""

_SLOW_CLIENT_SECONDS = 15.0
_SMALL_ANSWER_BYTES = 20_000
"""The event loop works on such an answer for hardly longer than it would take to pass it to a thread and back."""
_LINES_TYPE = "text/plain; charset=utf-8"
_CACHE_REMEDY = "add &consistent=false to read without etcd, and accept that points may be missing"
_METHODS = {WRITE_PATH: "POST", WRITE_V2_PATH: "POST"} | dict.fromkeys(READ_PATHS, "GET")
_USAGE = (
    "use POST /write?db=NAME, GET /read?db=NAME or GET /aggregate?db=NAME&field=NAME, "
    "or list names with GET /measurements, /tags, /tag-values or /fields"
)


def make_routes(node: DatabaseNode) -> list[web.RouteDef]:
    front = Front(node)
    for_readers, for_writers, for_users = open_to("readers"), open_to("writers"), open_to("users")
    return [
        web.post(WRITE_PATH, for_writers(front.write)),
        web.get("/read", for_readers(front.read)),
        web.post(WRITE_V2_PATH, for_writers(front.write)),
        web.get("/aggregate", for_readers(front.aggregate)),
        web.get("/measurements", for_readers(partial(front.list_names, "measurements"))),
        web.get("/tags", for_readers(partial(front.list_names, "tags"))),
        web.get("/tag-values", for_readers(front.list_tag_values)),
        web.get("/fields", for_readers(partial(front.list_names, "fields"))),
        # Only POST deletes, because a certificate that may only read can send any GET.
        web.post("/query", for_users(partial(delete_points, node, large_forms=asyncio.Lock()))),
        web.route("*", "/query", for_users(_refuse_query)),
        # aiohttp's own refusals are not JSON. Other nodes have no login, and must learn that a request is unknown.
        web.route("*", r"/{path:[\s\S]*}", open_to("everybody")(_refuse_other_request)),
    ]


class Front:
    """Translates between HTTP and the node, which does everything else."""

    def __init__(self, node: DatabaseNode) -> None:
        self._node = node
        self._parsers = ParserThreads()
        self._answer_memory = AnswerMemory()

    async def write(self, request: web.Request) -> web.Response:
        parameters = get_write_parameters(request)
        database = get_database(parameters)
        policy = parameters.get("rp", "")
        min_copies = get_min_copies(parameters)
        if parameters.get("format") == "arrow" or request.content_type == ARROW_TYPE:
            await self._check_policy_exists(database, policy)
            return await write_arrow(self._node, request, database, policy, min_copies)
        with self._node.admit_write(0, database=database) as write:
            body = await receive_body(request, write)
            scale = TimeScale.from_precision(parameters.get("precision") or "ns", self._node.now())
            await self._check_policy_exists(database, policy)
            await write.wait_for_turn(partial(has_left, request))
            bad = BadLines()
            points = parse_short(body, scale, bad) if is_short(body) else await self._parsers.parse(body, scale, bad)
            if bad.count and not points:
                raise bad.explain()
            del body  # A large write would keep this memory for a long time.
            write_points = self._node.write_async if isinstance(points, list) else self._node.write_columns_async
            try:
                await write_points(database, points, policy=policy, min_copies=min_copies)
            except NotAcknowledged as error:
                _, cause = error.failures[0]
                if isinstance(cause, InvalidTime) and isinstance(cause.value, int) and guess_other_unit(cause.value):
                    error.remedy = "if the times are seconds, add &precision=s"  # Its own is for Python.
                if bad.count and not error.is_retryable:  # Otherwise these words would make collectors give up.
                    error.message = f"{bad.explain().message}; {error.message}"
                raise
        if bad.count:
            refusal = bad.explain()
            refusal.message = PARTIAL_WRITE + refusal.message
            raise refusal
        return web.Response(status=HTTPStatus.NO_CONTENT)

    async def _check_policy_exists(self, database: str, policy: str) -> None:
        """Raises `NotFound` if etcd lacks the policy. Clients discard points then, so the cache must not decide."""
        store = self._node.store
        try:
            store.latest().policy(database, policy)
        except NotFound:
            snapshot = await run_in_thread(store.read_consistent)
            snapshot.policy(database, policy)

    async def read(self, request: web.Request) -> web.StreamResponse:
        wanted = get_wanted_rows(request, self._node.now())
        as_arrow = wants_arrow(request, default_format="lines")
        batches = self._node.read_columns_async(**wanted._asdict())
        async with _answering(request, wanted), aclosing(batches):
            await Questions(self._node, wanted, DEFAULT_QUERY_TIMEOUT_SECONDS).refuse_operators()
            checked = refuse_false_selections(request, batches)
            if as_arrow:
                return await _stream(request, format_arrow(checked), _make_headers(wanted, ARROW_TYPE))
            return await _stream(request, format_batches(checked), _make_headers(wanted, _LINES_TYPE))

    async def aggregate(self, request: web.Request) -> web.StreamResponse:
        aggregation = get_aggregation(request)
        ask = partial(Questions.collect_summaries, aggregation=aggregation)
        return await self._answer(request, ask, aggregation.combine_in_parts, groups_to_objects)

    async def list_names(self, only: str, request: web.Request) -> web.StreamResponse:
        check_list_parameters(request)
        ask = partial(Questions.list_names, only=only)
        return await self._answer(request, ask, _split_names, names_to_strings)

    async def list_tag_values(self, request: web.Request) -> web.StreamResponse:
        ask = partial(Questions.list_tag_values, tag=get_listed_tag(request))
        return await self._answer(request, ask, _split_names, names_to_strings)

    async def _answer(
        self,
        request: web.Request,
        ask: Callable[[Questions], Awaitable[pa.Table]],
        to_parts: Callable[[pa.Table], Iterator[pa.Table]],
        to_items: ToItems,
    ) -> web.StreamResponse:
        """``to_parts`` turns the cluster's answer into the result, in one or more small tables."""
        wanted = get_wanted_rows(request, self._node.now())
        questions = Questions(self._node, wanted, get_timeout(request))
        as_arrow = wants_arrow(request, default_format="json")
        with self._answer_memory.open_place() as place:
            async with _answering(request, wanted), _giving_way(request, place):
                await questions.refuse_operators()
                tables = await _begin_result(ask(questions), to_parts)
                if as_arrow:
                    return await _stream(request, format_arrow_tables(tables), _make_headers(wanted, ARROW_TYPE))
                return await _stream(request, format_json(tables, to_items), _make_headers(wanted, "application/json"))


# --- Answers


@asynccontextmanager
async def _answering(request: web.Request, wanted: WantedRows) -> AsyncIterator[None]:
    """Ends the work of the block if the client leaves, and adds advice to the errors of etcd."""
    try:
        with cancelled_if_client_leaves(request):
            yield
    except (Unavailable, WaitTimedOut, ClusterDestroyed) as error:
        needs_etcd = wanted.consistent and not isinstance(error, ShardUnavailable | QueryTimedOut)
        if needs_etcd:
            raise _offer_cache(error) from error
        raise


@asynccontextmanager
async def _giving_way(request: web.Request, place: Place) -> AsyncIterator[None]:
    watching = asyncio.create_task(_drop_slow_client(request, place))
    try:
        yield
    finally:
        watching.cancel()


async def _drop_slow_client(request: web.Request, place: Place) -> None:
    """A client may take any time to fetch its answer, unless other queries wait for the memory of that answer."""
    patience = _SLOW_CLIENT_SECONDS
    while patience > 0:
        await asyncio.sleep(LOOK_SECONDS)
        waits_for_client = request.transport is not None and request.transport.get_write_buffer_size() > 0
        if waits_for_client and place.keeps_others_waiting:
            patience -= LOOK_SECONDS
    log.warning("a large answer for %s is cut off, because it is fetched slowly and others wait", request.remote)
    if (connection := find_connection(request)) is not None:
        connection.drop()


def _split_names(names: pa.Table) -> Iterator[pa.Table]:
    return split_groups(names) if names else iter([names])


async def _begin_result(
    asking: Awaitable[pa.Table], to_parts: Callable[[pa.Table], Iterator[pa.Table]]
) -> AsyncIterator[pa.Table]:
    """Only ``to_parts`` keeps the cluster's answer, so that it can free its memory bit by bit."""
    answer = await asking
    fetch = _fetch_at_once if answer.nbytes <= _SMALL_ANSWER_BYTES else _fetch_in_threads
    return fetch(to_parts(answer))


async def _fetch_at_once(tables: Iterator[pa.Table]) -> AsyncIterator[pa.Table]:
    for table in tables:
        yield table


async def _fetch_in_threads(tables: Iterator[pa.Table]) -> AsyncIterator[pa.Table]:
    while (table := await run_in_thread(next, tables, None)) is not None:
        yield table


def _make_headers(wanted: WantedRows, content_type: str) -> dict[str, str]:
    headers = {"Content-Type": content_type, SELECTS_HEADER: "true"}
    if not wanted.consistent:
        headers[INCOMPLETE_HEADER] = "true"
    return headers


async def _stream(request: web.Request, texts: AsyncIterator[bytes], headers: dict[str, str]) -> web.StreamResponse:
    """After an error in a later chunk, the node resets the connection, so that no client takes a part for the whole."""
    chunk = await _collect_chunk(texts)
    if len(chunk) < CHUNK_CHARACTERS:
        return web.Response(body=chunk, headers=headers)
    response = web.StreamResponse(headers=headers)
    try:
        await response.prepare(request)
        while chunk and request.method != "HEAD":
            require_read_again(request)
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


async def _refuse_query(request: web.Request) -> web.Response:
    raise InvalidInput(
        f"the reference node has no SELECT, and takes no statements with {request.method}",
        value=request.method,
        rule="DELETE, DROP SERIES and DROP MEASUREMENT need POST",
        remedy="use its /read?db=NAME or /aggregate for points, /measurements, /tags, /tag-values or /fields for "
        "names, and /query at the port of --metrics for metadata",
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
