"""Both ends of the requests for entries. Their paths are their own, so a node with rows never takes them for rows."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from functools import partial

from aiohttp import ClientResponse, StreamReader, web

from etcdmeta.dataplane.query_limits import DEFAULT_QUERY_TIMEOUT_SECONDS, MAX_REQUEST_BYTES, check_answer_size
from etcdmeta.dataplane.streams import WORKING
from etcdmeta.dataplane.wire import handling
from etcdmeta.dataplane.wire.answers import join_answer, owner_error, raise_if_failure, split_answer
from etcdmeta.dataplane.wire.client import OnProgress, PeerClient, await_result, receive_stream, relay, write_own
from etcdmeta.dataplane.wire.encoding import NODE_HEADER, receive_page
from etcdmeta.errors import ShardUnavailable
from etcdmeta.replication import Destination
from etcdmeta.shard_server.engine import Entry
from etcdmeta.shard_server.entry_format import decode_entries, encode_entries
from etcdmeta.shard_server.owner import Answering, GuardedEngine, Question

WRITE_PATH = "/shard/write-entries"
QUERY_PATH = "/shard/query-entries"
EXPORT_PATH = "/shard/export-entries"
_PART = b"P"
"""The first byte of each page of an export. Without it, a part could look like an error, or like the end."""


def make_routes(wait_for_owner: Callable[[], Awaitable[GuardedEngine]]) -> list[web.RouteDef]:
    async def write(request: web.Request) -> web.StreamResponse:
        return await handling.receive_write(request, (await wait_for_owner()).writes, decode_entries)

    async def query(request: web.Request) -> web.StreamResponse:
        question = Question(await handling.read_body(request, MAX_REQUEST_BYTES), *handling.get_time_range(request))
        answering = (await wait_for_owner()).query(handling.get_ticket(request), question)
        return await handling.stream_answer(
            request, answering, lambda answer: split_answer([answer]), DEFAULT_QUERY_TIMEOUT_SECONDS
        )

    async def export(request: web.Request) -> web.StreamResponse:
        parts = (await wait_for_owner()).export(handling.get_ticket(request))
        return await handling.stream_parts(request, parts, lambda part: _PART + part)

    return [web.post(WRITE_PATH, write), web.post(QUERY_PATH, query), web.get(EXPORT_PATH, export, allow_head=False)]


class EntryPeers:
    """Reaches other nodes over the wire, and this node directly. The methods raise what `owner_error` returns."""

    def __init__(self, own: GuardedEngine, client: PeerClient) -> None:
        self._own = own
        self._client = client

    async def write(self, to: Destination, entries: Sequence[Entry], on_progress: OnProgress) -> None:
        """Returns when the entries are durable on that owner. It has no timeout: the router must cancel it."""
        if to.node_id == self._own.node_id:
            await write_own(self._own.writes, to, entries, on_progress)
            return
        body, check = encode_entries(entries), partial(_require_same_kind, to)
        async with self._client.send(
            "POST", to, WRITE_PATH, body=body, is_write=True, on_progress=on_progress, check_answer=check
        ) as response:
            await await_result(to, response, on_progress)

    def query(self, owner: Destination, question: Question) -> Answering:
        if owner.node_id == self._own.node_id:
            return relay(self._own.query(owner.ticket, question), owner_error)
        times, check = f"&start={question.start}&end={question.end}", partial(_require_same_kind, owner)
        request = self._client.send("POST", owner, QUERY_PATH, query=times, body=question.request, check_answer=check)
        return receive_stream(owner, request, _receive_answer)

    def export(self, source: Destination) -> AsyncGenerator[bytes, None]:
        request = self._client.send("GET", source, EXPORT_PATH, check_answer=partial(_require_same_kind, source))
        return receive_stream(source, request, _receive_parts)


async def _require_same_kind(to: Destination, response: ClientResponse) -> None:
    """A port names its node only on the paths that it has for nodes. On others, any route may say that all is well."""
    if response.ok and NODE_HEADER not in response.headers:
        raise ShardUnavailable(f"{to.host} does not keep entries", remedy="run the same kind of node on all hosts")


async def _receive_answer(stream: StreamReader) -> Answering:
    async with aclosing(join_answer(stream, check_answer_size)) as steps:
        async for step in steps:
            yield step if step is WORKING else bytes(step)


async def _receive_parts(stream: StreamReader) -> AsyncGenerator[bytes, None]:
    while page := await receive_page(stream):
        raise_if_failure(page)
        yield page.removeprefix(_PART)
