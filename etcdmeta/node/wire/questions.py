"""How selections, queries and their answers look between nodes. etcdmeta/docs/wire.md describes it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeVar

import pyarrow as pa
from aiohttp import StreamReader
from pydantic import PositiveFloat

from etcdmeta.errors import EtcdMetaError, InvalidInput, InvalidQuery, QueriesUnsupported
from etcdmeta.model.bounded_json import JSON_LIMITS, BoundedModel
from etcdmeta.node.data import row_arrow
from etcdmeta.node.data.pages import PAGE_BYTES
from etcdmeta.node.data.queries import Question, check_answer_size
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.data.selection_json import SelectionBody
from etcdmeta.node.data.streams import WORKING, Answering
from etcdmeta.node.storage.answer_memory import report_memory
from etcdmeta.node.wire import encoding
from etcdmeta.replication import remote_error

_Body = TypeVar("_Body", bound=BoundedModel)

_ANSWER, _ERROR = b"A", b"E"
"""The first byte of a page."""
_MAX_TIMEOUT_SECONDS = 1e9
"""JSON has no infinity."""
_QUERY_ERRORS = {kind.reason: kind for kind in (InvalidQuery, QueriesUnsupported)}


class QueryBody(SelectionBody):
    """``timeout`` is in seconds."""

    request: bytes
    timeout: PositiveFloat


class _ErrorBody(BoundedModel):
    reason: str
    error: str


# --- Requests


def encode_selection(selection: Selection) -> bytes:
    return _encode(SelectionBody.of(selection))


def decode_selection(body: bytes) -> Selection:
    return _decode(SelectionBody, body).to_selection()


def encode_query(question: Question, timeout: float) -> bytes:
    timeout = min(timeout, _MAX_TIMEOUT_SECONDS)
    return _encode(QueryBody.of(question.selection, request=question.request, timeout=timeout))


def decode_query(body: bytes) -> QueryBody:
    return _decode(QueryBody, body)


def _encode(body: BoundedModel) -> bytes:
    return body.model_dump_json(exclude_defaults=True).encode()


def _decode(kind: type[_Body], body: bytes) -> _Body:
    try:
        return kind.model_validate_json(body, strict=True)
    except ValueError:
        rule = f"it is a JSON object that has only {', '.join(kind.model_fields)}, with {JSON_LIMITS}"
        raise InvalidInput("invalid body", rule=rule, remedy="see `etcdmeta help wire`") from None


# --- Answers


def encode_answer(answer: pa.Table) -> Iterator[bytes]:
    """The contents of its pages. There are several, so that a slow network does not look like a silent owner."""
    page = bytearray()
    for part in row_arrow.encode_table(answer):
        rest = memoryview(part)
        while rest:
            room = PAGE_BYTES - len(page)
            page += rest[:room]
            rest = rest[room:]
            if len(page) == PAGE_BYTES:
                yield _ANSWER + page
                page.clear()
    if page:
        yield _ANSWER + page


def encode_failure(error: EtcdMetaError) -> bytes:
    return _ERROR + _encode(_ErrorBody(reason=error.reason, error=encoding.format_error(error)))


def raise_if_failure(page: bytes) -> None:
    """For a page of `encode_failure`, raises what `owner_error` returns, or a ValueError if it is invalid."""
    if page.startswith(_ERROR):
        failure = _ErrorBody.model_validate_json(page.removeprefix(_ERROR))
        raise owner_error(failure.reason, failure.error)


async def receive_answer(stream: StreamReader) -> Answering:
    """Decodes an answer. Raises what `owner_error` returns, EOFError if it is cut off, and ValueError if invalid."""
    body = bytearray()
    try:
        while page := await encoding.receive_page(stream):
            raise_if_failure(page)
            if page.startswith(_ANSWER):
                body += page.removeprefix(_ANSWER)
                # An answer may count twice, if its first owner has stalled and another one sends it again.
                check_answer_size(report_memory(stream, len(body)) // 2)
            yield WORKING
    finally:
        report_memory(stream, 0)
    yield row_arrow.decode_table(body)


def owner_error(reason: str, message: str) -> EtcdMetaError:
    """`remote_error` for a query."""
    if reason in _QUERY_ERRORS:
        return _QUERY_ERRORS[reason](message)
    return remote_error(reason, message)
