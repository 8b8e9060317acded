"""Ends a streamed response early: if its handler fails, or if its client has left."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

from etcdmeta.agent.http.connection import find_connection
from etcdmeta.errors import EtcdMetaError

log = logging.getLogger("etcdmeta.agent")

_LOOK_SECONDS = 0.25


def has_left(request: web.Request) -> bool:
    return request.transport is None or request.transport.is_closing()


def has_begun_response(request: web.Request) -> bool:
    return request.writer.output_size > 0


@web.middleware
async def reset_cut_responses(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Resets the connection if a handler fails during its response, so that no client takes a part for the whole.

    It must be the last middleware. Another one would turn the error into a response, which would become a part of the
    first one.
    """
    connection = find_connection(request)
    try:
        return await handler(request)
    except BaseException as error:  # This includes the cancellation at a stop.
        if connection is not None and has_begun_response(request):
            if isinstance(error, EtcdMetaError) and not has_left(request):
                log.warning("the answer to %s is cut off: %s", request.rel_url.raw_path, error.message)
            connection.drop()
        raise


@contextmanager
def cancelled_if_client_leaves(request: web.Request) -> Iterator[None]:
    """Cancels the handler if its client disconnects during the block.

    aiohttp reports that only at the next write, and a search may write nothing for a long time.
    """
    watching = asyncio.create_task(_cancel_when_client_leaves(request, asyncio.current_task()))
    try:
        yield
    finally:
        watching.cancel()


async def _cancel_when_client_leaves(request: web.Request, handler: asyncio.Task[Any] | None) -> None:
    while not has_left(request):
        await asyncio.sleep(_LOOK_SECONDS)
    if handler is not None:
        handler.cancel()
