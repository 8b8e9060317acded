"""The HTTP API of InfluxDB 1.x: ``/ping``, ``/query``, ``/write`` and ``/api/v2/write``.

The agent executes statements about metadata. It passes the others, points, and the reference node's reads to the
database at ``--data-url``. It checks the user's privileges for those too, because the database may trust everything
that comes from its own machine.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from tempfile import SpooledTemporaryFile
from typing import IO, TypeVar

from aiohttp import web

from etcdmeta.agent.http.audiences import Audience, RouteRule
from etcdmeta.agent.http.auth import counting_refusal, get_user, make_missing_database_error, require_read_again
from etcdmeta.agent.http.auth_refusals import AuthRefusals
from etcdmeta.agent.http.body import CHUNK_BYTES, read_body
from etcdmeta.agent.http.cluster_state import (
    explain_old_data,
    is_fault_of_statement,
    make_request_error,
    require_created_cluster,
)
from etcdmeta.agent.http.cuts import has_begun_response
from etcdmeta.agent.http.forms import Form, read_form
from etcdmeta.agent.http.forward import DataForwarder
from etcdmeta.agent.http.own_parameters import require_known
from etcdmeta.agent.http.query_forms import (
    NOT_EXECUTED,
    encode_results,
    make_response,
    parse_form,
    wants_csv,
)
from etcdmeta.agent.http.reads import READ_PATHS, get_read_database
from etcdmeta.agent.http.refusal_reasons import ERROR_HEADER, format_error_header
from etcdmeta.agent.http.server import Handler, error_response
from etcdmeta.agent.http.web_pages import is_from_browser
from etcdmeta.agent.http.write_v2 import WRITE_PATH, WRITE_V2_PATH, find_dry_run, get_write_parameters
from etcdmeta.agent.status import AgentInfo
from etcdmeta.commands.base import Command
from etcdmeta.errors import (
    EtcdMetaError,
    InvalidInput,
    LimitReached,
    MessageTooLarge,
    PermissionDenied,
    TooManyRequests,
)
from etcdmeta.influxql.messages import influxdb_message
from etcdmeta.influxql.results import StatementResult, format_csv, format_json
from etcdmeta.influxql.statements import DataAccess, Show, Statement
from etcdmeta.model.entities import User
from etcdmeta.store import MetaStore
from etcdmeta.store.operations import Operation, Outcome, make_operation_id
from etcdmeta.store.query import StatementExecutor
from etcdmeta.threads import run_in_thread
from etcdmeta.version import __version__

log = logging.getLogger("etcdmeta.agent")

T = TypeVar("T")

MAX_RUNNING_QUERIES = 4
"""Queries that work in a thread at the same time. Others wait."""
MAX_OPEN_QUERIES = 100
MAX_WRITE_BYTES = 256 * 2**20
_IN_MEMORY_BYTES = 4 * 2**20
"""A larger write waits in a temporary file until it is complete."""
_MAX_WRITES_IN_MEMORY = 128
"""Further writes in progress stay in memory only if they are small, so that thousands of large ones fit, too."""
_HEADERS = {
    "X-Influxdb-Version": f"1.6.7+etcdmeta.{__version__}",  # clients choose their dialect by the first numbers
    "X-Influxdb-Build": "etcdmeta",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


class InfluxApi:
    """The routes of InfluxDB's API for one agent."""

    def __init__(
        self,
        store: Callable[[], MetaStore],
        info: AgentInfo,
        refusals: AuthRefusals,
        data_url: str | None,
        data_tls: Callable[[], ssl.SSLContext | None],
    ) -> None:
        """``store`` returns the agent's store, or raises `Unavailable` while the agent starts."""
        self._store = store
        self._info = info
        self._refusals = refusals
        self._forwarder = None if data_url is None else DataForwarder(data_url, _HEADERS, data_tls)
        self._running = asyncio.Semaphore(MAX_RUNNING_QUERIES)
        self._open: set[asyncio.Task[object]] = set()
        self._writes = 0

    def routes(self) -> list[web.RouteDef]:
        query = _as_influxdb(self._query, "users")
        # Without a database, each user must get the status after which a client keeps its points.
        write = _as_influxdb(self._write, "users" if self._forwarder is None else "writers")
        routes = [
            web.get("/ping", _as_influxdb(self._ping, "everybody")),
            web.get("/query", query, allow_head=False),
            web.post("/query", query),
            web.post(WRITE_PATH, write),
            web.post(WRITE_V2_PATH, write),
        ]
        if (forwarder := self._forwarder) is not None:
            routes += [web.get(at, _as_influxdb(partial(self._read, forwarder, at), "readers")) for at in READ_PATHS]
        return routes

    async def close(self) -> None:
        if self._forwarder is not None:
            await self._forwarder.close()

    async def _ping(self, request: web.Request) -> web.Response:
        if request.query.get("verbose") == "true":
            return make_response(format_json({"version": _HEADERS["X-Influxdb-Version"]}))
        return web.Response(status=HTTPStatus.NO_CONTENT)

    async def _write(self, request: web.Request) -> web.StreamResponse:
        if self._forwarder is None:
            error = "etcdmeta keeps only the metadata; write to a database node, or start the agent with --data-url"
            # Not a status of 4xx, after which clients discard their points.
            return make_response(format_json({"error": error}), status=HTTPStatus.NOT_IMPLEMENTED)
        parameters = get_write_parameters(request)
        database = parameters.get("db")
        if not database:
            raise InvalidInput("database is required")
        if await self._find_missing([database]):
            raise make_missing_database_error(database)
        with self._open_buffer() as body:
            await read_body(request, body, MAX_WRITE_BYTES)
            await require_known(self._forwarder, request, WRITE_PATH, parameters)
            return await self._forwarder.forward(request, WRITE_PATH, parameters, body)

    async def _read(self, forwarder: DataForwarder, path: str, request: web.Request) -> web.StreamResponse:
        get_read_database(request)  # Also without a login, the database must not have to choose.
        return await forwarder.forward_read(request, path, partial(require_read_again, request))

    @contextmanager
    def _open_buffer(self) -> Iterator[IO[bytes]]:
        memory_bytes = _IN_MEMORY_BYTES if self._writes < _MAX_WRITES_IN_MEMORY else CHUNK_BYTES
        self._writes += 1
        try:
            with SpooledTemporaryFile(memory_bytes) as buffer:
                yield buffer
        finally:
            self._writes -= 1

    async def _find_missing(self, databases: Collection[str]) -> str:
        """One of these that does not exist, or "". Clients discard their points then, so the cache cannot decide."""
        snapshot = self._store().snapshot()
        if not all(map(snapshot.find_database, databases)):
            snapshot = require_created_cluster(await self._run_in_thread(self._store().read_consistent))
        return next((name for name in databases if snapshot.find_database(name) is None), "")

    async def _query(self, request: web.Request) -> web.StreamResponse:
        user = get_user(request)
        posted = await read_form(request)
        form = posted.parameters
        statements = await self._admit_statements(request, form, user)
        _check_dry_run(posted, statements)
        for_database = [isinstance(statement.action, DataAccess) for statement in statements]
        if self._forwarder is None or not any(for_database):
            return await self._run_in_thread(
                lambda: encode_results(request, form, self._execute(request, form, statements, user))
            )
        if not all(for_database):
            raise InvalidInput("the query has statements about both data and metadata", remedy="send them separately")
        for failed in statements:
            named = [database for _, database in failed.privileges or ()] or [form.get("db", "")]
            if missing := await self._find_missing([name for name in named if name]):
                error = f"database not found: {missing}"
                return encode_results(request, form, [error if each is failed else NOT_EXECUTED for each in statements])
        parameters = {name: value for name, value in form.items() if name not in ("q", "params")}
        if any(statement.deletes_points for statement in statements):
            await require_known(self._forwarder, request, request.path, parameters)
        text = "; ".join(statement.text for statement in statements)
        return await self._forwarder.forward(
            request, request.path, parameters, {"q": text}, _name_client(request, user)
        )

    async def _admit_statements(
        self, request: web.Request, form: Mapping[str, str], user: User | None
    ) -> list[Statement]:
        """Returns the statements if this client may send them, and counts the refusal otherwise."""
        with counting_refusal(request):
            statements = await self._run_in_thread(partial(self._parse, form, user))
        # Some clients of InfluxDB make changes with GET. But so could an image in any web page.
        is_change = not all(statement.is_read_only for statement in statements)
        if is_change and request.method == "GET" and is_from_browser(request):
            refusal = PermissionDenied("a browser cannot change anything with GET", remedy="use POST")
            self._refusals.note_not_allowed(request, refusal)
            raise refusal
        return statements

    async def _run_in_thread(self, work: Callable[[], T]) -> T:
        async def run() -> T:
            async with self._running:
                return await run_in_thread(work)

        if len(self._open) >= MAX_OPEN_QUERIES:
            raise TooManyRequests("too many queries are waiting", remedy="try again later, or at another agent")
        task = asyncio.create_task(run())
        self._open.add(task)
        task.add_done_callback(self._open.discard)
        return await asyncio.shield(task)  # the thread counts until it ends, even if the client has left

    def _parse(self, form: Mapping[str, str], user: User | None) -> list[Statement]:
        """Returns the statements, if all of them are valid and allowed."""
        statements = parse_form(form)
        if user is not None:
            for statement in statements:
                statement.authorize(user, self._store().snapshot())
        return statements

    def _execute(
        self, request: web.Request, form: Mapping[str, str], statements: Sequence[Statement], user: User | None
    ) -> list[StatementResult | str]:
        """Returns the result or the error of each statement. Stops at the first error.

        Raises an error that is not the fault of its statement, so that the client sends the request again.
        """
        store = self._store()
        store.snapshot()  # without usable data, the request fails as a whole, so that a client can try another agent
        shown = {each.action.subject for each in statements if isinstance(each.action, Show)}
        if shown - {"STATS", "DIAGNOSTICS"} and form.get("consistent") != "false":
            try:
                store.read_consistent()
            except EtcdMetaError as error:
                raise explain_old_data(error) from None
        actor = f"{_name_client(request, user)} via {self._info.name}"

        def commit(commands: Sequence[Command]) -> tuple[Outcome, ...]:
            now = store.internal.clock.now()
            ids = sorted(make_operation_id(now) for _ in commands)
            return store.internal.submit([Operation(*pair, actor, now) for pair in zip(ids, commands, strict=True)])

        executor = StatementExecutor(store, user, commit)
        results: list[StatementResult | str] = []
        for statement in statements:
            try:
                result = executor.execute(statement)
            except EtcdMetaError as error:
                if not is_fault_of_statement(error):
                    raise make_request_error(error, executed=len(results)) from None
                results.append(influxdb_message(error, statement, store.latest()))
                break
            # Some clients discard warnings, as `influx -import` does. Unlike the statement, a summary has no secret.
            for warning in result.warnings if result.changed else ():
                log.warning("%s; %s", result.summary, warning)
            if request.method == "GET" and not statement.is_read_only:
                text = f"deprecated use of '{statement.text}' in a read only context, please use a POST request instead"
                result = replace(result, warnings=(*result.warnings, text))
            results.append(result)
        return [*results, *[NOT_EXECUTED] * (len(statements) - len(results))]


