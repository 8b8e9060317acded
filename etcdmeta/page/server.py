"""Serves the status page, its documents and its server-sent events, on the agent's event loop.

The loop only sends finished bytes. Threads make the documents, once for all viewers, and only while there is a viewer.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import suppress
from importlib import resources

from aiohttp import web

from etcdmeta.agent import Agent
from etcdmeta.agent.http.audiences import RouteRule, open_to
from etcdmeta.agent.http.auth import Authenticator
from etcdmeta.agent.http.cluster_state import explain_old_data
from etcdmeta.agent.http.refusal_page import adapt_to_browser
from etcdmeta.agent.http.server import Handler, error_response
from etcdmeta.errors import EtcdMetaError, TooManyRequests
from etcdmeta.page.documents import (
    Document,
    OperationsReader,
    read_disks,
    read_explanation,
    read_history,
    read_job_troubles,
    read_map,
    read_members,
    read_sizes,
    read_state,
)
from etcdmeta.report.cluster_health import MAX_CACHE_AGE_SECONDS
from etcdmeta.report.parse import parse_id
from etcdmeta.report.verdicts import Trouble
from etcdmeta.threads import run_in_thread
from etcdmeta.throttle import Throttle
from etcdmeta.version import __version__

MAX_STREAMS = 64
"""Each viewer costs work at each change, and the port's connections are meant for collectors and monitoring."""
PING_SECONDS = 2.0
"""Interval of the event ``ping``, and of the check that the viewer is still allowed to see the events."""
REFRESH_SECONDS = 10.0
"""The state is evaluated this often even without a change, because a copy stalls and data ages without one."""
_OUTAGE_WAIT_SECONDS = 1.0
MEMBERS_SECONDS = 5.0
SEND_TIMEOUT_SECONDS = 30.0
_SIZE_EVENTS = ("nodes", "databases", "largest")
_STATE_EVENTS = ("summary", *_SIZE_EVENTS, "copies", "map", "plans")  # a viewer that has the last one has all
_POLL_SECONDS = 0.2
_MIN_REST_SECONDS = 0.5  # longer than the above, so that streams see a result before the next reading replaces it

