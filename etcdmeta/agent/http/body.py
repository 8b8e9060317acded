"""Reads the body of a request to its end. The first part of a line or of a statement can be valid, and wrong."""

from __future__ import annotations

import asyncio
import math
import zlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from functools import wraps
from io import BytesIO
from typing import IO

from aiohttp import web
from aiohttp.http import HttpProcessingError

from etcdmeta.agent.http.server import IDLE_TIMEOUT_SECONDS
from etcdmeta.errors import MessageTooLarge, Unavailable, UnreadableRequest

CHUNK_BYTES = 2**16
_COMPRESSIONS = ("gzip", "x-gzip", "deflate")
_GZIP_OR_ZLIB = 32 + zlib.MAX_WBITS
_BACKUP_REMEDY = "send it to /write?db=NAME&format=arrow, at the port that has /read"


def with_decompression(route: web.RouteDef) -> web.RouteDef:
    """The same route, whose handler gets a decompressed body from ``read``, ``text``, ``json`` and ``post``."""

    @wraps(route.handler, assigned=())  # keeps its `open_to`
    async def handle(request: web.Request) -> web.StreamResponse:
        await decompress_request(request)
        return await route.handler(request)

    return web.route(route.method, route.path, handle, **route.kwargs)


async def decompress_request(request: web.Request) -> None:
    """Reads a small body if it is compressed. Raises the errors of `read_body`."""
    if request.headers.get("Content-Encoding", "identity") != "identity":
        body = BytesIO()
        await read_body(request, body, request.client_max_size)
        request._read_bytes = body.getvalue()  # noqa: SLF001 - aiohttp has no public way to replace a body


def forget_body(request: web.Request) -> None:
    """Frees what ``read`` and ``post`` have kept. An idle connection holds its last request."""
    request._read_bytes, request._post = b"", None  # noqa: SLF001 - aiohttp has no public way for this either


async def read_body(
    request: web.Request, into: IO[bytes], limit: int, may_pause: Callable[[], bool] = lambda: False
) -> None:
    """Writes the decompressed body to a file. Raises `UnreadableRequest`, `MessageTooLarge`, `Unavailable`.

    ``may_pause``: whether to keep waiting for a client that has sent nothing for a while.
    """
    is_backup = False
    try:
        async for chunk in stream_body(request, may_pause, limit):
            if not into.tell() and _begins_backup(chunk):
                is_backup = True
                _require_arrow_format(request)
            _check_size(into.tell() + len(chunk), limit)
            into.write(chunk)
    except OSError as error:
        raise Unavailable(f"cannot buffer the request: {error.strerror}", remedy="check TMPDIR") from None
    except UnreadableRequest as error:
        error.rule = "no part of it is used"
        raise
    except MessageTooLarge as error:
        if is_backup:
            error.remedy = _BACKUP_REMEDY
        raise


async def stream_body(
    request: web.Request, may_pause: Callable[[], bool], limit: float = math.inf
) -> AsyncGenerator[bytes, None]:
    """Yields the decompressed body in chunks that are not empty. See `read_body`. ``limit`` is for what is sent."""
    encoding = request.headers.get("Content-Encoding", "").lower()
    chunks = _receive(request, limit, may_pause)
    async for chunk in chunks if encoding in ("", "identity") else _decompress(chunks, encoding):
        if chunk:
            yield chunk


def _begins_backup(chunk: bytes) -> bool:
    """See `etcdmeta.node.tables.row_streams`, which an agent cannot import without loading Arrow."""
    return chunk.startswith(b"\xff\xff\xff\xff") and b"etcdmeta.format" in chunk


def _require_arrow_format(request: web.Request) -> None:
    """Otherwise the sender would be told to correct a line of the backup, or to split it."""
    if request.query.get("format") != "arrow":
        raise UnreadableRequest("the request has a backup of points instead of text", remedy=_BACKUP_REMEDY)


async def _receive(request: web.Request, limit: float, may_pause: Callable[[], bool]) -> AsyncIterator[bytes]:
    size = 0
    while True:
        try:
            chunk = await _read_chunk(request)
        except TimeoutError:
            if may_pause():
                continue
            raise Unavailable(f"the request stalled for {IDLE_TIMEOUT_SECONDS:g} s", remedy="send it again") from None
        except (OSError, HttpProcessingError, web.RequestPayloadError):
            raise _damaged("it is incomplete") from None
        if not chunk:
            return
        _check_size(size := size + len(chunk), limit)
        yield chunk


async def _read_chunk(request: web.Request) -> bytes:
    """A small body arrives with its head. It needs no timer, which would cost more than all the rest of reading it."""
    if request.content.is_eof():
        return await request.content.read(CHUNK_BYTES)
    async with asyncio.timeout(IDLE_TIMEOUT_SECONDS):
        return await request.content.read(CHUNK_BYTES)


async def _decompress(chunks: AsyncIterator[bytes], encoding: str) -> AsyncIterator[bytes]:
    """Recognises the format by the data, whatever its name. aiohttp would not notice that a stream is cut off."""
    stream = None
    async for chunk in chunks:
        rest = chunk
        while rest:
            if stream is not None and stream.eof:
                rest = rest.lstrip(b"\0")  # Programs that write whole blocks fill the last one with zeros.
                if not rest:
                    break
            if stream is None or stream.eof:  # gzip allows several members
                stream = zlib.decompressobj(_GZIP_OR_ZLIB)
            try:
                yield stream.decompress(rest, CHUNK_BYTES)
            except zlib.error:
                if encoding not in _COMPRESSIONS:
                    raise _damaged(f"the encoding {encoding[:40]!r} is neither gzip nor deflate") from None
                raise _damaged("its compressed data is damaged") from None
            rest = stream.unused_data if stream.eof else stream.unconsumed_tail
            await asyncio.sleep(0)  # a small body can become a thousand times larger
    if stream is not None and not stream.eof:
        raise _damaged("its compressed data is cut off")


def _check_size(size: int, limit: float) -> None:
    if size > limit:
        rule = f"a body has at most {limit:,} bytes, also after decompression"
        raise MessageTooLarge("the request is too large", value=size, rule=rule, remedy="split it")


def _damaged(why: str) -> UnreadableRequest:
    remedy = "send it again; if it comes from a file that is damaged, use another copy"
    return UnreadableRequest(f"cannot read the request: {why}", remedy=remedy)
