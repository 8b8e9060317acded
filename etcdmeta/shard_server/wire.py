"""Both ends of the requests for entries. Their paths are their own, so a node with rows never takes them for rows."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing

from aiohttp import ClientResponse, StreamReader, web

from etcdmeta.agent.http.audiences import open_to
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.dataplane.query_limits import MAX_REQUEST_BYTES, check_answer_size
from etcdmeta.dataplane.streams import WORKING
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.dataplane.wire import port
from etcdmeta.dataplane.wire.client import (
    OnProgress,
    PeerClient,
    SentRequest,
    await_result,
    receive_stream,
    relay,
    write_own,
)
from etcdmeta.dataplane.wire.encoding import (
    PROBE_PATH,
    join_answer,
    owner_error,
    raise_if_failure,
    receive_page,
    split_answer,
)
from etcdmeta.errors import InvalidInput, ShardUnavailable
from etcdmeta.replication import Destination
from etcdmeta.replication.sends import check_positive
from etcdmeta.shard_server.engine import Entry
from etcdmeta.shard_server.entries import MAX_BODY_BYTES, decode_entries, encode_entries
from etcdmeta.shard_server.owner import Answering, GuardedEngine, Question

WRITE_PATH = "/shard/write-entries"
QUERY_PATH = "/shard/query-entries"
EXPORT_PATH = "/shard/export-entries"
_ENTRIES_HEADER = "X-Entries"
"""Each answer of the port has it. At a node of another kind, a route of its author may answer any path."""
_BYTES = "application/octet-stream"
_FROM_ENGINE = b"P"
"""Comes before a part or an answer. Without it, these could look like an error, like the end, or like no answer."""
_ONE_KIND = "all nodes of a cluster must be of one kind"
_SEPARATE_KINDS = "give each kind of node a cluster of its own"


class EntryPort(port.NodePort[GuardedEngine]):
    """A `NodePort` with the endpoints for entries. It explains its refusal of any other request."""

    def __init__(
        self,
        wait_for_owner: Callable[[], Awaitable[GuardedEngine]],
        certificates: ServerCertificates | None,
        admit: port.Admit,
        times: DataPlaneTimes,
    ) -> None:
        self._times = times
        super().__init__(wait_for_owner, [web.route("*", "/{path:.*}", _refuse_other_kind)], certificates, admit)

    def _list_node_routes(self) -> list[web.RouteDef]:
        return [
            web.post(WRITE_PATH, self._write),
            web.post(QUERY_PATH, self._query),
            web.get(EXPORT_PATH, self._export, allow_head=False),
            web.get(PROBE_PATH, _refuse_other_kind, allow_head=False),
        ]

    async def _announce_abilities(self, request: web.Request, response: web.StreamResponse) -> None:
        response.headers[_ENTRIES_HEADER] = "1"
        await super()._announce_abilities(request, response)

    async def _write(self, request: web.Request) -> web.StreamResponse:
        writes = (await self._wait_for_shards()).writes
        return await port.receive_write(request, writes, decode_entries, MAX_BODY_BYTES)

    async def _query(self, request: web.Request) -> web.StreamResponse:
        timeout = _get_timeout(request)
        question = Question(*port.get_time_range(request), await port.read_body(request, MAX_REQUEST_BYTES))
        answering = (await self._wait_for_shards()).query(port.get_ticket(request), question)
        return await port.stream_answer(request, answering, _encode_answer, timeout)

    async def _export(self, request: web.Request) -> web.StreamResponse:
        parts = (await self._wait_for_shards()).export(port.get_ticket(request))
        # An open export can keep the engine from freeing space, so a frozen receiver must not hold it for ever.
        return await port.stream_parts(request, parts, lambda part: _FROM_ENGINE + part, self._times.stall)


@open_to("everybody")
async def _refuse_other_kind(_request: web.Request) -> web.StreamResponse:
    raise InvalidInput(
        "this is a ShardServer, whose port is only for other ShardServers", rule=_ONE_KIND, remedy=_SEPARATE_KINDS
    )


def _get_timeout(request: web.Request) -> float:
    text = request.query.get("timeout", "")
    try:
        return check_positive("timeout", float(text))
    except ValueError:
        raise InvalidInput(f"invalid value for timeout: {text!r}", value=text, rule="it is seconds above 0") from None


def _encode_answer(found: list[bytes]) -> Iterable[bytes]:
    return split_answer([_FROM_ENGINE, *found] if found else [])


class EntryPeers(PeerClient):
    """Reaches other nodes over the wire, and this node directly. The methods raise what `owner_error` returns."""

    WRITING_PATHS = (WRITE_PATH,)

    def __init__(self, own: GuardedEngine, certificates: ServerCertificates | None, token: str = "") -> None:
        super().__init__(certificates, token)
        self._own = own

    async def write(self, to: Destination, entries: Sequence[Entry], on_progress: OnProgress) -> None:
        """Returns when the entries are durable on that owner. It has no timeout: the router must cancel it."""
        if to.node_id == self._own.node_id:
            await write_own(self._own.writes, to, entries, on_progress)
            return
        body = encode_entries(entries)
        async with self.request("POST", to, WRITE_PATH, body=body, body_type=_BYTES, on_progress=on_progress) as answer:
            await await_result(to, answer, on_progress)

    def query(self, owner: Destination, question: Question, timeout: float) -> Answering:
        """After ``timeout``, another node ends the query even if this one is frozen."""
        if owner.node_id == self._own.node_id:
            return relay(self._own.query(owner.ticket, question), owner_error)
        parameters = f"&start={question.start:d}&end={question.end:d}&timeout={timeout:.9f}"
        request = self.request("POST", owner, QUERY_PATH, query=parameters, body=question.request, body_type=_BYTES)
        return receive_stream(owner, request, _receive_answer)

    def export(self, source: Destination) -> AsyncGenerator[bytes, None]:
        """Ends without an error only after the source's last part. It fails if the source is silent for 15 s."""
        return receive_stream(source, self.request("GET", source, EXPORT_PATH), _receive_parts)

    def _note_answer(self, node_id: int, response: ClientResponse) -> str:
        """A node of another kind counts as unreachable, so the screens name it before any request has failed."""
        if _ENTRIES_HEADER not in response.headers:
            return "it is not a ShardServer"
        return super()._note_answer(node_id, response)

    async def _check_answer(self, sent: SentRequest, response: ClientResponse) -> None:
        if _ENTRIES_HEADER not in response.headers:
            host = sent.to.host
            raise ShardUnavailable(
                f"{host} is another kind of node, and not a ShardServer",
                value=host,
                rule=_ONE_KIND,
                remedy=_SEPARATE_KINDS,
            )


async def _receive_answer(stream: StreamReader) -> Answering:
    async with aclosing(join_answer(stream, lambda size: check_answer_size(size - len(_FROM_ENGINE)))) as steps:
        async for step in steps:
            if step is WORKING:
                yield step
            else:
                yield [bytes(memoryview(step)[len(_FROM_ENGINE) :])] if step else []


async def _receive_parts(stream: StreamReader) -> AsyncGenerator[bytes, None]:
    while page := await receive_page(stream):
        raise_if_failure(page)
        yield page.removeprefix(_FROM_ENGINE)
