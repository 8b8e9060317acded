"""What the reference database offers its clients.

POST /write?db=&rp=&precision=&min_copies=     takes line protocol
GET  /read?db=&rp=&start=&end=                 returns line protocol
"""

import asyncio
import time

from aiohttp import web

from etcdmeta.errors import InvalidInput
from etcdmeta.node import DatabaseNode, DataPoint
from etcdmeta.node.server import get_time_range
from etcdmeta.reference.bodies import decompress
from etcdmeta.reference.line_protocol import format_line, parse


def make_routes(node: DatabaseNode) -> list[web.RouteDef]:
    async def write(request: web.Request) -> web.Response:
        body = decompress(await request.read(), request.headers.get("Content-Encoding", ""))
        lines = parse(body, request.query.get("precision") or "ns", time.time_ns())
        points = await asyncio.to_thread(lambda: [DataPoint(p.time, p.measurement, p.tags, p.fields) for p in lines])
        copies = int(request.query.get("min_copies") or 1)
        await node.write_async(get_database(request), points, policy=request.query.get("rp", ""), min_copies=copies)
        return web.Response(status=204)

    async def read(request: web.Request) -> web.Response:
        points: dict[tuple[int, str], dict[str, str]] = {}
        policy = request.query.get("rp", "")
        async for row in node.read_async(get_database(request), *get_time_range(request), policy=policy):
            points.setdefault((row.time, row.series), {})[row.field] = row.value
        return web.Response(text="".join(format_line(series, fields, at) for (at, series), fields in points.items()))

    return [web.post("/write", write), web.get("/read", read), web.route("*", "/query", refuse_query)]


async def refuse_query(_: web.Request) -> web.Response:
    raise InvalidInput("the reference node has no SELECT or other queries", remedy="use its /read?db=NAME")


def get_database(request: web.Request) -> str:
    if not request.query.get("db"):
        raise InvalidInput("database is required", remedy="add ?db=NAME")
    return request.query["db"]
