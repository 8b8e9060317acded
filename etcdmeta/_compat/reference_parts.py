"""What the reference node of release 0.2.0, and each copy of it, imports from ``bodies`` and ``line_protocol``."""

import gzip
import io
import json
import time
import zlib
from collections.abc import Iterable
from typing import Annotated, NamedTuple

from pydantic import FailFast, Field, TypeAdapter

from etcdmeta._compat.reference_storage import Row
from etcdmeta.errors import PointsRefused
from etcdmeta.model.routing import series_key
from etcdmeta.node.data.rows import DataPoint
from etcdmeta.reference.bodies import MAX_WRITE_BYTES

MAX_ROWS_BYTES = 500_000_000
BATCH_BYTES = 1_000_000
"""Of rows. An owner must store a batch within the router's ``send_timeout``, or it counts as silent."""

_Int64 = Annotated[int, Field(ge=-(2**63), lt=2**63)]
_ROWS = TypeAdapter[list[Row]](Annotated[list[tuple[_Int64, str, str, _Int64, str]], FailFast()])


class Point(NamedTuple):
    """Routing reads the first three attributes. ``series`` and ``fields`` keep the escapes of the line."""

    time: int
    measurement: str
    tags: dict[str, str]
    series: str
    fields: dict[str, str]
    received: int


def _convert(point: Point | DataPoint, received: int) -> Point:
    """Today's parser yields another class."""
    if isinstance(point, Point):
        return point
    series = series_key(point.measurement, point.tags).decode()
    return Point(point.time, point.measurement, dict(point.tags), series, dict(point.fields), received)


def format_line(series: str, fields: dict[str, str], time: int) -> str:
    return f"{series} {','.join(map('='.join, sorted(fields.items())))} {time}\n"


def decompress(body: bytes, encoding: str) -> bytes:
    """aiohttp would take a gzip stream that was cut off for the whole."""
    try:
        if encoding.lower() not in ("", "identity"):
            body = gzip.GzipFile(fileobj=io.BytesIO(body)).read(MAX_WRITE_BYTES + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise PointsRefused(f"the body is not valid gzip: {error}") from None
    if len(body) > MAX_WRITE_BYTES:
        raise PointsRefused("the body is too large", rule=f"at most {MAX_WRITE_BYTES:,} bytes", remedy="split it")
    return body


def collect_batches(lines: Iterable[Point | DataPoint]) -> list[list[Point]]:
    """Each row repeats its series, so a small body can have more rows than an owner takes."""
    batches, total, limit = [list[Point]()], 0, BATCH_BYTES
    for received, line in enumerate(lines, time.time_ns()):  # A later line wins.
        point = _convert(line, received)
        if total >= limit:
            batches.append([])
            limit = total + BATCH_BYTES
        batches[-1].append(point)
        total += (len(json.dumps(point.series)) + 60) * len(point.fields)
    if total > MAX_ROWS_BYTES // 2:
        raise PointsRefused("the write has too many fields for the length of its series", remedy="split it")
    return batches


def parse_rows(body: bytes) -> list[Row]:
    try:
        return _ROWS.validate_json(body, strict=True)
    except ValueError:
        raise PointsRefused("invalid rows", rule="a JSON list of [time, series, field, received, value]") from None
