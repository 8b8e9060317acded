"""The steps of a handler for other nodes: it reads the ticket and the body, and answers with signs of life."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing, suppress
from http import HTTPStatus
from typing import Any, TypeVar

from aiohttp import web

from etcdmeta.agent.http.cuts import has_left
from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.dataplane.wire import encoding
from etcdmeta.dataplane.wire.answers import encode_failure
from etcdmeta.dataplane.write_queue import LOOK_SECONDS, Items, Reports, WriteQueue
from etcdmeta.errors import EtcdMetaError, InvalidInput, MessageTooLarge, NodeBusy, Unavailable
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.replication import Ticket

T = TypeVar("T")


# --- Requests


def get_ticket(request: web.Request) -> Ticket:
    return Ticket.parse(request.query.get("ticket", ""))


def get_time_range(request: web.Request) -> tuple[int, int]:
    """Returns the parameters ``start`` and ``end``; by default all times. Raises `InvalidInput`."""
    return _get_time(request, "start", MIN_TIME), _get_time(request, "end", MAX_TIME)


def _get_time(request: web.Request, name: str, default: int) -> int:
    text = request.query.get(name)
    try:
        return max(MIN_TIME, min(int(text or default), MAX_TIME))
    except ValueError:
        raise InvalidInput(
            f"invalid value for {name}: {text!r}",
            value=text,
            rule="a time is an integer of nanoseconds since 1970",
            remedy=f"for example {name}=1767225600000000000; leave it out for all times",
        ) from None


async def read_body(request: web.Request, max_bytes: int = encoding.MAX_BODY_BYTES) -> bytes:
    """Raises `InvalidInput`. It reads nothing if the ticket is invalid, or if the announced length is too great."""
    get_ticket(request)
    if (request.content_length or 0) > max_bytes:
        raise _refuse_size(request, max_bytes)
    try:
        return await request.clone(client_max_size=max_bytes).read()
    except web.HTTPRequestEntityTooLarge:
        raise _refuse_size(request, max_bytes) from None
    except ConnectionError:  # a router that gives up does this, and aiohttp would log a traceback
        raise Unavailable("the sender has disconnected") from None


def _refuse_size(request: web.Request, max_bytes: int) -> MessageTooLarge:
    return MessageTooLarge(
        f"the body of {request.path} is too large",
        value=request.content_length,
        rule=f"it has at most {max_bytes:,} bytes",
        remedy="split it into several requests",
    )


# --- Writes


async def receive_write(
    request: web.Request, writes: WriteQueue[Items], decode: Callable[[bytes], Items]
) -> web.StreamResponse:
    """Stores the body of a write. It reads the body only when the queue has room for it."""
    ticket = get_ticket(request)
    if encoding.CAN_WAIT_HEADER not in request.headers:
        await _wait_for_room(request, writes, ticket)
    elif (refusal := writes.find_refusal(ticket)) is not None:
        return _encode_refusal(refusal, writes.progress)
    body = await read_body(request)
    async with aclosing(writes.store(ticket, decode(body), len(body))) as reports:
        return await answer_write(request, reports)


async def _wait_for_room(request: web.Request, writes: WriteQueue[Items], ticket: Ticket) -> None:
    """Holds the write of an older router, with its body unread. That router would mark this node for `NodeBusy`."""
    while writes.find_refusal(ticket) is not None:
        _require_sender(request)
        await asyncio.sleep(LOOK_SECONDS)


def _encode_refusal(refusal: NodeBusy, progress: int) -> web.Response:
    response = encoding.encode_error(refusal)
    response.headers[encoding.PROGRESS_HEADER] = str(progress)
    return response


async def answer_write(request: web.Request, reports: Reports) -> web.StreamResponse:
    """Answers when the write has ended, or earlier if there is progress to report to a sender that can wait."""
    async for progress in reports:
        _require_sender(request)
        if progress is not WORKING and encoding.CAN_WAIT_HEADER in request.headers:
            return await _stream_reports(request, progress, reports)
    return web.Response(status=HTTPStatus.NO_CONTENT)


async def _stream_reports(request: web.Request, first: int, reports: Reports) -> web.StreamResponse:
    response = web.StreamResponse(status=HTTPStatus.ACCEPTED, headers={"Content-Type": "application/x-ndjson"})
    with suppress(ConnectionError):
        await response.prepare(request)
        await response.write(encoding.WriteReport(progress=first).encode())
        try:
            async for progress in reports:
                _require_sender(request)
                if progress is not WORKING:
                    await response.write(encoding.WriteReport(progress=progress).encode())
            result = encoding.WriteReport(is_stored=True)
        except EtcdMetaError as error:
            result = encoding.WriteReport(reason=error.reason, error=encoding.format_error(error))
        await response.write_eof(result.encode())
    return response


def _require_sender(request: web.Request) -> None:
    """Raises `Unavailable` if the sender has left.

    It has acknowledged nothing then, so its write need not keep others waiting.
    """
    if has_left(request):
        raise Unavailable("the sender has disconnected")


# --- Streams


async def stream_parts(
    request: web.Request, parts: AsyncGenerator[Any, None], encode: Callable[[Any], bytes]
) -> web.StreamResponse:
    """Sends a page for each part. A later error gets a page, too, so that the receiver can name the cause."""
    response = web.StreamResponse()
    async with aclosing(parts):
        part = await anext(parts, None)  # This comes before the status, so that a refusal can still be reported.
        with suppress(ConnectionError):
            await response.prepare(request)
            try:
                while part is not None:
                    await response.write(encoding.frame(encoding.KEEP_ALIVE if part is WORKING else encode(part)))
                    part = await anext(parts, None)
            except EtcdMetaError as error:
                await response.write(encoding.frame(encode_failure(error)))
            await response.write_eof(encoding.END_OF_PAGES)
    return response


async def stream_answer(
    request: web.Request,
    answering: AsyncGenerator[T | Working, None],
    encode: Callable[[T], Iterable[bytes]],
    timeout: float | None = None,
) -> web.StreamResponse:
    """Sends an answer. The query ends when a page cannot be written, or after ``timeout`` for a frozen asker."""
    response = web.StreamResponse()
    with suppress(ConnectionError, TimeoutError):
        async with aclosing(answering), asyncio.timeout(timeout):
            await response.prepare(request)
            try:
                while (answer := await anext(answering)) is WORKING:
                    await response.write(encoding.frame(encoding.KEEP_ALIVE))
                for content in encode(answer):
                    await response.write(encoding.frame(content))
            except EtcdMetaError as error:
                await response.write(encoding.frame(encode_failure(error)))
            await response.write_eof(encoding.END_OF_PAGES)
    return response
