"""Sends and receives rows as an Arrow stream of any length. That is how points are backed up and restored."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable
from contextlib import aclosing
from functools import partial
from http import HTTPStatus

import pyarrow as pa
from aiohttp import web

from etcdmeta.agent.http.body import stream_body
from etcdmeta.agent.http.cuts import has_left
from etcdmeta.dataplane.wire.encoding import encode_error
from etcdmeta.errors import PointsRefused
from etcdmeta.node import DatabaseNode
from etcdmeta.node.restore import Restore
from etcdmeta.node.tables.row_streams import StreamEncoder
from etcdmeta.threads import run_in_thread

ARROW_TYPE = "application/vnd.apache.arrow.stream"
LEFT_OUT_HEADER = "X-Rows-Left-Out"
"""Tells a script that a refused restore has stored all rows, except so many that are expired or deleted."""


async def format_arrow(batches: AsyncIterable[pa.RecordBatch]) -> AsyncGenerator[bytes, None]:
    """Yields the stream for the batches of a read. If the read fails, the stream lacks its end."""
    encoder = StreamEncoder()
    async for batch in batches:
        yield await run_in_thread(encoder.encode, batch)
    yield encoder.finish()


async def write_arrow(
    node: DatabaseNode, request: web.Request, database: str, policy: str, min_copies: int | None
) -> web.Response:
    """Stores the rows of the body with their versions, and returns the answer."""
    restore = Restore()
    try:
        await _run_restore(restore, node, request, database, policy, min_copies)
    except PointsRefused as error:
        if not restore.obsolete_rows:
            raise
        response = encode_error(error)
        response.headers[LEFT_OUT_HEADER] = str(restore.obsolete_rows)
        return response
    return web.Response(status=HTTPStatus.NO_CONTENT)


async def _run_restore(
    restore: Restore, node: DatabaseNode, request: web.Request, database: str, policy: str, min_copies: int | None
) -> None:
    """Feeds the request's body to the restore until that is done.

    Each step is admitted like a write, so others get turns.
    """

    def may_pause() -> bool:
        return write.may_pause()

    async with aclosing(stream_body(request, may_pause)) as chunks:
        while not restore.is_done:
            await asyncio.sleep(restore.pause)
            with restore.step(), node.admit_write(restore.size, database=database) as write:
                with write.arriving():
                    while restore.needs_bytes:
                        chunk = await anext(chunks, b"")
                        restore.add(chunk)  # This comes first, so that a busy node does not lose the chunk.
                        write.grow(len(chunk))
                await write.wait_for_turn(partial(has_left, request))
                rows = await run_in_thread(restore.take_rows)
                await node.write_columns_async(database, rows, policy=policy, min_copies=min_copies)
