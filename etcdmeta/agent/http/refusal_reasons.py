"""Puts the reason of a refusal where InfluxDB's clients look for it, at an agent's HTTP port and at a node's.

The clients of InfluxDB 1 read ``error`` in the body, or the header `ERROR_HEADER`. Those of InfluxDB 2 read ``code``
and ``message``, and the one for Go shows no reason unless both are there.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Any

from aiohttp import web

from etcdmeta.agent.http.write_v2 import WRITE_PATH, WRITE_V2_PATH

ERROR_HEADER = "X-Influxdb-Error"
_MAX_HEADER_CHARACTERS = 1024
_PATHS = (WRITE_PATH, WRITE_V2_PATH, "/query")
_CODES: dict[int, str] = {
    HTTPStatus.UNAUTHORIZED: "unauthorized",
    HTTPStatus.FORBIDDEN: "forbidden",
    HTTPStatus.NOT_FOUND: "not found",
    HTTPStatus.METHOD_NOT_ALLOWED: "method not allowed",
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE: "request too large",
    HTTPStatus.TOO_MANY_REQUESTS: "too many requests",
    HTTPStatus.SERVICE_UNAVAILABLE: "unavailable",
}
"""InfluxDB 2's names for these statuses."""


@web.middleware
async def add_reasons(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    try:
        response = await handler(request)
    except web.HTTPError as refusal:
        _add_reason(request, refusal)
        raise
    if isinstance(response, web.Response) and response.status >= HTTPStatus.BAD_REQUEST:
        _add_reason(request, response)
    return response


def format_error_header(reason: str) -> str:
    """Returns one short line of ASCII, because a reason can quote the client's text."""
    return reason[:_MAX_HEADER_CHARACTERS].encode("unicode_escape").decode()[:_MAX_HEADER_CHARACTERS]


def _add_reason(request: web.Request, response: web.Response) -> None:
    """Copies the reason from the body into the header, and into ``message`` for InfluxDB 2.

    Keeps all that the route has set itself.
    """
    if request.path not in _PATHS or not isinstance(response.body, bytes):
        return
    if response.prepared or "Content-Encoding" in response.headers:
        return
    document = _read_refusal(response.body)
    reason = document.get("error")
    if not isinstance(reason, str):
        return
    response.headers.setdefault(ERROR_HEADER, format_error_header(reason))
    if request.path == WRITE_V2_PATH:
        response.body = json.dumps({"code": _find_code(response.status), "message": reason} | document).encode()
        response.content_type = "application/json"


def _read_refusal(body: bytes) -> dict[str, Any]:
    """Returns its JSON object. Any other text, such as that of aiohttp's own refusals, becomes the ``error``."""
    with suppress(ValueError, RecursionError):
        if isinstance(document := json.loads(body), dict):
            return document
    return {"error": body.decode(errors="replace").strip()}


def _find_code(status: int) -> str:
    other = "invalid" if status < HTTPStatus.INTERNAL_SERVER_ERROR else "internal error"
    return _CODES.get(status, other)
