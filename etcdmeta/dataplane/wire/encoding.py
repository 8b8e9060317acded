"""How pages, answers and errors look between nodes. etcdmeta/docs/wire.md describes it for other languages.

Nodes of the previous release and of other languages rely on it. The latter need not know `CAN_WAIT_HEADER`.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from http import HTTPStatus

from aiohttp import StreamReader, web

from etcdmeta import errors
from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.dataplane.wire.read_ahead import ReadAhead
from etcdmeta.model.bounded_json import BoundedModel
from etcdmeta.replication import remote_error

PROBE_PATH = "/shard/read"
"""Every node refuses a GET of this path without a ticket, and does no work for it."""
NODE_HEADER = "X-Node"
"""The id of the node that answers. It shows that an address leads to another node than its owner."""
REASON_HEADER = "X-Reason"
CAN_WAIT_HEADER = "X-Can-Wait"
"""The sender of a write understands `NodeBusy`, and an answer that begins with reports of progress."""
PROGRESS_HEADER = "X-Progress"
PARTIAL_WRITE = "partial write: "
"""Tells InfluxDB's clients that all points are stored which ever can be."""
_RETRY_AFTER_SECONDS = 1
MAX_BODY_BYTES = 500_000_000
"""For what a shard stores, and what a program selects from it."""

_LENGTH_BYTES = 8
END_OF_PAGES = bytes(_LENGTH_BYTES)
"""An empty page ends a stream, so that a part is never taken for the whole."""
KEEP_ALIVE = b"[]"
"""The content of a page by which an owner shows that it is still working, although it has nothing to send."""
_ANSWER, _ERROR = b"A", b"E"
"""The first byte of a page of an answer."""
_PIECE_BYTES = 1_000_000
_QUERY_ERRORS = {kind.reason: kind for kind in (errors.InvalidQuery, errors.QueriesUnsupported)}


class WriteReport(BoundedModel):
    """One line of the answer to a write that has to wait. The last one has ``is_stored``, or an ``error``."""

    progress: int | None = None
    is_stored: bool = False
    reason: str = ""
    error: str | None = None

    def encode(self) -> bytes:
        return self.model_dump_json(exclude_defaults=True).encode() + b"\n"


class _ErrorText(BoundedModel):
    error: object


class _ErrorBody(BoundedModel):
    reason: str
    error: str


_STATUSES = (
    (errors.MessageTooLarge, HTTPStatus.REQUEST_ENTITY_TOO_LARGE),
    (errors.InvalidInput, HTTPStatus.BAD_REQUEST),
    (errors.NotFound, HTTPStatus.NOT_FOUND),
    (errors.QueriesUnsupported, HTTPStatus.NOT_IMPLEMENTED),
    (errors.DeletionUnsupported, HTTPStatus.NOT_IMPLEMENTED),
)


def frame(page: bytes) -> bytes:
    """A page as it is sent."""
    return len(page).to_bytes(_LENGTH_BYTES) + page


async def receive_page(stream: StreamReader | ReadAhead) -> bytes:
    """The next page without its length; empty at the end. Raises EOFError if the stream is cut off."""
    length = int.from_bytes(await stream.readexactly(_LENGTH_BYTES))
    return await stream.readexactly(length)


def format_error(error: errors.EtcdMetaError) -> str:
    """The text for the node that has asked. About damage, that node gives its own advice, once for all owners."""
    return error.message if isinstance(error, errors.ShardDamaged) else str(error)


def encode_error(error: errors.EtcdMetaError, status: HTTPStatus | None = None) -> web.Response:
    """``{"error": "…"}``, as InfluxDB answers. Its clients repeat a write after 5xx, and discard it after 4xx."""
    cause = _find_cause(error)
    if status is None:
        status = next((code for kind, code in _STATUSES if isinstance(cause, kind)), HTTPStatus.SERVICE_UNAVAILABLE)
    headers = {REASON_HEADER: error.reason}
    if is_busy(error):
        headers = {REASON_HEADER: errors.NodeBusy.reason, "Retry-After": str(_RETRY_AFTER_SECONDS)}
    return web.json_response({"error": format_for_clients(error)}, status=status, headers=headers)


def format_for_clients(error: errors.EtcdMetaError) -> str:
    """Begins with the words that InfluxDB's clients look for, if there are any for this error."""
    cause, text = _find_cause(error), format_error(error)
    if isinstance(cause, errors.DatabaseNotFound):
        return "database not found: " + text.removeprefix("database not found: ")
    if cause is not error and isinstance(cause, errors.PointsRefused | errors.InvalidTime):
        return PARTIAL_WRITE + text
    return text


def _find_cause(error: errors.EtcdMetaError) -> errors.EtcdMetaError:
    if isinstance(error, errors.NotAcknowledged) and not error.is_retryable:
        _, error = error.failures[0]
    return error


def is_busy(error: BaseException) -> bool:
    """Whether the answer tells its receiver to pause."""
    if isinstance(error, errors.NotAcknowledged):
        return any(isinstance(cause, errors.NodeBusy) for _, cause in error.failures)
    return isinstance(error, errors.NodeBusy)


def decode_error_text(body: bytes) -> str:
    """The text of `encode_error`, or the beginning of any other answer."""
    try:
        return str(_ErrorText.model_validate_json(body).error)
    except ValueError:
        return body[:200].decode(errors="replace")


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
    while page := await receive_page(stream):
        raise_if_failure(page)
        if page.startswith(_ANSWER):
            body += page.removeprefix(_ANSWER)
            note_size(len(body))
        yield WORKING
    yield body


def encode_failure(error: errors.EtcdMetaError) -> bytes:
    failure = _ErrorBody(reason=error.reason, error=format_error(error))
    return _ERROR + failure.model_dump_json().encode()


def raise_if_failure(page: bytes) -> None:
    """For a page of `encode_failure`, raises what `owner_error` returns, or a ValueError if it is invalid."""
    if page.startswith(_ERROR):
        failure = _ErrorBody.model_validate_json(page.removeprefix(_ERROR))
        raise owner_error(failure.reason, failure.error)


def owner_error(reason: str, message: str) -> errors.EtcdMetaError:
    """`remote_error` for a query."""
    if reason in _QUERY_ERRORS:
        return _QUERY_ERRORS[reason](message)
    return remote_error(reason, message)
