"""What copies of the reference node of release 0.3.0 import to pass on points and rows as objects."""

from collections.abc import AsyncGenerator, AsyncIterable, Callable, Iterator, Sequence
from io import BytesIO
from itertools import islice

import pyarrow as pa
from aiohttp import web

from etcdmeta.agent.http.body import read_body
from etcdmeta.node import DatabaseNode, Row
from etcdmeta.node.asking.intake import Intake
from etcdmeta.node.data import row_json
from etcdmeta.node.data.batches import from_rows, to_rows
from etcdmeta.node.data.points import POINT_SCHEMA, open_points
from etcdmeta.node.data.rows import AnyPoint
from etcdmeta.reference.bodies import MAX_WRITE_BYTES
from etcdmeta.threads import run_in_thread

_POINTS_AT_A_TIME = 1000


class BodyReceiver:
    """Receives the bodies of writes."""

    async def receive(self, request: web.Request) -> bytes:
        body = BytesIO()
        await read_body(request, body, MAX_WRITE_BYTES, lambda: False)
        return body.getvalue()


class BatchWriter:
    """Parses few bodies at a time, and writes their points."""

    def __init__(self, node: DatabaseNode) -> None:
        self._node = node
        self._intake = Intake()  # The caller has entered that of the node, but does not pass on its place in it.

    async def write(
        self,
        database: str,
        policy: str,
        parse_body: Callable[[], Iterator[AnyPoint]],
        min_copies: int,
        body_bytes: int = MAX_WRITE_BYTES,
        has_left: Callable[[], bool] = lambda: False,
    ) -> None:
        with self._intake.admit(self._node.node_id, body_bytes) as write:
            await write.wait_for_turn(has_left)
            table = await run_in_thread(_make_table, parse_body())
            await self._node.write_columns_async(database, table, policy=policy, min_copies=min_copies)


def _make_table(points: Iterator[AnyPoint]) -> pa.Table:
    pieces: list[pa.RecordBatch] = []
    while some := list(islice(points, _POINTS_AT_A_TIME)):
        pieces += open_points(some).read()
    return pa.Table.from_batches(pieces, POINT_SCHEMA)


async def format_rows(rows: AsyncIterable[Row]) -> AsyncGenerator[str, None]:
    """Yields the lines for rows that are ordered by their keys. It yields parts, because a line can have any length."""
    previous = None
    async for row in rows:
        if previous is None:
            yield f"{row.series} {row.field}={row.value}"
        elif (row.time, row.series) == (previous.time, previous.series):
            yield f",{row.field}={row.value}"
        else:
            yield f" {previous.time}\n{row.series} {row.field}={row.value}"
        previous = row
    if previous is not None:
        yield f" {previous.time}\n"


def encode_rows(rows: Sequence[Row]) -> bytes:
    return row_json.encode_rows(from_rows(rows))


def decode_rows(body: bytes) -> list[Row]:
    return to_rows(row_json.decode_rows(body))
