"""How requests and errors look between nodes. etcdmeta/docs/wire.md describes it for other languages.

Nodes of all releases share a cluster, so nothing here may change. A node need not know the paths for differences,
digests, whole files, selections, queries and deletions, `CAN_WAIT_HEADER` or `COLUMNS_TYPE`.
"""

from __future__ import annotations

from collections.abc import Sequence
from http import HTTPStatus
from itertools import pairwise
from typing import Annotated

from aiohttp import StreamReader, web
from pydantic import Field, RootModel

from etcdmeta import errors
from etcdmeta.model.bounded_json import BoundedModel
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.digests import Comparison, RowDigest
from etcdmeta.node.data.row_json import Int64, encode_json
from etcdmeta.node.data.rows import RowKey
from etcdmeta.node.data.windows import DIGEST_BYTES, WindowDigests, Windows

WRITE_PATH = "/shard/write"
READ_PATH = "/shard/read"
SELECT_PATH = "/shard/read-selected"
QUERY_PATH = "/shard/answer-query"
LIST_SERIES_PATH = "/shard/list-series"
EXPORT_PATH = "/shard/export"
READ_DIFFERENCES_PATH = "/shard/read-differences"
EXPORT_DIFFERENCES_PATH = "/shard/export-differences"
EXPORT_DIGESTS_PATH = "/shard/export-digests"
WINDOWS_HEADER = "X-Knows-Windows"
"""In each answer of a node that knows this path, and the keys ``end`` and ``rows`` of a comparison."""
EXPORT_FILES_PATH = "/shard/export-whole-files"
CHECK_FILES_PATH = "/shard/check-whole-files"
FILES_PATHS = (EXPORT_FILES_PATH, CHECK_FILES_PATH)
FILES_HEADER = "X-Knows-Files"
"""In each answer of a node that knows these paths."""
INVENTORY_PATH = "/shard/deletion-inventory"
EXTENT_PATH = "/shard/deletion-extent"
ADD_TOMBSTONES_PATH = "/shard/add-tombstones"
LIST_TOMBSTONES_PATH = "/shard/list-tombstones"
ERASURE_PATH = "/shard/await-erasure"
DELETION_PATHS = (INVENTORY_PATH, EXTENT_PATH, ADD_TOMBSTONES_PATH, LIST_TOMBSTONES_PATH, ERASURE_PATH)
DELETIONS_HEADER = "X-Knows-Deletions"
"""In each answer of a node that knows these paths."""
HAS_TOMBSTONES = "has_tombstones"
"""A parameter of an export: the asker has fetched the shard's tombstones with the same ticket."""
HAS_TOMBSTONES_QUERY = f"&{HAS_TOMBSTONES}=1"
MORE_FOLLOW = "more_follow"
"""A parameter of added tombstones: the asker may add others before it waits for the erasure."""
NODE_HEADER = "X-Node"
"""The id of the node that answers. It shows that an address leads to another node than its owner."""
REASON_HEADER = "X-Reason"
CAN_WAIT_HEADER = "X-Can-Wait"
"""The sender of a write understands `NodeBusy`, and an answer that begins with reports of progress."""
PROGRESS_HEADER = "X-Progress"
COLUMNS_TYPE = "application/vnd.etcdmeta.columns"
"""The media type of `row_arrow`."""
KEEPS_HEADER = "X-Keeps"
"""In each answer of a node that knows `COLUMNS_TYPE`: how its storage keeps the shard."""
KEEPS_COLUMNS, KEEPS_ROWS = "columns", "rows"
_RETRY_AFTER_SECONDS = 1
MAX_BODY_BYTES = 500_000_000
"""For what a shard stores, and what a program selects from it."""
MAX_FILES_REQUEST_BYTES = 32_000_000

_LENGTH_BYTES = 8
END_OF_PAGES = bytes(_LENGTH_BYTES)
"""An empty page ends a stream, so that a part is never taken for the whole."""
KEEP_ALIVE = b"[]"
"""The content of a page by which an owner shows that it is still working, although it has no rows to send."""

_MAX_DIGESTS = 256
_MAX_ROWS_PER_DIGEST = 1024


class _Ranges(BoundedModel, RootModel[list[int]]):
    pass


class _ComparisonBody(BoundedModel):
    after: tuple[Int64, str, str]
    ranges: Annotated[
        list[tuple[Int64, str, str, Annotated[int, Field(ge=1, le=_MAX_ROWS_PER_DIGEST)], str]],
        Field(max_length=_MAX_DIGESTS),
    ]
    to_end: bool = False
    columns: bool = False
    end: Int64 = MAX_TIME
    rows: bool = True


class _DigestsBody(BoundedModel):
    start: Int64
    width: Annotated[Int64, Field(ge=1)]
    digests: list[Annotated[str, Field(pattern=f"^[0-9a-f]{{{2 * DIGEST_BYTES}}}$")] | None]


class _OptionalDigests(BoundedModel, RootModel[_DigestsBody | None]):
    pass