def _name_client(request: web.Request, user: User | None) -> str:
    return f"{user.name if user else 'anonymous'}@{request.remote}"


def _check_dry_run(form: Form, statements: Sequence[Statement]) -> None:
    """Somebody who knows ``dry_run`` from ``DROP MEASUREMENT`` must not lose a database by trying it there."""
    if any(statement.deletes_points for statement in statements):
        form.is_dry_run()  # The database cannot check this, because it gets only one value of each parameter.
    changes = [statement for statement in statements if not statement.is_read_only]
    for name in find_dry_run(form.parameters) if changes else ():
        if name != "dry_run":
            raise InvalidInput(f"a query has no parameter {name!r}", value=name, remedy="write dry_run=true")
    if form.dry_runs - {"false"} and not all(statement.deletes_points for statement in changes):
        raise InvalidInput(
            "this query has no dry run over HTTP",
            value=form.parameters["dry_run"],
            rule="dry_run is for DELETE, DROP SERIES and DROP MEASUREMENT",
            remedy="for statements about metadata, use --dry-run on the command line: `etcdmeta query --help`",
        )


def _as_influxdb(handler: Handler, audience: Audience) -> Handler:
    """Adds InfluxDB's headers to a handler's responses, and encodes its errors and the port's refusals."""

    async def respond(request: web.Request) -> web.StreamResponse:
        try:
            response = await handler(request)
        except EtcdMetaError as error:
            if has_begun_response(request):
                raise
            return _encode_error(request, error)
        if not response.prepared:
            response.headers.update(_HEADERS)
        return response

    return RouteRule(audience, _encode_error).apply(respond)


def _encode_error(request: web.Request, error: EtcdMetaError) -> web.Response:
    """Uses the format that the request asks for."""
    message, is_csv, pretty = str(error), wants_csv(request), request.query.get("pretty") == "true"
    text = format_csv([message]) if is_csv else format_json({"error": message}, pretty=pretty)
    response = error_response(error)
    # After any other status of 4xx, Telegraf discards its batch.
    if isinstance(error, LimitReached):
        response.set_status(HTTPStatus.SERVICE_UNAVAILABLE)
    elif isinstance(error, MessageTooLarge) and request.path in (WRITE_PATH, WRITE_V2_PATH):
        response.set_status(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
    response.body = text.encode(errors="replace")
    response.headers.update(_HEADERS)
    response.headers["Content-Type"] = "text/csv" if is_csv else "application/json"
    response.headers[ERROR_HEADER] = format_error_header(message)
    return response
