"""How selections, queries and their answers look between nodes. etcdmeta/docs/wire.md describes it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeVar

import pyarrow as pa
from aiohttp import StreamReader
from pydantic import BaseModel, ConfigDict, PositiveFloat

from etcdmeta.errors import EtcdMetaError, InvalidInput, InvalidQuery, QueriesUnsupported
from etcdmeta.node import row_arrow
from etcdmeta.node.pages import PAGE_BYTES
from etcdmeta.node.queries import Answering, Question
from etcdmeta.node.selection import CheckedKeys, Selection
from etcdmeta.node.wire import encoding
from etcdmeta.replication import remote_error

_Body = TypeVar("_Body", bound=BaseModel)

_ANSWER, _ERROR = b"A", b"E"
"""The first byte of a page."""
_MAX_TIMEOUT_SECONDS = 1e9
"""JSON has no infinity."""
_QUERY_ERRORS = {kind.reason: kind for kind in (InvalidQuery, QueriesUnsupported)}


class _SelectionBody(BaseModel):
    """A condition that this release does not know is refused, because nobody could filter the answer to a query."""

    model_config = ConfigDict(extra="forbid", ser_json_bytes="base64", val_json_bytes="base64")

    measurement: str | None = None
    tags: dict[str, tuple[str, ...]] = {}
    series: tuple[str, ...] | None = None
    fields: tuple[str, ...] | None = None

    def to_selection(self) -> Selection:
        series = None if self.series is None else CheckedKeys(self.series)
        return Selection(self.measurement, tags=self.tags, series=series, fields=self.fields)


class QueryBody(_SelectionBody):
    """``timeout`` is in seconds."""

    request: bytes
    timeout: PositiveFloat


class _ErrorBody(BaseModel):
    reason: str
    error: str


# --- Requests


def encode_selection(selection: Selection) -> bytes:
    return _encode(_SelectionBody.model_validate(selection, from_attributes=True))


def decode_selection(body: bytes) -> Selection:
    return _decode(_SelectionBody, body).to_selection()


def encode_query(question: Question, timeout: float) -> bytes:
    selection = _SelectionBody.model_validate(question.selection, from_attributes=True)
    return _encode(QueryBody(**dict(selection), request=question.request, timeout=min(timeout, _MAX_TIMEOUT_SECONDS)))


def decode_query(body: bytes) -> QueryBody:
    return _decode(QueryBody, body)


def _encode(body: BaseModel) -> bytes:
    return body.model_dump_json(exclude_defaults=True).encode()


def _decode(kind: type[_Body], body: bytes) -> _Body:
    try:
        return kind.model_validate_json(body, strict=True)
    except ValueError:
        rule = f"it is a JSON object that has only {', '.join(kind.model_fields)}"
        raise InvalidInput("invalid body", rule=rule, remedy="see `etcdmeta help wire`") from None


# --- Answers


def encode_answer(answer: pa.Table) -> Iterator[bytes]:
    """The contents of its pages. There are several, so that a slow network does not look like a silent owner."""
    encoded = row_arrow.encode_table(answer)
    for start in range(0, len(encoded), PAGE_BYTES):
        yield _ANSWER + encoded[start : start + PAGE_BYTES]


def encode_failure(error: EtcdMetaError) -> bytes:
    return _ERROR + _encode(_ErrorBody(reason=error.reason, error=str(error)))


async def receive_answer(stream: StreamReader) -> Answering:
    """Raises what `owner_error` returns, EOFError if the answer is cut off, and a ValueError if it is invalid."""
    pieces: list[bytes] = []
    while page := await encoding.receive_page(stream):
        if page.startswith(_ERROR):
            failure = _ErrorBody.model_validate_json(page.removeprefix(_ERROR))
            raise owner_error(failure.reason, failure.error)
        if page.startswith(_ANSWER):
            pieces.append(page.removeprefix(_ANSWER))
        yield None
    yield row_arrow.decode_table(b"".join(pieces))


def owner_error(reason: str, message: str) -> EtcdMetaError:
    """`remote_error` for a query."""
    if reason in _QUERY_ERRORS:
        return _QUERY_ERRORS[reason](message)
    return remote_error(reason, message)