class WriteReport(BoundedModel):
    """One line of the answer to a write that has to wait. The last one has ``is_stored``, or an ``error``."""

    progress: int | None = None
    is_stored: bool = False
    reason: str = ""
    error: str | None = None

    def encode(self) -> bytes:
        return encode_json(self.model_dump(exclude_defaults=True)) + b"\n"


class _ErrorText(BoundedModel):
    error: object


_STATUSES = (
    (errors.MessageTooLarge, HTTPStatus.REQUEST_ENTITY_TOO_LARGE),
    (errors.InvalidInput, HTTPStatus.BAD_REQUEST),
    (errors.NotFound, HTTPStatus.NOT_FOUND),
    (errors.QueriesUnsupported, HTTPStatus.NOT_IMPLEMENTED),
    (errors.DeletionUnsupported, HTTPStatus.NOT_IMPLEMENTED),
)


def encode_comparison(comparison: Comparison) -> bytes:
    # Digests of columns need no counts. With valid ones, a node that has just gone back a release still answers.
    ranges = [(*digest.last, min(digest.rows, _MAX_ROWS_PER_DIGEST), digest.sha256) for digest in comparison.digests]
    body = {"after": comparison.after, "ranges": ranges, "to_end": comparison.to_end}
    if comparison.as_columns:
        body["columns"] = True
    if comparison.end < MAX_TIME:
        body["end"] = comparison.end
    if not comparison.wants_rows:
        body["rows"] = False
    return encode_json(body)


def decode_comparison(body: bytes) -> Comparison:
    """Raises `InvalidInput`."""
    try:
        parsed = _ComparisonBody.model_validate_json(body, strict=True)
    except ValueError:
        raise _refuse_comparison() from None
    after = RowKey(*parsed.after)
    digests = [
        RowDigest(RowKey(time, series, field), rows, sha256) for time, series, field, rows, sha256 in parsed.ranges
    ]
    if not all(left < right for left, right in pairwise([after, *(digest.last for digest in digests)])):
        raise _refuse_comparison()
    return Comparison(after, digests, parsed.to_end, parsed.columns, parsed.end, parsed.rows)


def _refuse_comparison() -> errors.InvalidInput:
    rule = f"it has at most {_MAX_DIGESTS} ranges in the order of their keys, of 1 to {_MAX_ROWS_PER_DIGEST} rows"
    return errors.InvalidInput("invalid comparison", rule=rule, remedy="see `etcdmeta help wire`")


def encode_digests(known: WindowDigests | None) -> bytes:
    if known is None:
        return encode_json(None)
    digests = [None if digest is None else digest.hex() for digest in known.digests]
    return encode_json({"start": known.windows.start, "width": known.windows.width, "digests": digests})


def decode_digests(body: bytes) -> WindowDigests | None:
    """Raises ValueError."""
    parsed = _OptionalDigests.model_validate_json(body, strict=True).root
    if parsed is None:
        return None
    digests = [None if digest is None else bytes.fromhex(digest) for digest in parsed.digests]
    return WindowDigests(Windows(parsed.start, parsed.width, len(digests)), digests)


def encode_ranges(indexes: Sequence[int]) -> bytes:
    return encode_json(indexes)


def decode_ranges(body: bytes, comparison: Comparison) -> list[int]:
    """Raises ValueError."""
    indexes = _Ranges.model_validate_json(body, strict=True).root
    if not all(0 <= index <= len(comparison.digests) for index in indexes):
        raise ValueError("there is no such range")
    return indexes


def frame(page: bytes) -> bytes:
    """A page as it is sent."""
    return len(page).to_bytes(_LENGTH_BYTES) + page


async def receive_page(stream: StreamReader) -> bytes:
    """The next page without its length; empty at the end. Raises EOFError if the stream is cut off."""
    length = int.from_bytes(await stream.readexactly(_LENGTH_BYTES))
    return await stream.readexactly(length)


def format_error(error: errors.EtcdMetaError) -> str:
    """The text for the node that has asked. About damage, that node gives its own advice, once for all owners."""
    return error.message if isinstance(error, errors.ShardDamaged) else str(error)


def encode_error(error: errors.EtcdMetaError, status: HTTPStatus | None = None) -> web.Response:
    """``{"error": "…"}``, as InfluxDB answers. Its clients repeat a write after 5xx, and discard it after 4xx."""
    cause = error
    if isinstance(error, errors.NotAcknowledged) and not error.is_retryable:
        _, cause = error.failures[0]
    if status is None:
        status = next((code for kind, code in _STATUSES if isinstance(cause, kind)), HTTPStatus.SERVICE_UNAVAILABLE)
    headers = {REASON_HEADER: error.reason}
    if is_busy(error):
        headers = {REASON_HEADER: errors.NodeBusy.reason, "Retry-After": str(_RETRY_AFTER_SECONDS)}
    return web.json_response({"error": format_error(error)}, status=status, headers=headers)


def is_busy(error: errors.EtcdMetaError) -> bool:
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
