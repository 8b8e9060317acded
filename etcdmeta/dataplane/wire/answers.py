"""How an answer travels as pages, each of which is a piece of it, a sign of life or an error."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable, Iterator

from aiohttp import StreamReader

from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.dataplane.wire import encoding
from etcdmeta.errors import EtcdMetaError, InvalidQuery, QueriesUnsupported
from etcdmeta.model.bounded_json import BoundedModel
from etcdmeta.replication import remote_error

_ANSWER, _ERROR = b"A", b"E"
"""The first byte of a page."""
_PIECE_BYTES = 1_000_000
_QUERY_ERRORS = {kind.reason: kind for kind in (InvalidQuery, QueriesUnsupported)}


class _ErrorBody(BoundedModel):
    reason: str
    error: str


def split_answer(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Yields the contents of pages. There are several, so that a slow network does not look like a silent owner."""
    page = bytearray()
    for part in parts:
        rest = memoryview(part)
        while rest:
            room = _PIECE_BYTES - len(page)
            page += rest[:room]
            rest = rest[room:]
            if len(page) == _PIECE_BYTES:
                yield _ANSWER + page
                page.clear()
    if page:
        yield _ANSWER + page


async def join_answer(
    stream: StreamReader, note_size: Callable[[int], None]
) -> AsyncGenerator[bytearray | Working, None]:
    """Yields `WORKING` for each page, and finally the whole answer. ``note_size`` gets its bytes as they grow.

    Raises the errors of `raise_if_failure`, and EOFError if the answer is cut off.
    """
    body = bytearray()
    while page := await encoding.receive_page(stream):
        raise_if_failure(page)
        if page.startswith(_ANSWER):
            body += page.removeprefix(_ANSWER)
            note_size(len(body))
        yield WORKING
    yield body


def encode_failure(error: EtcdMetaError) -> bytes:
    failure = _ErrorBody(reason=error.reason, error=encoding.format_error(error))
    return _ERROR + failure.model_dump_json().encode()


def raise_if_failure(page: bytes) -> None:
    """For a page of `encode_failure`, raises what `owner_error` returns, or a ValueError if it is invalid."""
    if page.startswith(_ERROR):
        failure = _ErrorBody.model_validate_json(page.removeprefix(_ERROR))
        raise owner_error(failure.reason, failure.error)


def owner_error(reason: str, message: str) -> EtcdMetaError:
    """`remote_error` for a query."""
    if reason in _QUERY_ERRORS:
        return _QUERY_ERRORS[reason](message)
    return remote_error(reason, message)
