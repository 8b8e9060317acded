"""Reads the body of a request to its end. The first part of a line or of a statement can be valid, and wrong."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncIterator, Callable
from io import BytesIO
from typing import IO

from aiohttp import web
from aiohttp.http import HttpProcessingError

from etcdmeta.agent.http.server import IDLE_TIMEOUT_SECONDS
from etcdmeta.errors import MessageTooLarge, Unavailable, UnreadableRequest

CHUNK_BYTES = 2**16
_COMPRESSIONS = ("gzip", "x-gzip", "deflate")
_GZIP_OR_ZLIB = 32 + zlib.MAX_WBITS


def with_decompression(route: web.RouteDef) -> web.RouteDef:
    """The same route, whose handler gets a decompressed body from ``read``, ``text``, ``json`` and ``post``."""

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


async def read_body(
    request: web.Request, into: IO[bytes], limit: int, may_pause: Callable[[], bool] = lambda: False
) -> None:
    """Writes the decompressed body to a file. Raises `UnreadableRequest`, `MessageTooLarge`, `Unavailable`.

    ``may_pause``: whether to keep waiting for a client that has sent nothing for a while.
    """
    encoding = request.headers.get("Content-Encoding", "").lower()
    chunks = _receive(request, limit, may_pause)
    async for chunk in chunks if encoding in ("", "identity") else _decompress(chunks, encoding):
        _check_size(into.tell() + len(chunk), limit)
        try:
            into.write(chunk)
        except OSError as error:
            raise Unavailable(f"cannot buffer the request: {error.strerror}", remedy="check TMPDIR") from None


async def _receive(request: web.Request, limit: int, may_pause: Callable[[], bool]) -> AsyncIterator[bytes]:
    size = 0
    while True:
        try:
            async with asyncio.timeout(IDLE_TIMEOUT_SECONDS):
                chunk = await request.content.read(CHUNK_BYTES)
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


def _check_size(size: int, limit: int) -> None:
    if size > limit:
        rule = f"a body has at most {limit:,} bytes, also after decompression"
        raise MessageTooLarge("the request is too large", value=size, rule=rule, remedy="split it")


def _damaged(why: str) -> UnreadableRequest:
    return UnreadableRequest(f"cannot read the request: {why}", rule="no part of it is used", remedy="send it again")
