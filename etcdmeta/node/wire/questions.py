"""How selections, queries and their answers look between nodes. etcdmeta/docs/wire.md describes it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import aclosing
from typing import TypeVar

import pyarrow as pa
from aiohttp import StreamReader
from pydantic import PositiveFloat

from etcdmeta.dataplane.query_limits import check_answer_size
from etcdmeta.dataplane.streams import WORKING
from etcdmeta.dataplane.wire.encoding import join_answer, split_answer
from etcdmeta.errors import InvalidInput
from etcdmeta.model.bounded_json import JSON_LIMITS, BoundedModel
from etcdmeta.node.data import row_arrow
from etcdmeta.node.data.queries import Question
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.data.selection_json import SelectionBody
from etcdmeta.node.data.streams import Answering
from etcdmeta.node.storage.answer_memory import report_memory

_Body = TypeVar("_Body", bound=BoundedModel)

_MAX_TIMEOUT_SECONDS = 1e9
"""JSON has no infinity."""


class QueryBody(SelectionBody):
    """``timeout`` is in seconds."""

    request: bytes
    timeout: PositiveFloat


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
    return split_answer(row_arrow.encode_table(answer))


async def receive_answer(stream: StreamReader) -> Answering:
    """Decodes an answer. Raises what `owner_error` returns, EOFError if it is cut off, and ValueError if invalid."""

    def note_size(size: int) -> None:
        # An answer may count twice, if its first owner has stalled and another one sends it again.
        check_answer_size(report_memory(stream, size) // 2)

    try:
        async with aclosing(join_answer(stream, note_size)) as steps:
            while (body := await anext(steps)) is WORKING:
                yield WORKING
    finally:
        report_memory(stream, 0)
    yield row_arrow.decode_table(body)
