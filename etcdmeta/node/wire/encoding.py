"""How the requests for rows look between nodes. etcdmeta/docs/wire.md describes it for other languages.

Nodes of the previous release and of other languages rely on it. The latter need not know the paths for differences,
digests, whole files, selections, queries, deletions and greatest versions, or `COLUMNS_TYPE`. Release 0.7.0 uses an
ability only if the answers have its header.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Annotated

from pydantic import Field, RootModel

from etcdmeta import clock, errors
from etcdmeta.model.bounded_json import BoundedModel
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.digests import Comparison, RowDigest
from etcdmeta.node.data.row_json import Int64, encode_json
from etcdmeta.node.data.rows import RowKey
from etcdmeta.node.data.stamps import (
    MAX_VERSION,
    RULE_UNKNOWN,
    GreatestVersion,
    Stamp,
    find_origin,
    find_time,
)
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
AWAITED_HEADER = "X-Awaits-Tombstones-Of"
"""In a list of tombstones: `ListedTombstones.awaited`, with commas between the ids."""
HAS_TOMBSTONES = "has_tombstones"
"""A parameter of an export: the asker has fetched the shard's tombstones with the same ticket."""
HAS_TOMBSTONES_QUERY = f"&{HAS_TOMBSTONES}=1"
MORE_FOLLOW = "more_follow"
"""A parameter of added tombstones: the asker may add others before it waits for the erasure."""
GREATEST_PATH = "/shard/greatest-version"
STAMP_HEADER = "X-Stamp"
"""As a parameter, it would keep both ends from reusing the parsed URL."""
GREATEST_HEADER = "X-Greatest-Version"
"""In the answer to that path, and to a write whose stamp has an age."""
COLUMNS_TYPE = "application/vnd.etcdmeta.columns"
"""The media type of `row_arrow`."""
KEEPS_HEADER = "X-Keeps"
"""In each answer of a node that knows `COLUMNS_TYPE`: how its storage keeps the shard."""
KEEPS_COLUMNS, KEEPS_ROWS = "columns", "rows"
MAX_FILES_REQUEST_BYTES = 32_000_000

_MAX_DIGESTS = 256
_MAX_ROWS_PER_DIGEST = 1024
_SLOWEST_RATE = 0.999
"""Of an owner's counter, compared with the sender's. An age that counted for too much would hide a write."""
_NUMBER = "([0-9]{1,19})"
_STAMP = re.compile(rf"{_NUMBER}(?:\.{_NUMBER}\.{_NUMBER}\.{_NUMBER})?")
_GREATEST = re.compile(rf"{_NUMBER}\.{_NUMBER}\.([01])")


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


def encode_comparison(comparison: Comparison) -> bytes:
    # Digests of columns need no counts. The receiver checks their limit all the same.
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


def encode_stamp(stamp: Stamp | None) -> dict[str, str]:
    """Returns the headers for a request that is about to be sent."""
    if stamp is None:
        return {}
    if stamp.moment is None:
        return {STAMP_HEADER: str(stamp.greatest)}
    time, age = max(0, find_time(stamp.origin)), clock.counter() - stamp.moment
    return {STAMP_HEADER: f"{stamp.greatest}.{time}.{age}.{stamp.sequence}"}


def decode_stamp(headers: Mapping[str, str]) -> Stamp | None:
    """Call it as soon as the request has arrived. Raises `InvalidInput`."""
    if (text := headers.get(STAMP_HEADER)) is None:
        return None
    match = _STAMP.fullmatch(text)
    if match is None or max(int(match[1]), int(match[2] or 0)) > MAX_VERSION:
        raise errors.InvalidInput(
            f"invalid stamp {text[:90]!r}",
            value=text[:90],
            rule=f"it is one decimal number up to {MAX_VERSION}, or four with dots between them",
            remedy="see `etcdmeta help wire`",
        )
    if match[2] is None:
        return Stamp(int(match[1]))
    greatest, time, age, sequence = map(int, match.groups())
    return Stamp(greatest, clock.counter() - int(_SLOWEST_RATE * age), find_origin(time), sequence)


def encode_greatest(answer: GreatestVersion) -> str:
    return f"{answer.version}.{answer.time}.{answer.is_complete:d}"


def decode_greatest(host: str, headers: Mapping[str, str]) -> GreatestVersion:
    """Raises `ShardUnavailable`."""
    if (text := headers.get(GREATEST_HEADER)) is None:
        return RULE_UNKNOWN
    match = _GREATEST.fullmatch(text)
    if match is None or max(int(match[1]), int(match[2])) > MAX_VERSION:
        raise errors.ShardUnavailable(f"{host} sent an invalid greatest version")
    return GreatestVersion(int(match[1]), int(match[2]), match[3] == "1")
