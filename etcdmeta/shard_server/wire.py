"""Both ends of the requests for entries. Their paths are their own, so a node with rows never takes them for rows."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing

from aiohttp import ClientResponse, StreamReader, web

from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.dataplane.query_limits import DEFAULT_QUERY_TIMEOUT_SECONDS, MAX_REQUEST_BYTES, check_answer_size
from etcdmeta.dataplane.streams import WORKING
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
    NODE_HEADER,
    PROBE_PATH,
    join_answer,
    owner_error,
    raise_if_failure,
    receive_page,
    split_answer,
)
from etcdmeta.errors import InvalidInput, ShardUnavailable
from etcdmeta.replication import Destination
from etcdmeta.shard_server.engine import Entry
from etcdmeta.shard_server.entry_format import decode_entries, encode_entries
from etcdmeta.shard_server.owner import Answering, GuardedEngine, Question

WRITE_PATH = "/shard/write-entries"
QUERY_PATH = "/shard/query-entries"
EXPORT_PATH = "/shard/export-entries"
_BYTES = "application/octet-stream"
_PART = b"P"
"""The first byte of each page of an export. Without it, a part could look like an error, or like the end."""


class EntryPort(port.NodePort[GuardedEngine]):
    """A `NodePort` with the endpoints for entries."""

    def _list_node_routes(self) -> list[web.RouteDef]:
        return [
            web.post(WRITE_PATH, self._write),
            web.post(QUERY_PATH, self._query),
            web.get(EXPORT_PATH, self._export, allow_head=False),
            web.get(PROBE_PATH, _refuse_probe, allow_head=False),
        ]

    async def _write(self, request: web.Request) -> web.StreamResponse:
        return await port.receive_write(request, (await self._wait_for_shards()).writes, decode_entries)

    async def _query(self, request: web.Request) -> web.StreamResponse:
        question = Question(await port.read_body(request, MAX_REQUEST_BYTES), *port.get_time_range(request))
        answering = (await self._wait_for_shards()).query(port.get_ticket(request), question)
        return await port.stream_answer(
            request, answering, lambda answer: split_answer([answer]), DEFAULT_QUERY_TIMEOUT_SECONDS
        )

    async def _export(self, request: web.Request) -> web.StreamResponse:
        parts = (await self._wait_for_shards()).export(port.get_ticket(request))
        return await port.stream_parts(request, parts, lambda part: _PART + part)


async def _refuse_probe(request: web.Request) -> web.StreamResponse:
    raise InvalidInput(
        f"this kind of node does not serve {request.path}",
        value=request.path,
        rule="all nodes of a cluster keep the same kind of data",
        remedy="give each kind of node a cluster of its own, with --cluster",
    )


class EntryPeers(PeerClient):
    """Reaches other nodes over the wire, and this node directly. The methods raise what `owner_error` returns."""

    WRITING_PATHS = (WRITE_PATH,)

    def __init__(self, own: GuardedEngine, certificates: ServerCertificates | None) -> None:
        super().__init__(certificates)
        self._own = own

    async def write(self, to: Destination, entries: Sequence[Entry], on_progress: OnProgress) -> None:
        """Returns when the entries are durable on that owner. It has no timeout: the router must cancel it."""
        if to.node_id == self._own.node_id:
            await write_own(self._own.writes, to, entries, on_progress)
            return
        body = encode_entries(entries)
        async with self.request("POST", to, WRITE_PATH, body=body, body_type=_BYTES, on_progress=on_progress) as answer:
            await await_result(to, answer, on_progress)

    def query(self, owner: Destination, question: Question) -> Answering:
        if owner.node_id == self._own.node_id:
            return relay(self._own.query(owner.ticket, question), owner_error)
        times = f"&start={question.start:d}&end={question.end:d}"
        request = self.request("POST", owner, QUERY_PATH, query=times, body=question.request, body_type=_BYTES)
        return receive_stream(owner, request, _receive_answer)

    def export(self, source: Destination) -> AsyncGenerator[bytes, None]:
        return receive_stream(source, self.request("GET", source, EXPORT_PATH), _receive_parts)

    async def _check_answer(self, sent: SentRequest, response: ClientResponse) -> None:
        # A port names its node only on the paths that it has for nodes.
        if response.ok and NODE_HEADER not in response.headers:
            remedy = "run the same kind of node on all hosts"
            raise ShardUnavailable(f"{sent.to.host} does not keep entries", remedy=remedy)


async def _receive_answer(stream: StreamReader) -> Answering:
    async with aclosing(join_answer(stream, check_answer_size)) as steps:
        async for step in steps:
            yield step if step is WORKING else bytes(step)


async def _receive_parts(stream: StreamReader) -> AsyncGenerator[bytes, None]:
    while page := await receive_page(stream):
        raise_if_failure(page)
        yield page.removeprefix(_PART)
