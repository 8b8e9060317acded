"""``etcdmeta.reference.node`` of release 0.2.0: a database node that is built from the router and the gate.

`etcdmeta.node.DatabaseNode` has replaced it. Both speak the same wire, so they can share a cluster.
"""

import json
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress

from aiohttp import ClientError, ClientResponse, ClientSession, ClientTimeout, TCPConnector, web
from aiohttp.typedefs import Handler

from etcdmeta import AsyncMetaStore, errors
from etcdmeta._compat.reference_parts import MAX_ROWS_BYTES, Point, collect_batches, decompress, format_line, parse_rows
from etcdmeta._compat.reference_storage import Row
from etcdmeta.agent.resolver import Resolver
from etcdmeta.copies.copying import CopyJob, ShardTransfer
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.reference.bodies import MAX_WRITE_BYTES
from etcdmeta.reference.line_protocol import parse
from etcdmeta.reference.storage import Storage
from etcdmeta.replication import Admission, AsyncRouter, Destination, Gate, ShardRead, remote_error
from etcdmeta.threads import Threads

SILENCE = ClientTimeout(sock_connect=5, sock_read=15)
_threads = Threads("reference", 8)


class Node:
    """The HTTP handlers. etcdmeta decides where points go; this class only carries and stores them."""

    def __init__(self, store: AsyncMetaStore, gate: Gate, storage: Storage, peers: ClientSession) -> None:
        self.router = AsyncRouter(store, self.send, local_node=gate.node_id)
        self.gate = gate
        self.storage = storage
        self.peers = peers

    def application(self) -> web.Application:
        application = web.Application(
            middlewares=[report_errors], client_max_size=MAX_WRITE_BYTES, handler_args={"auto_decompress": False}
        )
        application.router.add_post("/write", self.write)
        application.router.add_get("/read", self.read)
        application.router.add_route("*", "/query", refuse_query)
        application.router.add_post("/shard/write", self.write_shard)
        application.router.add_get("/shard/read", self.read_shard)
        application.router.add_get("/shard/export", self.export_shard)
        return application

    # --- As a router

    async def write(self, request: web.Request) -> web.Response:
        body = decompress(await request.read(), request.headers.get("Content-Encoding", ""))
        lines = parse(body, request.query.get("precision") or "ns", time.time_ns())
        batches = await _threads.run(collect_batches, lines)
        failures: list[tuple[Sequence[Point], errors.EtcdMetaError]] = []
        for done, batch in enumerate(batches, 1):
            try:
                await self.router.write(*get_policy(request), batch, min_copies=get_number(request, "min_copies", 1))
            except errors.NotAcknowledged as error:
                failures += error.failures
                if error.is_retryable:  # the client repeats the whole request
                    failures += [(rest, error) for rest in batches[done:]]
                    break
        if failures:
            raise errors.NotAcknowledged.from_failures(failures, sum(map(len, batches)))
        return web.Response(status=204)

    async def send(self, to: Destination, points: list[Point]) -> None:
        rows = [(p.time, p.series, field, p.received, value) for p in points for field, value in p.fields.items()]
        async with self.peers.post(f"http://{to.host}/shard/write?ticket={to.ticket}", json=rows) as response:
            await check(response)

    async def read(self, request: web.Request) -> web.Response:
        start, end = get_number(request, "start", MIN_TIME), get_number(request, "end", MAX_TIME)
        shards = await self.router.shards_between(*get_policy(request), start, end)
        rows = [row for shard in shards for row in await self.ask_owners(shard, start, end)]
        points: dict[tuple[int, str], dict[str, str]] = {}
        for at, series, field, _, value in sorted(rows):  # a point can be in two groups: the latest value wins
            points.setdefault((at, series), {})[field] = value
        return web.Response(text="".join(format_line(series, fields, at) for (at, series), fields in points.items()))

    async def ask_owners(self, shard: ShardRead, start: int, end: int) -> list[Row]:
        problems = []
        for owner in shard.owners:
            url = f"http://{owner.host}/shard/read?ticket={owner.ticket}&start={start}&end={end}"
            try:
                return [row async for page in download(self.peers, url) for row in json.loads(page)]
            except (errors.EtcdMetaError, ClientError, OSError, EOFError) as error:
                problems.append(f"node {owner.node_id}: {error}")
        raise errors.ShardUnavailable(f"cannot read shard {shard.shard.id}: {'; '.join(problems)}")

    # --- As an owner. Storage is touched only inside the gate.

    async def write_shard(self, request: web.Request) -> web.Response:
        rows = parse_rows(await request.clone(client_max_size=MAX_ROWS_BYTES).read())
        async with self.gate.admit(request.query.get("ticket", "")) as shard_id:
            await _threads.run(self.storage.merge, shard_id, rows)  # type: ignore[arg-type]
        return web.Response(status=204)

    async def read_shard(self, request: web.Request) -> web.StreamResponse:
        return await self.stream(request, self.gate.read(request.query.get("ticket", "")))

    async def export_shard(self, request: web.Request) -> web.StreamResponse:
        return await self.stream(request, self.gate.export(request.query.get("ticket", "")))

    async def stream(self, request: web.Request, admission: Admission) -> web.StreamResponse:
        start, end = get_number(request, "start", MIN_TIME), get_number(request, "end", MAX_TIME)
        async with admission as shard_id:
            response, pages = web.StreamResponse(), self.storage.pages(shard_id, start, end)  # type: ignore[attr-defined]
            with suppress(ConnectionError):  # the receiver has gone
                await response.prepare(request)
                while rows := await _threads.run(lambda: next(pages, None)):
                    await response.write(encode_page(json.dumps(rows).encode()))
                await response.write(encode_page(b""))
        return response


