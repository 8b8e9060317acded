"""How rows and errors look between nodes. etcdmeta/docs/wire.md describes it for other languages.

Nodes of all releases share a cluster, so nothing here may change.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from http import HTTPStatus
from typing import Annotated

from aiohttp import StreamReader, web
from pydantic import FailFast, Field, TypeAdapter

from etcdmeta import errors
from etcdmeta.node.rows import Row

WRITE_PATH = "/shard/write"
READ_PATH = "/shard/read"
EXPORT_PATH = "/shard/export"
REASON_HEADER = "X-Reason"
MAX_BODY_BYTES = 500_000_000

_LENGTH_BYTES = 8
END_OF_PAGES = bytes(_LENGTH_BYTES)
"""An empty page ends a stream, so that a part is never taken for the whole."""

_Int64 = Annotated[int, Field(ge=-(2**63), lt=2**63)]
_Series = Annotated[str, Field(min_length=1)]
_ROWS = TypeAdapter[list[tuple[int, str, str, int, str]]](
    Annotated[list[tuple[_Int64, _Series, str, _Int64, str]], FailFast()]
)

_STATUSES = (
    (errors.MessageTooLarge, HTTPStatus.REQUEST_ENTITY_TOO_LARGE),
    (errors.InvalidInput, HTTPStatus.BAD_REQUEST),
    (errors.NotFound, HTTPStatus.NOT_FOUND),
)


def encode_rows(rows: Sequence[Row]) -> bytes:
    values = [(row.time, row.series, row.field, row.version, row.value) for row in rows]
    return json.dumps(values, ensure_ascii=False, separators=(",", ":")).encode()


def decode_rows(body: bytes) -> list[Row]:
    """Raises `PointsRefused`."""
    try:
        return [Row(*values) for values in _ROWS.validate_json(body, strict=True)]
    except ValueError:
        raise errors.PointsRefused(
            "invalid rows",
            rule="they are a JSON list of [time, series, field, version, value], with a series that is not empty",
            remedy="see `etcdmeta help wire`",
        ) from None


def encode_page(rows: Sequence[Row]) -> bytes:
    page = encode_rows(rows)
    return len(page).to_bytes(_LENGTH_BYTES) + page


async def receive_page(stream: StreamReader) -> bytes:
    """The next page without its length; empty at the end. Raises EOFError if the stream is cut off."""
    length = int.from_bytes(await stream.readexactly(_LENGTH_BYTES))
    return await stream.readexactly(length)


def encode_error(error: errors.EtcdMetaError, status: HTTPStatus | None = None) -> web.Response:
    """``{"error": "…"}``, as InfluxDB answers. Its clients repeat a write after 5xx, and discard it after 4xx."""
    cause = error
    if isinstance(error, errors.NotAcknowledged) and not error.is_retryable:
        _, cause = error.failures[0]
    if status is None:
        status = next((code for kind, code in _STATUSES if isinstance(cause, kind)), HTTPStatus.SERVICE_UNAVAILABLE)
    return web.json_response({"error": str(error)}, status=status, headers={REASON_HEADER: error.reason})


def decode_error_text(body: bytes) -> str:
    """The text of `encode_error`, or the beginning of any other answer."""
    try:
        return str(json.loads(body)["error"])
    except (ValueError, TypeError, KeyError, RecursionError):
        return body[:200].decode(errors="replace")