_HEADERS = {
    # With Trusted Types, the browser refuses to parse any string as HTML.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}
_FILES = {"page.css": "text/css", "page.js": "text/javascript", "map.js": "text/javascript"}


def page_routes(agent: Agent, authenticator: Authenticator) -> list[web.RouteDef]:
    """The routes of the status page, for the argument ``routes`` of `Agent`."""
    api = _Api(agent, authenticator)
    for_admins, for_everybody = open_to("admins"), open_to("everybody")

    def refuse_visitor(request: web.Request, error: EtcdMetaError) -> web.Response:
        # The visitor has not signed in, and so does not learn the addresses of etcd.
        return adapt_to_browser(request, error_response(error), error, {"cluster": agent.config.cluster})

    return [
        web.get("/", RouteRule("admins", refuse_visitor).apply(_file("index.html", "text/html"))),
        *(web.get(f"/page/{name}", for_everybody(_file(name, kind))) for name, kind in _FILES.items()),
        web.get(f"/api/v1/{{name:{'|'.join([*_STATE_EVENTS, *api.slow_readings])}}}", for_admins(api.send_document)),
        web.get("/api/v1/shards/{id}", for_admins(api.send_explanation)),
        web.get("/api/v1/events", for_admins(api.send_events), allow_head=False),
    ]


class _SharedReading:
    """Reads documents in a thread, and gives the same result to all callers until ``version`` returns another value.

    After each reading it rests as ``throttle`` says, whatever changes. This limits what viewers cost the machine of a
    database node.
    """

    def __init__(
        self, read: Callable[[], dict[str, Document]], version: Callable[[], object], throttle: Throttle
    ) -> None:
        self._read = read
        self._version = version
        self._throttle = throttle
        self._task: asyncio.Task[dict[str, Document] | EtcdMetaError] | None = None
        self._read_version: object = None
        self._rest_until = 0.0

    def current(self) -> asyncio.Task[dict[str, Document] | EtcdMetaError]:
        """The latest reading, which may still be running. Callers must not cancel it."""
        version = self._version()
        is_due = version != self._read_version and time.monotonic() >= self._rest_until
        if self._task is None or (is_due and self._task.done()):
            self._read_version = version
            self._task = asyncio.create_task(self._run())
        return self._task

    def finished(self) -> dict[str, Document] | EtcdMetaError:
        """The result of the `current` reading. It is empty while that runs."""
        task = self.current()
        return task.result() if task.done() else {}

    async def _run(self) -> dict[str, Document] | EtcdMetaError:
        self._throttle.begin_work()
        try:
            documents = await run_in_thread(self._read)
        except EtcdMetaError as error:
            self._read_version, self._rest_until = None, time.monotonic() + REFRESH_SECONDS
            return error
        self._rest_until = time.monotonic() + self._throttle.end_work()
        return documents


def _make_throttle(rest_per_work: float, longest: float = 30.0) -> Throttle:
    """The rest has a limit, because a reading also takes long if the machine was frozen."""
    return Throttle(rest_per_work, shortest=_MIN_REST_SECONDS, longest=longest)


class _Api:
    """The handlers below ``/api/v1/``."""

    def __init__(self, agent: Agent, authenticator: Authenticator) -> None:
        self._agent = agent
        self._authenticator = authenticator
        self._etcd_troubles: list[Trouble] = []
        self._etcd_read_at = 0.0
        self._state = _SharedReading(
            lambda: read_state(agent.store, self._flags(), self._etcd_troubles),
            lambda: (self._state_version(), self._etcd_troubles),
            _make_throttle(4),
        )
        self._map = _SharedReading(lambda: read_map(agent.store), self._state_version, _make_throttle(4))
        self._sizes = _SharedReading(lambda: read_sizes(agent.store), self._state_version, _make_throttle(4))
        # The history and each explanation can read the whole ledger from etcd.
        history = _SharedReading(lambda: read_history(agent.store), self._history_version, _make_throttle(19))
        reader = OperationsReader()
        operations = _SharedReading(lambda: reader.read(agent.store), self._history_version, _make_throttle(19))
        self._members = _SharedReading(
            self._read_members, lambda: time.monotonic() // MEMBERS_SECONDS, _make_throttle(1)
        )
        # This plans a rebalance while a disk is above the high watermark.
        disks = _SharedReading(
            lambda: read_disks(agent.store, self._flags()),
            self._state_version,
            _make_throttle(19, longest=600.0),
        )
        self.slow_readings = {"history": history, "operations": operations, "members": self._members, "disks": disks}
        """The readings that no other document waits for, by the name of their document."""
        self._explaining = asyncio.Lock()
        self._streams = 0

    def _read_members(self) -> dict[str, Document]:
        """Also keeps what is wrong with them and with the jobs, for the summary, which must not wait for etcd."""
        are_agents = self._agent.client_endpoints.startswith(("agent://", "agents://"))
        documents, of_members = read_members(self._agent.store, are_agents=are_agents)
        self._etcd_troubles = [*of_members, *read_job_troubles(self._agent.store)]
        self._etcd_read_at = time.monotonic()
        return documents

    def _flags(self) -> dict[str, str]:
        return {"endpoints": self._agent.client_endpoints, "cluster": self._agent.config.cluster}

    def _state_version(self) -> object:
        store = self._agent.store
        return store.snapshot().position, store.freshness().state, time.monotonic() // REFRESH_SECONDS

    def _history_version(self) -> object:
        snapshot = self._agent.store.snapshot()
        return snapshot.position.epoch, snapshot.generation

    async def send_document(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        readings = {"map": self._map, **self.slow_readings}
        readings |= dict.fromkeys(_SIZE_EVENTS, self._sizes)
        if name == "summary":
            await self._refresh_etcd_troubles()
        elif name != "members" and request.query.get("consistent") != "false":  # these two have a verdict
            freshness = self._agent.store.freshness()
            if freshness.state != "live":
                return error_response(explain_old_data(freshness.problem))
        result = await asyncio.shield(readings.get(name, self._state).current())
        if isinstance(result, EtcdMetaError):
            return error_response(result)
        return _response(result[name].body)

    async def _refresh_etcd_troubles(self) -> None:
        """Otherwise the summary could say ok while etcd is full. For an etcd that is away, it waits only briefly."""
        timeout = None if self._agent.store.freshness().problem is None else _OUTAGE_WAIT_SECONDS
        done, _ = await asyncio.wait([self._members.current()], timeout=timeout)
        if not done and time.monotonic() - self._etcd_read_at > MAX_CACHE_AGE_SECONDS:
            self._etcd_troubles = []

    async def send_explanation(self, request: web.Request) -> web.Response:
        shard_id = parse_id(request.match_info["id"], "shard")
        async with self._explaining:
            if request.transport is None:  # the client has left while it waited
                raise web.HTTPRequestTimeout
            document = await run_in_thread(read_explanation, self._agent.store, shard_id, self._flags())
        return _response(document.body)

    async def send_events(self, request: web.Request) -> web.StreamResponse:
        if self._streams >= MAX_STREAMS:
            raise TooManyRequests(
                f"this agent already has {MAX_STREAMS} viewers", remedy="close a page, or use another agent"
            )
        # X-Accel-Buffering keeps nginx from holding events back.
        response = web.StreamResponse(headers={**_HEADERS, "X-Accel-Buffering": "no"})
        response.content_type = "text/event-stream"
        response.force_close()
        self._streams += 1
        try:
            with suppress(ConnectionError):  # the viewer has left
                await response.prepare(request)
                async for name, data in self._events(request):
                    async with asyncio.timeout(SEND_TIMEOUT_SECONDS):
                        await response.write(b"event: %b\ndata: %b\n\n" % (name.encode(), data))
        except TimeoutError:
            if request.transport is not None:
                request.transport.abort()  # closing would wait until the viewer has read everything
        finally:
            self._streams -= 1
        return response

    async def _events(self, request: web.Request) -> AsyncIterator[tuple[str, bytes]]:
        """Yields each document, and again whenever it has changed. A slow viewer skips versions; nothing is queued."""
        sent: dict[str, Document] = {}
        next_ping = 0.0
        try:
            while request.transport is not None:
                if time.monotonic() >= next_ping:
                    await self._authenticator.authenticate(request, admin=True)
                    next_ping = time.monotonic() + PING_SECONDS
                    yield "ping", json.dumps({"version": __version__}).encode()
                for name, document in self._finished_documents(sent).items():
                    if sent.get(name) != document:
                        sent[name] = document
                        yield name, document.body
                await asyncio.sleep(_POLL_SECONDS)
        except EtcdMetaError as error:
            yield "end", _error_document(error).body

    def _finished_documents(self, sent: Collection[str]) -> dict[str, Document]:
        """Does not wait, so that the state is shown while the history waits for an etcd that does not answer."""
        parts: dict[str, Document] = {}
        for reading in (self._state, self._sizes, self._map):
            result = reading.finished()
            if isinstance(result, EtcdMetaError):
                raise result
            parts |= result
        # A new viewer gets all parts together. Later, no reading waits for another one.
        has_all = {*parts, *sent}.issuperset(_STATE_EVENTS)
        state = {name: parts[name] for name in _STATE_EVENTS if name in parts} if has_all else {}
        for name, reading in self.slow_readings.items():
            result = reading.finished()
            state |= {name: _error_document(result)} if isinstance(result, EtcdMetaError) else result
        return state


def _error_document(error: EtcdMetaError) -> Document:
    return Document(json.dumps({"error": error.message}).encode(), hash(error.message))


def _file(name: str, content_type: str) -> Handler:
    body = resources.files(__package__).joinpath(name).read_bytes()

    async def respond(_: web.Request) -> web.Response:
        return _response(body, content_type)

    return respond


def _response(body: bytes, content_type: str = "application/json") -> web.Response:
    return web.Response(body=body, content_type=content_type, charset="utf-8", headers=_HEADERS)
