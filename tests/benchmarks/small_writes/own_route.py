"""A node with a builder's route, which parses its points itself and calls `write_async`.

The parser knows only what the fleet sends: no escapes, no strings, and a time in each line.
"""

from functools import partial
from http import HTTPStatus

from aiohttp import web

from etcdmeta.node import DatabaseNode, DataPoint
from etcdmeta.reference import main

PATH = "/report"


def parse_line(line: str) -> DataPoint:
    series, fields, time = line.split(" ")
    measurement, *tags = series.split(",")
    return DataPoint(int(time), measurement, parse_pairs(tags), parse_pairs(fields.split(",")))


def parse_pairs(pairs: list[str]) -> dict[str, str]:
    return dict(pair.split("=") for pair in pairs)


async def take_report(node: DatabaseNode, request: web.Request) -> web.Response:
    lines = (await request.text()).splitlines()
    await node.write_async(request.query["db"], map(parse_line, lines))
    return web.Response(status=HTTPStatus.NO_CONTENT)


if __name__ == "__main__":
    main(routes=lambda node: [web.post(PATH, partial(take_report, node))])