class Transfer(ShardTransfer):
    """Fetches a shard, for a move or to catch up."""

    def __init__(self, storage: Storage) -> None:
        self.storage = storage

    async def copy(self, job: CopyJob) -> None:
        done = 0
        connector = TCPConnector(resolver=Resolver())
        async with ClientSession(connector=connector) as session:  # its own, because copies run in another event loop
            async for page in download(session, f"http://{job.source.host}/shard/export?ticket={job.ticket}"):
                # Merge, never replace: routers already write to this node.
                await _threads.run(self.storage.merge, job.shard.id, json.loads(page))
                done += len(page)
                await job.report(done, None)

    async def drop(self, shard_id: int) -> None:
        self.storage.drop(shard_id)

    async def shards(self) -> list[int]:
        return self.storage.shards()


# --- HTTP


def encode_page(page: bytes) -> bytes:
    """Each page follows its length. An empty one ends the stream, so that a part is never taken for the whole."""
    return len(page).to_bytes(8) + page


async def download(session: ClientSession, url: str) -> AsyncIterator[bytes]:
    async with session.get(url, timeout=SILENCE) as response:
        await check(response)
        while length := int.from_bytes(await response.content.readexactly(8)):
            yield await response.content.readexactly(length)


async def check(response: ClientResponse) -> None:
    """Raises what the other node raised, so that the router can tell a refusal from a failure."""
    if response.status not in (200, 204):
        raise remote_error(response.headers.get("X-Reason", ""), await response.text())


@web.middleware
async def report_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """InfluxDB's clients repeat a write after a status of 5xx, and discard it after 4xx."""
    try:
        return await handler(request)
    except errors.EtcdMetaError as error:
        cause = error.failures[0][1] if isinstance(error, errors.NotAcknowledged) and not error.is_retryable else error
        status = 400 if isinstance(cause, errors.InvalidInput) else 404 if isinstance(cause, errors.NotFound) else 503
        return web.json_response({"error": str(error)}, status=status, headers={"X-Reason": error.reason})


async def refuse_query(_: web.Request) -> web.Response:
    raise errors.InvalidInput("the reference node has no SELECT or other queries", remedy="use its /read?db=NAME")


def get_policy(request: web.Request) -> tuple[str, str]:
    if not request.query.get("db"):
        raise errors.InvalidInput("database is required", remedy="add ?db=NAME")
    return request.query["db"], request.query.get("rp", "")


def get_number(request: web.Request, name: str, default: int) -> int:
    text = request.query.get(name) or default
    try:
        return max(MIN_TIME, min(int(text), MAX_TIME))
    except ValueError:
        rule = "an integer; times are nanoseconds since 1970"
        raise errors.InvalidInput(f"invalid value for {name}: {text!r}", value=text, rule=rule) from None
